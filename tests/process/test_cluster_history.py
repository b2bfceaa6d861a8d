"""The history checks reject each kind of invalid history, and accept a valid history.

Each test changes one detail of a small, hand-written, valid history.
"""

import pytest

from danube_raft import Event, Record
from danube_raft.client.value import JSON
from tests.support.histories.history import (
    ALLOCATE_ID,
    OK,
    PUT,
    READ,
    REJECTED,
    SESSION_READ,
    SWAP,
    UNCERTAIN,
    Operation,
)
from tests.support.histories.history_checks import AppliedChanges, check_all, check_registers

FIRST_REVISION, LAST_REVISION = 10, 16


def value(client, number):
    return client, number


def event(revision, key, version, written):
    raw = JSON.encode(list(written) if isinstance(written, tuple) else written)
    return Event("put", Record(key, raw, revision, revision, version, 0, 0, JSON), None)


def changes():
    """Revisions 10 to 16: three changes of /a, one of /b, two ids, the end."""
    return [
        [event(10, "/a", 1, ("c1", 1))],
        [event(11, "/a", 2, ("c2", 1))],
        [event(12, "/counters/h", 1, 7)],
        [event(13, "/b", 1, ("c1", 3))],
        [event(14, "/a", 3, ("c2", 3))],
        [event(15, "/counters/h", 2, 8)],
        [event(16, "/end", 1, ("end", 1))],
    ]


def operations():
    """The operations of two clients. They are sequential, except for `lost`, `uncertain_allocation` and `second id`."""
    put, swap = value("c1", 1), value("c2", 1)
    return {
        "put": Operation("c1", PUT, "/a", 1, 2, OK, put, put, 10, 1),
        "read": Operation("c2", READ, "/a", 3, 4, OK, None, put, 10, 1),
        "swap": Operation("c2", SWAP, "/a", 5, 6, OK, swap, swap, 11, 2, expected=10),
        "lost": Operation("c1", SWAP, "/a", 5.5, 7, OK, value("c1", 2), swap, 11, 2, expected=10),
        "id": Operation("c2", ALLOCATE_ID, "h", 7, 8, OK, id=7),
        "other": Operation("c1", PUT, "/b", 9, 10, OK, value("c1", 3), value("c1", 3), 13, 1),
        "refused": Operation("c1", PUT, "/b", 10, 11, REJECTED, value("c1", 4), error="Overloaded"),
        "vanished": Operation("c2", PUT, "/a", 10, 11, UNCERTAIN, value("c2", 2), error="Uncertain"),
        "unanswered": Operation("c2", PUT, "/a", 11, 20, UNCERTAIN, value("c2", 3), error="Uncertain"),
        "session": Operation("c1", SESSION_READ, "/a", 12, 13, OK, None, swap, 11, 2),
        "late": Operation("c1", READ, "/a", 14, 15, OK, None, value("c2", 3), 14, 3),
        "second id": Operation("c1", ALLOCATE_ID, "h", 16, 17, OK, id=8),
        "none": Operation("c1", READ, "/c", 18, 19, OK),
    }


def check(history, *watch_logs):
    check_all(list(history.values()), watch_logs or (changes(), changes()), FIRST_REVISION, LAST_REVISION)


def test_history_checker_accepts_valid_history():
    check(operations())


@pytest.mark.parametrize(
    ("name", "change", "expected_error"),
    [
        ("put", {"revision": 9}, "was applied at"),
        ("put", {"version": 2}, "wrong version"),
        ("put", {"written": value("c1", 9), "observed": value("c1", 9)}, "no client wrote"),
        ("put", {"key": "/b"}, "went to"),
        ("put", {"outcome": REJECTED, "error": "Timeout"}, "was rejected but applied"),
        ("swap", {"observed": value("c1", 1), "revision": 10}, "failed its comparison but was applied"),
        ("vanished", {"outcome": OK, "error": "", "observed": value("c2", 2), "revision": 12}, "lost"),
        ("read", {"observed": value("c2", 1)}, "read a value that never existed"),
        ("session", {"revision": 12}, "read a value that never existed"),
        ("read", {"started_at": 6.5, "ended_at": 6.8}, "stale"),
        ("lost", {"observed": value("c1", 1), "revision": 10, "started_at": 6.5}, "stale"),
        ("swap", {"started_at": 0.1, "ended_at": 0.2}, "was applied at 10"),
        ("unanswered", {"started_at": 16}, "was applied at 14"),
        ("none", {"key": "/b"}, "stale"),
        ("second id", {"id": 7}, "twice"),
        ("second id", {"id": 6}, "after id 7"),
        ("second id", {"id": 9}, "id 9 of h was returned, and allocated 0 times"),
        ("second id", {"outcome": REJECTED, "error": "Timeout", "id": 0}, "h moved 2 times for 1 to 1 ids"),
        ("session", {"observed": value("c1", 1), "revision": 10}, "session read regressed"),
        ("session", {"started_at": 15.5, "ended_at": 15.6}, "session read regressed"),
        ("refused", {"error": ""}, "disagree"),
        ("refused", {"outcome": UNCERTAIN}, "disagree"),
        ("refused", {"error": "InvalidArgument: no"}, "unexpected error"),
        ("refused", {"error": "Corrupt: bad"}, "unexpected error"),
        ("put", {"error": "Timeout"}, "disagree"),
        ("vanished", {"kind": READ}, "cannot be uncertain"),
    ],
)
def test_checker_rejects_falsified_operation(name, change, expected_error):
    history = operations()
    history[name] = history[name]._replace(**change)
    with pytest.raises(AssertionError, match=expected_error):
        check(history)


def changes_without(index):
    return [events for number, events in enumerate(changes()) if number != index]


@pytest.mark.parametrize(
    ("watch_log", "expected_error"),
    [
        (changes_without(2), "missed"),
        (changes_without(6), "missed"),
        ([*changes()[:2], *changes()[1:]], "twice or out of order"),
        ([changes()[1], changes()[0], *changes()[2:]], "twice or out of order"),
        ([*changes()[:3], [event(13, "/b", 1, ("c1", 9))], *changes()[4:]], "different changes"),
    ],
)
def test_checker_rejects_wrong_watch_events(watch_log, expected_error):
    for watch_logs in ((changes(), watch_log), (watch_log, changes())):
        with pytest.raises(AssertionError, match=expected_error):
            check(operations(), *watch_logs)


def test_checker_rejects_duplicated_write():
    watch_log = [*changes()[:3], [event(13, "/a", 3, ("c2", 1))], *changes()[4:]]
    watch_log[4] = [event(14, "/a", 4, ("c2", 3))]
    with pytest.raises(AssertionError, match="written twice"):
        check(operations(), watch_log, watch_log)


@pytest.mark.parametrize("repeated_id", [8, 9])
def test_checker_rejects_duplicated_id_allocation(repeated_id):
    watch_log = [*changes()[:6], [event(16, "/counters/h", 3, repeated_id)], [event(17, "/end", 1, ("end", 1))]]
    with pytest.raises(AssertionError, match="h moved 3 times for 2 to 2 ids"):
        check_all(list(operations().values()), [watch_log], FIRST_REVISION, LAST_REVISION + 1)
    uncertain_allocation = Operation("c1", ALLOCATE_ID, "h", 18, 20, UNCERTAIN, error="Uncertain")
    all_operations = [*operations().values(), uncertain_allocation]
    if repeated_id == 8:
        with pytest.raises(AssertionError, match="id 8 of h was returned, and allocated 2 times"):
            check_all(all_operations, [watch_log], FIRST_REVISION, LAST_REVISION + 1)
    else:
        check_all(all_operations, [watch_log], FIRST_REVISION, LAST_REVISION + 1)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("read", {"started_at": 6.5, "ended_at": 6.8}),
        ("read", {"started_at": 0.1, "ended_at": 0.2}),
        ("late", {"observed": value("c1", 1)}),
        ("swap", {"expected": 0}),
        ("unanswered", {"started_at": 16}),
    ],
)
def test_register_check_rejects_non_linearizable_values(name, change):
    applied = AppliedChanges(changes())
    check_registers(list(operations().values()), applied)
    history = operations()
    history[name] = history[name]._replace(**change)
    with pytest.raises(AssertionError, match="no linearization exists for"):
        check_registers(list(history.values()), applied)

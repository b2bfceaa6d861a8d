"""The result of a command is the same on every replica, even across releases."""

import pytest

from danube_raft.errors import (
    Compacted,
    FutureRevision,
    InvalidArgument,
    NoSpace,
    Overloaded,
    StaleSerial,
)
from danube_raft.kv import limits
from danube_raft.kv.record import record_state_bytes
from danube_raft.kv.results import tuple_fields_size_bytes
from danube_raft.wire.limits import MAX_INTEGER
from tests.support.kv.kv_driver import Driver

CLIENT = 5


def _fill_store(store, monkeypatch):
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", 0)


def _compact(store, _):
    store.execute("put", "/a", b"1")
    store.execute("compact", 2)


def _exhaust_counter(store, _):
    store.execute("allocate_id", "c")
    for machine in (store.machine, store.twin):
        old = machine.history.records["/counters/c"]
        machine.history.put(old, (old[0], b"%d" % (MAX_INTEGER - 3), 2, 3, 2, 0, 0))


REJECTIONS = [
    (_fill_store, ("put", "/a", b""), NoSpace, None, "the store is full: delete keys"),
    (_fill_store, ("put", "/a", b""), NoSpace, None, "revoke unused leases"),
    (_compact, ("compact", 1), Compacted, 2, "already compacted to revision 2"),
    (_compact, ("compact", 3), FutureRevision, 2, "the store is at revision 2"),
    (_exhaust_counter, ("allocate_id", "c", 4), InvalidArgument, 3, "the counter has 3 IDs left"),
]


@pytest.mark.parametrize(
    ("prepare", "command", "error", "details", "message"), REJECTIONS, ids=[record[2].__name__ for record in REJECTIONS]
)
def test_error_text_is_sent_to_client_but_not_stored_in_session_cache(
    monkeypatch, prepare, command, error, details, message
):
    """Digests cover cached results.

    If those held messages, a release with different wording would count as diverged.
    """
    store = Driver()
    prepare(store, monkeypatch)
    for _ in range(2):
        with pytest.raises(error, match=message) as caught:
            store.execute(*command, client_id=CLIENT, serial=1)
        assert caught.value.details == details
    cached_result = store.machine.sessions.cached_result(CLIENT, 1)
    assert cached_result == (error.code, store.machine.revision, (details,))


def test_stale_serial_and_session_limit_errors_explain_their_cause(monkeypatch):
    store = Driver()
    store.execute("put", "/a", b"", client_id=CLIENT, serial=7)
    with pytest.raises(StaleSerial, match="discarded the results below serial 7"):
        store.execute("put", "/a", b"", client_id=CLIENT, serial=6)
    with pytest.raises(Overloaded, match="since the write with serial 7: complete older writes first"):
        store.execute("put", "/a", b"", client_id=CLIENT, serial=7_000, low_water=7)
    monkeypatch.setattr(limits, "MAX_SESSIONS", 1)
    with pytest.raises(
        Overloaded,
        match=r"^the session limit is reached because 1 clients have written .* reuse one open store",
    ):
        store.execute("put", "/a", b"", client_id=CLIENT + 1, serial=1)


def test_record_size_is_counted_equally_in_session_cache_and_history():
    record = ("/é", b"value", 2, 3, 2, 0, 1_700_000_000_000)
    assert tuple_fields_size_bytes((3, 2, record)) == record_state_bytes(record)
    assert tuple_fields_size_bytes((3, 2, None)) == 0

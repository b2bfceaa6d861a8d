"""What feature level 3 adds to the state machine, and that a cluster below that level applies entries as release 0.2.0 does."""

import json

import pytest
from kv_driver import NODE, Driver, request
from kv_snapshots import encode_snapshot

from danube_raft import errors
from danube_raft.kv import limits, transaction
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.wire import codec, level_2
from danube_raft.wire.limits import MAX_KEY_BYTES, MAX_LEASE
from danube_raft.wire.transactions import TxnOp

MARK = "/danube-raft/counters/ids"
LONGEST = "k" * MAX_KEY_BYTES


def filled(count, level=3):
    store = Driver(level)
    store.batch([request("put", f"/k/{number:05}", b"v") for number in range(count)])
    return store


def nested(depth):
    return ("txn", (), (nested(depth - 1),)) if depth else ("get", "/a")


@pytest.mark.parametrize(
    "command",
    [
        ("alarm", 1, "nospace", True), ("compact", 5, True), ("lease_grant", 5, 2**63), ("put", "/a", b"", False, MAX_LEASE),
        ("lease_keep_alive", (1, 2**63)), ("txn", (("lease", "/a", 2**63),), ()), ("txn", (), (nested(11),)),
        ("txn", (), (), (("txn", (), (("get", "/a"),) * 3),) * 33), ("txn", (("version", "=", LONGEST, LONGEST + "\0", 1),), ()),
        ("txn", (), (("txn", (), (("delete_range", LONGEST + "\0"),)),)), ("txn", (), (("range", "", 1, False, "a", LONGEST + "\0"),)),
        ("txn", (), (("range", "", 1, False, None, None, 5, "key", False, 0, None, 0, None, True, False),)),
    ],
    ids=lambda command: command[0],
)  # fmt: skip
def test_what_release_0_2_0_cannot_apply_is_rejected_below_level_3(command):
    with pytest.raises(errors.ProtocolVersion, match="needs feature level 3"):
        level_2.check(request(*command))


@pytest.mark.parametrize(
    "command",
    [("compact", 5), ("lease_grant", 5, 2**63 - 1), ("txn", (), (nested(10),)), ("txn", (), (("delete_range", "a", LONGEST),))],
    ids=lambda command: command[0],
)  # fmt: skip
def test_what_release_0_2_0_can_apply_passes(command):
    assert level_2.check(request(*command)) is None


@pytest.mark.parametrize(
    "steps",
    [
        (("delete_range", "/k/", "/k0", True),),
        (("range", "/k/", 1, False, None, None, None, "create_revision"),),
        (("txn", (("version", "=", "/k/", "/k0", 1),), ()),),
    ],
)
def test_the_read_limit_rises_with_the_level(steps):
    store = filled(1_001, level=2)
    with pytest.raises(errors.RequestTooLarge):
        store.execute("txn", (), steps)
    store.execute("raise_feature_level", 3)
    assert store.execute("txn", (), steps)[0]
    store.check_equal()


def test_many_range_steps_count_towards_the_read_limit(monkeypatch):
    """Each one visits the earlier changes, so their cost is quadratic."""
    monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 1_000)
    groups = [[("delete_range", f"/{one}/{two}/", f"/{one}/{two}0") for two in range(30)] for one in range(30)]
    with pytest.raises(errors.RequestTooLarge):
        Driver().execute("txn", (), tuple(("txn", (), tuple(group)) for group in groups))


def test_counting_around_deleted_spans_counts_towards_the_read_limit():
    deletes = [("delete_range", f"/{number}/", f"/{number}0") for number in range(100, 200)]
    count = "range", "", 1, True, None, None, None, "key", False, 0, None, 0, None, True
    steps = (*deletes, *[("txn", (), (count,) * 100)] * 20)
    assert (
        transaction.estimate_visited_records(Driver().machine.history, TxnOp((), steps)) == transaction.MAX_READ_RECORDS
    )
    with pytest.raises(errors.RequestTooLarge):
        Driver().execute("txn", (), steps)


def test_the_estimate_of_a_transaction_counts_ranges_but_no_single_keys():
    history = filled(300).machine.history
    one_key = "range", "", None, False, "/k/1", "/k/1\0"
    assert (
        transaction.estimate_visited_records(history, TxnOp((("version", "/k/1", 0),), (one_key, ("delete", "/k/"))))
        is None
    )
    assert transaction.estimate_visited_records(history, TxnOp((), (("range", "/k/", 1),))) == 2
    inner = "txn", (("version", "=", "/k/", "", 1),), (("delete_range", "/k/", "/k/001", True),)
    assert transaction.estimate_visited_records(history, TxnOp((), (("range", "/k/"),), (inner,))) == 712


def test_a_read_only_transaction_is_a_read_at_any_level():
    store = filled(1_001, level=2)
    held, ((records, more),) = store.read("read_txn", (("version", "/k/00000", 1),), (("range", "/k/"),))
    assert (held, len(records), more) == (True, 1_001, False)
    for write in (("put", "/a", b""), ("txn", (), (), (("delete", "/a"),))):
        with pytest.raises(errors.InvalidArgument, match="must not contain a write"):
            request("read_txn", (), (), (write,))


def test_lease_ids_compare_as_signed_numbers():
    store = Driver()
    store.execute("lease_grant", 10_000, MAX_LEASE)
    store.execute("put", "/a", b"", False, MAX_LEASE)
    held = [store.execute("txn", (("lease", relation, "/a", None, 1),), ())[0] for relation in "<>"]
    assert held == [True, False]


def test_only_one_strict_compaction_to_a_revision_succeeds():
    store = filled(5)
    store.execute("compact", 3, True)
    store.execute("compact", 3)
    with pytest.raises(errors.Compacted):
        store.execute("compact", 3, True)


def test_a_watchable_read_needs_the_events_of_its_revision():
    store = filled(5)
    store.execute("compact", 3)
    assert store.read("get", "/k/00000", 3)[0] == store.read("get", "/k/00000", 4, True)[0]
    with pytest.raises(errors.Compacted):
        store.read("get", "/k/00000", 3, True)
    store.execute("compact", store.machine.revision)
    assert store.read("get", "/k/00000", store.machine.revision, True)[0]


@pytest.mark.parametrize("level", [2, 3])
def test_every_read_shows_the_mark_of_a_counter_as_json(level):
    store = Driver(level=1)
    store.execute("allocate_id", "old")
    store.execute("raise_feature_level", level)
    store.execute("allocate_id", "ids")
    records = [
        *store.read("range", "/")[0],
        *store.read("get_bulk", "/")[0],
        store.read("get", MARK)[0],
        *store.read("read_txn", (), (("range", "/", None, False, None, None, None, "version"),))[1][0][0],
        *[event[1] for event in store.poll("/", 0)[0]],
    ]
    assert len(records) == 17
    assert all(json.loads(record[1]) in ({}, 1) for record in records)


def test_a_kept_result_has_the_stored_mark_while_release_0_2_0_may_be_a_replica():
    for level, value in ((2, b""), (3, b"{}")):
        store = Driver(level)
        store.execute("allocate_id", "ids")
        assert store.execute("txn", (), (("get", MARK),))[1][0][0][1] == value


def test_the_alarm_nospace_blocks_growth_until_every_one_is_disarmed():
    store = filled(2)
    assert [store.execute("alarm", member, "nospace", True)[0] for member in (1, 1, 2)] == [True, False, True]
    store.execute("alarm", 1, "nospace", False)
    for command in (("put", "/a", b""), ("lease_grant", 5_000), ("txn", (), (("put", "/a", b""),))):
        with pytest.raises(errors.NoSpace, match="alarm disarm"):
            store.execute(*command)
    assert store.execute("delete", "/k/00000")[0] == 1
    store.execute("alarm", 2, "nospace", False)
    store.execute("put", "/a", b"")
    store.check_equal()


def test_the_alarm_corrupt_blocks_writes_but_no_renewal():
    store = filled(1)
    (lease,) = store.execute("lease_grant", 5_000)
    store.execute("alarm", 0, "corrupt", True)
    for command in (("put", "/a", b""), ("delete", "/k/00000"), ("lease_revoke", lease)):
        with pytest.raises(errors.Rejected, match="CORRUPT"):
            store.execute(*command)
    assert store.execute("lease_keep_alive", (lease,)) == ((5_000,),)


def test_a_snapshot_has_the_header_that_release_0_1_0_reads():
    """That release must get as far as the feature level, and exit because of it."""
    store = Driver()
    store.execute("announce", "http://host:2379")
    snapshot = encode_snapshot(store.machine)
    assert len(next(codec.unpack_stream(snapshot[1:]))) == 12
    restored = restore([snapshot])
    assert (restored.etcd_urls, restored.wall_ms) == ({NODE: "http://host:2379"}, store.machine.wall_ms)


def test_alarms_are_limited_and_survive_a_snapshot_but_no_recovery():
    store = Driver()
    store.batch([request("alarm", member, "nospace", True) for member in range(limits.MAX_ALARMS)])
    with pytest.raises(errors.InvalidArgument, match="limit"):
        store.execute("alarm", 0, "corrupt", True)
    restored = restore([encode_snapshot(store.machine)])
    assert restored.alarms.active == store.machine.alarms.active
    assert restored.alarms.is_out_of_space
    relocate(restored, b"")
    assert not restored.alarms.active

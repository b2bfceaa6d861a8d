"""What feature level 3 adds to the state machine, and that lower levels apply entries as release 0.2.0 does."""

import json

import pytest

from danube_raft import errors
from danube_raft.kv import limits, transaction, work
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.wire import codec
from danube_raft.wire.limits import MAX_KEY_BYTES, MAX_LEASE_ID
from danube_raft.wire.transactions import TxnOp
from tests.support.kv.kv_driver import NODE, Driver, request
from tests.support.kv.kv_snapshots import encode_snapshot

MARK_KEY = "/danube-raft/counters/ids"
LONGEST_KEY = "k" * MAX_KEY_BYTES


def store_with_keys(count, level=3):
    store = Driver(level)
    store.batch([request("put", f"/k/{number:05}", b"v") for number in range(count)])
    return store


def nested_txn(depth):
    return ("txn", (), (nested_txn(depth - 1),)) if depth else ("get", "/a")


@pytest.mark.parametrize(
    "steps",
    [
        (("delete_range", "/k/", "/k0", True),),
        (("range", "/k/", 1, False, None, None, None, "create_revision"),),
        (("txn", (("version", "=", "/k/", "/k0", 1),), ()),),
    ],
)
def test_txn_read_limit_rises_at_feature_level_3(steps):
    store = store_with_keys(1_001, level=2)
    with pytest.raises(errors.RequestTooLarge):
        store.execute("txn", (), steps)
    store.execute("raise_feature_level", 3)
    assert store.execute("txn", (), steps)[0]
    store.check_equal()


def test_many_range_steps_count_towards_the_read_limit(monkeypatch):
    """At feature levels 3 and 4, each one is charged for the earlier changes."""
    monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 1_000)
    groups = [
        [("delete_range", f"/{outer}/{inner}/", f"/{outer}/{inner}0") for inner in range(30)] for outer in range(30)
    ]
    with pytest.raises(errors.RequestTooLarge):
        Driver(level=4).execute("txn", (), tuple(("txn", (), tuple(group)) for group in groups))


@pytest.mark.slow
def test_key_counting_in_deleted_ranges_is_charged_to_txn_read_limit():
    deletes = [("delete_range", f"/{number}/", f"/{number}0") for number in range(100, 200)]
    count = "range", "", 1, True, None, None, None, "key", False, 0, None, 0, None, True
    steps = (*deletes, *[("txn", (), (count,) * 100)] * 20)
    assert work.estimate_visited_records(Driver().machine.history, TxnOp((), steps)) == transaction.MAX_READ_RECORDS
    with pytest.raises(errors.RequestTooLarge):
        Driver().execute("txn", (), steps)


def test_txn_cost_estimate_counts_only_records_in_key_ranges():
    history = store_with_keys(300).machine.history
    one_key = "range", "", None, False, "/k/1", "/k/1\0"
    assert (
        work.estimate_visited_records(history, TxnOp((("version", "/k/1", 0),), (one_key, ("delete", "/k/")))) is None
    )
    assert work.estimate_visited_records(history, TxnOp((), (("range", "/k/", 1),))) == 2
    inner = "txn", (("version", "=", "/k/", "", 1),), (("delete_range", "/k/", "/k/001", True),)
    assert work.estimate_visited_records(history, TxnOp((), (("range", "/k/"),), (inner,))) == 700
    puts = tuple(("put", f"/{number}", b"") for number in range(1_000))
    assert work.estimate_visited_records(history, TxnOp((), puts)) == len(puts)


def test_read_txn_is_level_independent_and_rejects_writes():
    store = store_with_keys(1_001, level=2)
    succeeded, ((records, more),) = store.read("read_txn", (("version", "/k/00000", 1),), (("range", "/k/"),))
    assert (succeeded, len(records), more) == (True, 1_001, False)
    for write in (("put", "/a", b""), ("txn", (), (), (("delete", "/a"),))):
        with pytest.raises(errors.InvalidArgument, match="must not contain a write"):
            request("read_txn", (), (), (write,))


def test_lease_ids_compare_as_signed_numbers():
    store = Driver()
    store.execute("lease_grant", 10_000, MAX_LEASE_ID)
    store.execute("put", "/a", b"", False, MAX_LEASE_ID)
    outcomes = [store.execute("txn", (("lease", relation, "/a", None, 1),), ())[0] for relation in "<>"]
    assert outcomes == [True, False]


def test_strict_compaction_rejects_already_compacted_revision():
    store = store_with_keys(5)
    store.execute("compact", 3, True)
    store.execute("compact", 3)
    with pytest.raises(errors.Compacted):
        store.execute("compact", 3, True)


def test_watchable_read_at_compaction_revision_raises_compacted():
    store = store_with_keys(5)
    store.execute("compact", 3)
    assert store.read("get", "/k/00000", 3)[0] == store.read("get", "/k/00000", 4, True)[0]
    with pytest.raises(errors.Compacted):
        store.read("get", "/k/00000", 3, True)
    store.execute("compact", store.machine.revision)
    assert store.read("get", "/k/00000", store.machine.revision, True)[0]


@pytest.mark.parametrize("level", [2, 3])
def test_counter_marker_key_has_json_value_in_every_kind_of_read(level):
    store = Driver(level=1)
    store.execute("allocate_id", "old")
    store.execute("raise_feature_level", level)
    store.execute("allocate_id", "ids")
    records = [
        *store.read("range", "/")[0],
        *store.read("get_bulk", "/")[0],
        store.read("get", MARK_KEY)[0],
        *store.read("read_txn", (), (("range", "/", None, False, None, None, None, "version"),))[1][0][0],
        *[event[1] for event in store.poll("/", 0)[0]],
    ]
    assert len(records) == 17
    assert all(json.loads(record[1]) in ({}, 1) for record in records)


def test_txn_reads_counter_marker_key_as_json_only_from_feature_level_3():
    for level, value in ((2, b""), (3, b"{}")):
        store = Driver(level)
        store.execute("allocate_id", "ids")
        assert store.execute("txn", (), (("get", MARK_KEY),))[1][0][0][1] == value


def test_store_cannot_grow_until_all_nospace_alarms_are_disarmed():
    store = store_with_keys(2)
    assert [store.execute("alarm", member, "nospace", True)[0] for member in (1, 1, 2)] == [True, False, True]
    store.execute("alarm", 1, "nospace", False)
    for command in (("put", "/a", b""), ("lease_grant", 5_000), ("txn", (), (("put", "/a", b""),))):
        with pytest.raises(errors.NoSpace, match="alarm disarm"):
            store.execute(*command)
    assert store.execute("delete", "/k/00000")[0] == 1
    store.execute("alarm", 2, "nospace", False)
    store.execute("put", "/a", b"")
    store.check_equal()


def test_corrupt_alarm_blocks_writes_but_not_renewals():
    store = store_with_keys(1)
    (lease,) = store.execute("lease_grant", 5_000)
    store.execute("alarm", 0, "corrupt", True)
    for command in (("put", "/a", b""), ("delete", "/k/00000"), ("lease_revoke", lease)):
        with pytest.raises(errors.Rejected, match="CORRUPT"):
            store.execute(*command)
    assert store.execute("lease_keep_alive", (lease,)) == ((5_000,),)


def test_snapshot_header_is_readable_by_release_0_1_0():
    """Release 0.1.0 must be able to read the feature level, so that it exits with that reason."""
    store = Driver()
    store.execute("announce", "http://host:2379")
    snapshot = encode_snapshot(store.machine)
    assert len(next(codec.unpack_stream(snapshot[1:]))) == 12
    restored = restore([snapshot])
    assert (restored.etcd_urls, restored.wall_ms) == ({NODE: "http://host:2379"}, store.machine.wall_ms)


def test_alarms_are_limited_persisted_and_cleared_by_recovery():
    store = Driver()
    store.batch([request("alarm", member, "nospace", True) for member in range(limits.MAX_ALARMS)])
    with pytest.raises(errors.InvalidArgument, match="limit"):
        store.execute("alarm", 0, "corrupt", True)
    restored = restore([encode_snapshot(store.machine)])
    assert restored.alarms.active == store.machine.alarms.active
    assert restored.alarms.is_out_of_space
    relocate(restored, b"", RecoveryJump())
    assert not restored.alarms.active

"""Restoring a backup: no client can mistake a response of the old cluster for a response of the new cluster."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from danube_raft.errors import Compacted, InvalidArgument
from danube_raft.kv.leases import Leases
from danube_raft.kv.machine import Machine
from danube_raft.kv.recovery_jump import FALLBACK_INCREMENT, RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.entry import KIND_BATCH, Entry
from danube_raft.wire.key_operations import PutOp
from danube_raft.wire.limits import BACKUP_LEASE_ID, MAX_INTEGER
from danube_raft.wire.records import KEY, LEASE, MOD_REVISION, VALUE, VERSION
from tests.support.kv.kv_driver import Driver, dump, request
from tests.support.kv.kv_replica import random_entries
from tests.support.suite.hypothesis_series import examples

NEW_CONFIGURATION = b"the new configuration"


def clone(machine):
    return restore(encode(machine))


def relocated_store(driver):
    """A copy of the state, relocated to a new cluster with two replicas."""
    new_store = Driver()
    new_store.machine = clone(driver.machine)
    relocate(new_store.machine, NEW_CONFIGURATION, RecoveryJump())
    new_store.twin = clone(new_store.machine)
    new_store.watches.attach(new_store.machine.history)
    new_store.now = driver.now
    return new_store


@pytest.mark.slow
@examples(30, long=300)
@given(seed=st.integers(0, 10_000), count=st.integers(0, 200))
def test_restore_to_new_cluster_preserves_records_leases_and_sessions(seed, count):
    """The reader of snapshots checks the state. Only the history and the nodes are dropped."""
    machine = Machine()
    machine.set_feature_level(2)
    for entry in random_entries(seed, count):
        machine.apply(entry)
    before = clone(machine)
    after = machine
    relocate(after, NEW_CONFIGURATION, RecoveryJump())
    assert dump(clone(after)) == dump(after)
    assert after.revision == after.history.compaction_revision == before.revision + FALLBACK_INCREMENT
    assert (after.applied_index, after.applied_term) == (before.applied_index, before.applied_term)
    assert after.configuration == NEW_CONFIGURATION
    assert after.origins == {}
    assert list(after.history.records) == sorted(before.history.records)
    for key, record in before.history.records.items():
        new_record = after.history.records[key]
        if not key.startswith(COUNTERS_PREFIX):
            assert new_record == record
            continue
        assert new_record[VALUE] is not None
        assert record[VALUE] is not None
        assert int(new_record[VALUE]) == int(record[VALUE]) + FALLBACK_INCREMENT
        assert (new_record[MOD_REVISION], new_record[VERSION]) == (after.revision, record[VERSION] + 1)
    assert dump(after)["leases"] == dump(before)["leases"]
    assert dump(after)["sessions"] == dump(before)["sessions"]
    assert after.leases.next_id == before.leases.next_id + FALLBACK_INCREMENT


@pytest.mark.parametrize("seed", range(20, 26))
def test_restore_to_new_cluster_never_reuses_revisions_or_ids(seed):
    """The old cluster continues after the backup, and its clients remember its responses."""
    old = Machine()
    stream = list(random_entries(seed, 300))
    for entry in stream[:150]:
        old.apply(entry)
    new_store = Driver()
    new_store.machine = clone(old)
    relocate(new_store.machine, NEW_CONFIGURATION, RecoveryJump())
    new_store.twin = clone(new_store.machine)
    for entry in stream[150:]:
        old.apply(entry)
    first_id = new_store.execute("allocate_id", "ids")[0]
    counter = old.history.records[COUNTERS_PREFIX + "ids"][VALUE]
    assert counter is not None
    assert first_id > int(counter)
    revision, _ = new_store.execute("put", "/a/1", b"")[:2]
    assert revision > old.revision
    new_store.execute("put_with_ttl", "/new", b"", 10)
    assert new_store.machine.history.records["/new"][LEASE] >= old.leases.next_id
    new_store.check_equal()


def test_old_cluster_revisions_raise_compacted():
    driver = Driver()
    for number in range(5):
        driver.execute("put", "/a", b"%d" % number)
    new_store = relocated_store(driver)
    last = driver.machine.revision
    for revision in (1, last, last + 1, last + FALLBACK_INCREMENT - 1):
        with pytest.raises(Compacted):
            new_store.read("get", "/a", revision)
    for start in (2, last, last + 1, last + FALLBACK_INCREMENT):
        with pytest.raises(Compacted):
            new_store.watch(start, "/a", start)
    new_store.watch("new", "/a", last + FALLBACK_INCREMENT + 1)
    new_store.execute("put", "/a", b"new")
    assert [event[1][MOD_REVISION] for event in new_store.events()["new"]] == [last + FALLBACK_INCREMENT + 1]


def test_cas_after_restore_rejects_revision_written_after_backup():
    driver = Driver()
    backed_up_revision = driver.execute("put", "/a", b"1")[0]
    new_store = relocated_store(driver)
    lost_revision = driver.execute("put", "/a", b"2")[0]
    assert new_store.execute("compare_and_swap", "/a", lost_revision, b"3")[0] is False
    assert new_store.execute("compare_and_swap", "/a", backed_up_revision, b"3")[0] is True


def test_retried_write_is_applied_once_after_restore_to_new_cluster():
    driver = Driver()
    header = {"client_id": 5, "low_water": 1}
    allocation = request("allocate_id", "n", 3, serial=1, **header)
    first = driver.batch([allocation])
    new_store = relocated_store(driver)
    later_put = request("put", "/late", b"", serial=2, **header)
    driver.batch([later_put])
    assert new_store.batch([allocation]) == first
    assert new_store.value("/late") is None
    results = new_store.batch([later_put])
    assert results is not None
    assert results[0][0] == 0
    assert new_store.value("/late") == b""
    assert new_store.execute("allocate_id", "n")[0] == 3 + FALLBACK_INCREMENT + 1
    new_store.check_equal()


def test_restore_to_new_cluster_preserves_remaining_ttl():
    driver = Driver()
    driver.execute("put_with_ttl", "/a", b"", 1_000)
    driver.tick(600)
    new_store = relocated_store(driver)
    new_store.now += 399
    assert new_store.expire() == 0
    new_store.now += 1
    assert new_store.expire() == 1
    assert new_store.value("/a") is None
    new_store.check_equal()


def test_restore_to_new_cluster_drops_batch_dedup_state_of_old_nodes():
    """The new cluster may allocate the same node ids, however unlikely."""
    driver = Driver()
    driver.execute("put", "/a", b"1")
    new_store = relocated_store(driver)
    origin = (7, 1, 1)
    assert new_store.batch([request("put", "/b", b"")], origin) is not None


def test_restore_to_new_cluster_caps_id_counter_at_max_integer():
    driver = Driver()
    for _ in range(2):
        driver.execute("allocate_id", "n", 1_000_000)
    key = COUNTERS_PREFIX + "n"
    for machine in (driver.machine, driver.twin):
        record = machine.history.records[key]
        nearly_exhausted = b"%d" % (MAX_INTEGER - 5)
        machine.history.put(record, (key, nearly_exhausted, *record[2:3], machine.revision + 1, 3, *record[5:]))
    new_store = relocated_store(driver)
    assert new_store.value(key) == b"%d" % MAX_INTEGER
    with pytest.raises(InvalidArgument, match="has 0 IDs left"):
        new_store.execute("allocate_id", "n")


def test_restore_to_new_cluster_fails_if_lease_ids_are_exhausted():
    machine = Machine()
    machine.leases = Leases.restore(MAX_INTEGER - FALLBACK_INCREMENT - 1, [])
    with pytest.raises(InvalidArgument, match="too often"):
        relocate(machine, NEW_CONFIGURATION, RecoveryJump())


def test_log_of_restored_cluster_continues_after_last_backed_up_entry():
    machine = Machine()
    for entry in random_entries(20, 10):
        machine.apply(entry)
    after = clone(machine)
    relocate(after, NEW_CONFIGURATION, RecoveryJump())
    assert after.apply(Entry(11, 2, KIND_BATCH, machine.cluster_ms, 1, (1, 1, 1), pack_batch(()))) == []
    assert all(record[KEY] == key for key, record in after.history.records.items())


@pytest.mark.parametrize("has_key", [False, True])
def test_relocation_drops_backup_lease_unless_it_has_keys(has_key):
    store = Driver()
    store.execute("lease_grant", 60_000, BACKUP_LEASE_ID)
    (other_id,) = store.execute("lease_grant", 60_000)
    if has_key:
        store.execute("put", *PutOp(key="/a", value=b"", lease=BACKUP_LEASE_ID).to_wire())
    new_store = relocated_store(store)
    expected_ids = [other_id, BACKUP_LEASE_ID] if has_key else [other_id]
    assert [lease.id for lease in new_store.twin.leases.all()] == expected_ids

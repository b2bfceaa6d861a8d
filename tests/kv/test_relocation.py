"""Restoring a backup: no client can mistake a response of the old cluster for a response of the new cluster."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kv_driver import Driver, dump, request
from kv_replica import random_entries

from danube_raft.errors import Compacted, InvalidArgument
from danube_raft.kv.leases import Leases
from danube_raft.kv.machine import Machine
from danube_raft.kv.relocation import RECOVERY_BUMP, relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.entry import KIND_BATCH, Entry
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.records import KEY, LEASE, MOD_REVISION, VALUE, VERSION

NEW = b"the new configuration"


def copied(machine):
    return restore(encode(machine))


def moved(driver):
    """The same state in a new cluster, on two replicas."""
    there = Driver()
    there.machine = copied(driver.machine)
    relocate(there.machine, NEW)
    there.twin = copied(there.machine)
    there.watches.attach(there.machine.history)
    there.now = driver.now
    return there


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 10_000), count=st.integers(0, 200))
def test_any_state_moves_and_is_a_state_again(seed, count):
    """The reader of snapshots checks the state. Only the history and the nodes are dropped."""
    machine = Machine()
    machine.set_feature_level(2)
    for entry in random_entries(seed, count):
        machine.apply(entry)
    before = copied(machine)
    after = machine
    relocate(after, NEW)
    assert dump(copied(after)) == dump(after)
    assert after.revision == after.history.compaction_revision == before.revision + RECOVERY_BUMP
    assert (after.applied_index, after.applied_term) == (before.applied_index, before.applied_term)
    assert after.configuration == NEW
    assert after.origins == {}
    assert list(after.history.records) == sorted(before.history.records)
    for key, record in before.history.records.items():
        there = after.history.records[key]
        if not key.startswith(COUNTERS_PREFIX):
            assert there == record
            continue
        assert there[VALUE] is not None
        assert record[VALUE] is not None
        assert int(there[VALUE]) == int(record[VALUE]) + RECOVERY_BUMP
        assert (there[MOD_REVISION], there[VERSION]) == (after.revision, record[VERSION] + 1)
    assert dump(after)["leases"] == dump(before)["leases"]
    assert dump(after)["sessions"] == dump(before)["sessions"]
    assert after.leases.next_id == before.leases.next_id + RECOVERY_BUMP


@pytest.mark.parametrize("seed", range(20, 26))
def test_no_revision_and_no_id_of_the_old_cluster_is_given_out_again(seed):
    """The old cluster continues after the backup, and its clients remember its responses."""
    old = Machine()
    stream = list(random_entries(seed, 300))
    for entry in stream[:150]:
        old.apply(entry)
    there = Driver()
    there.machine = copied(old)
    relocate(there.machine, NEW)
    there.twin = copied(there.machine)
    for entry in stream[150:]:
        old.apply(entry)
    first_id = there.execute("allocate_id", "ids")[0]
    counter = old.history.records[COUNTERS_PREFIX + "ids"][VALUE]
    assert counter is not None
    assert first_id > int(counter)
    revision, _ = there.execute("put", "/a/1", b"")[:2]
    assert revision > old.revision
    there.execute("put_with_ttl", "/new", b"", 10)
    assert there.machine.history.records["/new"][LEASE] >= old.leases.next_id
    there.check_equal()


def test_whoever_goes_on_from_the_old_cluster_is_told_that_its_past_is_gone():
    driver = Driver()
    for number in range(5):
        driver.execute("put", "/a", b"%d" % number)
    there = moved(driver)
    last = driver.machine.revision
    for revision in (1, last, last + 1, last + RECOVERY_BUMP - 1):
        with pytest.raises(Compacted):
            there.read("get", "/a", revision)
    for start in (2, last, last + 1, last + RECOVERY_BUMP):
        with pytest.raises(Compacted):
            there.watch(start, "/a", start)
    there.watch("new", "/a", last + RECOVERY_BUMP + 1)
    there.execute("put", "/a", b"new")
    assert [event[1][MOD_REVISION] for event in there.events()["new"]] == [last + RECOVERY_BUMP + 1]


def test_what_was_read_before_the_backup_still_compares_equal_and_what_came_later_does_not():
    driver = Driver()
    known = driver.execute("put", "/a", b"1")[0]
    there = moved(driver)
    lost = driver.execute("put", "/a", b"2")[0]
    assert there.execute("compare_and_swap", "/a", lost, b"3")[0] is False
    assert there.execute("compare_and_swap", "/a", known, b"3")[0] is True


def test_a_write_that_is_repeated_happens_once_in_the_restored_store():
    driver = Driver()
    header = {"client_id": 5, "low_water": 1}
    counted = request("allocate_id", "n", 3, serial=1, **header)
    first = driver.batch([counted])
    there = moved(driver)
    later = request("put", "/late", b"", serial=2, **header)
    driver.batch([later])
    assert there.batch([counted]) == first
    assert there.value("/late") is None
    again = there.batch([later])
    assert again is not None
    assert again[0][0] == 0
    assert there.value("/late") == b""
    assert there.execute("allocate_id", "n")[0] == 3 + RECOVERY_BUMP + 1
    there.check_equal()


def test_a_lease_has_the_time_that_it_had_left():
    driver = Driver()
    driver.execute("put_with_ttl", "/a", b"", 1_000)
    driver.tick(600)
    there = moved(driver)
    there.now += 399
    assert there.expire() == 0
    there.now += 1
    assert there.expire() == 1
    assert there.value("/a") is None
    there.check_equal()


def test_batches_of_the_old_nodes_mean_nothing_any_more():
    """The new cluster may allocate the same node ids, however unlikely."""
    driver = Driver()
    driver.execute("put", "/a", b"1")
    there = moved(driver)
    origin = (7, 1, 1)
    assert there.batch([request("put", "/b", b"")], origin) is not None


def test_a_counter_that_has_no_ids_left_hands_out_none():
    driver = Driver()
    for _ in range(2):
        driver.execute("allocate_id", "n", 1_000_000)
    key = COUNTERS_PREFIX + "n"
    for machine in (driver.machine, driver.twin):
        record = machine.history.records[key]
        full = b"%d" % (MAX_INTEGER - 5)
        machine.history.put(record, (key, full, *record[2:3], machine.revision + 1, 3, *record[5:]))
    there = moved(driver)
    assert there.value(key) == b"%d" % MAX_INTEGER
    with pytest.raises(InvalidArgument, match="has 0 IDs left"):
        there.execute("allocate_id", "n")


def test_a_store_whose_revisions_are_used_up_does_not_move():
    machine = Machine()
    machine.leases = Leases.restore(MAX_INTEGER - RECOVERY_BUMP - 1, [])
    with pytest.raises(InvalidArgument, match="too often"):
        relocate(machine, NEW)


def test_the_new_cluster_goes_on_behind_the_last_entry():
    machine = Machine()
    for entry in random_entries(20, 10):
        machine.apply(entry)
    after = copied(machine)
    relocate(after, NEW)
    assert after.apply(Entry(11, 2, KIND_BATCH, machine.cluster_ms, 1, (1, 1, 1), pack_batch(()))) == []
    assert all(record[KEY] == key for key, record in after.history.records.items())

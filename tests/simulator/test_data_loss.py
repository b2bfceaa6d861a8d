"""Data loss beyond what a crash causes: a node always detects it, and a node with a new ID starts with an intact log.

The tests use the simulator's disks, in many random states.
"""

import random

import pytest

from danube_raft.errors import RaftStateLost
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.wire import local
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry, HardState
from tests.simulator.disk import Disk
from tests.simulator.memory_log import AFTER, BEFORE

OLD_NODE_ID, NEW_NODE_ID, CLUSTER_ID = 7, 8, 4711


def disk_after_random_writes(seed):
    """Return the disk of a node that stopped after random writes, some of which truncated its log."""
    rng = random.Random(seed)
    disk = Disk(rng, lambda _: None)
    mark_keeper = MarkKeeper(disk.mark, disk, 0, OLD_NODE_ID, CLUSTER_ID)
    term = mark_keeper.open(0).last.term
    for now in range(1, 20):
        last_index = disk.last.index
        term += rng.random() < 0.3
        first_index = max(last_index + 1 - rng.choice((0, 0, 2)), 1)
        entry = Entry(first_index, term, KIND_BATCH, 0, 0, NO_ORIGIN, b"%d" % now)
        writes = [
            local.Write(now, first_index if first_index <= last_index else 0, (entry,), HardState(term, OLD_NODE_ID))
        ]
        mark_keeper.before_write(writes)
        disk.write(writes)
        mark_keeper.after_write(writes)
        disk.finish_sync()
        mark_keeper.tick(now)
    disk.mark.finish_write()
    disk.finish_sync()
    mark_keeper.close()
    disk.close()
    return disk


@pytest.mark.parametrize("loss", ["roll_back_log", "corrupt_mark"])
def test_data_loss_forces_new_node_id_and_keeps_the_intact_log(loss):
    detected_count = 0
    for seed in range(60):
        disk = disk_after_random_writes(seed)
        surviving_log_state = getattr(disk, loss)()
        if surviving_log_state is None:
            continue
        detected_count += 1
        with pytest.raises(RaftStateLost):
            MarkKeeper(disk.mark, disk, 0, OLD_NODE_ID, CLUSTER_ID).open(0, (1, 2))
        stored_durable_mark = disk.mark.read_mark()
        if stored_durable_mark is None:
            continue
        recovered_log_state = MarkKeeper(disk.mark, disk, 0, NEW_NODE_ID, CLUSTER_ID).open(0, (OLD_NODE_ID,))
        assert recovered_log_state.last == surviving_log_state.last
        assert recovered_log_state.hard_state == max(surviving_log_state.hard_state, stored_durable_mark.hard_state)
        disk.finish_sync()
        disk.close()
        assert MarkKeeper(disk.mark, disk, 0, NEW_NODE_ID, CLUSTER_ID).open(0, (OLD_NODE_ID,)) == recovered_log_state
    assert detected_count > 30


@pytest.mark.parametrize("failure_timing", [BEFORE, AFTER])
def test_id_change_retries_a_failed_creation_of_the_mark(failure_timing):
    disk = disk_after_random_writes(1)
    _, last_index = disk.log_bounds
    disk.fail_next_write(failure_timing)
    disk.mark.delete_file()
    disk.prepare_for_new_node_id(OLD_NODE_ID, CLUSTER_ID)
    assert disk.counts["writes_failed"] == 1
    assert MarkKeeper(disk.mark, disk, 0, NEW_NODE_ID, CLUSTER_ID).open(0, (OLD_NODE_ID,)).last.index == last_index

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

OLD, NEW, CLUSTER = 7, 8, 4711


def used(seed):
    """The disk of a node that has stopped after some writes; some have replaced the end of its log."""
    source = random.Random(seed)
    disk = Disk(source, lambda _: None)
    keeper = MarkKeeper(disk.mark, disk, 0, OLD, CLUSTER)
    term = keeper.open(0).last.term
    for now in range(1, 20):
        last = disk.last.index
        term += source.random() < 0.3
        first = max(last + 1 - source.choice((0, 0, 2)), 1)
        entry = Entry(first, term, KIND_BATCH, 0, 0, NO_ORIGIN, b"%d" % now)
        group = [local.Write(now, first if first <= last else 0, (entry,), HardState(term, OLD))]
        keeper.before_write(group)
        disk.write(group)
        keeper.after_write(group)
        keeper.tick(now)
        disk.finish()
    keeper.close()
    disk.close()
    return disk


@pytest.mark.parametrize("loss", ["forget", "damage_mark"])
def test_every_loss_costs_the_id_and_the_intact_part_stays(loss):
    noticed = 0
    for seed in range(60):
        disk = used(seed)
        lost = getattr(disk, loss)()
        if lost is None:
            continue
        noticed += 1
        with pytest.raises(RaftStateLost):
            MarkKeeper(disk.mark, disk, 0, OLD, CLUSTER).open(0, (1, 2))
        known = disk.mark.read_mark()
        if known is None:
            continue
        found = MarkKeeper(disk.mark, disk, 0, NEW, CLUSTER).open(0, (OLD,))
        assert found.last == lost.last
        assert found.hard_state == max(lost.hard_state, known.hard_state)
        disk.finish()
        disk.close()
        assert MarkKeeper(disk.mark, disk, 0, NEW, CLUSTER).open(0, (OLD,)) == found
    assert noticed > 30

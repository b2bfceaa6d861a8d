"""The mark and the log stay consistent across any crash, and any further loss forces a new node ID.

Without the first property, a power failure would replace healthy nodes. Without the second, a node that forgot its vote
or its acks could vote and ack again, and committed entries could be lost.
"""

import re

import pytest

from danube_raft.config import NEVER
from danube_raft.errors import DiskFailed, RaftStateLost
from danube_raft.storage.durable_mark import DurableMark, initial_slots
from danube_raft.storage.mark_keeper import MARK_MISSING, MARK_UNREADABLE, MarkKeeper
from danube_raft.storage.recovery import LogBase, LogPosition, is_hard_state_older
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry, HardState
from danube_raft.wire.local import Write
from tests.simulator.memory_files import READ, MemoryMark
from tests.simulator.memory_log import BEFORE, MemoryLog

INTERVAL_MS = 50
NODE, CLUSTER, RENEWED = 7, 4711, 8


def entry(index, term=1, payload=b"v"):
    return Entry(index, term, KIND_BATCH, 0, 0, NO_ORIGIN, payload)


class Machine:
    """A disk with a log and a mark, and the log-writer's operations on them."""

    def __init__(self):
        self.log = MemoryLog()
        self.slots = MemoryMark()
        self.now = 1_000
        self.open()

    def open(self, node_id=NODE, *replaces):
        self.keeper = MarkKeeper(self.slots, self.log, INTERVAL_MS, node_id, CLUSTER)
        return self.keeper.open(self.now, replaces)

    def reopen(self):
        self.stop()
        return self.open()

    def stop(self):
        self.keeper.close()
        self.log.close()

    def lost(self):
        """The data loss that the next start would detect. Changes nothing."""
        self.stop()
        before = self.slots.read_slots()
        with pytest.raises(RaftStateLost) as raised:
            self.open()
        assert self.slots.read_slots() == before
        return raised.value.message

    def renew(self):
        """Start under a new id."""
        self.stop()
        return self.open(RENEWED, NODE)

    def write(self, *entries, cut=0, state=None):
        group = [Write(1, cut, entries, state)]
        self.keeper.before_write(group)
        self.log.write(group)
        self.keeper.after_write(group)

    def follow(self):
        """Time passes, and the mark follows."""
        self.now += INTERVAL_MS
        self.keeper.tick(self.now)

    def forget(self, changes):
        """Drop the most recent changes of the log."""
        self.stop()
        disk = self.log.database
        self.log = MemoryLog(disk.copy_at(disk.durable_batch_count - changes))

    @property
    def mark(self):
        return self.slots.read_mark()


@pytest.fixture
def machine():
    made = Machine()
    made.write(entry(1), state=HardState(1, 5))
    made.write(entry(2))
    made.write(entry(3))
    made.follow()
    return made


# ---------------------------------------------------------------- when it is written


def test_a_fresh_log_begins_with_a_mark_that_names_its_node():
    machine = Machine()
    assert machine.mark == DurableMark(node_id=NODE, cluster_id=CLUSTER)
    assert machine.reopen().last == LogPosition()


def test_entries_are_followed_when_it_is_time_and_not_before():
    """A stream of puts costs only one extra fsync per `INTERVAL_MS`."""
    machine = Machine()
    machine.write(entry(1), state=HardState(1, 5))
    assert machine.keeper.tick_at == NEVER
    machine.write(entry(2))
    machine.write(entry(3))
    before = machine.slots.read_slots()
    assert machine.keeper.tick_at == 1_000 + INTERVAL_MS
    machine.keeper.tick(1_000 + INTERVAL_MS - 1)
    assert machine.slots.read_slots() == before
    machine.keeper.tick(1_000 + INTERVAL_MS)
    assert machine.mark.position == machine.log.last
    assert machine.keeper.tick_at == NEVER


def test_a_first_write_after_a_quiet_time_is_followed_at_once(machine):
    machine.keeper.tick(5_000)
    machine.write(entry(4))
    due = machine.keeper.tick_at
    assert due <= 5_000


@pytest.mark.parametrize("state", [HardState(2, 0), HardState(2, 7)])
def test_a_term_or_vote_is_in_the_mark_before_anybody_is_told(machine, state):
    machine.write(state=state)
    assert machine.mark.hard_state == state
    assert machine.mark.position == machine.log.last


def test_the_last_vote_of_a_group_counts(machine):
    group = [
        Write(1, 0, (), HardState(2, 0)),
        Write(2, 0, (), HardState(2, 7)),
        Write(3, 0, (entry(4),), None),
    ]
    machine.log.write(group)
    machine.keeper.after_write(group)
    assert machine.mark.hard_state == (2, 7)


def test_the_mark_is_lowered_before_the_log_is_cut(machine):
    machine.write(state=HardState(2, 0))
    machine.keeper.before_write([Write(1, 0, (entry(4, 2),), None), Write(2, 2, (entry(2, 2),), None)])
    assert machine.mark.position == machine.log.position_at(1)
    assert machine.mark.hard_state == (2, 0)


def test_a_purge_does_not_overtake_the_mark():
    machine = Machine()
    machine.write(entry(1), entry(2), entry(3), state=HardState(1, 0))
    machine.write(entry(4))
    machine.keeper.before_purge(4)
    assert machine.mark.position.index == 4
    machine.log.purge(4, LogBase(0, b""))
    machine.reopen()


@pytest.mark.parametrize("at", [2, 3, 9])
def test_an_install_is_sound_whenever_it_is_interrupted(machine, at):
    """The snapshot's chain differs from the log's, so the whole log is dropped. The log ends at entry 3."""
    machine.keeper.before_install()
    machine.reopen()
    machine.keeper.before_install()
    machine.log.install_snapshot(at, 7, bytes(16), LogBase(0, b""))
    machine.reopen()
    machine.write(state=HardState(7, 0))
    machine.keeper.after_install()
    assert machine.mark.position == LogPosition(at, 7, bytes(16))
    machine.reopen()


# ---------------------------------------------------------------- crashes


class Power:
    """Crashes instead of the n-th write to the log or the mark. A write to the mark leaves a torn slot."""

    def __init__(self, machine, at):
        self.left = at
        log_write, slots_write = machine.log.write, machine.slots.write

        def write(writes):
            self.step()
            log_write(writes)

        def mark(place, slot):
            try:
                self.step()
            except InterruptedError:
                machine.slots.corrupt_slot(place)
                raise
            slots_write(place, slot)

        machine.log.write, machine.slots.write = write, mark
        self._machine = machine

    def back(self):
        for patched in (self._machine.log, self._machine.slots):
            vars(patched).pop("write")

    def step(self):
        self.left -= 1
        if self.left == 0:
            raise InterruptedError


def test_no_crash_costs_a_sound_node_its_id():
    """Crash at each write to the log and the mark in turn, tearing any mark slot that is being written."""
    for at in range(1, 100):
        machine = Machine()
        power = Power(machine, at)
        try:
            machine.write(entry(1), entry(2), entry(3), state=HardState(1, 5))
            machine.write(entry(4))
            machine.follow()
            machine.write(entry(2, 2), cut=2, state=HardState(2, 1))
            machine.write(entry(3, 2), entry(4, 2))
            machine.follow()
            machine.write(state=HardState(3, 2))
        except InterruptedError:
            pass
        else:
            assert at == 12, "five writes of the log, six of the mark"
            return
        power.back()
        machine.reopen()
        assert machine.mark.position == machine.log.last, f"power lost at write {at}"
    raise AssertionError("it never ends")


# ---------------------------------------------------------------- data loss


def test_a_log_that_ends_before_the_mark(machine):
    machine.forget(1)
    assert machine.lost() == "the log ends at entry 2, but previously held entry 3 of term 1"


def test_a_log_that_is_gone(machine):
    machine.forget(3)
    assert machine.lost() == "the log is empty, but previously held entries up to 3 and term 1"


def test_another_entry_in_the_place_of_the_mark(machine):
    machine.write(entry(3, 2), cut=3, state=HardState(2, 0))
    machine.forget(1)
    assert re.search("it has term 1 and chain .*, expected term 2 and chain", machine.lost())


def test_another_past_of_the_same_entry(machine):
    other = MemoryLog()
    other.open()
    other.write([Write(1, 0, (entry(1, payload=b"w"), entry(2), entry(3)), HardState(1, 5))])
    other.close()
    machine.log = other
    assert "differs from the entry that this node wrote" in machine.lost()


@pytest.mark.parametrize(
    ("log", "mark", "older"),
    [
        ((3, 1), (3, 1), False),
        ((3, 0), (3, 1), True),
        ((2, 7), (3, 0), True),
        ((3, 1), (3, 0), False),
        ((4, 0), (3, 1), False),
        ((3, 2), (3, 1), True),
    ],
)
def test_which_hard_state_is_older(log, mark, older):
    assert is_hard_state_older(HardState(*log), HardState(*mark)) is older


def test_a_lost_vote(machine):
    machine.write(state=HardState(4, 2))
    machine.forget(1)
    assert machine.lost() == "the log has term 1 and vote 5, but previously had term 4 and vote 2"


def test_a_damaged_entry(machine):
    machine.log.database.corrupt_entry((2).to_bytes(8, "big"), b"\x01garbage")
    assert "log entry 2 is truncated" in machine.lost()


def test_a_mark_that_is_missing_or_damaged(machine):
    machine.slots.corrupt_slot(0)
    machine.reopen()
    for place in (0, 1):
        machine.slots.corrupt_slot(place)
    assert machine.lost() == MARK_UNREADABLE
    machine.slots.delete_file()
    assert machine.lost() == MARK_MISSING


def test_a_missing_mark_of_a_log_that_holds_nothing():
    """The mark is older than the log: both may have been lost."""
    machine = Machine()
    machine.slots.delete_file()
    assert machine.lost() == MARK_MISSING


def test_the_mark_of_another_node(machine):
    machine.stop()
    with pytest.raises(RaftStateLost, match=r"belongs to another node \(7\)"):
        machine.open(RENEWED)


def test_a_loss_younger_than_the_mark_goes_unnoticed(machine):
    """This is the loss that docs/guarantees.md describes as undetectable."""
    machine.write(entry(4))
    machine.forget(1)
    assert machine.open().last.index == 3


def test_a_disk_that_cannot_be_read_is_no_loss(machine):
    machine.stop()
    machine.slots.folder.fail_next(READ)
    with pytest.raises(DiskFailed):
        machine.open()


# ---------------------------------------------------------------- under a new id


def test_a_new_id_keeps_the_intact_part_of_the_log(machine):
    """All entries from the first corrupt entry on are dropped, and later writes are kept."""
    machine.log.database.corrupt_entry((3).to_bytes(8, "big"), b"\x01garbage")
    found = machine.renew()
    assert (found.last.index, found.hard_state) == (2, HardState(1, 5))
    assert machine.mark == DurableMark(found.last, found.hard_state, RENEWED, CLUSTER)
    machine.write(entry(3, 2), state=HardState(2, 0))
    machine.stop()
    assert machine.open(RENEWED, NODE).last == machine.log.position_at(3)


@pytest.mark.parametrize(("state", "lost", "kept"), [((4, 2), 1, (4, 2)), ((1, 5), 0, (1, 5))])
def test_a_new_id_keeps_the_newest_vote_that_is_known(machine, state, lost, kept):
    """Either the log or the mark may have the newer hard state."""
    machine.write(state=HardState(*state))
    machine.forget(lost)
    assert machine.renew().hard_state == kept
    machine.stop()
    assert machine.open(RENEWED, NODE).hard_state == kept


def test_new_id_keeps_the_commit_index_of_an_intact_log(machine):
    machine.keeper.record_commit(2)
    machine.follow()
    machine.renew()
    assert (machine.keeper.commit_index, machine.mark.commit_index) == (2, 2)


def test_new_id_drops_the_commit_index_of_a_log_with_replaced_entries(machine):
    """The log comes back with entry 3 of term 1, but the committed entry 3 has term 2."""
    machine.write(entry(3, 2), cut=3, state=HardState(2, 0))
    machine.keeper.record_commit(3)
    machine.follow()
    assert machine.mark.commit_index == 3
    machine.forget(1)
    assert machine.renew().last[:2] == (3, 1)
    assert machine.keeper.commit_index == 0


def test_a_new_id_knows_the_term_of_its_last_entry(machine):
    """Also if neither log nor mark hold it any more."""
    machine.write(entry(4, 3), state=HardState(3, 5))
    machine.slots.create(initial_slots(DurableMark(node_id=NODE, cluster_id=CLUSTER)))
    machine.log.database.delete_meta(b"hard_state")
    assert machine.renew().hard_state == HardState(3, 0)


def test_a_crash_before_the_new_mark_repeats_the_repair(machine):
    machine.forget(1)
    machine.slots.fail_next_write(BEFORE)
    with pytest.raises(DiskFailed):
        machine.renew()
    machine.stop()
    assert machine.mark.node_id == NODE
    assert machine.renew().last.index == 2


@pytest.mark.parametrize("place", [0, 1])
def test_a_new_id_can_lose_promises_as_well(machine, place):
    """Once the mark has the new ID, nothing is repaired silently, whichever slot is corrupt."""
    machine.renew()
    machine.slots.corrupt_slot(place)
    machine.forget(2)
    with pytest.raises(RaftStateLost, match="the log ends at entry 2"):
        machine.open(RENEWED, NODE)

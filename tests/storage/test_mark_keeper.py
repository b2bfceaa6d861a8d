"""The mark and the log stay consistent across any crash, and any further loss forces a new node ID.

Without the first property, a power failure would replace healthy nodes. Without the second, a node that forgot its vote
or its acks could vote and ack again, and committed entries could be lost.
"""

import re

import pytest

from danube_raft.config import NEVER
from danube_raft.errors import DiskFailed, RaftStateLost
from danube_raft.storage.durable_mark import DurableMark, initial_slots
from danube_raft.storage.mark_keeper import MARK_MISSING_MESSAGE, MARK_UNREADABLE_MESSAGE, MarkKeeper
from danube_raft.storage.recovery import LogBase, LogPosition, is_hard_state_older
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry, HardState
from danube_raft.wire.local import Write
from tests.simulator.memory_files import READ, MemoryMark
from tests.simulator.memory_log import BEFORE, MemoryLog

INTERVAL_MS = 50
NODE, CLUSTER, NEW_NODE = 7, 4711, 8


def entry(index, term=1, payload=b"v"):
    return Entry(index, term, KIND_BATCH, 0, 0, NO_ORIGIN, payload)


class LogWithMark:
    """A disk with a log and a mark, and the log-writer's operations on them."""

    def __init__(self, mark_class=MemoryMark):
        self.log = MemoryLog()
        self.mark_file = mark_class()
        self.now = 1_000
        self.open()

    def open(self, node_id=NODE, *replaces):
        self.keeper = MarkKeeper(self.mark_file, self.log, INTERVAL_MS, node_id, CLUSTER)
        return self.keeper.open(self.now, replaces)

    def reopen(self):
        self.stop()
        return self.open()

    def stop(self):
        self.keeper.close()
        self.log.close()

    def detected_loss(self):
        """The data loss that the next start would detect. Changes nothing."""
        self.stop()
        before = self.mark_file.read_slots()
        with pytest.raises(RaftStateLost) as raised:
            self.open()
        assert self.mark_file.read_slots() == before
        return raised.value.message

    def open_with_new_id(self):
        """Start under a new id."""
        self.stop()
        return self.open(NEW_NODE, NODE)

    def write(self, *entries, truncate_from=0, hard_state=None):
        group = [Write(1, truncate_from, entries, hard_state)]
        self.keeper.before_write(group)
        self.log.write(group)
        self.keeper.after_write(group)

    def advance_mark(self):
        """Advance time by one interval, so that the mark is updated."""
        self.now += INTERVAL_MS
        self.keeper.tick(self.now)

    def lose_writes(self, write_count):
        """Drop the most recent changes of the log."""
        self.stop()
        disk = self.log.database
        self.log = MemoryLog(disk.copy_at_batch_count(disk.durable_batch_count - write_count))

    @property
    def mark(self):
        return self.mark_file.read_mark()


@pytest.fixture
def node():
    log_with_mark = LogWithMark()
    log_with_mark.write(entry(1), hard_state=HardState(1, 5))
    log_with_mark.write(entry(2))
    log_with_mark.write(entry(3))
    log_with_mark.advance_mark()
    return log_with_mark


# ---------------------------------------------------------------- when the mark is written


def test_new_log_has_mark_with_node_identity():
    node = LogWithMark()
    assert node.mark == DurableMark(node_id=NODE, cluster_id=CLUSTER)
    assert node.reopen().last == LogPosition()


def test_durable_mark_advances_only_after_save_interval():
    """A stream of puts costs only one extra fsync per `INTERVAL_MS`."""
    node = LogWithMark()
    node.write(entry(1), hard_state=HardState(1, 5))
    assert node.keeper.tick_at == NEVER
    node.write(entry(2))
    node.write(entry(3))
    before = node.mark_file.read_slots()
    assert node.keeper.tick_at == 1_000 + INTERVAL_MS
    node.keeper.tick(1_000 + INTERVAL_MS - 1)
    assert node.mark_file.read_slots() == before
    node.keeper.tick(1_000 + INTERVAL_MS)
    assert node.mark.position == node.log.last
    node.keeper.tick(node.keeper.tick_at)
    assert node.keeper.tick_at == NEVER


class SlowMark(MemoryMark):
    """A background write takes effect only when the keeper waits for it."""

    pending_write = None

    def start_write(self, slot_index, slot):
        assert self.pending_write is None
        self.pending_write = (slot_index, slot)

    @property
    def is_writing(self):
        return self.pending_write is not None

    def finish_write(self):
        pending_write, self.pending_write = self.pending_write, None
        if pending_write is not None:
            self.write(*pending_write)


@pytest.fixture
def node_with_mark_in_flight():
    node = LogWithMark(SlowMark)
    node.write(entry(1), hard_state=HardState(1, 5))
    node.write(entry(2), entry(3))
    node.keeper.record_commit(2)
    node.advance_mark()
    return node


def test_log_write_starts_beside_the_mark_and_completes_after_it(node_with_mark_in_flight):
    node, group = node_with_mark_in_flight, [Write(1, 0, (entry(4),), None)]
    node.keeper.record_commit(3)
    node.advance_mark()
    node.keeper.before_write(group)
    assert node.mark.position.index == 1
    node.log.write(group)
    node.keeper.after_write(group)
    assert node.mark.position.index == 3


@pytest.mark.parametrize(
    ("method", "arguments", "marked_index"),
    [
        ("before_write", ([Write(1, 3, (), None)],), 2),
        ("before_purge", (2,), 3),
        ("before_snapshot", (2,), 3),
        ("before_install", (), 0),
    ],
)
def test_operation_waits_for_the_mark_in_flight(node_with_mark_in_flight, method, arguments, marked_index):
    node = node_with_mark_in_flight
    getattr(node.keeper, method)(*arguments)
    assert not node.mark_file.is_writing
    assert (node.mark.position.index, node.mark.commit_index) == (marked_index, 2)


def test_commit_index_is_saved_although_a_vote_came_between(node):
    node.keeper.record_commit(3)
    node.write(hard_state=HardState(2, 7))
    node.advance_mark()
    assert node.mark.commit_index == 3


def test_write_after_idle_period_updates_durable_mark_immediately(node):
    node.keeper.tick(5_000)
    node.write(entry(4))
    tick_at = node.keeper.tick_at
    assert tick_at <= 5_000


@pytest.mark.parametrize("hard_state", [HardState(2, 0), HardState(2, 7)])
def test_term_or_vote_is_saved_in_durable_mark_synchronously(node, hard_state):
    node.write(hard_state=hard_state)
    assert node.mark.hard_state == hard_state
    assert node.mark.position == node.log.last


def test_durable_mark_records_last_hard_state_of_write_batch(node):
    group = [
        Write(1, 0, (), HardState(2, 0)),
        Write(2, 0, (), HardState(2, 7)),
        Write(3, 0, (entry(4),), None),
    ]
    node.log.write(group)
    node.keeper.after_write(group)
    assert node.mark.hard_state == (2, 7)


def test_durable_mark_index_is_lowered_before_log_truncation(node):
    node.write(hard_state=HardState(2, 0))
    node.keeper.before_write([Write(1, 0, (entry(4, 2),), None), Write(2, 2, (entry(2, 2),), None)])
    assert node.mark.position == node.log.position_at(1)
    assert node.mark.hard_state == (2, 0)


def test_durable_mark_index_advances_before_log_purge():
    node = LogWithMark()
    node.write(entry(1), entry(2), entry(3), hard_state=HardState(1, 0))
    node.write(entry(4))
    node.keeper.before_purge(4)
    assert node.mark.position.index == 4
    node.log.purge(4, LogBase(0, b""))
    node.reopen()


@pytest.mark.parametrize("index", [2, 3, 9])
def test_interrupted_snapshot_install_leaves_consistent_durable_mark(node, index):
    """The snapshot's chain differs from the log's, so the whole log is dropped. The log ends at entry 3."""
    node.keeper.before_install()
    node.reopen()
    node.keeper.before_install()
    node.log.install_snapshot(index, 7, bytes(16), LogBase(0, b""))
    node.reopen()
    node.write(hard_state=HardState(7, 0))
    node.keeper.after_install()
    assert node.mark.position == LogPosition(index, 7, bytes(16))
    node.reopen()


# ---------------------------------------------------------------- crashes


class PowerFailure:
    """Crashes instead of the n-th write to the log or the mark. A write to the mark leaves a torn slot."""

    def __init__(self, node, failing_write):
        self.remaining_writes = failing_write
        log_write, slots_write = node.log.write, node.mark_file.write

        def write(writes):
            self.step()
            log_write(writes)

        def mark(slot_index, slot):
            try:
                self.step()
            except InterruptedError:
                node.mark_file.corrupt_slot(slot_index)
                raise
            slots_write(slot_index, slot)

        node.log.write, node.mark_file.write = write, mark
        self._node = node

    def restore(self):
        for patched in (self._node.log, self._node.mark_file):
            vars(patched).pop("write")

    def step(self):
        self.remaining_writes -= 1
        if self.remaining_writes == 0:
            raise InterruptedError


def test_crash_at_any_write_never_forces_new_node_id():
    """Crash at each write to the log and the mark in turn, tearing any mark slot that is being written."""
    for failing_write in range(1, 100):
        node = LogWithMark()
        power = PowerFailure(node, failing_write)
        try:
            node.write(entry(1), entry(2), entry(3), hard_state=HardState(1, 5))
            node.write(entry(4))
            node.advance_mark()
            node.write(entry(2, 2), truncate_from=2, hard_state=HardState(2, 1))
            node.write(entry(3, 2), entry(4, 2))
            node.advance_mark()
            node.write(hard_state=HardState(3, 2))
        except InterruptedError:
            pass
        else:
            assert failing_write == 12, "five writes of the log, six of the mark"
            return
        power.restore()
        node.reopen()
        assert node.mark.position == node.log.last, f"power lost at write {failing_write}"
    raise AssertionError("the workload never completed")


# ---------------------------------------------------------------- data loss


def test_log_shorter_than_mark_is_detected(node):
    node.lose_writes(1)
    assert node.detected_loss() == "the log ends at entry 2, but previously held entry 3 of term 1"


def test_emptied_log_is_detected(node):
    node.lose_writes(3)
    assert node.detected_loss() == "the log is empty, but previously held entries up to 3 and term 1"


def test_term_mismatch_at_durable_mark_index_is_detected(node):
    node.write(entry(3, 2), truncate_from=3, hard_state=HardState(2, 0))
    node.lose_writes(1)
    assert re.search("it has term 1 and chain .*, expected term 2 and chain", node.detected_loss())


def test_different_chain_hash_at_durable_mark_index_is_detected(node):
    other = MemoryLog()
    other.open()
    other.write([Write(1, 0, (entry(1, payload=b"w"), entry(2), entry(3)), HardState(1, 5))])
    other.close()
    node.log = other
    assert "differs from the entry that this node wrote" in node.detected_loss()


@pytest.mark.parametrize(
    ("log", "mark", "is_older"),
    [
        ((3, 1), (3, 1), False),
        ((3, 0), (3, 1), True),
        ((2, 7), (3, 0), True),
        ((3, 1), (3, 0), False),
        ((4, 0), (3, 1), False),
        ((3, 2), (3, 1), True),
    ],
)
def test_hard_state_comparison_detects_lost_term_or_vote(log, mark, is_older):
    assert is_hard_state_older(HardState(*log), HardState(*mark)) is is_older


def test_lost_vote_is_detected(node):
    node.write(hard_state=HardState(4, 2))
    node.lose_writes(1)
    assert node.detected_loss() == "the log has term 1 and vote 5, but previously had term 4 and vote 2"


def test_corrupt_entry_is_reported_as_data_loss(node):
    node.log.database.corrupt_entry((2).to_bytes(8, "big"), b"\x01garbage")
    assert "log entry 2 is truncated" in node.detected_loss()


def test_missing_or_corrupt_mark_is_reported_as_loss(node):
    node.mark_file.corrupt_slot(0)
    node.reopen()
    for slot_index in (0, 1):
        node.mark_file.corrupt_slot(slot_index)
    assert node.detected_loss() == MARK_UNREADABLE_MESSAGE
    node.mark_file.delete_file()
    assert node.detected_loss() == MARK_MISSING_MESSAGE


def test_missing_durable_mark_is_data_loss_even_if_log_is_empty():
    """The mark is older than the log: both may have been lost."""
    node = LogWithMark()
    node.mark_file.delete_file()
    assert node.detected_loss() == MARK_MISSING_MESSAGE


def test_mark_of_another_node_is_rejected(node):
    node.stop()
    with pytest.raises(RaftStateLost, match=r"belongs to another node \(7\)"):
        node.open(NEW_NODE)


def test_loss_of_entry_after_durable_mark_is_not_detected(node):
    """This is the loss that docs/concepts/guarantees.md describes as undetectable."""
    node.write(entry(4))
    node.lose_writes(1)
    assert node.open().last.index == 3


def test_unreadable_mark_raises_disk_failed(node):
    node.stop()
    node.mark_file.directory.fail_next(READ)
    with pytest.raises(DiskFailed):
        node.open()


# ---------------------------------------------------------------- under a new id


def test_node_id_change_keeps_intact_log_prefix(node):
    """All entries from the first corrupt entry on are dropped, and later writes are kept."""
    node.log.database.corrupt_entry((3).to_bytes(8, "big"), b"\x01garbage")
    summary = node.open_with_new_id()
    assert (summary.last.index, summary.hard_state) == (2, HardState(1, 5))
    assert node.mark == DurableMark(summary.last, summary.hard_state, NEW_NODE, CLUSTER)
    node.write(entry(3, 2), hard_state=HardState(2, 0))
    node.stop()
    assert node.open(NEW_NODE, NODE).last == node.log.position_at(3)


@pytest.mark.parametrize(("hard_state", "lost_writes", "expected"), [((4, 2), 1, (4, 2)), ((1, 5), 0, (1, 5))])
def test_node_id_change_keeps_newest_known_vote(node, hard_state, lost_writes, expected):
    """Either the log or the mark may have the newer hard state."""
    node.write(hard_state=HardState(*hard_state))
    node.lose_writes(lost_writes)
    assert node.open_with_new_id().hard_state == expected
    node.stop()
    assert node.open(NEW_NODE, NODE).hard_state == expected


def test_node_id_change_keeps_commit_index_of_intact_log(node):
    node.keeper.record_commit(2)
    node.advance_mark()
    node.open_with_new_id()
    assert (node.keeper.commit_index, node.mark.commit_index) == (2, 2)


def test_node_id_change_drops_commit_index_if_entries_were_replaced(node):
    """The log comes back with entry 3 of term 1, but the committed entry 3 has term 2."""
    node.write(entry(3, 2), truncate_from=3, hard_state=HardState(2, 0))
    node.keeper.record_commit(3)
    node.advance_mark()
    assert node.mark.commit_index == 3
    node.lose_writes(1)
    assert node.open_with_new_id().last[:2] == (3, 1)
    assert node.keeper.commit_index == 0


def test_node_id_change_recovers_current_term_from_last_log_entry(node):
    """This holds even if both the log and the mark have lost the hard state."""
    node.write(entry(4, 3), hard_state=HardState(3, 5))
    node.mark_file.create(initial_slots(DurableMark(node_id=NODE, cluster_id=CLUSTER)))
    node.log.database.delete_meta(b"hard_state")
    assert node.open_with_new_id().hard_state == HardState(3, 0)


def test_log_repair_is_repeated_after_crash_before_mark_is_recreated(node):
    node.lose_writes(1)
    node.mark_file.fail_next_write(BEFORE)
    with pytest.raises(DiskFailed):
        node.open_with_new_id()
    node.stop()
    assert node.mark.node_id == NODE
    assert node.open_with_new_id().last.index == 2


@pytest.mark.parametrize("slot_index", [0, 1])
def test_data_loss_after_node_id_change_is_detected(node, slot_index):
    """Once the mark has the new ID, nothing is repaired silently, whichever slot is corrupt."""
    node.open_with_new_id()
    node.mark_file.corrupt_slot(slot_index)
    node.lose_writes(2)
    with pytest.raises(RaftStateLost, match="the log ends at entry 2"):
        node.open(NEW_NODE, NODE)

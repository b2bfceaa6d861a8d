"""Maintains the durable mark, and compares it with the log at startup to detect lost data.

RocksDB opens without an error even if part or all of the log is missing. One flipped bit in a record's length looks
like a torn tail, and everything after it is dropped. The log alone cannot reveal such a loss, but the mark can. If the
log lacks something that the mark records, the node may have forgotten a vote or an acknowledged entry, and must never
use its node ID again (RaftStateLost).

- The mark never records more than the log contains. It advances after the log's fsync, and is lowered before the log is
  truncated. A crash therefore never forces a node with an intact disk to change its ID.
- A new term or vote is durable in the mark before any message that depends on it is sent: `after_write` waits for the
  fsync.
- The mark advances over new entries at most once per `interval_ms`. The loss of newer entries cannot be detected.
- That fsync runs beside the log's next fsync, so that a put waits for one fsync even on a slow disk. It has completed
  before the next acknowledgment, so the mark lags no further than it would with one fsync after the other:

      log    ├─ write 1 ─┤├─ write 2 ─┤├─ write 3 ─┤
      mark               ├─ up to 1 ─┤├─ up to 2 ─┤

- The mark has one write in flight at most. Nothing that depends on the mark proceeds until that write is durable.
- The mark points at or after the log's purge point; `before_purge` and `after_install` advance it. While a snapshot is
  being installed, it points at index 0, which is consistent with both the old and the new log.
- The mark includes its node ID. If that is a previous ID of this data directory, the node has since received a new ID
  (`DataDir.assign_new_id`) that has not voted or acknowledged anything. The log is then repaired and the mark is
  recreated. If the log still has the marked entry, the new mark keeps the commit index, so that a leader of another
  history cannot replace committed entries.

The mark is created before the node's identity (`data_dir.py`). A missing mark has therefore been lost, and there is no
record of what the log contained.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, RaftStateLost
from danube_raft.storage.durable_mark import DurableMark, MarkFile, encode, initial_slots, newest_slot
from danube_raft.storage.log_store import LogStore
from danube_raft.storage.recovery import LogPosition, LogSummary, is_hard_state_older
from danube_raft.wire import local
from danube_raft.wire.entry import HardState

MARK_MISSING_MESSAGE = "the durable mark is missing, so data loss in the log cannot be ruled out"
MARK_UNREADABLE_MESSAGE = "both copies of the durable mark are corrupt, so data loss in the log cannot be ruled out"


def describe_loss(mark: DurableMark, summary: LogSummary, store: LogStore) -> str:
    """Describe what the mark records but the log lacks. Returns an empty string if nothing was lost."""
    position = mark.position
    last_log_position = summary.last
    is_empty = last_log_position == LogPosition() and summary.hard_state == HardState()
    if is_empty and (position, mark.hard_state) != (last_log_position, summary.hard_state):
        return f"the log is empty, but previously held entries up to {position.index} and term {mark.hard_state.term}"
    if position.index > last_log_position.index:
        return (
            f"the log ends at entry {last_log_position.index}, but previously held "
            f"entry {position.index} of term {position.term}"
        )

    # If the log was purged beyond the mark, those entries were applied and are in a snapshot.
    if position.index >= summary.purged.index:
        stored_position = store.position_at(position.index)
        if stored_position != position:
            return (
                f"log entry {position.index} differs from the entry that this node wrote: it has term "
                f"{stored_position.term} and chain {stored_position.chain.hex()[:8]}…, expected term {position.term} "
                f"and chain {position.chain.hex()[:8]}…"
            )

    if is_hard_state_older(summary.hard_state, mark.hard_state):
        term, vote = summary.hard_state
        durable_mark_term, durable_mark_vote = mark.hard_state
        return (
            f"the log has term {term} and vote {vote or 'none'}, but previously had term {durable_mark_term} and vote "
            f"{durable_mark_vote or 'none'}"
        )
    return ""


class MarkKeeper:
    """Opens a log and keeps its mark up to date. `node_id` and `cluster_id` identify the local node."""

    def __init__(
        self, mark_file: MarkFile, store: LogStore, interval_ms: int, node_id: int = 0, cluster_id: int = 0
    ) -> None:
        self._mark_file = mark_file
        self._log_store = store
        self._save_interval_ms = interval_ms
        self._mark = DurableMark(node_id=node_id, cluster_id=cluster_id)
        self._latest_commit_index = 0
        self._slot_seq = 0
        self._slot_index = 0
        self._now = 0
        self._next_save_at = 0
        self.tick_at = NEVER
        """Deadline for the next call of `tick`, or NEVER if the mark is up to date."""

    def open(self, now: int, previous_node_ids: Collection[int] = (), *, read_only: bool = False) -> LogSummary:
        """Open the log, compare it with the mark, and save the mark before the node acts on the log.

        `previous_node_ids` lists the previous node IDs of this data directory. With `read_only`, which is used when the
        disk is full, nothing is written if the log is intact. Raises RaftStateLost, DiskFailed or NewerFormat.
        """
        self._now = now
        saved_mark = self._read_mark()
        if saved_mark.node_id in previous_node_ids:
            summary = self._log_store.repair(saved_mark.hard_state)
            self._mark = self._mark._replace(commit_index=self._commit_index_from_old_mark(saved_mark, summary))
            self.recreate_mark(summary)
            return summary

        summary = self._open_and_verify(saved_mark)
        self._mark = self._mark._replace(
            position=summary.last, hard_state=summary.hard_state, commit_index=saved_mark.commit_index
        )
        if self._mark != saved_mark and not read_only:
            self._save(self._mark)
        return summary

    def _commit_index_from_old_mark(self, old_mark: DurableMark, summary: LogSummary) -> int:
        """Return how far the repaired log is known to be committed, according to the mark of a previous ID.

        A log without the marked entry may be an older state, with entries that a leader has since replaced.
        """
        is_in_log = summary.purged.index <= old_mark.position.index <= summary.last.index
        if is_in_log and self._log_store.position_at(old_mark.position.index) == old_mark.position:
            return min(old_mark.commit_index, old_mark.position.index)
        return 0

    def _read_mark(self) -> DurableMark:
        slots = self._mark_file.read_slots()
        if slots is None:
            raise RaftStateLost(MARK_MISSING_MESSAGE)
        slot = newest_slot(slots)
        if slot is None:
            raise RaftStateLost(MARK_UNREADABLE_MESSAGE)
        self._slot_seq = slot.seq
        self._slot_index = slot.slot_index
        return slot.mark

    def _open_and_verify(self, saved_mark: DurableMark) -> LogSummary:
        """Open the log and check that it has lost nothing that the mark records. Raises RaftStateLost."""
        if saved_mark.node_id not in (0, self._mark.node_id):
            raise RaftStateLost(f"the durable mark belongs to another node ({saved_mark.node_id})")
        try:
            summary = self._log_store.open()
        except Corrupt as error:
            raise RaftStateLost(error.message) from None
        loss_description = describe_loss(saved_mark, summary, self._log_store)
        if loss_description:
            self._log_store.close()
            raise RaftStateLost(loss_description)
        return summary

    def recreate_mark(self, summary: LogSummary) -> None:
        """Recreate the mark to match the current log."""
        self._mark = self._mark._replace(position=summary.last, hard_state=summary.hard_state)
        self._slot_seq = 1
        self._slot_index = 0
        self._mark_file.create(initial_slots(self._mark))
        self._next_save_at = self._now + self._save_interval_ms

    def before_write(self, writes: Sequence[local.Write]) -> None:
        """Lower the mark if `writes` will truncate the entry that it points at."""
        for write in writes:
            if 0 < write.truncate_from <= self._mark.position.index:
                self._save(self._mark._replace(position=self._log_store.position_at(write.truncate_from - 1)))

    def after_write(self, writes: Sequence[local.Write]) -> None:
        """Put a new term or vote into the mark; durable on return. Call it when `writes` are durable."""
        self._mark_file.finish_write()
        hard_state = self._mark.hard_state
        for write in writes:
            hard_state = write.hard_state or hard_state
        if hard_state != self._mark.hard_state:
            self._save(self._mark._replace(position=self._log_store.last, hard_state=hard_state))
        else:
            self.tick_at = self._next_save_at

    def before_purge(self, index: int) -> None:
        """Move the mark forward if the log is about to be purged beyond it. The log holds `index`."""
        self._mark_file.finish_write()
        if self._mark.position.index < index:
            self._save(self._mark._replace(position=self._log_store.last))

    def before_snapshot(self, index: int) -> None:
        """Durably record that the log is committed up to `index`, because a snapshot is about to end there.

        Otherwise the node could restart with a snapshot of entries that a leader is allowed to replace.
        """
        self._mark_file.finish_write()
        if self._mark.commit_index < index:
            commit_index = max(index, min(self._latest_commit_index, self._log_store.last.index))
            self._save(self._mark._replace(position=self._log_store.last, commit_index=commit_index))

    def before_install(self) -> None:
        """Reset the mark to index 0, because a snapshot is about to replace the log."""
        self._save(self._mark._replace(position=LogPosition()))

    def after_install(self) -> None:
        """Point the mark at the end of the log, after a snapshot has replaced it."""
        self._save(self._mark._replace(position=self._log_store.last))

    def rewrite(self) -> None:
        """Save the mark unchanged, which tests the disk without using more space; durable on return."""
        tick_at = self.tick_at
        self._save(self._mark)
        self.tick_at = tick_at

    @property
    def commit_index(self) -> int:
        """The highest index that the mark records as committed."""
        return self._mark.commit_index

    def record_commit(self, index: int) -> None:
        """Record that the log is committed up to `index`. The next periodic update saves it in the mark."""
        self._latest_commit_index = index
        self.tick_at = min(self.tick_at, self._next_save_at)

    def tick(self, now: int) -> None:
        """Advance the mark to the end of the log if an update is due. Call it first in each event-loop iteration."""
        self._now = now
        if now < self.tick_at:
            return
        if not self._mark_file.is_writing:
            self._mark_file.finish_write()
            last_position = self._log_store.last
            commit_index = max(self._mark.commit_index, min(self._latest_commit_index, last_position.index))
            mark = self._mark._replace(position=last_position, commit_index=commit_index)
            if mark == self._mark:
                self.tick_at = NEVER
                return
            self._mark_file.start_write(*self._advance_slot(mark))
        # An idle node must notice a failed write too.
        self.tick_at = now + self._save_interval_ms

    def close(self) -> None:
        self._mark_file.close()

    def _save(self, mark: DurableMark) -> None:
        self._mark_file.finish_write()
        self._mark_file.write(*self._advance_slot(mark))
        self.tick_at = self._next_save_at if self._latest_commit_index > mark.commit_index else NEVER

    def _advance_slot(self, mark: DurableMark) -> tuple[int, bytes]:
        """Make `mark` the current mark, and return the slot to overwrite with its content."""
        self._slot_seq += 1
        self._slot_index = 1 - self._slot_index
        self._mark = mark
        self._next_save_at = self._now + self._save_interval_ms
        return self._slot_index, encode(self._slot_seq, mark)

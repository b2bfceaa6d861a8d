"""Maintains the durable mark, and compares it with the log at startup to detect lost data.

RocksDB opens without an error even if part or all of the log is missing. One flipped bit in a record's length looks
like a torn tail, and everything after it is dropped. The log alone cannot reveal such a loss, but the mark can. If the
log lacks something that the mark records, the node may have forgotten a vote or an acknowledged entry, and must never
use its node ID again (RaftStateLost).

- The mark never records more than the log contains. It advances after the log's fsync, and is lowered before the log is
  truncated. A crash therefore never forces a node with an intact disk to change its ID.
- A new term or vote is durable in the mark before any message that depends on it is sent: `wrote` waits for the fsync.
- The mark advances over new entries at most once per `interval_ms`, so that a put does not wait for a second fsync. The
  loss of entries that are newer than the mark cannot be detected.
- The mark points at or after the log's purge point; `before_purge` and `installed` advance it. While a snapshot is
  being installed, it points at index 0, which is consistent with both the old and the new log.
- The mark includes its node ID. If that is a previous ID of this data directory, the node has since received a new ID
  (`DataDir.renew`) that has not voted or acknowledged anything. The log is then repaired and the mark is recreated.
  If the log still has the marked entry, the new mark keeps the commit index, so that a leader of another history cannot
  replace committed entries.

The mark is created before the node's identity (`data_dir.py`). A missing mark has therefore been lost, and there is no
record of what the log contained.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, RaftStateLost
from danube_raft.storage.durable_mark import Mark, MarkFile, encode, newest, slots_of
from danube_raft.storage.log_store import LogStore
from danube_raft.storage.recovery import Point, Recovery, is_older
from danube_raft.wire import local
from danube_raft.wire.entry import HardState

MISSING = "the durable mark is missing, so data loss in the log cannot be ruled out"
UNREADABLE = "both copies of the durable mark are corrupt, so data loss in the log cannot be ruled out"


def judge(mark: Mark, found: Recovery, store: LogStore) -> str:
    """Describe what the mark records but the log lacks. Returns an empty string if nothing was lost."""
    point, last = mark.point, found.last
    is_empty = last == Point() and found.hard_state == HardState()
    if is_empty and (point, mark.hard_state) != (last, found.hard_state):
        return f"the log is empty, but previously held entries up to {point.index} and term {mark.hard_state.term}"
    if point.index > last.index:
        return f"the log ends at entry {last.index}, but previously held entry {point.index} of term {point.term}"
    # If the log was purged beyond the mark, those entries were applied and are in a snapshot.
    if point.index >= found.purged.index:
        here = store.point(point.index)
        if here != point:
            return (
                f"log entry {point.index} differs from the entry that this node wrote: it has term {here.term} and chain "
                f"{here.chain.hex()[:8]}…, expected term {point.term} and chain {point.chain.hex()[:8]}…"
            )
    if is_older(found.hard_state, mark.hard_state):
        (term, vote), (had_term, had_vote) = found.hard_state, mark.hard_state
        return (
            f"the log has term {term} and vote {vote or 'none'}, but previously had term {had_term} and vote "
            f"{had_vote or 'none'}"
        )
    return ""


class MarkKeeper:
    """Opens a log and keeps its mark up to date. `node_id` and `cluster_id` identify the local node."""

    def __init__(
        self, slots: MarkFile, store: LogStore, interval_ms: int, node_id: int = 0, cluster_id: int = 0
    ) -> None:
        self._slots = slots
        self._store = store
        self._interval_ms = interval_ms
        self._mark = Mark(node_id=node_id, cluster_id=cluster_id)
        self._committed = 0
        self._seq = 0
        self._place = 0
        self._now = self._due = 0
        self.keep_at = NEVER
        """Deadline for the next call of `keep`, or NEVER if the mark is up to date."""

    def open(self, now: int, replaces: Collection[int] = (), *, read_only: bool = False) -> Recovery:
        """Open the log, compare it with the mark, and save the mark before the node acts on the log.

        `replaces` lists the previous node IDs of this data directory. With `read_only`, which is used when the disk is
        full, nothing is written if the log is intact. Raises RaftStateLost, DiskFailed or NewerFormat.
        """
        self._now = now
        known = self._read()
        if known.node_id in replaces:
            found = self._store.repair(known.hard_state)
            self._mark = self._mark._replace(commit_index=self._inherited_commit_index(known, found))
            self.replace(found)
            return found
        found = self._sound(known)
        self._mark = known._replace(
            point=found.last,
            hard_state=found.hard_state,
            node_id=self._mark.node_id,
            cluster_id=self._mark.cluster_id,
        )
        if self._mark != known and not read_only:
            self._save(self._mark)
        return found

    def _inherited_commit_index(self, old: Mark, found: Recovery) -> int:
        """Return how far the repaired log is known to be committed, according to the mark of a previous ID.

        A log without the marked entry may be an older state, with entries that a leader has since replaced.
        """
        is_in_log = found.purged.index <= old.point.index <= found.last.index
        if is_in_log and self._store.point(old.point.index) == old.point:
            return min(old.commit_index, old.point.index)
        return 0

    def _read(self) -> Mark:
        slots = self._slots.read()
        if slots is None:
            raise RaftStateLost(MISSING)
        known = newest(slots)
        if known is None:
            raise RaftStateLost(UNREADABLE)
        self._seq, self._place, mark = known
        return mark

    def _sound(self, known: Mark) -> Recovery:
        """Open the log and check that it has lost nothing that the mark records. Raises RaftStateLost."""
        if known.node_id not in (0, self._mark.node_id):
            raise RaftStateLost(f"the durable mark belongs to another node ({known.node_id})")
        try:
            found = self._store.open()
        except Corrupt as error:
            raise RaftStateLost(error.message) from None
        lost = judge(known, found, self._store)
        if lost:
            self._store.close()
            raise RaftStateLost(lost)
        return found

    def replace(self, found: Recovery) -> None:
        """Recreate the mark to match the current log."""
        self._mark = self._mark._replace(point=found.last, hard_state=found.hard_state)
        self._seq, self._place = 1, 0
        self._slots.create(slots_of(self._mark))
        self._due = self._now + self._interval_ms

    def before_write(self, writes: Sequence[local.Write]) -> None:
        """Lower the mark if `writes` will truncate the entry that it points at."""
        for write in writes:
            if 0 < write.truncate_from <= self._mark.point.index:
                self._save(self._mark._replace(point=self._store.point(write.truncate_from - 1)))

    def wrote(self, writes: Sequence[local.Write]) -> None:
        """Put a new term or vote into the mark; durable on return. Call it when `writes` are durable."""
        hard_state = self._mark.hard_state
        for write in writes:
            hard_state = write.hard_state or hard_state
        if hard_state != self._mark.hard_state:
            self._save(self._mark._replace(point=self._store.last, hard_state=hard_state))
        else:
            self.keep_at = self._due

    def before_purge(self, index: int) -> None:
        """Move the mark forward if the log is about to be purged beyond it. The log holds `index`."""
        if self._mark.point.index < index:
            self._save(self._mark._replace(point=self._store.last))

    def before_snapshot(self, index: int) -> None:
        """Durably record that the log is committed up to `index`, because a snapshot is about to end there.

        Otherwise the node could restart with a snapshot of entries that a leader is allowed to replace.
        """
        if self._mark.commit_index < index:
            commit_index = max(index, min(self._committed, self._store.last.index))
            self._save(self._mark._replace(point=self._store.last, commit_index=commit_index))

    def before_install(self) -> None:
        """Reset the mark to index 0, because a snapshot is about to replace the log."""
        self._save(self._mark._replace(point=Point()))

    def installed(self) -> None:
        """Point the mark at the end of the log, after a snapshot has replaced it."""
        self._save(self._mark._replace(point=self._store.last))

    @property
    def commit_index(self) -> int:
        """The highest index that the mark records as committed."""
        return self._mark.commit_index

    def committed(self, index: int) -> None:
        """Note that the log is committed up to `index`. The next periodic update saves it in the mark."""
        self._committed = index
        self.keep_at = min(self.keep_at, self._due)

    def keep(self, now: int) -> None:
        """Advance the mark to the end of the log if an update is due. Call it first in each event-loop iteration."""
        self._now = now
        if now >= self.keep_at:
            self.keep_at = NEVER
            last = self._store.last
            commit_index = max(self._mark.commit_index, min(self._committed, last.index))
            mark = self._mark._replace(point=last, commit_index=commit_index)
            if mark != self._mark:
                self._save(mark)

    def close(self) -> None:
        self._slots.close()

    def _save(self, mark: Mark) -> None:
        self._seq += 1
        self._place = 1 - self._place
        self._slots.write(self._place, encode(self._seq, mark))
        self._mark = mark
        self._due = self._now + self._interval_ms
        self.keep_at = NEVER

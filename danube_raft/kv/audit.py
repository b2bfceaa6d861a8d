"""The audit records: the time, cause, user and client host of each revision.

    a revision has a record  ⇔  it was applied at feature level 8 or higher, and it is ≥ the compaction revision

The compaction revision keeps its record, because it is readable, and a restore by time must be able to choose it.

A *run* is a range of revisions with one entry, sender and cause, so a batch from one client costs as much as one write.
The newest runs are in a list. Older runs are packed into immutable blocks, which a snapshot shares with the state. A
snapshot preserves the boundaries of the blocks, so they are the same on every replica.

Times come from the wall clocks of the leaders, and are not monotonic. Apply never depends on a record, and the quota
does not count them. Who may read a record is decided in `node/kv_server/data/audit_queries.py`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import partial
from operator import attrgetter
from struct import Struct
from typing import NamedTuple, TypeAlias

from danube_raft.kv import limits
from danube_raft.wire.audit_operations import CAUSES, AuditRow, RevisionsBeforeResult
from danube_raft.wire.codec import WireArray, expect
from danube_raft.wire.commands import unpack_sender

Run: TypeAlias = tuple[int, int, int, int, bytes]
"""(first revision, last revision, wall-clock time in ms, cause, sender)."""

_PACKED_RUN = Struct("<QIQBB")
"""Last revision, number of earlier revisions, time, cause, and the position in `Block.senders`."""
_BLOCK_OVERHEAD_BYTES = 320
_SENDER_OVERHEAD_BYTES = 56

_get_last_revision = attrgetter("last_revision")


class Block(NamedTuple):
    """Between 1 and `limits.AUDIT_BLOCK_RUNS` consecutive runs. It is an item of a snapshot."""

    last_revision: int
    min_time_ms: int
    max_time_ms: int
    packed_runs: bytes
    senders: tuple[bytes, ...]

    @classmethod
    def pack(cls, runs: Sequence[Run]) -> Block:
        positions: dict[bytes, int] = {}
        packed_runs = [
            _PACKED_RUN.pack(last, last - first, time_ms, cause, positions.setdefault(sender, len(positions)))
            for first, last, time_ms, cause, sender in runs
        ]
        _, last_revisions, times_ms, _, _ = zip(*runs, strict=True)
        return cls(last_revisions[-1], min(times_ms), max(times_ms), b"".join(packed_runs), tuple(positions))

    @property
    def memory_bytes(self) -> int:
        sender_bytes = _SENDER_OVERHEAD_BYTES * len(self.senders) + sum(map(len, self.senders))
        return _BLOCK_OVERHEAD_BYTES + len(self.packed_runs) + sender_bytes

    def unpack(self) -> list[Run]:
        return list(map(self._read_run, self._list_offsets()))

    def find_run(self, revision: int) -> Run:
        """Return the first run that ends at or after `revision`, which is at most `last_revision`."""
        offsets = self._list_offsets()
        position = bisect_left(offsets, (revision,), key=partial(_PACKED_RUN.unpack_from, self.packed_runs))
        return self._read_run(offsets[position])

    def _list_offsets(self) -> range:
        return range(0, len(self.packed_runs), _PACKED_RUN.size)

    def _read_run(self, offset: int) -> Run:
        last, earlier_count, time_ms, cause, sender_position = _PACKED_RUN.unpack_from(self.packed_runs, offset)
        return last - earlier_count, last, time_ms, cause, self.senders[sender_position]


def _trim_runs(runs: Iterable[Run], oldest_revision: int) -> list[Run]:
    return [
        (max(first, oldest_revision), last, time_ms, cause, sender)
        for first, last, time_ms, cause, sender in runs
        if last >= oldest_revision
    ]


class Audit:
    """The audit records of the retained revisions. `blocks` is a result of `export`. Raises Malformed."""

    def __init__(self, blocks: Iterable[WireArray] = ()) -> None:
        self._blocks = [Block(*fields) for fields in blocks]
        has_truncated_run = any(len(block.packed_runs) % _PACKED_RUN.size for block in self._blocks)
        expect(not has_truncated_run, "an audit run is truncated")

        self._newest_runs = self._blocks.pop().unpack() if self._blocks else []
        """Empty only if `_blocks` is empty too."""
        self._block_bytes = sum(block.memory_bytes for block in self._blocks)

    @property
    def memory_bytes(self) -> int:
        """The size in memory. The few newest runs count as if they were packed."""
        return self._block_bytes + _PACKED_RUN.size * len(self._newest_runs)

    @property
    def block_count(self) -> int:
        """The number of blocks that a search by time visits."""
        return len(self._blocks) + 1

    def append(self, run: Run) -> None:
        """Add the run that follows the newest run."""
        if len(self._newest_runs) >= limits.AUDIT_BLOCK_RUNS:
            block = Block.pack(self._newest_runs)
            self._blocks.append(block)
            self._block_bytes += block.memory_bytes
            self._newest_runs.clear()
        self._newest_runs.append(run)

    def compact(self, revision: int) -> None:
        """Drop the records below `revision`, and the senders that only they name."""
        blocks = self._blocks
        position = bisect_left(blocks, revision, key=_get_last_revision)
        self._block_bytes -= sum(block.memory_bytes for block in blocks[: position + 1])
        del blocks[:position]

        if blocks:
            blocks[0] = Block.pack(_trim_runs(blocks[0].unpack(), revision))
            self._block_bytes += blocks[0].memory_bytes
        else:
            self._newest_runs = _trim_runs(self._newest_runs, revision)

    def export(self) -> list[Block]:
        """Return all records, oldest first. Later changes do not affect the result."""
        return [*self._blocks, Block.pack(self._newest_runs)] if self._newest_runs else []

    def find(self, revision: int) -> AuditRow | None:
        """Return the record of a revision, if it has one."""
        return next(iter(self.find_all((revision,))), None)

    def find_all(self, revisions: Iterable[int]) -> list[AuditRow]:
        """Return the records of those revisions that have one."""
        blocks = self.export()
        rows = []
        for revision in revisions:
            position = bisect_left(blocks, revision, key=_get_last_revision)
            if position < len(blocks):
                first, _, time_ms, cause, sender = blocks[position].find_run(revision)
                if first <= revision:
                    rows.append(AuditRow(revision, time_ms, CAUSES[cause], *unpack_sender(sender)))
        return rows

    def find_revisions_before(self, time_ms: int) -> RevisionsBeforeResult:
        """Return the last revision before the clock first reached `time_ms`, and the last one with an earlier time.

        Both have a record. The predecessor of the oldest record is never a result, because its time is unknown.
        """
        blocks = self.export()
        older_runs = (run for block in reversed(blocks) if block.min_time_ms < time_ms for run in block.unpack()[::-1])
        latest = next((last for _, last, run_time_ms, _, _ in older_runs if run_time_ms < time_ms), None)

        earliest = None
        for block in blocks:
            if block.max_time_ms >= time_ms:
                for _, last, run_time_ms, _, _ in block.unpack():
                    if run_time_ms >= time_ms:
                        return RevisionsBeforeResult(earliest, latest)
                    earliest = last
            earliest = block.last_revision
        return RevisionsBeforeResult(earliest, latest)

"""Computes the hash chain and the term starts of recent entries, without the log-writer.

The log-writer hashes each entry as it stores it, and reports the end of the log on disk with every ack. All later
entries are in the core's memory, so the chain can be continued from there. That happens only on demand, so ordinary
writes are hashed once. After a failover, a follower often lacks the last few entries that its new leader has on disk,
so the last few reports are kept too.

Invariant: a result equals what the log-writer would return after it has stored all of the core's writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from danube_raft.raft.core import Core
from danube_raft.storage import entry_format
from danube_raft.wire import local
from danube_raft.wire.term_starts import TermStart, pack_term_starts, unpack_term_starts

MAX_EARLIER_REPORTS = 16
MAX_REHASHED_BYTES = 4 << 20
"""Limits the work for one entry that is already on disk."""


def extend_chain(core: Core, durable_chain: bytes) -> Iterator[local.Chain]:
    """Yield the chain of each entry after the durable index, given the chain at that index."""
    chain = durable_chain
    for entry in core.log.unsynced_entries():
        chain = entry_format.chain_hash(entry_format.encode(entry, chain))
        yield local.Chain(entry.index, entry.term, chain)


@dataclass(slots=True)
class LogHashes:
    """The last index, its chain and the packed term starts of the log on disk, as last reported by the log-writer."""

    last_index: int = 0
    chain: bytes = b""
    term_starts: bytes = b""
    earlier_reports: deque[tuple[int, bytes]] = field(default_factory=lambda: deque(maxlen=MAX_EARLIER_REPORTS))
    """The last index and its chain, newest first. The log may have been truncated since."""

    def record_ack(self, ack: local.Durable) -> None:
        self.earlier_reports.appendleft((self.last_index, self.chain))
        self.last_index = ack.last_index
        self.chain = ack.chain
        if ack.term_starts:
            self.term_starts = ack.term_starts

    def build_outline(self, core: Core, request: local.GetOutline) -> local.Outline | None:
        """Return the reply to `request`, or None if only the log-writer can."""
        # The indexes differ while a truncation of entries on disk is pending.
        if not self.term_starts or self.last_index != core.log.durable_index:
            return None

        chain = b""
        if request.index == self.last_index:
            chain = self.chain
        elif request.index < self.last_index:
            chain = self._rehash_durable_entry(core, request.index)
            if not chain:
                return None

        term_starts = unpack_term_starts(self.term_starts)
        for position in extend_chain(core, self.chain):
            if position.term != term_starts[-1].term:
                term_starts.append(TermStart(*position))
            if position.index == request.index:
                chain = position.chain
        return local.Outline(*request, pack_term_starts(term_starts), core.log.last_index, chain)

    def _rehash_durable_entry(self, core: Core, index: int) -> bytes:
        """Return the chain at `index`, or nothing. An earlier report is valid if it leads to the current chain."""
        start_index, chain = next((report for report in self.earlier_reports if report[0] <= index), (0, b""))
        if not chain or start_index < core.log.purged_index:
            return b""
        requested_chain = chain
        for entry in core.log.cached_entries(start_index + 1, MAX_REHASHED_BYTES)[: self.last_index - start_index]:
            chain = entry_format.chain_hash(entry_format.encode(entry, chain))
            if entry.index == index:
                requested_chain = chain
        return requested_chain if chain == self.chain else b""

"""Computes the hash chain and the term starts of entries that are not durable yet, without the log-writer.

The log-writer hashes each entry as it stores it, and reports the end of the log on disk with every ack. All later
entries are in the core's memory, so the chain can be continued from there. That happens only on demand, so ordinary
writes are hashed once.

Invariant: a result equals what the log-writer would return after it has stored all of the core's writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from danube_raft.raft.core import Core
from danube_raft.storage import entry_format
from danube_raft.wire import local
from danube_raft.wire.term_starts import TermStart, pack_term_starts, unpack_term_starts


def extend_chain(core: Core, durable_chain: bytes) -> Iterator[local.Chain]:
    """Yield the chain of each entry after the durable index, given the chain at that index."""
    chain = durable_chain
    for entry in core.unsynced_entries():
        chain = entry_format.chain_hash(entry_format.encode(entry, chain))
        yield local.Chain(entry.index, entry.term, chain)


@dataclass(slots=True)
class LogHashes:
    """The last index, its chain and the packed term starts of the log on disk, as last reported by the log-writer."""

    last_index: int = 0
    chain: bytes = b""
    term_starts: bytes = b""

    def build_outline(self, core: Core, request: local.GetOutline) -> local.Outline | None:
        """Return the reply to `request`, or None if it needs the chain of an entry before the last entry on disk."""
        # The indexes differ while a truncation of entries on disk is pending.
        if not self.term_starts or self.last_index != core.durable_index or request.index < self.last_index:
            return None
        term_starts = unpack_term_starts(self.term_starts)
        chain = self.chain if request.index == self.last_index else b""
        for position in extend_chain(core, self.chain):
            if position.term != term_starts[-1].term:
                term_starts.append(TermStart(*position))
            if position.index == request.index:
                chain = position.chain
        return local.Outline(*request, pack_term_starts(term_starts), core.last_index, chain)

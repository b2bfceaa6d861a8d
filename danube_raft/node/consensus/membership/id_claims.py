"""Detects a joining node that claims the ID of a running member, which shows that it runs on a copy.

A data directory that has taken a new ID never runs under an earlier ID again. A copy usually finds the original and
exits (`peers/copy_check.py`). This check covers a copy that cannot reach the original.

- Followers keep the evidence too, because the original may be the leader, which then receives no Join.
- A killed node seems alive for an election timeout, so one observation proves nothing. The time is summed between
  Joins, so that a pause of this process adds little.
- A node at the member's own Raft address is not examined, because the address decides which of the two is the member.
"""

from __future__ import annotations

from dataclasses import dataclass

from danube_raft.config import is_same_address
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.wire import peer
from danube_raft.wire.entry import Configuration, Member, MemberChangeRecord

MAX_CLAIMS = 64
MAX_COUNTED_GAP_MS = 500
"""The most that the time between two Joins adds to an overlap."""
PROOF_ELECTION_TIMEOUTS = 4
"""An overlap of this many of the shortest election timeouts proves that the node is a copy."""
COPY_OF = "it runs on a copy of the data directory of "
"""Starts the reason of a copy's removal. It is stored in the history and read back: never reword it."""


def is_copy_rejection(change: MemberChangeRecord) -> bool:
    """Whether this record rejects a copy. A copy was never a member, and its address may belong to one."""
    return change.reason.startswith(COPY_OF)


@dataclass(slots=True)
class _Overlap:
    """How long a joining node and the member whose ID it claims have both been running."""

    original: Member
    last_join_at: int
    duration_ms: int = 0


class IdClaims:
    """The evidence against the claims of joining nodes."""

    def __init__(self, nodes: KnownNodes, election_min_ms: int) -> None:
        self._nodes = nodes
        self._proof_ms = PROOF_ELECTION_TIMEOUTS * election_min_ms
        self._overlaps: dict[int, _Overlap] = {}
        """By the ID of the joining node, oldest first."""

    def on_join(self, configuration: Configuration, node_id: int, join: peer.Join, now: int) -> None:
        """Record whether a member that the joining node claims to succeed is still running."""
        for member in filter(None, map(configuration.member, join.replaces)):
            if is_same_address(member.raft_addr, join.raft_addr) or self._nodes.is_silent(member.node_id, now):
                continue
            overlap = self._overlaps.setdefault(node_id, _Overlap(member, now))
            overlap.duration_ms += min(now - overlap.last_join_at, MAX_COUNTED_GAP_MS)
            overlap.last_join_at = now

        if len(self._overlaps) > MAX_CLAIMS:
            del self._overlaps[next(iter(self._overlaps))]

    def find_original(self, node_id: int) -> Member | None:
        """Return the member of which the joining node is known to be a copy."""
        overlap = self._overlaps.get(node_id)
        if overlap is None or overlap.duration_ms < self._proof_ms:
            return None
        return overlap.original

"""The links between all voters, put together from the response times in their replies to the leader's pings.

Doubt favors the leader: a link counts with the worst response time that either of its ends has seen. A voter that the
leader cannot reach reports nothing, so its links are known only from their other ends.
"""

from __future__ import annotations

from collections.abc import Mapping

from danube_raft.node.consensus.pings.commit_latency import MIN_GAIN_MS
from danube_raft.wire.peer import VoterState


class ReportedLinks:
    """Each link is listed in both directions. A link that neither end has reported is missing."""

    def __init__(self, states: Mapping[int, VoterState]) -> None:
        self.worst_ms: dict[int, dict[int, int]] = {}
        """By one end, and then by the other: the response time."""
        self.unsteady: set[tuple[int, int]] = set()
        """The links that have recently had a retransmission or a pause. A link that is always slow is steady."""

        for node_id, state in states.items():
            for other_id, best_ms, worst_ms in zip(state.voter_ids, state.best_ms, state.worst_ms, strict=True):
                is_unsteady = worst_ms > best_ms + MIN_GAIN_MS
                for end, other_end in ((node_id, other_id), (other_id, node_id)):
                    row = self.worst_ms.setdefault(end, {})
                    row[other_end] = max(row.get(other_end, 0), worst_ms)
                    if is_unsteady:
                        self.unsteady.add((end, other_end))

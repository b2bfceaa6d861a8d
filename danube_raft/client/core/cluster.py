"""Which cluster a store uses. No I/O.

The endpoints of a store may belong to two clusters: by mistake, or because `node recover` has begun a new one. So every
request names the cluster that the store uses, and the nodes of another cluster refuse it. After such a refusal, and before
its first request, the store polls each of its endpoints (`leadership_poll`), and decides here:

- Only a cluster with a leader counts. If two have one, every request raises ClusterIdMismatch as long as that is so.
- The store stays with the cluster of its first answer until that has no leader and another one has.
- When the store changes to another cluster, it forgets the revisions of the old one. Writes in flight end as Uncertain.
- A node that was cut off or frozen reads from its old state, where a key may not exist yet. So the store begins at a node that follows a
  leader, and its first read shows at least the newest revision that any endpoint has reported.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.errors import ClusterIdMismatch

POLL_MS = 1_000
"""If an endpoint does not reply to the poll within this time, its cluster is unknown."""
AGAIN_MS = 100
"""Pause after a request that was refused by a node of another cluster."""


class PollReply(NamedTuple):
    """What one endpoint has replied."""

    place: int
    cluster_id: int
    revision: int
    node_id: int
    leader_id: int
    """0: it knows no leader."""

    @property
    def has_leader(self) -> bool:
        """Whether its cluster has a leader, as far as it knows."""
        return self.leader_id != 0


def decide(session: ClientSession, endpoints: Endpoints, answers: Sequence[PollReply]) -> None:
    """Choose the cluster, and an endpoint of it. Raises ClusterIdMismatch if two clusters have a leader."""
    led = sorted({answer.cluster_id for answer in answers if answer.has_leader})
    if len(led) > 1:
        parts = [f"cluster {cluster_id} at {_names(endpoints, answers, cluster_id)}" for cluster_id in led]
        raise ClusterIdMismatch(
            f"the endpoints belong to different clusters, and each has a leader: {'; '.join(parts)}. Use the endpoints of one "
            "cluster only"
        )
    endpoints.checked = bool(answers)
    if not answers:
        return
    session.use(led[0] if led else session.cluster_id or answers[0].cluster_id)
    own = [answer for answer in answers if answer.cluster_id == session.cluster_id]
    if not own:
        return
    endpoints.nodes = {answer.node_id: answer.place for answer in own}
    endpoints.leader = next((answer.place for answer in own if answer.leader_id == answer.node_id), None)
    newest = max(answer.revision for answer in own)
    session.observe(session.cluster_id, newest)
    places = [answer.place for answer in own if answer.has_leader]
    if not places:
        # A node that lags cannot catch up now.
        places = [answer.place for answer in own if answer.revision == newest]
    if endpoints.place not in places:
        endpoints.place = places[0]


def _names(endpoints: Endpoints, answers: Sequence[PollReply], cluster_id: int) -> str:
    return ", ".join([endpoints.names[each.place] for each in answers if each.cluster_id == cluster_id])

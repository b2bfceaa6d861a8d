"""Cluster selection. No I/O.

A client's endpoints may belong to two clusters, either by mistake or because `node recover` has created a new cluster.
Every request therefore carries a cluster ID, and nodes of other clusters reject it. Before its first request, and after
such a rejection, the client polls each endpoint (`leadership_poll`) and applies these rules:

- Only clusters with a leader count. While two clusters have a leader, every request raises ClusterIdMismatch.
- The client stays with the cluster of its first response until that cluster has no leader and another cluster does.
- When the client switches clusters, it forgets the revisions of the old cluster. Writes in flight fail as Uncertain.
- A partitioned or frozen node serves old state, in which a key may not exist yet. The client therefore starts at a node
  that has a leader, and its first read reflects at least the newest revision that any endpoint reported.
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
"""Delay before retrying a request that a node of another cluster rejected."""


class PollReply(NamedTuple):
    """The reply of one endpoint to the poll."""

    place: int
    cluster_id: int
    revision: int
    node_id: int
    leader_id: int
    """0 if the node has no known leader."""

    @property
    def has_leader(self) -> bool:
        """Whether the node reported a leader."""
        return self.leader_id != 0


def decide(session: ClientSession, endpoints: Endpoints, answers: Sequence[PollReply]) -> None:
    """Select the cluster and one of its endpoints. Raises ClusterIdMismatch if two clusters have a leader."""
    led = sorted({answer.cluster_id for answer in answers if answer.has_leader})
    if len(led) > 1:
        parts = [f"cluster {cluster_id} at {_names(endpoints, answers, cluster_id)}" for cluster_id in led]
        raise ClusterIdMismatch(
            f"the endpoints belong to different clusters, and each has a leader: {'; '.join(parts)}. Use the endpoints of one "
            "cluster only"
        )
    if answers:
        session.use(led[0] if led else session.cluster_id or answers[0].cluster_id)
        _select_endpoint(session, endpoints, answers)
    # This comes last, so that the next request repeats a selection that was interrupted.
    endpoints.checked = bool(answers)


def _select_endpoint(session: ClientSession, endpoints: Endpoints, answers: Sequence[PollReply]) -> None:
    own = [answer for answer in answers if answer.cluster_id == session.cluster_id]
    if not own:
        return
    endpoints.nodes = {answer.node_id: answer.place for answer in own}
    endpoints.leader = next((answer.place for answer in own if answer.leader_id == answer.node_id), None)
    newest = max(answer.revision for answer in own)
    session.observe(session.cluster_id, newest)
    places = [answer.place for answer in own if answer.has_leader]
    if not places:
        # Without a leader, a lagging node cannot catch up.
        places = [answer.place for answer in own if answer.revision == newest]
    if endpoints.place not in places:
        endpoints.place = places[0]


def _names(endpoints: Endpoints, answers: Sequence[PollReply], cluster_id: int) -> str:
    return ", ".join([endpoints.names[each.place] for each in answers if each.cluster_id == cluster_id])

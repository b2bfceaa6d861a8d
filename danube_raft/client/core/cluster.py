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

POLL_TIMEOUT_MS = 1_000
"""If an endpoint does not reply to the poll within this time, its cluster is unknown."""
RETRY_DELAY_MS = 100
"""Delay before retrying a request that a node of another cluster rejected."""


class PollReply(NamedTuple):
    """The reply of one endpoint to the poll."""

    endpoint_index: int
    cluster_id: int
    revision: int
    node_id: int
    leader_id: int
    """0 if the node has no known leader."""

    @property
    def has_leader(self) -> bool:
        """Whether the node reported a leader."""
        return self.leader_id != 0


def select_cluster(session: ClientSession, endpoints: Endpoints, replies: Sequence[PollReply]) -> None:
    """Select the cluster and one of its endpoints. Raises ClusterIdMismatch if two clusters have a leader."""
    clusters_with_leader = sorted({reply.cluster_id for reply in replies if reply.has_leader})
    if len(clusters_with_leader) > 1:
        cluster_descriptions = [
            f"cluster {cluster_id} at {_format_endpoints(endpoints, replies, cluster_id)}"
            for cluster_id in clusters_with_leader
        ]
        raise ClusterIdMismatch(
            f"the endpoints belong to different clusters, and each has a leader: {'; '.join(cluster_descriptions)}. "
            "Use the endpoints of one cluster only"
        )

    if replies:
        if clusters_with_leader:
            session.select_cluster(clusters_with_leader[0])
        else:
            session.select_cluster(session.cluster_id or replies[0].cluster_id)
        _select_endpoint(session, endpoints, replies)
    # This comes last, so that the next request repeats a selection that was interrupted.
    endpoints.is_cluster_selected = bool(replies)


def _select_endpoint(session: ClientSession, endpoints: Endpoints, replies: Sequence[PollReply]) -> None:
    cluster_replies = [reply for reply in replies if reply.cluster_id == session.cluster_id]
    if not cluster_replies:
        return
    endpoints.index_by_node_id = {reply.node_id: reply.endpoint_index for reply in cluster_replies}
    endpoints.leader_index = next(
        (reply.endpoint_index for reply in cluster_replies if reply.leader_id == reply.node_id), None
    )

    newest_revision = max(reply.revision for reply in cluster_replies)
    session.observe(session.cluster_id, newest_revision)

    candidate_indexes = [reply.endpoint_index for reply in cluster_replies if reply.has_leader]
    if not candidate_indexes:
        # Without a leader, a lagging node cannot catch up.
        candidate_indexes = [reply.endpoint_index for reply in cluster_replies if reply.revision == newest_revision]
    if endpoints.preferred_index not in candidate_indexes:
        endpoints.preferred_index = candidate_indexes[0]


def _format_endpoints(endpoints: Endpoints, replies: Sequence[PollReply], cluster_id: int) -> str:
    return ", ".join([endpoints.addresses[reply.endpoint_index] for reply in replies if reply.cluster_id == cluster_id])

"""Cluster selection. No I/O.

A client's endpoints may lead to another cluster: by mistake, because `node recover` has created one, or because a node
has lost its volume and bootstrapped an empty one. Every request therefore carries a cluster ID, and nodes of other
clusters reject it. Before its first request, and after such a rejection, the client polls each endpoint
(`leadership_poll`) and applies these rules:

- Only clusters with a leader count. The client stays with the cluster of its first response until that cluster has no
  leader and a *recovery* of it does: a cluster whose status lists it as replaced, and whose revision is not behind the
  client's. Two restores of one backup do not replace each other, and each may lack the other's writes.
- While only other clusters have a leader, or two that the client could use, every request raises ClusterIdMismatch.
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
STRANGER_HINT = (
    "Check that the endpoints are right, and that those nodes have their data directories: a node whose volume is not "
    "mounted bootstraps an empty cluster"
)


class PollReply(NamedTuple):
    """The reply of one endpoint to the poll."""

    endpoint_index: int
    cluster_id: int
    revision: int
    node_id: int
    leader_id: int
    """0 if the node has no known leader."""
    replaced_cluster_ids: Sequence[int] = ()
    """From the node's status, which the client reads only if `needs_status` is true."""

    @property
    def has_leader(self) -> bool:
        """Whether the node reported a leader."""
        return self.leader_id != 0


def needs_status(session: ClientSession, reply: PollReply) -> bool:
    """Whether the client would switch to the node's cluster if that has replaced its own."""
    return reply.has_leader and session.cluster_id not in (0, reply.cluster_id)


def is_related(session: ClientSession, reply: PollReply) -> bool:
    """Whether the node's cluster is the client's cluster or has replaced it, or the client has none yet."""
    return session.cluster_id in (0, reply.cluster_id, *reply.replaced_cluster_ids)


def select_cluster(session: ClientSession, endpoints: Endpoints, replies: Sequence[PollReply]) -> None:
    """Select the cluster and one of its endpoints. Raises ClusterIdMismatch, and then changes nothing."""
    replies_with_leader = [reply for reply in replies if reply.has_leader]
    clusters_with_leader = sorted({reply.cluster_id for reply in replies_with_leader if _can_use(session, reply)})
    if replies_with_leader and not clusters_with_leader:
        raise _build_stranger_error(session, endpoints, replies_with_leader)
    if len(clusters_with_leader) > 1:
        cluster_descriptions = [
            f"cluster {cluster_id} at {_format_endpoints(endpoints, replies, cluster_id)}"
            for cluster_id in clusters_with_leader
        ]
        raise ClusterIdMismatch(
            f"the endpoints belong to different clusters, and each has a leader: {'; '.join(cluster_descriptions)}. "
            "Use the endpoints of one cluster only"
        )

    if not (clusters_with_leader or session.cluster_id) and len({reply.cluster_id for reply in replies}) > 1:
        # A wrong guess would be permanent, so the first response decides.
        return

    if replies:
        if clusters_with_leader:
            session.select_cluster(clusters_with_leader[0])
        else:
            session.select_cluster(session.cluster_id or replies[0].cluster_id)
        _select_endpoint(session, endpoints, replies)
    # This comes last, so that the next request repeats a selection that was interrupted.
    endpoints.is_cluster_selected = bool(replies)


def _can_use(session: ClientSession, reply: PollReply) -> bool:
    """Whether the node belongs to the client's cluster, or to a recovery of it."""
    token = session.token
    if token is None or token.cluster_id == reply.cluster_id:
        return True
    return is_related(session, reply) and reply.revision >= token.revision


def _build_stranger_error(
    session: ClientSession, endpoints: Endpoints, replies: Sequence[PollReply]
) -> ClusterIdMismatch:
    stranger = replies[0]
    cause = (
        "is older than the data that the client has seen"
        if is_related(session, stranger)
        else "is not a recovery that replaces it"
    )
    return ClusterIdMismatch(
        f"this client uses cluster {session.cluster_id}, but found cluster {stranger.cluster_id} at "
        f"{_format_endpoints(endpoints, replies, stranger.cluster_id)}, which {cause}. {STRANGER_HINT}. To use that "
        "cluster, restart the client"
    )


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

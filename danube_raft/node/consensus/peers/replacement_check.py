"""Makes a node exit if `danube-raft node recover` has replaced its cluster.

Invariant: a node exits if, and only if, it dials a member and reaches a node that advertises that member's address, and
whose cluster *replaces* this node's cluster. A cluster replaces those in its `replaced_cluster_ids`, and every other
recovery of one of them that has a lower `recovery_ms`. `node recover` prints exactly that.

- A trial restore or a staging copy never stops a node. It lists no cluster (`cli/commands/recovery_seeds.py`), and it
  does not have a member's address. Either is enough. Nothing that it sends unrequested counts.
- Wrong clocks never stop both clusters, because `recovery_ms` is fixed, and higher than in every listed cluster.
  A configuration stored by 0.8.0 lacks it, so 0 orders nothing, and the list takes precedence.
- The exit changes no data. The node stays down until an operator deletes one file (`storage/data_dir.py`), so the old
  cluster can return after a mistaken recovery.

A leaderless node queries all members from its start (`discovery.py`), so it usually exits before any election. Old
nodes that cannot reach the new cluster may elect a leader, so a node with a leader keeps querying the silent members.
"""

from __future__ import annotations

from danube_raft.config import normalize_addresses
from danube_raft.errors import ClusterReplaced
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.node.siblings import is_replaced
from danube_raft.raft.core import Core
from danube_raft.wire import peer
from danube_raft.wire.entry import MAX_REPLACED_CLUSTERS, unpack_configuration
from danube_raft.wire.status import ConsensusStatus

QUERY_INTERVAL_MS = 1_000
REPLACEMENT_QUERY_NONCE = 2
"""Marks the replies that discovery ignores, so that a stranger at a dead member's address makes no node unready."""


class ReplacementCheck(Collaborator):
    """Searches the members' addresses for a cluster that has replaced this node's cluster."""

    def __init__(self, state: ConsensusState, nodes: KnownNodes, queries: AddressQueries) -> None:
        self._identity = state.identity
        self._nodes = nodes
        self._queries = queries
        self._next_query_at = 0
        self._found_ids: tuple[int, ...] = ()

    def list_replaced_ids(self) -> tuple[int, ...]:
        """Return the earlier recoveries that queries have found, and the clusters that the configuration lists."""
        return self._found_ids + self._nodes.configuration.replaced_cluster_ids

    def run_housekeeping(self, core: Core, now: int) -> None:
        """This needs no timer, because heartbeats trigger housekeeping."""
        if not core.leader_id:
            self._next_query_at = now + QUERY_INTERVAL_MS
        elif now >= self._next_query_at:
            self._next_query_at = now + QUERY_INTERVAL_MS
            for member in self._nodes.configuration.members:
                if self._nodes.is_silent(member.node_id, now):
                    self._queries.identify(member.raft_addr, REPLACEMENT_QUERY_NONCE)

    def on_node_info(self, dialed_address: str, info: peer.NodeInfo) -> None:
        """Evaluate the reply to any query. Raises ClusterReplaced."""
        cluster_id = self._identity.cluster_id
        if info.cluster_id == cluster_id or not info.configuration:
            return
        configuration = self._nodes.configuration
        own = cluster_id, configuration
        other = info.cluster_id, unpack_configuration(info.configuration)

        if is_replaced(*other, *own) and info.cluster_id not in self.list_replaced_ids():
            self._found_ids = (info.cluster_id, *self._found_ids)[:MAX_REPLACED_CLUSTERS]

        addresses = normalize_addresses((dialed_address, info.raft_addr))
        has_member_address = any(
            addresses <= normalize_addresses(self._nodes.routes.list_addresses(member.raft_addr))
            for member in configuration.members
        )
        if has_member_address and is_replaced(*own, *other):
            raise ClusterReplaced(
                f"`danube-raft node recover` has replaced this node's cluster {cluster_id} with cluster "
                f"{info.cluster_id}, which runs at the member address {dialed_address}, so this node is exiting with "
                "its data unchanged. To add this host to the new cluster, move its data directory away and restart "
                'the node. See "Nodes of the old cluster" in docs/operate/recover.md'
            )

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        cluster_ids = self.list_replaced_ids()
        return {"replaced_cluster_ids": cluster_ids} if cluster_ids else {}

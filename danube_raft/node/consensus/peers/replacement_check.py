"""Makes a node exit if `danube-raft node recover` has replaced its cluster.

Invariant: a node exits if, and only if, it dials one of these:

1. A member, and reaches a node that advertises that member's address, and whose cluster *replaces* this node's cluster.
   A cluster replaces those in its `replaced_cluster_ids`, and every other recovery of one of them that has a lower
   `recovery_ms`.
2. A seed that lists this node, and whose cluster is a sibling to which this node's must give way (`siblings.py`).

- A trial restore or a staging copy never stops a node. It lists no cluster (`cli/commands/recovery_seeds.py`), and it
  does not have a member's address. Either is enough. It is no seed either, and nothing that it sends unrequested
  counts.
- Wrong clocks never stop both clusters, because `recovery_ms` is fixed, and higher than in every listed cluster.
  Release 0.8.0 omits or erases it, so 0 orders nothing, and the list takes precedence.
- The exit changes no data. The node stays down until an operator deletes one file (`storage/data_dir.py`), so the old
  cluster can return after a mistaken recovery.

A leaderless node queries all members from its start (`discovery.py`), so it usually exits before any election. Old
nodes that cannot reach the new cluster may elect a leader, so a node with a leader keeps querying the silent members.
"""

from __future__ import annotations

from danube_raft.config import is_same_address, normalize_addresses
from danube_raft.errors import ClusterReplaced
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.node.siblings import is_mutual_seed, is_replaced, must_give_way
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
        self._seeds = state.config.seed_nodes
        self._address = state.config.raft_address
        self._is_own_seed = any(is_same_address(seed, self._address) for seed in self._seeds)
        """Becomes true too when this node receives its own reply from a seed."""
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
        if info.node_id == self._identity.node_id and dialed_address in self._seeds:
            self._is_own_seed = True
        if info.cluster_id == cluster_id or not info.configuration:
            return
        configuration = self._nodes.configuration
        other_configuration = unpack_configuration(info.configuration)
        own = cluster_id, configuration
        other = info.cluster_id, other_configuration

        is_listed_seed = is_mutual_seed(self._seeds, self._address, dialed_address, info, is_own_seed=self._is_own_seed)
        is_other_giving_way = is_listed_seed and must_give_way(*other, *own, has_other_leader=True)
        if (is_replaced(*other, *own) or is_other_giving_way) and info.cluster_id not in self.list_replaced_ids():
            self._found_ids = (info.cluster_id, *self._found_ids)[:MAX_REPLACED_CLUSTERS]

        addresses = normalize_addresses((dialed_address, info.raft_addr))
        has_member_address = any(
            addresses <= normalize_addresses(self._nodes.routes.list_addresses(member.raft_addr))
            for member in configuration.members
        )
        if has_member_address and is_replaced(*own, *other):
            raise self._replaced_error(info, f"which runs at the member address {dialed_address}")
        # A joining node's configuration may be from before its cluster has grown.
        is_member = configuration.member(self._identity.node_id) is not None
        if is_listed_seed and is_member and must_give_way(*own, *other, has_other_leader=bool(info.leader_id)):
            raise self._replaced_error(info, f"another recovery that runs at the seed node {dialed_address}")

    def _replaced_error(self, info: peer.NodeInfo, description: str) -> ClusterReplaced:
        return ClusterReplaced(
            f"`danube-raft node recover` has replaced this node's cluster {self._identity.cluster_id} with cluster "
            f"{info.cluster_id}, {description}, so this node is exiting with its data unchanged. To add this host to "
            'the new cluster, move its data directory away and restart the node. See "Nodes of the old cluster" in '
            "docs/operate/recover.md"
        )

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        cluster_ids = self.list_replaced_ids()
        return {"replaced_cluster_ids": cluster_ids} if cluster_ids else {}

"""Makes a node exit if `danube-raft node recover` has replaced its cluster.

Invariant: a node exits if, and only if, it dials a member and reaches a node that advertises that member's
address, and whose committed configuration lists this node's cluster in `replaced_cluster_ids`.

- A trial restore or a staging copy never stops a node. It lists no cluster (`cli/commands/recovery_seeds.py`), and it
  does not have a member's address. Either is enough, and nothing that it sends unrequested counts.
- A replaced cluster never stops its replacement, because a cluster lists only IDs that existed before its own.
- The exit changes no data. The node stays down until an operator deletes one file (`storage/data_dir.py`), so the old
  cluster can return after a mistaken recovery.

A leaderless node probes all members from its start (`discovery.py`), so it usually exits before any election. Old nodes
that cannot reach the new cluster may elect a leader, so a node with a leader keeps probing the silent members.
"""

from __future__ import annotations

from danube_raft.config import normalize_addresses
from danube_raft.errors import ClusterReplaced
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.node.consensus.peers.prober import NodeProber
from danube_raft.raft.core import Core
from danube_raft.wire import peer
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.status import ConsensusStatus

PROBE_INTERVAL_MS = 1_000
REPLACEMENT_PROBE_NONCE = 2
"""Marks the replies that discovery ignores, so that a stranger at a dead member's address makes no node unready."""


class ReplacementCheck(Collaborator):
    """Searches the members' addresses for a cluster that has replaced this node's cluster."""

    def __init__(self, state: ConsensusState, nodes: KnownNodes, prober: NodeProber) -> None:
        self._identity = state.identity
        self._nodes = nodes
        self._prober = prober
        self._next_probe_at = 0

    def run_housekeeping(self, core: Core, now: int) -> None:
        """This needs no timer, because heartbeats trigger housekeeping."""
        if not core.leader_id:
            self._next_probe_at = now + PROBE_INTERVAL_MS
        elif now >= self._next_probe_at:
            self._next_probe_at = now + PROBE_INTERVAL_MS
            for member in self._nodes.configuration.members:
                if self._nodes.is_silent(member.node_id, now):
                    self._prober.probe(member.raft_addr, REPLACEMENT_PROBE_NONCE)

    def on_node_info(self, dialed_address: str, info: peer.NodeInfo) -> None:
        """Evaluate the reply to any probe. Raises ClusterReplaced."""
        cluster_id = self._identity.cluster_id
        if info.cluster_id == cluster_id or not info.configuration:
            return
        addresses = normalize_addresses((dialed_address, info.raft_addr))
        has_member_address = any(
            addresses <= normalize_addresses(self._nodes.routes.list_addresses(member.raft_addr))
            for member in self._nodes.configuration.members
        )
        if has_member_address and cluster_id in unpack_configuration(info.configuration).replaced_cluster_ids:
            raise ClusterReplaced(
                f"`danube-raft node recover` has replaced this node's cluster {cluster_id} with cluster "
                f"{info.cluster_id}, which runs at the member address {dialed_address}, so this node is exiting with "
                "its data unchanged. To add this host to the new cluster, move its data directory away and restart the "
                'node. See "Nodes of the old cluster" in docs/operate/recover.md'
            )

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        cluster_ids = core.configuration.replaced_cluster_ids
        return {"replaced_cluster_ids": cluster_ids} if cluster_ids else {}

"""Determines the cluster's memory capacity: the lowest memory capacity (`memory_budget.py`) among its voters.

A low disk affects one node, but every node holds the whole store in memory, so the smallest node limits all of them.
The reports travel with those of the disk space: followers send their capacity in heartbeat replies, the leader sends
the lowest one in heartbeats, and each kv-server rejects growth beyond it (`kv_server/admission.py`).

- The report is a size and not a flag, because a burst of writes can fill a node within one heartbeat interval.
- A report expires after `REPORT_LIFETIME_MS`. It outlasts an election or a quick restart, but a node that is down does
  not block writes. Neither does a learner.
"""

from __future__ import annotations

from danube_raft.node.consensus.collaborator import Collaborator
from danube_raft.node.consensus.peers.heartbeat_fields import UNKNOWN_CLUSTER_MEMORY, ClusterMemory, HeartbeatFields
from danube_raft.raft.core import Core
from danube_raft.wire import peer
from danube_raft.wire.local import MemoryCapacity

REPORT_LIFETIME_MS = 10_000


class MemoryCapacities(Collaborator):
    """The memory capacities that this node and its peers have reported."""

    def __init__(self, node_id: int, heartbeats: HeartbeatFields) -> None:
        self._heartbeats = heartbeats
        self.local_messages = {MemoryCapacity: self._on_own_report}
        self.observed_raft_messages = {peer.HeartbeatReply: self._on_heartbeat_reply}
        self._node_id = node_id
        self._own_report = MemoryCapacity(capacity_bytes=0, state_bytes=0)
        """The last report of this node's kv-server."""
        self._capacity_and_expiry_by_peer: dict[int, tuple[int, int]] = {}

    def _on_own_report(self, message: MemoryCapacity, now: int) -> None:  # noqa: ARG002
        self._own_report = message

    def _on_heartbeat_reply(self, core: Core, header: peer.Header, reply: peer.HeartbeatReply, now: int) -> None:  # noqa: ARG002
        self._record_peer_capacity(header.sender, reply.memory_capacity_bytes, now)

    def _record_peer_capacity(self, node_id: int, capacity_bytes: int, now: int) -> None:
        """Record a peer's capacity. 0 means that the peer has not measured it."""
        if capacity_bytes > 0 and node_id != self._node_id:
            self._capacity_and_expiry_by_peer[node_id] = (capacity_bytes, now + REPORT_LIFETIME_MS)

    def before_output(self, core: Core, now: int) -> None:
        """Update the capacities that this node sends to the other nodes."""
        heartbeats = self._heartbeats
        heartbeats.memory_capacity_bytes = self._own_report.capacity_bytes
        if core.role == "leader":
            heartbeats.cluster_memory = self._find_lowest_capacity(core, now)
        elif core.leader_id:
            # If this node becomes the leader, the capacity applies until its owner reports again.
            self._capacity_and_expiry_by_peer.clear()
            self._record_peer_capacity(heartbeats.cluster_memory.node_id, heartbeats.cluster_memory.capacity_bytes, now)

    def _find_lowest_capacity(self, core: Core, now: int) -> ClusterMemory:
        voters = core.configuration.voters
        capacities = [
            (capacity_bytes, node_id)
            for node_id, (capacity_bytes, expires_at) in self._capacity_and_expiry_by_peer.items()
            if now < expires_at and node_id in voters
        ]
        if self._own_report.capacity_bytes:
            capacities.append((self._own_report.capacity_bytes, self._node_id))
        if not capacities:
            return UNKNOWN_CLUSTER_MEMORY
        capacity_bytes, node_id = min(capacities)
        is_full = self._own_report.state_bytes >= capacity_bytes
        return ClusterMemory(capacity_bytes, node_id, is_full)

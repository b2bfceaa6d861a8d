"""The fields of heartbeats that are not Raft's: disk space, memory, receipts and purges."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.raft.core import Core
from danube_raft.raft.piggyback import Piggyback
from danube_raft.wire.peer import Heartbeat, HeartbeatReply


class ClusterMemory(NamedTuple):
    """The memory fields of `Heartbeat`."""

    capacity_bytes: int
    node_id: int
    is_full: bool


UNKNOWN_CLUSTER_MEMORY = ClusterMemory(capacity_bytes=0, node_id=0, is_full=False)


class HeartbeatFields(Piggyback):
    """What this node reports in heartbeats and replies, and what its leader has reported."""

    def __init__(self, node_id: int, config: Config, get_core: Callable[[], Core]) -> None:
        self._node_id = node_id
        self._config = config
        self._get_core = get_core
        self.memory_capacity_bytes = 0
        self.cluster_memory = UNKNOWN_CLUSTER_MEMORY
        """What this node sends as the leader, or has last received from a leader."""
        self.received_index = 0
        """How far a quorum has received the log. `forwarding.py` maintains it."""
        self.leader_purged_index = 0
        """As in the last heartbeat that this node has received."""
        self._leader_low_space = False
        self._low_space_ids: tuple[int, ...] = ()
        """As in the last heartbeat that this node has sent or received."""

    def fill_heartbeat(self, heartbeat: Heartbeat, now: int) -> Heartbeat:
        core = self._get_core()
        memory = self.cluster_memory

        low_space_ids: tuple[int, ...] = (self._node_id,) if core.low_space else ()
        for peer_id, progress in core.leadership.peers.items():
            # Until a member has reported in this term, the previous leader's list applies.
            is_low = peer_id in self._low_space_ids if progress.low_space is None else progress.low_space
            is_running = now - progress.replied_at < self._config.election_max_ms
            if is_low and is_running:
                low_space_ids += (peer_id,)
        self._low_space_ids = low_space_ids

        return heartbeat._replace(
            low_space=core.low_space and not core.leadership.may_have_successor,
            memory_capacity_bytes=memory.capacity_bytes,
            memory_node_id=memory.node_id,
            is_memory_full=memory.is_full,
            low_space_node_ids=self._low_space_ids,
            received_index=self.received_index,
            purged_index=core.log.purged_index,
        )

    def exchange(self, heartbeat: Heartbeat, reply: HeartbeatReply) -> HeartbeatReply:
        self._leader_low_space = heartbeat.low_space
        self._low_space_ids = heartbeat.low_space_node_ids
        self.leader_purged_index = heartbeat.purged_index
        memory = (heartbeat.memory_capacity_bytes, heartbeat.memory_node_id, heartbeat.is_memory_full)
        if memory != self.cluster_memory:
            self.cluster_memory = ClusterMemory(*memory)
        return reply._replace(memory_capacity_bytes=self.memory_capacity_bytes)

    def forget_leader(self) -> None:
        self._leader_low_space = False

    @property
    def leader_low_space(self) -> bool:
        """Whether another node leads, its disk is nearly full, and no voter can replace it."""
        return self._leader_low_space and self._get_core().leader_id not in (0, self._node_id)

    @property
    def low_space_node_ids(self) -> list[int]:
        """The running members whose disk is nearly full. Without a leader, only this node's disk is known."""
        core = self._get_core()
        node_ids = set(self._low_space_ids if core.leader_id else ()) - {self._node_id}
        if core.low_space:
            node_ids.add(self._node_id)
        return sorted(node_ids)

"""Keeps the port's memory account up to date, and decides whether a response may exceed its share.

Such a response must leave `required_free_bytes` under every limit. The operating system reports what is free under its
own limits. The setting `memory_limit_bytes` is compared with the store. The memory for a delete of all keys stays free
too, because a delete with `prev_kv` runs while its response is held.
"""

from __future__ import annotations

from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.procedure import INTERNAL_SUPERUSER, parse_status
from danube_raft.kv.record import DELETE_RESERVE_BYTES_PER_KEY
from danube_raft.node.memory_budget import IDLE_BYTES, apply_limit_setting, required_free_bytes, required_memory_bytes
from danube_raft.node.system.allocator import TRIM_THRESHOLD_BYTES, trim_heap
from danube_raft.node.system.host import read_memory_limit
from danube_raft.wire.client import REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.status import NodeStatus


class ResponseMemory:
    """The memory of the node, as the port sees it."""

    def __init__(self, link: NodeLink) -> None:
        self._link = link
        self._store_bytes = 0
        self._delete_reserve_bytes = 0
        self._last_buffered_bytes = 0
        link.large_reads.has_memory_for = self.has_memory_for

    def refresh(self) -> None:
        """Ask the node for its limit and the size of its store."""
        self._link.request(INTERNAL_SUPERUSER, StatusOp.declaration.name, StatusOp(), self._on_status)

    def _on_status(self, reply: WireReply) -> None:
        if not reply[REPLY_STATUS]:
            self.update(parse_status(reply))

    def update(self, status: NodeStatus) -> None:
        """Follow a status of the node, which may be incomplete."""
        self._store_bytes = status.get("state_memory_bytes", self._store_bytes)
        if "keys" in status:
            self._delete_reserve_bytes = DELETE_RESERVE_BYTES_PER_KEY * status["keys"]
        if limit_bytes := status.get("memory_limit_bytes"):
            self._link.memory.update(limit_bytes, required_memory_bytes(self._store_bytes))

        buffered_bytes = self._link.large_reads.total_bytes
        if self._last_buffered_bytes - buffered_bytes > TRIM_THRESHOLD_BYTES:
            # The store may need the memory that clients have returned before the next periodic trim.
            trim_heap()
        self._last_buffered_bytes = buffered_bytes

    def has_memory_for(self, held_bytes: int, planned_bytes: int = 0) -> bool:
        """Whether responses that hold `held_bytes` may grow by another page, and later by `planned_bytes`."""
        if self._has_free_memory(held_bytes, planned_bytes):
            return True
        # The heap may still hold the memory of earlier responses.
        trim_heap()
        return self._has_free_memory(held_bytes, planned_bytes)

    def _has_free_memory(self, held_bytes: int, planned_bytes: int) -> bool:
        limit = apply_limit_setting(self._link.config, read_memory_limit())
        if limit is None:
            return True
        free_amounts = [] if limit.free_bytes is None else [limit.free_bytes - self._delete_reserve_bytes]
        if self._link.config.memory_limit_bytes:
            free_amounts.append(limit.limit_bytes - IDLE_BYTES - self._store_bytes - held_bytes)
        return all(free_bytes - planned_bytes >= required_free_bytes(limit) for free_bytes in free_amounts)

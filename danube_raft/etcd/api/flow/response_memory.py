"""Decides whether the node has the memory for a response that exceeds the budget of its lane (`turns.py`).

A response must leave `required_free_bytes` under every limit. The operating system reports what is free under its own
limits. The setting `memory_limit_bytes` is compared with the store. The memory for a delete of all keys stays free too,
because a delete with `prev_kv` runs while its response is held.

Slow clients may hold only *spare* memory, which the sizing rule does not need for the current store.
"""

from __future__ import annotations

from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.flow.turns import BUDGET_DIVISOR, LONG_LANE, MAX_BUDGET_BYTES
from danube_raft.etcd.api.procedure import INTERNAL_SUPERUSER, parse_status
from danube_raft.etcd.grpc.limits import MAX_PORT_BUFFER_BYTES, WATCH_RESERVE_BYTES
from danube_raft.etcd.grpc.port import GrpcPort
from danube_raft.kv.record import DELETE_RESERVE_BYTES_PER_KEY
from danube_raft.node.memory_budget import IDLE_BYTES, apply_limit_setting, required_free_bytes, required_memory_bytes
from danube_raft.node.system.allocator import trim_heap
from danube_raft.node.system.host import read_memory_limit
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.client import REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import StatusOp

SPARE_SHARE_DIVISOR = 3
"""The two lanes, the snapshot exports and the watch reserve each get this fraction of the spare memory."""
SLOW_BUFFER_DIVISOR = 4
"""Slow clients' incomplete requests, small responses and watch events are at most this fraction of the memory limit."""


class ResponseMemory:
    """The memory limits of the node, as they apply to responses."""

    def __init__(self, link: NodeLink) -> None:
        self._link = link
        self._store_bytes = 0
        self._delete_reserve_bytes = 0

    def configure_port(self, port: GrpcPort) -> None:
        """Fit the buffers of a port to the memory limit."""
        if (limit := apply_limit_setting(self._link.config, read_memory_limit())) is not None:
            port.max_slow_buffer_bytes = limit.limit_bytes // SLOW_BUFFER_DIVISOR
            port.measure_watch_reserve = self.measure_watch_reserve

    def configure_lanes(self) -> None:
        """Fit the lanes to the memory limit."""
        if (limit := apply_limit_setting(self._link.config, read_memory_limit())) is not None:
            for lane in self._link.lanes.values():
                lane.budget_bytes = min(MAX_BUDGET_BYTES, limit.limit_bytes // BUDGET_DIVISOR)
                lane.measure_spare_bytes = self.measure_spare_bytes
            self._link.lanes[LONG_LANE].has_memory_for = self.has_memory_for

    def has_memory_for(self, held_bytes: int, planned_bytes: int = 0) -> bool:
        """Whether a response that holds `held_bytes` may grow by another page, and later by `planned_bytes`."""
        # The reply arrives before the next page.
        self._link.request(INTERNAL_SUPERUSER, StatusOp.declaration.name, StatusOp(), self._on_status)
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

    def measure_spare_bytes(self, held_bytes: int) -> int:
        """Return how much memory the slow clients of a lane may hold, if they hold `held_bytes` now."""
        # The reply serves the next call.
        self._link.request(INTERNAL_SUPERUSER, StatusOp.declaration.name, StatusOp(), self._on_status)
        if not self._store_bytes:
            return 0
        limit = apply_limit_setting(self._link.config, read_memory_limit())
        if limit is None:
            return 0
        return self._count_spare_bytes(limit, held_bytes)

    def measure_watch_reserve(self, held_bytes: int) -> int:
        """Return how much of the port's watch reserve the node can spare, if the buffers hold `held_bytes` now."""
        # The reply serves the next call.
        self._link.request(INTERNAL_SUPERUSER, StatusOp.declaration.name, StatusOp(), self._on_status)
        limit = apply_limit_setting(self._link.config, read_memory_limit())
        if limit is None:
            return WATCH_RESERVE_BYTES
        unused_slow_bytes = limit.limit_bytes // SLOW_BUFFER_DIVISOR - MAX_PORT_BUFFER_BYTES
        # The port's own limit comes out of the spare memory first.
        spare_bytes = self._count_spare_bytes(limit, held_bytes) - MAX_PORT_BUFFER_BYTES // SPARE_SHARE_DIVISOR
        return max(0, min(WATCH_RESERVE_BYTES, unused_slow_bytes, spare_bytes))

    def _count_spare_bytes(self, limit: MemoryLimit, held_bytes: int) -> int:
        spare_bytes = limit.limit_bytes - required_memory_bytes(self._store_bytes)
        if limit.free_bytes is not None:
            free_bytes = limit.free_bytes - self._delete_reserve_bytes
            spare_bytes = min(spare_bytes, free_bytes + held_bytes - required_free_bytes(limit))
        return spare_bytes // SPARE_SHARE_DIVISOR

    def _on_status(self, reply: WireReply) -> None:
        if not reply[REPLY_STATUS]:
            status = parse_status(reply)
            self._store_bytes = status["state_memory_bytes"]
            self._delete_reserve_bytes = DELETE_RESERVE_BYTES_PER_KEY * status["keys"]

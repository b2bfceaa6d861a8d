"""Decides whether a node has the memory for another watch, so that watches never take what writes need.

The store stops growing when the free memory falls to its reserve (`memory_budget.py`). Watches stop earlier:

    headroom = free memory - delete reserve - store reserve;   a new watch needs  headroom ≥ store reserve / 2

The free memory is measured, and includes what the etcd process holds. The estimated size of each watch only bridges the
time between two measurements, and divides the memory among users by the rule of `kv/fair_share.py`.

- Watches are not the cause of a shortage while they take less than the store's reserve, or than a quarter of the store.
  Up to that *allowance*, none is rejected.
- Python keeps the memory of closed watches and reuses it. Watches may therefore return to their earlier total with less
  headroom, as they do when a fleet reconnects.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from danube_raft.config import MIB, NEVER
from danube_raft.errors import Overloaded
from danube_raft.kv.fair_share import RESERVE_DIVISOR, has_room
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.node.memory_budget import store_reserve_bytes
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.status import NodeDiagnostics
from danube_raft.wire.watch_operations import CONNECTION_SHARE_WEIGHT, MAX_WATCHES_PER_ETCD_PORT, WATCH_MEMORY_FULL

BYTES_PER_WATCH: Final = 1_300
BYTES_PER_PREFIX: Final = 500
ETCD_PROCESS_BYTES_PER_WATCH: Final = 1_200
COPIES_OF_REQUEST: Final = 2
HEADROOM_DIVISOR: Final = 2
"""Watches leave this fraction of the store's reserve for writes."""
STORE_DIVISOR: Final = 4
"""The sizing rule leaves more than this fraction of the store's size free."""
MEASURE_INTERVAL_MS: Final = 1_000
REJECTION_MEASURE_INTERVAL_MS: Final = 50
REJECTION_REPORT_MS: Final = 60_000
"""For this time after a rejection, `diagnostics` reports the memory as full."""


def estimate_watch_bytes(request: ClientRequest, prefix_count: int, is_from_etcd_port: bool = False) -> int:
    """Estimate the memory that a watch or a parked poll takes in all processes of the node."""
    request_bytes = request.size + sum(map(len, request.envelope))
    size = BYTES_PER_WATCH + BYTES_PER_PREFIX * prefix_count + COPIES_OF_REQUEST * request_bytes
    return size + ETCD_PROCESS_BYTES_PER_WATCH + request.size if is_from_etcd_port else size


def _describe_user(user: Hashable) -> str:
    if not isinstance(user, str):
        return "a client without a user"
    return f"user {user}" if user else "the admin"


class WatchMemory:
    """The memory that the watches of each user take."""

    def __init__(self, replica: Replica, read_limit: Callable[[], MemoryLimit | None]) -> None:
        self.total_bytes = 0
        self.etcd_port_watch_count = 0
        """Kept by `watches.py`."""
        self._bytes_by_user: dict[Hashable, int] = {}
        self._replica = replica
        self._read_limit = read_limit
        self._peak_bytes = 0
        self._allowance_bytes = MAX_INTEGER
        self._limit_bytes = 0
        """The total beyond which only users who hold little get a watch."""
        self._store_reserve_bytes = 0
        self._has_headroom = True
        self._rejected_at = -NEVER
        self._measured_at = -NEVER
        self._measured_total_bytes = 0

    @property
    def exceeds_allowance(self) -> bool:
        """Whether watches take so much that they count as a cause if the memory is short."""
        return self.total_bytes > self._allowance_bytes

    def report(self, now: int) -> NodeDiagnostics:
        """Return the watches' part of `diagnostics`."""
        if self.exceeds_allowance and now >= self._measured_at + MEASURE_INTERVAL_MS:
            self._measure(now)
        diagnostics: NodeDiagnostics = {"watch_memory_bytes": self.total_bytes}
        has_rejected = now < self._rejected_at + REJECTION_REPORT_MS
        is_memory_full = self.exceeds_allowance and (has_rejected or not self._has_headroom)
        if is_memory_full or self.etcd_port_watch_count >= MAX_WATCHES_PER_ETCD_PORT:
            user = max(self._bytes_by_user, key=self._bytes_by_user.__getitem__)
            diagnostics["watches_exhausted_by"] = _describe_user(user)
        return diagnostics

    def check(self, user: Hashable, size: int, now: int) -> None:
        """Raise Overloaded unless the user may take `size` more bytes."""
        if self._should_measure(size, now):
            self._measure(now)
        if self.total_bytes + size <= self._limit_bytes:
            return

        held_bytes = self._bytes_by_user.get(user, 0)
        weight = 1 if isinstance(user, str) else CONNECTION_SHARE_WEIGHT
        # The reserve comes out of the headroom, so it must not grow with the limit.
        ignored_bytes = self._limit_bytes - self._store_reserve_bytes
        if not has_room(self._store_reserve_bytes, self.total_bytes - ignored_bytes, weight * held_bytes, size):
            self._rejected_at = now
            raise Overloaded(
                f"this node has no memory for more watches: they take about {self.total_bytes // MIB} MiB, and yours "
                f"{held_bytes // MIB} MiB; close watches, or give the node more memory",
                WATCH_MEMORY_FULL,
            )

    def add(self, user: Hashable, size: int) -> None:
        """Account for a watch that has passed `check`."""
        self.total_bytes += size
        self._peak_bytes = max(self._peak_bytes, self.total_bytes)
        self._bytes_by_user[user] = self._bytes_by_user.get(user, 0) + size

    def release(self, user: Hashable, size: int) -> None:
        """Account for a closed watch."""
        self.total_bytes -= size
        self._bytes_by_user[user] -= size
        if not self._bytes_by_user[user]:
            del self._bytes_by_user[user]

    def _should_measure(self, size: int, now: int) -> bool:
        age_ms = now - self._measured_at
        if self.total_bytes + size <= self._limit_bytes:
            return age_ms >= MEASURE_INTERVAL_MS
        has_used_up_step = self._measured_total_bytes + size <= self._limit_bytes
        return has_used_up_step or age_ms >= REJECTION_MEASURE_INTERVAL_MS

    def _measure(self, now: int) -> None:
        total_bytes = self.total_bytes
        self._measured_at = now
        self._measured_total_bytes = total_bytes
        limit = self._read_limit()
        if limit is None or limit.free_bytes is None:
            self._allowance_bytes = MAX_INTEGER
            self._limit_bytes = MAX_INTEGER
            return

        machine = self._replica.machine
        reserve_bytes = store_reserve_bytes(limit)
        self._store_reserve_bytes = reserve_bytes
        self._allowance_bytes = max(reserve_bytes, machine.memory_bytes // STORE_DIVISOR)

        headroom_bytes = limit.free_bytes - machine.delete_reserve_bytes - reserve_bytes
        growth_bytes = headroom_bytes - reserve_bytes // HEADROOM_DIVISOR
        step_bytes = reserve_bytes // RESERVE_DIVISOR
        self._has_headroom = growth_bytes >= step_bytes
        return_bytes = min(self._peak_bytes - total_bytes, growth_bytes + 2 * step_bytes)
        granted_bytes = min(max(growth_bytes, return_bytes), step_bytes)
        # A shortage lowers the limit no further than to the total, or else it would use up the reserve.
        kept_bytes = min(self._limit_bytes, total_bytes)
        self._limit_bytes = max(self._allowance_bytes, total_bytes + granted_bytes if granted_bytes > 0 else kept_bytes)

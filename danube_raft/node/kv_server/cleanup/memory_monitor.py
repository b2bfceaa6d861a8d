"""Measures this node's memory capacity (`memory_budget.py`), and keeps the store within the cluster's.

    capacity = min(this node's capacity, the lowest capacity among the voters)
    store + writes in flight ≤ capacity + one write per node

Nodes admit writes independently, so each may have only an eighth of the remaining capacity in flight, or one write. A
cluster has at most seven nodes. Beyond that window a write gets Overloaded or waits (`admission.py`), and at the
capacity it gets NoSpace, unless it needs no space. `housekeeping.py` compacts the history of a full store.
A single large write must fit into the window, because every node holds several copies while it replicates it.

A node reports its capacity to consensus only after it has caught up. Otherwise a node that is too small even to load
the store would stop the writes of the whole cluster during each of its attempts.
"""

from __future__ import annotations

import logging

from danube_raft.config import MIB, NEVER
from danube_raft.errors import NoSpace
from danube_raft.node.condition import LOW_MEMORY, choose_memory_remedy
from danube_raft.node.kv_server.background.jobs import JobService
from danube_raft.node.kv_server.data.watch_memory import WatchMemory
from danube_raft.node.kv_server.service import Replica, Service, Stage
from danube_raft.node.memory_budget import (
    PINNED_DIVISOR,
    apply_limit_setting,
    describe_oversized_quota,
    largest_store_bytes,
    memory_capacity_bytes,
    memory_per_quota_byte,
    spare_memory_bytes,
)
from danube_raft.node.system.allocator import trim_heap
from danube_raft.node.system.host import Host
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.entry import LARGE_ENTRY_BYTES
from danube_raft.wire.local import MemoryCapacity
from danube_raft.wire.status import KvStatus

MEASURE_INTERVAL_MS = 1_000
MIN_MEASURE_INTERVAL_MS = 50
"""The memory is measured this often at most, however fast the store grows."""
WRITE_WINDOW_DIVISOR = 8
UPDATE_DIVISOR = 64
"""The window is updated after this fraction of the remaining capacity has been applied from the log. A small put takes
about twenty times as much space in the store as in the log."""
RECOVERY_LOG_DELAY_MS = 5_000
"""The end of a shortage is logged after this delay, so that a store that hovers at its capacity does not flood the
log."""
UNLIMITED_BYTES = 1 << 62

log = logging.getLogger("danube_raft.space")


class MemoryMonitor(Service):
    """Tracks how much the store may still grow."""

    stage = Stage.PREPARE

    def __init__(self, replica: Replica, host: Host, jobs: JobService) -> None:
        self.capacity_bytes = UNLIMITED_BYTES
        """The size in memory at which the store stops growing."""
        self.write_window_bytes = UNLIMITED_BYTES
        """The size of this node's writes in flight up to which `check_growth` need not be called."""
        self.wakeup_applied_bytes_threshold = NEVER
        """The handler wakes this service when `Replica.applied_bytes` reaches this value."""
        self.watches = WatchMemory(replica, self.read_limit)
        self._replica = replica
        self._host = host
        self._jobs = jobs
        self._limit: MemoryLimit | None = None
        self._measured_at = -MEASURE_INTERVAL_MS
        self._next_trim_at = 0
        self._own_capacity_bytes = UNLIMITED_BYTES
        self._limiting_node_id = 0
        self._last_report = MemoryCapacity(capacity_bytes=0, state_bytes=0)
        self._logged_quota_finding: str | None = None
        self._log_recovery_at = NEVER

    def start(self, now: int) -> None:
        self.tick(now)

    @property
    def is_capacity_lowered_by_jobs(self) -> bool:
        """Whether jobs pin more than their allowance. A compaction would then free little, and pin more."""
        return self._jobs.pinned_bytes > self.capacity_bytes // PINNED_DIVISOR

    @property
    def _reported_capacity_bytes(self) -> int:
        """The capacity as the quota would count it, because alerts compare it with the reported size of the store."""
        machine = self._replica.machine
        return max(1, int(self.capacity_bytes / memory_per_quota_byte(machine.quota_used_bytes, machine.memory_bytes)))

    @property
    def _is_filled_by_watches(self) -> bool:
        """Whether the store could still grow on this node if it had fewer watches."""
        if self._limit is None or self._limiting_node_id != self._replica.identity.node_id:
            return False
        is_store_full = self._replica.machine.memory_bytes >= largest_store_bytes(self._limit.limit_bytes)
        return self.watches.exceeds_allowance and not is_store_full

    @property
    def _fault_details(self) -> tuple[int, float, str]:
        machine = self._replica.machine
        remedy = choose_memory_remedy(len(machine.leases), machine.memory_bytes)
        if self._is_filled_by_watches:
            remedy = (
                f"watches take about {self.watches.total_bytes // MIB} MiB: find their user with "
                "`danube-raft top --sort watches` and close them, or give that node more memory"
            )
        return self._limiting_node_id, self._reported_capacity_bytes / MIB, remedy

    def read_limit(self) -> MemoryLimit | None:
        """Return this node's memory limit with the memory that is free now; None if the limit is unknown."""
        return apply_limit_setting(self._replica.config, self._host.memory_limit(), self._host.used_memory_bytes)

    def check_growth(self, write_bytes: int) -> None:
        """Raise NoSpace if a write that needs space could not be admitted even if no others were pending."""
        if self._replica.machine.memory_bytes >= self.capacity_bytes or self._replica.space.is_memory_full:
            raise NoSpace(LOW_MEMORY.describe(*self._fault_details).text)
        if write_bytes > max(self.write_window_bytes, LARGE_ENTRY_BYTES):
            raise NoSpace(
                f"node {self._limiting_node_id} has too little free memory to replicate a write of this size: send "
                "smaller writes, or give the node more memory"
            )

    def spare_bytes(self) -> int:
        """The memory that the node can use for a while beside its store."""
        limit = self.read_limit()
        if limit is None:
            return UNLIMITED_BYTES
        machine = self._replica.machine
        return spare_memory_bytes(limit, machine.memory_bytes, machine.delete_reserve_bytes)

    def condition_changed(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def state_shrunk(self, before_bytes: int, now: int) -> None:  # noqa: ARG002
        self.wake()

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def tick(self, now: int) -> None:
        if now >= self._measured_at + MIN_MEASURE_INTERVAL_MS:
            self._measure(now)

        replica = self._replica
        status = self._replica.space
        self.capacity_bytes = self._own_capacity_bytes
        self._limiting_node_id = replica.identity.node_id
        if 0 < status.memory_capacity_bytes <= self.capacity_bytes:
            self.capacity_bytes = status.memory_capacity_bytes
            self._limiting_node_id = status.memory_node_id
        if self.capacity_bytes == UNLIMITED_BYTES:
            self.write_window_bytes = UNLIMITED_BYTES
            replica.store_condition.set_fault(LOW_MEMORY, is_active=False)
            return

        remaining_bytes = 0 if status.is_memory_full else max(0, self.capacity_bytes - replica.machine.memory_bytes)
        self.write_window_bytes = remaining_bytes // WRITE_WINDOW_DIVISOR
        self.wakeup_applied_bytes_threshold = replica.applied_bytes + remaining_bytes // UPDATE_DIVISOR
        replica.store_condition.set_fault(LOW_MEMORY, *self._fault_details, is_active=not remaining_bytes)

        if self._replica.caught_up:
            self._report_to_consensus()
            self._log_changes(now)
            self.wake(self._measured_at + MEASURE_INTERVAL_MS)
        else:
            self.wake(now + MIN_MEASURE_INTERVAL_MS)

    def _measure(self, now: int) -> None:
        self._measured_at = now
        limit = self.read_limit()
        self._limit = limit
        if limit is None:
            return

        machine = self._replica.machine
        store_bytes = machine.memory_bytes
        transit_bytes = 0
        if limit.free_bytes is not None and limit.free_bytes < limit.limit_bytes // 2:
            transit_bytes = max(0, self._host.transit_memory_bytes() - self.watches.total_bytes)
        self._own_capacity_bytes = memory_capacity_bytes(
            limit, store_bytes, self._jobs.pinned_bytes, machine.delete_reserve_bytes, transit_bytes
        )

        is_free_memory_exhausted = self._own_capacity_bytes <= store_bytes < largest_store_bytes(limit.limit_bytes)
        if is_free_memory_exhausted and now >= self._next_trim_at:
            self._next_trim_at = now + MEASURE_INTERVAL_MS
            trim_heap()

    def _report_to_consensus(self) -> None:
        """Report a new capacity, or that the store has crossed the cluster's capacity."""
        own_capacity_bytes = 0 if self._limit is None else self._own_capacity_bytes
        report = MemoryCapacity(own_capacity_bytes, self._replica.machine.memory_bytes)
        is_full = report.state_bytes >= self.capacity_bytes
        was_full = self._last_report.state_bytes >= self.capacity_bytes
        if report.capacity_bytes != self._last_report.capacity_bytes or is_full != was_full:
            self._last_report = report
            self._replica.send(report)

    def _is_quota_known(self) -> bool:
        """Whether the state has the cluster's quota, rather than a default that the setting is about to replace."""
        return not self._replica.config.quota_bytes or self._replica.machine.stored_quota_bytes > 0

    def _log_changes(self, now: int) -> None:
        if self._limit is not None and self._is_quota_known():
            machine = self._replica.machine
            oversized_quota = describe_oversized_quota(
                machine.quota_bytes, machine.memory_bytes, self._limit.limit_bytes, self._limit.source
            )
            finding, remedy = oversized_quota or (None, None)
            if finding is not None and finding != self._logged_quota_finding:
                log.warning("%s; %s", finding, remedy)
            self._logged_quota_finding = finding

        if self._replica.store_condition.has(LOW_MEMORY):
            if self._log_recovery_at == NEVER:
                log.warning("%s", self._replica.store_condition.reason(LOW_MEMORY).text)
            self._log_recovery_at = now + RECOVERY_LOG_DELAY_MS
        elif now >= self._log_recovery_at:
            self._log_recovery_at = NEVER
            log.info("there is enough memory again: the store can grow to %d MiB", self._reported_capacity_bytes // MIB)

    def report(self) -> KvStatus:
        status: KvStatus = {}
        if self.capacity_bytes != UNLIMITED_BYTES:
            status["memory_capacity_bytes"] = self._reported_capacity_bytes
            status["memory_node_id"] = self._limiting_node_id
        if self._limit is not None:
            status["memory_limit_bytes"] = self._limit.limit_bytes
            status["memory_limit_source"] = self._limit.source
        return status

"""Lease expiry and history compaction, which the leader's kv-server proposes automatically.

Both are ordinary log commands, so every replica applies them identically. When an expiry is applied, each lease's
deadline and generation are checked again, against the cluster time of the entry. At most one command of each kind is in
flight. It is considered lost on a role change, or after `MAX_REQUEST_DURATION_MS`, when its batch is no longer
proposed. Compactions are rate-limited (`ProposalPacer`). The steps of a client's large compaction, which any node may
propose (`client_compactions.py`), share that limit and take precedence.

After a restart, cluster time resumes from the timestamp of the last entry. While leases exist, an idle leader therefore
proposes an empty expiry periodically. Otherwise a restart would give the idle time back to every lease.

This module estimates cluster time from the last role report or applied timestamp. The estimate can be too high after
the leader was stalled. The expiry then has no effect, and the timestamp of its entry corrects the estimate.

Every node, whatever its role, also tracks the age of its history (`retention.py`) and releases unused memory
(`memory.py`).

Deleted values occupy memory until they are compacted. If the store is in the last quarter of the memory capacity, the
leader therefore compacts retained history, oldest first. It does so only if that can free a quarter of the capacity,
or lets a full store accept writes again.
"""

from __future__ import annotations

import logging

from danube_raft.config import MIB, NEVER
from danube_raft.log_rate_limiter import LogRateLimiter
from danube_raft.node.kv_server.background.memory import MemoryRelease
from danube_raft.node.kv_server.cleanup.client_compactions import ClientCompactions
from danube_raft.node.kv_server.cleanup.memory_monitor import MemoryMonitor
from danube_raft.node.kv_server.cleanup.proposal_pacer import ProposalPacer
from danube_raft.node.kv_server.cleanup.retention import DeleteGrace, HistoryRetention, effective_max_events
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.entry import Entry
from danube_raft.wire.key_operations import CompactOp
from danube_raft.wire.lease_operations import ExpireOp
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.records import MOD_REVISION
from danube_raft.wire.status import KvStatus

HOUSEKEEPING_DELAY_MS = 100
"""Maximum delay before the leader checks whether an applied entry has made an expiry or compaction due."""
MEMORY_MARGIN_DIVISOR = 4
MEMORY_CHECK_INTERVAL_MS = 1_000
"""The delay before history is compacted to free memory, so that a brief shortage does not discard it."""
MEMORY_WARNING_INTERVAL_MS = 60_000

log = logging.getLogger("danube_raft.kv_server")


class Housekeeping(Service):
    """Proposes lease expiries and compactions when they are due."""

    def __init__(self, replica: Replica, write_service: WriteService, memory: MemoryMonitor) -> None:
        self.client_compactions = ClientCompactions(replica, write_service, self._on_compaction_applied)
        self._memory = memory
        self._next_memory_check_at = NEVER
        self._memory_warning_limiter = LogRateLimiter(log, max_lines=1, window_ms=MEMORY_WARNING_INTERVAL_MS)
        self._replica = replica
        self._write_service = write_service
        self._retention = HistoryRetention(replica.config)
        self._delete_grace = DeleteGrace(replica.machine.history)
        self._last_seen_cluster_time_ms = 0
        self._cluster_time_seen_at = 0
        self._next_expiry_check_at = 0
        self._expiry_proposal_deadline = 0
        """Time at which the in-flight expiry is considered lost, or 0 if none is in flight."""
        self._compaction_pacer = ProposalPacer()
        self._memory_releaser = MemoryRelease()
        self._memory_release_at = NEVER
        """A release can take as long as a step of a compaction, so a pause separates it from the steps."""

    @property
    def _is_leader(self) -> bool:
        return self._replica.role.role == "leader"

    def state_replaced(self, now: int) -> None:
        self._last_seen_cluster_time_ms = self._replica.machine.cluster_ms
        self._cluster_time_seen_at = now
        # The state of a diverged node may have numbered its revisions differently.
        self._retention = HistoryRetention(self._replica.config)
        self._delete_grace = DeleteGrace(self._replica.machine.history)
        self.wake(self._retention.next_check_at)

    def state_shrunk(self, before_bytes: int, now: int) -> None:
        if self._memory_releaser.is_due(self._replica.machine, before_bytes):
            self._memory_release_at = min(self._memory_release_at, now + HOUSEKEEPING_DELAY_MS)
            self.wake(self._memory_release_at)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        role = self._replica.role
        self._last_seen_cluster_time_ms = role.time_base_ms
        self._cluster_time_seen_at = role.time_at_ms
        self._expiry_proposal_deadline = 0
        self._next_expiry_check_at = 0
        self._compaction_pacer = ProposalPacer()
        if not self._is_leader:
            self._delete_grace = DeleteGrace(self._replica.machine.history)
        self.subscribe_to_applied_entries(self._is_leader)
        self.wake()

    def entry_applied(self, entry: Entry, now: int) -> None:
        """Correct the cluster time estimate with the entry's timestamp, and schedule a check for due work."""
        self._last_seen_cluster_time_ms = entry.stamp_ms
        self._cluster_time_seen_at = now
        # Only this iteration knows how long a large delete took.
        is_grace_due = self._delete_grace.is_due(self._replica.machine.history)
        self.wake(now if is_grace_due else now + HOUSEKEEPING_DELAY_MS)

    def tick(self, now: int) -> None:
        if now >= self._memory_release_at:
            self._memory_release_at = NEVER
            self._memory_releaser.release(self._replica.machine)
            self._compaction_pacer.ready_at = max(self._compaction_pacer.ready_at, now + HOUSEKEEPING_DELAY_MS)
        self.wake(self._memory_release_at)

        self._retention.maybe_check(self._replica.machine.revision, self._replica.caught_up, now)
        self.wake(self._retention.next_check_at)

        self.client_compactions.expire(now)
        self.wake(self.client_compactions.deadline)
        if self.client_compactions or self._is_leader:
            self._maybe_compact(now)

        if not self._is_leader:
            return
        if now >= self._expiry_proposal_deadline:
            self._expiry_proposal_deadline = 0
            if now >= self._next_expiry_check_at:
                self._maybe_expire_leases(now)
        self.wake(self._next_expiry_at())

    def report(self) -> KvStatus:
        config = self._replica.config
        return {
            "history_max_events": effective_max_events(config),
            "history_max_bytes": config.history_max_bytes,
            "history_retention_ms": config.history_retention_ms,
            "history_retention_revisions": config.history_retention_revisions,
            "history_cut_short": self._retention.is_cut_short,
            "max_request_bytes": config.native_max_request_bytes,
            "max_txn_ops": config.native_max_txn_ops,
        }

    def compact(self, request: ClientRequest, now: int) -> None:
        self.client_compactions.add(request, now)
        self.wake()

    def _maybe_compact(self, now: int) -> None:
        pacer = self._compaction_pacer
        pacer.update(now, self._replica.apply_ms)
        history = self._replica.machine.history
        self._delete_grace.observe(history, now, self._replica.apply_ms)
        if self._memory_release_at != NEVER:
            return

        if now >= pacer.ready_at and self.client_compactions:
            if not self.client_compactions.propose_next():
                return
            pacer.record_proposal(now)
        elif now >= pacer.ready_at:
            revision = self._retention.next_compaction_revision(history, now)
            revision = revision or self._find_revision_that_frees_memory(now)
            revision = self._delete_grace.limit_compaction(history, revision)
            if revision is None:
                self.wake(min(self._delete_grace.ends_at, self._retention.grace.ends_at))
                return
            pacer.record_proposal(now)
            self._write_service.propose(CompactOp(revision), on_applied=self._on_compaction_applied)
        self.wake(pacer.ready_at)

    def _find_revision_that_frees_memory(self, now: int) -> int | None:
        """Return the next revision to compact to while memory is short, or None if that would not help."""
        machine = self._replica.machine
        capacity_bytes = self._memory.capacity_bytes
        history = machine.history
        excess_bytes = machine.memory_bytes - capacity_bytes
        margin_bytes = capacity_bytes // MEMORY_MARGIN_DIVISOR
        if excess_bytes < -margin_bytes:
            self._next_memory_check_at = NEVER
            return None

        if self._next_memory_check_at == NEVER:
            self._next_memory_check_at = now + MEMORY_CHECK_INTERVAL_MS
        if now < self._next_memory_check_at:
            self.wake(self._next_memory_check_at)
            return None

        worthwhile_bytes = excess_bytes if excess_bytes >= 0 else margin_bytes
        is_worthwhile = history.reclaimable_bytes > worthwhile_bytes and not self._memory.is_capacity_lowered_by_jobs
        if not history.events or not is_worthwhile:
            self._next_memory_check_at = now + MEMORY_CHECK_INTERVAL_MS
            return None

        if self._memory_warning_limiter.should_log(now):
            log.warning(
                "compacting the history regardless of its retention, because the store uses %d MiB of the %d MiB that "
                "fit in memory: delete keys, revoke unused leases, or give the nodes more memory",
                machine.memory_bytes // MIB, capacity_bytes // MIB,
            )  # fmt: skip
        # Each step drops at most the older half of the events.
        middle_event = history.events[len(history.events) // 2]
        return history.next_compaction_step(middle_event[MOD_REVISION])

    def _on_compaction_applied(self) -> None:
        """Check again, because a single command may not have compacted everything that is due."""
        self._compaction_pacer.record_applied()
        self.wake()

    def _maybe_expire_leases(self, now: int) -> None:
        config = self._replica.config
        leases = self._replica.machine.leases
        estimated_cluster_time_ms = self._last_seen_cluster_time_ms + now - self._cluster_time_seen_at
        expired_leases = leases.find_expired(
            estimated_cluster_time_ms, config.expire_max_leases, config.delete_max_keys
        )
        is_lease_checkpoint_due = now - self._cluster_time_seen_at >= config.lease_checkpoint_ms and len(leases) > 0
        if expired_leases or is_lease_checkpoint_due:
            self._next_expiry_check_at = now + config.expiry_check_ms
            self._expiry_proposal_deadline = now + MAX_REQUEST_DURATION_MS
            self._write_service.propose(ExpireOp(tuple(expired_leases)), on_applied=self._on_expiry_applied)

    def _on_expiry_applied(self) -> None:
        self._expiry_proposal_deadline = 0

    def _next_expiry_at(self) -> int:
        if self._expiry_proposal_deadline:
            return self._expiry_proposal_deadline
        deadline = self._replica.machine.leases.next_deadline()
        if deadline is None:
            return NEVER
        delay_ms = min(deadline - self._last_seen_cluster_time_ms, self._replica.config.lease_checkpoint_ms)
        return max(self._next_expiry_check_at, self._cluster_time_seen_at + delay_ms)

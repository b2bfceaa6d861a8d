"""Serves reads of the store's quota, and stores this node's setting `quota_bytes` or warns that it has no effect.

The quota is replicated state, because every replica must reject the same writes. The setting is only its initial value:

- While the cluster has stored no quota, every member that has the setting proposes it. The first proposal wins.
- A stored quota changes only by `quota_set`, so a restart with an old configuration never undoes an admin's change.
- The exception is a node with `set_quota_at_start`. It proposes `quota_set` if the first quota that it sees after a
  start differs from its setting. It never reacts to a later change, so nodes with different settings do not alternate.
- A node whose setting differs from the quota warns once per start, and again after each change of the quota.

The quota never triggers a compaction, so lowering it discards neither keys nor history.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.kv.key_sizes import read_key_sizes
from danube_raft.kv.machine import Machine
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.cluster_operations import KeySizesOp, KeySizesResult, QuotaInitOp, QuotaResult, QuotaSetOp
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

CHECK_INTERVAL_MS = 1_000
"""Interval between comparisons of the setting with the quota."""

log = logging.getLogger("danube_raft.kv_server")


def should_init_quota(machine: Machine, configured_quota_bytes: int) -> bool:
    """Whether the cluster has stored no quota, while this node specifies one."""
    return configured_quota_bytes > 0 and not machine.stored_quota_bytes


class QuotaService(Service):
    """Proposes the setting `quota_bytes`, and compares it with the cluster's quota."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._configured_quota_bytes = replica.config.quota_bytes
        self._must_set_quota = replica.config.set_quota_at_start
        """Whether the setting has yet to be the cluster's quota since this start."""
        self._next_proposal_at = 0
        self._last_compared_quota_bytes: int | None = None
        """The stored quota at the last comparison with the setting."""

    def read_quota(self, _request: ClientRequest) -> tuple[QuotaResult, int]:
        """Return the result of `quota`, and its cost in work units."""
        machine = self._replica.machine
        return QuotaResult(machine.quota_bytes, machine.quota_used_bytes), 1

    def read_key_sizes(self, request: ClientRequest) -> tuple[KeySizesResult, int]:
        """Return the result of `key_sizes`, and its cost in work units."""
        return read_key_sizes(self._replica.machine, request.parse(KeySizesOp))

    def start(self, now: int) -> None:  # noqa: ARG002
        if self._configured_quota_bytes:
            self.subscribe_to_applied_entries()
            self.wake()

    def tick(self, now: int) -> None:
        machine = self._replica.machine
        self.wake(now + CHECK_INTERVAL_MS)
        # A node that still replays its log sees quotas that have since been replaced.
        if not self._replica.caught_up or not self._replica.role.is_member or machine.feature_level < MIN_FEATURE_LEVEL:
            return

        if machine.stored_quota_bytes == self._configured_quota_bytes:
            self._must_set_quota = False

        if should_init_quota(machine, self._configured_quota_bytes):
            self._propose(QuotaInitOp(self._configured_quota_bytes), now)
        elif self._must_set_quota:
            self._propose(QuotaSetOp(self._configured_quota_bytes), now, self._on_quota_set)
        else:
            self.subscribe_to_applied_entries(False)
            self._compare_setting_with_quota(machine)

    def _propose(self, op: QuotaInitOp | QuotaSetOp, now: int, on_applied: Callable[[], None] = lambda: None) -> None:
        if now >= self._next_proposal_at:
            self._next_proposal_at = now + MAX_REQUEST_DURATION_MS
            self._write_service.propose(op, on_applied)

    def _on_quota_set(self) -> None:
        self._must_set_quota = False

    def _compare_setting_with_quota(self, machine: Machine) -> None:
        if machine.stored_quota_bytes == self._last_compared_quota_bytes:
            return
        self._last_compared_quota_bytes = machine.stored_quota_bytes
        if machine.quota_bytes == self._configured_quota_bytes:
            log.info("the cluster's quota is %d bytes, as the setting quota_bytes specifies", machine.quota_bytes)
        else:
            log.warning(
                "the setting quota_bytes (%d) has no effect, because the cluster has stored a quota of %d bytes; "
                "set `quota_bytes: %d` in the node's configuration, or remove the setting. To change the cluster's "
                "quota instead, use `danube-raft quota set`",
                self._configured_quota_bytes, machine.quota_bytes, machine.quota_bytes,
            )  # fmt: skip

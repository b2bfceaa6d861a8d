"""Serves reads of the store's quota, and stores this node's setting `quota_bytes` or warns that it has no effect.

The quota is replicated state, because every replica must reject the same writes. The setting is only its initial value:

- While the cluster has stored no quota, every member that has the setting proposes it. The first proposal wins. This
  covers a new cluster, an upgraded cluster once it reaches feature level 4, and data imported from etcd.
- A stored quota changes only by `quota_set`, so a restart with an old configuration never undoes an admin's change.
- The exception is a node with `set_quota_at_start`. It proposes `quota_set` if the first quota that it sees after a
  start differs from its setting. It never reacts to a later change, so nodes with different settings do not take turns.
- Level 4 stores at most 8 GiB. A higher setting counts as 8 GiB there, and the rise of the level counts as a start.
- A node whose setting differs from the quota warns once per start, and again after each change of the quota.

The quota never triggers a compaction, so lowering it discards neither keys nor history.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.kv.key_sizes import read_key_sizes
from danube_raft.kv.machine import Machine
from danube_raft.kv.quota import clamp_quota
from danube_raft.node.kv_server.cleanup.memory_monitor import FEATURE_LEVEL_WAIT_MS
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire import features
from danube_raft.wire.cluster_operations import KeySizesOp, KeySizesResult, QuotaInitOp, QuotaResult, QuotaSetOp
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

CHECK_INTERVAL_MS = 1_000
"""Interval between comparisons of the setting with the quota."""

log = logging.getLogger("danube_raft.kv_server")


def should_init_quota(machine: Machine, configured_quota_bytes: int) -> bool:
    """Whether the cluster can store a quota and has none, while this node specifies one."""
    return (
        configured_quota_bytes > 0 and machine.feature_level >= features.STORED_QUOTA and not machine.stored_quota_bytes
    )


class QuotaService(Service):
    """Proposes the setting `quota_bytes`, and compares it with the cluster's quota."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._configured_quota_bytes = replica.config.quota_bytes
        """The setting, as far as the feature level allows it."""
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

    def entry_applied(self, entry: Entry, now: int) -> None:  # noqa: ARG002
        """Propose without delay when the feature level rises."""
        if self._replica.machine.feature_level >= features.STORED_QUOTA:
            self.wake()

    def tick(self, now: int) -> None:
        machine = self._replica.machine
        self.wake(now + CHECK_INTERVAL_MS)
        # A node that still replays its log sees quotas that have since been replaced.
        if not self._replica.caught_up or not self._replica.role.is_member:
            return

        config = self._replica.config
        if (quota_bytes := clamp_quota(config.quota_bytes, machine.feature_level)) != self._configured_quota_bytes:
            self._configured_quota_bytes = quota_bytes
            self._must_set_quota = config.set_quota_at_start
        if machine.stored_quota_bytes == self._configured_quota_bytes:
            self._must_set_quota = False

        if should_init_quota(machine, self._configured_quota_bytes):
            self._propose(QuotaInitOp(self._configured_quota_bytes), now)
        elif self._must_set_quota and machine.stored_quota_bytes:
            self._propose(QuotaSetOp(self._configured_quota_bytes), now, self._on_quota_set)
        elif machine.stored_quota_bytes or machine.cluster_ms >= FEATURE_LEVEL_WAIT_MS:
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
        elif machine.stored_quota_bytes:
            log.warning(
                "the setting quota_bytes (%d) has no effect, because the cluster has stored a quota of %d bytes; "
                "set `quota_bytes: %d` in the node's configuration, or remove the setting. To change the cluster's "
                "quota instead, use `danube-raft quota set`",
                self._configured_quota_bytes, machine.quota_bytes, machine.quota_bytes,
            )  # fmt: skip
        else:
            log.warning(
                "the setting quota_bytes (%d) takes effect at feature level %d; the cluster has level %d, and its "
                "quota is %d bytes until then",
                self._configured_quota_bytes, features.STORED_QUOTA, machine.feature_level, machine.quota_bytes,
            )  # fmt: skip

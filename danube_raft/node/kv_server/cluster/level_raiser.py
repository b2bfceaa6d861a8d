"""Raises the cluster's feature level, and keeps a node of a new cluster from reporting ready until then.

- Each digest report includes the feature level that the node's release supports. When all members have reported a
  higher level between the request of a digest and a report for it, the leader raises the cluster's level. This leaves a
  few minutes to roll back after an upgrade.
- Every cluster bootstraps at level 1. It has nothing to roll back to, so it requests digests immediately, whatever
  `digest_ms` is. A follower requests them too, if the leader runs a release that does not.
- The first raise goes directly to the highest common level. A node therefore waits only at level 1, and a rolling
  upgrade from a higher level never waits.
- The wait ends early if the level cannot rise, and after `MAX_READINESS_WAIT_MS` if a member does not report, because
  the other members can serve clients without it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from danube_raft.config import NEVER
from danube_raft.kv import limits
from danube_raft.kv.machine import Machine
from danube_raft.kv.reserved import count_reserved_prefix_keys, is_feature_level_pinned
from danube_raft.node.kv_server.cluster.quota import should_init_quota
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire import features
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY, RESERVED_PREFIXES
from danube_raft.wire.cluster_operations import RaiseFeatureLevelOp
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.status import KvStatus

MAX_NEW_CLUSTER_AGE_MS = 60_000
"""A cluster younger than this requests a digest every `LEADER_DIGEST_INTERVAL_MS` until it reaches this release's
feature level."""
LEADER_DIGEST_INTERVAL_MS = 200
FOLLOWER_DIGEST_INTERVAL_MS = 1_000
"""A follower in a new cluster requests a digest if the leader has requested none for this long."""
MAX_READINESS_WAIT_MS = 30_000
"""How long a node of a new cluster waits for the level, counted from its first contact with a leader."""

log = logging.getLogger("danube_raft.kv_server")


def describe_members(machine: Machine, node_ids: Iterable[int]) -> str:
    """Return the Raft addresses and IDs of these members, for a message."""
    members = map(unpack_configuration(machine.configuration).member, sorted(node_ids))
    return ", ".join(f"{member.raft_addr} (node {member.node_id})" for member in members if member)


class LevelRaiser(Service):
    """Decides when digests are requested, and proposes the higher level that their reports allow."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._supported_level_by_node_id: dict[int, int] = {}
        """The level in each node's last report."""
        self._readiness_deadline = NEVER
        self._is_readiness_wait_over = False
        self._upgrade_blocking_key_count = 0
        """Number of keys that last prevented raising the feature level."""

    @property
    def is_waiting(self) -> bool:
        """Whether readiness must wait, because the level is about to rise, or this node has yet to confirm it or to
        store its setting as the quota."""
        if self._is_readiness_wait_over:
            return False
        replica = self._replica
        return (
            self._is_bootstrapping()
            or replica.identity.node_id in replica.machine.unconfirmed_members
            or should_init_quota(replica.machine, replica.config.quota_bytes)
        )

    def _is_bootstrapping(self) -> bool:
        """Whether the cluster is new, is still at level 1, and nothing is known to keep it there."""
        machine = self._replica.machine
        is_new = machine.feature_level == features.BASE and machine.cluster_ms < MAX_NEW_CLUSTER_AGE_MS
        if not (is_new and machine.configuration):
            return False
        has_level_1_member = features.BASE in map(self._supported_level_by_node_id.get, machine.member_ids)
        return not has_level_1_member and not is_feature_level_pinned(machine.history, features.BASE)

    def role_changed(self, now: int) -> None:
        """Start the wait when a leader is first known."""
        if self._readiness_deadline == NEVER and self._replica.leader_id:
            self._readiness_deadline = now + MAX_READINESS_WAIT_MS
            self.wake(self._readiness_deadline)

    def tick(self, now: int) -> None:  # noqa: ARG002
        """End the wait."""
        if members_with_unknown_level := self._describe_unreported_members():
            log.warning(
                "the feature level stays at 1 until every member reports its version: no report from %s",
                members_with_unknown_level,
            )
        self._is_readiness_wait_over = True

    def _describe_unreported_members(self) -> str:
        machine = self._replica.machine
        if self._is_readiness_wait_over or not self._is_bootstrapping():
            return ""
        return describe_members(machine, machine.member_ids - self._supported_level_by_node_id.keys())

    def digest_interval_ms(self, is_first_request: bool) -> int | None:
        """Return the time between the last digest and this node's next request, or None if it requests none."""
        machine = self._replica.machine
        role = self._replica.role
        interval_ms = self._replica.config.digest_ms
        if role.role != "leader":
            should_request = self._replica.leader_id and role.is_member and self._is_bootstrapping()
            return FOLLOWER_DIGEST_INTERVAL_MS if should_request else None

        is_new_cluster = machine.feature_level < limits.FEATURE_LEVEL and machine.cluster_ms < MAX_NEW_CLUSTER_AGE_MS
        if is_new_cluster and (interval_ms or self._is_bootstrapping()):
            if is_first_request:
                return 0
            return min(interval_ms or LEADER_DIGEST_INTERVAL_MS, LEADER_DIGEST_INTERVAL_MS)
        return interval_ms or None

    def record_reports(self, index: int) -> None:
        """Process new reports for the digest at `index`. The next digest retries a lost proposal."""
        machine = self._replica.machine
        for node_id in machine.digests.reports_at(index):
            self._supported_level_by_node_id[node_id] = machine.digests.supported_level(index, (node_id,))
        if self._replica.role.role != "leader" or not machine.configuration:
            return
        level = machine.digests.supported_level(index, machine.member_ids)
        if level > machine.feature_level and self._can_raise_feature_level(level):
            log.info("all members support feature level %d: raising it from %d", level, machine.feature_level)
            self._write_service.propose(RaiseFeatureLevelOp(level))

    def _can_raise_feature_level(self, level: int) -> bool:
        machine = self._replica.machine
        if HOLD_FEATURE_LEVEL_KEY in machine.history.records:
            log.debug(
                "the feature level stays at %d because the key %s exists",
                machine.feature_level,
                HOLD_FEATURE_LEVEL_KEY,
            )
            return False

        has_reserved_keys = machine.feature_level >= features.RESERVED_KEYS
        upgrade_blocking_key_count = 0 if has_reserved_keys else count_reserved_prefix_keys(machine.history)
        if upgrade_blocking_key_count and upgrade_blocking_key_count != self._upgrade_blocking_key_count:
            log.warning(
                "the feature level stays at %d: level %d reserves %s for internal records, but %d user keys exist "
                "there; move them",
                machine.feature_level, level, " and ".join(RESERVED_PREFIXES), upgrade_blocking_key_count,
            )  # fmt: skip
        self._upgrade_blocking_key_count = upgrade_blocking_key_count
        return not upgrade_blocking_key_count

    def report(self) -> KvStatus:
        return {"level_awaits": self._describe_unreported_members()}

"""Raises the cluster's feature level, and keeps a node from reporting ready until then.

Below `MIN_FEATURE_LEVEL`, no node is ready or admits a client's write, so code outside apply can rely on that level.

- A leader that has caught up raises a lower level at once, even if it is held. The rise never costs the quorum,
  because nodes take part in Raft only with peers that support that level.
- At level 1, users' keys under the prefixes that later levels reserve block the rise. Clients may still delete them.

A higher level needs every member:

- Each digest report includes the feature level that the node's release supports. When all members have reported a
  higher level between the request of a digest and a report for it, the leader raises the cluster's level. This leaves a
  few minutes to roll back after an upgrade.
- A new cluster has nothing to roll back to, so it requests digests immediately, whatever `digest_ms` is. A follower
  requests them too, if the leader runs a release that does not.
- A node of a new cluster waits for this release's level. The wait ends early if the level cannot rise, and after
  `MAX_READINESS_WAIT_MS` if a member does not report, because the other members can serve clients without it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import NoLeader
from danube_raft.kv import limits
from danube_raft.kv.machine import Machine
from danube_raft.kv.reserved import count_blocking_keys
from danube_raft.node.kv_server.cluster.quota import should_init_quota
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY, RESERVED_PREFIXES
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.cluster_operations import RaiseFeatureLevelOp
from danube_raft.wire.declarations import Operation
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from danube_raft.wire.key_operations import DeleteOp, PrefixDelete
from danube_raft.wire.status import KvStatus

MAX_NEW_CLUSTER_AGE_MS = 60_000
"""A cluster younger than this requests a digest every `LEADER_DIGEST_INTERVAL_MS` until it reaches this release's
feature level."""
LEADER_DIGEST_INTERVAL_MS = 200
FOLLOWER_DIGEST_INTERVAL_MS = 1_000
"""A follower in a new cluster requests a digest if the leader has requested none for this long."""
MAX_READINESS_WAIT_MS = 30_000
"""How long a node of a new cluster waits for the level, counted from its first contact with a leader."""
RISE_RETRY_MS = 1_000
"""Interval between a leader's proposals of `MIN_FEATURE_LEVEL`, which may be lost."""

log = logging.getLogger("danube_raft.kv_server")


def describe_members(machine: Machine, node_ids: Iterable[int]) -> str:
    """Return the Raft addresses and IDs of these members, for a message."""
    members = map(unpack_configuration(machine.configuration).member, sorted(node_ids))
    return ", ".join(f"{member.raft_addr} (node {member.node_id})" for member in members if member)


def check_write_below_min_level(machine: Machine, op: Operation[Any]) -> None:
    """Raise NoLeader, so that the client retries, unless this write deletes keys that block the rise."""
    deleted_key = op.key if isinstance(op, DeleteOp) else op.prefix if isinstance(op, PrefixDelete) else ""
    if not (has_prefix(deleted_key, RESERVED_PREFIXES) and count_blocking_keys(machine.history, machine.feature_level)):
        raise NoLeader(
            f"the cluster accepts no writes until its feature level rises from {machine.feature_level} to "
            f"{MIN_FEATURE_LEVEL}; it is waiting for {_describe_rise_condition(machine)}"
        )


def _describe_rise_condition(machine: Machine) -> str:
    if count := count_blocking_keys(machine.history, machine.feature_level):
        return (
            f"the removal of your keys under {' and '.join(RESERVED_PREFIXES)} ({count} left; save them with "
            "`danube-raft export`, then use `danube-raft delete --prefix`)"
        )
    if HOLD_FEATURE_LEVEL_KEY in machine.history.records:
        return f"a leader of this release, or the deletion of {HOLD_FEATURE_LEVEL_KEY} through an older node"
    return "a leader of this release, or a digest to which every member reports"


class LevelRaiser(Service):
    """Decides when digests are requested, and proposes the higher levels."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._supported_level_by_node_id: dict[int, int] = {}
        """The level in each node's last report."""
        self._readiness_deadline = NEVER
        self._is_readiness_wait_over = False
        self._next_rise_at = 0

    @property
    def is_waiting(self) -> bool:
        """Whether readiness must wait, because the level is about to rise, or this node has yet to confirm it or to
        store its setting as the quota."""
        replica = self._replica
        return self._is_below_min_level() or (
            not self._is_readiness_wait_over
            and (
                self._is_bootstrapping()
                or replica.identity.node_id in replica.machine.unconfirmed_members
                or should_init_quota(replica.machine, replica.config.quota_bytes)
            )
        )

    def _is_below_min_level(self) -> bool:
        return self._replica.machine.feature_level < MIN_FEATURE_LEVEL

    def _is_new_cluster(self) -> bool:
        machine = self._replica.machine
        return machine.feature_level < limits.FEATURE_LEVEL and machine.cluster_ms < MAX_NEW_CLUSTER_AGE_MS

    def _is_bootstrapping(self) -> bool:
        """Whether the cluster is new, and nothing is known to keep it at its level."""
        machine = self._replica.machine
        if not (self._is_new_cluster() and machine.configuration):
            return False
        levels = [self._supported_level_by_node_id.get(each, limits.FEATURE_LEVEL) for each in machine.member_ids]
        return min(levels) > machine.feature_level and not self._is_level_pinned()

    def _is_level_pinned(self) -> bool:
        history = self._replica.machine.history
        return HOLD_FEATURE_LEVEL_KEY in history.records or bool(
            count_blocking_keys(history, self._replica.machine.feature_level)
        )

    def role_changed(self, now: int) -> None:
        """Start the wait when a leader is first known."""
        if self._readiness_deadline == NEVER and self._replica.leader_id:
            self._readiness_deadline = now + MAX_READINESS_WAIT_MS
        self.wake()

    def tick(self, now: int) -> None:
        """Propose the rise to `MIN_FEATURE_LEVEL`, and end the wait of a new cluster."""
        self.subscribe_to_applied_entries(self._is_below_min_level())
        if self._is_below_min_level() and self._replica.role.role == "leader":
            self._propose_min_level(now)

        if now < self._readiness_deadline:
            self.wake(self._readiness_deadline)
            return
        if unreported_members := self._describe_unreported_members():
            log.warning(
                "the feature level stays at %d until every member reports its version: no report from %s",
                self._replica.machine.feature_level, unreported_members,
            )  # fmt: skip
        self._is_readiness_wait_over = True

    def _propose_min_level(self, now: int) -> None:
        machine = self._replica.machine
        can_rise = self._replica.caught_up and not count_blocking_keys(machine.history, machine.feature_level)
        if can_rise and now >= self._next_rise_at:
            self._next_rise_at = now + RISE_RETRY_MS
            log.info("raising the feature level from %d to %d", machine.feature_level, MIN_FEATURE_LEVEL)
            self._write_service.propose(RaiseFeatureLevelOp(MIN_FEATURE_LEVEL))
        self.wake(now + LEADER_DIGEST_INTERVAL_MS)

    def _describe_unreported_members(self) -> str:
        machine = self._replica.machine
        if self._is_readiness_wait_over or not self._is_bootstrapping():
            return ""
        return describe_members(machine, machine.member_ids - self._supported_level_by_node_id.keys())

    def digest_interval_ms(self, is_first_request: bool) -> int | None:
        """Return the time between the last digest and this node's next request, or None if it requests none."""
        role = self._replica.role
        interval_ms = self._replica.config.digest_ms
        if role.role != "leader":
            should_request = self._replica.leader_id and role.is_member and self._is_bootstrapping()
            return FOLLOWER_DIGEST_INTERVAL_MS if should_request else None

        if self._is_new_cluster() and (interval_ms or self._is_bootstrapping()):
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
        if level > machine.feature_level and not self._is_level_pinned():
            log.info("all members support feature level %d: raising it from %d", level, machine.feature_level)
            self._write_service.propose(RaiseFeatureLevelOp(level))

    def report(self) -> KvStatus:
        if self._is_below_min_level() and self._replica.caught_up:
            return {"level_awaits": _describe_rise_condition(self._replica.machine)}
        return {"level_awaits": self._describe_unreported_members()}

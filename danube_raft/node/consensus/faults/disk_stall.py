"""Turns the verdicts on the local disk (`raft/disk.py`) into faults.

An idle disk would show a stall only when the quorum needs it, so a node that has written nothing for a while has the
log-writer fsync the durable mark. A busy node never does that, and neither does the healthy only member of a cluster.

A follower normally runs ahead of a stalled disk (`raft/delivery.py`). It cannot when it has reached the limit of
unsynced entries, needs a snapshot, or needs its disk for the history check. Heartbeats still arrive, so nothing else
would show that its state is stale.

- The node is *blocked* when a write or a snapshot chunk is overdue, and it has been behind one commit index of the
  leader for half an election timeout. If all disks stall, nothing commits, so no node is blocked.
- It stays blocked until it reaches a commit index of the leader within that time again, or loses the leader.
- The kv-server of a blocked node acts as if there were no leader, and fails requests so that clients move.
- A write in flight at a blocked node gets no result, and etcd's clients cannot retry it. So the node first *drains*,
  once the cluster commits entries in its reserve (`raft/progress.py`) and its disk is frozen. It still serves, but its
  status already shows it as blocked, which fails the readiness probes and starts the redirects of the etcd port. After
  an election timeout it is blocked, so that native watches move.

If the disks of a quorum stall, the leader stays and reads may still succeed. A node with such a disk reports that
writes have stalled, so that its readiness probes fail.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.config import NEVER
from danube_raft.node.condition import BLOCKED_BY_DISK, DISK_STALLED, WRITES_STALLED
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.handler import LOG
from danube_raft.raft.core import Core
from danube_raft.wire import local

log = logging.getLogger("danube_raft.consensus")


class DiskStall(Collaborator):
    """Detects the faults `DISK_STALLED`, `BLOCKED_BY_DISK` and `WRITES_STALLED`."""

    def __init__(self, state: ConsensusState, oldest_chunk_age_ms: Callable[[int], int]) -> None:
        self.local_messages = {local.DiskTest: lambda _, now: state.require_core().disk.finish_test(now)}
        self._state = state
        self._oldest_chunk_age_ms = oldest_chunk_age_ms
        self._is_blocked = False
        self._drain_ends_at = NEVER
        self._reserve_index = 0
        """The last index when the node started to use its reserve, or 0."""
        self._target_index = 0
        """A commit index of the leader."""
        self._target_deadline = 0
        """The time from which a node that lacks `_target_index` is behind."""
        self._commit_index = 0
        self._commit_progress_at = 0
        """When the commit index last advanced or was at the end of the log."""

    def run_housekeeping(self, core: Core, now: int) -> None:
        state = self._state
        condition = self._state.condition
        is_stalled = core.disk.is_stalled(now) and not core.passive
        if condition.set_fault(DISK_STALLED, is_active=is_stalled):
            if is_stalled:
                log.warning("%s", DISK_STALLED.describe().text)
            elif not core.passive:
                log.info("the disk of this node completes writes in time again")

        self._update_draining(core, now)
        self._update_blocked(core, now)
        state.is_draining = self._drain_ends_at != NEVER and not self._is_blocked
        is_moving_clients = self._is_blocked or state.is_draining
        condition.set_fault(BLOCKED_BY_DISK, is_active=is_moving_clients)
        condition.set_fault(WRITES_STALLED, is_active=self._have_writes_stalled(core, now) and not is_moving_clients)

        interval_ms = state.config.heartbeat_ms if is_stalled else 2 * state.config.election_max_ms
        needs_tests = is_stalled or (core.leader_id and len(core.configuration.members) > 1 and not core.passive)
        if needs_tests and core.disk.idle_ms(now) >= interval_ms:
            core.disk.start_test(now)
            state.outbox.append((LOG, local.DiskTest()))

    def _have_writes_stalled(self, core: Core, now: int) -> bool:
        if core.commit_index > self._commit_index or core.commit_index == core.log.last_index:
            self._commit_index = core.commit_index
            self._commit_progress_at = now
        is_commit_late = now - self._commit_progress_at > self._state.config.election_max_ms
        return is_commit_late and core.disk.is_overdue(now) and not core.passive

    def _update_draining(self, core: Core, now: int) -> None:
        is_at_limit = core.log.is_using_reserve and core.disk.is_frozen(now) and core.leader_id and not core.passive
        if not is_at_limit:
            self._reserve_index = 0
        elif not self._reserve_index:
            self._reserve_index = core.log.last_index

        is_reserve_committed = 0 < self._reserve_index <= core.commit_index
        if not is_reserve_committed:
            self._drain_ends_at = NEVER
        elif self._drain_ends_at == NEVER:
            self._drain_ends_at = now + self._state.config.election_min_ms
            if not self._is_blocked:
                log.warning("this node is moving its clients to other nodes because its disk has stalled")

    def _update_blocked(self, core: Core, now: int) -> None:
        state = self._state
        was_blocked = self._is_blocked
        is_behind = now >= self._target_deadline and core.commit_index < state.leader_commit_index
        is_draining = self._drain_ends_at != NEVER

        if core.passive or not core.leader_id or core.role == "leader":
            self._is_blocked = False
        elif now >= self._drain_ends_at or (was_blocked and is_draining):
            self._is_blocked = True
        elif core.commit_index >= self._target_index:
            # A node that has reached its target late stays blocked, unless it has caught up completely.
            if not is_behind:
                self._is_blocked = False
            self._target_index = state.leader_commit_index
            self._target_deadline = now + state.config.election_min_ms // 2
        elif is_behind and core.disk.is_overdue(now, self._oldest_chunk_age_ms(now)):
            self._is_blocked = True

        if self._is_blocked and not was_blocked:
            log.warning("%s", BLOCKED_BY_DISK.describe().text)
        elif was_blocked and not self._is_blocked:
            log.info("this node no longer waits for its disk, and serves clients again")

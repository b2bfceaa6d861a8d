"""Detects when a stalled local disk affects the node's clients.

A follower normally runs ahead of a stalled disk (`raft/delivery.py`). It cannot when it has reached the limit of
unsynced entries, needs a snapshot, or needs its disk for the history check. Heartbeats still arrive, so nothing else
would show that its state is stale.

- The node is *blocked* when a write or a snapshot chunk has been pending for an election timeout, and it has been
  behind one commit index of the leader for half as long. If all disks stall, nothing commits, so no node is blocked.
- It stays blocked until it reaches a commit index of the leader within that time again, or loses the leader.
- The kv-server of a blocked node acts as if there were no leader, and fails requests so that clients move.
- A write in flight at a blocked node gets no result, and etcd's clients cannot retry it. So the node first *drains*,
  once the cluster commits entries in its reserve (`raft/progress.py`) and its disk has completed nothing for an
  election timeout. It still serves, but its status already shows it as blocked, which fails the readiness probes and
  starts the redirects of the etcd port. After another election timeout it is blocked, so that native watches move.

If the disks of a quorum stall, the leader stays and reads may still succeed. A node with such a disk reports that
writes have stalled, so that its readiness probes fail.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.config.thresholds import long_stall_ms, short_stall_ms
from danube_raft.node.condition import BLOCKED_BY_DISK
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.raft.core import Core
from danube_raft.wire import local
from danube_raft.wire.status import ConsensusStatus

log = logging.getLogger("danube_raft.consensus")


class DiskLag(Collaborator):
    """Detects the faults `BLOCKED_BY_DISK` and `WRITES_STALLED`."""

    def __init__(self, state: ConsensusState, oldest_chunk_age_ms: Callable[[int], int]) -> None:
        self._state = state
        self._oldest_chunk_age_ms = oldest_chunk_age_ms
        self._drain_ends_at = 0
        self._reserve_index = 0
        """The last index when the node started to use its reserve, or 0."""
        self._target_index = self._target_deadline = 0
        """A commit index of the leader, and the time from which a node that lacks it is behind."""
        self._commit_index = self._commit_progress_at = 0
        """The commit index, and when it last advanced or was at the end of the log."""

    @property
    def _is_blocked(self) -> bool:
        return BLOCKED_BY_DISK.code in self._state.faults

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        if role.role == "leader":
            self._state.set_fault(BLOCKED_BY_DISK, is_active=False)

    def run_housekeeping(self, core: Core, now: int) -> None:
        if core.commit_index > self._commit_index or core.commit_index == core.log.last_index:
            self._commit_index, self._commit_progress_at = core.commit_index, now
        timeout_ms = short_stall_ms(self._state.config)
        self._update_draining(core, now)
        is_overdue = now >= self._target_deadline and core.commit_index < self._state.leader_commit_index
        if core.passive or not core.leader_id:
            self._set_blocked(is_blocked=False)
        elif self._state.is_draining and (self._is_blocked or now >= self._drain_ends_at):
            self._set_blocked(is_blocked=True)
        elif core.commit_index >= self._target_index:
            if not is_overdue:
                self._set_blocked(is_blocked=False)
            self._target_index, self._target_deadline = self._state.leader_commit_index, now + timeout_ms // 2
        elif is_overdue and core.role == "follower" and self._disk_wait_ms(core, now) >= timeout_ms:
            self._set_blocked(is_blocked=True)

    def _update_draining(self, core: Core, now: int) -> None:
        is_stalled = core.disk.stall_ms(now) >= short_stall_ms(self._state.config)
        is_at_limit = is_stalled and core.disk.is_using_reserve and core.leader_id and not core.passive
        self._reserve_index = (self._reserve_index or core.log.last_index) if is_at_limit else 0
        is_draining = 0 < self._reserve_index <= core.commit_index
        if is_draining != self._state.is_draining:
            self._state.is_draining, self._drain_ends_at = is_draining, now + short_stall_ms(self._state.config)
            if is_draining and not self._is_blocked:
                log.warning("this node is moving its clients to other nodes because its disk has stalled")

    def _disk_wait_ms(self, core: Core, now: int) -> int:
        return max(core.disk.oldest_write_age_ms(now), self._oldest_chunk_age_ms(now))

    def _set_blocked(self, *, is_blocked: bool) -> None:
        if is_blocked == self._is_blocked:
            return
        self._state.set_fault(BLOCKED_BY_DISK, is_active=is_blocked)
        if is_blocked:
            log.warning("%s", BLOCKED_BY_DISK.describe().text)
        else:
            log.info("this node no longer waits for its disk, and serves clients again")

    def report(self, core: Core, now: int) -> ConsensusStatus:
        if self._is_blocked or self._state.is_draining:
            return {"blocked_by_disk": True}
        stall_ms = min(core.disk.oldest_write_age_ms(now), now - self._commit_progress_at)
        return {"writes_stalled": True} if stall_ms > long_stall_ms(self._state.config) and not core.passive else {}

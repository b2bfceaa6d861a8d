"""How consensus reacts to a nearly full disk.

A node is low on space if it has less than `low_space_bytes` free, or less than twice the size of its last snapshot.

- Such a node rejects its own clients' commands that need more space before proposing them (`kv_server/admission.py`).
  The check cannot happen at apply time, because a command must have the same result on every replica, however full
  its disk is.
- A leader that is low on space transfers leadership to a voter that is not (`leadership/succession.py`). If there is
  no such voter, the leader reports the condition in its heartbeats, and every node rejects those commands.
- A node that is low on space still acknowledges entries and votes. Otherwise a few full disks would stop the cluster.
- A node whose disk was full at startup is passive: it writes nothing, and serves the part of its log that is known to
  be committed (`read_only_index`).
- Heartbeats tell every node which members are low on space, so that each etcd port shows their alarms.
- To prevent flapping, the condition clears only when free space exceeds the threshold by one eighth.

The status for the kv-server includes the cluster's memory capacity (`memory_capacity.py`). Unless space is ample, it
also includes the free space, by which the kv-server schedules snapshots.
"""

from __future__ import annotations

import logging

from danube_raft.config import MIB
from danube_raft.config.thresholds import AMPLE_SPACE_FACTOR, required_disk_bytes
from danube_raft.node.condition import FULL_DISK, LOW_SPACE
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.histogram import Samples
from danube_raft.raft.core import Core
from danube_raft.wire.local import FreeSpace, Recovered, SnapshotDone, SpaceStatus
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus

log = logging.getLogger("danube_raft.space")


class DiskSpace(Collaborator):
    """Tracks this node's free disk space, and keeps the fsync durations that the log-writer reports with it.

    `last_snapshot_bytes` is the size of the last snapshot.
    """

    def __init__(self, state: ConsensusState) -> None:
        self.local_messages = {
            Recovered: self._on_log_recovered,
            FreeSpace: self._on_free_space,
            SnapshotDone: self._on_snapshot_done,
        }
        self._state = state
        self.free_bytes: int | None = None
        self._free_and_spare_bytes = (-1, -1)
        """As in `SpaceStatus`."""
        self._logged_peer_ids: set[int] = set()
        self.last_snapshot_bytes = 0
        self._last_reported_status = SpaceStatus()
        self._fsync_samples = Samples()

    @property
    def is_low(self) -> bool:
        return self._state.condition.has(LOW_SPACE)

    def _on_log_recovered(self, message: Recovered, now: int) -> None:  # noqa: ARG002
        state = self._state
        state.condition.set_fault(FULL_DISK, is_active=state.boot.read_only)
        state.require_core().low_space = state.condition.has(LOW_SPACE, FULL_DISK)

    def _on_free_space(self, message: FreeSpace, now: int) -> None:
        self.record_free_space(message.free_bytes)
        self._fsync_samples.add(now, *message.syncs)
        if self._state.core is not None:
            self._state.core.low_space = self._state.condition.has(LOW_SPACE, FULL_DISK)
            self._log_peer_changes(set(self._state.heartbeats.low_space_node_ids) - {self._state.identity.node_id})

    def _log_peer_changes(self, peer_ids: set[int]) -> None:
        for node_id in sorted(peer_ids - self._logged_peer_ids):
            log.warning("the disk of node %d is nearly full, which etcd's clients see as the alarm NOSPACE", node_id)
        for node_id in sorted(self._logged_peer_ids - peer_ids):
            log.info("node %d no longer reports a nearly full disk", node_id)
        self._logged_peer_ids = peer_ids

    def _on_snapshot_done(self, message: SnapshotDone, now: int) -> None:  # noqa: ARG002
        self.last_snapshot_bytes = message.size_bytes

    def record_free_space(self, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        required_bytes = required_disk_bytes(self._state.config.low_space_bytes, self.last_snapshot_bytes)
        is_ample = free_bytes >= AMPLE_SPACE_FACTOR * required_bytes
        spare_bytes = max(0, free_bytes - required_bytes)
        self._free_and_spare_bytes = (-1, -1) if is_ample else (free_bytes, spare_bytes)

        hysteresis_bytes = required_bytes // 8 if self.is_low else 0
        is_low = free_bytes < required_bytes + hysteresis_bytes
        if self._state.condition.set_fault(LOW_SPACE, free_bytes // MIB, is_active=is_low):
            log_fields = {"free_bytes": free_bytes, "wanted_bytes": required_bytes}
            if is_low:
                log.warning(
                    "the disk is nearly full (%d MiB free, %d MiB needed): rejecting writes that need more space. "
                    "Free disk space.",
                    free_bytes // MIB,
                    required_bytes // MIB,
                    extra={"fields": log_fields},
                )
            else:
                log.info(
                    "the disk has enough space again (%d MiB free)",
                    free_bytes // MIB,
                    extra={"fields": log_fields},
                )

    def run_housekeeping(self, core: Core, now: int) -> None:  # noqa: ARG002
        """Notify the kv-server if the space status has changed."""
        heartbeats = self._state.heartbeats
        space_status = SpaceStatus(
            heartbeats.leader_low_space, read_only_index(core), *heartbeats.cluster_memory, *self._free_and_spare_bytes
        )
        if space_status != self._last_reported_status:
            self._last_reported_status = space_status
            self._state.kv_outbox.append(space_status)

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        return {"low_space_node_ids": self._state.heartbeats.low_space_node_ids, "disk_free_bytes": self.free_bytes}

    def diagnostics(self, now: int) -> ConsensusDiagnostics:
        core = self._state.core
        return {
            "syncs": self._fsync_samples.report(now),
            "sync_waits_ms": 0 if core is None else core.disk.pending_ms(now),
        }


def read_only_index(core: Core) -> int:
    """On a passive node: the commit index, once it covers every committed entry of its log. Otherwise -1."""
    if not core.passive:
        return -1
    has_caught_up = core.leader_id and 0 < min(core.log.leader_commit_index, core.log.last_index) <= core.commit_index
    if has_caught_up or core.membership.was_always_sole_voter:
        return core.commit_index
    return -1

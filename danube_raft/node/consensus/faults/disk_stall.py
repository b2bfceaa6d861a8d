"""Detects a stalled local disk, even while no client notices it.

A follower runs ahead of its disk (`disk_lag.py`), and an idle node writes nothing. In both cases a frozen disk would
show only when the quorum needs it.

- A node that has written nothing for a while has the log-writer fsync the durable mark. A busy node never does that,
  and neither does the healthy only member of a cluster.
- The disk has stalled if its last or pending write has taken longer than `limit_ms`. That limit grows with the latency
  of the fastest other voter, so that equally slow disks are no fault. Only completed writes raise it, so that equally
  frozen disks are.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from danube_raft.config import NEVER
from danube_raft.config.thresholds import disk_probe_interval_ms, peer_stall_ms
from danube_raft.node.condition import DISK_STALLED
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.handler import LOG
from danube_raft.raft.core import Core
from danube_raft.wire import local
from danube_raft.wire.status import ConsensusStatus

log = logging.getLogger("danube_raft.consensus")


class DiskStall(Collaborator):
    """Detects the fault `DISK_STALLED`."""

    def __init__(self, state: ConsensusState) -> None:
        self.local_messages = {local.DiskProbe: self._on_probe_done}
        self._state = state
        self._probe_sent_at = NEVER
        """NEVER unless a probe is in flight."""
        self._last_probe = (0, 0)
        """Like `DiskView.last_write`."""
        self._peer_latency_ms: int | None = None
        self._was_stalled = False

    def _on_probe_done(self, message: local.DiskProbe, now: int) -> None:  # noqa: ARG002
        self._last_probe, self._probe_sent_at = (now, now - self._probe_sent_at), NEVER

    def record_peer_latencies(self, latencies_ms: Iterable[int]) -> None:
        self._peer_latency_ms = min(latencies_ms, default=None)

    def last_latency_ms(self, core: Core) -> int:
        """The duration of the last completed write or probe."""
        return max(core.disk.last_write, self._last_probe)[1]

    def limit_ms(self, core: Core) -> int:
        usual_ms = self.last_latency_ms(core) if self._peer_latency_ms is None else self._peer_latency_ms
        return peer_stall_ms(self._state.config, usual_ms)

    def is_stalled(self, core: Core, now: int) -> bool:
        latency_ms = max(self.last_latency_ms(core), core.disk.stall_ms(now), now - self._probe_sent_at)
        return latency_ms > self.limit_ms(core) and not core.passive

    def run_housekeeping(self, core: Core, now: int) -> None:
        is_stalled = self.is_stalled(core, now)
        if is_stalled and not self._was_stalled:
            log.warning("%s", DISK_STALLED.describe().text)
        elif self._was_stalled and not (is_stalled or core.passive):
            log.info("the disk of this node completes writes in time again")
        self._was_stalled = is_stalled
        if core.passive or core.disk.has_pending_write or self._probe_sent_at != NEVER:
            return
        config, idle_ms = self._state.config, now - max(core.disk.last_write, self._last_probe)[0]
        interval_ms = config.heartbeat_ms if is_stalled else disk_probe_interval_ms(config)
        if idle_ms >= interval_ms and (is_stalled or (core.leader_id and len(core.configuration.members) > 1)):
            self._probe_sent_at = now
            self._state.outbox.append((LOG, local.DiskProbe()))

    def report(self, core: Core, now: int) -> ConsensusStatus:
        return {"disk_stalled": True} if self.is_stalled(core, now) else {}

"""Commands that the leader's kv-server proposes by itself: the expiry of leases and the compaction of the history.

Both are ordinary commands in the log, so that every replica does the same. When an expiry is applied, deadline and generation of
each lease are checked again, in the cluster time of the entry. One command of each kind is in flight. It counts as lost when the
role changes, and after `REQUEST_MS`, when its batch is no longer proposed. Compactions have pauses between them (`Pace`).

After a restart cluster time continues from the stamp of the last entry. So while leases exist, an idle leader proposes an empty
expiry now and then. Otherwise the leases of an idle store would get their time back.

Cluster time is estimated here from the last role and the last applied stamp. After a pause of the leader the estimate may be too
high. Then the expiry has no effect, and the stamp of its entry corrects the estimate.

Every node, whatever its role, also releases unused memory here (`memory.py`).
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.kv_server.memory import MemoryRelease
from danube_raft.node.kv_server.service import Pace, Replica, Service
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import REQUEST_MS

EXPIRE = "expire"
COMPACT = "compact"
DUE_MS = 100
"""An applied entry may make an expiry or a compaction due. The leader checks that within this time."""


class Housekeeping(Service):
    """Finds what is due and proposes it."""

    def __init__(self, replica: Replica, writes: WriteService) -> None:
        self._replica = replica
        self._writes = writes
        self._time_base_ms = 0
        self._time_at_ms = 0
        self._check_at = 0
        self._expiry_lost_at = 0
        """When the expiry that is in flight counts as lost; 0: none is."""
        self._compactions = Pace()
        self._memory = MemoryRelease()
        self._is_release_due = False

    @property
    def _leads(self) -> bool:
        return self._replica.role.role == "leader"

    def state_replaced(self, now: int) -> None:
        self._time_base_ms, self._time_at_ms = self._replica.machine.cluster_ms, now

    def state_shrunk(self, before_bytes: int, now: int) -> None:
        self._is_release_due = self._memory.is_due(self._replica.machine, before_bytes)
        if self._is_release_due:
            self.wake(now + DUE_MS)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        role = self._replica.role
        self._time_base_ms, self._time_at_ms = role.time_base_ms, role.time_at_ms
        self._expiry_lost_at = self._check_at = 0
        self._compactions = Pace()
        self.listen(self._leads)
        self.wake()

    def applied(self, entry: Entry, now: int) -> None:
        """See Service. The stamp of the entry corrects the estimate of cluster time. What the entry makes due can wait a moment."""
        self._time_base_ms, self._time_at_ms = entry.stamp_ms, now
        self.wake(now + DUE_MS)

    def turn(self, now: int) -> None:
        if self._is_release_due:
            self._is_release_due = False
            self._memory.release(self._replica.machine)
        if not self._leads:
            return
        self._compact(now)
        if now >= self._expiry_lost_at:
            self._expiry_lost_at = 0
            if now >= self._check_at:
                self._expire(now)
        self.wake(self._next_expiry())

    def _compact(self, now: int) -> None:
        pace, config = self._compactions, self._replica.config
        pace.update(now)
        if now >= pace.free_at:
            history = self._replica.machine.history
            revision = history.next_compaction(config.history_max_events, config.history_max_bytes)
            if revision is None:
                return
            pace.begin(now)
            self._writes.propose(COMPACT, revision, done=self._compacted)
        self.wake(pace.free_at)

    def _compacted(self) -> None:
        """There may be more to compact than one command does."""
        self._compactions.applied()
        self.wake()

    def _expire(self, now: int) -> None:
        config, leases = self._replica.config, self._replica.machine.leases
        time_ms = self._time_base_ms + now - self._time_at_ms
        due = leases.due(time_ms, config.expire_max_leases, config.delete_max_keys)
        idle = now - self._time_at_ms >= config.lease_checkpoint_ms and len(leases) > 0
        if due or idle:
            self._check_at = now + config.expiry_check_ms
            self._expiry_lost_at = now + REQUEST_MS
            self._writes.propose(EXPIRE, tuple(due), done=self._expired)

    def _expired(self) -> None:
        self._expiry_lost_at = 0

    def _next_expiry(self) -> int:
        if self._expiry_lost_at:
            return self._expiry_lost_at
        deadline = self._replica.machine.leases.next_deadline()
        if deadline is None:
            return NEVER
        due = min(deadline - self._time_base_ms, self._replica.config.lease_checkpoint_ms)
        return max(self._check_at, self._time_at_ms + due)

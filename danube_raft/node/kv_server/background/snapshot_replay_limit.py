"""Decides when an *early* snapshot is due, which limits the log that a start replays.

A small entry costs as much CPU time to replay as a large one, so `snapshot_log_bytes` does not limit that time.

    work since the last snapshot (`Machine.applied_work`)
        < max(MIN_WORK, (keys + leases) / ITEMS_PER_WORK, state bytes / STATE_BYTES_PER_WORK)

Replaying that much takes under a second, or about as long as loading the state. The limit is exceeded only during:

- the pause after a snapshot, which is `PAUSE_FACTOR` times its duration. Under a high load, early snapshots are
  therefore cheap or rare.
- a download of a snapshot by a client or a backup, because further snapshots would delete its file.
- a shortage of disk space, because a snapshot that takes the node's reserve would stop writes.

A user who specifies `snapshot_log_bytes` has chosen the schedule, so that node takes no early snapshots.
"""

from __future__ import annotations

from danube_raft.config import NEVER, Config
from danube_raft.kv.machine import WORK_PER_ENTRY, Machine

MIN_WORK = 10_000 * (WORK_PER_ENTRY + 1)
"""The work of 10,000 entries with one command each."""
ITEMS_PER_WORK = 4
STATE_BYTES_PER_WORK = 4_096
PAUSE_FACTOR = 50
MIN_PAUSE_MS = 2_000
MAX_PAUSE_MS = 600_000
"""A snapshot that waited for a stalled disk must not suspend the limit for hours."""
DOWNLOAD_IDLE_MS = 60_000
"""A download counts as abandoned after this time without a request."""


class ReplayLimit:
    """The conditions for the next early snapshot of one node."""

    def __init__(self, config: Config) -> None:
        self._is_enabled: bool = config.takes_early_snapshots  # type: ignore[attr-defined]  # an InitVar
        self.work_threshold = NEVER
        """The `Machine.applied_work` at which an early snapshot is needed."""
        self._pause_ends_at = 0
        self._download_expires_at = 0

    @property
    def allowed_at(self) -> int:
        """The earliest time of the next early snapshot."""
        return max(self._pause_ends_at, self._download_expires_at)

    def reset(self, machine: Machine) -> None:
        """Count the work from this state on."""
        if self._is_enabled:
            item_count = len(machine.history.records) + len(machine.leases)
            load_work = max(item_count // ITEMS_PER_WORK, machine.state_bytes // STATE_BYTES_PER_WORK)
            self.work_threshold = machine.applied_work + max(MIN_WORK, load_work)

    def pause(self, snapshot_duration_ms: int, now: int) -> None:
        """Start the pause that follows a snapshot of this duration."""
        self._pause_ends_at = now + min(max(PAUSE_FACTOR * snapshot_duration_ms, MIN_PAUSE_MS), MAX_PAUSE_MS)

    def record_download(self, now: int, *, is_complete: bool) -> None:
        """Record that a client has been told of a snapshot, or has requested a chunk of it."""
        self._download_expires_at = 0 if is_complete else now + DOWNLOAD_IDLE_MS

"""The restart policy: how soon the core processes are restarted after they exit, or why the node stays down.

- The node exits if a restart cannot help: its data is corrupt or has a newer format, a setting is invalid, or it was
  removed from the cluster. Until it has served once, it also exits if a port is in use or a process cannot be started,
  so that the user sees the error.
- Other failures cause a restart. The first restart is immediate; later restarts back off exponentially from
  `RESTART_DELAY_MS` to `MAX_RESTART_DELAY_MS`.
- A stable boot resets the failure count. A boot is stable if it was ready for `STABLE_UPTIME_MS`, or ran for
  `UNREADY_FAILURE_COUNT_RESET_MS` without becoming ready, as happens during quorum loss.
- More than `MAX_STARTUP_FAILURES` consecutive failures before becoming ready, or more than `MAX_FAILURES` in total, are
  a crash loop, and the node exits. The second limit is higher because a node that serves between failures is still
  useful.
- An I/O error gets one restart, which verifies the whole log. If the disk fails again within `disk_stable_ms`, the node
  stays down even if it served in between, because such a disk eventually loses data and the other nodes have replicas.
- Two kinds of restart do not count as failures: rejoining with a new node ID after the disk lost a vote or acknowledged
  entries, and entering or leaving read-only mode (`FullDisk`). A full disk never makes a node exit.
- Nor does a lack of memory, because the running supervisor names the cause, and the limit may be raised at any time.
  These restarts have a longer backoff, because each one loads the store.

Times are passed as arguments. This module does not start or stop processes.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path

from danube_raft import errors
from danube_raft.config import NEVER, Config
from danube_raft.node.readiness import SPACE_AVAILABLE
from danube_raft.storage.disk_space import Ballast
from danube_raft.wire.status import OTHER_CAUSE

RESTART_DELAY_MS = 50
MAX_RESTART_DELAY_MS = 5_000
STABLE_UPTIME_MS = 60_000
"""A boot that was ready for longer than this resets the failure count."""
UNREADY_FAILURE_COUNT_RESET_MS = 3_600_000
"""A boot that ran for longer than this without becoming ready also resets the failure count."""
MAX_STARTUP_FAILURES = 10
"""Boots that fail immediately reach this limit within 20 s, most of which is backoff."""
MAX_FAILURES = 50
"""The backoff delays up to this limit total four minutes."""

DISK_FULL_AGAIN_WINDOW_MS = 60_000
READ_ONLY_BACKOFF_INITIAL_MS = 1_000
MAX_READ_ONLY_BACKOFF_MS = 300_000
NO_SPACE_RETRY_MS = 5_000
"""The delay between starts while the disk is too full even for a read-only node."""

OUT_OF_MEMORY_DELAY_STEP_MS = 5_000
MAX_OUT_OF_MEMORY_DELAY_MS = 30_000

_PERMANENT_ERRORS = (errors.Corrupt, errors.NewerFormat, errors.ConfigInvalid, errors.RemovedFromCluster)

log = logging.getLogger("danube_raft.supervisor")


@dataclass(frozen=True, slots=True)
class BootOutcome:
    """How one boot ended. Times are monotonic ms."""

    reason: str
    error: errors.DanubeRaftError | None
    """The error that a process reported before it exited, or that prevented the supervisor from starting it."""
    started_at: int
    ready_at: int
    """When the node became ready; 0 if it never did."""
    ended_at: int
    has_spawned: bool = True
    """Whether the supervisor could start all processes."""
    has_served: bool = True
    """Whether the node was ready in this boot or an earlier one, since its supervisor started."""
    code: str = OTHER_CAUSE
    """As in `Restart`."""

    @property
    def was_stable(self) -> bool:
        """Whether the boot ran long enough to reset the failure count."""
        if self.ready_at:
            return self.ended_at - self.ready_at > STABLE_UPTIME_MS
        return self.ended_at - self.started_at > UNREADY_FAILURE_COUNT_RESET_MS


class FullDisk:
    """Tracks whether the data directory's disk is full, and switches the node to and from read-only mode.

    When a write fails for lack of space, the node deletes its ballast file and restarts read-only. It restarts normally
    as soon as there is space for writes and a new ballast file. Even a read-only node writes a little at startup, so if
    another process has used the space of the ballast file, the node retries every `NO_SPACE_RETRY_MS`.

    The free space that a file system reports may be unusable: inodes may be exhausted, the user may be over quota, or a
    single file may need more than is free. If the disk is full again within `DISK_FULL_AGAIN_WINDOW_MS`, the node
    therefore stays read-only regardless of the reported space: for `READ_ONLY_BACKOFF_INITIAL_MS` at first, doubling
    each time up to `MAX_READ_ONLY_BACKOFF_MS`.
    """

    def __init__(self, config: Config, data_dir: Path) -> None:
        self._config = config
        self._data_dir_path = data_dir
        self._ballast = Ballast(data_dir, config.ballast_bytes)
        self.read_only = False
        self._min_read_only_ms = 0
        self._read_only_until = 0
        self._read_only_ended_at = -NEVER

    def allocate_ballast(self) -> None:
        """Create the ballast file before a start, unless the node is read-only."""
        if not self.read_only:
            self._ballast.allocate(self._config.low_space_bytes)

    def enter_read_only(self, now: int) -> int:
        """Handle a write that failed for lack of space. Returns the delay in ms before the read-only restart."""
        if self.read_only:
            return NO_SPACE_RETRY_MS
        self.read_only = True
        self._ballast.release()

        backoff_ms = min(max(2 * self._min_read_only_ms, READ_ONLY_BACKOFF_INITIAL_MS), MAX_READ_ONLY_BACKOFF_MS)
        is_full_again = now - self._read_only_ended_at < DISK_FULL_AGAIN_WINDOW_MS
        self._min_read_only_ms = backoff_ms if is_full_again else 0
        self._read_only_until = now + self._min_read_only_ms
        duration_note = f" (for at least {self._min_read_only_ms // 1_000} s)" if self._min_read_only_ms else ""

        log.warning(
            "the disk that holds %s is full; the node is read-only%s until you free up space",
            self._data_dir_path,
            duration_note,
        )
        return 0

    def has_space_again(self, now: int, free_bytes: int) -> bool:
        """Whether the node is read-only and could write again."""
        if not self.read_only or now < self._read_only_until:
            return False
        return free_bytes >= self._config.low_space_bytes + 2 * self._config.ballast_bytes

    def leave_read_only(self, now: int) -> None:
        """Leave read-only mode at the next start, because space is available again."""
        self._read_only_ended_at = now
        self.read_only = False


class RestartPolicy:
    """Counts one node's failures and applies the restart policy."""

    def __init__(self, config: Config, full_disk: FullDisk) -> None:
        self._repeat_disk_failure_window_ms = config.disk_stable_ms
        self._full_disk = full_disk
        self._disk_failed_at = -NEVER
        self.failures = 0
        self._startup_failure_count = 0
        self._out_of_memory_delay_ms = 0

    def next_delay_ms(self, outcome: BootOutcome) -> int:
        """Return the delay in ms before the next start. Raises Fatal if the node must stay down."""
        error = outcome.error
        if outcome.code == SPACE_AVAILABLE:
            self._full_disk.leave_read_only(outcome.ended_at)
            return 0
        if isinstance(error, errors.DiskFull):
            return self._full_disk.enter_read_only(outcome.ended_at)
        if error is not None and _is_permanent_error(error, outcome):
            raise error

        if isinstance(error, errors.RaftStateLost):
            self.failures = 0
            self._startup_failure_count = 0
            return 0
        if isinstance(error, errors.DiskFailed):
            self._record_disk_failure(error, outcome.ended_at)
        if outcome.was_stable:
            self.failures = 0
            self._startup_failure_count = 0
            self._out_of_memory_delay_ms = 0

        if isinstance(error, errors.OutOfMemory):
            delay_ms = self._out_of_memory_delay_ms
            self._out_of_memory_delay_ms = min(delay_ms + OUT_OF_MEMORY_DELAY_STEP_MS, MAX_OUT_OF_MEMORY_DELAY_MS)
            return delay_ms

        self.failures += 1
        self._startup_failure_count = 0 if outcome.ready_at else self._startup_failure_count + 1
        self._check_crash_loop(outcome.reason)
        return backoff_ms(self.failures)

    def _check_crash_loop(self, reason: str) -> None:
        if self._startup_failure_count > MAX_STARTUP_FAILURES:
            detail = f"{self._startup_failure_count} times in a row before becoming ready"
        elif self.failures > MAX_FAILURES:
            detail = f"{self.failures} times in a row without staying ready for {STABLE_UPTIME_MS // 1_000} s"
        else:
            return
        raise errors.CrashLoop(f"{reason}; the node failed {detail}, giving up")

    def _record_disk_failure(self, error: errors.DiskFailed, now: int) -> None:
        gap_ms = now - self._disk_failed_at
        self._disk_failed_at = now
        if gap_ms < self._repeat_disk_failure_window_ms:
            cause = f"the disk also failed {gap_ms // 1_000} s earlier"
            raise type(error)(f"{error.message}; {cause}, so the node stays down")


def backoff_ms(failure_count: int) -> int:
    """The delay before the restart of any process, after this many failures without a stable boot."""
    if failure_count == 1:
        return 0
    doublings = min(failure_count - 2, MAX_RESTART_DELAY_MS.bit_length())
    return min(RESTART_DELAY_MS << doublings, MAX_RESTART_DELAY_MS)


def _is_permanent_error(error: errors.DanubeRaftError, outcome: BootOutcome) -> bool:
    if isinstance(error, _PERMANENT_ERRORS):
        return True
    return not outcome.has_served and (not outcome.has_spawned or isinstance(error, errors.PortInUse))

"""The watchdog: decides which of a node's processes is stuck, so that the supervisor restarts it.

A process is stuck if it has reported no progress for its timeout. Time in which it could not report does not count:

- The supervisor was paused too, as on a suspended host.
- The process is starting, and gets little CPU time (`ProcessView.record_cpu_time`).
- The process waits for the disk. A restart would end a node that still serves from memory, and the next start would
  wait for the same disk. This holds for every process and every Raft role, and has no time limit.

A process waits for the disk if its main thread is blocked, and one of its threads is in disk sleep. FUSE file systems
block in an ordinary sleep, which looks like a deadlock, so it also counts if the supervisor's own disk test hangs.
A slow disk is no excuse for a process that stays silent while many such tests complete.

Times and observations are passed as arguments, so that the simulator runs this module. It kills no process.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from danube_raft.config import Config
from danube_raft.node.handler import CONSENSUS, ETCD, KV, LOG
from danube_raft.node.supervisor.view import ProcessView

SUPERVISOR_STALL_THRESHOLD_MS = 1_000
"""If a check is this late, the supervisor itself was paused."""
HUNG_DISK_TEST_TIMEOUT_DIVISOR = 6
"""A disk test hangs if it takes this fraction (1/n) of a process's timeout. That much always remains, because the test
starts at the first check after half of the timeout, and checks are at most a third of the timeout apart."""
MAX_SLOW_DISK_TESTS = 100
"""A process that shows neither progress nor disk sleep while this many slow tests complete is deadlocked. The limit is
a count, so the time that it allows grows with the disk's latency, and is unlimited if the disk hangs."""
RUNNABLE = "R"
"""This and the next two are thread states, as in proc_pid_stat(5)."""
STOPPED = "T"
DISK_SLEEP = "D"

log = logging.getLogger("danube_raft.supervisor")


class Inspector(Protocol):
    """What the watchdog observes of the host. No method blocks."""

    def read_cpu_ms(self, pid: int) -> int:
        """Return the CPU time of a process's main thread, or 0 if it is unknown."""

    def read_thread_states(self, pid: int) -> str:
        """Return one letter for each thread of a process, starting with the main thread. Empty if unknown."""

    def run_disk_test(self, now: int) -> int:
        """Start to write, fsync and read a file in the data directory, unless a test is pending. Returns its age."""


def watchdog_timeouts_ms(config: Config) -> dict[str, int]:
    """The timeout of each process."""
    return {
        LOG: config.log_stuck_ms,
        CONSENSUS: config.consensus_stuck_ms,
        KV: config.kv_stuck_ms,
        ETCD: config.kv_stuck_ms,
    }


class DiskWaitDetector:
    """Decides whether the disk explains the silence of one process."""

    def __init__(self, inspector: Inspector) -> None:
        self._inspector = inspector
        self._silent_since = 0
        self._slow_disk_tests: set[int] = set()
        """The start times of the slow tests since the last progress or disk sleep. All but the last have completed."""

    def is_waiting(self, pid: int, silent_since: int, timeout_ms: int, now: int) -> bool:
        """Whether a process waits for the disk. Requires that it has been silent for half of `timeout_ms`."""
        states = self._inspector.read_thread_states(pid)
        if states.startswith((RUNNABLE, STOPPED)):
            return False
        if silent_since != self._silent_since or DISK_SLEEP in states:
            self._silent_since = silent_since
            self._slow_disk_tests = set()
        return DISK_SLEEP in states or self._is_excused_by_disk_test(timeout_ms, now)

    def _is_excused_by_disk_test(self, timeout_ms: int, now: int) -> bool:
        if len(self._slow_disk_tests) > MAX_SLOW_DISK_TESTS:
            return False
        age_ms = self._inspector.run_disk_test(now)
        is_slow = age_ms >= timeout_ms // HUNG_DISK_TEST_TIMEOUT_DIVISOR
        if is_slow:
            self._slow_disk_tests.add(now - age_ms)
        return is_slow


class Watchdog:
    """Watches the processes of one boot epoch."""

    def __init__(self, config: Config, inspector: Inspector, now: int) -> None:
        self._max_check_gap_ms = config.progress_ms + SUPERVISOR_STALL_THRESHOLD_MS
        self._inspector = inspector
        self._checked_at = now
        self._detectors_by_name: defaultdict[str, DiskWaitDetector] = defaultdict(lambda: DiskWaitDetector(inspector))

    def check(self, processes: Sequence[ProcessView], now: int) -> None:
        """Bring `ProcessView.is_stuck` up to date. Call it every `progress_ms`, after recording the reports."""
        was_paused = now - self._checked_at > self._max_check_gap_ms
        self._checked_at = now
        for process in processes:
            if was_paused:
                process.last_progress_at = now
            if not process.ready:
                process.record_cpu_time(now, self._inspector.read_cpu_ms(process.pid))

            silence_ms = now - process.last_progress_at
            timeout_ms = process.watchdog_timeout_ms
            detector = self._detectors_by_name[process.name]
            silent_since = process.last_progress_at
            if silence_ms >= timeout_ms // 2 and detector.is_waiting(process.pid, silent_since, timeout_ms, now):
                if not process.is_waiting_for_disk:
                    log.warning(
                        "%s (pid %d) is waiting for the disk, and has made no progress for %d ms; check the disk, and "
                        "do not restart the node, because its next start would wait for the same disk",
                        process.name,
                        process.pid,
                        silence_ms,
                    )
                process.last_disk_wait_at = now

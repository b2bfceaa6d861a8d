"""Recognizes that a process has exited for lack of memory.

MemoryError      the process exits with the code of `OutOfMemory`, because sending a report would need memory
OOM killer       the process was killed by SIGKILL, and the kernel has just counted an OOM kill
native library   libzmq and RocksDB abort if an allocation fails, which happens under a resource limit. An abort can
                 have other causes, so the report says "probably"
lost connection  libzmq closes a connection if it cannot allocate an incoming frame. Under a resource limit, a lost
                 connection that no other failure explains is therefore a probable lack of memory
"""

from __future__ import annotations

import signal

from danube_raft.config import MIB, NEVER
from danube_raft.errors import OutOfMemory
from danube_raft.node.readiness import OUT_OF_MEMORY_REMEDY
from danube_raft.node.system.memory import SystemMemory, read_resource_limits

OOM_KILL_WINDOW_MS = 10_000
"""A SIGKILL is attributed to an OOM kill that was counted this recently. A large process takes seconds to exit."""


class OutOfMemoryDetector:
    """Decides from the exit code of a process whether it ran out of memory."""

    def __init__(self, system_memory: SystemMemory) -> None:
        self._system_memory = system_memory
        self._oom_kill_count = system_memory.count_oom_kills()
        self._last_oom_kill_at = -NEVER

    def poll(self, now: int) -> None:
        """Read the kernel's count of OOM kills. Call this regularly, so that old kills do not explain new exits."""
        oom_kill_count = self._system_memory.count_oom_kills()
        if oom_kill_count > self._oom_kill_count:
            self._oom_kill_count = oom_kill_count
            self._last_oom_kill_at = now

    def diagnose_exit(self, exit_code: int, now: int) -> OutOfMemory | None:
        """Return the error for a process that has just exited with `exit_code`, if it ran out of memory."""
        self.poll(now)
        if exit_code == OutOfMemory.exit_code:
            cause = "out of memory: an allocation failed"
        elif exit_code == -signal.SIGKILL and now - self._last_oom_kill_at < OOM_KILL_WINDOW_MS:
            cause = "out of memory: the kernel's OOM killer chose this process"
        elif exit_code == -signal.SIGABRT and read_resource_limits():
            cause = "probably out of memory: a library aborted"
        else:
            return None
        return self._build_error(cause)

    def diagnose_lost_connection(self) -> OutOfMemory | None:
        """Return the error for a connection that closed between two running processes, if memory may be the cause."""
        if not read_resource_limits():
            return None
        return self._build_error("probably out of memory: ZeroMQ closed a connection between the node's processes")

    def _build_error(self, cause: str) -> OutOfMemory:
        limit = self._system_memory.read_limit()
        limit_text = "" if limit is None else f", at a memory limit of {limit.limit_bytes // MIB} MiB ({limit.source})"
        return OutOfMemory(f"{cause}{limit_text}; {OUT_OF_MEMORY_REMEDY}")

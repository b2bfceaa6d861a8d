"""Detects a system call filter under which libzmq cannot run.

Every thread of libzmq 4.3.5 calls sched_setscheduler(2), even though it changes nothing, and aborts if the call fails.
No option disables the call. A filter may kill the caller, so a child process tries the call.
"""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.node.system.memory import read_counters


def check_syscall_filter() -> None:
    """Raise ConfigInvalid if a seccomp filter denies the call."""
    if not read_counters(Path("/proc/self/status")).get("Seccomp"):
        return
    with suppress(OSError):
        if not (pid := os.fork()):
            try:
                resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
                os.sched_setscheduler(0, os.sched_getscheduler(0), os.sched_getparam(0))
                os._exit(0)
            finally:
                os._exit(1)
        if os.waitpid(pid, 0)[1]:
            raise ConfigInvalid(
                "cannot start libzmq's threads: a system call filter, such as systemd's SystemCallFilter=~@resources, "
                "denies sched_setscheduler; add the line SystemCallFilter=sched_setscheduler after that directive, or "
                "allow the call in the container's seccomp profile"
            )

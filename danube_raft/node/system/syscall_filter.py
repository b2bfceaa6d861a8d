"""Detects a system call filter under which libzmq cannot run.

Every thread of libzmq 4.3.5 calls sched_setscheduler(2), even though it changes nothing, and aborts if the call fails.
No option disables the call. A filter may kill the caller, so a child process tries the call.
"""

from __future__ import annotations

import os
import re
import resource
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.node.system.child_process import fork_child
from danube_raft.node.system.memory import read_counters

SYSTEMCTL_TIMEOUT_S = 10
_DENIED_MESSAGE = (
    "cannot start libzmq's threads: a system call filter, such as systemd's SystemCallFilter=~@resources, denies "
    "sched_setscheduler; add the line SystemCallFilter=sched_setscheduler after that directive, or allow the call in "
    "the container's seccomp profile"
)


def check_syscall_filter() -> None:
    """Raise ConfigInvalid if a seccomp filter denies this process the call."""
    if not read_counters(Path("/proc/self/status")).get("Seccomp"):
        return
    with suppress(OSError):
        # musl implements these calls only for threads, as libzmq uses them. It fails here, which skips the check.
        policy = os.sched_getscheduler(0)
        parameters = os.sched_getparam(0)
        child_pid = fork_child(partial(_try_call, policy, parameters))
        _, wait_status = os.waitpid(child_pid, 0)
        if wait_status:
            raise ConfigInvalid(_DENIED_MESSAGE)


def _try_call(policy: int, parameters: os.sched_param) -> int:
    try:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.sched_setscheduler(0, policy, parameters)
    except OSError:
        return 1
    return 0


def check_unit_syscall_filter(pid: int) -> None:
    """Raise ConfigInvalid if the systemd service of this process, if any, will deny the call at its next start."""
    with suppress(OSError, subprocess.SubprocessError):
        if unit := re.search(r"/([^/]+\.service)$", Path(f"/proc/{pid}/cgroup").read_text(), re.MULTILINE):
            command = ("systemctl", "show", "--value", "--property=SystemCallFilter", "--", unit[1])
            calls = subprocess.check_output(  # noqa: S603 -- a fixed command
                command, text=True, stderr=subprocess.DEVNULL, timeout=SYSTEMCTL_TIMEOUT_S
            ).strip()
            # systemd expands the groups. A list that starts with a tilde names the denied calls.
            is_listed = "sched_setscheduler" in calls
            is_denied = is_listed if calls.startswith("~") else not is_listed
            if calls and is_denied:
                raise ConfigInvalid(f"{unit[1]}: {_DENIED_MESSAGE}")

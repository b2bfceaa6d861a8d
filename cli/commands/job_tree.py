"""Finds the processes of a job among the descendants of the process that adopts its orphans.

Every descendant belongs to the job, except daemons and their descendants. A daemon is an orphan that the owner has seen
outside the job's sessions while the command ran. The owner must poll for daemons, because the kernel reports no
adoption, and a worker in its own session looks like a daemon once a signal to the whole group has killed its parent.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

_HAS_CHILDREN_FILES = Path("/proc/thread-self/children").exists()


def list_children(pid: int) -> list[int]:
    """Return the IDs of a process's children. psutil is only the fallback, because it reads every process."""
    children: list[int] = []
    with suppress(OSError, psutil.Error):
        if not _HAS_CHILDREN_FILES:
            return [child.pid for child in psutil.Process(pid).children()]
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                children += map(int, (thread / "children").read_bytes().split())
    return children


def find_job(roots: Iterable[int], daemon_sessions: set[int]) -> list[int]:
    """Return the job's process IDs, parents first. `roots` are the command and the orphans."""
    job = [pid for pid in roots if read_session(pid) not in daemon_sessions]
    for pid in job:
        job.extend(list_children(pid))
    return list(dict.fromkeys(job))


def read_session(pid: int) -> int:
    """Return the session ID of a process, or -1 if it has exited."""
    try:
        return os.getsid(pid)
    except OSError:
        return -1


def send_signal(pids: Iterable[int], signal_number: int) -> None:
    """Signal the processes, except those that have exited or belong to another user."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal_number)

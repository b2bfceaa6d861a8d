"""Finds the processes of a job among the descendants of the process that adopts its orphans.

An orphan belongs to the job if it is in one of the job's sessions. Any other orphan is a daemon, and has left the job
with its descendants. A worker in its own session looks like a daemon once a signal has killed its parent, so the
caller remembers the sessions that the job had before each signal.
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


def find_job(roots: Iterable[int], sessions: set[int]) -> dict[int, int]:
    """Map the job's process IDs to their sessions, parents first. `roots` are the command and the orphans.

    A process that has just exited is included with session -1, because it may have left a child that is not listed.
    """
    root_sessions = {pid: _read_session(pid) for pid in roots}
    job: dict[int, int] = {}
    sessions = sessions | {-1}
    while pending := [pid for pid, session in root_sessions.items() if session in sessions and pid not in job]:
        while pending:
            pid = pending.pop()
            job[pid] = root_sessions.get(pid) or _read_session(pid)
            sessions.add(job[pid])
            pending += list_children(pid)
    return job


def _read_session(pid: int) -> int:
    try:
        return os.getsid(pid)
    except OSError:
        return -1


def send_signal(pids: Iterable[int], signal_number: int) -> None:
    """Signal the processes, except those that have exited or belong to another user."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal_number)

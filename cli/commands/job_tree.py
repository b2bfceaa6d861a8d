"""Finds the processes of a job among the descendants of the process that adopts its orphans.

Every descendant belongs to the job, except daemons and their descendants. A daemon is an orphan that was seen outside
the job's sessions while the command ran. The owner and the guard look for daemons just before they signal the job.

That is too late after a signal to the whole process group, because a worker in its own session looks like a daemon once
the signal has killed its parent. The witness (`job_guard.py`) reveals such a signal. Then only the daemons of the
owner's last poll survive, because the kernel reports no adoption.

`pkill` can hit the owner and a parent without the witness. So the last look skips what the last poll left in the job.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from io import FileIO
from pathlib import Path

import psutil

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
"""The signals that the owner forwards. Each stops a command that does not handle it."""
DETACH_S = 0.2
"""A process of at most this age may have been on its way to become a daemon when a poll missed it."""
_HAS_CHILDREN_FILES = Path("/proc/thread-self/children").exists()


def list_children(pid: int) -> list[int]:
    """Return the IDs of a process's children. psutil is only the fallback, because it reads every process."""
    children: list[int] = []
    with suppress(OSError, psutil.Error):
        if not _HAS_CHILDREN_FILES:
            return [child.pid for child in psutil.Process(pid).children()]
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 -- pathlib would dominate the cost of a poll
            with suppress(OSError), FileIO(f"/proc/{pid}/task/{thread}/children") as file:
                children += map(int, file.readall().split())
    return children


def find_job(roots: Iterable[int], daemon_sessions: set[int]) -> list[int]:
    """Return the job's process IDs, parents first. `roots` are the command and the orphans."""
    job = [pid for pid in roots if read_session(pid) not in daemon_sessions]
    for pid in job:
        job.extend(list_children(pid))
    return list(dict.fromkeys(job))


def find_daemon_sessions(guard_pid: int, job_sessions: set[int], known_sessions: set[int]) -> set[int]:
    """Return the sessions of the current daemons. `known_sessions` is the previous result."""
    roots = list_children(guard_pid)
    sessions = set(map(read_session, roots)) - job_sessions
    # An orphan that shares a worker's session is a worker too.
    while sessions != known_sessions:
        shared = sessions & set(map(read_session, find_job(roots, sessions)))
        if not shared:
            break
        sessions -= shared
    return sessions if roots else known_sessions


def find_old_sessions(guard_pid: int, polled_at: float) -> set[int]:
    """Return the sessions of the guard's children that already ran before the poll at this `time.monotonic()`."""
    sessions = set()
    for pid in list_children(guard_pid):
        with suppress(OSError, IndexError):
            start_ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
            age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
            if time.monotonic() - age_s < polled_at - DETACH_S:
                sessions.add(read_session(pid))
    return sessions


def is_undisturbed(pid: int, is_launcher: bool = False) -> bool:
    """Whether a process runs and has no pending signal that could stop it. A launcher stands for its shell."""
    if is_launcher:
        return any(map(is_undisturbed, list_children(pid)))
    return has_signal(pid, b"ShdPnd", (*STOP_SIGNALS, signal.SIGKILL)) is False


def has_signal(pid: int, mask_name: bytes, signal_numbers: Iterable[int]) -> bool | None:
    """Whether a signal mask of a process contains any of the signals. None if it has exited, or without /proc."""
    with suppress(OSError, IndexError):
        status = Path(f"/proc/{pid}/status").read_bytes()
        mask = int(status.partition(b"\n%b:" % mask_name)[2].split()[0], 16)
        if b"\nState:\tZ" not in status and b"\nState:\tX" not in status:
            return any(mask >> (number - 1) & 1 for number in signal_numbers)
    return None


def read_session(pid: int) -> int:
    """Return the session ID of a process, or -1 if it has exited."""
    try:
        return os.getsid(pid)
    except OSError:
        return -1


def omit_ignored(signal_numbers: Iterable[int]) -> list[int]:
    """Drop the signals that this process ignores, as under `nohup`, because the command must inherit that."""
    return [number for number in signal_numbers if signal.getsignal(number) is not signal.SIG_IGN]


def send_signal(pids: Iterable[int], signal_number: int) -> None:
    """Signal the processes, except those that have exited or belong to another user."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal_number)

"""The state, CPU time and start time of a process.

Only /proc/PID is read, because systemd's `ProcSubset=pid` hides the other files of /proc, some of which psutil needs.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class ProcessStat(NamedTuple):
    """The fields of /proc/PID/stat that a node uses."""

    is_zombie: bool
    cpu_ms: int
    """User and system time."""
    started_at_s: float
    """Unix time."""


def read_process_stat(pid: int, *, main_thread_only: bool = False) -> ProcessStat:
    """Raises FileNotFoundError or ProcessLookupError if the process does not exist, and other kinds of OSError."""
    path = f"/proc/{pid}/task/{pid}/stat" if main_thread_only else f"/proc/{pid}/stat"
    # The fields follow the command's name, which is in parentheses and may contain any character.
    fields = Path(path).read_bytes().rpartition(b")")[2].split()
    state = fields[0]
    cpu_ticks = int(fields[11]) + int(fields[12])
    start_ticks = int(fields[19])

    ticks_per_s = os.sysconf("SC_CLK_TCK")
    booted_at_s = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return ProcessStat(
        is_zombie=state == b"Z",
        cpu_ms=cpu_ticks * 1_000 // ticks_per_s,
        started_at_s=booted_at_s + start_ticks / ticks_per_s,
    )


def read_main_thread_cpu_ms(pid: int) -> int:
    """Return 0 if the time is unknown. Other threads do not count, because they keep running beside a deadlock."""
    try:
        return read_process_stat(pid, main_thread_only=True).cpu_ms
    except OSError:
        return 0


def read_thread_states(pid: int) -> str:
    """Return the state letter of each thread, starting with the main thread. Threads that have exited are left out."""
    states = ""
    with suppress(OSError):
        for thread_dir in sorted(Path(f"/proc/{pid}/task").iterdir(), key=lambda path: path.name != str(pid)):
            with suppress(OSError, IndexError):
                states += (thread_dir / "stat").read_bytes().rpartition(b")")[2].split()[0].decode()
    return states

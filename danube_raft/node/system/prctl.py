"""Linux `prctl` calls: kill a process when its parent dies, adopt orphans, and set what `ps` and `top` show.

The kernel sends the parent-death signal when the *thread* that started the process exits, so a node starts its
processes from the main thread. No signal is sent if the parent died before the call, so the process checks for that.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_STAT_ARGUMENT_AREA_FIELDS = slice(45, 47)
"""`arg_start` and `arg_end` among the fields of /proc/self/stat that follow the process name."""
_prctl = getattr(ctypes.CDLL(None), "prctl", None)


def die_with_parent(parent_pid: int) -> None:
    """Have this process killed when its parent dies, or exit now if it already has."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        os._exit(1)


def set_process_name(name: bytes) -> None:
    """Set the name that `top` and `ps -o comm` show. It is truncated to 15 bytes."""
    if _prctl is not None:
        _prctl(_PR_SET_NAME, name, 0, 0, 0)


def set_command_line(words: Sequence[str]) -> None:
    """Overwrite the command line that `ps` shows. It is truncated to the length of the original one."""
    with suppress(OSError, ValueError):
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[_STAT_ARGUMENT_AREA_FIELDS])
        if 0 < start < end:
            area_bytes = end - start
            text = b"\0".join(map(os.fsencode, words))[: area_bytes - 1].ljust(area_bytes, b"\0")
            # Unlike a direct write, this one cannot crash the process if a sandbox reports wrong addresses.
            with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
                os.pwrite(memory.fileno(), text, start)


@contextmanager
def adopting_orphans() -> Iterator[None]:
    """Become the parent of each descendant whose parent exits within the block. Raises OSError if unsupported."""
    if _prctl is None or _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError("the kernel does not support subreapers")
    try:
        yield
    finally:
        _prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

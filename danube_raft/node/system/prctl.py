"""Linux `prctl` calls: kill a process when its parent dies, and set the name shown in `ps` and `top`.

The kernel sends the parent-death signal when the *thread* that started the process exits, so a node starts its
processes from the main thread. No signal is sent if the parent died before the call, so the process checks for that.
"""

from __future__ import annotations

import ctypes
import os
import signal

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
# Looked up before any fork: a forked child must not wait for a lock of the dynamic linker.
_prctl = getattr(ctypes.CDLL(None), "prctl", None)


def die_with_parent(parent_pid: int) -> None:
    """Have this process killed when its parent dies, or exit now if it already has. Safe to call in a forked child."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        os._exit(1)


def set_process_name(name: bytes) -> None:
    """Set the name that `top` and `ps -o comm` show. It is truncated to 15 bytes."""
    if _prctl is not None:
        _prctl(_PR_SET_NAME, name, 0, 0, 0)

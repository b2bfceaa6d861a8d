"""What Linux does for a process on request: it kills the process when its parent dies, and shows its name in `ps` and `top`.

The kernel sends that signal when the *thread* ends that has started the process. So a node starts its processes in the main thread. If
the parent died before the request, no signal comes, so the process checks that itself.
"""

from __future__ import annotations

import ctypes
import os
import signal

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
# Looked up before any fork: a forked child must not wait for a lock of the dynamic linker.
_prctl = getattr(ctypes.CDLL(None), "prctl", None)


def die_with_parent(parent: int) -> None:
    """Have this process killed when its parent dies; end at once if that has happened. Runs also in a forked child."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def set_name(name: bytes) -> None:
    """Set the name that `top` and `ps -o comm` show, which is cut after 15 bytes."""
    if _prctl is not None:
        _prctl(_PR_SET_NAME, name, 0, 0, 0)

"""Resets process state inherited from the parent. The command line runs this first, so it must have no slow imports."""

from __future__ import annotations

import os
import signal


def reset_inherited_state() -> None:
    """Undo the signal and stream settings that this process inherited from its parent.

    While SIGCHLD is ignored, the kernel discards the exit status of children. Blocked signals are never delivered. If a
    standard stream is closed, the next file opened takes its descriptor and receives the output meant for that stream.
    """
    for stream in range(3):
        try:
            os.fstat(stream)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    # Windows has neither.
    if hasattr(signal, "SIGCHLD"):
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

"""What a process has from the program that started it. The command line begins with this, so it imports nothing that is slow."""

from __future__ import annotations

import os
import signal


def forget_inherited() -> None:
    """Undo what the program that started this process has set for itself.

    While SIGCHLD is ignored, the system forgets how children ended. Signals that are blocked never arrive. If a standard stream is
    closed, the next file that is opened takes its place, and gets what others write to that stream.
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

"""The signals that mean nothing to a node, but would kill its processes by default.

A Go program such as etcd survives them, so scripts for logrotate and other tools send them freely. They are ignored
rather than handled, because an ignored signal stays ignored in a child, even while its interpreter starts. For the same
reason, a process that runs a user's command must not ignore them.

The entry points use this module before they import anything else, so it must have no slow imports.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

_NAMES = ("SIGUSR1", "SIGUSR2", "SIGALRM", "SIGVTALRM", "SIGPROF", "SIGXCPU", "SIGIO", "SIGPWR")
_REAL_TIME_SIGNALS = range(signal.SIGRTMIN, signal.SIGRTMAX + 1) if hasattr(signal, "SIGRTMIN") else ()
UNUSED_SIGNALS = (*(getattr(signal, name) for name in _NAMES if hasattr(signal, name)), *_REAL_TIME_SIGNALS)


def ignore_unused_signals() -> None:
    """Ignore the signals in this process and its future children. An existing handler, such as a profiler's, stays."""
    for signum in UNUSED_SIGNALS:
        if signal.getsignal(signum) is signal.SIG_DFL:
            signal.signal(signum, signal.SIG_IGN)


@contextmanager
def blocking_unused_signals() -> Iterator[None]:
    """Defer the signals in this thread. A child that it starts inherits the mask, and is safe until it ignores them."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, UNUSED_SIGNALS)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

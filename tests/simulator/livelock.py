"""Limits for simulations that never terminate, so that a livelock is reported instead of hanging the run.

There are two cases. Events that trigger each other without advancing virtual time are counted (`schedule.py`), so that
failure is reproducible like any other. Code that never returns from a single event can be detected only by a timeout.
The timeout measures CPU time, so a busy machine causes no false positives.
"""

import signal
from contextlib import contextmanager
from pathlib import Path


class Livelock(AssertionError):
    """Events keep occurring, but virtual time does not advance."""


class EventTimeout(Livelock):
    """A single event does not return. This is detected by a timeout, so the failure is never shrunk."""


@contextmanager
def cpu_time_limit(seconds):
    """Raise EventTimeout in the block after it has used this much CPU time. Works only in the main thread."""
    previous_handler = signal.signal(signal.SIGVTALRM, _raise_timeout)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous_handler)


def _raise_timeout(_signal_number, frame):
    location = "" if frame is None else f"{Path(frame.f_code.co_filename).stem}.{frame.f_code.co_name}"
    raise EventTimeout(f"one event does not return: the timeout interrupted it in {location}")

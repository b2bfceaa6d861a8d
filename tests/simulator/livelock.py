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
def cpu_time_limit(seconds, read_virtual_time=lambda: 0):
    """Raise EventTimeout in the block if it uses this much CPU time while the virtual time stands still.

    Works only in the main thread.
    """
    last_virtual_time = read_virtual_time()

    def check_progress(signal_number, frame):
        nonlocal last_virtual_time
        if read_virtual_time() == last_virtual_time:
            _raise_timeout(signal_number, frame)
        last_virtual_time = read_virtual_time()

    previous_handler = signal.signal(signal.SIGVTALRM, check_progress)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous_handler)


def _raise_timeout(_signal_number, frame):
    location = "" if frame is None else f"{Path(frame.f_code.co_filename).stem}.{frame.f_code.co_name}"
    raise EventTimeout(f"one event does not return: the timeout interrupted it in {location}")

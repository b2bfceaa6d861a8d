"""Keeps the garbage of other tests out of a test that traces or interrupts its own code."""

import gc
from contextlib import contextmanager


@contextmanager
def paused_collector():
    """Disable the garbage collector, whose finalizers would be counted or interrupted in place of the tested code."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()

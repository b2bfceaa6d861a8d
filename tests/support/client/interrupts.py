"""Raises an exception at a chosen call or return, as a signal handler would, and counts what the process holds.

By default, each call and return in the client is interrupted once for each place that calls its function, and a pair of
interrupts starts only at every third call. `--seeds` interrupts every event, including those in loops and in libraries.
"""

import gc
import inspect
import itertools
import os
import random
import sys
import traceback
from contextlib import contextmanager
from pathlib import Path

import danube_raft
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import is_long_run

PACKAGE = str(Path(danube_raft.__file__).parent / "client")
MAX_SECOND_INTERRUPT_GAP = 40
"""A second interrupt follows the first within this many calls and returns, which is the length of the cleanup code."""
PAIR_STRIDE = 3


class Alarm(TimeoutError, RuntimeError):
    """The interrupt that the `except` clauses of a library are most likely to catch by mistake."""


def is_building_traceback(frame):
    """Whether Cython code of pyzmq is propagating an exception. It then discards a second one."""
    return "/cython/" in frame.f_code.co_filename


class Interrupt:
    """Raises `kind` at the `stride`-th call or return that is not in `visited`, and optionally `gap` events later."""

    def __init__(self, number, visited, kind, gap=None, stride=1):
        self.number = number
        self.raised = []
        """The exceptions. Their tracebacks stay alive, as they do in a REPL or in Celery."""
        self._visited = visited
        self._kind = kind
        self._gap = gap
        self._stride = 1 if is_long_run() else stride
        self._events = itertools.count()
        self._location = ""
        self._excluded = []

    def __repr__(self):
        return f"<interrupt at{self._location}>"

    def exclude_return_of(self, *functions):
        """Skip the returns of functions whose result the caller needs.

        An interrupt there belongs to the caller's code.
        """
        self._excluded = [function.__code__ for function in functions]

    def run(self, work, *args):
        """Return the result of `work`, or None if it was interrupted.

        The interrupt must reach this caller unchanged.
        """
        result = caught = None
        # A collection would run the finalizers of unrelated objects.
        gc.disable()
        try:
            sys.setprofile(self._count)
            result = work(*args)
        except self._kind as error:
            caught = error
        finally:
            sys.setprofile(None)
            sys.settrace(None)
            gc.enable()
        assert caught is (self.raised[-1] if self.raised else None), f"{self} was swallowed"
        return result

    def _count(self, frame, event, argument):
        if frame.f_code is Interrupt.run.__code__ or (event == "return" and frame.f_code in self._excluded):
            return
        # The profiler also sees the finalization of a generator, in which no signal handler runs.
        if event in ("call", "return") and frame.f_code.co_flags & inspect.CO_GENERATOR:
            return
        if self.raised and is_building_traceback(frame):
            return
        index = next(self._events)
        if self.raised:
            if index < self._gap:
                return
        else:
            point = index if is_long_run() else self._locate(frame, event)
            if point is None or point in self._visited:
                return
            self._visited.add(point)
            if len(self._visited) % self._stride:
                return
        self._location += f" {event} {frame.f_code.co_filename}:{frame.f_lineno}"
        self.raised.append(self._kind())
        if len(self.raised) == 1 and self._gap is not None:
            # Python removes a profile function that raises. The trace function sees the exception and restores it.
            sys.settrace(self._rearm)
            for outer_frame, _ in traceback.walk_stack(frame):
                outer_frame.f_trace = self._rearm
        raise self.raised[-1]

    def _locate(self, frame, event):
        caller = frame.f_back
        is_in_package = frame.f_code.co_filename.startswith(PACKAGE) or caller.f_code.co_filename.startswith(PACKAGE)
        if not is_in_package or (self._gap is not None and event != "call"):
            return None
        return event, frame.f_code, frame.f_lasti, caller.f_code, caller.f_lasti

    def _rearm(self, frame, event, argument):
        sys.settrace(None)
        self._events = itertools.count()
        sys.setprofile(self._count)


def every_interrupt(twice, stride=1, kind=Alarm):
    """Yield an `Interrupt` for each point in turn, until none is left. The caller must `run` each one."""
    history, visited = [], set()
    stride = max(stride, PAIR_STRIDE) if twice else stride
    for number in itertools.count():
        gap = random.Random(number).randrange(MAX_SECOND_INTERRUPT_GAP) if twice else None
        history.append(Interrupt(number, visited, KeyboardInterrupt if twice else kind, gap, stride))
        yield history[-1]
        if not history[-1].raised:
            assert len(visited) > 3, "the operation has too few calls to be the intended one"
            return


def count_resources():
    """The numbers of descriptors and threads of this process, including those of ZeroMQ."""
    return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))  # noqa: PTH208


@contextmanager
def assert_no_leaks():
    """Require that the block leaves no additional descriptor or thread behind."""
    descriptors, threads = count_resources()
    yield
    until(lambda: count_resources()[0] <= descriptors, "that all descriptors are closed")
    until(lambda: count_resources()[1] <= threads, "that all threads have exited")

"""A slow virtual CPU for each process. Its time follows the code, and is the same in every run.

A *step* is a call or a return of a function, whether in Python or in C. The profiler counts them, because its clock is
a counter. Work inside one C function is invisible, so a process also pays for its system calls and for their bytes.

The CPU is about 25 times slower than a real one, so that an overload that outlasts a lease takes few calls.
"""

import asyncio
import cProfile
import itertools
import math
from asyncio import events
from collections import deque
from contextlib import contextmanager

from tests.simulator.schedule import SECOND
from tests.simulator.virtual_loop import VirtualLoop

STEP_NS = 5_000
STEPS_PER_SYSTEM_CALL = 20
TCP_BYTES_PER_STEP = 1_024
IPC_BYTES_PER_STEP = 64
"""Includes the work of encoding and decoding. Both values give a put of 4 KiB its measured cost, held or served."""

_read_step_count = itertools.count().__next__


@contextmanager
def counting_steps():
    profiler = cProfile.Profile(_read_step_count, 1.0, subcalls=False)
    profiler.enable()
    try:
        yield
    finally:
        profiler.disable()


class Cpu:
    """The clock of one process. While the process runs, it is ahead of the schedule."""

    def __init__(self, schedule, on_idle):
        self.busy_until = 0
        self._schedule = schedule
        self._on_idle = on_idle
        self._used_ns = 0
        self._step_zero_ns = None
        """While the process runs: the time at which the step count would have been 0."""

    def run(self, function, *args):
        assert self._schedule.now >= self.busy_until
        started_ns = self._schedule.now * 1_000
        self._step_zero_ns = started_ns - _read_step_count() * STEP_NS
        function(*args)
        ended_ns = self.now_ns()
        self._step_zero_ns = None
        self._used_ns += ended_ns - started_ns
        self.busy_until = math.ceil(ended_ns / 1_000)
        self._on_idle()

    def charge_system_call(self, size_bytes=0, bytes_per_step=IPC_BYTES_PER_STEP):
        self._step_zero_ns += (STEPS_PER_SYSTEM_CALL + size_bytes // bytes_per_step) * STEP_NS

    def stall(self, duration_us):
        """Make the running process take this much longer."""
        self._step_zero_ns += duration_us * 1_000

    def now_ns(self):
        if self._step_zero_ns is None:
            return self._schedule.now * 1_000
        return self._step_zero_ns + _read_step_count() * STEP_NS

    def now_us(self):
        return self.now_ns() // 1_000

    def monotonic(self):
        return self.now_ns() / 1e9

    def cpu_times(self):
        return self._used_ns + self.now_ns() - self._schedule.now * 1_000, 0

    def thread_time(self):
        return self.cpu_times()[0] / 1e9


class BusyLoop(VirtualLoop):
    """An event loop whose callbacks take time.

    As in asyncio, an iteration runs the callbacks of the previous one, then the readers, then the timers that are due.
    """

    def __init__(self, schedule, cpu):
        super().__init__(schedule)
        self._cpu = cpu
        self._iteration = deque()
        self._soon_handles = []
        self._ready_readers = {}
        self._due_timers = []
        self._end_callbacks = None
        """None unless the iteration has readers, and has yet to finish them."""
        self._is_awake = False

    def time(self):
        return self._cpu.monotonic()

    def call_soon(self, callback, *args, context=None):
        handle = asyncio.Handle(callback, args, self, context)
        self._soon_handles.append(handle)
        self._wake()
        return handle

    def call_at(self, when, callback, *args, context=None):
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self.schedule.at(max(math.ceil(when * SECOND), self.schedule.now), self._on_timer_due, handle)
        return handle

    def call_at_iteration_end(self, callback):
        """As in `BoundedSelector`."""
        if self._end_callbacks is None:
            self.call_soon(callback)
        else:
            self._end_callbacks.append(callback)

    def _finish_readers(self):
        callbacks = self._end_callbacks
        self._end_callbacks = None
        for callback in callbacks:
            callback()

    def poll_reader(self, reader):
        """Call `reader` once in the next iteration."""
        self._ready_readers[reader] = None
        self._wake()

    def _on_timer_due(self, handle):
        if not handle.cancelled():
            self._due_timers.append(handle)
            self._wake()

    def _wake(self):
        if not self._is_awake:
            self._is_awake = True
            self.schedule.at(max(self.schedule.now, self._cpu.busy_until), self._advance)

    def _advance(self):
        if not (self._iteration or self._soon_handles or self._ready_readers or self._due_timers):
            self._is_awake = False
            return

        events._set_running_loop(self)
        try:
            self._cpu.run(self._run_next if self._iteration else self._poll)
        finally:
            events._set_running_loop(None)
        if self._error is not None:
            raise self._error
        self.schedule.at(self._cpu.busy_until, self._advance)

    def _poll(self):
        self._cpu.charge_system_call()
        readers = [asyncio.Handle(reader, (), self) for reader in self._ready_readers]
        if readers:
            self._end_callbacks = []
            readers.append(asyncio.Handle(self._finish_readers, (), self))
        self._iteration.extend((*self._soon_handles, *readers, *self._due_timers))
        self._soon_handles.clear()
        self._ready_readers.clear()
        self._due_timers.clear()

    def _run_next(self):
        handle = self._iteration.popleft()
        if not handle.cancelled():
            handle._run()

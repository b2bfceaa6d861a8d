"""An asyncio event loop in virtual time. Every callback is an event in the simulator's schedule.

It lets applications use the real asynchronous store in a simulation, including its background tasks. Only the
connections (`Link`) are replaced. Each application has its own loop, which can be paused like a process under SIGSTOP.
"""

import asyncio
import math
from asyncio import events
from functools import partial

import zmq

from danube_raft.client.aio.channel import resolve_future
from danube_raft.client.core import link
from tests.simulator.schedule import MS, SECOND

MAX_KEEPALIVE_FAILED_PROBES = 2
"""The number of unanswered TCP keep-alive probes before a connection is closed."""


class VirtualTimeModule:
    """Replaces the `time` module in `client/core/link.py`."""

    def __init__(self, scheduler):
        self._schedule = scheduler

    def clock_gettime(self, _clock):
        return self._schedule.now / SECOND


class StubContext:
    """Replaces a ZeroMQ context."""

    def term(self):
        """Do nothing, because there are no sockets."""


class VirtualLoop(asyncio.AbstractEventLoop):
    """The subset of an event loop that asyncio and the asynchronous store need."""

    def __init__(self, schedule):
        self.schedule = schedule
        self._paused_until = 0
        self._pending_handles = {}
        """By handle: the scheduled time of each callback that has not run yet."""
        self._readers = {}
        self._last_descriptor = 0
        self._error = None

    def pause_for(self, duration_us):
        """Run no callbacks for `duration_us` virtual microseconds. Callbacks that become due run afterwards."""
        self._paused_until = self.schedule.now + duration_us

    def move_to_schedule(self, schedule):
        """Move the loop and its pending callbacks to another schedule."""
        self.schedule = schedule
        for handle, due_time_us in self._pending_handles.items():
            schedule.at(due_time_us, self._run, handle)

    async def sleep_virtual_time(self, seconds):
        """Wait for this many virtual seconds."""
        timer = self.create_future()
        self.call_later(seconds, resolve_future, timer)
        await timer

    def _schedule_handle(self, time, handle):
        self._pending_handles[handle] = time
        self.schedule.at(time, self._run, handle)

    def _run(self, handle):
        if self.schedule.now < self._paused_until and not handle.cancelled():
            self._schedule_handle(self._paused_until, handle)
            return
        del self._pending_handles[handle]
        if handle.cancelled():
            return
        events._set_running_loop(self)
        try:
            handle._run()
        finally:
            events._set_running_loop(None)
        if self._error is not None:
            raise self._error

    # ---------------------------------------------------------------- for asyncio

    def time(self):
        return self.schedule.now / SECOND

    def call_soon(self, callback, *args, context=None):
        handle = asyncio.Handle(callback, args, self, context)
        self._schedule_handle(self.schedule.now, handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *args, context=None):
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._schedule_handle(max(math.ceil(when * SECOND), self.schedule.now), handle)
        return handle

    def call_later(self, delay, callback, *args, context=None):
        # Add a microsecond, because an asyncio timer never fires early.
        return self.call_at(self.time() + delay + 1 / SECOND, callback, *args, context=context)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, *, name=None, context=None):
        return asyncio.Task(coro, loop=self, name=name, context=context)

    def run_in_executor(self, _executor, function, *args):
        future = self.create_future()
        future.set_result(function(*args))
        return future

    def add_reader(self, fd, callback, *args):
        self._readers[fd] = partial(callback, *args)

    def remove_reader(self, fd):
        return self._readers.pop(fd, None) is not None

    def call_exception_handler(self, context):
        self._error = context.get("exception") or AssertionError(context["message"])

    def get_debug(self):
        return False

    def is_closed(self):
        return False

    def _timer_handle_cancelled(self, _handle):
        """Do nothing, because `_run` skips cancelled handles."""

    # ---------------------------------------------------------------- for links

    def new_descriptor(self):
        """Return an unused file descriptor number."""
        self._last_descriptor += 1
        return self._last_descriptor

    def notify_readable(self, descriptor):
        """Schedule the reader of this descriptor, if it has one."""
        reader = self._readers.get(descriptor)
        if reader is not None:
            self.call_soon(reader)


class SimulatedLink(link.Link):
    """A simulated connection with the interface of the link in `client/core/link.py`."""

    def __init__(self, connections, client_host, loop, name):
        self.name = name
        self.endpoint = name.removeprefix(link.BYPASS_LINK_PREFIX)
        self._descriptor = loop.new_descriptor()
        self._wake_reader = partial(loop.notify_readable, self._descriptor)
        self.active_at = link.now_ms()
        self.response_due_at = math.inf
        self._probe = None
        self.opened_at = self.active_at
        self._open_second_link = partial(SimulatedLink, connections, client_host, loop, name)
        self._connection = connections.open(client_host, self.endpoint, self._wake_reader)
        self._failed_keepalive_count = 0
        """The number of consecutive unanswered probes."""
        self._is_open = True
        self._schedule = connections.schedule
        self._send_keepalive_probe()

    def _open_probe(self, _now):
        self._probe = self._open_second_link()

    def _send_keepalive_probe(self):
        """Simulate TCP keep-alive, which closes a connection that stays partitioned."""
        self._failed_keepalive_count = self._failed_keepalive_count + 1 if self._connection.is_cut else 0
        if self._failed_keepalive_count > MAX_KEEPALIVE_FAILED_PROBES:
            self._wake_reader()
        elif self._is_open:
            self._schedule.after(
                link.DEAD_PEER_TIMEOUT_MS // MAX_KEEPALIVE_FAILED_PROBES * MS, self._send_keepalive_probe
            )

    @property
    def is_connected(self):
        return self._connection.connected and not self.is_lost

    @property
    def is_lost(self):
        return self._connection.lost or self._failed_keepalive_count > MAX_KEEPALIVE_FAILED_PROBES

    def is_dead(self, now):
        return not self._is_open or self.is_lost or self._connection.is_cut or self.is_mute(now)

    def prepare_diagnosis(self):
        """Do nothing, because simulated connections never reject an access key."""

    def is_ready(self, flags):
        readable = flags & zmq.POLLIN and self._connection.inbox
        return bool(self.is_lost or readable or (flags & zmq.POLLOUT and self.is_connected))

    def descriptors(self):
        return (self._descriptor,)

    def send(self, body):
        return self._connection.send(body)

    def receive(self):
        return self._connection.inbox.popleft() if self._connection.inbox else None

    def close(self, _linger_ms=0):
        self._close_probe()
        self._is_open = False
        self._connection.close()

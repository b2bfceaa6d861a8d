"""The connections of the asynchronous store: one per endpoint, shared by all requests.

Requests that are made in the same event-loop iteration leave in one frame. `multiplexer.py` drives their calls from the callbacks of the
loop, and a task wakes only once, for the outcome. If a task is cancelled, its request leaves the queue, and a late reply is dropped.

The descriptors of a link are edge-triggered, so its state is read after each send and receive (`_Line.turn`). The store belongs to the
event loop that first used it, as its timers and futures do.

At most WRITES_MAX writes, LOCKS_MAX lock requests and OTHERS_MAX other requests are in flight. Further requests wait
for a permit until their deadline, as does a write that is too far ahead of the oldest write in flight (see
`ClientSession`).
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import threading
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Protocol, TypeAlias, TypeVar
from weakref import WeakSet

import zmq

from danube_raft.client.aio.permits import AsyncPermits
from danube_raft.client.core.call import TOO_FAR_AHEAD, Call
from danube_raft.client.core.callback import callbacks
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import AT_ONCE, Link, Owner, now_ms, open_context
from danube_raft.client.core.multiplexer import Flight, Multiplexer
from danube_raft.client.core.operation import size_of
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.session import ClientSession
from danube_raft.errors import Overloaded, Rejected
from danube_raft.wire import limits
from danube_raft.wire.client import needs_serial

T = TypeVar("T")
AsyncItems: TypeAlias = Iterable[T] | AsyncIterable[T]

WRITES_MAX = 1_024
"""Permits for writes in flight."""
PERMIT_BYTES = 4_096
PERMITS_MAX = 4
"""A write takes one more permit for each PERMIT_BYTES, up to PERMITS_MAX in all. With a thousand large writes in flight, they would wait
in the node until their attempts time out and are retried."""
SEND_AT = 128
"""This many queued requests are sent without waiting for the end of the event-loop iteration, so that the node and the client work in
parallel."""
OTHERS_MAX = 1_024
"""Reads and other requests in flight at the same time."""
LOCKS_MAX = 16_384
"""Lock requests in flight at the same time. The separate limit keeps long waits from blocking lease renewals."""


async def in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function that needs much CPU time, without blocking the event loop."""
    return await asyncio.to_thread(function, *args)


async def pause(ms: float) -> None:
    """Sleep for `ms` milliseconds. A negative duration does not wait."""
    await asyncio.sleep(ms / 1000)


def set_once(future: asyncio.Future[None]) -> None:
    """Set the result of a future that several timers and descriptors may set."""
    if not future.done():
        future.set_result(None)


async def each_of(items: AsyncItems[T]) -> AsyncIterator[T]:
    """Iterate over any iterable, and let other tasks run now and then."""
    count = 0
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
            if not (count := count + 1) % AT_ONCE:
                await pause(0)
    else:
        for item in items:
            yield item
            if not (count := count + 1) % AT_ONCE:
                await pause(0)


async def notify(callback: Callable[..., object], *args: Any) -> None:
    """Call a function or a coroutine function of the application."""
    result = callback(*args)
    if result is not None and inspect.isawaitable(result):
        await result


def _wake(landed: asyncio.Future[None], _: Flight) -> None:
    if not landed.done():
        landed.set_result(None)


class _Line:
    """Connects the link to one endpoint with the event loop. Calls `served` after each turn, and `ended` when the link is refused or lost."""

    def __init__(
        self,
        link: Link,
        loop: asyncio.AbstractEventLoop,
        multiplexer: Multiplexer,
        served: Callable[[], None],
        ended: Callable[[Link], None],
    ) -> None:
        self._link = link
        self._loop = loop
        self._multiplexer = multiplexer
        self._served = served
        self._ended = ended
        self._scheduled = self._closed = False
        self._descriptors = link.descriptors()
        for descriptor in self._descriptors:
            loop.add_reader(descriptor, self.turn)

    def close(self) -> None:
        """Close the connection. There are no callbacks after this."""
        self._closed = True
        for descriptor in self._descriptors:
            self._loop.remove_reader(descriptor)
        self._link.close()

    def soon(self) -> None:
        """Schedule `turn` to run after the tasks that are ready."""
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self.turn)

    def flush(self) -> None:
        """Send the queued requests. A turn must be scheduled, because sending may consume an event of the descriptor."""
        assert self._scheduled
        self._multiplexer.flush(self._link)

    def turn(self) -> None:
        """Send and receive."""
        self._scheduled = False
        if self._closed:
            return
        link, multiplexer = self._link, self._multiplexer
        lost = link.lost
        multiplexer.flush(link)
        if multiplexer.receive(link) and lost:
            # Everything that had arrived was received.
            self._ended(link)
        elif link.ready(zmq.POLLIN | zmq.POLLOUT if multiplexer.queues.get(link.endpoint) else zmq.POLLIN):
            self.soon()
        self._served()


class AsyncCloses(Protocol):
    """A watch or handle."""

    async def aclose(self) -> None:
        """Close the watch or handle."""


class AsyncPool:
    """The connections and the session of one asynchronous store."""

    def __init__(self, keyring: Keyring) -> None:
        self.keyring = keyring
        self.context = open_context()
        self.session = ClientSession()
        self.owner = Owner()
        self.finding = asyncio.Lock()
        """Held by the request that performs cluster discovery."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._choosing = threading.Lock()
        """Held while a thread binds the client to its event loop."""
        self._open: WeakSet[AsyncCloses] = WeakSet()
        """The client's open watches and handles. An unreferenced watch is closed when it is garbage-collected."""
        self.queued: set[Callable[[], Awaitable[None]]] = set()
        """The `aclose` methods of locks that the store still waits for."""
        self.revoking: dict[asyncio.Task[None], None] = {}
        """The tasks that revoke lost leases, in the order of their start. Closing the store cancels them."""
        self._lines: dict[str, _Line] = {}
        self._multiplexer = Multiplexer(self._prepare)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._active = 0
        """The number of requests and pipelines in flight."""
        self._idle: asyncio.Future[None] | None = None
        self._ending: asyncio.Future[None] | None = None
        self._writes = AsyncPermits(WRITES_MAX)
        self.serials = AsyncPermits(limits.SESSION_SERIALS)
        self._locks = AsyncPermits(LOCKS_MAX)
        self._others = AsyncPermits(OTHERS_MAX)

    async def begin_search(self, timeout_ms: float) -> bool:
        """Acquire `finding`, which the caller must release. Returns False on timeout."""
        if not self.finding.locked():
            return await self.finding.acquire()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                return await self.finding.acquire()
        return False

    def connect(self, endpoint: str) -> Link:
        """Open a link."""
        return Link(self.context, endpoint, self.keyring)

    def check_usable(self) -> asyncio.AbstractEventLoop:
        """The running loop. Raises Rejected if the store is closed or belongs to another loop."""
        self.owner.check_usable()
        return self._check_loop()

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """The running loop. Raises Rejected if the store belongs to another loop, or to the parent process."""
        self.owner.check_process()
        return self._check_loop()

    def _check_loop(self) -> asyncio.AbstractEventLoop:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            with self._choosing:
                self._loop = self._loop or loop
        if loop is not self._loop:
            raise Rejected(
                "the store belongs to the event loop that first used it: open a new store in this loop"
            )
        return loop

    async def run(
        self,
        endpoints: Endpoints,
        op: str,
        args: tuple[Any, ...],
        timeout_ms: int,
        consistency: str | None = None,
        once: bool = False,
        cluster_id: int = 0,
    ) -> Call:
        """Send a request, and return its completed call. Raises the error of a failed request."""
        started = now_ms()
        loop = self.check_usable()
        is_write = needs_serial(op)
        room, weight = self._others, 1
        if is_write:
            room, weight = self._writes, min(1 + size_of(args) // PERMIT_BYTES, PERMITS_MAX)
        elif op == "lock":
            room = self._locks
        if not room.try_take(weight) and not await room.take(timeout_ms, weight):
            raise Overloaded(
                f"{op} was not sent within {timeout_ms} ms: this client has too many requests in flight"
            )
        permits = 0
        try:
            if is_write:
                if not self.serials.try_take() and not await self.serials.take(
                    started + timeout_ms - now_ms()
                ):
                    raise Overloaded(TOO_FAR_AHEAD)
                permits = 1
            if self.owner.closed:
                self.check_usable()
            is_quiet = not self._active and not self._open
            call = Call(
                self.session,
                endpoints,
                op,
                args,
                started,
                timeout_ms,
                consistency,
                once,
                cluster_id,
                is_quiet,
            )
            landed: asyncio.Future[None] = loop.create_future()
            flight = Flight(call, partial(_wake, landed))
            self._active += 1
            try:
                self._multiplexer.start(flight, now_ms())
                if flight.queue is None:
                    self._arm()
                elif len(flight.queue) == SEND_AT:
                    self._lines[flight.endpoint].flush()
                await landed
            finally:
                self._multiplexer.cancel(flight)
                permits = call.close()
                self._deactivate()
        finally:
            if permits:
                self.serials.give(permits)
            room.give(weight)
        if flight.error is not None:
            callbacks().explain(flight.error, started)
            raise flight.error
        return call

    async def run_pipeline(self, pipeline: Pipeline[AsyncPermits]) -> None:
        """Drive a pipeline until it has results to report."""
        loop, multiplexer = self.check_usable(), self._multiplexer
        self._active += 1
        try:
            while pipeline.is_running:
                pipeline.advance(multiplexer)
                if pipeline.is_starved:
                    pipeline.waited(multiplexer, await pipeline.permits.take(pipeline.timeout_ms))
                self._arm()
                if pipeline.must_wait:
                    landed: asyncio.Future[None] = loop.create_future()
                    pipeline.wake = partial(set_once, landed)
                    await landed
                else:
                    await pause(0)
        finally:
            pipeline.cancel(multiplexer)
            self._deactivate()

    def _deactivate(self) -> None:
        self._active -= 1
        if self._idle is not None and not self._active:
            set_once(self._idle)

    def _prepare(self, endpoint: str) -> None:
        line = self._lines.get(endpoint)
        if line is None:
            assert self._loop is not None
            line = _Line(self.connect(endpoint), self._loop, self._multiplexer, self._arm, self._ended)
            self._lines[endpoint] = line
        line.soon()

    def _arm(self) -> None:
        """Set the store's only timer, unless it already fires early enough."""
        wake_at = self._multiplexer.wake_at
        if wake_at < self._timer_at:
            assert self._loop is not None
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = wake_at
            self._timer = self._loop.call_later(max(0.0, wake_at - now_ms()) / 1000, self._expire)

    def _expire(self) -> None:
        now = now_ms()
        for line in list(self._lines.values()):
            line.turn()
        self._multiplexer.expire(now)
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = None, math.inf
        self._arm()

    def _ended(self, link: Link) -> None:
        assert self._loop is not None
        inquiry = link.inquiry()
        self._lines.pop(link.endpoint).close()
        parked = self._multiplexer.park(link.endpoint)
        if inquiry is None or not parked:
            self._multiplexer.resume(parked)
        else:
            self._loop.run_in_executor(None, inquiry).add_done_callback(partial(self._inquired, parked))

    def _inquired(self, parked: list[Flight], refusal: asyncio.Future[str]) -> None:
        cause = ""
        try:
            cause = refusal.result()
        finally:
            self._multiplexer.resume(parked, cause)
            self._arm()

    def opened(self, what: AsyncCloses) -> None:
        """Record a watch or handle, so that the store closes it."""
        self._open.add(what)

    def ended(self, what: AsyncCloses) -> None:
        """Forget a watch or handle, which is closed."""
        self._open.discard(what)

    async def aclose(self) -> None:
        """Reject new requests, close all watches and handles, wait for the requests in flight, and release everything.

        In a forked process this does nothing, because all resources belong to the parent process.
        """
        if self.owner.forked:
            return
        loop = self.check_loop()
        try:
            # Leaving a lock's queue needs a request, so do it before new requests are rejected.
            await asyncio.gather(*[aclose() for aclose in self.queued])
        finally:
            self.owner.closed = True
        for aclose in [*[what.aclose for what in self._open], *self.queued]:
            await aclose()
        try:
            for task in self.revoking:
                task.cancel()
            if self.revoking:
                await asyncio.wait(self.revoking)
            while self._active:
                if self._idle is None or self._idle.done():
                    self._idle = loop.create_future()
                await asyncio.shield(self._idle)
        finally:
            self._release()
            # Terminating the context waits for the watches' last messages. It completes even if this call is cancelled.
            if self._ending is None:
                self._ending = self._end_context(loop)
        await asyncio.shield(self._ending)

    def _end_context(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        try:
            return loop.run_in_executor(None, self.context.term)
        except RuntimeError:
            # The main thread has exited, so executors are no longer available.
            self.context.term()
            ended = loop.create_future()
            ended.set_result(None)
            return ended

    def _release(self) -> None:
        self._multiplexer.abort("the store is closed")
        if self._timer is not None:
            self._timer.cancel()
        for line in self._lines.values():
            line.close()
        self._lines.clear()

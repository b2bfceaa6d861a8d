"""The connections of the asynchronous store: one per endpoint, shared by all requests.

Requests that are made in the same turn of the event loop leave in one message. Replies come in any order and find their
request by its id. The task that makes a request also drives its `Call`. The callbacks here only send, receive and wake
the task, so an error of ours ends in the task that it belongs to. If a task is cancelled, its request leaves the queue
and its ids leave the table, and a late reply is dropped.

If a connection is refused or lost, every task whose request was sent there, or waits there, is woken. The descriptors of
a link are edge-triggered, so its state is read after each send and receive (`_Line._turn`). The store belongs to the
event loop that first used it, as its timers and futures do.

At most WRITES_MAX writes, LOCKS_MAX requests for locks and OTHERS_MAX others are in flight. More wait for a place, within
their deadline. So does a write that is too far ahead of the oldest one in flight (see `ClientSession`).
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar
from weakref import WeakSet

import zmq

from danube_raft.client.call import TOO_FAR_AHEAD, Attempt, Call
from danube_raft.client.callback import callbacks
from danube_raft.client.endpoints import Endpoints
from danube_raft.client.keyring import Keyring
from danube_raft.client.link import Inquiry, Link, Owner, now_ms, open_context
from danube_raft.client.session import ClientSession
from danube_raft.errors import DanubeRaftError, Overloaded, Rejected
from danube_raft.wire import codec, limits
from danube_raft.wire.client import R_REQUEST_ID, needs_serial, unpack_replies

T = TypeVar("T")

WRITES_MAX = 256
"""Writes in flight at the same time. With many more, large writes would wait in the node until their attempts time out
and are repeated."""
OTHERS_MAX = 1_024
"""Reads and other requests in flight at the same time."""
LOCKS_MAX = 16_384
"""Requests for locks in flight at the same time. They may wait for long, and must not keep the renewals of leases from being sent."""
BATCH_BYTES = 1 << 20
BATCH_REQUESTS = 1_000
"""Limits of one message. Every node accepts as much (`limits.FRAME_BYTES`, `limits.FRAME_REQUESTS`)."""
RECEIVES_MAX = 64
"""Messages received in one turn, before other callbacks of the loop run."""


async def in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function that needs much CPU time, without blocking the event loop."""
    return await asyncio.to_thread(function, *args)


async def pause(ms: float) -> None:
    """Wait for a time; not at all if it is negative."""
    await asyncio.sleep(ms / 1000)


def set_once(future: asyncio.Future[None]) -> None:
    """Set the result of a future that several timers and descriptors may set."""
    if not future.done():
        future.set_result(None)


async def _take_place(places: asyncio.Semaphore | asyncio.Lock, timeout_ms: float) -> bool:
    """Take a place, and release it later. Returns False if none is free in time."""
    if not places.locked():
        return await places.acquire()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_ms / 1000):
            return await places.acquire()
    return False


class _Flight:
    """One call under way, and the replies to it."""

    __slots__ = (
        "_loop", "_until", "_waiter", "call", "endpoint", "error", "ids", "line", "lost", "refusal", "replies",
    )  # fmt: skip

    def __init__(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        self.call = call
        self.line: _Line | None = None
        """The connection on which the request waits to be sent."""
        self.endpoint = ""
        """The endpoint of the last attempt."""
        self.lost = False
        """Whether the connection to that endpoint was refused or lost."""
        self.refusal: asyncio.Future[str] | None = None
        """If its handshake has failed: why. All flights of a connection share the answer."""
        self.ids: list[int] = []
        self.replies: list[tuple[Any, ...]] = []
        self.error: Rejected | None = None
        self._loop = loop
        self._until = 0.0
        self._waiter: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """End a pause: something has happened."""
        if self._waiter is not None:
            set_once(self._waiter)

    def sent(self, now: float) -> None:
        """Record that the request was sent."""
        self.line = None
        self.call.sent(now)
        if self.call.wait_until < self._until:
            self.wake()

    async def pause(self, until: float) -> None:
        """Wait until something happens, at most until the time `until`."""
        if self.replies or self.lost or self.error is not None:
            return
        self._until = until
        waiter = self._waiter = self._loop.create_future()
        timer = self._loop.call_later(max(0.0, until - now_ms()) / 1000, set_once, waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiter = None


class _Line:
    """The connection to one endpoint, and the requests that wait to be sent. Calls `ended` when it is refused or lost."""

    def __init__(
        self,
        link: Link,
        loop: asyncio.AbstractEventLoop,
        deliver: Callable[[bytes], None],
        ended: Callable[[str, Inquiry | None], None],
    ) -> None:
        self._link = link
        self._loop = loop
        self._deliver = deliver
        self._ended = ended
        self._queue: dict[_Flight, bytes] = {}
        self._scheduled = self._closed = False
        self._descriptors = link.descriptors()
        for descriptor in self._descriptors:
            loop.add_reader(descriptor, self._turn)

    def put(self, flight: _Flight, body: bytes) -> None:
        """Send a request at the end of this turn of the loop, or as soon as there is a connection."""
        flight.line = self
        self._queue[flight] = body
        self._soon()

    def withdraw(self, flight: _Flight) -> None:
        """Remove a request that was not sent yet."""
        flight.line = None
        del self._queue[flight]

    def close(self) -> None:
        """Close the connection. There are no callbacks after this."""
        self._closed = True
        for descriptor in self._descriptors:
            self._loop.remove_reader(descriptor)
        self._link.close()

    def _soon(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        if self._closed:
            return
        lost = self._link.lost
        self._flush()
        for _ in range(RECEIVES_MAX):
            body = self._link.receive()
            if body is None:
                if lost:
                    # Everything that had arrived was received.
                    self._ended(self._link.endpoint, self._link.inquiry())
                    return
                break
            self._deliver(body)
        if self._link.ready(zmq.POLLIN | zmq.POLLOUT if self._queue else zmq.POLLIN):
            self._soon()

    def _flush(self) -> None:
        while self._queue and self._link.connected:
            batch: dict[_Flight, bytes] = {}
            size = 0
            for flight, body in self._queue.items():
                size += len(body)
                if batch and (size > BATCH_BYTES or len(batch) == BATCH_REQUESTS):
                    break
                batch[flight] = body
            if not self._link.send(b"".join(batch.values())):
                return
            now = now_ms()
            for flight in batch:
                del self._queue[flight]
                flight.sent(now)


class AsyncCloses(Protocol):
    """A watch or handle."""

    async def aclose(self) -> None:
        """End it."""


class AsyncPool:
    """The connections and the session of one asynchronous store."""

    def __init__(self, keyring: Keyring) -> None:
        self.keyring = keyring
        self.context = open_context()
        self.session = ClientSession()
        self.owner = Owner()
        self.finding = asyncio.Lock()
        """Held by the request that finds out which cluster to use."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._choosing = threading.Lock()
        """Held by the thread that makes its event loop that of the store."""
        self._open: WeakSet[AsyncCloses] = WeakSet()
        """The open watches and handles of the store. A watch that the program has dropped ends by itself."""
        self.queued: set[Callable[[], Awaitable[None]]] = set()
        """The `aclose` methods of locks that the store still waits for."""
        self.revoking: dict[asyncio.Task[None], None] = {}
        """The tasks that revoke lost leases, in the order of their start. Closing the store cancels them."""
        self._lines: dict[str, _Line] = {}
        self._flights: dict[int, _Flight] = {}
        self._under_way: dict[_Flight, None] = {}
        """In the order of their beginning, in which they also wake: a simulated world must repeat itself."""
        self._idle: asyncio.Future[None] | None = None
        self._ending: asyncio.Future[None] | None = None
        self._writes = asyncio.Semaphore(WRITES_MAX)
        self._serials = asyncio.Semaphore(limits.SESSION_SERIALS)
        self._locks = asyncio.Semaphore(LOCKS_MAX)
        self._others = asyncio.Semaphore(OTHERS_MAX)

    async def begin_search(self, timeout_ms: float) -> bool:
        """Take `finding`, to release it later. Returns False if others hold it all that time."""
        return await _take_place(self.finding, timeout_ms)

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
                "the store belongs to the event loop that first used it: open another one in this loop"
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
        """Make a request; returns its call, which has a result. Raises the error of the request."""
        started = now_ms()
        loop = self.check_usable()
        is_write = needs_serial(op)
        room, limit = self._others, OTHERS_MAX
        if is_write:
            room, limit = self._writes, WRITES_MAX
        elif op == "lock":
            room, limit = self._locks, LOCKS_MAX
        if not await _take_place(room, timeout_ms):
            raise Overloaded(f"{limit} requests of this store are waiting already")
        try:
            if is_write and not await _take_place(self._serials, started + timeout_ms - now_ms()):
                raise Overloaded(TOO_FAR_AHEAD)
            places = 1
            try:
                self.check_usable()
                call = Call(
                    self.session, endpoints, op, args, started, timeout_ms, consistency, once, cluster_id,
                    is_quiet=not self._under_way and not self._open,
                )  # fmt: skip
                try:
                    await self._fly(_Flight(call, loop))
                except DanubeRaftError as error:
                    callbacks().explain(error, started)
                    raise
                finally:
                    places = call.close()
            finally:
                for _ in range(places if is_write else 0):
                    self._serials.release()
        finally:
            room.release()
        return call

    async def _fly(self, flight: _Flight) -> None:
        call = flight.call
        self._under_way[flight] = None
        try:
            until = 0.0
            while call.result is None:
                if flight.line is None:
                    attempt = call.next(now_ms())
                    if attempt is not None:
                        self._put(flight, attempt)
                        until = attempt.connect_until
                await flight.pause(call.wait_until if flight.line is None else until)
                if flight.error is not None:
                    raise call.unable(flight.error)
                replies, flight.replies = flight.replies, []
                for reply in replies:
                    call.receive(reply, now_ms())
                if flight.lost or (flight.line is not None and now_ms() >= until):
                    if flight.line is not None:
                        flight.line.withdraw(flight)
                    refusal = "" if flight.refusal is None else await asyncio.shield(flight.refusal)
                    flight.lost, flight.refusal = False, None
                    call.unreachable(flight.endpoint, now_ms(), refusal)
        finally:
            self._forget(flight)

    def _put(self, flight: _Flight, attempt: Attempt) -> None:
        line = self._lines.get(attempt.endpoint)
        if line is None:
            assert self._loop is not None
            try:
                link = self.connect(attempt.endpoint)
            except Rejected as error:
                raise flight.call.unable(error) from None
            line = self._lines[attempt.endpoint] = _Line(link, self._loop, self._deliver, self._ended)
        flight.endpoint, flight.lost = attempt.endpoint, False
        flight.ids.append(attempt.request_id)
        self._flights[attempt.request_id] = flight
        line.put(flight, attempt.body)

    def _deliver(self, body: bytes) -> None:
        # If the body is malformed, no node is at this endpoint. The attempts time out, and the next endpoint gets them.
        with contextlib.suppress(codec.Malformed):
            for reply in unpack_replies(body):
                flight = self._flights.get(reply[R_REQUEST_ID])
                if flight is not None:
                    flight.replies.append(reply)
                    flight.wake()

    def _ended(self, endpoint: str, inquiry: Inquiry | None) -> None:
        assert self._loop is not None
        self._lines.pop(endpoint).close()
        flights = [flight for flight in self._under_way if flight.endpoint == endpoint]
        refusal = self._loop.run_in_executor(None, inquiry) if inquiry and flights else None
        for flight in flights:
            flight.lost, flight.refusal = True, refusal
            flight.wake()

    def _forget(self, flight: _Flight) -> None:
        if flight.line is not None:
            flight.line.withdraw(flight)
        for request_id in flight.ids:
            del self._flights[request_id]
        del self._under_way[flight]
        if self._idle is not None and not self._under_way:
            set_once(self._idle)

    def opened(self, what: AsyncCloses) -> None:
        """Record a watch or handle, so that the store closes it."""
        self._open.add(what)

    def ended(self, what: AsyncCloses) -> None:
        """Forget a watch or handle, which is closed."""
        self._open.discard(what)

    async def aclose(self) -> None:
        """Refuse new requests, end all watches and handles, wait for the requests under way, and release everything.

        In a forked process this does nothing: everything belongs to the parent.
        """
        if self.owner.forked:
            return
        loop = self.check_loop()
        try:
            # To leave a queue takes a request.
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
            while self._under_way:
                if self._idle is None or self._idle.done():
                    self._idle = loop.create_future()
                await asyncio.shield(self._idle)
        finally:
            self._release()
            # Ending the context waits until the watches' last messages have left. It ends even if this call is cancelled.
            if self._ending is None:
                self._ending = self._end_context(loop)
        await asyncio.shield(self._ending)

    def _end_context(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        try:
            return loop.run_in_executor(None, self.context.term)
        except RuntimeError:
            # The main thread has ended: Python has no executors any more.
            self.context.term()
            ended = loop.create_future()
            ended.set_result(None)
            return ended

    def _release(self) -> None:
        for flight in self._under_way:
            flight.error = Rejected("the store is closed")
            flight.wake()
        for line in self._lines.values():
            line.close()
        self._lines.clear()

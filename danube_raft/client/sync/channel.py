"""The connections of the synchronous store, and which thread may use them.

A ZeroMQ socket must not be used by two threads at the same time. So a thread that makes a request normally takes a whole channel,
sends and waits on it, and returns it. There is no background thread, and no reply passes from one thread to another:
that is the shortest way. The pool hands out the channel that was used last. Its queue of permits makes what one thread
has done visible to the next.

If many threads have requests in flight, they use one `SharedChannel` instead, because a frame per request then costs more than passing
replies between threads.

A channel can be used again after any request: replies that come too late are recognised by their request id and dropped.

A signal handler may interrupt a request anywhere and make one itself, and so may a finalizer. If it had to wait for a lock that the
interrupted request holds, it would wait for ever. So the pool has no such lock: it counts with operations that are atomic in Python, and
with `SimpleQueue`, which is made for this.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from types import CoroutineType
from typing import Any, Protocol, TypeAlias, TypeVar
from weakref import WeakValueDictionary, finalize

import zmq

from danube_raft.client.core.call import TOO_FAR_AHEAD, Attempt, Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Connect, Link, Owner, now_ms, open_context, whole_ms
from danube_raft.client.core.multiplexer import Flight, Multiplexer
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.poller import has_greenlets, new_poller
from danube_raft.client.core.session import ClientSession
from danube_raft.errors import DanubeRaftError, InvalidArgument, Overloaded, Rejected, Uncertain
from danube_raft.wire import codec, limits
from danube_raft.wire.client import needs_serial, unpack_replies

T = TypeVar("T")
Items: TypeAlias = Iterable[T]

CHANNELS_MAX = 128
"""Requests of one store at the same time. More threads wait for a channel."""
FEW = 8
"""Up to so many requests at the same time, each channel keeps two connections. Otherwise threads that take turns would connect again for
every other request."""
SHARE_FROM = 12
"""From this many concurrent requests on, threads share a channel. Sharing costs CPU time with 8 threads, and saves it with 16."""


def in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function that needs much CPU time. The calling thread may block, unlike an event loop."""
    return function(*args)


def pause(ms: float) -> None:
    """Wait for a time; not at all if it is negative."""
    time.sleep(max(0.0, ms) / 1000)


def each_of(items: Items[T]) -> Items[T]:
    """The items themselves: unlike a task, a thread need not let others run."""
    return items


def notify(callback: Callable[..., object], *args: Any) -> None:
    """Call a function of the application. Raises InvalidArgument for a coroutine function, whose body would never run."""
    result = callback(*args)
    if isinstance(result, CoroutineType):
        result.close()
        raise InvalidArgument(
            "a callback of MetadataStore must not be async: use a plain function, or AsyncMetadataStore"
        )


class Channel:
    """The connections of one thread, one per endpoint. If `wake` becomes readable, a call is interrupted."""

    def __init__(self, connect: Connect, wake: int | None = None) -> None:
        self._connect = connect
        self._wake = wake
        self._links: dict[str, Link] = {}
        self.interrupted = False
        """Whether its last call has ended with an exception from outside, such as that of Ctrl-C. It may be in the middle of anything."""
        self._poller = new_poller()
        if wake is not None:
            self._poller.register(wake, zmq.POLLIN)

    def run(self, call: Call) -> tuple[Any, ...]:
        """Drive the call to its end; returns its result or raises its error."""
        self.interrupted = True
        try:
            result = self._drive(call)
        except DanubeRaftError:
            self.interrupted = False
            raise
        self.interrupted = False
        return result

    def run_pipeline(self, pipeline: Pipeline[Permits]) -> None:
        """Drive a pipeline until it has results to report."""
        self.interrupted = True
        for link in list(self._links.values()):
            if link.lost:
                self._close(link.endpoint)
        multiplexer = Multiplexer(self.prepare)
        try:
            while pipeline.is_running:
                pipeline.advance(multiplexer)
                if pipeline.is_starved:
                    pipeline.waited(multiplexer, pipeline.permits.take(pipeline.timeout_ms))
                self.exchange(multiplexer, pipeline.must_wait)
        finally:
            pipeline.cancel(multiplexer)
        self.interrupted = False

    def prepare(self, endpoint: str) -> None:
        """Open a link to an endpoint, unless there is one."""
        if endpoint not in self._links:
            self._open(endpoint)

    def exchange(self, multiplexer: Multiplexer, waits: bool) -> bool:
        """Send and receive on all links. With `waits`, first block until a link or `wake` is ready, or a call is due.

        Returns whether `wake` was readable.
        """
        woken = False
        if waits:
            poller = new_poller()
            if self._wake is not None:
                poller.register(self._wake, zmq.POLLIN)
            for endpoint, link in self._links.items():
                poller.register(
                    link.socket, zmq.POLLIN | (zmq.POLLOUT if multiplexer.queues.get(endpoint) else 0)
                )
                poller.register(link.monitor, zmq.POLLIN)
            left_ms = whole_ms(multiplexer.wake_at - now_ms())
            if poller.sockets:
                woken = self._wake in dict(poller.poll(left_ms))
            else:
                pause(left_ms)
        now = now_ms()
        for link in list(self._links.values()):
            lost = link.lost
            multiplexer.flush(link)
            if multiplexer.receive(link) and lost:
                inquiry = link.inquiry()
                self._close(link.endpoint)
                multiplexer.resume(multiplexer.park(link.endpoint), inquiry() if inquiry else "")
        multiplexer.expire(now)
        return woken

    def _drive(self, call: Call) -> tuple[Any, ...]:
        while call.result is None:
            attempt = call.next(now_ms())
            if attempt is not None:
                try:
                    taken = self._send(attempt)
                except Rejected as error:
                    raise call.unable(error) from None
                if taken:
                    call.sent(now_ms())
                else:
                    self._unreachable(attempt.endpoint, call)
            self._collect(call)
        return call.result

    def _send(self, attempt: Attempt) -> bool:
        """Send a request. Returns False if the connection is refused, or not established in time."""
        link = self._links.get(attempt.endpoint)
        if link is not None and link.send(attempt.body):
            return True
        if link is None or link.lost:
            link = self._open(attempt.endpoint)
        return link.wait_connected(attempt.connect_until) and link.send(attempt.body)

    def _open(self, endpoint: str) -> Link:
        self._close(endpoint)
        link = self._links[endpoint] = self._connect(endpoint)
        self._poller.register(link.socket, zmq.POLLIN)
        self._poller.register(link.monitor, zmq.POLLIN)
        return link

    def _close(self, endpoint: str) -> None:
        link = self._links.pop(endpoint, None)
        if link is not None:
            self._poller.unregister(link.socket)
            self._poller.unregister(link.monitor)
            link.close()

    def _collect(self, call: Call) -> None:
        """Wait for replies, at most until the call has something else to do, and pass them to the call."""
        left_ms = whole_ms(call.wait_until - now_ms())
        if not self._poller.sockets:
            # Without sockets, the poller would return at once.
            time.sleep(left_ms / 1000)
        happened = dict(self._poller.poll(left_ms))
        if self._wake in happened:
            raise call.unable(Rejected("the request was interrupted"))
        for link in list(self._links.values()):
            # Replies that arrived before the connection was lost still count.
            if link.socket in happened or link.monitor in happened:
                self._receive(link, call)
            if link.monitor in happened:
                self._unreachable(link.endpoint, call)

    def _unreachable(self, endpoint: str, call: Call) -> None:
        """Tell the call that there is no connection. If it was refused or lost, close the link."""
        link, inquiry = self._links[endpoint], None
        if link.lost:
            inquiry = link.inquiry()
            self._close(endpoint)
        call.unreachable(endpoint, now_ms(), inquiry() if inquiry else "")

    def _receive(self, link: Link, call: Call) -> None:
        while call.result is None and (body := link.receive()) is not None:
            try:
                for reply in unpack_replies(body):
                    call.receive(reply, now_ms())
            except codec.Malformed:
                # No node is at this endpoint. The attempt times out, and the next endpoint gets the request.
                continue
            if call.result is not None:
                self._links[link.endpoint] = self._links.pop(link.endpoint)

    def rest(self, kept: int) -> None:
        """Close all connections but the last ones: the newest, or those with the last results.

        With a connection to every node, a hundred threads would use up the descriptors of their process.
        """
        while len(self._links) > kept:
            self._close(next(iter(self._links)))

    def close(self) -> None:
        """Close all connections. The channel cannot be used any more."""
        while self._links:
            self._links.popitem()[1].close()


def _close_all(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


class SharedChannel:
    """A channel on which the requests of concurrent threads share frames (the leader/followers pattern).

    One of the waiting threads is the *driver*: it sends and receives for all of them until its own call ends, and then wakes a successor.
    So there is no extra thread to start or stop. The main thread never takes part, because a signal handler could block it while it drives.
    Neither do greenlets, which can be killed at any wait.
    """

    def __init__(self, connect: Connect) -> None:
        self._wake, self._bell = os.pipe()
        """A byte written to the bell ends the driver's poll."""
        self._close_pipe = finalize(self, _close_all, self._wake, self._bell)
        self._close_pipe.atexit = False
        self._channel = Channel(connect, self._wake)
        self._multiplexer = Multiplexer(self._channel.prepare)
        self._driving = threading.Lock()
        self._driver: int | None = None
        self._is_polling = False
        self._arrivals: deque[Flight] = deque()
        """Flights that the driver has yet to start."""
        self._waiters: dict[Flight, queue.SimpleQueue[None]] = {}
        """How to wake the thread of each flight that has not landed."""

    @property
    def is_driven_by_caller(self) -> bool:
        """Whether a finalizer has interrupted the driver. Its request must use another channel."""
        return self._driver == threading.get_ident()

    def run(self, call: Call) -> None:
        """Wait until the call has a result, or raise its error."""
        flight = Flight(call, self._landed)
        woken = self._waiters[flight] = queue.SimpleQueue()
        try:
            self._arrivals.append(flight)
            while flight in self._waiters:
                if self._driving.acquire(blocking=False):
                    self._drive(flight)
                else:
                    self._ring()
                    woken.get()
        finally:
            self._waiters.pop(flight, None)
            if not self._driving.locked():
                # Without a driver, the remaining threads would wait forever.
                for successor in self._waiters.copy().values():
                    successor.put(None)
                    break
        if flight.error is not None:
            raise flight.error

    def _drive(self, own: Flight) -> None:
        finished = False
        try:
            self._driver = threading.get_ident()
            while own in self._waiters:
                self._turn(own)
            finished = True
        finally:
            if not finished:
                self._reset()
            self._driver, self._is_polling = None, False
            self._driving.release()

    def _turn(self, own: Flight) -> None:
        now = now_ms()
        while self._arrivals:
            flight = self._arrivals.popleft()
            if flight in self._waiters:
                self._multiplexer.start(flight, now)
        # A thread first adds its flight and then reads the flag, so either it rings or the driver sees its flight.
        self._is_polling = True
        if self._channel.exchange(self._multiplexer, waits=not self._arrivals and own in self._waiters):
            os.read(self._wake, 4_096)
        self._is_polling = False

    def _reset(self) -> None:
        """Fail all requests after an exception in the driver, which may have left anything half done."""
        self._multiplexer = Multiplexer(self._channel.prepare)
        for flight in self._waiters.copy():
            flight.error = Uncertain(
                "the thread that was sending the request was interrupted; a write may be applied"
            )
            self._landed(flight)
        self._channel.close()

    def _ring(self) -> None:
        if self._is_polling:
            self._is_polling = False
            os.write(self._bell, b"x")

    def _landed(self, flight: Flight) -> None:
        woken = self._waiters.pop(flight, None)
        if woken is not None:
            woken.put(None)

    def close(self) -> None:
        """Close all connections. No thread may be in `run`."""
        self._channel.close()
        self._close_pipe()


class Permits:
    """A semaphore that a signal handler can use, whatever it has interrupted."""

    def __init__(self, number: int) -> None:
        self._free: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.give(number)

    def take(self, timeout_ms: float) -> bool:
        """Take a permit. Returns False if none is free in time."""
        try:
            self._free.get(timeout=max(0.0, timeout_ms) / 1000)
        except queue.Empty:
            return False
        return True

    def try_take(self) -> bool:
        """Take a permit if one is free."""
        try:
            self._free.get_nowait()
        except queue.Empty:
            return False
        return True

    def give(self, number: int = 1) -> None:
        """Return permits."""
        for _ in range(number):
            self._free.put(None)


class Closes(Protocol):
    """A watch or handle."""

    def close(self) -> None:
        """End it."""


class Pool:
    """The channels and the session of one store."""

    def __init__(self, keyring: Keyring) -> None:
        self.keyring = keyring
        self.context = open_context()
        self.session = ClientSession()
        self.owner = Owner()
        self.finding = threading.RLock()
        """Held by the request that finds out which cluster to use. A signal handler may interrupt it with another request."""
        self._open: WeakValueDictionary[int, Closes] = WeakValueDictionary()
        """The open watches and handles of the store, by id. Those that the program has dropped end by themselves."""
        self.background: Closes | None = None
        """What works for the store in the background (`background.py`). It begins when it is first needed."""
        self.beginning = threading.RLock()
        """Held by the thread that begins it."""
        self._idle: list[Channel] = []
        self._shared: list[SharedChannel] = []
        """Only the first one is used. Threads that race to open it may add others."""
        self._requests: list[None] = []
        """One for each request in flight."""
        self._busy: list[None] = []
        """One for each `hold` without a `release`."""
        self._ending = threading.Lock()
        """Taken by the thread that closes the context, and never released."""
        self._room = Permits(CHANNELS_MAX)
        self.serials = Permits(limits.SESSION_SERIALS)

    def begin_search(self, timeout_ms: float) -> bool:
        """Take `finding`, to release it later. Returns False if others hold it all that time."""
        return self.finding.acquire(timeout=max(0.0, timeout_ms) / 1000)

    def check_usable(self) -> None:
        """Raise Rejected if the store is closed, or belongs to the parent process."""
        self.owner.check_usable()

    def connect(self, endpoint: str) -> Link:
        """Open a link."""
        return Link(self.context, endpoint, self.keyring)

    def run(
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
        # First of all: in a forked process, a lock may be held by a thread that is not there.
        self.owner.check_usable()
        started = now_ms()
        is_write = needs_serial(op)
        session, serials = self.session, self.serials
        if is_write and not serials.take(timeout_ms):
            raise Overloaded(TOO_FAR_AHEAD)
        permits = 1
        try:
            self._enter(started + timeout_ms - now_ms())
            try:
                call = Call(
                    session, endpoints, op, args, started, timeout_ms, consistency, once, cluster_id,
                    is_quiet=len(self._busy) == 1 and not self._open and self.background is None,
                )  # fmt: skip
                try:
                    if len(self._requests) >= SHARE_FROM and not once and (shared := self._shared_channel()):
                        shared.run(call)
                    else:
                        self._run_alone(call, endpoints)
                finally:
                    permits = call.close()
            finally:
                self._leave()
        finally:
            if is_write:
                serials.give(permits)
        return call

    def run_pipeline(self, pipeline: Pipeline[Permits]) -> None:
        """Drive a pipeline on one channel until it has results to report."""
        self.owner.check_usable()
        self._enter(pipeline.timeout_ms)
        try:
            channel = self._take()
            try:
                channel.run_pipeline(pipeline)
            finally:
                if channel.interrupted:
                    self._renew_session()
                self._give(channel, 1)
        finally:
            self._leave()

    def _renew_session(self) -> None:
        """Use a new session for later writes, because Ctrl-C can interrupt a pipeline where it loses track of a serial.

        That serial would hold back the low-water mark permanently. Requests in flight keep their session and its permits. Python switches
        threads only at a call or a loop, so a statement that reads or assigns both attributes is atomic.
        """
        self.session, self.serials = self.session.successor(), Permits(limits.SESSION_SERIALS)

    def _shared_channel(self) -> SharedChannel | None:
        """The shared channel, if the calling thread may use it."""
        if threading.get_ident() == threading.main_thread().ident or has_greenlets():
            return None
        if not self._shared:
            try:
                self._shared.append(SharedChannel(self.connect))
            except OSError:
                return None
        return None if self._shared[0].is_driven_by_caller else self._shared[0]

    def _run_alone(self, call: Call, endpoints: Endpoints) -> None:
        channel = self._take()
        try:
            channel.run(call)
        finally:
            # A store with few requests at a time writes at the leader, whenever there is only one, and reads elsewhere.
            self._give(channel, 1 if endpoints.leader is None or len(self._busy) > FEW else 2)

    def _enter(self, timeout_ms: float) -> None:
        """Admit a request, until `_leave`. Raises Overloaded if too many others are in flight for all that time."""
        if not self._room.take(timeout_ms):
            raise Overloaded(f"{CHANNELS_MAX} requests of this store are waiting already")
        try:
            self.hold()
        except Rejected:
            self._room.give()
            raise
        self._requests.append(None)

    def _leave(self) -> None:
        self._requests.pop()
        self._room.give()
        self.release()

    def _take(self) -> Channel:
        try:
            return self._idle.pop()
        except IndexError:
            return Channel(self.connect)

    def _give(self, channel: Channel, links: int) -> None:
        if channel.interrupted:
            channel.close()
        else:
            channel.rest(links)
            self._idle.append(channel)

    def hold(self) -> None:
        """Keep the context open until `release`: the caller opens sockets in it. Raises Rejected if the store is closed."""
        self._busy.append(None)
        # If another thread closes the store now, one of the two sees what the other has done.
        if self.owner.closed:
            self.release()
            self.owner.check_usable()

    def release(self) -> None:
        """End one `hold`: its sockets are closed, or idle in the pool."""
        self._busy.pop()
        self._finish()

    def opened(self, what: Closes) -> None:
        """Record a watch or handle, so that the store closes it."""
        self._open[id(what)] = what
        if self.owner.closed:
            # Another thread closes the store, and may have missed this one.
            what.close()

    def ended(self, what: Closes) -> None:
        """Forget a watch or handle, which is closed."""
        self._open.pop(id(what), None)

    def close(self) -> None:
        """Refuse new requests, and end all watches and handles. The last request under way closes the context.

        In a forked process this does nothing: everything belongs to the parent.
        """
        if self.owner.forked:
            return
        self.owner.closed = True
        # Other threads may close them, too. So this takes all at once.
        for held in self._open.valuerefs():
            if (what := held()) is not None:
                what.close()
        self._finish()

    def _finish(self) -> None:
        if self.owner.closed and not self._busy and self._ending.acquire(blocking=False):
            while self._idle:
                self._idle.pop().close()
            while self._shared:
                self._shared.pop().close()
            # Ctrl-C may have interrupted a request that opened or closed a socket. `term` would wait for that for ever.
            self.context.destroy()

"""The connections of one thread of the synchronous client, and the blocking counterparts of the asyncio helpers.

A ZeroMQ socket must not be used by two threads at the same time. A thread therefore normally takes a whole channel from
the pool (`pool.py`), sends and waits on it, and returns it. This is the fastest path, because there is no background
thread and no reply is passed between threads.

A channel can be reused after any request, because late replies are recognised by their request ID and dropped.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Iterable
from types import CoroutineType
from typing import Any, TypeAlias, TypeVar

import zmq

from danube_raft.client.core.call import Attempt, Call
from danube_raft.client.core.link import Connect, Link, now_ms, whole_ms
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.poller import new_poller
from danube_raft.errors import DanubeRaftError, InvalidArgument, Rejected
from danube_raft.wire import codec
from danube_raft.wire.client import unpack_replies

T = TypeVar("T")
Items: TypeAlias = Iterable[T]


def in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function that needs much CPU time. The calling thread may block, unlike an event loop."""
    return function(*args)


def pause(ms: float) -> None:
    """Sleep for `ms` milliseconds. A negative duration does not wait."""
    time.sleep(max(0.0, ms) / 1000)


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
        """Whether the last call was interrupted by an external exception such as Ctrl-C, leaving an unknown state."""
        self._poller = new_poller()
        if wake is not None:
            self._poller.register(wake, zmq.POLLIN)

    def run(self, call: Call) -> tuple[Any, ...]:
        """Drive the call to completion, and return its result or raise its error."""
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
        """Report an unreachable endpoint to the call. If the connection was refused or lost, close the link."""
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
        """Close all but `kept` connections, keeping those that were opened or returned a result most recently.

        With a connection to every node, a hundred threads would exhaust the process's file descriptors.
        """
        while len(self._links) > kept:
            self._close(next(iter(self._links)))

    def close(self) -> None:
        """Close all connections. The channel cannot be used any more."""
        while self._links:
            self._links.popitem()[1].close()


class Permits:
    """A semaphore that is safe to use from a signal handler."""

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

"""The connections of one thread of the synchronous client, and the blocking counterparts of the asyncio helpers.

A ZeroMQ socket must not be used by two threads at the same time. A thread therefore normally takes a whole channel from
the pool (`pool.py`), sends and waits on it, and returns it. This is the fastest path, because there is no background
thread and no reply is passed between threads.

A channel can be reused after any request, because late replies are recognised by their request ID and dropped. After
an interrupt, the state of its links is unknown, so its next user closes them first.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from types import CoroutineType
from typing import Any, TypeAlias, TypeVar

import zmq

from danube_raft.client.core.call import Attempt, Call
from danube_raft.client.core.claim_lock import ClaimLock
from danube_raft.client.core.link import Connector, Link, now_ms, whole_ms
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.poller import new_poller
from danube_raft.client.core.shield import run_shielded
from danube_raft.client.sync.permits import WritePermits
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
    """Call a function of the application.

    Raises InvalidArgument for a coroutine function, whose body would never run.
    """
    result = callback(*args)
    if isinstance(result, CoroutineType):
        result.close()
        raise InvalidArgument(
            "a callback of MetadataStore must not be async: use a plain function, or AsyncMetadataStore"
        )


class Channel:
    """The connections of one thread, one per endpoint. If `wake` becomes readable, a call is interrupted."""

    def __init__(self, connector: Connector, wake: int | None = None) -> None:
        self.lock = ClaimLock()
        """Held by the thread that uses the channel."""
        self._connector = connector
        self._wake = wake
        self._is_dirty = False
        """Set during a call, and still set if an interrupt has ended the call."""
        self._set_links({})

    def run(self, call: Call, links_kept: int = 1) -> None:
        """Drive the call to completion, or raise its error. Afterwards, at most `links_kept` connections stay open."""
        self._begin_use()
        try:
            self._drive(call)
        except DanubeRaftError:
            self._end_use(links_kept)
            raise
        self._end_use(links_kept)

    def run_pipeline(self, pipeline: Pipeline[WritePermits]) -> None:
        """Drive a pipeline until it has results to report."""
        self._begin_use()
        for link in list(self._links.values()):
            if link.lost:
                self._close(link.endpoint)
        multiplexer = Multiplexer(self.prepare)
        while pipeline.is_running:
            pipeline.advance(multiplexer)
            if pipeline.is_starved:
                pipeline.waited(multiplexer, pipeline.permits.take(pipeline.timeout_ms))
            self.exchange(multiplexer, pipeline.must_wait)
        self._end_use(1)

    def _begin_use(self) -> None:
        if self._is_dirty:
            self.close()
        self._is_dirty = True

    def _end_use(self, links_kept: int) -> None:
        """Keep the connections that were opened or returned a result most recently.

        With a connection to every node, a hundred threads would exhaust the process's file descriptors.
        """
        while len(self._links) > links_kept:
            self._close(next(iter(self._links)))
        self._is_dirty = False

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
                poller.register(link.socket, zmq.POLLIN | (zmq.POLLOUT if multiplexer.queues.get(endpoint) else 0))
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
                multiplexer.resume(multiplexer.park(link.endpoint), run_shielded(inquiry) if inquiry else "")
        multiplexer.expire(now)
        return woken

    def _drive(self, call: Call) -> None:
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
        link = self._connector(endpoint)
        self._set_links({**self._links, endpoint: link})
        return link

    def _close(self, endpoint: str) -> None:
        link = self._links.get(endpoint)
        if link is not None:
            self._set_links({name: each for name, each in self._links.items() if each is not link})
            link.close()

    def _set_links(self, links: dict[str, Link]) -> None:
        poller = new_poller()
        if self._wake is not None:
            poller.register(self._wake, zmq.POLLIN)
        for link in links.values():
            poller.register(link.socket, zmq.POLLIN)
            poller.register(link.monitor, zmq.POLLIN)
        self._links, self._poller = links, poller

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
                self._receive(link, call, link.socket in happened)
            if link.monitor in happened:
                self._unreachable(link.endpoint, call)

    def _unreachable(self, endpoint: str, call: Call) -> None:
        """Report an unreachable endpoint to the call. If the connection was refused or lost, close the link."""
        link, inquiry = self._links[endpoint], None
        if link.lost:
            inquiry = link.inquiry()
            self._close(endpoint)
        call.unreachable(endpoint, now_ms(), run_shielded(inquiry) if inquiry else "")

    def _receive(self, link: Link, call: Call, is_readable: bool) -> None:
        while call.result is None and (body := link.receive(is_readable)) is not None:
            is_readable = False
            try:
                for reply in unpack_replies(body):
                    call.receive(reply, now_ms())
            except codec.Malformed:
                # No node is at this endpoint. The attempt times out, and the next endpoint gets the request.
                continue
            if call.result is not None:
                self._links[link.endpoint] = self._links.pop(link.endpoint)

    def close(self) -> None:
        """Close all connections. A later call opens new ones."""
        self._set_links({})
        self._connector.close_links()

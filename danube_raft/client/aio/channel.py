"""The connections of the asynchronous store: one per endpoint, shared by all requests.

Requests that are made in the same event-loop iteration share frames. `multiplexer.py` drives their calls from the
callbacks of the loop, and a task wakes only once, for the outcome. If a task is cancelled, its request leaves the
queue, and a late reply is dropped.

The descriptors of a link are edge-triggered, so its state is read after each send and receive (`_LinkPoller.poll`).

The event loop refers to the channel for as long as a connection is open. The channel must not refer to its pool
(`pool.py`), or an unclosed client would never be garbage-collected.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterable, Callable, Iterable
from functools import cached_property, partial
from typing import Any, TypeAlias, TypeVar

import zmq

from danube_raft.client.aio.timer import Timer
from danube_raft.client.aio.watch_connection import WatchConnections
from danube_raft.client.core.keyring import UNKNOWN_FAILURE, HandshakeFailure, Keyring
from danube_raft.client.core.link import Link, now_ms, open_context
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.core.pending_call import PendingCall
from danube_raft.client.runtime.executor import run_blocking

T = TypeVar("T")
AsyncItems: TypeAlias = Iterable[T] | AsyncIterable[T]

EARLY_FLUSH_QUEUE_LENGTH = 128
"""This many queued requests are sent before the event-loop iteration ends, so that the node can start on them."""
POLL_INTERVAL_MS = 50
"""While calls are timed, the links are polled at least this often, unless the application blocks the event loop."""
_POLLIN_OR_OUT = int(zmq.POLLIN | zmq.POLLOUT)


async def run_in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function that needs much CPU time, without blocking the event loop."""
    return await run_blocking(asyncio.get_running_loop(), function, *args)


async def sleep_ms(ms: float) -> None:
    """Sleep for `ms` milliseconds. A negative duration does not wait."""
    await asyncio.sleep(ms / 1000)


def resolve_future(future: asyncio.Future[None], _cause: object = None) -> None:
    """Set the result of a future that several timers and descriptors may set."""
    if not future.done():
        future.set_result(None)


class _LinkPoller:
    """Connects one link with the event loop.

    Calls `on_polled` after each poll, and `on_lost` when the link is refused or lost.
    """

    def __init__(
        self,
        link: Link,
        loop: asyncio.AbstractEventLoop,
        multiplexer: Multiplexer,
        on_polled: Callable[[], None],
        on_lost: Callable[[Link], None],
    ) -> None:
        self.link = link
        self.is_drained = True
        """Whether the last poll has read all replies that had arrived."""
        self._loop = loop
        self._multiplexer = multiplexer
        self._on_polled = on_polled
        self._on_lost = on_lost
        self._is_poll_scheduled = False
        self._closed = False
        self._file_descriptors = link.descriptors()
        for descriptor in self._file_descriptors:
            loop.add_reader(descriptor, self.poll)

    def close(self) -> None:
        """Close the connection. There are no callbacks after this."""
        self._closed = True
        for descriptor in self._file_descriptors:
            self._loop.remove_reader(descriptor)
        self.link.close()

    def schedule_poll(self) -> None:
        """Schedule `poll` to run after the tasks that are ready."""
        if not self._is_poll_scheduled:
            self._is_poll_scheduled = True
            self._loop.call_soon(self.poll)

    def flush(self) -> None:
        """Send the queued requests.

        A poll must be scheduled, because sending may consume an event of the descriptor.
        """
        assert self._is_poll_scheduled
        self._multiplexer.flush(self.link)

    def poll(self) -> None:
        """Send and receive."""
        self._is_poll_scheduled = False
        if self._closed:
            return

        link = self.link
        multiplexer = self._multiplexer
        # Read this first, so that the replies that arrived before the loss are still received.
        is_lost = link.is_lost
        multiplexer.flush(link)
        self.is_drained = multiplexer.receive(link)

        if self.is_drained and is_lost:
            self._on_lost(link)
        elif not self.is_drained or self._can_send():
            # Otherwise the reads above have re-armed both descriptors.
            self.schedule_poll()
        self._on_polled()

    def _can_send(self) -> bool:
        return not self._closed and self._multiplexer.has_unsent(self.link.name) and self.link.is_ready(_POLLIN_OR_OUT)


class AsyncChannel:
    """The connections of one client, and the timer of their calls."""

    def __init__(self, keyring: Keyring) -> None:
        self.keyring = keyring
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the client, or None before its first use."""
        self.multiplexer = Multiplexer(self._ensure_link)
        self.context = open_context()
        self.watch_connections: dict[bool, WatchConnections] = {}
        """By `WatchOptions.is_for_lock`."""
        self.timed_call_count = 0
        """The calls in flight whose latency is measured. See `record_arrival`."""
        self._drained_at = now_ms()
        """When the timer last read all replies on all links. A reply that is read later has also arrived later."""
        self._link_pollers: dict[str, _LinkPoller] = {}
        self._zmq_shutdown_future: asyncio.Future[None] | None = None

    def connect(self, link_name: str) -> Link:
        """Open a link, which the caller must close."""
        return Link(self.context, link_name, self.keyring)

    def start(self, pending_call: PendingCall, in_flight_count: int) -> None:
        """Queue the first attempt of a call. `in_flight_count` includes it.

        A read is sent at once if half of the requests in flight are queued, so that the nodes confirm one half while
        the application prepares the other. A write is not, because further writes could share its fsync.
        """
        self.multiplexer.start(pending_call, now_ms())
        if pending_call.queue is None:
            self.set_timer()
            return

        queue_length = len(pending_call.queue)
        is_half_queued = queue_length == (in_flight_count + 1) // 2
        if queue_length == EARLY_FLUSH_QUEUE_LENGTH or (is_half_queued and pending_call.call.is_read):
            self._link_pollers[pending_call.link_name].flush()

    def record_arrival(self, completion: asyncio.Future[float], _pending_call: PendingCall) -> None:
        """Complete a call's future with the latest time at which a timed call's reply counts as having arrived.

        A reply waits in its socket while the application blocks the event loop. It may have arrived at any time since
        the links were drained, so only the time until the next poll was due counts against the node.
        """
        if not completion.done():
            completion.set_result(self._drained_at + POLL_INTERVAL_MS)

    def _ensure_link(self, link_name: str, min_active_at: float) -> bool:
        """Schedule a poll of a link. Returns whether a new link had to be opened."""
        old_poller = self._link_pollers.get(link_name)
        if old_poller is not None and not old_poller.link.needs_replacement(min_active_at):
            old_poller.schedule_poll()
            return False

        assert self.loop is not None
        poller = _LinkPoller(self.connect(link_name), self.loop, self.multiplexer, self.set_timer, self._on_link_lost)
        self._link_pollers[link_name] = poller
        if old_poller is not None:
            old_poller.close()
        poller.schedule_poll()
        return True

    @cached_property
    def _timer(self) -> Timer:
        assert self.loop is not None
        return Timer(self.loop)

    def set_timer(self) -> None:
        """Set the store's only timer, unless it already fires early enough."""
        wake_at = self.multiplexer.wake_at
        if self.timed_call_count:
            wake_at = min(wake_at, now_ms() + POLL_INTERVAL_MS)
        self._timer.set(wake_at, self._on_timer)

    def _on_timer(self) -> None:
        now = now_ms()
        for poller in list(self._link_pollers.values()):
            poller.poll()
        if all(poller.is_drained for poller in self._link_pollers.values()):
            self._drained_at = now
        self.multiplexer.expire(now)

        # The polls have set the timer for calls that have since expired.
        self._timer.cancel()
        self.set_timer()

    def _on_link_lost(self, link: Link) -> None:
        assert self.loop is not None
        diagnose_handshake = link.prepare_diagnosis()
        self._link_pollers.pop(link.name).close()
        parked_calls = self.multiplexer.park(link.name)
        if diagnose_handshake is None or not parked_calls:
            self.multiplexer.resume(parked_calls)
        else:
            run_blocking(self.loop, diagnose_handshake).add_done_callback(
                partial(self._on_handshake_diagnosed, parked_calls)
            )

    def _on_handshake_diagnosed(
        self, parked_calls: list[PendingCall], diagnosis: asyncio.Future[HandshakeFailure]
    ) -> None:
        failure = UNKNOWN_FAILURE
        try:
            failure = diagnosis.result()
        finally:
            self.multiplexer.resume(parked_calls, failure)
            self.set_timer()

    def close(self) -> asyncio.Future[None]:
        """Fail the calls in flight and close the connections. The result is done once ZeroMQ's threads have exited."""
        self.multiplexer.abort("the store is closed")
        for connections in self.watch_connections.values():
            connections.close()
        self._timer.cancel()
        while self._link_pollers:
            _, poller = self._link_pollers.popitem()
            poller.close()
        if self._zmq_shutdown_future is None:
            self._zmq_shutdown_future = self._terminate_zmq_context()
        return self._zmq_shutdown_future

    def _terminate_zmq_context(self) -> asyncio.Future[None]:
        assert self.loop is not None
        try:
            # This blocks until the last messages of the watches are sent.
            return run_blocking(self.loop, self.context.term)
        except (OSError, RuntimeError):
            # Python has no descriptor to import its executor, or the main thread has exited.
            self.context.term()
            shutdown_future = self.loop.create_future()
            shutdown_future.set_result(None)
            return shutdown_future

    def abandon(self) -> bool:
        """Close the channel without waiting, from any thread. Returns False if it was closed already."""
        if self._zmq_shutdown_future is not None:
            return False
        if self.loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(self.close)
                return True
        self.context.destroy()
        return True

"""The session, permits and open handles of one asynchronous client.

The client belongs to the event loop that first used it, as its timers and futures do.

At most MAX_WRITE_PERMITS writes, MAX_LOCK_REQUESTS lock requests and MAX_OTHER_REQUESTS other requests are in flight,
and fewer in an overload (`window.py`). Lease renewals and confirmations each have that last limit for themselves.
Further requests wait for a permit, as does a write that is too far ahead of the oldest write in flight.

The client, its watches and its handles refer to the pool, and the event loop refers only to the pool's channel. The
pool is therefore garbage-collected as soon as the application cannot send another request, and then closes the channel.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.aio.channel import AsyncChannel, resolve_future, sleep_ms
from danube_raft.client.aio.permits import AsyncPermits
from danube_raft.client.aio.subscriber import Subscriber, finish_calls
from danube_raft.client.aio.watch_connection import WatchConnections
from danube_raft.client.aio.watch_start import WriteBarrier
from danube_raft.client.aio.window import LIGHT_LOAD, Window
from danube_raft.client.core.call import SERIAL_WINDOW_FULL_MESSAGE, Call
from danube_raft.client.core.callback import get_callback_runner
from danube_raft.client.core.callback_gate import CallbackGate
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import ForkGuard, now_ms
from danube_raft.client.core.operation import estimate_size
from danube_raft.client.core.operation_traits import RENEWAL_OPS
from danube_raft.client.core.pending_call import PendingCall
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.session import ClientSession
from danube_raft.errors import NoConnection, Overloaded, Rejected
from danube_raft.wire import limits
from danube_raft.wire.client import needs_deduplication_serial
from danube_raft.wire.codec import WireArray

MAX_WRITE_PERMITS = 1_024
"""Permits for writes in flight."""
BYTES_PER_WRITE_PERMIT = 4_096
MAX_PERMITS_PER_WRITE = 4
"""A write takes one more permit for each BYTES_PER_WRITE_PERMIT, up to MAX_PERMITS_PER_WRITE in all. Otherwise a
thousand large writes would wait in the node until their attempts time out and are retried."""
MAX_OTHER_REQUESTS = 1_024
"""Reads and other requests in flight at the same time."""
MAX_LOCK_REQUESTS = 16_384
"""Lock requests in flight at the same time. The separate limit keeps long waits from blocking lease renewals."""


class AsyncCloseable(Protocol):
    """A watch or handle."""

    async def aclose(self) -> None:
        """Close the watch or handle."""


class AsyncPool:
    """The connections and the session of one asynchronous store."""

    def __init__(self, keyring: Keyring, endpoints: Endpoints) -> None:
        self.endpoints = endpoints
        self.callback_gate = CallbackGate()
        self.channel = AsyncChannel(keyring)
        self.session = ClientSession()
        self.owner = ForkGuard(self)
        self._discovery_lock = asyncio.Lock()
        """Held by the request that performs cluster discovery."""
        self._event_loop_binding_lock = threading.Lock()
        """Held while a thread binds the client to its event loop."""
        self._open_handles: WeakSet[AsyncCloseable] = WeakSet()
        """The client's open watches and handles. An unreferenced watch is closed when it is garbage-collected."""
        self.pending_lock_close_callbacks: set[Callable[[], Awaitable[None]]] = set()
        """The `aclose` methods of locks that the store still waits for."""
        self.revoke_tasks: dict[asyncio.Task[None], None] = {}
        """The tasks that revoke lost leases, in the order of their start. Closing the store cancels them."""
        self.busy_subscribers: set[Subscriber[Any]] = set()
        self._in_flight_count = 0
        """The number of requests and pipelines in flight."""
        self._requests_drained_future: asyncio.Future[None] | None = None
        self.preparing_write_count = 0
        """The writes in `prepare_write`, which a new write must not overtake."""
        self._preparation_permits = AsyncPermits(sys.maxsize)
        """A write takes all of them while it prepares, and one to wait for the preparation of an earlier write."""
        self.write_barrier = WriteBarrier()
        self._write_permits = Window(MAX_WRITE_PERMITS)
        self.serial_permits = AsyncPermits(limits.SESSION_SERIAL_WINDOW)
        self._permits_by_op = {
            "lock": Window(MAX_LOCK_REQUESTS, MAX_LOCK_REQUESTS),
            **{op: Window(MAX_OTHER_REQUESTS, MAX_OTHER_REQUESTS) for op in RENEWAL_OPS},
        }
        """Renewals pile up while the disks are stalled, which is when leases depend on their confirmations."""
        self._other_request_permits = Window(MAX_OTHER_REQUESTS)

    async def run_discovery(self, discover: Callable[[], Awaitable[None]], timeout_ms: float) -> bool:
        """Run `discover` while no other task does. Returns False if the wait for another task times out."""
        try:
            with CancelScope(timeout_ms / 1000 if self._discovery_lock.locked() else None):
                await self._discovery_lock.acquire()
        except TimeoutError:
            return False
        try:
            await discover()
        finally:
            self._discovery_lock.release()
        return True

    async def prepare_write(self, prepare: Callable[[], Awaitable[None]], timeout_ms: float) -> None:
        """Run `prepare`, or wait for an earlier write that is running it. Writes continue in the order of arrival."""
        self.check_usable()
        permits = self._preparation_permits

        self.preparing_write_count += 1
        try:
            if permits.try_acquire(sys.maxsize):
                try:
                    await prepare()
                finally:
                    permits.release(sys.maxsize)
            elif await permits.acquire(timeout_ms):
                permits.release()
            else:
                raise NoConnection("timed out behind an earlier write's query of the cluster; the request was not sent")
        finally:
            self.preparing_write_count -= 1

    def reopen_after_fork(self) -> None:
        """See `ForkGuard`."""
        inherited_channel = self.channel
        self.channel = AsyncChannel(inherited_channel.keyring)
        self.session = ClientSession()
        inherited_channel.abandon()

    def get_watch_connections(self, *, is_for_lock: bool = False) -> WatchConnections:
        """Return the connections of the locks' watches, or of all others. The client must be bound to its loop."""
        channel = self.channel
        assert channel.loop is not None
        if is_for_lock not in channel.watch_connections:
            connections = WatchConnections(channel.loop, channel.connect, self.session, self.endpoints)
            channel.watch_connections[is_for_lock] = connections
        return channel.watch_connections[is_for_lock]

    def check_usable(self) -> asyncio.AbstractEventLoop:
        """The running loop. Raises Rejected if the store is closed or belongs to another loop."""
        if self.owner.closed:
            self.owner.check_usable()
        return self.check_loop()

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """The running loop. Raises Rejected if the store belongs to another loop, or to the parent process."""
        self.owner.check_process()
        loop = asyncio.get_running_loop()
        channel = self.channel
        if channel.loop is None:
            with self._event_loop_binding_lock:
                channel.loop = channel.loop or loop
        if loop is not channel.loop:
            raise Rejected("the store belongs to the event loop that first used it: open a new store in this loop")
        return loop

    async def run(  # noqa: PLR0915 -- an extracted step would add a call to every request
        self,
        endpoints: Endpoints,
        op: str,
        args: WireArray,
        timeout_ms: int,
        consistency: str | None = None,
        single_attempt: bool = False,
        cluster_id: int = 0,
    ) -> Call:
        """Send a request, and return its completed call. Raises the error of a failed request."""
        started_at = now_ms()
        loop = self.check_usable()
        is_write = needs_deduplication_serial(op) and not single_attempt

        if is_write:
            if self.write_barrier.is_closed and op not in RENEWAL_OPS:
                await self.write_barrier.wait(timeout_ms)
            window = self._write_permits
            extra_count = estimate_size(args) // BYTES_PER_WRITE_PERMIT
            # A small write saves the call of `min`.
            permit_count = min(1 + extra_count, MAX_PERMITS_PER_WRITE) if extra_count else 1
        else:
            window = self._permits_by_op.get(op, self._other_request_permits)
            permit_count = 1
        if not window.try_acquire(permit_count) and not await window.acquire_in_time(timeout_ms, permit_count):
            raise Overloaded(f"{op} was not sent within {timeout_ms} ms: this client has too many requests in flight")

        load = window.load
        can_window_change = load >= LIGHT_LOAD or window.limit < window.max_limit
        # A long poll or a wait for a lock says nothing about the node's latency.
        is_timed = can_window_change and not single_attempt and op != "lock"

        freed_serial_count = 0
        try:
            if is_write:
                if not self.serial_permits.try_acquire():
                    remaining_ms = started_at + timeout_ms - now_ms()
                    if not await self.serial_permits.acquire(remaining_ms):
                        raise Overloaded(SERIAL_WINDOW_FULL_MESSAGE)
                # The permit is returned if no call is created. Otherwise, `Call.close` determines the count.
                freed_serial_count = 1
            # The store may have been closed during the wait for a permit.
            if self.owner.closed:
                self.check_usable()

            is_client_idle = not self._in_flight_count and not self._open_handles
            call = Call(
                self.session,
                endpoints,
                op,
                args,
                started_at,
                timeout_ms,
                consistency,
                single_attempt,
                cluster_id,
                is_client_idle,
            )
            completion: asyncio.Future[float] = loop.create_future()
            pending_call = PendingCall(call, partial(self.channel.record_arrival, completion))

            self._in_flight_count += 1
            if is_timed:
                self.channel.timed_call_count += 1
            try:
                self.channel.start(pending_call, self._in_flight_count)
                latest_arrival_at = await completion
                sent_at = call.first_sent_at if is_timed else None
                if sent_at is not None:
                    now = now_ms()
                    arrived_at = now if now < latest_arrival_at else latest_arrival_at  # `min` is slower
                    window.adapt(load, sent_at, arrived_at, timeout_ms, has_failed=pending_call.error is not None)
            finally:
                if is_timed:
                    self.channel.timed_call_count -= 1
                self.channel.multiplexer.cancel(pending_call)
                freed_serial_count = call.close()
                self._decrement_in_flight()
        finally:
            if freed_serial_count:
                self.serial_permits.release(freed_serial_count)
            window.release(permit_count)

        if pending_call.error is not None:
            get_callback_runner().annotate_error(pending_call.error, started_at)
            try:
                raise pending_call.error.with_traceback(None)
            finally:
                # This frame and the earlier traceback refer to the error. That cycle would keep a dropped client open.
                del pending_call, call
        return call

    async def run_pipeline(self, pipeline: Pipeline[AsyncPermits]) -> None:
        """Drive a pipeline until it has results to report."""
        loop = self.check_usable()
        multiplexer = self.channel.multiplexer
        if self.write_barrier.is_closed:
            await self.write_barrier.wait(pipeline.timeout_ms)

        self._in_flight_count += 1
        try:
            while pipeline.is_running:
                pipeline.advance(multiplexer)
                if pipeline.is_waiting_for_permit:
                    has_permit = await pipeline.permits.acquire(pipeline.timeout_ms)
                    pipeline.resume_after_permit_wait(multiplexer, has_permit)
                self.channel.set_timer()

                if pipeline.must_wait_for_reply:
                    completion: asyncio.Future[None] = loop.create_future()
                    pipeline.wake = partial(resolve_future, completion)
                    await completion
                else:
                    await sleep_ms(0)
        finally:
            pipeline.cancel(multiplexer)
            self._decrement_in_flight()

    def _decrement_in_flight(self) -> None:
        self._in_flight_count -= 1
        if self._requests_drained_future is not None and not self._in_flight_count:
            resolve_future(self._requests_drained_future)

    def register(self, handle: AsyncCloseable) -> None:
        """Record a watch or handle, so that the store closes it."""
        self._open_handles.add(handle)

    def unregister(self, handle: AsyncCloseable) -> None:
        """Forget a watch or handle, which is closed."""
        self._open_handles.discard(handle)

    async def aclose(self) -> None:
        """Reject new requests, close all watches and handles, wait for the requests in flight, and release everything.

        In a forked process this does nothing, because all resources belong to the parent process.
        """
        if self.owner.is_forked:
            return
        loop = self.check_loop()

        try:
            # Leaving a lock's queue and finishing callbacks need requests, so do both before new requests are rejected.
            await asyncio.gather(*[aclose() for aclose in self.pending_lock_close_callbacks])
            if self.busy_subscribers:
                await finish_calls(self.busy_subscribers)
        except asyncio.CancelledError:
            await self._release_resources(loop, should_drain=False)
            raise
        finally:
            self.owner.closed = True

        await self._release_resources(loop, should_drain=True)
        if self.busy_subscribers:
            # The listeners of mirrors that were still open have received LOST.
            await finish_calls(self.busy_subscribers)

    async def _release_resources(self, loop: asyncio.AbstractEventLoop, should_drain: bool) -> None:
        self.owner.closed = True
        close_callbacks = [handle.aclose for handle in self._open_handles]
        for aclose in [*close_callbacks, *self.pending_lock_close_callbacks]:
            await aclose()

        try:
            for task in self.revoke_tasks:
                task.cancel()
            if self.revoke_tasks:
                await asyncio.wait(self.revoke_tasks)
            while should_drain and self._in_flight_count:
                if self._requests_drained_future is None or self._requests_drained_future.done():
                    self._requests_drained_future = loop.create_future()
                await asyncio.shield(self._requests_drained_future)
        finally:
            zmq_shutdown_future = self.channel.close()
        await asyncio.shield(zmq_shutdown_future)

    def __del__(self) -> None:
        # `__init__` may have failed before it created the channel.
        if hasattr(self, "owner") and not self.owner.is_forked and self.channel.abandon():
            warnings.warn(
                "unclosed AsyncMetadataStore: use `async with`, or call `aclose`",
                ResourceWarning,
                stacklevel=2,
            )

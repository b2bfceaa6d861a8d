"""The session, permits and open handles of one asynchronous client.

The client belongs to the event loop that first used it, as its timers and futures do.

At most WRITES_MAX writes, LOCKS_MAX lock requests and OTHERS_MAX other requests are in flight. Further requests wait
for a permit until their deadline, as does a write that is too far ahead of the oldest write in flight (see
`ClientSession`).

The client, its watches and its handles refer to the pool, and the event loop refers only to the pool's channel. The
pool is therefore garbage-collected as soon as the application cannot send another request, and then closes the channel.
"""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet

from danube_raft.client.aio.channel import AsyncChannel, pause, set_once
from danube_raft.client.aio.permits import AsyncPermits
from danube_raft.client.core.call import TOO_FAR_AHEAD, Call
from danube_raft.client.core.callback import callbacks
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Link, Owner, now_ms
from danube_raft.client.core.multiplexer import Flight
from danube_raft.client.core.operation import size_of
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.session import ClientSession
from danube_raft.errors import Overloaded, Rejected
from danube_raft.wire import limits
from danube_raft.wire.client import needs_serial

WRITES_MAX = 1_024
"""Permits for writes in flight."""
PERMIT_BYTES = 4_096
PERMITS_MAX = 4
"""A write takes one more permit for each PERMIT_BYTES, up to PERMITS_MAX in all. With a thousand large writes in flight, they would wait
in the node until their attempts time out and are retried."""
OTHERS_MAX = 1_024
"""Reads and other requests in flight at the same time."""
LOCKS_MAX = 16_384
"""Lock requests in flight at the same time. The separate limit keeps long waits from blocking lease renewals."""


def _wake(landed: asyncio.Future[None], _: Flight) -> None:
    if not landed.done():
        landed.set_result(None)


class AsyncCloses(Protocol):
    """A watch or handle."""

    async def aclose(self) -> None:
        """Close the watch or handle."""


class AsyncPool:
    """The connections and the session of one asynchronous store."""

    def __init__(self, keyring: Keyring) -> None:
        self.channel = AsyncChannel(keyring)
        self.session = ClientSession()
        self.owner = Owner()
        self._discovery = asyncio.Lock()
        """Held by the request that performs cluster discovery."""
        self._choosing = threading.Lock()
        """Held while a thread binds the client to its event loop."""
        self._open: WeakSet[AsyncCloses] = WeakSet()
        """The client's open watches and handles. An unreferenced watch is closed when it is garbage-collected."""
        self.queued: set[Callable[[], Awaitable[None]]] = set()
        """The `aclose` methods of locks that the store still waits for."""
        self.revoking: dict[asyncio.Task[None], None] = {}
        """The tasks that revoke lost leases, in the order of their start. Closing the store cancels them."""
        self._active = 0
        """The number of requests and pipelines in flight."""
        self._idle: asyncio.Future[None] | None = None
        self._writes = AsyncPermits(WRITES_MAX)
        self.serials = AsyncPermits(limits.SESSION_SERIALS)
        self._locks = AsyncPermits(LOCKS_MAX)
        self._others = AsyncPermits(OTHERS_MAX)

    async def run_discovery(self, discover: Callable[[], Awaitable[None]], timeout_ms: float) -> bool:
        """Run `discover` while no other task does. Returns False if the wait for another task times out."""
        try:
            async with asyncio.timeout(timeout_ms / 1000 if self._discovery.locked() else None):
                await self._discovery.acquire()
        except TimeoutError:
            return False
        try:
            await discover()
        finally:
            self._discovery.release()
        return True

    def connect(self, endpoint: str) -> Link:
        """Open a link."""
        return self.channel.connect(endpoint)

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
        channel = self.channel
        if channel.loop is None:
            with self._choosing:
                channel.loop = channel.loop or loop
        if loop is not channel.loop:
            raise Rejected("the store belongs to the event loop that first used it: open a new store in this loop")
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
            raise Overloaded(f"{op} was not sent within {timeout_ms} ms: this client has too many requests in flight")
        permits = 0
        try:
            if is_write:
                if not self.serials.try_take() and not await self.serials.take(started + timeout_ms - now_ms()):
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
                self.channel.start(flight)
                await landed
            finally:
                self.channel.multiplexer.cancel(flight)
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
        loop, multiplexer = self.check_usable(), self.channel.multiplexer
        self._active += 1
        try:
            while pipeline.is_running:
                pipeline.advance(multiplexer)
                if pipeline.is_starved:
                    pipeline.waited(multiplexer, await pipeline.permits.take(pipeline.timeout_ms))
                self.channel.set_timer()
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
            termination = self.channel.close()
        await asyncio.shield(termination)

    def __del__(self) -> None:
        # `__init__` may have failed before it created the channel.
        if hasattr(self, "owner") and not self.owner.forked and self.channel.abandon():
            warnings.warn(
                "unclosed AsyncMetadataStore: use `async with`, or call `aclose`",
                ResourceWarning,
                stacklevel=2,
            )

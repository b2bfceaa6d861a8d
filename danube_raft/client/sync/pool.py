"""The channel pool of the synchronous client, which decides which thread may use which connections.

Each request normally takes a whole `Channel`, preferably the most recently used one. Under high concurrency, requests
use one `SharedChannel` instead.

A signal handler or finalizer may interrupt a request anywhere, and send a request of its own or raise an exception. The
pool therefore has no lock that such a request would wait for, and everything that a request takes belongs to its claim
(`runtime/claim.py`). The `finally` blocks here release resources early, but correctness does not depend on them.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Protocol

from danube_raft.client.core.call import SERIAL_WINDOW_FULL_MESSAGE, Call
from danube_raft.client.core.callback_gate import CallbackGate
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Connector, ForkGuard, now_ms, open_context
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.session import ClientSession
from danube_raft.client.runtime.claim import Claim, run_claimed
from danube_raft.client.runtime.claim_lock import ClaimLock, WaitQueue
from danube_raft.client.runtime.poller import has_greenlets
from danube_raft.client.runtime.shield import run_shielded, run_with_cleanup_on_error
from danube_raft.client.sync.channel import Channel
from danube_raft.client.sync.permits import ClaimSemaphore, WritePermits
from danube_raft.client.sync.pool_finalizer import PoolFinalizer
from danube_raft.client.sync.shared_channel import SharedChannel
from danube_raft.errors import DanubeRaftError, Overloaded
from danube_raft.wire.client import needs_deduplication_serial
from danube_raft.wire.codec import WireArray

MAX_CHANNELS = 128
"""Requests of one store at the same time. More threads wait for a channel."""
MAX_TWO_LINK_CONCURRENCY = 8
"""Up to this many concurrent requests, each channel keeps two connections. Otherwise threads that alternate on a
channel would reconnect for every other request."""
SHARED_CHANNEL_CONCURRENCY_MIN = 12
"""From this many concurrent requests on, threads share a channel.

Sharing costs CPU time with 8 threads, and saves it with 16.
"""


class Closeable(Protocol):
    """A watch, or the background thread."""

    def close(self) -> None:
        """Close it. Idempotent and thread-safe."""


class Background(Closeable, Protocol):
    """The background thread."""

    @property
    def has_handles(self) -> bool:
        """Whether a mirror, lock or other handle is following changes."""

    def finish_callbacks(self) -> None:
        """Wait for the callbacks, which may still send requests."""


class Pool:
    """The channels and the session of one store."""

    preparing_write_count = 0
    """See `prepare_write`."""

    def __init__(self, keyring: Keyring, endpoints: Endpoints) -> None:
        self.keyring = keyring
        self.endpoints = endpoints
        self.callback_gate = CallbackGate()
        self.context = open_context()
        self.session = ClientSession()
        self.owner = ForkGuard(self)

        self.background: Background | None = None
        """The background thread (`background.py`), which starts on first use."""
        self.background_store: object = None
        """Keeps the asyncio client of the background thread alive, and with it the thread."""
        self.lifecycle_lock = threading.RLock()
        """Held while the background thread starts, the shared channel opens or the context closes. Only shielded code
        may take it."""
        self._discovery_lock = ClaimLock()
        self._open_handles: dict[Closeable, None] = {}
        """The client's open watches."""

        self._channels: list[Channel] = []
        self._idle_channels: dict[Channel, None] = {}
        """The channels that are probably free, with the most recently used one last. Their locks decide."""
        self._shared_channel: SharedChannel | None = None
        self._finalizer = PoolFinalizer()
        self._request_permits = ClaimSemaphore(MAX_CHANNELS)
        self._serial_waiters = WaitQueue()

    @property
    def serial_permits(self) -> WritePermits:
        """New write permits for a pipeline."""
        return WritePermits(self.session, self._serial_waiters)

    def run_discovery(self, discover: Callable[[], None], timeout_ms: float) -> bool:
        """Run `discover` while no other thread does. Returns False if the wait for another thread times out."""
        return self._discovery_lock.try_run(discover, timeout_ms)

    def prepare_write(self, prepare: Callable[[], None], _timeout_ms: float) -> None:
        """Run `prepare`. No other write waits for it, because threads, unlike tasks, start in no defined order."""
        prepare()

    def check_usable(self) -> None:
        """Raise Rejected if the store is closed, or belongs to the parent process."""
        self.owner.check_usable()

    def reopen_after_fork(self) -> None:
        """See `ForkGuard`."""
        inherited_context = self.context
        self.context = open_context()
        self.session = ClientSession()
        # In a child process, this only marks the context as closed.
        inherited_context.term()

    def _new_channel_connector(self) -> Connector:
        # Until now, the context may have had no sockets, and such a context is freed with the pool.
        self._finalizer.register(self, self.owner, self.context)
        connector = Connector(self.context, self.keyring)
        self._finalizer.connectors.append(connector)
        return connector

    def run(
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
        # Check first, because after a fork a claim may belong to a thread that does not exist in the child.
        self.owner.check_usable()
        try:
            return run_claimed(self._run, endpoints, op, args, timeout_ms, consistency, single_attempt, cluster_id)
        except DanubeRaftError as error:
            # The finished frames refer to the error. That cycle would keep a dropped client open.
            error.__traceback__ = _skip_client_frames(error.__traceback__)
            raise

    def _run(
        self,
        claim: Claim,
        endpoints: Endpoints,
        op: str,
        args: WireArray,
        timeout_ms: int,
        consistency: str | None,
        single_attempt: bool,
        cluster_id: int,
    ) -> Call:
        started_at = now_ms()
        permits = None
        if needs_deduplication_serial(op) and not single_attempt:
            permits = WritePermits(self.session, self._serial_waiters, claim)
            if not permits.acquire(timeout_ms):
                raise Overloaded(SERIAL_WINDOW_FULL_MESSAGE)

        call = None
        try:
            in_flight_count = self._admit_request(claim, started_at + timeout_ms - now_ms())
            has_handles = self._open_handles or (self.background is not None and self.background.has_handles)
            is_client_idle = in_flight_count == 1 and not has_handles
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
                claim,
            )

            if in_flight_count >= SHARED_CHANNEL_CONCURRENCY_MIN and not single_attempt:
                shared_channel = self._get_shared_channel()
                if shared_channel is not None:
                    shared_channel.run(claim, call)
                    return call

            channel = self._acquire_channel(claim)
            try:
                # A lightly loaded client sends a lone write to the leader and reads elsewhere, so it needs two
                # connections.
                needs_two_links = endpoints.leader_index is not None and in_flight_count <= MAX_TWO_LINK_CONCURRENCY
                channel.run(call, 2 if needs_two_links else 1)
            finally:
                self._release_channel(claim, channel)
            return call
        finally:
            if permits is not None:
                freed_serial_count = 0 if call is None else call.close()
                permits.release(freed_serial_count)
            self._finish_request(claim)

    def run_pipeline(self, pipeline: Pipeline[WritePermits]) -> None:
        """Drive a pipeline on one channel until it has results to report."""
        self.owner.check_usable()
        run_claimed(self._run_pipeline, pipeline)

    def _run_pipeline(self, claim: Claim, pipeline: Pipeline[WritePermits]) -> None:
        pipeline.claim = claim
        pipeline.permits.claim = claim
        try:
            self._admit_request(claim, pipeline.timeout_ms)
            channel = self._acquire_channel(claim)
            try:
                channel.run_pipeline(pipeline)
            finally:
                self._release_channel(claim, channel)
        finally:
            self._finish_request(claim)

    def _admit_request(self, claim: Claim, timeout_ms: float) -> int:
        """Admit a request until `_finish_request`, and return the number of concurrent requests."""
        if not self._request_permits.acquire(claim, timeout_ms):
            raise Overloaded(f"the request was not sent: this client already has {MAX_CHANNELS} requests in flight")
        # If another thread closes the client concurrently, at least one of the two threads sees the other's update.
        if self.owner.closed:
            self.owner.check_usable()
        return len(self._request_permits.claims)

    def _finish_request(self, claim: Claim) -> None:
        self._request_permits.release(claim)
        if self.owner.closed:
            self._close_if_unused()

    def _acquire_channel(self, claim: Claim) -> Channel:
        # A channel whose user was interrupted may be missing from `_idle_channels`.
        for channel in reversed([*self._channels, *self._idle_channels]):
            if channel.lock.try_acquire(claim):
                self._idle_channels.pop(channel, None)
                return channel
        channel = Channel(self._new_channel_connector())
        channel.lock.try_acquire(claim)
        self._channels.append(channel)
        return channel

    def _release_channel(self, claim: Claim, channel: Channel) -> None:
        self._idle_channels[channel] = None
        channel.lock.release(claim)

    def _get_shared_channel(self) -> SharedChannel | None:
        """The shared channel, if the calling thread may use it."""
        if threading.get_ident() == threading.main_thread().ident or has_greenlets():
            return None
        shared_channel = self._shared_channel or run_shielded(self._open_shared_channel)
        if shared_channel is None or shared_channel.is_caller_the_io_thread:
            return None
        return shared_channel

    def _open_shared_channel(self) -> SharedChannel | None:
        # The caller may have been interrupted, and the client closed since.
        with self.lifecycle_lock, suppress(OSError):
            if self._shared_channel is None and not self.owner.closed:
                self._shared_channel = SharedChannel(self._new_channel_connector())
        return self._shared_channel

    def register(self, handle: Closeable) -> None:
        """Record a watch, so that the store closes it."""
        self._open_handles[handle] = None
        if self.owner.closed:
            # Another thread is closing the client, and may have missed this object.
            handle.close()

    def unregister(self, handle: Closeable) -> None:
        """Forget a watch, which is closed."""
        self._open_handles.pop(handle, None)

    def close(self) -> None:
        """Reject new requests, and close all watches and handles. The last request in flight closes the context.

        In a forked process this does nothing, because all resources belong to the parent process.
        """
        if not self.owner.is_forked:
            run_with_cleanup_on_error(self._close_after_callbacks, self._close)

    def _close_after_callbacks(self) -> None:
        if self.background is not None:
            self.background.finish_callbacks()
        self._close()

    def _close(self) -> None:
        self.owner.closed = True
        # Iterate over a snapshot, because other threads may close these objects concurrently.
        for handle in list(self._open_handles):
            handle.close()
        if self.background is not None:
            self.background.close()
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        self._request_permits.prune()
        if not self._request_permits.claims:
            run_shielded(self._close_zmq_context)

    def _close_zmq_context(self) -> None:
        if not self._finalizer.try_cancel():
            return
        # During interpreter shutdown, the holder of the lock may be a thread that never runs again.
        if not self.lifecycle_lock.acquire(blocking=not sys.is_finalizing()):
            return
        try:
            while self._channels:
                self._channels.pop().close()
            if self._shared_channel is not None:
                self._shared_channel.close()
            self.context.destroy()
        finally:
            self.lifecycle_lock.release()


def _skip_client_frames(traceback: TracebackType | None) -> TracebackType | None:
    """Return the part of a traceback that starts in the application, such as a signal handler, if there is one.

    Clearing the frames instead would break error reporters that format each frame's arguments with `inspect`.
    """
    while traceback is not None and traceback.tb_frame.f_globals.get("__name__", "").startswith("danube_raft."):
        traceback = traceback.tb_next
    return traceback

"""The channel pool of the synchronous client, which decides which thread may use which connections.

Each request normally takes a whole `Channel`. The pool hands out the most recently used channel, and its queue of
permits makes one thread's changes visible to the next. Under high concurrency, requests use one `SharedChannel`
instead.

A signal handler or finalizer may interrupt a request anywhere and send a request of its own. It would deadlock on any
lock that the interrupted request holds, so the pool has no such lock. It counts with operations that are atomic in
Python, and with `SimpleQueue`, which is reentrant.
"""

from __future__ import annotations

import threading
from typing import Any, Protocol
from weakref import WeakValueDictionary

from danube_raft.client.core.call import TOO_FAR_AHEAD, Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Link, Owner, now_ms, open_context
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.core.poller import has_greenlets
from danube_raft.client.core.session import ClientSession
from danube_raft.client.sync.channel import Channel, Permits
from danube_raft.client.sync.shared_channel import SharedChannel
from danube_raft.errors import Overloaded, Rejected
from danube_raft.wire import limits
from danube_raft.wire.client import needs_serial

CHANNELS_MAX = 128
"""Requests of one store at the same time. More threads wait for a channel."""
FEW = 8
"""Up to this many concurrent requests, each channel keeps two connections. Otherwise threads that alternate on a
channel would reconnect for every other request."""
SHARE_FROM = 12
"""From this many concurrent requests on, threads share a channel. Sharing costs CPU time with 8 threads, and saves it with 16."""


class Closes(Protocol):
    """A watch or handle."""

    def close(self) -> None:
        """Close the watch or handle."""


class Pool:
    """The channels and the session of one store."""

    def __init__(self, keyring: Keyring) -> None:
        self.keyring = keyring
        self.context = open_context()
        self.session = ClientSession()
        self.owner = Owner()
        self.finding = threading.RLock()
        """Held during cluster discovery. Reentrant, because a signal handler may send a request."""
        self._open: WeakValueDictionary[int, Closes] = WeakValueDictionary()
        """The client's open watches and handles, by `id`. Unreferenced objects are closed when garbage-collected."""
        self.background: Closes | None = None
        """The background thread (`background.py`), which starts on first use."""
        self.beginning = threading.RLock()
        """Held while the background thread is being started."""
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
        """Acquire `finding`, which the caller must release. Returns False on timeout."""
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
        """Send a request, and return its completed call. Raises the error of a failed request."""
        # Check first, because after a fork a lock may be held by a thread that does not exist in the child.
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
            # A lightly loaded client sends a lone write to the leader and reads elsewhere, so it needs two connections.
            self._give(channel, 1 if endpoints.leader is None or len(self._busy) > FEW else 2)

    def _enter(self, timeout_ms: float) -> None:
        """Admit a request, until `_leave`. Raises Overloaded if too many others are in flight for all that time."""
        if not self._room.take(timeout_ms):
            raise Overloaded(
                f"the request was not sent: this client already has {CHANNELS_MAX} requests in flight"
            )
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
        """Keep the context open until `release`, for the caller's sockets. Raises Rejected if the client is closed."""
        self._busy.append(None)
        # If another thread closes the client concurrently, at least one of the two threads sees the other's update.
        if self.owner.closed:
            self.release()
            self.owner.check_usable()

    def release(self) -> None:
        """Release one `hold`. The caller's sockets must be closed, or idle in the pool."""
        self._busy.pop()
        self._finish()

    def opened(self, what: Closes) -> None:
        """Record a watch or handle, so that the store closes it."""
        self._open[id(what)] = what
        if self.owner.closed:
            # Another thread is closing the client, and may have missed this object.
            what.close()

    def ended(self, what: Closes) -> None:
        """Forget a watch or handle, which is closed."""
        self._open.pop(id(what), None)

    def close(self) -> None:
        """Reject new requests, and close all watches and handles. The last request in flight closes the context.

        In a forked process this does nothing, because all resources belong to the parent process.
        """
        if self.owner.forked:
            return
        self.owner.closed = True
        # Iterate over a snapshot, because other threads may close these objects concurrently.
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
            # Ctrl-C may have interrupted a request while it opened or closed a socket, and `term` would wait for it
            # forever.
            self.context.destroy()

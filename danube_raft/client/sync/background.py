"""The background thread that maintains a synchronous client's connections, mirrors, leases and locks.

Background work is implemented once, for asyncio. This thread therefore runs an event loop with an asyncio client that
has the same settings and access keys. The two clients share their endpoints and their newest seen revision, so a
request never returns older data than the application has already read from a mirror.

The thread starts on first use, and exits when the client is closed. All other requests bypass it.

Callers take no lock, because a signal handler may interrupt a caller anywhere and use the thread itself.

The thread does not run in a forked process, or during interpreter shutdown, when Python stops threads before it
collects the remaining objects. If one of those objects closes a lease, the lease is revoked without the thread.
"""

# ruff: noqa: SLF001 -- the two clients share their internals

from __future__ import annotations

import asyncio
import queue
import sys
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Generic, TypeVar

from danube_raft.client.aio.store import AsyncMetadataStore
from danube_raft.client.core.call import TIMEOUT_MAX_MS
from danube_raft.client.core.callback import callbacks
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.session import ClientSession
from danube_raft.client.sync.pool import Pool
from danube_raft.client.sync.requests import Requests
from danube_raft.errors import DanubeRaftError, Rejected, Timeout

T = TypeVar("T")

BUSY_MS = 500
"""Extra time that a caller with a timeout allows for a busy background thread."""
LAST_MS = 500
"""Maximum total time to spend revoking leases during interpreter shutdown."""


class _Errand(Generic[T]):
    """A job for the background thread. `concurrent.futures.Future` is unsuitable, because it takes a lock."""

    def __init__(self, work: Coroutine[Any, Any, T], under_way: set[_Errand[Any]]) -> None:
        self.ended: queue.SimpleQueue[asyncio.Task[T] | None] = queue.SimpleQueue()
        """Receives the completed task, or None if the job was rejected."""
        self._work = work
        self._task: asyncio.Task[T] | None = None
        self._under_way = under_way
        under_way.add(self)

    def begin(self) -> None:
        """Start the job. Must be called in the background thread."""
        self._task = asyncio.get_running_loop().create_task(self._work)
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        """Cancel the job. Must be called in the background thread."""
        if self._task is not None:
            self._task.cancel()

    def refuse(self) -> None:
        """Reject a job that has not started, because the thread is not running."""
        self._work.close()
        self._end(None)

    def _end(self, task: asyncio.Task[T] | None) -> None:
        self._under_way.discard(self)
        self.ended.put(task)


class Background:
    """The asyncio client that accompanies a synchronous client, and its thread."""

    def __init__(self, store: Requests) -> None:
        pool = store._pool
        self.store = AsyncMetadataStore(
            store._endpoints.names, store._timeout_ms, store._consistency, store._codec, key_file=""
        )
        self.store._endpoints = store._endpoints
        self.store._pool.channel.keyring = pool.keyring
        self.store._pool.session = ClientSession(seen=pool.session.seen)
        self.owner = pool.owner
        self._errands: set[_Errand[Any]] = set()
        """The unfinished jobs."""
        # The default loop of Windows cannot wait for the sockets of ZeroMQ.
        self._loop = asyncio.SelectorEventLoop()
        self._stop = asyncio.Event()
        self._stopped = False
        self._last_at = 0.0
        """The deadline of all revocations during interpreter shutdown."""
        self._thread = threading.Thread(target=self._live, name="danube-raft-background", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            # The process has too many threads, or is shutting down.
            self._loop.close()
            raise Rejected(f"cannot start the thread for mirrors, leases and locks: {error}") from None

    @staticmethod
    def of(store: Requests) -> Background:
        """Return the background thread of a client, starting it if necessary."""
        pool = store._pool
        pool.check_usable()
        with pool.beginning:
            if pool.background is None:
                pool.background = Background(store)
                pool.opened(pool.background)
        assert isinstance(pool.background, Background)
        return pool.background

    @property
    def usable(self) -> bool:
        """Whether the thread runs, and belongs to this process."""
        return not self._stopped and not self.owner.forked and not sys.is_finalizing()

    def check_usable(self) -> None:
        """Raise Rejected if the thread does not run, or belongs to the parent process."""
        self.owner.check_process()
        if self._stopped:
            raise Rejected("the store is closed")
        if sys.is_finalizing():
            raise Rejected("the Python interpreter is shutting down")

    def run(self, work: Coroutine[Any, Any, T], timeout_ms: int | None = None) -> T:
        """Run a coroutine in the thread, and return its result. Interrupting the caller cancels it.

        `timeout_ms` is the coroutine's own timeout. If a callback still blocks the thread after it, this raises
        Timeout.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise Rejected(
                "this call would deadlock, because listeners run in the background thread: make it from another thread"
            )
        errand, begun = self._begin(work), now_ms()
        seconds = None if timeout_ms is None else (min(timeout_ms, TIMEOUT_MAX_MS) + BUSY_MS) / 1_000
        has_ended = False
        try:
            task = errand.ended.get(timeout=seconds)
            has_ended = True
        except queue.Empty:
            error = Timeout("timed out because the background thread was busy")
            callbacks(self._loop).explain(error, begun)
            raise error from None
        finally:
            if not has_ended:
                with suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(errand.cancel)
        if task is None or task.cancelled():
            raise Rejected("the store is closed")
        return task.result()

    def finish(self, work: Coroutine[Any, Any, None], waits: bool = True) -> None:
        """Run a coroutine that closes an object. If the thread is not running, there is nothing to release."""
        # The garbage collector may exit a `with` block in the background thread itself.
        waits = waits and threading.current_thread() is not self._thread
        with suppress(Rejected):
            (self.run if waits else self._begin)(work)

    def revoke_last(self, lease: int) -> None:
        """Try briefly to revoke a lease during interpreter shutdown. If that fails, the lease expires."""
        self._last_at = self._last_at or now_ms() + LAST_MS
        left_ms = int(self._last_at - now_ms())
        if left_ms < 1:
            return
        pool = Pool(self.store._pool.channel.keyring)
        pool.session = self.store._pool.session
        # If a node does not respond, pyzmq may import a module to build its error, which fails during shutdown.
        with suppress(DanubeRaftError, ImportError):
            pool.run(self.store._endpoints, "lease_revoke", (lease,), left_ms)
        pool.close()

    def close(self) -> None:
        """Close the asyncio client and stop the thread. In a forked process, this does nothing."""
        if self.owner.forked or sys.is_finalizing():
            return
        self._stopped = True
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._stop.set)
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _begin(self, work: Coroutine[Any, Any, T]) -> _Errand[T]:
        errand = _Errand(work, self._errands)
        try:
            self.check_usable()
            self._loop.call_soon_threadsafe(errand.begin)
        except Rejected:
            errand.refuse()
            raise
        except RuntimeError:
            # The loop was closed a moment ago.
            errand.refuse()
        return errand

    def _live(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            serving = runner.get_loop().create_task(self._serve())
            while not serving.done():
                # A listener that calls sys.exit must not stop the renewal of other locks.
                with suppress(SystemExit):
                    self._loop.run_until_complete(serving)
        for errand in list(self._errands):
            errand.refuse()

    async def _serve(self) -> None:
        async with self.store:
            await self._stop.wait()

"""The thread in which a synchronous store keeps connections, mirrors, leases and locks.

What works in the background is written once, for asyncio. So this thread runs an event loop with an asynchronous store, which has the
same settings and keys. The two share the endpoints and the newest revision that either has seen: a program that has read something in its
mirror gets nothing older from its store.

The thread begins when it is first needed, and ends with the store. All other calls of the store go without it.

Callers take no lock. A signal handler may interrupt one of them anywhere, and use the thread itself.

In a forked process the thread does not run, nor at the very end of a program: Python stops the threads before it collects the last objects.
If one of these still closes a lease, the lease is revoked without the thread.
"""

# ruff: noqa: SLF001 -- the two stores are parts of one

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
from danube_raft.client.sync.channel import Pool
from danube_raft.client.sync.requests import Requests
from danube_raft.errors import DanubeRaftError, Rejected, Timeout

T = TypeVar("T")

BUSY_MS = 500
"""A caller with a timeout gives up if the thread needs this much longer."""
LAST_MS = 500
"""The end of a program waits no longer than this for the end of its leases."""


class _Errand(Generic[T]):
    """Work for the thread. A future of `concurrent.futures` would do, but it has a lock."""

    def __init__(self, work: Coroutine[Any, Any, T], under_way: set[_Errand[Any]]) -> None:
        self.ended: queue.SimpleQueue[asyncio.Task[T] | None] = queue.SimpleQueue()
        """Gets the task at its end. None: it was refused."""
        self._work = work
        self._task: asyncio.Task[T] | None = None
        self._under_way = under_way
        under_way.add(self)

    def begin(self) -> None:
        """Begin, in the thread."""
        self._task = asyncio.get_running_loop().create_task(self._work)
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        """Cancel the work, in the thread."""
        if self._task is not None:
            self._task.cancel()

    def refuse(self) -> None:
        """End work that has not begun: the thread does not run."""
        self._work.close()
        self._end(None)

    def _end(self, task: asyncio.Task[T] | None) -> None:
        self._under_way.discard(self)
        self.ended.put(task)


class Background:
    """An asynchronous store beside a synchronous one, and its thread."""

    def __init__(self, store: Requests) -> None:
        pool = store._pool
        self.store = AsyncMetadataStore(
            store._endpoints.names, store._timeout_ms, store._consistency, store._codec, key_file=""
        )
        self.store._endpoints = store._endpoints
        self.store._pool.keyring = pool.keyring
        self.store._pool.session = ClientSession(seen=pool.session.seen)
        self.owner = pool.owner
        self._errands: set[_Errand[Any]] = set()
        """Those that have not ended."""
        # The default loop of Windows cannot wait for the sockets of ZeroMQ.
        self._loop = asyncio.SelectorEventLoop()
        self._stop = asyncio.Event()
        self._stopped = False
        self._last_at = 0.0
        """When the program gives up its last requests."""
        self._thread = threading.Thread(target=self._live, name="danube-raft-background", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            # The process has too many threads, or ends.
            self._loop.close()
            raise Rejected(f"no thread for mirrors, leases and locks: {error}") from None

    @staticmethod
    def of(store: Requests) -> Background:
        """The background of this store, which begins now if it has not yet."""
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
            raise Rejected("the program ends")

    def run(self, work: Coroutine[Any, Any, T], timeout_ms: int | None = None) -> T:
        """Run this in the thread, and wait for its result. If something interrupts the caller, it is cancelled.

        `timeout_ms`: the work itself ends after this time. If a callback still blocks the thread then, this raises Timeout.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise Rejected(
                "listeners run in the background thread, which would wait for itself: do this in another thread"
            )
        errand, begun = self._begin(work), now_ms()
        seconds = None if timeout_ms is None else (min(timeout_ms, TIMEOUT_MAX_MS) + BUSY_MS) / 1_000
        has_ended = False
        try:
            task = errand.ended.get(timeout=seconds)
            has_ended = True
        except queue.Empty:
            error = Timeout("the background thread was busy")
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
        """Run what closes something. If the thread does not run, it holds nothing."""
        # The collector of garbage may end a `with` block in the thread itself.
        waits = waits and threading.current_thread() is not self._thread
        with suppress(Rejected):
            (self.run if waits else self._begin)(work)

    def revoke_last(self, lease: int) -> None:
        """End a lease when the program ends, if a node can do that soon. Otherwise the lease ends by itself."""
        self._last_at = self._last_at or now_ms() + LAST_MS
        left_ms = int(self._last_at - now_ms())
        if left_ms < 1:
            return
        pool = Pool(self.store._pool.keyring)
        pool.session = self.store._pool.session
        # If a node does not answer, pyzmq may need a module for its error that Python does not import any more.
        with suppress(DanubeRaftError, ImportError):
            pool.run(self.store._endpoints, "lease_revoke", (lease,), left_ms)
        pool.close()

    def close(self) -> None:
        """End everything, and the thread. In a forked process this does nothing: the thread belongs to the parent."""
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
                # A listener that calls sys.exit must not end the locks of the others.
                with suppress(SystemExit):
                    self._loop.run_until_complete(serving)
        for errand in list(self._errands):
            errand.refuse()

    async def _serve(self) -> None:
        async with self.store:
            await self._stop.wait()

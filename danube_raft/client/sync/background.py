"""The background thread that maintains a synchronous client's watches, mirrors, leases, locks and other handles.

Background work is implemented once, for asyncio. This thread therefore runs an event loop with an asyncio client that
has the same access keys. The two clients share their endpoints and their newest seen revision, so a request never
returns older data than the application has already read from a mirror.

The thread starts on first use, and all other requests bypass it. It exits when the client is closed, or when its
asyncio client is garbage-collected. Only the synchronous client and its handles refer to that client.

Callers take no lock, because a signal handler may interrupt a caller anywhere and use the thread itself. They
start, stop and wake the thread in shielded code (`runtime/shield.py`), because asyncio is not safe against interrupts.

Callbacks run in other threads (`runtime/callback_thread.py`), so they cannot delay a lease renewal.

The thread does not run in a forked process, or during interpreter shutdown, when Python stops threads before it
collects the remaining objects. If one of those objects closes a lease, the lease is revoked without the thread.
"""

# ruff: noqa: SLF001 -- the two clients share their internals

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar

from danube_raft.client.aio.store import AsyncMetadataStore
from danube_raft.client.aio.subscriber import finish_calls, get_calling_subscriber
from danube_raft.client.aio.watch_stream import WatchStream
from danube_raft.client.core.callback import CallbackRunners, get_callback_runner, set_callback_runners
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.operation import lease_revoke
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.watch_protocol import WatchOptions, WatchPosition
from danube_raft.client.runtime.callback_thread import CallbackThread
from danube_raft.client.runtime.loop_thread import call_soon_threadsafe, start_loop_thread
from danube_raft.client.runtime.poller import Inbox, new_inbox
from danube_raft.client.runtime.shield import (
    can_wait_for_thread,
    run_shielded,
    run_with_cleanup_on_error,
    wait_for_exit,
)
from danube_raft.client.sync.pool import Pool
from danube_raft.errors import DanubeRaftError, Rejected
from danube_raft.greenlets import is_patched

T = TypeVar("T")
CoroutineFactory: TypeAlias = Callable[[], Coroutine[Any, Any, T]]
"""Creates a coroutine. The background thread calls it, so an interrupt cannot leave a coroutine that never runs."""

SHUTDOWN_REVOKE_TIMEOUT_MS = 500
"""Maximum total time to spend revoking leases during interpreter shutdown."""


class _BackgroundJob(Generic[T]):
    """A job for the background thread. `concurrent.futures.Future` is unsuitable, because it takes a lock."""

    def __init__(
        self, make_coroutine: CoroutineFactory[T], pending_jobs: set[_BackgroundJob[Any]], is_open_ended: bool = False
    ) -> None:
        self.outcome: Inbox[tuple[Any, BaseException | None]] = new_inbox(is_open_ended)
        """Receives the result and the error. The task stays in the background thread, because it has a finalizer."""
        self._make_coroutine = make_coroutine
        self._task: asyncio.Task[T] | None = None
        self._is_cancelled = False
        self._pending_jobs = pending_jobs

    def start(self) -> None:
        """Start the job, unless its cancellation has overtaken it. Must be called in the background thread."""
        if self._is_cancelled:
            self.reject()
        else:
            self._task = asyncio.get_running_loop().create_task(self._make_coroutine())
            self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[T]) -> None:
        self._task = None
        self._pending_jobs.discard(self)
        if task.cancelled():
            self.reject()
            return
        error = task.exception()
        result = task.result() if error is None else None
        self.outcome.put((result, error))

    def cancel(self) -> None:
        """Cancel the job. Must be called in the background thread."""
        self._is_cancelled = True
        if self._task is not None:
            self._task.cancel()

    def reject(self) -> None:
        """Report that the job will not start or finish."""
        self._task = None
        self._pending_jobs.discard(self)
        self.outcome.put((None, Rejected("the store is closed")))


class BackgroundThread:
    """The asyncio client that accompanies a synchronous client, and its thread."""

    def __init__(self, pool: Pool) -> None:
        async_store = AsyncMetadataStore(pool.endpoints.addresses, key_file="")
        async_store._endpoints = pool.endpoints
        self._pool = async_store._pool
        self._pool.endpoints = pool.endpoints
        self._pool.callback_gate = pool.callback_gate
        self._pool.channel.keyring = pool.keyring
        self._pool.session = ClientSession(
            revisions=pool.session.revisions, first_request_id=pool.session.first_request_id
        )

        self.owner = pool.owner
        self._pending_jobs: set[_BackgroundJob[Any]] = set()
        """The unfinished jobs."""
        self._stop_event = asyncio.Event()
        self._stopped = False
        self._shutdown_deadline = 0.0
        """The deadline of all revocations during interpreter shutdown."""

        self._callback_threads: list[CallbackThread] = []
        try:
            self._default_callback_thread = self._add_callback_thread()
            lease_callback_thread = self._add_callback_thread()
            self._thread = start_loop_thread("danube-raft-background", self._run_until_stopped, self._on_exit)
        except RuntimeError as error:
            # The process has too many threads, or is shutting down.
            self._on_exit()
            raise Rejected(f"cannot start the thread for watches, mirrors, leases and locks: {error}") from None

        self._loop = self._thread.loop
        self._pool.channel.loop = self._loop
        self._watch_connections = self._pool.get_watch_connections()
        set_callback_runners(self._loop, CallbackRunners(self._default_callback_thread, lease_callback_thread))
        self._loop.set_exception_handler(_log_error)

        self._async_store_ref = weakref.ref(async_store)
        pool.background_store = async_store
        self._drop_ref: weakref.ref[AsyncMetadataStore] | None = weakref.ref(async_store, self._on_store_dropped)

    @staticmethod
    def get_or_start(pool: Pool) -> BackgroundThread:
        """Return the background thread of a client, starting it if necessary. The caller must be shielded."""
        with pool.lifecycle_lock:
            if pool.background is None:
                pool.check_usable()
                pool.background = BackgroundThread(pool)
        assert isinstance(pool.background, BackgroundThread)
        if pool.owner.closed:
            # Another thread is closing the client, and may have missed the thread.
            pool.background.close()
        return pool.background

    @property
    def store(self) -> AsyncMetadataStore:
        """The asyncio client. Raises Rejected in a finalizer that is collected together with the client."""
        store = self._async_store_ref()
        if store is None:
            raise Rejected("the store is closed")
        return store

    @property
    def is_usable(self) -> bool:
        """Whether the thread runs, and belongs to this process."""
        return not self._stopped and not self.owner.is_forked and not sys.is_finalizing()

    @property
    def has_handles(self) -> bool:
        """Whether a mirror, lock or other handle is following changes."""
        return bool(self._pool._open_handles)

    @property
    def is_in_callback(self) -> bool:
        """Whether the caller is a callback, which must not wait for other callbacks."""
        return any(thread.is_current for thread in self._callback_threads)

    def check_usable(self) -> None:
        """Raise Rejected if the thread does not run, or belongs to the parent process."""
        self.owner.check_process()
        if self._stopped:
            raise Rejected("the store is closed")
        if sys.is_finalizing():
            raise Rejected("the Python interpreter is shutting down")

    def create_watch_stream(self, options: WatchOptions, start: WatchPosition) -> WatchStream:
        """Create a stream that the caller's thread reads."""
        return WatchStream(self._watch_connections, options, start, partial(run_shielded, self._call_soon))

    def run(self, make_coroutine: CoroutineFactory[T], is_open_ended: bool = False) -> T:
        """Run a coroutine in the thread, and return its result. Interrupting the caller cancels it.

        For `is_open_ended`, see `runtime/poller.py`.
        """
        if self._thread.is_current:
            raise Rejected("this call would deadlock, because a finalizer has made it in the background thread")
        self.check_usable()
        job = _BackgroundJob(make_coroutine, self._pending_jobs, is_open_ended)

        def submit_and_wait() -> tuple[T, BaseException | None]:
            run_shielded(self._submit, job)
            return job.outcome.get()

        result, failure = run_with_cleanup_on_error(submit_and_wait, partial(self._call_soon, job.cancel))
        if failure is not None:
            raise failure
        return result

    def run_callback_coroutine(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run the coroutine of a request's callback, and wait for it."""
        callback_thread = self._default_callback_thread
        if callback_thread.is_in_coroutine:
            coroutine.close()
            raise Rejected("an async callback cannot wait for another async callback: use asyncio.to_thread")
        self.run(partial(callback_thread.run_coroutine, coroutine))

    def run_cleanup(self, make_coroutine: CoroutineFactory[None], should_wait: bool = True) -> None:
        """Run a coroutine that closes an object, and do not cancel it if the caller is interrupted.

        If the thread is not running, there is nothing to release.
        """
        if not self.is_usable:
            return
        job = _BackgroundJob(make_coroutine, self._pending_jobs)
        run_shielded(self._submit, job)
        # The garbage collector may exit a `with` block in the background thread itself.
        if should_wait and can_wait_for_thread() and not self._thread.is_current:
            _, failure = job.outcome.get()
            if failure is not None and not isinstance(failure, Rejected):
                raise failure

    def revoke_at_shutdown(self, lease: int) -> None:
        """Try briefly to revoke a lease during interpreter shutdown. If that fails, the lease expires."""
        self._shutdown_deadline = self._shutdown_deadline or now_ms() + SHUTDOWN_REVOKE_TIMEOUT_MS
        remaining_ms = int(self._shutdown_deadline - now_ms())
        if remaining_ms < 1:
            return

        pool = Pool(self._pool.channel.keyring, self._pool.endpoints)
        pool.session = self._pool.session
        # If a node does not respond, pyzmq may import a module to build its error, which fails during shutdown.
        with suppress(DanubeRaftError, ImportError):
            request = lease_revoke(lease)
            pool.run(pool.endpoints, request.op, request.args, remaining_ms)
        pool.close()

    def finish_callbacks(self) -> None:
        """Wait for the callbacks, unless the caller is one of them or cannot wait for the thread."""
        if self._pool.busy_subscribers and can_wait_for_thread() and not self.is_in_callback:
            with suppress(Rejected):
                self.run(partial(finish_calls, self._pool.busy_subscribers))

    def close(self) -> None:
        """Close the asyncio client and stop the thread. In a forked process, this does nothing."""
        if self.owner.is_forked or sys.is_finalizing():
            return
        run_shielded(self._signal_thread_to_stop)
        # The thread waits for its callbacks before it exits, so a callback cannot wait for the thread.
        is_called_by_callback = self.is_in_callback or get_calling_subscriber() in self._pool.busy_subscribers
        if is_called_by_callback or self._thread.is_current:
            return
        wait_for_exit(self._thread.is_alive)
        # A callback that has outlasted the close may block forever.
        if not self._pool.busy_subscribers:
            wait_for_exit(lambda: any(thread.is_alive() for thread in self._callback_threads))

    def _on_store_dropped(self, _reference: object) -> None:
        """Stop the thread without waiting, and without another thread, which could not start in an exit handler."""
        if not self.owner.is_forked and not sys.is_finalizing():
            self._signal_thread_to_stop()

    def _signal_thread_to_stop(self) -> None:
        self._stopped = True
        self._drop_ref = None
        self._call_soon(self._stop_event.set)

    def _submit(self, job: _BackgroundJob[Any]) -> None:
        self._pending_jobs.add(job)
        if not self._call_soon(job.start):
            job.reject()

    def _call_soon(self, callback: Callable[[], None]) -> bool:
        """Schedule a callback in the thread. Returns False if its event loop is closed."""
        return call_soon_threadsafe(self._loop, callback)

    def _add_callback_thread(self) -> CallbackThread:
        """Start a thread that `_on_exit` stops."""
        thread = _start_callback_thread()
        self._callback_threads.append(thread)
        return thread

    def _on_exit(self) -> None:
        for thread in self._callback_threads:
            thread.stop()
        for job in list(self._pending_jobs):
            job.reject()

    async def _run_until_stopped(self) -> None:
        try:
            await self._stop_event.wait()
        finally:
            await self._pool.aclose()


def _start_callback_thread() -> CallbackThread:
    if not is_patched("_thread"):
        return CallbackThread()
    from danube_raft.client.runtime.callback_greenlet import CallbackGreenlet  # noqa: PLC0415 -- it needs gevent

    return CallbackGreenlet()


def _log_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error of the loop. Logging handlers are callbacks too, and may write to a database."""
    get_callback_runner(loop).schedule(partial(loop.default_exception_handler, context))

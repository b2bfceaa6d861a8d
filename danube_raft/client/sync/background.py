"""The background thread that maintains a synchronous client's connections, mirrors, leases and locks.

Background work is implemented once, for asyncio. This thread therefore runs an event loop with an asyncio client that
has the same settings and access keys. The two clients share their endpoints and their newest seen revision, so a
request never returns older data than the application has already read from a mirror.

The thread starts on first use, and all other requests bypass it. It exits when the client is closed, or when its
asyncio client is garbage-collected. Only the synchronous client and its connections, mirrors, leases and locks refer to
that client.

Callers take no lock, because a signal handler may interrupt a caller anywhere and use the thread itself. They
start, stop and wake the thread in shielded code (`runtime/shield.py`), because asyncio is not safe against interrupts.

Callbacks run in this thread. The loop is hidden from plain functions, because libraries such as Django reject blocking
calls wherever a loop runs. Under gevent, see `runtime/native_thread.py`.

The thread does not run in a forked process, or during interpreter shutdown, when Python stops threads before it
collects the remaining objects. If one of those objects closes a lease, the lease is revoked without the thread.
"""

# ruff: noqa: SLF001 -- the two clients share their internals

from __future__ import annotations

import asyncio
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

from danube_raft.client.aio.store import AsyncMetadataStore
from danube_raft.client.aio.subscriber import CLOSE_TIMEOUT_MS, finish_calls, get_calling_subscriber
from danube_raft.client.core.call import MAX_TIMEOUT_MS
from danube_raft.client.core.callback import CallbackTimer, get_callback_timer, set_callback_timer
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.operation import lease_revoke
from danube_raft.client.core.session import ClientSession
from danube_raft.client.runtime.poller import Inbox, new_inbox
from danube_raft.client.runtime.shield import (
    can_wait_for_thread,
    run_shielded,
    run_with_cleanup_on_error,
    wait_for_exit,
)
from danube_raft.client.sync.pool import Pool
from danube_raft.client.sync.requests import StoreBase
from danube_raft.errors import DanubeRaftError, Rejected, Timeout
from danube_raft.greenlets import has_any_patch, is_patched

T = TypeVar("T")
CoroutineFactory: TypeAlias = Callable[[], Coroutine[Any, Any, T]]
"""Creates a coroutine. The background thread calls it, so an interrupt cannot leave a coroutine that never runs."""

BUSY_THREAD_GRACE_MS = 500
"""Extra time that a caller with a timeout allows for a busy background thread."""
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
        get_callback_timer().run_after_callbacks(partial(self.outcome.put, (result, error)))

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


class LoopThread(Protocol):
    """A thread that has been started with a new event loop."""

    loop: asyncio.AbstractEventLoop

    def is_alive(self) -> bool:
        """Whether the thread runs."""

    @property
    def is_current(self) -> bool:
        """Whether the caller is the thread or one of its callbacks."""

    @property
    def callbacks(self) -> CallbackTimer:
        """Runs the application's callbacks where they see no running loop."""


class _HiddenLoopCallbacks(CallbackTimer):
    """Runs callbacks in the thread of the loop, while no loop seems to run there."""

    def _invoke(self, callback: Callable[[Any], object], argument: Any) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        # Since Python 3.14, a task that is still entered keeps the callback from running a loop of its own.
        if task is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        try:
            callback(argument)
        finally:
            asyncio._set_running_loop(loop)
            if task is not None:
                asyncio._enter_task(loop, task)


class _StandardThread:
    """The `LoopThread` of an application that gevent has not patched."""

    def __init__(self, run_loop: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        # The default loop of Windows cannot wait for the sockets of ZeroMQ.
        self.loop: asyncio.AbstractEventLoop = asyncio.SelectorEventLoop()
        self.callbacks = _HiddenLoopCallbacks()
        self._thread = threading.Thread(target=run_loop, args=(self.loop,), name="danube-raft-background", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self.loop.close()
            raise

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def is_current(self) -> bool:
        # gevent may patch `get_ident` while the thread runs.
        return threading.get_native_id() == self._thread.native_id and not self.loop.is_closed()


def _start_loop_thread(run_loop: Callable[[asyncio.AbstractEventLoop], None]) -> LoopThread:
    if not has_any_patch():
        return _StandardThread(run_loop)
    from danube_raft.client.runtime.native_thread import NativeThread  # noqa: PLC0415 -- it needs gevent

    callbacks = None if is_patched("_thread") else _HiddenLoopCallbacks()
    return NativeThread(run_loop, callbacks)


class BackgroundThread:
    """The asyncio client that accompanies a synchronous client, and its thread."""

    def __init__(self, store: StoreBase) -> None:
        pool = store._pool
        async_store = AsyncMetadataStore(
            store._endpoints.addresses, store._timeout_ms, store._consistency, store._codec, key_file=""
        )
        async_store._endpoints = store._endpoints
        async_store._callback_gate = store._callback_gate
        self._endpoints = store._endpoints
        self._pool = async_store._pool
        self._pool.channel.keyring = pool.keyring
        self._pool.session = ClientSession(revisions=pool.session.revisions)

        self.owner = pool.owner
        self._pending_jobs: set[_BackgroundJob[Any]] = set()
        """The unfinished jobs."""
        self._stop_event = asyncio.Event()
        self._stopped = False
        self._shutdown_deadline = 0.0
        """The deadline of all revocations during interpreter shutdown."""

        try:
            self._thread = _start_loop_thread(self._run_loop)
        except RuntimeError as error:
            # The process has too many threads, or is shutting down.
            raise Rejected(f"cannot start the thread for mirrors, leases and locks: {error}") from None
        self._loop = self._thread.loop
        set_callback_timer(self._loop, self._thread.callbacks)
        self._loop.set_exception_handler(_log_error)

        self._async_store_ref = weakref.ref(async_store)
        pool.background_store = async_store
        self._drop_ref: weakref.ref[AsyncMetadataStore] | None = weakref.ref(async_store, self._on_store_dropped)

    @staticmethod
    def get_or_start(store: StoreBase) -> BackgroundThread:
        """Return the background thread of a client, starting it if necessary. The caller must be shielded."""
        pool = store._pool
        with pool.lifecycle_lock:
            if pool.background is None:
                pool.check_usable()
                pool.background = BackgroundThread(store)
        pool.register(pool.background)
        assert isinstance(pool.background, BackgroundThread)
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
    def has_pending_callbacks(self) -> bool:
        """Whether a job would end only after callbacks that are due, and the caller is not one of them."""
        return self._thread.callbacks.has_pending_calls and not self._thread.is_current

    def check_usable(self) -> None:
        """Raise Rejected if the thread does not run, or belongs to the parent process."""
        self.owner.check_process()
        if self._stopped:
            raise Rejected("the store is closed")
        if sys.is_finalizing():
            raise Rejected("the Python interpreter is shutting down")

    def run(self, make_coroutine: CoroutineFactory[T], timeout_ms: int | None = None, is_open_ended: bool = False) -> T:
        """Run a coroutine in the thread, and return its result. Interrupting the caller cancels it.

        `timeout_ms` is the coroutine's own timeout. If a callback still blocks the thread after it, this raises
        Timeout. For `is_open_ended`, see `runtime/poller.py`.
        """
        if self._thread.is_current:
            raise Rejected(
                "this call would deadlock, because listeners run in the background thread: make it from another thread"
            )
        self.check_usable()

        job = _BackgroundJob(make_coroutine, self._pending_jobs, is_open_ended)
        started_at = now_ms()
        timeout_s = None
        if timeout_ms is not None:
            timeout_s = (min(timeout_ms, MAX_TIMEOUT_MS) + BUSY_THREAD_GRACE_MS) / 1_000

        def submit_and_wait() -> tuple[T, BaseException | None]:
            run_shielded(self._submit, job)
            return job.outcome.get(timeout=timeout_s)

        try:
            result, failure = run_with_cleanup_on_error(submit_and_wait, partial(self._call_soon, job.cancel))
        except queue.Empty:
            error = Timeout("timed out because the background thread was busy")
            get_callback_timer(self._loop).annotate_error(error, started_at)
            raise error from None
        if failure is not None:
            raise failure
        return result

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

        pool = Pool(self._pool.channel.keyring)
        pool.session = self._pool.session
        # If a node does not respond, pyzmq may import a module to build its error, which fails during shutdown.
        with suppress(DanubeRaftError, ImportError):
            request = lease_revoke(lease)
            pool.run(self._endpoints, request.op, request.args, remaining_ms)
        pool.close()

    def finish_callbacks(self) -> None:
        """Wait for the async callbacks, unless the caller cannot wait for the thread."""
        if self._pool.busy_subscribers and can_wait_for_thread():
            with suppress(Rejected, Timeout):
                self.run(partial(finish_calls, self._pool.busy_subscribers), CLOSE_TIMEOUT_MS)

    def close(self) -> None:
        """Close the asyncio client and stop the thread. In a forked process, this does nothing."""
        if self.owner.is_forked or sys.is_finalizing():
            return
        run_shielded(self._signal_thread_to_stop)
        # The thread waits for its callbacks before it exits, so a callback cannot wait for the thread.
        is_called_by_callback = self._thread.is_current or get_calling_subscriber() in self._pool.busy_subscribers
        if not is_called_by_callback:
            wait_for_exit(self._thread.is_alive)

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
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            return False
        return True

    def _run_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        runner = asyncio.Runner(loop_factory=lambda: loop)
        try:
            main_task = runner.get_loop().create_task(self._run_until_stopped())
            while not main_task.done():
                # A listener that calls sys.exit must not stop the renewal of other locks.
                with suppress(SystemExit):
                    loop.run_until_complete(main_task)
        finally:
            # asyncio starts a thread to stop its executor, which Python 3.12 rejects once the main thread has exited.
            with suppress(RuntimeError):
                runner.close()
        for job in list(self._pending_jobs):
            job.reject()

    async def _run_until_stopped(self) -> None:
        try:
            await self._stop_event.wait()
        finally:
            await self._pool.aclose()


def _log_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error of the loop. Logging handlers are callbacks too, and may write to a database."""
    if asyncio._get_running_loop() is loop:
        get_callback_timer().run(loop.default_exception_handler, context)
    else:
        loop.default_exception_handler(context)

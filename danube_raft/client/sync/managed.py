"""Base class of the synchronous connections, mirrors, leases and locks. They run in the thread of `background.py`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from types import CoroutineType, TracebackType
from typing import TYPE_CHECKING, Self

from danube_raft.client.runtime.shield import (
    ThreadFinalizer,
    clean_up_without_thread,
    prepare_cleanup,
    run_shielded,
    run_with_cleanup_on_error,
)
from danube_raft.client.runtime.with_block import enter_block, guarded_exit
from danube_raft.client.state import Listener, State
from danube_raft.client.sync.background_start import get_background_thread
from danube_raft.client.sync.requests import StoreBase
from danube_raft.errors import DanubeRaftError, Rejected

if TYPE_CHECKING:
    from danube_raft.client.aio.managed import AsyncManagedResource
    from danube_raft.client.aio.store import AsyncMetadataStore


class ManagedResource:
    """A connection, mirror, lease or lock. It is thread-safe, and is LOST in a forked child process.

    Leases and locks stay open when the application drops its last reference, as do mirrors and connections with
    callbacks (`keep_open`). Other objects are closed when they are garbage-collected.
    """

    _is_contended = False
    """Whether `open` may have to wait for another holder."""
    _has_on_change = False
    _has_listeners = False

    def __init__(
        self,
        store: StoreBase,
        create_inner: Callable[[AsyncMetadataStore], AsyncManagedResource],
        keep_open: bool = True,
    ) -> None:
        if sys.is_finalizing():
            raise Rejected("the Python interpreter is shutting down")
        store._pool.check_usable()  # noqa: SLF001 -- internal to the client
        self._background_thread = get_background_thread(store._pool)  # noqa: SLF001
        async_store = self._background_thread.store.with_options(
            codec=store._codec,  # noqa: SLF001 -- internal to the client
            timeout_ms=store._timeout_ms,  # noqa: SLF001
            consistency=store._consistency,  # noqa: SLF001
        )
        self._async_resource = create_inner(async_store)
        abort = self._async_resource._abort  # noqa: SLF001 -- internal to the client
        self._schedule_close = partial(self._background_thread.run_cleanup, abort, should_wait=False)
        self._finalizer = None if keep_open else ThreadFinalizer(self, self._schedule_close)

    @property
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""
        return self._async_resource.state if self._background_thread.is_usable else State.LOST

    def add_listener(self, listener: Listener) -> None:
        """Register a callback that receives each new `State` shortly after the state changes.

        If the object is open and not `CONNECTED`, the listener is also called with the current state. It may be
        `async def`. With the asyncio client it must not block, because it runs in the event loop.
        """
        self._background_thread.owner.check_process()
        run_shielded(self._async_resource.add_listener, listener)
        self._has_listeners = True
        self._cancel_finalizer()

    def open(self) -> Self:
        """Open the object without a `with` block, and return it. Call `close` after use.

        Opening grants a lease, acquires a lock, or loads a mirror's records.

        Raises:
            Timeout: A lock was not acquired within its `wait_ms`.
            InvalidArgument: An ordinary key blocks a lock, such as `/orders/1001` for the name `/orders`.
            Rejected: The object has been opened before, or another thread is opening it.
        """
        if self._has_on_change and self._background_thread.is_in_callback:
            raise Rejected(
                "a callback cannot open a mirror with on_change, whose first call would wait for that callback: "
                "open it in another thread"
            )

        attempt = _OpenAttempt(self._async_resource)
        abandon = partial(self._background_thread.run_cleanup, attempt.abandon, should_wait=False)
        with_block = enter_block(self, abandon)
        start_cleanup = prepare_cleanup(abandon)

        try:
            self._background_thread.run(attempt.open, is_open_ended=self._is_contended)
            return self  # noqa: TRY300 -- a debugger may still interrupt this line
        except DanubeRaftError:
            if with_block is not None:
                with_block.close = None
            raise
        except BaseException:
            # An interrupt may arrive after the object was opened, and the caller would then never close it.
            try:
                start_cleanup(None)
            except RuntimeError as failure:
                clean_up_without_thread(failure, abandon)
            raise

    def close(self) -> None:
        """Close the object and stop its background work."""
        # The close waits for the object's callbacks, which could be queued behind the caller.
        has_callbacks = self._has_listeners or self._has_on_change
        should_wait = not (has_callbacks and self._background_thread.is_in_callback)

        close = partial(self._background_thread.run_cleanup, self._async_resource.aclose, should_wait)
        run_with_cleanup_on_error(close, self._schedule_close)
        self._cancel_finalizer()

    def __enter__(self) -> Self:
        return self.open()

    @guarded_exit
    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._async_resource._stop_callbacks_on_error(exc_type)  # noqa: SLF001 -- internal to the client
        self.close()

    def _cancel_finalizer(self) -> None:
        if self._finalizer is not None:
            self._finalizer.cancel()


class _OpenAttempt:
    """One call of `open`. Its methods run in the background thread, in either order."""

    def __init__(self, resource: AsyncManagedResource) -> None:
        self._resource = resource
        self._is_owner = False
        self._is_abandoned = False

    async def open(self) -> None:
        """Open the object, unless the caller has left."""
        if self._is_abandoned:
            return
        self._is_owner = not self._resource._is_claimed  # noqa: SLF001 -- internal to the client
        try:
            await self._resource.open()
        except BaseException:
            self._is_owner = False
            raise

    async def abandon(self) -> None:
        """Close the object after an interrupt, unless it belongs to another caller, which may be holding the lock."""
        self._is_abandoned = True
        if self._is_owner or not self._resource._is_claimed:  # noqa: SLF001 -- internal to the client
            await self._resource._abort()  # noqa: SLF001 -- internal to the client


def finish_callback(store: StoreBase, result: object) -> None:
    """If a request's callback has returned a coroutine, run it with the other async callbacks and wait for it."""
    if isinstance(result, CoroutineType):
        get_background_thread(store._pool).run_callback_coroutine(result)  # noqa: SLF001 -- internal to the client

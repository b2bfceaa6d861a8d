"""Base class of connections, mirrors, leases and locks, each of which is maintained by a background task.

These objects are opened with `async with` or `open`, and closed by leaving the block or with `aclose`. Each has a
state, and calls its listeners when the state changes. The event loop logs any exception that a listener raises.

An object is opened once, by the first caller. Any other caller is rejected immediately, and changes nothing. It does
not wait for its turn, because LOST is final: if a lock object were acquired again, work that outlasts the first holder
would read the second holder's fence, and a repeated close would release the second holder's lock.

A listener assumes CONNECTED until its first call, so a listener that is added in another state is called immediately.
"""

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.aio.subscriber import Subscriber
from danube_raft.client.core.callback_gate import CallbackGate
from danube_raft.client.state import Listener, State
from danube_raft.errors import Rejected


class AsyncManagedResource(ABC):
    """A connection, mirror, lease or lock."""

    _is_lease = False

    def __init__(self, store: AsyncStoreBase) -> None:
        self._store = store
        self._is_claimed = False
        """Whether a call of `open` is in progress, or has started the background task."""
        self._callback_gate = CallbackGate()
        self._listeners: list[Subscriber[State]] = []
        self._notified_state = State.CONNECTED
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that runs the background task, or None before `open`."""

    @property
    @abstractmethod
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""

    def add_listener(self, listener: Listener) -> None:
        """Register a callback that receives each new `State` shortly after the state changes.

        If the object is open and not `CONNECTED`, the listener is also called with the current state. It may be
        `async def`. With the asyncio client it must not block, because it runs in the event loop.
        """
        subscriber = Subscriber(listener, self._busy_subscribers, self._callback_gates, is_for_lease=self._is_lease)
        if self._loop is None:
            self._listeners.append(subscriber)
            return
        if not self._is_forked:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._register_listener, subscriber)

    def _register_listener(self, listener: Subscriber[State]) -> None:
        self._notify_listeners(self.state)
        if self._notified_state is not State.CONNECTED:
            listener.notify(self._notified_state)
        self._listeners.append(listener)

    @abstractmethod
    async def open(self) -> Self:
        """Open the object without an `async with` block, and return it. Call `aclose` after use."""

    @abstractmethod
    async def aclose(self) -> None:
        """Close the object and stop its background task."""

    async def _abort(self) -> None:
        """Close the object for a caller that was interrupted."""
        self._callback_gate.close(asyncio.CancelledError)
        await self.aclose()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stop_callbacks_on_error(exc_type)
        await self.aclose()

    def _stop_callbacks_on_error(self, exc_type: type[BaseException] | None) -> None:
        """Call this first when a block exits. Any thread may call it."""
        if exc_type is not None:
            self._callback_gate.close(exc_type)

    async def _open_once(self, start: Callable[[], Awaitable[None]], description: str) -> Self:
        """Run `start` for the first caller. If it fails before it has set `_loop`, the object can be opened again."""
        if self._is_claimed:
            raise Rejected(f"{description} was opened before: create a new object for each use, thread and task")
        self._is_claimed = True
        try:
            await start()
        except BaseException:
            if self._loop is None:
                self._is_claimed = False
            else:
                await self._abort()
            raise
        return self

    @property
    def _is_forked(self) -> bool:
        """Whether the object was inherited through a fork, in which case its task does not run in this process."""
        return self._store._pool.owner.is_forked  # noqa: SLF001 -- internal to the client

    @property
    def _busy_subscribers(self) -> set[Subscriber[Any]]:
        return self._store._pool.busy_subscribers  # noqa: SLF001 -- internal to the client

    @property
    def _callback_gates(self) -> tuple[CallbackGate, ...]:
        return (self._callback_gate, self._store._pool.callback_gate)  # noqa: SLF001 -- internal to the client

    def _can_close(self) -> bool:
        """Whether this process can close it. Raises Rejected in another event loop."""
        if not self._is_forked:
            self._store._pool.check_loop()  # noqa: SLF001 -- internal to the client
        return not self._is_forked

    def _notify_listeners(self, state: State) -> None:
        if state is not self._notified_state:
            self._notified_state = state
            for listener in self._listeners:
                listener.notify(state)

    def _report_unexpected_error(self, error: Exception) -> Rejected:
        """Log an unexpected exception of the background task, and return the error to raise to the application."""
        asyncio.get_running_loop().call_exception_handler(
            {"message": f"{type(self).__name__} stopped because of a bug", "exception": error}
        )
        failure = Rejected(f"the background task stopped because of a bug: {error!r}")
        failure.__cause__ = error
        return failure


def start_background_task(coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
    """Start a task that does not keep its client alive after it has been cancelled."""
    task = asyncio.create_task(coroutine, name=name)
    task.add_done_callback(_drop_cancellation_traceback)
    return task


def _drop_cancellation_traceback(task: asyncio.Task[None]) -> None:
    """The traceback refers to the object that owns the task, and only the garbage collector would free that cycle."""
    if task.cancelled():
        try:
            task.result()
        except asyncio.CancelledError as error:
            error.__traceback__ = None
            error.__context__ = None


async def finish_callback(_store: AsyncStoreBase, result: object) -> None:
    """Await the result of a request's callback, if it is awaitable."""
    if result is not None and inspect.isawaitable(result):
        await result

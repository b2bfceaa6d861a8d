"""What connections, mirrors, leases and locks have in common: a task of the store works for them in the background.

They begin with `async with` or `open`, and end with the block or `aclose`. They have a state, and call their listeners with every change
of it. If a listener raises an exception, the event loop logs it.

A listener assumes CONNECTED until it is called. So it is called at once if it is added in another state.
"""

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from contextlib import suppress
from types import TracebackType
from typing import Self

from danube_raft.client.aio.requests import AsyncRequests
from danube_raft.client.core.call import RETRYABLE
from danube_raft.client.core.callback import call_soon
from danube_raft.client.state import Listener, State
from danube_raft.errors import (
    ClusterIdMismatch,
    Compacted,
    Fatal,
    FutureRevision,
    InvalidArgument,
    NoConnection,
    Rejected,
)

AGAIN = (*RETRYABLE, NoConnection, Compacted, FutureRevision, ClusterIdMismatch, Fatal)
"""Errors after which another attempt may succeed, here or at another node."""
AGAIN_MIN_MS = 100
AGAIN_MAX_MS = 2_000
"""Pause after a failed attempt. It doubles each time."""


class AsyncKept(ABC):
    """A connection, mirror, lease or lock."""

    def __init__(self, store: AsyncRequests) -> None:
        self._store = store
        self._listeners: list[Listener] = []
        self._told = State.CONNECTED
        self._loop: asyncio.AbstractEventLoop | None = None
        """Where it lives. None: it was never open."""

    @property
    @abstractmethod
    def state(self) -> State:
        """CONNECTED, SUSPENDED or LOST, at this moment."""

    def add_listener(self, listener: Listener) -> None:
        """Call `listener` with every new state, soon after it has changed, and with the present one unless that is CONNECTED.

        The listener must return soon: everything else waits for it.
        """
        if inspect.iscoroutinefunction(listener):
            raise InvalidArgument("a listener must be an ordinary function; it may create a task")
        if self._loop is None:
            self._listeners.append(listener)
            return
        if not self._forked:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._introduce, listener)

    def _introduce(self, listener: Listener) -> None:
        self._tell(self.state)
        if self._told is not State.CONNECTED:
            call_soon(listener, self._told)
        self._listeners.append(listener)

    @abstractmethod
    async def open(self) -> Self:
        """Begin without a `with` block. Call `aclose` at the end."""

    @abstractmethod
    async def aclose(self) -> None:
        """End it."""

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    @property
    def _forked(self) -> bool:
        """Whether it belongs to the parent process. Then no task works for it here."""
        return self._store._pool.owner.forked  # noqa: SLF001 -- they are parts of one

    def _may_close(self) -> bool:
        """Whether this process can close it. Raises Rejected in another event loop."""
        if not self._forked:
            self._store._pool.check_loop()  # noqa: SLF001 -- they are parts of one
        return not self._forked

    def _tell(self, state: State) -> None:
        if state is not self._told:
            self._told = state
            for listener in self._listeners:
                call_soon(listener, state)

    def _failed(self, error: Exception) -> Rejected:
        """Log a bug in what works for it. Returns the error that its owner gets."""
        asyncio.get_running_loop().call_exception_handler(
            {"message": f"{type(self).__name__} has ended because of a bug", "exception": error}
        )
        failure = Rejected(f"it has ended because of a bug: {error!r}")
        failure.__cause__ = error
        return failure

"""Cancels a block in the application's task, and tells that cancellation from any other.

`asyncio.timeout` does this by counting the task's cancellation requests. Before Python 3.13, that count is unreliable:
if a child of a `TaskGroup` fails while the parent waits at the end of the group, the parent keeps a *stale* request
forever. The timeout then takes its own `CancelledError` for that of another party, and lets it end the task. Up to
Python 3.11.2, it does so even if the request is older than its block.

A request that was made during the block is either stale, or real with its cleanup still running. The count cannot tell
which, so the scope labels its own request, and looks for any other among the exceptions that the task is handling. In
doubt, `CancelledError` propagates.

The client's own tasks run no code of the application, and can use `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Iterator
from typing import Any, Self

HAS_STALE_REQUESTS = sys.version_info < (3, 13)
_AWAIT_ATTRIBUTES = ("cr_await", "ag_await", "gi_yieldfrom")
"""What a suspended coroutine, async generator or generator is waiting for."""


class _Label(str):
    """The message of a scope's `CancelledError`."""

    is_withdrawn = False
    """Whether the scope has exited, so that no block waits for this cancellation any longer."""


class CancelScope:
    """A `with` block that raises `TimeoutError` after `timeout_s`, or after a call of `cancel`."""

    def __init__(self, timeout_s: float | None = None) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("cannot wait outside an asyncio task")
        self._task = task
        self._timeout_s = timeout_s
        self._handle: asyncio.Handle | None = None
        """The scheduled step: the timeout, and later the cancellation."""
        self._count_at_entry = task.cancelling()
        self._count_at_cancel: int | None = None
        """The number of the task's requests when `cancel` was called."""
        self._label: _Label | None = None
        """Set once the task has been cancelled."""
        self._interrupted_errors: list[BaseException] = []
        """The exceptions whose handlers that cancellation has interrupted, if a request may be stale."""

    def __enter__(self) -> Self:
        if self._timeout_s is not None:
            self._handle = self._task.get_loop().call_later(self._timeout_s, self.cancel)
        return self

    def cancel(self) -> None:
        """Cancel the block, which must not have exited. Further calls do nothing."""
        if self._count_at_cancel is not None:
            return
        if self._handle is not None:
            self._handle.cancel()

        # Two requests that are pending at once become one exception. By the next event-loop iteration, the requests
        # that are counted here have been raised, and any later request shows in the count.
        self._count_at_cancel = self._task.cancelling()
        self._handle = self._task.get_loop().call_soon(self._cancel_task)

    def _cancel_task(self) -> None:
        self._label = _Label("danube-raft has cancelled this block")
        self._task.cancel(self._label)
        if HAS_STALE_REQUESTS and self._count_at_cancel != self._count_at_entry:
            self._interrupted_errors = list(_find_handled_errors(self._task))

    def __exit__(self, _exc_type: object, error: BaseException | None, _traceback: object) -> None:
        if self._handle is not None:
            self._handle.cancel()
        if self._label is None:
            return

        self._label.is_withdrawn = True
        remaining_count = self._task.uncancel()
        if error is not None and self._is_only_cause(error, remaining_count):
            raise TimeoutError from error

    def _is_only_cause(self, error: BaseException, remaining_count: int) -> bool:
        """Whether this exception is a cancellation for which no other party waits."""
        assert self._count_at_cancel is not None
        if not _is_cancellation(error):
            return False
        if remaining_count <= self._count_at_entry:
            return True
        if not HAS_STALE_REQUESTS or remaining_count > self._count_at_cancel:
            return False
        return not any(map(_has_open_cancellation, [error, *self._interrupted_errors]))


def _is_cancellation(error: BaseException) -> bool:
    # Early releases of Python 3.11 wrap a cancellation that interrupts an `except*` handler in a group.
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, asyncio.CancelledError)


def _has_open_cancellation(error: BaseException) -> bool:
    """Whether an exception is or contains a cancellation, other than that of a scope that has exited."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_has_open_cancellation, error.exceptions))
    is_withdrawn = any(isinstance(message, _Label) and message.is_withdrawn for message in error.args)
    return isinstance(error, asyncio.CancelledError) and not is_withdrawn


def _find_handled_errors(task: asyncio.Task[Any]) -> Iterator[BaseException]:
    """Yield the exceptions that a suspended task holds, in its own coroutines and in the tasks that it awaits.

    Only the garbage collector can list them. `__context__` does not, because each outer handler overwrites it.
    """
    awaitables: list[Any] = [task]
    while awaitables:
        awaitable = awaitables.pop()
        attribute = _get_await_attribute(awaitable)
        if isinstance(awaitable, asyncio.Task):
            awaitables.append(awaitable.get_coro())
        elif isinstance(awaitable, asyncio.Future):
            awaitables += getattr(awaitable, "_children", ())  # the tasks of `gather`
        elif attribute is not None:
            # `isinstance` would evaluate any lazy proxy among the local variables.
            yield from (value for value in gc.get_referents(awaitable) if issubclass(type(value), BaseException))
            awaitables.append(getattr(awaitable, attribute))
        else:
            # `await` and `async for` wrap a future or a generator in an iterator.
            for value in gc.get_referents(awaitable):
                if issubclass(type(value), asyncio.Future) or _get_await_attribute(value) is not None:
                    awaitables.append(value)


def _get_await_attribute(value: object) -> str | None:
    return next((name for name in _AWAIT_ATTRIBUTES if hasattr(type(value), name)), None)

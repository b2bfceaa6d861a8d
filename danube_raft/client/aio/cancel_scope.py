"""Cancels a block in the application's task, and tells that cancellation from any other.

`asyncio.timeout` does this by counting the task's cancellation requests. Before Python 3.13, that count is unreliable:
if a child of a `TaskGroup` fails while the parent waits at the end of the group, the parent keeps a *stale* request
forever. The timeout then takes its own `CancelledError` for that of another party, and lets it end the task. Up to
Python 3.11.2, it does so even if the request is older than its block.

Afterwards, nothing distinguishes a stale request from a real one whose cleanup is still running. On those versions, the
scope therefore observes the calls of the task's `cancel` during its block. It ignores only the requests that are older
than the block, and those that it has seen an exiting `TaskGroup` make.

The client's own tasks run no code of the application, and can use `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from types import FrameType
from typing import Any, Self

HAS_STALE_REQUESTS = sys.version_info < (3, 13)


class CancelScope:
    """A `with` block that raises `TimeoutError` after `timeout_s`, or after a call of `cancel`."""

    def __init__(self, timeout_s: float | None = None) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("cannot wait outside an asyncio task")
        self._task = task
        self._timeout_s = timeout_s
        self._handle: asyncio.Handle | None = None
        """The scheduled cancellation."""
        self._has_cancelled = False
        self._observer: _CancelObserver | None = None
        self._ignored_count = task.cancelling()
        """The number of the task's requests that are older than the block, or stale."""

    def __enter__(self) -> Self:
        if HAS_STALE_REQUESTS:
            self._observer = _CancelObserver.attach(self._task, self)
        if self._timeout_s is not None:
            self._handle = self._task.get_loop().call_later(self._timeout_s, self._cancel_task)
        return self

    def cancel(self) -> None:
        """Cancel the block, which must not have exited. Further calls do nothing."""
        if self._has_cancelled:
            return
        if self._handle is not None:
            self._handle.cancel()
        # The caller may be the task itself, which could leave the block before it receives the cancellation.
        self._handle = self._task.get_loop().call_soon(self._cancel_task)

    def _cancel_task(self) -> None:
        self._has_cancelled = True
        self._task.cancel()

    def record_request(self, *, is_stale: bool) -> None:
        """Call this before the task counts another request."""
        # The application may have withdrawn a stale request with `uncancel`.
        self._ignored_count = min(self._ignored_count, self._task.cancelling())
        if is_stale:
            self._ignored_count += 1

    def __exit__(self, _exc_type: object, error: BaseException | None, _traceback: object) -> None:
        if self._handle is not None:
            self._handle.cancel()
        if self._observer is not None:
            self._observer.detach(self)
            self._observer = None
        if not self._has_cancelled:
            return

        has_other_request = self._task.uncancel() > self._ignored_count
        if error is not None and _is_cancellation(error) and not has_other_request:
            raise TimeoutError from error


class _CancelObserver:
    """Stands in for the method `cancel` of one task while that task is in a scope, and passes every call on.

    It equals the method and has its attributes, because the application may keep `task.cancel` in a list of callbacks.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = task
        self._method = task.cancel
        self._scopes: list[CancelScope] = []

    @classmethod
    def attach(cls, task: asyncio.Task[Any], scope: CancelScope) -> _CancelObserver | None:
        """Report the task's requests to `scope`. Returns None if the task cannot be observed."""
        method: object = task.cancel
        if isinstance(method, cls):
            observer = method
        elif method == type(task).cancel.__get__(task):
            observer = cls(task)
            try:
                task.cancel = observer  # type: ignore[method-assign]  # only for this task
            except AttributeError:  # a class of tasks with `__slots__`
                return None
        else:  # another library stands in for the method
            return None
        observer._scopes.append(scope)
        return observer

    def detach(self, scope: CancelScope) -> None:
        self._scopes.remove(scope)
        if not self._scopes and self._task.cancel is self:
            del self._task.cancel

    def __call__(self, *arguments: Any, **keywords: Any) -> bool:
        is_stale = False
        with suppress(ValueError):  # the caller is no Python code
            is_stale = _is_exiting_task_group(sys._getframe(1), self._task)  # noqa: SLF001 -- it is documented
        for scope in self._scopes:
            scope.record_request(is_stale=is_stale)
        return self._method(*arguments, **keywords)

    def __eq__(self, other: object) -> bool:
        return self._method == other

    def __hash__(self) -> int:
        return hash(self._method)

    def __getattr__(self, name: str) -> object:
        # `copy` looks up attributes of an object that has none yet.
        return getattr(object.__getattribute__(self, "_method"), name)


def _is_exiting_task_group(caller: FrameType, task: asyncio.Task[Any]) -> bool:
    """Whether a group of this task reports a failed child, after the point at which it would withdraw the request."""
    if caller.f_code.co_qualname != "TaskGroup._on_task_done":
        return False
    group = caller.f_locals.get("self")
    # A cancellation also passes on to the task that the group's own task is awaiting.
    is_own_group = isinstance(group, asyncio.TaskGroup) and getattr(group, "_parent_task", None) is task
    return is_own_group and bool(getattr(group, "_exiting", False))


def _is_cancellation(error: BaseException) -> bool:
    # Early releases of Python 3.11 wrap a cancellation that interrupts an `except*` handler in a group.
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, asyncio.CancelledError)

"""Lets a synchronous callback create tasks on the background loop, although no loop seems to run in the callback.

`asyncio.create_task` needs a running loop, while Django, `async_to_sync` and `asyncio.run` reject one. They all read
the same variable of the thread, so no value of it serves both. The variable therefore stays empty, and asyncio's
getters of the loop are wrapped for as long as a callback runs. A wrapper returns or raises whatever the getter does,
unless the getter fails inside a callback:

    called by `create_task` or `ensure_future`     returns the background loop
    called by code that expects a RuntimeError     raises, because that is how libraries detect a loop
    otherwise                                      returns the background loop

A callback may take the background loop for an idle loop of its own, so `BackgroundLoop` lets it run a coroutine there.
That runs a spare loop instead, to which the tasks that the callback waits for move before their first step.

This module exists for compatibility: a callback that needs a loop should be `async def`. Do not refine the guess in the
second row. `tests/client/sync/test_loop_fallback.py` checks it against the idioms of each release.

The call stack shows whether code is inside a callback. Unlike a thread-local or context variable, it is not shared with
other greenlets or inherited by other threads.
"""

# ruff: noqa: SLF001 -- these functions of `sys` and `asyncio` are meant for extensions

from __future__ import annotations

import _thread
import asyncio
import dis
import inspect
import os
import sys
from collections.abc import Callable
from functools import lru_cache, partial, wraps
from types import CodeType, FrameType
from typing import Any, TypeAlias

from danube_raft.client.core.callback import CallbackTimer, call_soon

LoopGetter: TypeAlias = Callable[..., asyncio.AbstractEventLoop]

MAX_CACHED_CALL_SITES = 256
SPARE_LOOP_POLL_S = 0.01
_FUTURE_FACTORIES = ("create_task", "run_in_executor")
_TASK_CREATORS = frozenset({"create_task", "ensure_future", "_ensure_future"})

_fallbacks_by_frame: dict[FrameType, LoopGetter] = {}
"""The calls of `call_with_loop_fallback` that are in progress."""
_locks_by_pid: dict[int, _thread.RLock] = {}
"""A forked child needs its own lock, because the holder of the parent's lock may not exist there."""


class BackgroundLoop(asyncio.SelectorEventLoop):
    """The loop of the background thread. The default loop of Windows cannot wait for the sockets of ZeroMQ."""

    _spare_loop: asyncio.AbstractEventLoop | None = None
    """Runs the coroutines that callbacks wait for. It outlives each call, because their connections belong to it."""
    _moved_futures: tuple[asyncio.Future[Any], ...] = ()
    """The futures that were requested from this loop, but belong to the spare loop."""
    _is_poll_scheduled = False

    def run_until_complete(self, future: Any) -> Any:
        """Run the loop until `future` is done. For a callback, run the spare loop instead."""
        if not self.is_running():
            return super().run_until_complete(future)

        spare_loop = self._spare_loop or asyncio.new_event_loop()
        self._spare_loop = spare_loop
        self._move_tasks(future, spare_loop)

        vars(self).update({name: partial(self._create_in_running_loop, name) for name in _FUTURE_FACTORIES})
        try:
            return spare_loop.run_until_complete(future)
        finally:
            for name in _FUTURE_FACTORIES:
                vars(self).pop(name, None)
            self._moved_futures = tuple(moved for moved in self._moved_futures if not moved.done())
            if self._moved_futures and not self._is_poll_scheduled:
                self._is_poll_scheduled = True
                self.call_soon_threadsafe(self.call_later, SPARE_LOOP_POLL_S, call_soon, self._poll_spare_loop, None)

    def _poll_spare_loop(self, _: None) -> None:
        """Advance the tasks that a callback has left behind, because this loop would have finished them."""
        self._is_poll_scheduled = False
        if self._moved_futures:
            self.run_until_complete(asyncio.sleep(0))

    def _create_in_running_loop(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if asyncio._get_running_loop() is not self._spare_loop:
            return getattr(type(self), name)(self, *args, **kwargs)
        future = getattr(self._spare_loop, name)(*args, **kwargs)
        self._moved_futures += (future,)
        return future

    def _move_tasks(self, awaitable: object, spare_loop: asyncio.AbstractEventLoop) -> None:
        """Move the new tasks and `gather` futures in an awaitable or its arguments. asyncio has no interface for it."""
        steps = {id(getattr(step._callback, "__self__", None)): step for step in self._ready.copy()}  # type: ignore[attr-defined]
        visited_ids: set[int] = set()

        def move(item: Any) -> None:
            if id(item) in visited_ids:
                return
            visited_ids.add(id(item))
            for part in _list_parts(item):
                move(part)
            if not isinstance(item, asyncio.Future) or item.get_loop() is not self or item.done():
                return

            step = steps.get(id(item))
            if isinstance(item, asyncio.Task) and step is not None and _is_unstarted(item.get_coro()):
                spare_loop.call_soon(step._callback, context=step._context)
                step.cancel()
            elif {child.get_loop() for child in getattr(item, "_children", ())} != {spare_loop}:
                # Any other future moves only if it is a `gather` whose children have all moved.
                return

            callbacks = list(item._callbacks or ())
            asyncio.Future.__init__(item, loop=spare_loop)
            for callback, context in callbacks:
                item.add_done_callback(callback, context=context)
            self._moved_futures += (item,)

        move(awaitable)

    async def shutdown_asyncgens(self) -> None:
        """Close the generators of the loop that runs this call, so that a callback cannot close the client's."""
        loop = asyncio.get_running_loop()
        if loop is self:
            await super().shutdown_asyncgens()
        else:
            await loop.shutdown_asyncgens()

    async def shutdown_default_executor(self, *args: Any, **kwargs: Any) -> None:
        """Shut down the executor of the loop that runs this call."""
        loop = asyncio.get_running_loop()
        if loop is self:
            await super().shutdown_default_executor(*args, **kwargs)
        else:
            await loop.shutdown_default_executor(*args, **kwargs)

    def close(self) -> None:
        """Close both loops. A callback closes only the spare loop."""
        if self._spare_loop is not None:
            self._spare_loop.close()
            self._spare_loop = None
            self._moved_futures = ()
        if not self.is_running():
            super().close()


def _is_unstarted(item: object) -> bool:
    return inspect.iscoroutine(item) and inspect.getcoroutinestate(item) == inspect.CORO_CREATED


def _list_parts(item: Any) -> list[Any]:
    """Return what an awaitable or a collection of awaitables may wait for."""
    if isinstance(item, asyncio.Future):
        return [item.get_coro()] if isinstance(item, asyncio.Task) else getattr(item, "_children", [])
    if _is_unstarted(item):
        return list(inspect.getcoroutinelocals(item).values())
    return list(item) if type(item) in (list, tuple, set) else []


class HiddenLoopCallbacks(CallbackTimer):
    """Runs callbacks in the thread of the loop, while no loop seems to run there."""

    def _invoke(self, callback: Callable[[Any], object], argument: Any) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        # Since Python 3.14, a task that is still entered keeps the callback from running a loop of its own.
        if task is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        try:
            call_with_loop_fallback(lambda: loop, callback, argument)
        finally:
            asyncio._set_running_loop(loop)
            if task is not None:
                asyncio._enter_task(loop, task)


def call_with_loop_fallback(get_loop: LoopGetter, callback: Callable[[Any], object], argument: Any) -> None:
    """Call a callback. `get_loop` is called whenever the callback needs a loop and has none."""
    try:
        _fallbacks_by_frame[sys._getframe()] = get_loop
        _update_getters()
        callback(argument)
    finally:
        _fallbacks_by_frame.pop(sys._getframe(), None)
        _update_getters()


def _update_getters() -> None:
    with _locks_by_pid.setdefault(os.getpid(), _thread.RLock()):
        for namespace, name, getter, wrapper in _GETTERS:
            # A replacement by another library stays in place.
            if namespace[name] in (getter, wrapper):
                namespace[name] = wrapper if _fallbacks_by_frame else getter


def _wrap_getter(getter: LoopGetter) -> LoopGetter:
    @wraps(getter)
    def get_loop(*args: Any, **kwargs: Any) -> asyncio.AbstractEventLoop:
        try:
            return getter(*args, **kwargs)
        except RuntimeError:
            fallback = _find_fallback(sys._getframe().f_back)
            if fallback is None:
                raise
        return fallback()

    return get_loop


def _find_fallback(frame: FrameType | None) -> LoopGetter | None:
    """Return the fallback for the caller of a getter that has failed, or None if the caller gets the error."""
    is_creating_task = (
        frame is not None and frame.f_globals is vars(asyncio.tasks) and frame.f_code.co_name in _TASK_CREATORS
    )
    while frame is not None:
        if frame in _fallbacks_by_frame:
            return _fallbacks_by_frame[frame]
        if not is_creating_task and _expects_runtime_error(frame.f_code, frame.f_lasti):
            break
        frame = frame.f_back
    return None


@lru_cache(MAX_CACHED_CALL_SITES)
def _expects_runtime_error(code: CodeType, offset: int) -> bool:
    """Whether a call is in a `try` or `with` block of a function that mentions RuntimeError."""
    entries = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    return "RuntimeError" in code.co_names and any(entry.start <= offset < entry.end for entry in entries)


_GETTERS = [
    (namespace, name, namespace[name], _wrap_getter(namespace[name]))
    for namespace in (vars(asyncio), vars(asyncio.events))
    # Only Python 3.11 has `_get_event_loop`.
    for name in ("get_running_loop", "get_event_loop", "_get_event_loop")
    if name in namespace
]

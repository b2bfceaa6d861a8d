"""A listener or `on_change` callback, which is a plain function or a coroutine function.

Both kinds are called in the same way (`core/callback.py`). If a call returns a coroutine, a task awaits it after the
earlier coroutines of that callback. While it waits, lease renewals and other callbacks continue.

Closing an object or its client waits for the unfinished calls, for at most CLOSE_TIMEOUT_MS per callback. A callback
that closes something waits neither for itself nor for a callback that is closing something too.

Once an exception has left the block of the object or of its client, no call starts (`core/callback_gate.py`). If the
application is exiting or has lost its lock, closing also cancels a running `on_change`, and does not wait for a running
listener. Only the call that reports LOST is still made and waited for: the exception is often the result of that loss,
and the application may rely on the listener to stop its work.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar
from weakref import WeakKeyDictionary, ref

from danube_raft.client.aio.channel import resolve_future
from danube_raft.client.core.callback import CoroutineCatcher, call_soon, get_callback_timer
from danube_raft.client.core.callback_gate import CallbackGate
from danube_raft.client.state import State

T = TypeVar("T")

MAX_PENDING_COROUTINES = 1_024
"""A mirror stops reading changes while this many calls of `on_change` are unfinished."""
CLOSE_TIMEOUT_MS = 5_000

_caller: ContextVar[ref[Subscriber[Any]]] = ContextVar("danube_raft_callback")
_running_tasks: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly, and a listener may outlive its lease."""
_open_times_by_loop: WeakKeyDictionary[object, WeakKeyDictionary[Subscriber[Any], float]] = WeakKeyDictionary()


class _AsyncCall(NamedTuple):
    value: object
    coroutine: Coroutine[Any, Any, Any]


class Subscriber(Generic[T]):
    """Delivers values to one callback, in order. Call its methods in the event loop."""

    def __init__(
        self,
        callback: Callable[[T], object],
        busy_subscribers: set[Subscriber[Any]],
        gates: Collection[CallbackGate],
        *,
        is_cancellable: bool = False,
    ) -> None:
        self._callback = callback
        self._busy_subscribers = busy_subscribers
        """The client's subscribers that have unfinished coroutines."""
        self._gates = gates
        self._is_cancellable = is_cancellable
        """Whether an urgent close cancels the running call. It does for `on_change`, not for listeners."""
        self._is_async = inspect.iscoroutinefunction(callback)
        self.calls: deque[_AsyncCall] = deque()
        """The unfinished calls. `task` runs the first."""
        self.task: asyncio.Task[None] | None = None
        self.is_closer = False
        """Whether the callback is waiting in `finish_calls`."""
        self.close_deadline: float | None = None
        self._is_in_first_call = False
        self._is_discarding = False
        self._should_cancel_on_close = False

    async def call(self, value: T) -> None:
        """Deliver the first value, wait for the callback, and raise its exception."""
        coroutines: list[Coroutine[Any, Any, Any]] = []
        catcher = CoroutineCatcher(self._callback, self._can_start, coroutines.append)
        await get_callback_timer().run_and_wait(catcher, value)
        if coroutines:
            self._is_async = True
            self._is_in_first_call = True
            try:
                await coroutines[0]
            finally:
                self._is_in_first_call = False
                self._start_next()

    def notify(self, value: T) -> None:
        """Deliver a value soon. An exception of the callback is logged."""
        loop = asyncio.get_running_loop()

        def enqueue(coroutine: Coroutine[Any, Any, Any]) -> None:
            # Under gevent, this runs in another thread.
            loop.call_soon_threadsafe(self._enqueue, _AsyncCall(value, coroutine))

        def can_start(value: T) -> bool:
            if self._can_start(value):
                return True
            # No coroutine will follow, whose end would remove this subscriber from the busy ones.
            loop.call_soon_threadsafe(self._start_if_idle)
            return False

        if self._is_async:
            self._busy_subscribers.add(self)
        call_soon(CoroutineCatcher(self._callback, can_start, enqueue), value)

    def close(self) -> None:
        """Start no further coroutine, and cancel the running coroutine unless it is the caller."""
        self._is_discarding = True
        if self.task is not None and not self._is_running_call_the_caller():
            self.task.cancel()

    def cancel_on_close(self) -> None:
        """Make a current or later close cancel the calls immediately."""
        self._should_cancel_on_close = True
        if self.close_deadline is not None and not self._is_discarding:
            self.close()

    def start_close(self, deadline: float) -> None:
        """Set `close_deadline`, unless an earlier close has set it."""
        self.close_deadline = self.close_deadline or deadline
        if self._should_cancel_on_close or (self._is_cancellable and self._is_close_urgent()):
            self.cancel_on_close()

    async def finish(self) -> None:
        """Wait for the unfinished calls until `close_deadline`."""
        assert self.close_deadline is not None
        while self.task is not None:
            timeout_s = self.close_deadline - self.task.get_loop().time()
            if timeout_s <= 0 or not self._should_wait_on_close():
                return

            finished_tasks, _ = await asyncio.wait([self.task], timeout=timeout_s)
            if not finished_tasks:
                logging.getLogger("asyncio").warning(
                    "callback %r did not finish within %d ms of the close", self._callback, CLOSE_TIMEOUT_MS
                )
                return

    def _is_running_call_the_caller(self) -> bool:
        if get_calling_subscriber() is not self:
            return False
        # If the current call has not started, the caller is a task or thread that an earlier call has left behind.
        return inspect.getcoroutinestate(self.calls[0].coroutine) != inspect.CORO_CREATED

    def _is_close_urgent(self) -> bool:
        return any(gate.is_urgent for gate in self._gates)

    def _has_closed_gate(self) -> bool:
        return any(gate.is_closed for gate in self._gates)

    def _can_start(self, value: object) -> bool:
        return value is State.LOST or not self._has_closed_gate()

    def _should_wait_on_close(self) -> bool:
        if self._is_cancellable:
            # Even a cancelled call must end before a lock around its mirror is released.
            return True
        if not self._is_close_urgent():
            return True
        return any(self._can_start(call.value) for call in self.calls)

    def _enqueue(self, call: _AsyncCall) -> None:
        self._busy_subscribers.add(self)
        self.calls.append(call)
        self._start_if_idle()

    def _start_if_idle(self) -> None:
        if self.task is None and not self._is_in_first_call:
            self._start_next()

    def _start_next(self) -> None:
        while self._is_discarding and self.calls:
            self.calls.pop().coroutine.close()
        if self.calls:
            context = copy_context()
            context.run(_caller.set, ref(self))
            self.task = asyncio.create_task(self._run(self.calls[0]), name="danube-raft-callback", context=context)
            _running_tasks.add(self.task)
            self.task.add_done_callback(self._on_task_done)
        else:
            self._busy_subscribers.discard(self)

    async def _run(self, call: _AsyncCall) -> None:
        # A gate may close between the creation of this task and its first step.
        if self._can_start(call.value):
            await call.coroutine

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        _running_tasks.discard(task)
        self.task = None
        # Python warns about a coroutine that has neither started nor been closed.
        self.calls.popleft().coroutine.close()

        if task.cancelled():
            # A loop that shuts down cancels its tasks once, and would leave a new task unfinished.
            while task.cancelling() and self.calls:
                self.calls.pop().coroutine.close()
        elif (error := task.exception()) is not None:
            task.get_loop().call_exception_handler(
                {"message": f"Exception in callback {self._callback!r}", "exception": error}
            )
        self._start_next()


def get_mirror_open_times() -> WeakKeyDictionary[Subscriber[Any], float]:
    """Return when the mirror of each `on_change` was opened, for all clients of the running loop."""
    return _open_times_by_loop.setdefault(asyncio.get_running_loop(), WeakKeyDictionary())


def get_calling_subscriber() -> Subscriber[Any] | None:
    """Return the subscriber whose coroutine is the caller, or has started the caller's task or thread."""
    reference = _caller.get(None)
    return None if reference is None else reference()


async def finish_calls(subscribers: Collection[Subscriber[Any]]) -> None:
    """Wait for the callbacks of an object or a client that is closing."""
    loop = asyncio.get_running_loop()
    caller = get_calling_subscriber()
    deadline = loop.time() + CLOSE_TIMEOUT_MS / 1_000

    # Calls that are only scheduled have not returned their coroutines yet.
    delivery: asyncio.Future[None] = loop.create_future()
    get_callback_timer().run_after_callbacks(partial(_resolve_from_any_thread, delivery))
    await asyncio.wait([delivery], timeout=CLOSE_TIMEOUT_MS / 1_000)

    if caller is not None:
        caller.is_closer = True
    try:
        others = [subscriber for subscriber in subscribers if caller is None or not subscriber.is_closer]
        for subscriber in others:
            subscriber.start_close(deadline)
        for subscriber in others:
            await subscriber.finish()
    finally:
        if caller is not None:
            caller.is_closer = False


def _resolve_from_any_thread(future: asyncio.Future[None]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        future.get_loop().call_soon_threadsafe(resolve_future, future)

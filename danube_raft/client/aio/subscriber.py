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
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from types import CoroutineType
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary, ref

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.core.callback import CallbackRunner, get_callback_runner
from danube_raft.client.core.callback_gate import CallbackGate
from danube_raft.client.state import State

T = TypeVar("T")

MAX_PENDING_CALLS = 1_024
"""A mirror stops reading changes while this many calls of `on_change` are unfinished."""
CLOSE_TIMEOUT_MS = 5_000

_caller: ContextVar[ref[Subscriber[Any]]] = ContextVar("danube_raft_callback")
_running_tasks: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly, and a listener may outlive its lease."""
_open_times_by_loop: WeakKeyDictionary[object, WeakKeyDictionary[Subscriber[Any], float]] = WeakKeyDictionary()


@dataclass(slots=True)
class _Call:
    """One call of a callback. Until it has returned, only the thread of the callbacks changes it."""

    value: object
    has_started: bool = False
    has_returned: bool = False
    coroutine: Coroutine[Any, Any, Any] | None = None
    error: Exception | None = None


class Subscriber(Generic[T]):
    """Delivers values to one callback, in order. Call its methods in the event loop."""

    def __init__(
        self,
        callback: Callable[[T], object],
        busy_subscribers: set[Subscriber[Any]],
        gates: Collection[CallbackGate],
        *,
        is_cancellable: bool = False,
        is_for_lease: bool = False,
    ) -> None:
        self._callback = callback
        self._busy_subscribers = busy_subscribers
        """The client's subscribers that have unfinished calls."""
        self._gates = gates
        self._is_cancellable = is_cancellable
        """Whether an urgent close cancels the running call. It does for `on_change`, not for listeners."""
        self._is_for_lease = is_for_lease
        self.calls: deque[_Call] = deque()
        """The unfinished calls."""
        self._task: asyncio.Task[None] | None = None
        """Runs the coroutine of the first of them."""
        self._is_advance_scheduled = False
        self._progress = asyncio.Event()
        self.is_closer = False
        """Whether the callback is waiting in `finish_calls`."""
        self.close_deadline: float | None = None
        self._is_in_first_call = False
        self._is_discarding = False
        self._should_cancel_on_close = False

    # ---------------------------------------------------------------- calls

    async def call(self, value: T) -> None:
        """Deliver the first value, wait for the callback, and raise its exception."""
        runner = get_callback_runner()
        self._is_in_first_call = True
        try:
            result = await runner.run_and_wait(partial(self._invoke, runner, value))
            if isinstance(result, CoroutineType):
                await runner.run_coroutine(result)
        finally:
            self._is_in_first_call = False
            self._advance()

    def notify(self, value: T) -> None:
        """Deliver a value soon. An exception of the callback is logged."""
        loop = asyncio.get_running_loop()
        runner = get_callback_runner(loop, is_for_lease=self._is_for_lease)
        call = _Call(value)
        self.calls.append(call)
        self._busy_subscribers.add(self)
        self._create_context().run(runner.schedule, partial(self._make_call, loop, runner, call))

    def has_unreturned_calls(self, count: int) -> bool:
        """Whether at least this many calls are waiting for the callback to return."""
        return len(self.calls) >= count and not self.calls[-count].has_returned

    async def wait_for_progress(self, timeout_s: float | None) -> bool:
        """Wait until a call returns or finishes. Returns False on timeout."""
        self._progress.clear()
        with suppress(TimeoutError), CancelScope(timeout_s):
            return await self._progress.wait()
        return False

    async def wait_for_returns(self) -> None:
        """Wait until the calls that are pending now have returned. Their coroutines may still be running."""
        last_call = self.calls[-1] if self.calls else None
        while last_call is not None and not last_call.has_returned:
            await self.wait_for_progress(None)

    def _create_context(self) -> Context:
        context = copy_context()
        context.run(_caller.set, ref(self))
        return context

    def _invoke(self, runner: CallbackRunner, value: object) -> object:
        return runner.invoke(self._callback, value) if self._can_start(value) else None

    def _make_call(self, loop: asyncio.AbstractEventLoop, runner: CallbackRunner, call: _Call) -> None:
        """Call the callback. For a synchronous client, this runs in another thread."""
        # This comes first, so that a close either prevents the call or sees that it has started.
        call.has_started = True
        try:
            result = None if self._is_discarding else self._invoke(runner, call.value)
            if isinstance(result, CoroutineType):
                call.coroutine = result
        except Exception as error:  # noqa: BLE001 -- the event loop logs it
            call.error = error
        finally:
            call.has_returned = True
            if not self._is_advance_scheduled:
                self._is_advance_scheduled = True
                runner.call_in_loop(loop, self._advance)

    def _advance(self) -> None:
        """Remove the calls that have finished, and start the next coroutine."""
        self._is_advance_scheduled = False
        while self._task is None and self.calls and self.calls[0].has_returned:
            call = self.calls[0]
            if call.coroutine is None or self._is_discarding:
                self._remove_first_call(call.error)
            elif self._is_in_first_call:
                break
            else:
                self._start_task(call.value, call.coroutine)

        if not self.calls:
            self._busy_subscribers.discard(self)
        self._progress.set()

    def _start_task(self, value: object, coroutine: Coroutine[Any, Any, Any]) -> None:
        async def run_if_allowed() -> None:
            # A gate may close between the creation of the task and this step.
            if self._can_start(value):
                await coroutine

        async def run() -> None:
            await get_callback_runner(is_for_lease=self._is_for_lease).run_coroutine(run_if_allowed())

        self._task = asyncio.create_task(run(), name="danube-raft-callback", context=self._create_context())
        _running_tasks.add(self._task)
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        _running_tasks.discard(task)
        self._task = None
        self._remove_first_call(None if task.cancelled() else task.exception())
        if task.cancelling():
            # A loop that shuts down cancels its tasks once, and would leave a new task unfinished.
            while self.calls and self.calls[0].has_returned:
                self._remove_first_call(None)
        self._advance()

    def _remove_first_call(self, error: BaseException | None) -> None:
        call = self.calls.popleft()
        if call.coroutine is not None:
            # Python warns about a coroutine that has neither started nor been closed.
            call.coroutine.close()
        if error is not None:
            asyncio.get_running_loop().call_exception_handler(
                {"message": f"Exception in callback {self._callback!r}", "exception": error}
            )

    def _can_start(self, value: object) -> bool:
        return value is State.LOST or not any(gate.is_closed for gate in self._gates)

    # ---------------------------------------------------------------- closing

    def close(self) -> None:
        """Start no further call, and cancel the running coroutine unless it is the caller."""
        self._is_discarding = True
        if self._task is not None and not self._is_running_call_the_caller():
            self._task.cancel()
        self._progress.set()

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
        loop = asyncio.get_running_loop()
        while self._should_wait_on_close() and (timeout_s := self.close_deadline - loop.time()) > 0:
            if not await self.wait_for_progress(timeout_s):
                message = f"callback {self._callback!r} did not finish within {CLOSE_TIMEOUT_MS} ms of the close"
                get_callback_runner().schedule(partial(logging.getLogger("asyncio").warning, message))
                break

        if self._is_cancellable and self.calls and not self._is_discarding:
            self.close()

    async def wait_for_running_call(self) -> None:
        """Wait for a plain call that has started, which nothing can cancel."""
        while any(call.has_started and not call.has_returned for call in self.calls):
            await self.wait_for_progress(None)

    def _should_wait_on_close(self) -> bool:
        if self._is_discarding:
            # Even a cancelled call must end before a lock around its mirror is released.
            return self._task is not None
        if self._is_cancellable or not self._is_close_urgent():
            return bool(self.calls)
        return any(self._can_start(call.value) for call in self.calls)

    def _is_running_call_the_caller(self) -> bool:
        coroutine = self.calls[0].coroutine
        if get_calling_subscriber() is not self or coroutine is None:
            return False
        # If the current call has not started, the caller is a task or thread that an earlier call has left behind.
        return inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED

    def _is_close_urgent(self) -> bool:
        return any(gate.is_urgent for gate in self._gates)


def get_mirror_open_times() -> WeakKeyDictionary[Subscriber[Any], float]:
    """Return when the mirror of each `on_change` was opened, for all clients of the running loop."""
    return _open_times_by_loop.setdefault(asyncio.get_running_loop(), WeakKeyDictionary())


def get_calling_subscriber() -> Subscriber[Any] | None:
    """Return the subscriber whose call is the caller, or has started the caller's task or thread."""
    reference = _caller.get(None)
    return None if reference is None else reference()


async def finish_calls(subscribers: Collection[Subscriber[Any]]) -> None:
    """Wait for the callbacks of an object or a client that is closing."""
    caller = get_calling_subscriber()
    deadline = asyncio.get_running_loop().time() + CLOSE_TIMEOUT_MS / 1_000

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

"""Runs work that must not stop halfway in a short-lived thread, because Python runs signal handlers in the main thread.

Opening a pipe, starting a thread and terminating a ZeroMQ context each take several steps, and an interrupt
(`claim.py`) between two steps would lose the resource. The standard library also catches OSError in many places, and
would swallow the TimeoutError of an alarm. A thread costs about 0.1 ms, so requests use claims instead.

The threads are started with `_thread.start_new_thread`, which is a single step, unlike `threading.Thread.start`. Code
in them must not call `threading.current_thread`, which would register a dummy thread permanently.
"""

from __future__ import annotations

import _thread
import atexit
import contextvars
import queue
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import starmap
from typing import Any, TypeVar

from danube_raft.client.runtime.poller import Inbox, has_greenlets, new_inbox
from danube_raft.greenlets import destroy_hub, find_application_hub, is_in_hub, is_patched

T = TypeVar("T")

JOIN_POLL_MIN_S = 0.000_2
MAX_JOIN_POLL_S = 0.02

_shielded_thread_ids: set[int] = set()
_finalizers: dict[ThreadFinalizer, weakref.ref[Any]] = {}
"""Keeps the weak references alive. It is cleared at exit, when threads can no longer start."""
atexit.register(_finalizers.clear)


def can_wait_for_thread() -> bool:
    """Whether the caller may wait for another thread.

    Other threads stop during interpreter shutdown. gevent's hub runs signal handlers and finalizers, and cannot block.
    """
    return not sys.is_finalizing() and not (has_greenlets() and is_in_hub())


def run_shielded(function: Callable[..., T], *args: Any) -> T:
    """Return `function(*args)`. If the caller is interrupted, the function runs either completely or not at all.

    The function sees the caller's context variables. If no thread can run it, it runs in the calling thread.
    """
    if threading.get_ident() in _shielded_thread_ids or not can_wait_for_thread():
        return function(*args)

    outcome_queue: Inbox[tuple[Any, BaseException | None]] = new_inbox()
    try:
        _thread.start_new_thread(
            _run_in_shielded_thread,
            (contextvars.copy_context().run, (_run_and_queue_outcome, function, args, outcome_queue)),
        )
    except RuntimeError as failure:
        if _is_from_signal_handler(failure):
            raise
    else:
        result: T
        result, error = outcome_queue.get()
        if error is not None:
            raise error
        return result

    # No thread could start.
    return function(*args)


def _is_from_signal_handler(error: RuntimeError) -> bool:
    """Whether an error from starting a thread comes from Python code, which can only be a signal handler."""
    return error.__traceback__ is not None and error.__traceback__.tb_next is not None


def _run_in_shielded_thread(function: Callable[..., object], args: tuple[object, ...]) -> None:
    _shielded_thread_ids.add(threading.get_ident())
    try:
        function(*args)
    finally:
        _shielded_thread_ids.discard(threading.get_ident())
        # If gevent has patched `_thread`, this is a greenlet, and the hub belongs to the thread that started it.
        if not is_patched("_thread"):
            destroy_hub()


def _run_and_queue_outcome(
    function: Callable[..., object], args: tuple[object, ...], outcome_queue: Inbox[Any]
) -> None:
    try:
        outcome_queue.put((function(*args), None))
    except Exception as error:  # noqa: BLE001 -- the caller raises it
        outcome_queue.put((None, error))


def prepare_cleanup(function: Callable[[], object]) -> Callable[[object], object]:
    """Return a trigger, whose first call starts `function` in a thread. The trigger ignores its argument.

    The trigger executes no Python code. As the first call of an `except` or `finally` block, or as the callback of a
    weak reference, it therefore takes effect before any signal handler can run.
    """
    # The trigger's argument becomes the default of `next`, so later calls do not raise StopIteration.
    return partial(next, starmap(_thread.start_new_thread, [(_run_in_shielded_thread, (function, ()))]))


def clean_up_without_thread(failure: RuntimeError, cleanup: Callable[[], object]) -> None:
    """Handle the exception of a trigger: run `cleanup` in the calling thread if no thread could start."""
    if _is_from_signal_handler(failure):
        raise failure
    cleanup()


def run_with_cleanup_on_error(function: Callable[[], T], cleanup: Callable[[], object]) -> T:
    """Return `function()`. If it raises any exception, start `cleanup` in a thread."""
    start_cleanup = prepare_cleanup(cleanup)
    has_returned = False
    try:
        result = function()
        has_returned = True
    finally:
        if not has_returned:
            try:
                start_cleanup(None)
            except RuntimeError as failure:
                clean_up_without_thread(failure, cleanup)
    return result


class ThreadFinalizer:
    """Like `weakref.finalize`, but runs in a thread, because Python discards an interrupt in a finalizer."""

    def __init__(self, target: object, function: Callable[[], object]) -> None:
        self._function = function
        if sys.is_finalizing():
            return
        trigger = prepare_cleanup(self._finalize)
        # The trigger spawns a greenlet, which may never run in the thread that happens to collect the garbage. Only the
        # main thread's hub is sure to outlive the target.
        if is_patched("_thread") and (hub := find_application_hub()).main_hub:
            trigger = partial(hub.loop.run_callback_threadsafe, trigger)
        _finalizers[self] = weakref.ref(target, trigger)

    @property
    def is_pending(self) -> bool:
        """Whether the target is alive, and the finalizer has not been cancelled."""
        reference = _finalizers.get(self)
        return reference is not None and reference() is not None

    def cancel(self) -> None:
        """Do nothing when the target is garbage-collected."""
        _finalizers.pop(self, None)

    def _finalize(self) -> None:
        self.cancel()
        self._function()


def release_in_thread_after_gc(owner: object, resource: object) -> None:
    """Keep `resource` alive as long as `owner`, then drop it in a thread, because its finalizers run Python code."""
    # The call to `id` has no effect. The partial exists only to hold the reference.
    ThreadFinalizer(owner, partial(id, resource))


def wait_for_exit(is_alive: Callable[[], bool]) -> None:
    """Wait until another thread has exited, if the caller may wait. An interrupt can corrupt `Thread.join`."""
    if can_wait_for_thread():
        run_shielded(_poll_until_exit, is_alive)


def _poll_until_exit(is_alive: Callable[[], bool]) -> None:
    delay_s = JOIN_POLL_MIN_S
    while is_alive():
        # gevent may have patched `time.sleep` without `threading`, or the reverse.
        with suppress(queue.Empty):
            new_inbox().get(timeout=delay_s)
        delay_s = min(1.5 * delay_s, MAX_JOIN_POLL_S)

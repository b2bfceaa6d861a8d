"""Closes a watch, handle, mirror, lease or lock when an interrupt prevents its `with` block from closing it.

Python may run a signal handler at the start of `__exit__`, before any of its code. A distributed lock would then be
renewed for as long as the process lives, and the application might have no reference through which to close it.

A `with` statement looks up `__exit__` before it calls `__enter__`, and holds the result on the interpreter's stack
until it ends. No traceback refers to that stack. The statement's lookup therefore returns a new object, whose
destruction reveals the end of the statement. Any other lookup returns an ordinary method, because an application or a
debugger may drop that result while the lock is in use.
"""

from __future__ import annotations

import opcode
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from types import FrameType, MethodType
from typing import Any, TypeVar, cast

from danube_raft.client.runtime.shield import ThreadFinalizer

MethodT = TypeVar("MethodT", bound=Callable[..., None])

_WITH_OPCODE = opcode.opmap.get("LOAD_SPECIAL", opcode.opmap.get("BEFORE_WITH"))
"""The instruction with which a `with` statement looks up `__exit__`. Python 3.14 has replaced BEFORE_WITH."""


class WithBlock:
    """One execution of a `with` statement."""

    def __init__(self) -> None:
        self.close: Callable[[], None] | None = None
        """Closes what the statement has entered. None if it has entered nothing."""
        self.finalizer: ThreadFinalizer | None = None

    def close_if_entered(self) -> None:
        """Close the object, unless the statement has not entered it."""
        if self.close is not None:
            self.close()


def enter_block(context_manager: object, close: Callable[[], None]) -> WithBlock | None:
    """Call this first in `__enter__`. Returns the block, or None if no `with` statement has called `__enter__`."""
    block_ref = vars(context_manager).pop(_block_attribute_name(), None)
    block: WithBlock | None = None if block_ref is None else block_ref()
    if block is None or block.finalizer is None or not block.finalizer.is_pending:
        return None
    block.close = close
    return block


def guarded_exit(method: MethodT) -> MethodT:
    """Decorate `__exit__`, so that `close` runs in a thread if an entered block ends before `__exit__` has returned."""
    return cast("MethodT", _GuardedExit(method))


def _block_attribute_name() -> str:
    """Each thread has its own attribute, because several may be starting a `with` statement on the same object."""
    return f"_with_block_{threading.get_ident()}"


def _is_at_with_statement(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_code.co_code[frame.f_lasti] == _WITH_OPCODE


class _GuardedExit:
    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, context_manager: Any, _: type | None = None) -> Callable[..., None]:
        if context_manager is None:
            return self._method
        if not _is_at_with_statement(sys._getframe().f_back):  # noqa: SLF001 -- a documented function
            return MethodType(self._method, context_manager)

        block = WithBlock()
        # Python would release a bound method before calling it, but keeps a partial until the call returns.
        bound_exit = partial(self._exit, context_manager, block)
        block.finalizer = ThreadFinalizer(bound_exit, block.close_if_entered)
        vars(context_manager)[_block_attribute_name()] = weakref.ref(block)
        return bound_exit

    def _exit(self, context_manager: object, block: WithBlock, *exc_info: object) -> None:
        self._method(context_manager, *exc_info)
        assert block.finalizer is not None
        block.finalizer.cancel()
        block.finalizer = None

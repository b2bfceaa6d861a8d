"""Protects the ZeroMQ calls that pyzmq does not retry when a signal interrupts them (EINTR).

Any signal with a handler can interrupt a call, in any thread, and even if the call does not block.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import errno
from collections.abc import Callable
from functools import partial
from typing import TypeVar, TypeVarTuple

import zmq

T = TypeVar("T")
Args = TypeVarTuple("Args")


def retry_on_eintr(function: Callable[[*Args], T], *args: *Args) -> T:
    """Call a socket's `monitor`, `get_monitor_socket`, `unbind` or `disconnect`. An interrupted call has no effect."""
    while True:
        try:
            return function(*args)
        except zmq.ZMQError as error:
            if error.errno != errno.EINTR:
                raise


class SignalSafeContext(zmq.Context[zmq.Socket[bytes]]):
    """A context that releases its threads and descriptors even if a signal arrives while it terminates."""

    def term(self) -> None:
        """Terminate with signals blocked in this thread, because pyzmq abandons the context after EINTR."""
        if not hasattr(_signal, "pthread_sigmask"):  # Windows
            super().term()
            return
        # `signal` wraps these functions in Python code, where a handler could raise before the mask is restored.
        previous_mask = _signal.pthread_sigmask(_signal.SIG_BLOCK, ())
        restore_mask = partial(_signal.pthread_sigmask, _signal.SIG_SETMASK, previous_mask)
        try:
            _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
            super().term()
        finally:
            restore_mask()

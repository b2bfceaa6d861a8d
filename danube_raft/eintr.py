"""Protects the ZeroMQ calls that pyzmq does not resume correctly when a signal interrupts them (EINTR).

Any signal with a handler can interrupt a call, in any thread, and even if the call does not block.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import errno
import select
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, TypeVarTuple

import zmq

T = TypeVar("T")
Args = TypeVarTuple("Args")


def retry_on_eintr(function: Callable[[*Args], T], *args: *Args) -> T:
    """Return `function(*args)`, and retry the call if a signal interrupts it.

    Use it for a socket's `monitor`, `get_monitor_socket`, `unbind` and `disconnect`, which have no effect after EINTR.
    """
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
        # Windows has no signal masks. During interpreter shutdown, a stopped thread may hold a socket forever, and
        # SIGTERM must still work.
        if not hasattr(_signal, "pthread_sigmask") or sys.is_finalizing():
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


class SignalSafePoller(zmq.Poller):
    """A poller whose timeout is exact. After EINTR, pyzmq counts the elapsed time in whole seconds.

    Plain descriptors may be registered only for POLLIN.
    """

    def poll(self, timeout: int | None = None) -> list[tuple[Any, int]]:
        """Wait at most `timeout` milliseconds, and return the sockets that are ready, with their flags."""
        if timeout is None or timeout <= 0 or not self.sockets or not hasattr(select, "poll"):
            return super().poll(timeout)

        deadline = time.monotonic() + timeout / 1000
        descriptors = select.poll()
        for socket, _ in self.sockets:
            descriptor = socket if isinstance(socket, int) else socket.getsockopt(zmq.FD)
            descriptors.register(descriptor, select.POLLIN)

        # A ZeroMQ descriptor becomes readable on any change of its socket, and ZeroMQ's own poll re-arms it.
        while not (ready_sockets := super().poll(0)):
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                break
            descriptors.poll(1000 * remaining_s)
        return ready_sockets

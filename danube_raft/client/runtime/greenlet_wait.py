"""The waits that block only the calling greenlet. This module needs gevent, so `poller.py` imports it on demand.

A fork copies every greenlet, but only one thread. A greenlet that is waiting here during a fork never resumes in the
child, just as a thread would not. It would otherwise compete with the parent for its ZeroMQ sockets, and libzmq reports
EINTR forever for an inherited socket, on which pyzmq spins.
"""

from __future__ import annotations

import _thread
import math
import os
import queue
import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import gevent
import gevent.event
import gevent.select
import zmq
from gevent import monkey

T = TypeVar("T")

_native_poll = None if sys.platform == "win32" else monkey.get_original("select", "poll")
_parked_greenlets: list[object] = []
"""Keeps the greenlets of the parent process alive, because garbage collection would run their `finally` blocks."""


def _park_if_forked(pid: int) -> None:
    if os.getpid() != pid:
        _parked_greenlets.append(gevent.getcurrent())
        gevent.event.Event().wait()


class GreenletPoller(zmq.Poller):
    """A ZeroMQ poller. Plain descriptors may be registered only for POLLIN."""

    def __init__(self, should_yield: Callable[[], bool]) -> None:
        super().__init__()
        self._should_yield = should_yield
        self._pid = os.getpid()

    def poll(self, timeout: int | None = None) -> list[tuple[Any, int]]:
        """Wait at most `timeout` milliseconds, and return the sockets that are ready, with their flags."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout / 1000
        _park_if_forked(self._pid)

        # A ZeroMQ descriptor becomes readable on any change of its socket, and ZeroMQ's own poll re-arms it.
        while not (ready_sockets := super().poll(0)):
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                break

            # Unlike `select`, `poll` accepts descriptors above 1,023, which a busy server has.
            descriptors = gevent.select.poll() if _native_poll is None or self._should_yield() else _native_poll()
            for socket, _ in self.sockets:
                descriptor = socket if isinstance(socket, int) else socket.getsockopt(zmq.FD)
                descriptors.register(descriptor, gevent.select.POLLIN)
            descriptors.poll(None if timeout is None else 1000 * remaining_s)
            _park_if_forked(self._pid)
        return ready_sockets


class GreenletInbox(Generic[T]):
    """A queue that any thread may write to, and that one greenlet reads.

    gevent's own queues and events belong to one thread. Only an async watcher can wake a hub from another thread.
    """

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._watcher: Any = None
        """Wakes the reader, while it is waiting."""
        self._watcher_lock = _thread.RLock()
        """Keeps the watcher open during a wake-up. gevent does not patch this lock, so its holder must not wait."""

    def put(self, item: T) -> None:
        """Append an item. Never blocks."""
        self._items.append(item)
        with self._watcher_lock:
            if self._watcher is not None:
                self._watcher.send()

    def get(self, *, timeout: float | None = None) -> T:
        """Remove and return the oldest item. Raises `queue.Empty` after `timeout` seconds."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while not self._items:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                raise queue.Empty
            self._wait(None if timeout is None else remaining_s)
        return self._items.popleft()

    def _wait(self, timeout_s: float | None) -> None:
        pid = os.getpid()
        wakeup = gevent.event.Event()
        watcher = gevent.get_hub().loop.async_()
        try:
            watcher.start(wakeup.set)
            # A writer first appends and then reads the watcher, so either it wakes the reader or its item is seen here.
            self._watcher = watcher
            if not self._items:
                wakeup.wait(timeout_s)
                _park_if_forked(pid)
        finally:
            with self._watcher_lock:
                self._watcher = None
            watcher.close()

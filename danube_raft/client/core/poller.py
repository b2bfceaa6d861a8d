"""Waiting for sockets and for other threads, in threads and in gevent greenlets.

After `gevent.monkey.patch_all()`, an application's threads are greenlets. gevent does not patch ZeroMQ, so an ordinary
poll would block all of them. Its queues cannot be written to by the background thread, which is no greenlet.
`greenlet_wait.py` has the replacements.

A server may import the application before it applies the patches (`gunicorn --preload`). The client therefore looks up
patched names at the time of use: `queue.SimpleQueue`, not `from queue import SimpleQueue`.
"""

from __future__ import annotations

import queue
import sys
from typing import Protocol, TypeVar

import zmq

from danube_raft.eintr import SignalSafePoller

T = TypeVar("T")


class Inbox(Protocol[T]):
    """A queue that any thread may write to, and that one thread or greenlet reads."""

    def put(self, item: T, /) -> None:
        """Append an item. Never blocks."""

    def get(self, *, timeout: float | None = None) -> T:
        """Remove and return the oldest item. Raises `queue.Empty` after `timeout` seconds."""


def has_greenlets(module_name: str = "select") -> bool:
    """Whether gevent has patched a module of the standard library."""
    gevent_monkey = sys.modules.get("gevent.monkey")
    return gevent_monkey is not None and bool(gevent_monkey.is_module_patched(module_name))


def new_poller() -> zmq.Poller:
    """Create a poller that blocks only the calling thread or greenlet."""
    if not has_greenlets():
        return SignalSafePoller()
    from danube_raft.client.core.greenlet_wait import GreenletPoller  # noqa: PLC0415 -- it needs gevent

    return GreenletPoller()


def new_inbox() -> Inbox[T]:
    """Create an inbox that blocks only the calling thread or greenlet."""
    if not has_greenlets():
        return queue.SimpleQueue()
    from danube_raft.client.core.greenlet_wait import GreenletInbox  # noqa: PLC0415 -- it needs gevent

    return GreenletInbox()

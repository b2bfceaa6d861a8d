"""Waiting for sockets and for other threads, in threads and in gevent greenlets.

After `gevent.monkey.patch_all()`, an application's threads are greenlets. gevent does not patch ZeroMQ, so an ordinary
poll would block all of them. Its queues cannot be written to by the background thread, which is no greenlet.
`greenlet_wait.py` has the replacements.

A wait lets other greenlets run:

- always, if `threading` or `select` is patched.
- with other patches, only if it is *open-ended*, such as the wait for an event or a lock, which another greenlet may
  have to end. A request blocks, because the caller may hold a native lock that the next greenlet would deadlock on.
- never without patches, like the waits of the standard library.

A server may import the application before it applies the patches (`gunicorn --preload`), so each wait checks them anew.
"""

from __future__ import annotations

from _queue import Empty, SimpleQueue
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

import zmq

from danube_raft.eintr import SignalSafePoller
from danube_raft.greenlets import find_hub, has_any_patch, is_in_hub, is_patched

T = TypeVar("T")


class Inbox(Protocol[T]):
    """A queue that any thread may write to, and that one thread or greenlet reads."""

    def put(self, item: T, /) -> None:
        """Append an item. Never blocks."""

    def get(self, *, timeout: float | None = None) -> T:
        """Remove and return the oldest item. Raises `queue.Empty` after `timeout` seconds."""


def has_greenlets() -> bool:
    """Whether a request may yield to other greenlets."""
    return is_patched("select", "_thread")


def should_yield(is_open_ended: bool) -> bool:
    """Whether a wait of the caller must let other greenlets run."""
    if is_patched("_thread"):
        return True
    may_yield = has_any_patch() if is_open_ended else is_patched("select")
    return may_yield and find_hub() is not None and not is_in_hub()


def new_poller() -> zmq.Poller:
    """Create a poller that blocks only the calling thread or greenlet."""
    if not has_greenlets():
        return SignalSafePoller()
    from danube_raft.client.runtime.greenlet_wait import GreenletPoller  # noqa: PLC0415 -- it needs gevent

    return GreenletPoller(partial(should_yield, is_open_ended=False))


def new_native_inbox() -> Inbox[T]:
    """Create an inbox that blocks the whole thread. gevent replaces the class only in `queue`, not in `_queue`."""
    inbox: SimpleQueue[T] = SimpleQueue()
    # In Python 3.11, the first `get` waits forever if its timeout expires before it starts to wait.
    with suppress(Empty):
        inbox.get_nowait()
    return inbox


def new_inbox(is_open_ended: bool = False) -> Inbox[T]:
    """Create an inbox that blocks only the calling thread or greenlet."""
    if not should_yield(is_open_ended):
        return new_native_inbox()
    from danube_raft.client.runtime.greenlet_wait import GreenletInbox  # noqa: PLC0415 -- it needs gevent

    return GreenletInbox()

"""The leadership handle for threads. It polls its node in a background thread; see `leader_view.py`.

The thread does not hold the handle while it waits, so a handle that the program has dropped is collected. Then its finalizer ends the thread,
as `close` does. Nothing here waits for a lock: a signal handler may have interrupted the thread that holds it.
"""

# ruff: noqa: SLF001 -- the handle and its thread are parts of one

from __future__ import annotations

import contextlib
import os
import queue
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Self
from weakref import finalize, ref

import zmq

from danube_raft.client.core.call import Call
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.leader_view import HOLD_MS, PAUSE_MS, Attachment, Leadership
from danube_raft.client.core.link import Link, Owner, now_ms, open_context
from danube_raft.client.core.poller import new_poller
from danube_raft.client.core.session import ClientSession
from danube_raft.client.sync.channel import Channel, Pool
from danube_raft.errors import DanubeRaftError


class LeadershipHandle(Attachment):
    """Which node leads, as the node at `endpoint` (host:port) sees it. Opened by `MetadataStore.leadership`, or directly.

    If that node cannot be reached, or has not replied for 3 s, the leader is unknown. The handle reconnects by itself.
    Thread-safe. In a child process that was forked after the handle was opened, the leader is unknown, and a wait for it
    raises Rejected.
    """

    def __init__(
        self,
        endpoint: str,
        pool: Pool | None = None,
        *,
        key: str | None = None,
        key_file: str | Path | None = None,
    ) -> None:
        super().__init__(endpoint, Owner())
        keyring = Keyring(key, key_file) if pool is None else pool.keyring
        self._pool = pool
        if pool is not None:
            pool.owner.check_usable()
        self._waiting: set[queue.SimpleQueue[None]] = set()
        """One for each thread that waits for news."""
        wake_read, wake_write = os.pipe()
        self._thread = threading.Thread(
            target=_attend, args=(ref(self), keyring, wake_read), name="danube-raft-leadership", daemon=True
        )
        self._thread.start()
        self._end = finalize(self, _end, self._owner, wake_write)
        self._end.atexit = False
        if pool is not None:
            pool.opened(self)

    def wait(self, timeout_ms: int | None = None, known: Leadership | None = None) -> Leadership | None:
        """Wait until the state differs from `known` (None: from the present state), and return it.

        Returns None if that does not happen in time, or if the handle is closed.
        """
        self._owner.check_process()
        known = known or self.state
        until = None if timeout_ms is None else now_ms() + timeout_ms
        news: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._waiting.add(news)
        try:
            while not self._ended and self.state == known:
                news.get(timeout=None if until is None else max(0.0, until - now_ms()) / 1000)
        except queue.Empty:
            pass
        finally:
            self._waiting.discard(news)
        return self._change_from(known)

    def changes(self) -> Iterator[Leadership]:
        """Yield the present state, and then every change until the handle is closed. A slow reader gets the newest state."""
        self._owner.check_process()
        state: Leadership | None = self.state
        while state is not None and not self._ended:
            yield state
            state = self.wait(None, state)

    def close(self) -> None:
        """Close the handle, from any thread. Threads that wait for a change get None."""
        if self._owner.forked:
            # The thread and its pipe belong to the parent.
            return
        self._closed = True
        self._tell()
        self._end()
        if threading.current_thread() is not self._thread and not sys.is_finalizing():
            self._thread.join()
        if self._pool is not None:
            self._pool.ended(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _tell(self) -> None:
        for news in list(self._waiting):
            news.put(None)


def _end(owner: Owner, wake: int) -> None:
    """End the thread of a handle. In a forked process it belongs to the parent."""
    if not owner.forked:
        with contextlib.suppress(BrokenPipeError):  # it has ended
            os.write(wake, b"x")
        os.close(wake)


def _attend(held: ref[LeadershipHandle], keyring: Keyring, wake: int) -> None:
    """Poll the node until `wake` is readable. A bug closes the handle, and Python prints it."""
    context = open_context()
    channel = Channel(lambda endpoint: Link(context, endpoint, keyring), wake)
    try:
        _poll(held, channel, wake)
    finally:
        if (handle := held()) is not None:
            handle._closed = True
            handle._tell()
            del handle
        channel.close()
        context.term()
        os.close(wake)


def _poll(held: ref[LeadershipHandle], channel: Channel, wake: int) -> None:
    session = ClientSession()
    while (handle := held()) is not None and not handle._closed:
        poll = Call(session, *handle._request(), now_ms(), HOLD_MS, once=True)
        del handle
        with contextlib.suppress(DanubeRaftError):
            channel.run(poll)
        if (handle := held()) is not None:
            handle._learn(poll)
            handle._tell()
            del handle
        if poll.result is None:
            pause = new_poller()
            pause.register(wake, zmq.POLLIN)
            pause.poll(PAUSE_MS)

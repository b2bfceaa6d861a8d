"""The synchronous leadership handle, which polls its node in a background thread (see `core/leader_view.py`).

The thread keeps only a weak reference to the handle while it waits, so an unreferenced handle is garbage-collected. Its
finalizer then stops the thread, as `close` does. This module never waits for a lock, because a signal handler may have
interrupted the thread that holds it.
"""

# ruff: noqa: SLF001 -- the polling thread is part of the handle

from __future__ import annotations

import contextlib
import os
import queue
import sys
import threading
from collections.abc import Generator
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
from danube_raft.client.sync.channel import Channel
from danube_raft.client.sync.pool import Pool
from danube_raft.errors import DanubeRaftError


class LeadershipHandle(Attachment):
    """Tracks the Raft leader, as seen by one node. Open it with `MetadataStore.leadership`, or construct it directly.

    The leader is unknown while the node is unreachable or has not responded for 3 seconds. The handle reconnects
    automatically and is thread-safe. Reading its properties sends no request. In a process forked after the handle was
    opened, the leader is unknown and waiting raises `Rejected`.

    Args:
        endpoint: Client address of the node, as `host:port`.
        pool: For internal use.
        key: The text of an access key, as in `MetadataStore`.
        key_file: Path of an access key file, as in `MetadataStore`.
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
        """One queue for each thread that is waiting for a change."""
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
        """Wait for the leadership state to change.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            known: The state to compare with. Defaults to the current state.

        Returns:
            The new state, or None on timeout or if the handle is closed.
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

    def changes(self) -> Generator[Leadership, None, None]:
        """Yield the current state, then each change until the handle is closed. A slow reader skips to the latest."""
        self._owner.check_process()
        state: Leadership | None = self.state
        while state is not None and not self._ended:
            yield state
            state = self.wait(None, state)

    def close(self) -> None:
        """Close the handle, from any thread. Pending calls to `wait` return None."""
        if self._owner.forked:
            # The thread and its pipe belong to the parent process.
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
    """Stop the thread of a handle, unless it belongs to the parent process."""
    if not owner.forked:
        with contextlib.suppress(BrokenPipeError):  # the thread has exited
            os.write(wake, b"x")
        os.close(wake)


def _attend(held: ref[LeadershipHandle], keyring: Keyring, wake: int) -> None:
    """Poll the node until `wake` is readable. An unexpected exception closes the handle, and Python prints it."""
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

"""The synchronous leadership handle, which polls its node in its own thread (see `core/leader_view.py`).

The thread keeps only a weak reference to the handle while it waits, so an unreferenced handle is garbage-collected. Its
finalizer then stops the thread, as `close` does. The caller never waits for a lock, because a signal handler may have
interrupted the thread that holds it.

The handle does not use the event loop of `background.py`, because that loop runs the application's callbacks. A slow
callback would hide a failover, and a callback could not call `wait`.
"""

# ruff: noqa: SLF001 -- the polling thread is part of the handle

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Self
from weakref import ref

import zmq

from danube_raft.client.core.call import Call
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.leader_view import RETRY_DELAY_MS, STATE_VALIDITY_MS, Leadership, LeaderView
from danube_raft.client.core.link import Connector, ForkGuard, now_ms, open_context
from danube_raft.client.core.session import ClientSession
from danube_raft.client.runtime.poller import Inbox, new_inbox, new_poller
from danube_raft.client.runtime.shield import ThreadFinalizer, join_thread, run_shielded, run_with_cleanup_on_error
from danube_raft.client.runtime.with_block import enter_block, guarded_exit
from danube_raft.client.sync.channel import Channel
from danube_raft.client.sync.pool import Pool
from danube_raft.client.sync.wake_pipe import WakePipe
from danube_raft.errors import DanubeRaftError
from danube_raft.greenlets import destroy_hub, is_patched


class LeadershipHandle(LeaderView):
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
        super().__init__(endpoint, ForkGuard())
        keyring = Keyring(key, key_file) if pool is None else pool.keyring
        if pool is not None:
            pool.owner.check_usable()
        self._waiters: set[Inbox[None]] = set()
        """One queue for each thread that is waiting for a change."""
        self._polling_thread = _PollingThread(ref(self), self._owner_process, keyring, pool)
        self._finalizer = ThreadFinalizer(self, self._polling_thread.close)
        run_with_cleanup_on_error(partial(run_shielded, self._polling_thread.start), self._polling_thread.close)

    def wait(self, timeout_ms: int | None = None, known: Leadership | None = None) -> Leadership | None:
        """Wait for the leadership state to change.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            known: The state to compare with. Defaults to the current state.

        Returns:
            The new state, or None on timeout or if the handle is closed.
        """
        self._owner_process.check_process()
        known = known or self.state
        deadline = None if timeout_ms is None else now_ms() + timeout_ms

        wakeup_queue: Inbox[None] = new_inbox(is_open_ended=True)
        self._waiters.add(wakeup_queue)
        try:
            while not self._is_stopped and self.state == known:
                timeout_s = None if deadline is None else max(0.0, deadline - now_ms()) / 1000
                wakeup_queue.get(timeout=timeout_s)
        except queue.Empty:
            pass
        finally:
            self._waiters.discard(wakeup_queue)
        return self._state_if_changed(known)

    def changes(self) -> Generator[Leadership, None, None]:
        """Yield the current state, then each change until the handle is closed. A slow reader skips to the latest."""
        self._owner_process.check_process()
        state: Leadership | None = self.state
        while state is not None and not self._is_stopped:
            yield state
            state = self.wait(known=state)

    def close(self) -> None:
        """Close the handle, from any thread. Pending calls to `wait` return None."""
        self._polling_thread.close()
        self._finalizer.cancel()

    def __enter__(self) -> Self:
        enter_block(self, self.close)
        return self

    @guarded_exit
    def __exit__(self, *_: object) -> None:
        self.close()

    def _wake_waiters(self) -> None:
        for wakeup_queue in list(self._waiters):
            wakeup_queue.put(None)


class _PollingThread:
    """The thread of a handle. The pool and the handle's finalizer refer to this object instead of the handle."""

    def __init__(
        self, handle_ref: ref[LeadershipHandle], owner: ForkGuard, keyring: Keyring, pool: Pool | None
    ) -> None:
        self._handle_ref = handle_ref
        self._owner_process = owner
        self._keyring = keyring
        self._pool = pool
        self._wake_pipe = WakePipe()
        self._thread: threading.Thread | None = None
        self._lock = threading.RLock()
        """Orders `start` and `_stop`, which run in separate threads if the constructor of the handle is interrupted."""

    def start(self) -> None:
        """Start the thread, unless the handle is closed. The caller must be shielded."""
        with self._lock:
            if self._owner_process.closed:
                return
            self._wake_pipe.open()
            thread = threading.Thread(target=self._run, name="danube-raft-leadership", daemon=True)
            thread.start()
            self._thread = thread
            if self._pool is not None:
                self._pool.register(self)

    def close(self) -> None:
        """Close the handle and stop the thread, unless they belong to the parent process."""
        if not self._owner_process.is_forked:
            run_shielded(self._stop, threading.get_ident())

    def _stop(self, caller_thread_id: int) -> None:
        with self._lock:
            self._owner_process.closed = True
            thread = self._thread
        self._close_handle()
        self._wake_pipe.wake()

        if thread is None:
            self._wake_pipe.close()
        elif thread.ident != caller_thread_id:
            join_thread(thread)
            # The destruction of a Thread runs Python code, in which the application's thread would lose an interrupt.
            self._thread = None
        if self._pool is not None:
            self._pool.unregister(self)

    def _close_handle(self) -> None:
        if (handle := self._handle_ref()) is not None:
            handle._closed = True
            handle._wake_waiters()

    def _run(self) -> None:
        """Poll the node until the pipe is readable. An unexpected exception closes the handle, and Python prints it."""
        wake_fd = self._wake_pipe.read_end
        context = open_context()
        assert wake_fd is not None
        channel = Channel(Connector(context, self._keyring), wake_fd)

        try:
            _poll_forever(self._handle_ref, channel, wake_fd)
        finally:
            self._close_handle()
            channel.close()
            context.term()
            self._wake_pipe.close()
            if not is_patched("_thread"):
                destroy_hub()


def _poll_forever(handle_ref: ref[LeadershipHandle], channel: Channel, wake_fd: int) -> None:
    session = ClientSession()
    while (handle := handle_ref()) is not None and not handle._closed:
        poll_call = Call(session, *handle._build_poll_request(), now_ms(), STATE_VALIDITY_MS, single_attempt=True)
        del handle
        with contextlib.suppress(DanubeRaftError):
            channel.run(poll_call)

        if (handle := handle_ref()) is not None:
            handle._apply_poll_result(poll_call)
            handle._wake_waiters()
            del handle

        if poll_call.result is None:
            poller = new_poller()
            poller.register(wake_fd, zmq.POLLIN)
            poller.poll(RETRY_DELAY_MS)

"""The channel that threads of the synchronous client share under high concurrency.

With many requests in flight, sending one frame per request costs more than passing replies between threads. The pool
(`pool.py`) then routes requests through a single `SharedChannel`, which batches them into common frames.

The channel does not use the event loop of `background.py`, because that loop runs `async def` callbacks. One that
blocks would delay the requests of all threads, and one that waits for such a thread would deadlock.
"""

from __future__ import annotations

import os
import queue
from collections import deque
from weakref import finalize

from danube_raft.client.core.call import Call
from danube_raft.client.core.link import Connector, now_ms
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.core.pending_call import PendingCall
from danube_raft.client.runtime.claim import Claim
from danube_raft.client.runtime.claim_lock import RECHECK_INTERVAL_MS
from danube_raft.client.runtime.poller import Inbox, new_inbox
from danube_raft.client.sync.channel import Channel
from danube_raft.errors import Uncertain


class SharedChannel:
    """A channel on which the requests of concurrent threads share frames (the leader/followers pattern).

    One waiting thread is the *I/O thread*: it sends and receives for all threads until its own call completes, and then
    wakes a successor, so there is no extra thread to start or stop. The main thread never takes part, because a signal
    handler could block it while it is the I/O thread. Neither do greenlets, which can be killed at any wait.

    Other threads can still be interrupted, with `PyThreadState_SetAsyncExc`. If the I/O thread is interrupted, its
    successor fails the requests in flight as Uncertain and reconnects.
    """

    def __init__(self, connector: Connector) -> None:
        self._wake_read_end, self._wake_write_end = os.pipe()
        """A pipe that ends the I/O thread's poll."""
        self._close_pipe = finalize(self, _close_pipe, self._wake_read_end, self._wake_write_end)
        self._close_pipe.atexit = False
        self._channel = Channel(connector, self._wake_read_end)
        self._multiplexer = Multiplexer(self._channel.ensure_link)
        self._needs_reset = False
        """Set while there is an I/O thread, and still set if an exception has stopped that thread."""
        self._is_polling = False
        self._unstarted_calls: deque[PendingCall] = deque()
        """The calls that the I/O thread has yet to start."""
        self._waiters: dict[PendingCall, Inbox[None]] = {}
        """How to wake the thread of each call that has not completed."""

    @property
    def is_caller_the_io_thread(self) -> bool:
        """Whether a finalizer has interrupted the I/O thread. Its request must use another channel."""
        return self._channel.lock.is_held_by_caller

    def run(self, claim: Claim, call: Call) -> None:
        """Wait until the call has a result, or raise its error."""
        pending_call = PendingCall(call, self._on_call_done)
        io_thread_lock = self._channel.lock
        wakeup_queue: Inbox[None] = new_inbox()

        try:
            self._waiters[pending_call] = wakeup_queue
            self._unstarted_calls.append(pending_call)
            while pending_call in self._waiters:
                if io_thread_lock.try_acquire(claim):
                    self._run_io_loop(pending_call)
                else:
                    self._wake_io_thread()
                    try:
                        wakeup_queue.get(timeout=RECHECK_INTERVAL_MS / 1000)
                    except queue.Empty:
                        continue
        finally:
            self._waiters.pop(pending_call, None)
            io_thread_lock.release(claim)
            if not io_thread_lock.is_held:
                # The thread that has waited longest becomes the next I/O thread.
                for next_waiter_queue in self._waiters.copy().values():
                    next_waiter_queue.put(None)
                    break

        if pending_call.error is not None:
            raise pending_call.error

    def _run_io_loop(self, own_call: PendingCall) -> None:
        if self._needs_reset:
            self._reset()
        self._needs_reset = True
        while own_call in self._waiters:
            self._run_io_iteration(own_call)
        self._needs_reset = False

    def _run_io_iteration(self, own_call: PendingCall) -> None:
        now = now_ms()
        while self._unstarted_calls:
            # The call leaves the queue only after it has an ID, so `_reset` cannot overlook it.
            pending_call = self._unstarted_calls[0]
            if pending_call in self._waiters:
                self._multiplexer.start(pending_call, now)
            self._unstarted_calls.popleft()

        # A thread first adds its call and then reads the flag, so either it wakes the I/O thread or the I/O thread sees
        # its call.
        self._is_polling = True
        should_wait = not self._unstarted_calls and own_call in self._waiters
        is_wake_pipe_readable = self._channel.exchange(self._multiplexer, should_wait=should_wait)
        if is_wake_pipe_readable:
            os.read(self._wake_read_end, 4_096)
        self._is_polling = False

    def _reset(self) -> None:
        """Fail the started requests after an exception in the I/O thread, which may have left anything half done."""
        self._multiplexer = Multiplexer(self._channel.ensure_link)
        for pending_call in self._waiters.copy():
            if pending_call.call_id:
                pending_call.error = Uncertain(
                    "the thread that was sending the request was interrupted; a write may have been applied"
                )
                self._on_call_done(pending_call)
        self._channel.close()

    def _wake_io_thread(self) -> None:
        if self._is_polling:
            is_wakeup_sent = False
            self._is_polling = False
            try:
                os.write(self._wake_write_end, b"x")
                is_wakeup_sent = True
            finally:
                if not is_wakeup_sent:
                    # An interrupt has kept this thread from waking the I/O thread, so the next thread must do it.
                    self._is_polling = True

    def _on_call_done(self, pending_call: PendingCall) -> None:
        wakeup_queue = self._waiters.pop(pending_call, None)
        if wakeup_queue is not None:
            wakeup_queue.put(None)

    def close(self) -> None:
        """Close all connections. No thread may be in `run`."""
        self._channel.close()
        self._close_pipe()


def _close_pipe(read_end: int, write_end: int) -> None:
    os.close(read_end)
    os.close(write_end)

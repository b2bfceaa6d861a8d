"""The channel that threads of the synchronous client share under high concurrency.

With many requests in flight, sending one frame per request costs more than passing replies between threads. The pool
(`pool.py`) then routes requests through a single `SharedChannel`, which batches them into common frames.
"""

from __future__ import annotations

import os
import queue
from collections import deque
from weakref import finalize

from danube_raft.client.core.call import Call
from danube_raft.client.core.claim import Claim
from danube_raft.client.core.claim_lock import RECHECK_MS
from danube_raft.client.core.link import Connector, now_ms
from danube_raft.client.core.multiplexer import Multiplexer, PendingCall
from danube_raft.client.sync.channel import Channel
from danube_raft.client.sync.wake_pipe import WakePipe
from danube_raft.errors import Uncertain


class SharedChannel:
    """A channel on which the requests of concurrent threads share frames (the leader/followers pattern).

    One waiting thread is the *driver*: it sends and receives for all threads until its own call completes, and then
    wakes a successor, so there is no extra thread to start or stop. The main thread never takes part, because a signal
    handler could block it while it drives. Neither do greenlets, which can be killed at any wait.

    Other threads can still be interrupted, with `PyThreadState_SetAsyncExc`. If the driver is interrupted, the next
    driver fails the requests in flight as Uncertain and reconnects.
    """

    def __init__(self, connector: Connector) -> None:
        self._pipe = WakePipe()
        """Ends the driver's poll."""
        self._pipe.open()
        self._close_pipe = finalize(self, self._pipe.close)
        self._close_pipe.atexit = False
        self._channel = Channel(connector, self._pipe.read_end)
        self._multiplexer = Multiplexer(self._channel.ensure_link)
        self._is_dirty = False
        """Set while a thread drives, and still set if an exception has stopped that thread."""
        self._is_polling = False
        self._arrivals: deque[PendingCall] = deque()
        """The calls that the driver has yet to start."""
        self._waiters: dict[PendingCall, queue.SimpleQueue[None]] = {}
        """How to wake the thread of each call that has not completed."""

    @property
    def is_driven_by_caller(self) -> bool:
        """Whether a finalizer has interrupted the driver. Its request must use another channel."""
        return self._channel.lock.is_held_by_caller

    def run(self, claim: Claim, call: Call) -> None:
        """Wait until the call has a result, or raise its error."""
        pending, driver_lock = PendingCall(call, self._on_call_done), self._channel.lock
        wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()
        try:
            self._waiters[pending] = wakeup
            self._arrivals.append(pending)
            while pending in self._waiters:
                if driver_lock.try_acquire(claim):
                    self._drive(pending)
                else:
                    self._wake_driver()
                    try:
                        wakeup.get(timeout=RECHECK_MS / 1000)
                    except queue.Empty:
                        continue
        finally:
            self._waiters.pop(pending, None)
            driver_lock.release(claim)
            if not driver_lock.is_held:
                for successor in self._waiters.copy().values():
                    successor.put(None)
                    break
        if pending.error is not None:
            raise pending.error

    def _drive(self, own_call: PendingCall) -> None:
        if self._is_dirty:
            self._reset()
        self._is_dirty = True
        while own_call in self._waiters:
            self._drive_once(own_call)
        self._is_dirty = False

    def _drive_once(self, own_call: PendingCall) -> None:
        now = now_ms()
        while self._arrivals:
            # The call leaves the queue only after it has an ID, so `_reset` cannot overlook it.
            pending = self._arrivals[0]
            if pending in self._waiters:
                self._multiplexer.start(pending, now)
            self._arrivals.popleft()
        # A thread first adds its call and then reads the flag, so either it wakes the driver or the driver sees its
        # call.
        self._is_polling = True
        if self._channel.exchange(self._multiplexer, should_wait=not self._arrivals and own_call in self._waiters):
            assert self._pipe.read_end is not None
            os.read(self._pipe.read_end, 4_096)
        self._is_polling = False

    def _reset(self) -> None:
        """Fail the started requests after an exception in the driver, which may have left anything half done."""
        self._multiplexer = Multiplexer(self._channel.ensure_link)
        for pending in self._waiters.copy():
            if pending.call_id:
                pending.error = Uncertain(
                    "the thread that was sending the request was interrupted; a write may have been applied"
                )
                self._on_call_done(pending)
        self._channel.close()

    def _wake_driver(self) -> None:
        if self._is_polling:
            self._is_polling = has_woken = False
            try:
                self._pipe.wake_unlocked()
                has_woken = True
            finally:
                if not has_woken:
                    # An interrupt has kept this thread from waking the driver, so the next thread must do it.
                    self._is_polling = True

    def _on_call_done(self, pending: PendingCall) -> None:
        wakeup = self._waiters.pop(pending, None)
        if wakeup is not None:
            wakeup.put(None)

    def close(self) -> None:
        """Close all connections. No thread may be in `run`."""
        self._channel.close()
        self._close_pipe()

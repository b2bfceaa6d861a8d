"""The channel that threads of the synchronous client share under high concurrency.

With many requests in flight, sending one frame per request costs more than passing replies between threads. The pool
(`pool.py`) then routes requests through a single `SharedChannel`, which batches them into common frames.
"""

from __future__ import annotations

import os
import queue
import threading
from collections import deque
from weakref import finalize

from danube_raft.client.core.call import Call
from danube_raft.client.core.link import Connect, now_ms
from danube_raft.client.core.multiplexer import Flight, Multiplexer
from danube_raft.client.sync.channel import Channel
from danube_raft.errors import Uncertain


def _close_all(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


class SharedChannel:
    """A channel on which the requests of concurrent threads share frames (the leader/followers pattern).

    One waiting thread is the *driver*: it sends and receives for all threads until its own call completes, and then
    wakes a successor, so there is no extra thread to start or stop. The main thread never takes part, because a signal
    handler could block it while it drives. Neither do greenlets, which can be killed at any wait.
    """

    def __init__(self, connect: Connect) -> None:
        self._wake, self._bell = os.pipe()
        """Writing a byte to `_bell` interrupts the driver's poll."""
        self._close_pipe = finalize(self, _close_all, self._wake, self._bell)
        self._close_pipe.atexit = False
        self._channel = Channel(connect, self._wake)
        self._multiplexer = Multiplexer(self._channel.prepare)
        self._driving = threading.Lock()
        self._driver: int | None = None
        self._is_polling = False
        self._arrivals: deque[Flight] = deque()
        """Flights that the driver has yet to start."""
        self._waiters: dict[Flight, queue.SimpleQueue[None]] = {}
        """How to wake the thread of each flight that has not landed."""

    @property
    def is_driven_by_caller(self) -> bool:
        """Whether a finalizer has interrupted the driver. Its request must use another channel."""
        return self._driver == threading.get_ident()

    def run(self, call: Call) -> None:
        """Wait until the call has a result, or raise its error."""
        flight = Flight(call, self._landed)
        woken = self._waiters[flight] = queue.SimpleQueue()
        try:
            self._arrivals.append(flight)
            while flight in self._waiters:
                if self._driving.acquire(blocking=False):
                    self._drive(flight)
                else:
                    self._ring()
                    woken.get()
        finally:
            self._waiters.pop(flight, None)
            if not self._driving.locked():
                # Without a driver, the remaining threads would wait forever.
                for successor in self._waiters.copy().values():
                    successor.put(None)
                    break
        if flight.error is not None:
            raise flight.error

    def _drive(self, own: Flight) -> None:
        finished = False
        try:
            self._driver = threading.get_ident()
            while own in self._waiters:
                self._turn(own)
            finished = True
        finally:
            if not finished:
                self._reset()
            self._driver, self._is_polling = None, False
            self._driving.release()

    def _turn(self, own: Flight) -> None:
        now = now_ms()
        while self._arrivals:
            flight = self._arrivals.popleft()
            if flight in self._waiters:
                self._multiplexer.start(flight, now)
        # A thread first adds its flight and then reads the flag, so either it rings or the driver sees its flight.
        self._is_polling = True
        if self._channel.exchange(self._multiplexer, waits=not self._arrivals and own in self._waiters):
            os.read(self._wake, 4_096)
        self._is_polling = False

    def _reset(self) -> None:
        """Fail all requests after an exception in the driver, which may have left anything half done."""
        self._multiplexer = Multiplexer(self._channel.prepare)
        for flight in self._waiters.copy():
            flight.error = Uncertain(
                "the thread that was sending the request was interrupted; a write may have been applied"
            )
            self._landed(flight)
        self._channel.close()

    def _ring(self) -> None:
        if self._is_polling:
            self._is_polling = False
            os.write(self._bell, b"x")

    def _landed(self, flight: Flight) -> None:
        woken = self._waiters.pop(flight, None)
        if woken is not None:
            woken.put(None)

    def close(self) -> None:
        """Close all connections. No thread may be in `run`."""
        self._channel.close()
        self._close_pipe()

"""A mutex that is owned by a claim (`claim.py`), so that an interrupt cannot leave it locked.

A release is idempotent, and only speeds up the next acquisition: a lock whose claim is inactive is free. An interrupt
can also skip a wake-up, so a waiting thread rechecks its condition periodically.

A signal handler may interrupt any of these methods and call them itself, so none of them holds an internal lock.
"""

from __future__ import annotations

import math
import queue
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from danube_raft.client.core.link import now_ms
from danube_raft.client.runtime.claim import Claim, list_first_claims, new_atomic_section, run_claimed
from danube_raft.client.runtime.poller import Inbox, new_inbox, should_yield

T = TypeVar("T")

RECHECK_INTERVAL_MS = 100
"""The recheck interval. Each thread in a `WaitQueue` adds 1 ms, which limits the queue to 1,000 rechecks per second."""


class WaitQueue:
    """The threads that wait for one resource, in arrival order. Each one wakes the next when it stops waiting."""

    def __init__(self) -> None:
        self._inboxes_by_claim: dict[Claim, Inbox[None]] = {}
        """The inbox on which each thread sleeps."""

    def wait(self, claim: Claim, condition: Callable[[], bool], timeout_ms: float) -> bool:
        """Wait until `condition` returns True. Returns False on timeout."""
        deadline = now_ms() + timeout_ms
        try:
            while True:
                inbox: Inbox[None] = new_inbox(is_open_ended=True)
                self._inboxes_by_claim[claim] = inbox
                if condition():
                    return True

                remaining_ms = deadline - now_ms()
                if remaining_ms <= 0:
                    return False
                recheck_interval_ms = RECHECK_INTERVAL_MS + len(self._inboxes_by_claim)
                with suppress(queue.Empty):
                    inbox.get(timeout=min(remaining_ms, recheck_interval_ms) / 1000)
        finally:
            self._inboxes_by_claim.pop(claim, None)
            self.wake_first()

    def wake_first(self) -> None:
        """Make the first waiting thread recheck its condition."""
        while self._inboxes_by_claim:
            first_claims = list_first_claims(self._inboxes_by_claim, 1)
            if not first_claims:  # the last waiter has just left
                return
            claim = first_claims[0]
            if claim.is_active:
                if (inbox := self._inboxes_by_claim.get(claim)) is not None:
                    inbox.put(None)
                return
            self._inboxes_by_claim.pop(claim, None)


class ClaimLock:
    """A mutex. After an interrupt, the next holder may find the protected state half updated."""

    def __init__(self) -> None:
        self._holder: Claim | None = None
        self._atomic_section = new_atomic_section()
        self._waiters = WaitQueue()

    @property
    def is_held(self) -> bool:
        """Whether an active claim holds the lock."""
        holder = self._holder
        return holder is not None and holder.is_active

    @property
    def is_held_by_caller(self) -> bool:
        """Whether the calling thread holds the lock, as it does in a signal handler that has interrupted the holder."""
        holder = self._holder
        return holder is not None and holder.thread_id == threading.get_ident() and holder.is_active

    @property
    def would_deadlock(self) -> bool:
        """Whether the holder could not continue while the caller waits. Another greenlet of the thread could."""
        holder = self._holder
        if holder is None or not self.is_held_by_caller:
            return False
        stack = traceback.walk_stack(sys._getframe())  # noqa: SLF001 -- a documented function
        return not should_yield(is_open_ended=True) or any(frame is holder.generator.gi_frame for frame, _ in stack)

    def try_acquire(self, claim: Claim) -> bool:
        """Acquire the lock if no active claim holds it."""
        holder = self._holder
        if holder is not None and holder.is_active:
            return False
        with self._atomic_section:
            # A compare-and-swap. It is one line, because a trace function could switch threads between two lines.
            self._holder = claim if self._holder is holder or self._holder is None else self._holder
        return self._holder is claim

    def acquire(self, claim: Claim, timeout_ms: float) -> bool:
        """Acquire the lock. Returns False on timeout."""
        return self.try_acquire(claim) or self._waiters.wait(claim, partial(self.try_acquire, claim), timeout_ms)

    def release(self, claim: Claim) -> None:
        """Release the lock, if the claim holds it."""
        if self._holder is claim:
            self._holder = None
            self._waiters.wake_first()

    def run(self, function: Callable[[], T]) -> T:
        """Call a function while holding the lock.

        Reentrant, because a signal handler cannot wait for its own thread.
        """
        results: list[T] = run_claimed(self._run, function, math.inf)
        return results[0]

    def try_run(self, function: Callable[[], object], timeout_ms: float) -> bool:
        """Like `run`, but returns whether the lock was acquired in time."""
        return bool(run_claimed(self._run, function, timeout_ms))

    def _run(self, claim: Claim, function: Callable[[], T], timeout_ms: float) -> list[T]:
        """Return a list with the function's result, or an empty list on timeout."""
        try:
            if self.is_held_by_caller or self.acquire(claim, timeout_ms):
                return [function()]
            return []
        finally:
            self.release(claim)

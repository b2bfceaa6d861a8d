"""The timers of a multiplexer's calls. One heap holds them all, so a request costs no timer of the event loop.

Each call has one timer, which is due at `PendingCall.due_at`. Most timers are postponed or become obsolete before they
are due, and neither touches the heap. An entry may therefore be early, but never late: heap_entry_at ≤ due_at.

What happens when a timer is due does not belong here (`Multiplexer.expire`).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from heapq import heappop, heappush

from danube_raft.client.core.call_states import PARKED
from danube_raft.client.core.pending_call import PendingCall


class CallTimers:
    """The timers of `pending_calls`, which is keyed by call ID. Removing a call from it cancels the call's timer."""

    def __init__(self, pending_calls: Mapping[int, PendingCall]) -> None:
        self._pending_calls = pending_calls
        self._heap: list[tuple[float, int]] = []
        """Entries of (time, call ID). Obsolete entries stay until they reach the top."""

    def schedule(self, pending: PendingCall, due_at: float) -> None:
        """Set when a call is due, instead of its previous time."""
        pending.due_at = due_at
        if due_at < pending.heap_entry_at:
            pending.heap_entry_at = due_at
            heappush(self._heap, (due_at, pending.call_id))

    def find_wake_time(self) -> float:
        """Return when to call `pop_due_calls`; infinite if there is no timer. Drops the top entries of done calls."""
        heap = self._heap
        while heap:
            entry_at, call_id = heap[0]
            if call_id in self._pending_calls:
                return entry_at
            heappop(heap)
        return math.inf

    def pop_due_calls(self, now: float) -> Iterator[PendingCall]:
        """Yield each call that is due, at most once. It has no timer until the caller schedules one."""
        # All entries are taken first, so that a call whose new timer is due at once cannot keep this loop running.
        for pending in self._pop_entries(now):
            if pending.due_at > now:
                self.schedule(pending, pending.due_at)
            else:
                yield pending

    def _pop_entries(self, now: float) -> list[PendingCall]:
        """Remove the entries up to `now`, and return their calls. A parked call gets a new timer when it resumes."""
        calls = []
        while self.find_wake_time() <= now:
            entry_at, call_id = heappop(self._heap)
            pending = self._pending_calls.get(call_id)
            if pending is not None and pending.heap_entry_at == entry_at:
                pending.heap_entry_at = math.inf
                if pending.state != PARKED:
                    calls.append(pending)
        return calls

"""A call in a multiplexer: its state (`call_states.py`), and its place in a send queue. It decides nothing.

Only `transition` and `enqueue` change the state or add to and remove from a queue. They keep the invariant:

    A call is in at most one queue, and only in the states ATTEMPT_QUEUED and HEDGE_QUEUED.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeAlias

from danube_raft.client.core.bypass import BypassPolicy
from danube_raft.client.core.call import Call
from danube_raft.client.core.call_states import NEW, PENDING_TRANSITIONS, PendingEvent, PendingState
from danube_raft.errors import DanubeRaftError

Requests: TypeAlias = "dict[PendingCall, bytes]"
"""The encoded attempt or hedge of each call, in sending order."""


class PendingCall:
    """One call in flight.

    `on_done` is called once, when the call has a result or `error` is set, unless the call is cancelled. It runs in the
    middle of a method of the multiplexer, and so must not call the multiplexer.
    """

    __slots__ = (
        "bypass_policy",
        "call",
        "call_id",
        "due_at",
        "error",
        "heap_entry_at",
        "link_name",
        "on_done",
        "queue",
        "request_ids",
        "state",
        "write_number",
    )

    def __init__(self, call: Call, on_done: Callable[[PendingCall], object]) -> None:
        self.call = call
        self.on_done = on_done
        self.bypass_policy = BypassPolicy(call) if call.is_renewal else None
        """None if the attempts never use a bypass."""

        # Set by the methods below.
        self.state: PendingState = NEW
        self.queue: Requests | None = None
        """The queue in which the attempt or hedge waits to be sent."""

        # Set by `Multiplexer`.
        self.call_id = 0
        """The call's number in starting order, or 0 before the start."""
        self.request_ids: list[int] = []
        """The request IDs of all attempts, hedges and canaries."""
        self.link_name = ""
        """The link for which the last attempt was queued. A hedge does not change it."""
        self.error: DanubeRaftError | None = None

        # Set by `WriteOrder`.
        self.write_number = 0
        """The call's number among the writes, or 0 if it is no write or is still being started."""

        # Set by `CallTimers`.
        self.due_at = math.inf
        """When the call needs attention if no reply arrives."""
        self.heap_entry_at = math.inf
        """The time of the call's valid entry in the heap, or infinite if it has none."""

    def transition(self, event: PendingEvent) -> None:
        """Apply any event but QUEUE_ATTEMPT and QUEUE_HEDGE. A queued attempt or hedge leaves its queue."""
        next_state = PENDING_TRANSITIONS[self.state, event]
        if self.queue is not None:
            self.queue.pop(self, None)
        self.state, self.queue = next_state, None

    def enqueue(self, event: PendingEvent, queue: Requests, body: bytes) -> None:
        """Apply QUEUE_ATTEMPT or QUEUE_HEDGE, and append the request to a queue."""
        self.state, self.queue = PENDING_TRANSITIONS[self.state, event], queue
        queue[self] = body

"""The node's large replies, which wait for this process's CPU time.

Translating records takes longer than reading them, so the replies to a heavy client accumulate here, still encoded.
Connections share the CPU time by fair queuing (`node/fair_queue.py`). After each `TIME_SLICE_S`, the event loop serves
new requests, small replies and watch events, none of which wait here.

While the queue is full, a connection with replies in it sends no more reads to the node (`backlog.py`):

    queued bytes ≤ MAX_QUEUED_BYTES + the replies to the requests that the node already has
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import thread_time
from typing import Final

from danube_raft.etcd.api.flow.adaptive_lifo import AdaptiveLifo
from danube_raft.node.fair_queue import FairQueue

MAX_IMMEDIATE_REPLY_BYTES: Final = 2 << 10
"""A fast path: dispatching a small reply through the queue takes four times the CPU time. Skipping the queue is fair,
because such a reply costs about as much as receiving its request, which `grpc/port.py` rations by connection."""
TIME_SLICE_S: Final = 0.004
MAX_QUEUED_BYTES = 32 << 20


class ReplyQueue:
    """Passes each encoded reply to `deliver` when its client is next."""

    def __init__(self, deliver: Callable[[bytes], None]) -> None:
        self._deliver = deliver
        self._replies: FairQueue[tuple[int, bytes]] = FairQueue()
        self._lifo = AdaptiveLifo(self._replies.items_by_client)
        self._queued_bytes = 0
        self._next_slice: asyncio.Handle | None = None
        self.is_full = False

    def add(self, client_id: int, reply: bytes) -> None:
        """Queue a reply for a later event-loop iteration."""
        overtakes = self._lifo.try_overtake(client_id)
        self._replies.push(client_id, (client_id, reply), overtakes=overtakes)
        self._count_bytes(len(reply))
        self._schedule_slice()

    def record_loss(self, client_id: int | None) -> None:
        """Record that a client has cancelled a request. Its reply stays, and is cheap to deliver."""
        if replies := self._replies.items_by_client.get(client_id):
            # With a single reply, there is nothing to reorder within the client. None lets new clients overtake others.
            self._lifo.record_loss(client_id if len(replies) > 1 else None)

    def has_replies(self) -> bool:
        """Whether any reply is waiting."""
        return bool(self._replies.items_by_client)

    def has_replies_for(self, client_id: int | None) -> bool:
        """Whether a reply to this client is waiting."""
        return bool(self._replies.items_by_client.get(client_id))

    def _count_bytes(self, added_bytes: int) -> None:
        self._queued_bytes += added_bytes
        self.is_full = self._queued_bytes > MAX_QUEUED_BYTES

    def _schedule_slice(self) -> None:
        if self._next_slice is None and self._replies.items_by_client:
            self._next_slice = asyncio.get_running_loop().call_soon(self._run_slice)

    def _run_slice(self) -> None:
        now = thread_time()
        ends_at = now + TIME_SLICE_S
        while self._replies.items_by_client and now < ends_at:
            client_id, reply = self._replies.pop()
            self._count_bytes(-len(reply))
            self._deliver(reply)

            started_at = now
            now = thread_time()
            self._replies.charge(now - started_at)
            if client_id not in self._replies.items_by_client:
                self._lifo.forget(client_id)

        self._next_slice = None
        self._schedule_slice()

    def close(self) -> None:
        """Deliver no more replies."""
        if self._next_slice is not None:
            self._next_slice.cancel()

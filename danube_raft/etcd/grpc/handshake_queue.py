"""Determines when a TLS handshake starts, so that a storm of new clients cannot stall the established ones.

- A connection joins the queue once its client has sent something, and leaves it when the client hangs up.
- A gRPC client connects to all nodes, but needs only one. So the nodes shard the client hosts, and each prefers its own
  shard. With three nodes, every client has a connection after less than half of the handshakes.
- Otherwise the newest connection starts first, because the oldest clients would give up just after their handshake.
- At most `MAX_HANDSHAKES` hold a slot. A slot expires, so that a client that stops halfway cannot keep it.
- Handshakes start in rounds, one per event-loop iteration. A round is short compared with the loop's other work, but
  starts at least one handshake if a slot is free.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Collection
from typing import Protocol

MAX_HANDSHAKES = 64
"""Handshakes that wait for the client's response. Each response may bring a certificate chain to verify."""
SLOT_TIMEOUT_S = 0.25
"""A slower handshake continues without its slot."""
OTHER_HOSTS_INTERVAL = 8
"""One in this many handshakes is for another shard, so that no host can starve those clients."""
MIN_ROUND_S = 0.01
ROUND_SHARE = 0.25
"""A round may last this fraction of the time for which other work has delayed it, or `MIN_ROUND_S` if that is more."""


class HostShard:
    """The client hosts that a node prefers."""

    def __init__(self) -> None:
        self._index = 0
        self._count = 1

    def update(self, node_id: int, node_ids: Collection[int]) -> None:
        """Follow the membership. Nodes with the same `node_ids` have disjoint shards, which cover all hosts."""
        if node_id in node_ids:
            self._index = sorted(node_ids).index(node_id)
            self._count = len(node_ids)

    def __contains__(self, host: str) -> bool:
        return zlib.crc32(host.encode()) % self._count == self._index


class Handshake(Protocol):
    """A connection with unprocessed input."""

    host: str

    def start_handshake(self) -> bool:
        """Process the input. Returns whether the server has responded, and waits for the client."""


class HandshakeQueue:
    """The handshakes of one listener."""

    def __init__(self, loop: asyncio.AbstractEventLoop, shard: HostShard) -> None:
        self._loop = loop
        self._shard = shard
        self._own_waiters: dict[Handshake, None] = {}
        self._other_waiters: dict[Handshake, None] = {}
        self._start_count = 0
        self._slot_timers: dict[Handshake, asyncio.TimerHandle] = {}
        self._is_round_scheduled = False

    def add(self, handshake: Handshake) -> None:
        """Queue a handshake. If it is queued already, it keeps its position."""
        if handshake not in self._own_waiters and handshake not in self._other_waiters:
            waiters = self._own_waiters if handshake.host in self._shard else self._other_waiters
            waiters[handshake] = None
        self._schedule_round()

    def discard(self, handshake: Handshake) -> None:
        """Release the queue position or the slot of a handshake."""
        self._own_waiters.pop(handshake, None)
        self._other_waiters.pop(handshake, None)
        if (timer := self._slot_timers.pop(handshake, None)) is not None:
            timer.cancel()
            self._schedule_round()

    def _can_start(self) -> bool:
        return bool(self._own_waiters or self._other_waiters) and len(self._slot_timers) < MAX_HANDSHAKES

    def _pop_next(self) -> Handshake:
        self._start_count += 1
        preferred_waiters = self._own_waiters if self._start_count % OTHER_HOSTS_INTERVAL else self._other_waiters
        handshake, _ = (preferred_waiters or self._own_waiters or self._other_waiters).popitem()
        return handshake

    def _schedule_round(self) -> None:
        if not self._is_round_scheduled and self._can_start():
            self._is_round_scheduled = True
            # Unlike `call_soon`, a timer runs after the next iteration has processed its input.
            self._loop.call_later(0, self._run_round, self._loop.time())

    def _run_round(self, scheduled_at: float) -> None:
        now = self._loop.time()
        deadline = now + max(MIN_ROUND_S, (now - scheduled_at) * ROUND_SHARE)
        try:
            while self._can_start():
                handshake = self._pop_next()
                if handshake.start_handshake():
                    self._slot_timers[handshake] = self._loop.call_later(SLOT_TIMEOUT_S, self.discard, handshake)
                if self._loop.time() >= deadline:
                    break
        finally:
            self._is_round_scheduled = False
            self._schedule_round()

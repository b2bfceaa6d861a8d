"""Determines when a TLS handshake starts, so that a storm of new clients cannot stall the established ones.

- A connection joins the queue once its client has sent something, and leaves it when the client hangs up.
- The newest connection starts first. In a long queue, the oldest clients would give up just after their handshake.
- At most `MAX_HANDSHAKES` hold a slot. A slot expires, so that a client that stops halfway cannot keep it.
- Handshakes start in rounds, one per event-loop iteration. A round is short compared with the loop's other work, but
  starts at least one handshake if a slot is free.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

MAX_HANDSHAKES = 64
"""Handshakes that wait for the client's response. Each response may bring a certificate chain to verify."""
SLOT_TIMEOUT_S = 0.25
"""A slower handshake continues without its slot."""
MIN_ROUND_S = 0.002
ROUND_SHARE = 0.25
"""A round may last this fraction of the time for which other work has delayed it, or `MIN_ROUND_S` if that is more."""


class Handshake(Protocol):
    """A connection with unprocessed input."""

    def start_handshake(self) -> bool:
        """Process the input. Returns whether the server has responded, and waits for the client."""


class HandshakeQueue:
    """The handshakes of one listener."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiters: dict[Handshake, None] = {}
        self._slot_timers: dict[Handshake, asyncio.TimerHandle] = {}
        self._is_round_scheduled = False

    def add(self, handshake: Handshake) -> None:
        """Queue a handshake. If it is queued already, it keeps its position."""
        self._waiters[handshake] = None
        self._schedule_round()

    def discard(self, handshake: Handshake) -> None:
        """Release the queue position or the slot of a handshake."""
        self._waiters.pop(handshake, None)
        if (timer := self._slot_timers.pop(handshake, None)) is not None:
            timer.cancel()
            self._schedule_round()

    def _can_start(self) -> bool:
        return bool(self._waiters) and len(self._slot_timers) < MAX_HANDSHAKES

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
                handshake, _ = self._waiters.popitem()
                if handshake.start_handshake():
                    self._slot_timers[handshake] = self._loop.call_later(SLOT_TIMEOUT_S, self.discard, handshake)
                if self._loop.time() >= deadline:
                    break
        finally:
            self._is_round_scheduled = False
            self._schedule_round()

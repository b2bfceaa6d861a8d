"""How long a call may wait in a queue, as learned from the calls that were lost.

In a lasting overload, the oldest call of a FIFO queue is always about to be given up, so the queue spends its capacity
on responses that arrive too late. Deadlines alone cannot prevent that. An HTTP client sends none, and just disconnects.
The Go client's deadline is outdated if the call has waited for a stream. The queue therefore measures *patience*: the
age at which calls are lost, as a fraction of their timeout. A call may wait for half of that time, and
for less if the calls that start after such a wait are still lost.

Invariant: until calls were lost, every call may wait for its whole timeout. No estimate of a rate rejects a call, so a
burst that fits its deadlines is served whole, however the capacity changes in the meantime.

- A *lost* call has expired, or its client has cancelled it, while calls were waiting. Only a series of losses counts.
- Clients also cancel for reasons of their own. A loss before the deadline counts only if the call had started, and
  the series has gone on for a while. A client that cancels many calls at once therefore changes nothing.
- Each class of similar timeouts has its own patience, so that short deadlines do not shorten long ones.
- A call is rejected early only in favor of a younger call, and only if its connection has lost a call too. Connections
  with a single call, as with HTTP/1.1, are judged together.
- Rejections are no evidence, because a client that retries at once would sustain them forever. The limit therefore
  holds only for a while, which doubles whenever the losses return. All is forgotten when losses and rejections end.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from danube_raft.etcd.grpc.headers import Headers
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

EXPIRED_FRACTION: Final = 0.9
"""A call that is lost at this fraction of its timeout has expired. The client's clock started before the arrival."""
MIN_PATIENCE_S: Final = 0.1
"""A call that is lost sooner was not lost to a queue."""
SUCCESSES_PER_LOSS: Final = 4
"""A series of losses goes on while there are fewer successes than this for each loss."""
MIN_LOSS_SCORE: Final = 3 * SUCCESSES_PER_LOSS
MAX_LOSS_SCORE: Final = 16 * SUCCESSES_PER_LOSS
MIN_SERIES_FRACTION: Final = 0.25
"""A series of early losses must last for this fraction of the age of the lost calls."""
WAIT_FRACTION: Final = 0.5
"""The rest of the patience is for the service, and for the delays in sockets that the port cannot see."""
MIN_WAIT_FRACTION: Final = 1 / 8
MIN_WAIT_S: Final = 0.25
"""A burst may wait this long only for the port to start its calls."""
MIN_BURST_CALLS: Final = 8
"""So many waiting calls of a connection yield only to younger calls of the same connection."""
MIN_HOLD_S: Final = 15.0
MAX_HOLD_S: Final = 120.0
CALM_S: Final = 1.0
"""An overload is over if the queue is empty, and no call has been lost or rejected for this long."""
FORGET_AFTER_S: Final = 3.0


class TimedCall(Protocol):
    """A call, whether it has been parsed or not."""

    @property
    def connection(self) -> object:
        """The identity of the connection."""

    @property
    def headers(self) -> Headers:
        """The headers, with the timeout."""

    @property
    def arrived_at(self) -> float:
        """The monotonic time of the arrival."""


@dataclass(slots=True)
class _Evidence:
    """The losses in one class of timeouts."""

    first_loss_at: float
    loss_score: int = 0
    series_started_at: float = 0.0
    patience_fraction: float = math.inf
    wait_fraction: float = WAIT_FRACTION
    """The part of the patience for which a call may wait."""
    limited_at: float = 0.0
    """When `wait_fraction` was set."""
    hold_s: float = MIN_HOLD_S / 2
    hold_ends_at: float = 0.0
    """Until then, the patience limits the wait."""


def get_timeout_ms(call: TimedCall) -> int:
    """The call's timeout, or else the longest time for which a call without one waits."""
    return call.headers.timeout_ms or MAX_REQUEST_DURATION_MS


class Patience:
    """The evidence of one queue."""

    def __init__(self) -> None:
        self.evidence_by_class: dict[int, _Evidence] = {}
        """By the bit length of the timeout. While this is empty, successes need not be recorded."""
        self._last_loss_by_connection: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        self._newest_arrival_at = 0.0
        self._last_failure_at = 0.0
        self._forget_at = 0.0

    def record_arrival(self, was_queue_empty: bool, now: float) -> None:
        """Record that a call starts to wait."""
        self._newest_arrival_at = now
        if was_queue_empty and now > self._last_failure_at + CALM_S:
            self.evidence_by_class.clear()

    def record_loss(self, call: TimedCall, started_at: float | None, now: float) -> None:
        """Record a lost call. `started_at` is None if it was still waiting."""
        age_s = now - call.arrived_at
        if age_s < MIN_PATIENCE_S:
            return
        self._forget_if_due(now)
        self._last_loss_by_connection[call.connection] = now

        timeout_ms = get_timeout_ms(call)
        fraction = min(1.0, 1_000 * age_s / timeout_ms)
        has_expired = fraction >= EXPIRED_FRACTION
        if started_at is None and not has_expired:
            return

        evidence = self.evidence_by_class.setdefault(timeout_ms.bit_length(), _Evidence(now))
        if not evidence.loss_score:
            evidence.series_started_at = now
        evidence.loss_score = min(evidence.loss_score + SUCCESSES_PER_LOSS, MAX_LOSS_SCORE)
        self.record_rejection(call, now)

        is_conclusive = has_expired or now - evidence.series_started_at > MIN_SERIES_FRACTION * age_s
        if is_conclusive and evidence.loss_score >= MIN_LOSS_SCORE:
            evidence.patience_fraction = fraction
            self._limit_wait(evidence, started_at, now)

    def _limit_wait(self, evidence: _Evidence, started_at: float | None, now: float) -> None:
        if now >= evidence.hold_ends_at:
            evidence.hold_s = min(2 * evidence.hold_s, MAX_HOLD_S)
            evidence.limited_at = now
        elif started_at is not None and started_at > evidence.limited_at:
            evidence.wait_fraction = max(evidence.wait_fraction / 2, MIN_WAIT_FRACTION)
            evidence.limited_at = now
        evidence.hold_ends_at = now + evidence.hold_s

    def record_success(self, call: TimedCall, now: float) -> None:
        """Record a call that has completed in time."""
        self._forget_if_due(now)
        evidence = self.evidence_by_class.get(get_timeout_ms(call).bit_length())
        if evidence is not None and evidence.loss_score:
            evidence.loss_score -= 1

    def record_rejection(self, call: TimedCall, now: float) -> None:
        """Record that a call has waited for too long, so the overload goes on."""
        self._last_failure_at = now
        # When a hold ends, the queue needs about as long as this call has waited before it loses calls again.
        self._forget_at = max(self._forget_at, now + FORGET_AFTER_S + 2 * (now - call.arrived_at))

    def _forget_if_due(self, now: float) -> None:
        if self.evidence_by_class and now >= self._forget_at:
            self.evidence_by_class.clear()

    def estimate_s(self, call: TimedCall, now: float) -> float:
        """The age at which a call like this one is lost. It is infinite if there is no evidence."""
        self._forget_if_due(now)
        timeout_ms = get_timeout_ms(call)
        evidence = self.evidence_by_class.get(timeout_ms.bit_length())
        if evidence is None:
            return math.inf
        return evidence.patience_fraction * timeout_ms / 1_000

    def find_max_wait_fraction(self, call: TimedCall, call_count: int, newest_call: TimedCall, now: float) -> float:
        """The fraction of their timeouts after which this call, and those of its class and connection, are too old.

        The connection has `call_count` waiting calls, and `newest_call` is the last.
        """
        patience_s = self.estimate_s(call, now)
        evidence = self.evidence_by_class.get(get_timeout_ms(call).bit_length())
        if evidence is None or now >= evidence.hold_ends_at:
            return math.inf
        last_loss_at = self._last_loss_by_connection.get(call.connection, -math.inf)
        if call_count > 1 and last_loss_at < evidence.first_loss_at - patience_s:
            return math.inf

        max_wait_s = max(evidence.wait_fraction * patience_s, MIN_WAIT_S)
        newest_arrival_at = newest_call.arrived_at if call_count >= MIN_BURST_CALLS else self._newest_arrival_at
        if now - newest_arrival_at > max_wait_s:
            return math.inf
        return 1_000 * max_wait_s / get_timeout_ms(call)

"""The recent pings to one peer: how long it takes to reply, and what it has replied.

A response time starts when the ping was *due*, and a missing reply counts from then on. The result therefore includes
delay, retransmissions, and pauses of either process. It is limited to twice the maximum election timeout, so that an
unreachable peer has the same response time on all nodes.

Some pings are padded, because a path may drop only large packets. They have their own connection, so the small pings
and all replies still pass. The peer counts as silent until it has replied to a padded ping.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import NamedTuple

from danube_raft.config import NEVER, Config
from danube_raft.wire import peer

RECENT_REPLIES = 3
MAX_REPLIES = 8
MAX_PENDING_PINGS = 64
MIN_RESPONSE_LIMIT_MS = 2_000


class LinkTimes(NamedTuple):
    """The lowest and highest response time of the last `MAX_REPLIES` pings."""

    best_ms: int
    worst_ms: int


class PingHistory:
    """All times are on this node's clock. The time at which a ping was due identifies it."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._limit_ms = max(2 * config.election_max_ms, MIN_RESPONSE_LIMIT_MS)
        """The response time of an unreachable peer."""
        self.reply: peer.VoterState | None = None
        """The reply to the newest ping."""
        self.replied_at = -NEVER
        self.disconnected_at = -NEVER
        self.response_ms: deque[int] = deque(maxlen=MAX_REPLIES)
        """Newest first."""
        self._pending_pings: deque[int] = deque()
        self._pending_padded_pings: deque[int] = deque()
        self._verified_at = -NEVER
        """The time of the last padded ping that got a reply."""

    def start_ping(self, due_at: int, padding_interval_ms: int) -> bool:
        """Record a ping, and return whether to pad it."""
        is_padding_due = not self._pending_padded_pings and due_at - self._verified_at >= padding_interval_ms
        is_padded = is_padding_due or self.has_lost_padding
        pings = self._pending_padded_pings if is_padded else self._pending_pings
        pings.append(due_at)
        if len(pings) > MAX_PENDING_PINGS:
            del pings[1]  # the first shows for how long the peer has been silent
        return is_padded

    @property
    def has_lost_padding(self) -> bool:
        """Whether a much later ping has returned before the last padded ping."""
        if not self._pending_padded_pings or self.reply is None:
            return False
        return self.reply.time_ms >= self._pending_padded_pings[-1] + self._config.election_min_ms // 2

    def record_reply(self, reply: peer.VoterState, now: int) -> None:
        is_padded = reply.time_ms in self._pending_padded_pings
        pings = self._pending_padded_pings if is_padded else self._pending_pings
        # The response time starts at the oldest ping without a reply, so that a lost ping counts as a delay.
        due_at = reply.time_ms
        while pings and pings[0] <= reply.time_ms:
            due_at = min(due_at, pings.popleft())

        if is_padded:
            self._verified_at = reply.time_ms
        else:
            self.response_ms.appendleft(now - due_at)
        if self.reply is None or reply.time_ms >= self.reply.time_ms:
            self.reply = reply
            self.replied_at = now

    def times(self, now: int) -> LinkTimes:
        silent_ms = self._silent_ms(now)
        best_ms = max(min(self.response_ms, default=0), silent_ms)
        worst_ms = max(max(self.response_ms, default=0), silent_ms)
        return LinkTimes(min(best_ms, self._limit_ms), min(worst_ms, self._limit_ms))

    def recent_ms(self, now: int) -> int:
        """The highest response time of the last `RECENT_REPLIES` pings."""
        slowest_reply_ms = max(islice(self.response_ms, RECENT_REPLIES), default=0)
        return min(max(slowest_reply_ms, self._silent_ms(now)), self._limit_ms)

    def _silent_ms(self, now: int) -> int:
        """The age of the oldest ping without a reply. A peer that persists no entries counts as unreachable."""
        if self.reply is not None and self.reply.disk_latency_ms < 0:
            return self._limit_ms
        oldest_ping_at = self._pending_pings[0] if self._pending_pings else now
        oldest_padded_ping_at = self._pending_padded_pings[0] if self._pending_padded_pings else now
        return now - min(oldest_ping_at, oldest_padded_ping_at, now)

    def is_reached(self, now: int) -> bool:
        """Whether the peer has replied to a recent ping on its current connection, and large packets reach it.

        A reply expires by the time of its *ping*, so neither a delayed message nor a paused process can revive it.
        """
        if self.reply is None or self.reply.time_ms <= self.disconnected_at or self._verified_at == -NEVER:
            return False
        return now - min((self.reply.time_ms, *self._pending_padded_pings)) <= self._config.election_max_ms

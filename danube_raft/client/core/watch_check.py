"""Detects that the node of a watch lags, and finds a node that does not.

Silence may mean that no key has changed, and progress marks only show what the node has applied. One watch per node
(`watch_group.py`) therefore sends a periodic *check* on its own connection: an empty linearizable read, which a node
completes only if it reaches the leader and has applied everything committed. A write at that node replaces a check.

- A late check is hedged at another node, on a new connection. The watch moves there only if that node responds first,
  so it stays in place while the cluster has no quorum.
- The other watches then *follow*. Each sends only the hedge, which fails if that node has compacted its position.
- The owner delivers all replies on the watch's connection before `advance`, so that a slow consumer is not mistaken for
  a slow node.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import Connect, Link
from danube_raft.client.core.watch_group import WatchGroup
from danube_raft.client.core.watch_protocol import MAX_TRANSFER_TIMEOUT_MS, WatchProtocol
from danube_raft.errors import Rejected
from danube_raft.wire import client as wire
from danube_raft.wire import codec

HEDGE_DELAY_MIN_MS = 150
MOVE_BACKOFF_FACTOR = 4
"""Each move multiplies the hedge delay, because a check may be late behind a large event that must arrive somewhere."""
HEDGE_POLL_INTERVAL_MS = 20
"""A watch waits on its own connection, and polls the connection of a hedge."""


class WatchCheck:
    """The checks of one watch."""

    def __init__(self, connect: Connect, protocol: WatchProtocol, endpoints: Endpoints) -> None:
        self.request_id = 0
        """The ID of the check in flight on the watch's connection, or 0. Its retry has the same ID."""
        self._open_link = connect
        self._protocol = protocol
        self._endpoints = endpoints
        self._group: WatchGroup | None = None
        """None while the watch needs no checks."""
        self._seen_move_count = 0
        self._body = b""
        self._started_at = 0.0
        self._hedge_at = self._deadline = math.inf
        """When to hedge the check in flight, and when to abandon the hedge. At most one of them is finite."""
        self._min_hedge_delay_ms: float = HEDGE_DELAY_MIN_MS
        self._hedge_link: Link | None = None
        self._is_hedge_sent = False

    def restart(self, address: str, now: float) -> None:
        """Abandon the check in flight, and join the watches at `address`."""
        self.abandon()
        if not self._protocol.allows_lag:
            self._group = self._endpoints.watch_groups.setdefault(address, WatchGroup(now))
            self._seen_move_count = self._group.move_count

    def abandon(self) -> None:
        """End the check in flight, if there is one."""
        self.request_id, self._hedge_at, self._deadline = 0, math.inf, math.inf
        self._close_hedge()

    def begin_wait(self, wake: Callable[[], None], now: float) -> float:
        """Return when to call `advance` at the latest. `end_wait` must follow."""
        group = self._group
        if group is None or len(self._endpoints.addresses) == 1:
            return math.inf
        if self._hedge_link is not None:
            return now + HEDGE_POLL_INTERVAL_MS
        wake_at = group.begin_wait(self, wake)
        # Read the count after registering, because another thread may announce a move in between.
        if group.move_count != self._seen_move_count:
            return now
        return min(self._hedge_at, self._deadline) if self.request_id else wake_at

    def end_wait(self) -> None:
        """Record that the watch no longer waits."""
        if self._group is not None:
            self._group.end_wait(self)

    def is_due(self, now: float) -> bool:
        """Whether `advance` may have something to do."""
        group = self._group
        return group is not None and (
            now >= (min(self._hedge_at, self._deadline) if self.request_id else group.next_check_at)
            or self._hedge_link is not None
            or group.move_count != self._seen_move_count
        )

    def on_reply(self, reply: wire.WireReply, now: float) -> None:
        """Process the reply of the watch's own node. A rejection counts as no response."""
        if self._group is not None and self._is_success(reply):
            self._group.latency_ms, self._min_hedge_delay_ms = now - self._started_at, HEDGE_DELAY_MIN_MS
            self.abandon()

    def advance(self, link: Link, now: float) -> Link | None:
        """Send what is due. Returns the link to the node that the watch must move to, which the caller then owns."""
        group = self._group
        if group is None or len(self._endpoints.addresses) == 1:
            return None
        if self._poll_hedge():
            return self._take_hedge_link(group, now)
        is_following = self._hedge_link is not None and not self.request_id
        if now >= self._deadline:
            self.abandon()
        if group.move_count != self._seen_move_count and not is_following:
            self.abandon()
            self._seen_move_count = group.move_count
            self._start_hedge(group.faster_address, now)
        elif now >= self._hedge_at:
            # The node may have rejected the check.
            link.send(self._body)
            other_addresses = [address for address in self._endpoints.addresses if address != link.endpoint]
            other_addresses = other_addresses or [link.endpoint]  # all endpoints are equal
            self._start_hedge(other_addresses[group.hedge_count % len(other_addresses)], now)
            group.hedge_count += 1
        elif not self.request_id and not is_following and group.try_start_check(now):
            self.request_id, self._body = self._protocol.build_check()
            self._started_at, self._deadline = now, math.inf
            self._hedge_at = now + max(self._min_hedge_delay_ms, min(2 * group.latency_ms, ATTEMPT_TIMEOUT_MS))
            link.send(self._body)
        return None

    def _take_hedge_link(self, group: WatchGroup, now: float) -> Link:
        faster_link, self._hedge_link = self._hedge_link, None
        assert faster_link is not None
        if self.request_id:
            self._min_hedge_delay_ms = min(MOVE_BACKOFF_FACTOR * self._min_hedge_delay_ms, MAX_TRANSFER_TIMEOUT_MS)
            group.announce_move(faster_link.endpoint)
        self.restart(faster_link.endpoint, now)
        assert self._group is not None
        # Otherwise the load of many arriving watches could make a check late, and move them all again.
        self._group.postpone_check(now)
        return faster_link

    def _start_hedge(self, address: str, now: float) -> None:
        self._hedge_at, self._deadline, self._is_hedge_sent = math.inf, now + ATTEMPT_TIMEOUT_MS, False
        with suppress(Rejected):  # the process cannot open another socket
            self._hedge_link = self._open_link(address)

    def _close_hedge(self) -> None:
        link, self._hedge_link = self._hedge_link, None
        if link is not None:
            link.close()

    def _poll_hedge(self) -> bool:
        """Send the hedge once it has a connection, and return whether it has succeeded."""
        link = self._hedge_link
        if link is None:
            return False
        if link.is_lost:
            self._close_hedge()
        elif not self._is_hedge_sent:
            self._is_hedge_sent = link.is_connected and link.send(self._protocol.build_hedged_check())
        elif (body := link.receive()) is not None:
            with suppress(codec.Malformed):
                if any(map(self._is_success, wire.unpack_replies(body))):
                    return True
            self._close_hedge()
        return False

    def _is_success(self, reply: wire.WireReply) -> bool:
        return reply[wire.REPLY_STATUS] == wire.STATUS_OK and reply[wire.REPLY_CLUSTER_ID] == self._protocol.cluster_id

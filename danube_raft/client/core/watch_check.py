"""Detects that the node of a watch lags, and finds a node that does not.

Silence may mean that no key has changed, and progress marks only show what the node has applied. One watch per node
(`watch_group.py`) therefore sends a periodic *check* on its own connection: an empty linearizable read, which a node
completes only if it reaches the leader and has applied everything committed.

- A write at that node replaces a check, and so does a *heartbeat*, for which the node checks itself on behalf of all
  its clients. Either postpones the next check only from the time at which the node was up to date.
- A late check is hedged at another node, on a new connection. The watch moves there only if that node responds first,
  so it stays in place while the cluster has no quorum.
- The other watches then *follow*, unless that node has compacted their position. Each closes its link before it opens
  the next, so only hedges need additional file descriptors.
- The owner delivers all replies on the watch's connection before `advance`, so that a slow consumer is not mistaken for
  a slow node.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS, decode_error
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import Connect, Link
from danube_raft.client.core.watch_group import CHECK_INTERVAL_MS, FasterNode, WatchGroup
from danube_raft.client.core.watch_protocol import MAX_TRANSFER_TIMEOUT_MS, WatchProtocol
from danube_raft.errors import Compacted, Rejected
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.watch_operations import HEARTBEAT_STREAM_MS, WatchHeartbeatOp

HEDGE_DELAY_MIN_MS = 150
MOVE_BACKOFF_FACTOR = 4
"""Each move multiplies the hedge delay, because a check may be late behind a large event that must arrive somewhere."""
HEDGE_POLL_INTERVAL_MS = 20
"""A watch waits on its own connection, and polls the connection of a hedge."""
MAX_HEDGE_LINKS = 8
"""Per group. The link of a hedge stays open while the consumer of its watch does not read."""


class WatchCheck:
    """The checks of one watch."""

    def __init__(self, connect: Connect, protocol: WatchProtocol, endpoints: Endpoints) -> None:
        self.request_id = 0
        """The ID of the check in flight on the watch's connection, or 0. Its retry has the same ID."""
        self.heartbeat_request_id = 0
        """The ID of the heartbeats on the watch's connection, or 0."""
        self._heartbeats_requested_at = 0.0

        self._open_link = connect
        self._protocol = protocol
        self._endpoints = endpoints
        self._group: WatchGroup | None = None
        """None while the watch needs no checks."""
        self._seen_faster_node: FasterNode | None = None
        self._is_moving = False

        self._body = b""
        self._started_at = 0.0
        self._hedge_at = math.inf
        """When to hedge the check in flight."""
        self._deadline = math.inf
        """When to abandon the hedge. At most one of these two times is finite."""
        self._min_hedge_delay_ms: float = HEDGE_DELAY_MIN_MS
        self._hedge_link: Link | None = None
        self._is_hedge_sent = False

    def restart(self, address: str, now: float) -> None:
        """Join the watches at `address`, on a new link."""
        self.stop()
        if not self._protocol.allows_lag:
            self._group = self._endpoints.watch_groups.setdefault(address, WatchGroup(self._endpoints.pacing, now))
            self._seen_faster_node = self._group.faster_node
            if self._is_moving:
                # Otherwise the load of many arriving watches could make a check late, and move them all again.
                self._group.postpone_check(now)
                self._is_moving = False

    def stop(self) -> None:
        """Record that the watch's link is closed, which also ends its heartbeats."""
        self._abandon()
        if self._group is not None and self.heartbeat_request_id:
            self.heartbeat_request_id = 0
            if self._group.next_heartbeat_request_at <= self._heartbeats_requested_at + HEARTBEAT_STREAM_MS:
                self._group.next_heartbeat_request_at = 0.0

    def _abandon(self) -> None:
        """End the check in flight, if there is one."""
        self.request_id = 0
        self._hedge_at = math.inf
        self._deadline = math.inf
        self._close_hedge()

    def begin_wait(self, wake: Callable[[], None], now: float) -> float:
        """Return when to call `advance` at the latest. `end_wait` must follow."""
        group = self._group
        if group is None or len(self._endpoints.addresses) == 1:
            return math.inf
        if self._hedge_link is not None:
            return now + HEDGE_POLL_INTERVAL_MS
        wake_at = group.begin_wait(self, wake)
        # Read this after registering, because another thread may announce a move in between.
        if group.faster_node is not self._seen_faster_node:
            return now
        return min(self._hedge_at, self._deadline) if self.request_id else wake_at

    def end_wait(self) -> None:
        """Record that the watch no longer waits."""
        if self._group is not None:
            self._group.end_wait(self)

    def is_due(self, now: float) -> bool:
        """Whether `try_follow` or `advance` may have something to do."""
        group = self._group
        if group is None:
            return False
        due_at = min(self._hedge_at, self._deadline) if self.request_id else group.next_check_at
        return now >= due_at or self._hedge_link is not None or group.faster_node is not self._seen_faster_node

    def on_reply(self, reply: wire.WireReply, now: float) -> None:
        """Process the reply of the watch's own node. A rejection counts as no response."""
        if self._group is not None and self._is_success(reply):
            self._group.latency_ms = now - self._started_at
            self._min_hedge_delay_ms = HEDGE_DELAY_MIN_MS
            self._endpoints.postpone_discovery(self._group, self._started_at)
            self._abandon()

    def on_heartbeat(self, reply: wire.WireReply, now: float) -> None:
        """Process a heartbeat. If the node rejects the request, the checks continue."""
        if self._group is not None and self._is_success(reply):
            elapsed_ms, interval_ms = WatchHeartbeatOp.read_result(reply[wire.REPLY_RESULT :])
            self._endpoints.pacing.record_interval(interval_ms, now)
            up_to_date_at = min(now, self._heartbeats_requested_at + (elapsed_ms or 0))
            self._group.postpone_check(up_to_date_at)
            if elapsed_ms is not None:
                self._group.heartbeat_at = up_to_date_at
                self._endpoints.postpone_discovery(self._group, up_to_date_at)
        else:
            self.heartbeat_request_id = 0

    def is_node_current(self, now: float) -> bool:
        """Whether a recent heartbeat shows that the watch's node is up to date."""
        max_age_ms = 2 * CHECK_INTERVAL_MS + self._protocol.check_timeout_ms
        return self._group is not None and now < self._group.heartbeat_at + max_age_ms

    def try_follow(self, now: float) -> str | None:
        """Return the address that the watch must reconnect to, if another watch has found a faster node."""
        faster_node = None if self._group is None else self._group.faster_node
        if faster_node is None or faster_node is self._seen_faster_node:
            return None
        self._seen_faster_node = faster_node
        self._is_moving = now < faster_node.expires_at and self._can_resume_at(faster_node)
        return faster_node.address if self._is_moving else None

    def advance(self, link: Link, now: float) -> Link | None:
        """Send what is due. Returns the link to the node that the watch must move to, which the caller then owns."""
        group = self._group
        if group is None or len(self._endpoints.addresses) == 1:
            return None

        faster_node = self._poll_hedge(now)
        if faster_node is not None:
            group.announce_move(faster_node)
            if self._can_resume_at(faster_node):
                return self._take_hedge_link(now)
            self._close_hedge()

        if now >= self._deadline:
            self._abandon()
        if now >= self._hedge_at:
            self._retry_and_hedge(link, group, now)
        elif not self.request_id and group.try_start_check(now):
            self._send_check(link, group, now)
        return None

    def _send_check(self, link: Link, group: WatchGroup, now: float) -> None:
        self.request_id, self._body = self._protocol.build_check()
        self._started_at = now
        self._deadline = math.inf
        hedge_delay_ms = max(self._min_hedge_delay_ms, min(2 * group.latency_ms, ATTEMPT_TIMEOUT_MS))
        self._hedge_at = now + hedge_delay_ms + self._endpoints.pacing.grace_ms(now)
        link.send(self._body + self._build_due_heartbeat_request(group, now))

    def _retry_and_hedge(self, link: Link, group: WatchGroup, now: float) -> None:
        # The node may have rejected the check.
        link.send(self._body)
        other_addresses = [address for address in self._endpoints.addresses if address != link.endpoint]
        other_addresses = other_addresses or [link.endpoint]  # all endpoints are equal
        self._start_hedge(group, other_addresses[group.hedge_count % len(other_addresses)], now)
        group.hedge_count += 1

    def _build_due_heartbeat_request(self, group: WatchGroup, now: float) -> bytes:
        if now < group.next_heartbeat_request_at:
            return b""
        self._heartbeats_requested_at = now
        group.next_heartbeat_request_at = now + HEARTBEAT_STREAM_MS
        self.heartbeat_request_id, body = self._protocol.build_heartbeat_request()
        return body

    def _can_resume_at(self, node: FasterNode) -> bool:
        return max(1, self._protocol.next_revision - 1) >= node.compaction_revision

    def _take_hedge_link(self, now: float) -> Link:
        faster_link = self._hedge_link
        assert faster_link is not None
        self._hedge_link = None
        self._is_moving = True
        self._min_hedge_delay_ms = min(MOVE_BACKOFF_FACTOR * self._min_hedge_delay_ms, MAX_TRANSFER_TIMEOUT_MS)
        self.restart(faster_link.endpoint, now)
        return faster_link

    def _start_hedge(self, group: WatchGroup, address: str, now: float) -> None:
        self._hedge_at = math.inf
        self._is_hedge_sent = False
        self._deadline = now + self._protocol.check_timeout_ms
        if len(group.hedging_watches) < MAX_HEDGE_LINKS:
            with suppress(Rejected):  # the process cannot open another socket
                self._hedge_link = self._open_link(address)
                group.hedging_watches.add(self)

    def _close_hedge(self) -> None:
        if self._group is not None:
            self._group.hedging_watches.discard(self)
        link = self._hedge_link
        self._hedge_link = None
        if link is not None:
            link.close()

    def _poll_hedge(self, now: float) -> FasterNode | None:
        """Send the hedge once it has a connection, and return its node once that has completed it."""
        link = self._hedge_link
        if link is None:
            return None

        if link.is_lost:
            self._close_hedge()
        elif not self._is_hedge_sent:
            self._is_hedge_sent = link.is_connected and link.send(self._protocol.build_hedged_check())
        elif (body := link.receive()) is not None:
            with suppress(codec.Malformed):
                for reply in wire.unpack_replies(body):
                    compaction_revision = self._read_compaction_revision(reply)
                    if compaction_revision is not None:
                        return FasterNode(link.endpoint, compaction_revision, now + ATTEMPT_TIMEOUT_MS)
            self._close_hedge()
        return None

    def _read_compaction_revision(self, reply: wire.WireReply) -> int | None:
        """Return None unless a node of the watch's cluster has completed the hedge."""
        if reply[wire.REPLY_STATUS] == Compacted.code and reply[wire.REPLY_CLUSTER_ID] == self._protocol.cluster_id:
            details = decode_error(reply).details
            return details if isinstance(details, int) else None
        return 0 if self._is_success(reply) else None

    def _is_success(self, reply: wire.WireReply) -> bool:
        return reply[wire.REPLY_STATUS] == wire.STATUS_OK and reply[wire.REPLY_CLUSTER_ID] == self._protocol.cluster_id

"""Detects that the node of a watch connection lags, and finds a node that does not.

Silence may mean that no key has changed, and progress marks only show what the node has applied. Each connection
therefore carries a periodic *check*: an empty linearizable read, which a node completes only if it reaches the leader
and has applied everything committed.

- A write at that node replaces a check, and so does a *heartbeat*, for which the node checks itself on behalf of all
  its clients. Either postpones the next check only from the time at which the node was up to date.
- A late check is hedged at another node. The watches move there only if that node responds first, so they stay in place
  while the cluster has no quorum. A watch also stays if that node has compacted its position.
- Responses that have arrived are read first, so that a busy application is not mistaken for a slow node.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from danube_raft.client.aio.timer import Timer
from danube_raft.client.aio.watch_connection import ConnectionLoss, WatchConnection, WatchConnections
from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS, decode_error
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.watch_protocol import MAX_TRANSFER_TIMEOUT_MS
from danube_raft.errors import Compacted, Rejected
from danube_raft.wire import client as wire
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.watch_operations import HEARTBEAT_STREAM_MS, MAX_HEARTBEAT_INTERVAL_MS, WatchHeartbeatOp

CHECK_INTERVAL_MS = 500
HEDGE_DELAY_MIN_MS = 150
MOVE_BACKOFF_FACTOR = 4
"""Each move multiplies the hedge delay, because a check may be late behind a large event that must arrive somewhere."""
BACKLOG_MIN_BYTES = 64 << 10
"""If this much arrives during a check, the next check may be late for the same reason, so the delay stays as it is."""


class CheckedWatch(Protocol):
    """A watch that leaves a lagging node."""

    def try_move(self, address: str, cluster_id: int, compaction_revision: int) -> bool:
        """Resume at a faster node, if that node has the watch's next revision."""


class WatchCheck:
    """The checks of one connection, which run while it has watches that need them."""

    def __init__(self, connections: WatchConnections, connection: WatchConnection) -> None:
        self._connections = connections
        self._connection = connection
        self._endpoints = connections.endpoints
        self._pacing = connections.endpoints.pacing
        self._address = connection.link.endpoint
        self._watches: dict[CheckedWatch, None] = {}
        self._timer = Timer(connections.loop)

        self._check_id = 0
        """The ID of the check in flight, or 0. Its retry has the same ID."""
        self._started_at = now_ms()
        """When the last check was sent, or else the first watch arrived."""
        self._received_bytes_at_start = 0
        self._latency_ms = 0.0
        """How long the last successful check took."""
        self._hedge_at = math.inf
        self._hedge: _Hedge | None = None
        self._hedge_count = 0
        self._abandon_at = math.inf

        self._heartbeat_id = 0
        self._heartbeats_requested_at = -math.inf
        self._heartbeat_at = -math.inf
        """The latest time at which a heartbeat has shown the node to be up to date."""

        self._endpoints.up_to_date_at_by_address.setdefault(self._address, -math.inf)
        connection.route(self)
        self.advance()

    @staticmethod
    def join(connections: WatchConnections, connection: WatchConnection, watch: CheckedWatch) -> WatchCheck:
        """Add a watch to the checks of its connection, and return them."""
        checks = (each for each in connection.request_ids_by_receiver if isinstance(each, WatchCheck))
        check = next(checks, None) or WatchCheck(connections, connection)
        check._watches[watch] = None  # noqa: SLF001 -- the same class
        return check

    def leave(self, watch: CheckedWatch) -> None:
        """Remove a watch."""
        del self._watches[watch]
        if not self._watches:
            self._timer.cancel()
            self._abandon()
            self._connection.leave(self)

    def is_node_current(self, now: float) -> bool:
        """Whether a recent heartbeat shows that the node is up to date."""
        return now < self._heartbeat_at + 2 * CHECK_INTERVAL_MS + self._timeout_ms(now)

    def on_reply(self, reply: wire.WireReply, size_bytes: int, now: float) -> None:  # noqa: ARG002
        """See `Receiver`. A rejection counts as no response."""
        if reply[wire.REPLY_STATUS] != wire.STATUS_OK:
            return
        if reply[wire.REPLY_REQUEST_ID] == self._check_id:
            self._latency_ms = now - self._started_at
            if self._connection.received_bytes - self._received_bytes_at_start < BACKLOG_MIN_BYTES:
                self._connections.move_count = 0
            self._endpoints.record_up_to_date(self._address, self._started_at)
            self._abandon()
        elif reply[wire.REPLY_REQUEST_ID] == self._heartbeat_id:
            self._on_heartbeat(reply, now)

    def on_loss(self, loss: ConnectionLoss) -> None:
        """Do nothing, because all watches leave."""

    def advance(self) -> None:
        """Send what is due, and set the timer."""
        if self._connection.is_closed or self not in self._connection.request_ids_by_receiver:
            return
        now = now_ms()
        if now >= self._abandon_at:
            self._abandon()
        if now >= self._due_at(now):
            if not self._check_id:
                self._start_check(now)
            elif not self._connection.has_unread_replies:
                self._retry_and_hedge(now)
        self._timer.set(self._due_at(now), self.advance)

    def _timeout_ms(self, now: float) -> int:
        return ATTEMPT_TIMEOUT_MS + self._pacing.slack_ms(now)

    def _due_at(self, now: float) -> float:
        if self._check_id:
            return min(self._hedge_at, self._abandon_at)
        checked_at = max(self._started_at, self._endpoints.up_to_date_at_by_address[self._address])
        return checked_at + CHECK_INTERVAL_MS + self._pacing.slack_ms(now) + self._pacing.grace_ms(now)

    def _start_check(self, now: float) -> None:
        self._started_at = now
        is_connected = self._connection.connected_at <= now
        if not is_connected or len(self._endpoints.addresses) == 1:
            return

        next_request_id = self._connections.session.next_request_id
        self._check_id = next_request_id()
        self._received_bytes_at_start = self._connection.received_bytes
        self._hedge_at = now + self._hedge_delay_ms() + self._pacing.grace_ms(now)
        self._send_check(now)

        if now >= self._heartbeats_requested_at + HEARTBEAT_STREAM_MS:
            self._heartbeats_requested_at = now
            self._heartbeat_id = next_request_id()
            request = wire.pack_operation(WatchHeartbeatOp(), self._heartbeat_id, MAX_HEARTBEAT_INTERVAL_MS)
            self._connection.send(request)
        self._connection.route(self, self._check_id, self._heartbeat_id)

    def _hedge_delay_ms(self) -> float:
        backoff_ms: int = HEDGE_DELAY_MIN_MS * MOVE_BACKOFF_FACTOR**self._connections.move_count
        return max(min(backoff_ms, MAX_TRANSFER_TIMEOUT_MS), min(2 * self._latency_ms, ATTEMPT_TIMEOUT_MS))

    def _send_check(self, now: float) -> None:
        request = wire.pack_operation(EMPTY_RANGE_READ, self._check_id, self._timeout_ms(now), wire.LINEARIZABLE)
        self._connection.send(request)

    def _retry_and_hedge(self, now: float) -> None:
        # The node may have rejected the check.
        self._send_check(now)
        self._hedge_at = math.inf

        # The hedge may have to connect first.
        timeout_ms = self._connection.connect_duration_ms + self._timeout_ms(now)
        self._abandon_at = now + timeout_ms

        other_addresses = [address for address in self._endpoints.addresses if address != self._address]
        if other_addresses:
            address = other_addresses[self._hedge_count % len(other_addresses)]
            self._hedge_count += 1
            with suppress(Rejected):  # the process cannot open another socket
                self._hedge = _Hedge(self._connections, address, timeout_ms, self._move_watches)

    def _abandon(self) -> None:
        """End the check in flight, if there is one."""
        self._check_id = 0
        self._hedge_at = math.inf
        self._abandon_at = math.inf
        if self._hedge is not None:
            self._hedge.cancel()
            self._hedge = None

    def _on_heartbeat(self, reply: wire.WireReply, now: float) -> None:
        elapsed_ms, interval_ms = WatchHeartbeatOp.read_result(reply[wire.REPLY_RESULT :])
        self._pacing.record_interval(interval_ms, now)
        if elapsed_ms is not None:
            self._heartbeat_at = min(now, self._heartbeats_requested_at + elapsed_ms)
            self._endpoints.record_up_to_date(self._address, self._heartbeat_at)

    def _move_watches(self, address: str, cluster_id: int, compaction_revision: int) -> None:
        """Requests leave the slow node too, because a session read there may be outdated."""
        has_moved = [watch.try_move(address, cluster_id, compaction_revision) for watch in list(self._watches)]
        if not any(has_moved):
            return
        self._connections.move_count += 1
        if self._address in self._endpoints.addresses:
            self._endpoints.deprioritize(self._endpoints.addresses.index(self._address))


class _Hedge:
    """A check at another node. `on_success` receives that node's address, cluster ID and compaction revision."""

    def __init__(
        self, connections: WatchConnections, address: str, timeout_ms: int, on_success: Callable[[str, int, int], None]
    ) -> None:
        self._on_success = on_success
        self._reply: wire.WireReply | None = None
        self._connection = connections.find(address) or connections.open(address, timeout_ms)

        request_id = connections.session.next_request_id()
        # If the node has compacted, the error of this read has its compaction revision.
        op = EMPTY_RANGE_READ._replace(revision=1)
        self._connection.route(self, request_id)
        self._connection.send(wire.pack_operation(op, request_id, timeout_ms, wire.LINEARIZABLE))

    def cancel(self) -> None:
        # After a response, `advance` leaves the connection, which stays open until the watches have moved to it.
        if self._reply is None:
            self._connection.leave(self)

    def on_reply(self, reply: wire.WireReply, size_bytes: int, now: float) -> None:  # noqa: ARG002
        self._reply = reply

    def advance(self) -> None:
        reply = self._reply
        if reply is not None and (compaction_revision := _read_compaction_revision(reply)) is not None:
            self._on_success(self._connection.link.endpoint, reply[wire.REPLY_CLUSTER_ID], compaction_revision)
        self._connection.leave(self)

    def on_loss(self, loss: ConnectionLoss) -> None:
        """Do nothing, because the next check hedges at the next node."""


def _read_compaction_revision(reply: wire.WireReply) -> int | None:
    """Return None unless the node has completed the hedge."""
    if reply[wire.REPLY_STATUS] == Compacted.code:
        details = decode_error(reply).details
        return details if isinstance(details, int) else None
    return 0 if reply[wire.REPLY_STATUS] == wire.STATUS_OK else None

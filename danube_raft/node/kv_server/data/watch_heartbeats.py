"""Reports to idle clients that this node is up to date, at the cost of one ReadIndex round for all of them.

Without heartbeats, each client with a watch sends its own linearizable reads (`client/core/watch_check.py`).

- A heartbeat is sent when a round has been confirmed and applied. A node that lags therefore sends none, or late ones.
- It carries the time from the client's request to the start of the round, so that the client can compute its age
  without a shared clock.
- A connection has at most one stream of heartbeats, which expires, because its client may have stopped reading.

`reads.py` runs the rounds.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.client import REQUEST_ID
from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, HEARTBEAT_STREAM_MS, WatchHeartbeatResult


class WatchHeartbeats:
    """The heartbeat streams of a node."""

    def __init__(self, replica: Replica) -> None:
        self.next_round_at = NEVER
        self.round_id = 0
        """The round that the next heartbeats wait for, or 0."""
        self._round_started_at = 0
        self._replica = replica
        self._request_by_connection: dict[bytes, ClientRequest] = {}

    def open_stream(self, request: ClientRequest, now: int) -> None:
        """Start or replace the stream of the request's connection."""
        self._request_by_connection[request.envelope[0]] = request
        self.next_round_at = min(self.next_round_at, now + HEARTBEAT_INTERVAL_MS)

    def is_open(self, identity: bytes, request_id: int) -> bool:
        """Whether this request is the stream of its connection."""
        request = self._request_by_connection.get(identity)
        return request is not None and request.fields[REQUEST_ID] == request_id

    def connection_closed(self, identity: bytes) -> None:
        """Drop the stream of a closed connection."""
        self._request_by_connection.pop(identity, None)

    def try_start_round(self, round_id: int, now: int) -> bool:
        """Return whether the caller must send this round, which replaces an incomplete round."""
        self._request_by_connection = {
            identity: request
            for identity, request in self._request_by_connection.items()
            if now < request.arrived_at + HEARTBEAT_STREAM_MS
        }
        if not self._request_by_connection:
            self.round_id, self.next_round_at = 0, NEVER
            return False
        self.round_id, self._round_started_at, self.next_round_at = round_id, now, now + HEARTBEAT_INTERVAL_MS
        return True

    def complete_round(self, now: int) -> None:
        """Send the heartbeats, because `round_id` or a later round has been applied."""
        self.round_id = 0
        for request in self._request_by_connection.values():
            if (elapsed_ms := self._round_started_at - request.arrived_at) >= 0:
                # The age of the stream must not count as latency in the usage statistics.
                self._replica.respond(request._replace(arrived_at=now), WatchHeartbeatResult(elapsed_ms))

"""Reports to a client which responses its full send queue has dropped, because clients resend only after a loss.

Each such request gets a small `Uncertain` in place of its response. If the queue drops that too, it returns here.
"""

from __future__ import annotations

from collections.abc import Callable

from danube_raft.errors import Uncertain
from danube_raft.node.handler import ClientQueueFull, Envelope
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.client import REPLY_REQUEST_ID, unpack_replies
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

REPORT_INTERVAL_MS = 500


class DroppedReplies(Service):
    """The requests whose responses were dropped. `is_stream` recognizes a stream, which handles its own losses."""

    def __init__(self, replica: Replica, is_stream: Callable[[Envelope, int], bool]) -> None:
        self._replica = replica
        self._is_stream = is_stream
        self._unreported: dict[tuple[Envelope, int], int] = {}
        """By envelope and request ID: when the response was dropped."""
        self._last_reported: dict[tuple[Envelope, int], int] = {}

    def record(self, message: ClientQueueFull, now: int) -> None:
        """Schedule the reports, for a limited number of requests and a limited time."""
        for envelope, body in message.dropped:
            for reply in unpack_replies(body):
                if len(self._unreported) >= self._replica.config.waiting_max_commands:
                    return
                request = envelope, reply[REPLY_REQUEST_ID]
                dropped_at = self._last_reported.get(request, now)
                if now - dropped_at < MAX_REQUEST_DURATION_MS and not self._is_stream(*request):
                    self._unreported[request] = dropped_at
                    self.wake(now + REPORT_INTERVAL_MS)

    def tick(self, now: int) -> None:
        error = Uncertain("the response was dropped because the connection's send queue was full; retry")
        for request in self._unreported:
            self._replica.replies.add_error(*request, self._replica.machine.revision, error)
        self._last_reported = self._unreported
        self._unreported = {}
        if self._last_reported:
            self.wake(now + REPORT_INTERVAL_MS)

"""The requests that share a batch window (`batch_window.py`): either the writes or the linearizable reads."""

from __future__ import annotations

import asyncio

from danube_raft.etcd.api.flow.batch_window import BatchWindow
from danube_raft.etcd.api.flow.pending_request import PendingRequest
from danube_raft.wire.client import REPLY_STATUS, STATUS_OK, WireReply


class Batcher:
    """Holds requests until their window closes, and reports the load and the latency to the window."""

    def __init__(self, window: BatchWindow) -> None:
        self.window = window
        self.held: dict[int, PendingRequest] = {}
        self.pending_ids: set[int] = set()
        """The requests without a response, whether they were sent or not."""
        self.timer: asyncio.Handle | None = None
        """Sends the held requests when the window closes."""
        self.timed_request: PendingRequest | None = None
        """The request whose latency is being measured."""
        self._timed_since = 0.0
        self._was_timed_alone = False

    def add(self, request: PendingRequest) -> None:
        """Hold a new request."""
        self.held[request.id] = request
        self.pending_ids.add(request.id)

    def remove(self, request: PendingRequest) -> None:
        """Stop holding a request."""
        del self.held[request.id]

    def close_window(self, now: float) -> list[PendingRequest]:
        """Open the next window, and remove and return the held requests."""
        if self.timer is not None:
            self.timer.cancel()
        requests = list(self.held.values())
        self.held = {}
        self.timer = None

        self.window.record_in_flight(len(self.pending_ids))
        self.window.record_batch(len(requests), now)
        if requests and self.timed_request is None:
            self.timed_request = requests[0]
            self._timed_since = now
            self._was_timed_alone = len(self.pending_ids) == 1
        return requests

    def finish_timing(self, reply: WireReply, term: int, now: float) -> None:
        """Record the response to `timed_request`."""
        self.timed_request = None
        if reply[REPLY_STATUS] == STATUS_OK:
            self.window.record_latency(now - self._timed_since, term, self._was_timed_alone and not self.pending_ids)

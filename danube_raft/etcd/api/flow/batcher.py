"""The requests that share a batch window (`batch_window.py`): either the writes or the linearizable reads."""

from __future__ import annotations

import asyncio
from time import monotonic

from danube_raft.etcd.api.flow.batch_window import BatchWindow


class Batcher:
    """Holds requests until their window closes, and reports the load and the latency to the window."""

    def __init__(self, window: BatchWindow) -> None:
        self.window = window
        self.held: dict[int, tuple[bytes, bytes]] = {}
        """The user and the packed request, by its ID."""
        self.pending_count = 0
        """The requests without a reply, whether they were sent or not."""
        self.timer: asyncio.Handle | None = None
        """Sends the held requests when the window closes."""
        self.timed_id = 0
        """The request whose latency is being measured."""
        self._timed_since = 0.0
        self._was_timed_alone = False

    def close_window(self) -> dict[int, tuple[bytes, bytes]]:
        """Open the next window, and remove and return the held requests."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        requests = self.held
        self.held = {}

        now = monotonic()
        is_alone = self.pending_count == 1
        if self.window.target_size or not is_alone:
            self.window.record_in_flight(self.pending_count)
            self.window.record_batch(len(requests), now)
        if requests and not self.timed_id:
            self.timed_id = next(iter(requests))
            self._timed_since = now
            self._was_timed_alone = is_alone
        return requests

    def finish_timing(self, has_succeeded: bool, term: int) -> None:
        """Record the reply to the timed request."""
        self.timed_id = 0
        if has_succeeded:
            was_alone = self._was_timed_alone and not self.pending_count
            self.window.record_latency(monotonic() - self._timed_since, term, was_alone)

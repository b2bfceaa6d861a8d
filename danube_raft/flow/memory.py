"""The memory in transit: what a node holds for its clients, besides the store.

It gets what the sizing rule (`node/memory_budget.py`) does not need for the current store, so it never takes the
memory of data. A full store leaves it an eighth of the limit, for which the rule's overhead has room.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from danube_raft.kv.fair_share import has_room

MIN_TRANSIT_DIVISOR: Final = 8
MAX_TRANSIT_BYTES: Final = 1 << 30
"""A longer queue would outlast every deadline. This also applies to a node whose limit is unknown."""
WRITE_BURST_BYTES: Final = 160 << 20
"""Responses leave this much for the copies and the history that a burst of writes causes in all processes."""


class MemoryAccount:
    """The shares of one node. Each holder keeps to its own."""

    def __init__(self) -> None:
        self._held_request_bytes = 0
        self._request_bytes_by_user: dict[Hashable, int] = {}
        self._divide(MAX_TRANSIT_BYTES, MAX_TRANSIT_BYTES)

    def update(self, limit_bytes: int, required_bytes: int) -> None:
        """Follow the node's limit, and the memory that the rule requires for its store."""
        spare_bytes = limit_bytes - required_bytes
        min_bytes = limit_bytes // MIN_TRANSIT_DIVISOR
        # Clients return the memory of responses only after seconds, so responses leave half for the store's growth.
        self._divide(max(spare_bytes, min_bytes), max((spare_bytes - WRITE_BURST_BYTES) // 2, min_bytes))

    def _divide(self, bytes_for_requests: int, bytes_for_responses: int) -> None:
        self.request_bytes = min(bytes_for_requests, MAX_TRANSIT_BYTES) * 3 // 8
        """For the requests that wait."""
        self.response_bytes = min(bytes_for_responses, MAX_TRANSIT_BYTES) * 5 // 8
        """For the responses and watch events that their clients have yet to read."""
        ceiling_bytes = min(bytes_for_requests, MAX_TRANSIT_BYTES) * 5 // 8
        self.overdraft_bytes = max(0, ceiling_bytes - self.response_bytes)
        """The results of writes and the events of one revision cannot wait, and may exceed their share by this much."""

    def try_hold(self, user: Hashable, size_bytes: int) -> bool:
        """Take from the share of requests. Once it is used up, only users who hold little get more."""
        user_bytes = self._request_bytes_by_user.get(user, 0)
        if not has_room(self.request_bytes, self._held_request_bytes, user_bytes, size_bytes):
            return False
        self._held_request_bytes += size_bytes
        self._request_bytes_by_user[user] = user_bytes + size_bytes
        return True

    def release(self, user: Hashable, size_bytes: int) -> None:
        """Return what `try_hold` has taken."""
        self._held_request_bytes -= size_bytes
        self._request_bytes_by_user[user] -= size_bytes
        if not self._request_bytes_by_user[user]:
            del self._request_bytes_by_user[user]

"""Identical lists that are in a queue together share one read and one encoding.

Before it waits, each list has met its consistency level with a request of its own, at some revision R
(`large_reads.py`). It may return any state that the node has had since then, so the rule for sharing is:

    revision of the shared response ≥ R

One read therefore serves all lists that were waiting when it started, however many writes follow. The result of a range
does not depend on the user, but the permission does, so the node checks each list again before it gets the response.

A response is kept only while identical lists are in the queue, and the oldest are dropped at a limit.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.wire.client import REPLY_CLUSTER_ID, REPLY_RESULT, REPLY_REVISION, WireReply
from danube_raft.wire.key_operations import RangeOp


class ListOutcome(NamedTuple):
    """The outcome of a list in one queue."""

    reply: WireReply
    """The node's reply without its result."""
    response: ChunkedMessage | None
    """None if the list is too large for the queue."""
    size_bytes: int


class SharedLists:
    """The lists in one queue, by their serialized requests."""

    def __init__(self, get_max_bytes: Callable[[], float]) -> None:
        self._get_max_bytes = get_max_bytes
        self.counts: Counter[bytes] = Counter()
        self.outcomes: OrderedDict[bytes, ListOutcome] = OrderedDict()
        self._kept_bytes = 0

    def add(self, share: ListShare) -> None:
        """Record that a list is in the queue."""
        if share.shared_lists is not self:
            share.shared_lists = self
            self.counts[share.request] += 1

    def remove(self, share: ListShare) -> None:
        """Record that a list has left the queue."""
        share.shared_lists = None
        self.counts[share.request] -= 1
        if not self.counts[share.request]:
            del self.counts[share.request]
            self._drop(share.request)

    def keep(self, request: bytes, reply: WireReply, response: ChunkedMessage | None) -> None:
        """Keep a copy of a complete response, if another list may use it."""
        size_bytes = 0 if response is None else response.record_bytes
        if self.counts[request] < 2 or size_bytes > self._get_max_bytes():
            return

        self._drop(request)
        kept_response = None if response is None else response.copy()
        self.outcomes[request] = ListOutcome(reply[:REPLY_RESULT], kept_response, size_bytes)
        self._kept_bytes += size_bytes
        while self._kept_bytes > self._get_max_bytes():
            self._drop(next(iter(self.outcomes)))

    def _drop(self, request: bytes) -> None:
        if request in self.outcomes:
            self._kept_bytes -= self.outcomes.pop(request).size_bytes


class ListShare:
    """The access of one list to the `SharedLists` of its current queue."""

    def __init__(self, request: bytes, operation: RangeOp, first_reply: WireReply) -> None:
        self.request = request
        self.operation = operation
        self.first_reply = first_reply
        self.shared_lists: SharedLists | None = None

    def find_outcome(self) -> ListOutcome | None:
        """The outcome of an identical list, if it is recent enough."""
        if self.shared_lists is None:
            return None
        outcome = self.shared_lists.outcomes.get(self.request)
        if outcome is None or outcome.reply[REPLY_CLUSTER_ID] != self.first_reply[REPLY_CLUSTER_ID]:
            return None
        if outcome.reply[REPLY_REVISION] < self.first_reply[REPLY_REVISION]:
            return None
        return outcome

    def offer(self, reply: WireReply, response: ChunkedMessage | None) -> None:
        """Offer the outcome of this list, as of the revision of `reply`."""
        if self.shared_lists is not None:
            self.shared_lists.keep(self.request, reply, response)

"""What has happened to one request. It decides nothing, and does no I/O.

An attempt or hedge is *unsettled* from when it is sent until a rejection shows that it was not applied. A timeout, a
lost connection or an Uncertain error settles nothing, because the node may still apply the request. The invariant:

    If the cluster has applied the request or may still apply it, an attempt is unsettled.

`may_be_applied` therefore separates the two outcomes of a failed write, Uncertain and Rejected, and depends on no
other part of the call. To keep the invariant, record everything that is sent, and settle only on a rejection.
"""

from __future__ import annotations

from danube_raft.errors import DanubeRaftError
from danube_raft.wire.client import UNCONFIRMED_FEATURE_LEVEL


class AttemptHistory:
    """The attempts and hedges that one call has sent, each identified by its request ID."""

    __slots__ = (
        "_has_side_effects",
        "endpoint_index_by_id",
        "first_timeout_endpoint_index",
        "has_reply",
        "has_started",
        "hedge_ids",
        "last_error",
        "node_specific_failover_count",
        "sent_at_by_id",
        "timeout_count",
        "unsettled_ids",
    )

    def __init__(self, has_side_effects: bool) -> None:
        self._has_side_effects = has_side_effects
        self.has_started = False
        """Whether the call has looked for an endpoint, even if it has sent nothing."""

        self.endpoint_index_by_id: dict[int, int] = {}
        self.sent_at_by_id: dict[int, float] = {}
        self.hedge_ids: tuple[int, ...] = ()
        self.unsettled_ids: tuple[int, ...] = ()

        self.has_reply = False
        self.last_error: DanubeRaftError | None = None
        """The last error of an attempt that was current when the error arrived."""
        self.node_specific_failover_count = 0
        """The failovers after rejections that may be specific to one node."""
        self.timeout_count = 0
        """The attempts for which the call has stopped waiting."""
        self.first_timeout_endpoint_index = 0
        """Meaningful only if `timeout_count` > 0."""

    def record_attempt(self, request_id: int, endpoint_index: int, now: float, is_query: bool = False) -> None:
        """Record a sent attempt. A query of a node's limits (`large_request.py`) cannot apply the request."""
        self.endpoint_index_by_id[request_id] = endpoint_index
        self.sent_at_by_id[request_id] = now
        if not is_query:
            self.unsettled_ids += (request_id,)

    def record_hedge(self, request_id: int, endpoint_index: int, now: float) -> None:
        """Record a sent hedge, which may apply the request like any attempt."""
        self.hedge_ids += (request_id,)
        self.record_attempt(request_id, endpoint_index, now)

    def record_timeout(self, endpoint_index: int) -> None:
        """Record that the call has stopped waiting for an attempt, which remains unsettled."""
        if not self.timeout_count:
            self.first_timeout_endpoint_index = endpoint_index
        self.timeout_count += 1

    def settle(self, request_id: int) -> None:
        """Record that a node has rejected one attempt or hedge."""
        self.unsettled_ids = tuple([other_id for other_id in self.unsettled_ids if other_id != request_id])

    def settle_all(self) -> None:
        """Record a rejection that holds for every attempt and hedge."""
        self.unsettled_ids = ()

    @property
    def may_be_applied(self) -> bool:
        """Whether the request may have changed the cluster, or may still change it."""
        return self._has_side_effects and bool(self.unsettled_ids)

    @property
    def has_timed_out_twice_without_reply(self) -> bool:
        """Whether two attempts have timed out without any response, as behind a proxy that drops them."""
        return not self.has_reply and self.timeout_count >= 2

    @property
    def is_newest_sent_a_hedge(self) -> bool:
        """Whether the call has sent a hedge, and no newer attempt. Request IDs grow with time."""
        return max(self.sent_at_by_id, default=0) in self.hedge_ids

    @property
    def is_newest_unsettled_a_hedge(self) -> bool:
        """Whether a hedge is unsettled, and no newer attempt is."""
        return max(self.unsettled_ids, default=0) in self.hedge_ids

    @property
    def is_awaiting_feature_level(self) -> bool:
        """Whether the last error says that `auth_enable` waits for members to confirm the feature level."""
        return self.last_error is not None and self.last_error.details == UNCONFIRMED_FEATURE_LEVEL

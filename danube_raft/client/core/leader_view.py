"""Leader tracking, shared by the synchronous and asyncio leadership handles.

A handle long-polls one node with `leadership_poll`. The node responds as soon as its term or leader differs from the
values in the request, so changes are reported immediately. If the connection is lost, or the last response is older
than STATE_VALIDITY_MS, the leader is unknown. The last known term is kept.
"""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import ForkGuard, now_ms
from danube_raft.wire.cluster_operations import LeadershipPollOp
from danube_raft.wire.codec import WireArray

LONG_POLL_MS = 2_000
"""A node replies to a poll after this time, even if nothing has changed."""
STATE_VALIDITY_MS = 3_000
"""A reply is valid for this long. The reply to the next poll must come within this time."""
RETRY_DELAY_MS = 100
"""Pause after a poll that failed."""


class Leadership(NamedTuple):
    """The Raft leadership state, as seen by one node."""

    is_leader: bool
    """Whether the observed node is the leader."""
    current_leader: int | None
    """Node ID of the leader, or None if the leader is unknown."""
    node_id: int | None
    """Node ID of the observed node, or None until it first responds."""
    term: int
    """The last known Raft term."""


class LeaderView:
    """The state learned from polling one node. Reading the properties sends no request."""

    def __init__(self, endpoint: str, owner: ForkGuard) -> None:
        (self._endpoint,) = Endpoints((endpoint,)).addresses
        self._owner_process = owner
        self._closed = False
        self._last_state = Leadership(is_leader=False, current_leader=None, node_id=None, term=0)
        self._valid_until = 0.0

    @property
    def state(self) -> Leadership:
        """A consistent snapshot of `is_leader`, `current_leader`, `node_id` and `term`."""
        if now_ms() < self._valid_until and not self._is_stopped:
            return self._last_state
        return self._last_state._replace(is_leader=False, current_leader=None)

    @property
    def is_leader(self) -> bool:
        """Whether the observed node is the leader."""
        return self.state.is_leader

    @property
    def current_leader(self) -> int | None:
        """Node ID of the leader, or None if the leader is unknown."""
        return self.state.current_leader

    @property
    def node_id(self) -> int | None:
        """Node ID of the observed node, or None until it first responds."""
        return self.state.node_id

    @property
    def term(self) -> int:
        """The last known Raft term."""
        return self.state.term

    # ---------------------------------------------------------------- for the handles

    @property
    def _is_stopped(self) -> bool:
        """Whether polling has stopped, because the handle is closed or this process is a forked child."""
        return self._closed or self._owner_process.is_forked

    def _state_if_changed(self, known_state: Leadership) -> Leadership | None:
        """The state, if it differs from `known_state`."""
        state = self.state
        return None if self._is_stopped or state == known_state else state

    def _build_poll_request(self) -> tuple[Endpoints, str, WireArray]:
        """The next poll: its endpoint, operation and arguments."""
        op = LeadershipPollOp(
            known_term=self._last_state.term,
            known_leader=self._last_state.current_leader or 0,
            wait_ms=LONG_POLL_MS if self._valid_until else 0,
        )
        return Endpoints((self._endpoint,)), op.declaration.name, op.to_wire()

    def _apply_poll_result(self, poll_call: Call | None) -> None:
        """Process the reply to a poll. Without a reply, the leader is unknown."""
        if poll_call is None or poll_call.result is None:
            self._valid_until = 0.0
            return
        result = LeadershipPollOp.read_result(poll_call.result)
        self._last_state = Leadership(
            is_leader=result.leader_id == poll_call.node_id,
            current_leader=result.leader_id or None,
            node_id=poll_call.node_id,
            term=result.term,
        )
        self._valid_until = now_ms() + STATE_VALIDITY_MS

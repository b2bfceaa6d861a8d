"""Which node leads, as one node sees it: what the handles for threads and for tasks share.

A handle polls one node with `leadership_poll`. The node replies as soon as its term or its leader differs from those in
the request, so the handle learns of a change at once. If the connection is lost, or if the last reply is older than
HOLD_MS, the leader is unknown. The last known term stays.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import Owner, now_ms

POLL_MS = 2_000
"""A node replies to a poll after this time, even if nothing has changed."""
HOLD_MS = 3_000
"""A reply is valid for this long. The reply to the next poll must come within this time."""
PAUSE_MS = 100
"""Pause after a poll that failed."""


class Leadership(NamedTuple):
    """Which node leads, as the node `node_id` sees it (None: it has never replied). `is_leader`: that node itself."""

    is_leader: bool
    current_leader: int | None
    node_id: int | None
    term: int


class Attachment:
    """What the polls of one node have shown. Reading the properties sends no request."""

    def __init__(self, endpoint: str, owner: Owner) -> None:
        (self._endpoint,) = Endpoints((endpoint,)).names
        self._owner = owner
        self._closed = False
        self._seen = Leadership(False, None, None, 0)
        self._holds_until = 0.0

    @property
    def state(self) -> Leadership:
        """All properties, read at one moment."""
        if now_ms() < self._holds_until and not self._ended:
            return self._seen
        return self._seen._replace(is_leader=False, current_leader=None)

    @property
    def is_leader(self) -> bool:
        """Whether the node leads."""
        return self.state.is_leader

    @property
    def current_leader(self) -> int | None:
        """Node id of the leader; None: unknown."""
        return self.state.current_leader

    @property
    def node_id(self) -> int | None:
        """The node that the handle is attached to; None until it has first replied."""
        return self.state.node_id

    @property
    def term(self) -> int:
        """The last known term."""
        return self.state.term

    # ---------------------------------------------------------------- for the handles

    @property
    def _ended(self) -> bool:
        """Whether the polls have ended: the handle is closed, or this process is a forked child."""
        return self._closed or self._owner.forked

    def _change_from(self, known: Leadership) -> Leadership | None:
        """The state, if it differs from `known`."""
        state = self.state
        return None if self._ended or state == known else state

    def _request(self) -> tuple[Endpoints, str, tuple[Any, ...]]:
        """The next poll: its endpoint, operation and arguments."""
        known = (self._seen.term, self._seen.current_leader or 0, POLL_MS if self._holds_until else 0)
        return Endpoints((self._endpoint,)), "leadership_poll", known

    def _learn(self, poll: Call | None) -> None:
        """Process the reply to a poll. Without a reply, the leader is unknown."""
        if poll is None or poll.result is None:
            self._holds_until = 0.0
            return
        leader, term = poll.result[:2]
        self._seen = Leadership(leader == poll.node_id, leader or None, poll.node_id, term)
        self._holds_until = now_ms() + HOLD_MS

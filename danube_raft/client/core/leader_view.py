"""What the synchronous and asyncio leadership handles show. `aio/leadership.py` keeps it up to date."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple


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


class LeaderView(ABC):
    """The state learned from polling one node. Reading the properties sends no request."""

    @property
    @abstractmethod
    def state(self) -> Leadership:
        """A consistent snapshot of `is_leader`, `current_leader`, `node_id` and `term`."""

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

"""Generated from `aio/election.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

Elections of the synchronous store: locks whose value shows who leads.
"""

from __future__ import annotations

from typing import Any

from danube_raft.client.core.operation import Range
from danube_raft.client.record import Record, queue_of
from danube_raft.client.sync.lease import Lock
from danube_raft.client.sync.requests import Requests
from danube_raft.wire.client import LINEARIZABLE


class Election:
    """An election. Of the candidates that still live, the first one leads."""

    def __init__(self, store: Requests, name: str) -> None:
        self.name = name
        self._store = store

    def campaign(self, value: Any, *, ttl_ms: int = 30_000, wait_ms: int | None = None) -> Lock:
        """A lock that the leader holds. `value` shows the others who that is."""
        return Lock(self._store, self.name, ttl_ms, wait_ms, value)

    def leader(self) -> Record | None:
        """The record of the leader, with its value; None: nobody leads now."""
        records = self._store._listed(Range(f"{self.name}/"), LINEARIZABLE)  # noqa: SLF001 -- they are parts of one
        return next(iter(queue_of(self.name, records)), None)

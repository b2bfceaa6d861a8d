"""Elections of the asynchronous store: locks whose value shows who leads. `scripts/derive.py` writes `election.py` from this file."""

from __future__ import annotations

from typing import Any

from danube_raft.client.aio.lease import AsyncLock
from danube_raft.client.aio.requests import AsyncRequests
from danube_raft.client.core.operation import Range
from danube_raft.client.record import Record, queue_of
from danube_raft.wire.client import LINEARIZABLE


class AsyncElection:
    """An election. Of the candidates that still live, the first one leads."""

    def __init__(self, store: AsyncRequests, name: str) -> None:
        self.name = name
        self._store = store

    def campaign(self, value: Any, *, ttl_ms: int = 30_000, wait_ms: int | None = None) -> AsyncLock:
        """A lock that the leader holds. `value` shows the others who that is."""
        return AsyncLock(self._store, self.name, ttl_ms, wait_ms, value)

    async def leader(self) -> Record | None:
        """The record of the leader, with its value; None: nobody leads now."""
        records = await self._store._listed(Range(f"{self.name}/"), LINEARIZABLE)  # noqa: SLF001 -- they are parts of one
        return next(iter(queue_of(self.name, records)), None)

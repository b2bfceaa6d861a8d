"""Exponential backoff for queries to other nodes, whose responses are much larger than the queries."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

Query = TypeVar("Query")


class RetryBackoff(Generic[Query]):
    """Retries each query in its rounds 1, 2, 4, 8…, so that a slow node sends few duplicate responses."""

    def __init__(self) -> None:
        self._round_counts: dict[Query, int] = {}

    def start_round(self, pending_queries: Iterable[Query]) -> list[Query]:
        """Return the queries to retry now, and forget those that are no longer pending."""
        self._round_counts = {query: self._round_counts.get(query, 0) + 1 for query in pending_queries}
        return [query for query, round_count in self._round_counts.items() if round_count.bit_count() == 1]

    def reset(self) -> None:
        """Retry all queries in the next round, because they are probably lost."""
        self._round_counts.clear()

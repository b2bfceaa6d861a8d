"""Reads the input of a bulk call in the calling thread. Nothing is sent while the iterable blocks."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any, Self

from danube_raft.client.core import pipeline
from danube_raft.client.core.backlog import BulkBacklog
from danube_raft.client.core.pipeline import Job


class InputReader:
    """Moves the items of an iterable into a backlog. Leaving its block releases the iterable."""

    def __init__(self, items: Iterable[Any], backlog: BulkBacklog) -> None:
        self._backlog = backlog
        self._items = chain(items)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # The traceback of a failed job may keep this reader alive.
        self._items = chain()

    def read_batch(self) -> list[Job]:
        """Return the next batch, or no jobs at the end of the input."""
        while self._backlog.needs_items:
            self._backlog.read(self._items, pipeline.MAX_BATCH_ITEMS)
        return self._backlog.pop_batch()

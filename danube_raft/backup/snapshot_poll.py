"""Requests a snapshot from a node, and polls until the node has taken it.

A node responds to `snapshot_take` at once, with the log index that the snapshot must include, and with the snapshot if
it has one. Every later request must name that index, or a node under write load would never have a recent enough one.

The caller supplies the request and the pause, so `snapshot save`, scheduled backups and the etcd port share this loop.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import TypeVar, cast

SnapshotT = TypeVar("SnapshotT")


class SnapshotPoll:
    """The wait for a snapshot that includes the entry `index`, or the node's applied index if it is 0.

    The timeout starts with the first response. A caller whose snapshot has been replaced can wait again, for the same
    index and until the same deadline.
    """

    def __init__(self, index: int = 0, timeout_s: float = math.inf) -> None:
        self._index = index
        self._timeout_s = timeout_s
        self._deadline = math.inf

    async def wait(
        self, request: Callable[[int], Awaitable[tuple[int, SnapshotT | None]]], pause: Callable[[], Awaitable[object]]
    ) -> SnapshotT | None:
        """Return the snapshot, or None after the timeout. `request` sends `snapshot_take` with an index."""
        while True:
            self._index, snapshot = await request(self._index)
            self._deadline = min(self._deadline, monotonic() + self._timeout_s)
            if snapshot is not None or monotonic() >= self._deadline:
                return snapshot
            await pause()

    def wait_blocking(
        self, request: Callable[[int], tuple[int, SnapshotT | None]], pause: Callable[[], object]
    ) -> SnapshotT | None:
        """Run `wait` with blocking functions. It then never suspends, so it needs no event loop."""

        async def send_request(index: int) -> tuple[int, SnapshotT | None]:
            return request(index)

        async def take_pause() -> None:
            pause()

        try:
            self.wait(send_request, take_pause).send(None)
        except StopIteration as result:
            return cast("SnapshotT | None", result.value)
        raise AssertionError("a blocking wait for a snapshot was suspended")

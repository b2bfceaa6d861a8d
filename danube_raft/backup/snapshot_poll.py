"""Requests a snapshot from a node, and polls until the node has taken it.

A node responds to `snapshot_take` at once, with the log index that the snapshot must include, and with the snapshot if
it has one. Every later request must name that index, or a node under write load would never have a recent enough one.

The pauses grow with the wait, so that they add little to a short wait, and a long wait costs few requests. The caller
supplies the request and the sleep, so `snapshot save`, scheduled backups and the etcd port share this loop.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import TypeVar, cast

SnapshotT = TypeVar("SnapshotT")
MIN_PAUSE_S = 0.001
MAX_PAUSE_S = 0.2
PAUSE_DIVISOR = 10
"""Within those limits, a pause is this fraction of the time waited so far."""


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
        self,
        request: Callable[[int], Awaitable[tuple[int, SnapshotT | None]]],
        pause: Callable[[float], Awaitable[object]],
    ) -> SnapshotT | None:
        """Return the snapshot, or None after the timeout. `request` sends `snapshot_take` with an index.

        `pause` sleeps for a number of seconds.
        """
        started_at = monotonic()
        while True:
            self._index, snapshot = await request(self._index)
            self._deadline = min(self._deadline, monotonic() + self._timeout_s)
            if snapshot is not None or monotonic() >= self._deadline:
                return snapshot
            await pause(min(max((monotonic() - started_at) / PAUSE_DIVISOR, MIN_PAUSE_S), MAX_PAUSE_S))

    def wait_blocking(
        self, request: Callable[[int], tuple[int, SnapshotT | None]], pause: Callable[[float], object]
    ) -> SnapshotT | None:
        """Run `wait` with blocking functions. It then never suspends, so it needs no event loop."""

        async def send_request(index: int) -> tuple[int, SnapshotT | None]:
            return request(index)

        async def take_pause(pause_s: float) -> None:
            pause(pause_s)

        try:
            self.wait(send_request, take_pause).send(None)
        except StopIteration as result:
            return cast("SnapshotT | None", result.value)
        raise AssertionError("a blocking wait for a snapshot was suspended")

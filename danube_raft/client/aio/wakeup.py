"""A sleep of one task that another task can end."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from contextlib import suppress

from danube_raft.client.aio.cancel_scope import CancelScope


class AsyncWakeup:
    """Belongs to the task that creates it. Once it is set, it stays set."""

    def __init__(self) -> None:
        self.owner: Hashable = asyncio.current_task()
        self._event = asyncio.Event()

    def set(self) -> None:
        """End the current or the next wait."""
        self._event.set()

    async def wait(self, timeout_ms: float) -> None:
        """Sleep until `set` is called, or for `timeout_ms`."""
        with suppress(TimeoutError), CancelScope(timeout_ms / 1_000):
            await self._event.wait()

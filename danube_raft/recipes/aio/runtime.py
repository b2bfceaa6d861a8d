"""The functions that `scripts/derive.py` cannot translate. `sync/runtime.py` has their counterparts."""

from __future__ import annotations

import asyncio
import inspect


async def sleep_ms(duration_ms: int) -> None:
    """Pause the calling task."""
    await asyncio.sleep(duration_ms / 1_000)


async def finish_handler(result: object) -> None:
    """Await the result of a task's handler, if it is awaitable."""
    if inspect.isawaitable(result):
        await result

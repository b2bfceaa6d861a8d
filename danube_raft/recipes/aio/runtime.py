"""The functions that `scripts/derive.py` cannot translate. `sync/runtime.py` has their counterparts."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable

from danube_raft.recipes.arguments import check_handler_result


async def sleep_ms(duration_ms: int) -> None:
    """Pause the calling task."""
    await asyncio.sleep(duration_ms / 1_000)


async def run_handler(handler: Callable[[], object]) -> None:
    """Call a task's handler, and await its result if that is awaitable."""
    try:
        result = handler()
        if inspect.isawaitable(result):
            result = await result
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("the handler awaited a cancelled task or future") from error
    check_handler_result(result)

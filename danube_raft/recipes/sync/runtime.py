"""The functions that `scripts/derive.py` cannot translate. `aio/runtime.py` has their counterparts."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable

from danube_raft.recipes.arguments import check_handler_result


def sleep_ms(duration_ms: int) -> None:
    """Pause the calling thread."""
    time.sleep(duration_ms / 1_000)


def run_handler(handler: Callable[[], object]) -> None:
    """Call a task's handler. Raises TypeError for a coroutine, because the task would complete without running."""
    result = handler()
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("TaskQueue cannot run an `async def` handler: use AsyncTaskQueue")
    check_handler_result(result)

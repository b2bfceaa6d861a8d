"""The functions that `scripts/derive.py` cannot translate. `aio/runtime.py` has their counterparts."""

from __future__ import annotations

import inspect
import time


def sleep_ms(duration_ms: int) -> None:
    """Pause the calling thread."""
    time.sleep(duration_ms / 1_000)


def finish_handler(result: object) -> None:
    """Raise TypeError if a task's handler has returned a coroutine, because the task would complete without running."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("TaskQueue cannot run an `async def` handler: use AsyncTaskQueue")

"""Long computations at the start of a call, such as the translation of a large transaction.

`call_queue.py` counts calls, and cannot know that one of them takes as long as a thousand others. Each event-loop
iteration runs one such computation, and connections share the CPU time by fair queuing (`node/fair_queue.py`).

The replies have their own queue (`reply_queue.py`), so a call that has started never waits for the start of all others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import thread_time

from danube_raft.node.fair_queue import FairQueue


class CpuTurns:
    """Runs the tasks of each client in order."""

    def __init__(self) -> None:
        self._tasks: FairQueue[Callable[[], None]] = FairQueue()
        self._next_turn: asyncio.Handle | None = None

    def add(self, client_id: int, task: Callable[[], None]) -> None:
        """Call `task` in a later event-loop iteration."""
        self._tasks.push(client_id, task)
        self._schedule_turn()

    def _schedule_turn(self) -> None:
        if self._next_turn is None and self._tasks.items_by_client:
            self._next_turn = asyncio.get_running_loop().call_soon(self._run_turn)

    def _run_turn(self) -> None:
        task = self._tasks.pop()
        started_at = thread_time()
        try:
            task()
        finally:
            self._tasks.charge(thread_time() - started_at)
            self._next_turn = None
            self._schedule_turn()

    def close(self) -> None:
        """Run no more tasks."""
        if self._next_turn is not None:
            self._next_turn.cancel()

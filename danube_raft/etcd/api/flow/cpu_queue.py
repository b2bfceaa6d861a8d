"""The long computations that wait for this process's CPU time: large transactions and large replies.

Users share the time that their computations take. After each `TIME_SLICE_S`, the event loop serves new calls, small
replies and watch events, none of which wait here. The calls stay in their window meanwhile, which bounds this queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import thread_time
from typing import Final

from danube_raft.flow.queue import FairQueue
from danube_raft.flow.ticket import Ticket

TIME_SLICE_S: Final = 0.004


class CpuQueue:
    """Runs the tasks of each connection in order."""

    def __init__(self) -> None:
        self._tasks: FairQueue[Callable[[], None]] = FairQueue()
        self._next_slice: asyncio.Handle | None = None

    def add(self, ticket: Ticket, task: Callable[[], None]) -> None:
        """Call `task` in a later event-loop iteration."""
        self._tasks.push(ticket.user, ticket.connection, task)
        self._schedule_slice()

    def _schedule_slice(self) -> None:
        if self._next_slice is None and self._tasks.items_by_user:
            self._next_slice = asyncio.get_running_loop().call_soon(self._run_slice)

    def _run_slice(self) -> None:
        now = thread_time()
        ends_at = now + TIME_SLICE_S
        try:
            while self._tasks.items_by_user and now < ends_at:
                started_at = now
                try:
                    self._tasks.pop()()
                finally:
                    now = thread_time()
                    self._tasks.charge(now - started_at)
        finally:
            self._next_slice = None
            self._schedule_slice()

    def close(self) -> None:
        """Run no more tasks."""
        if self._next_slice is not None:
            self._next_slice.cancel()

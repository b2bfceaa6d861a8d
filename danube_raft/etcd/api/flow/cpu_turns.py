"""Long computations at the start of a call, such as the translation of a large transaction.

`call_queue.py` counts calls, and cannot know that one of them takes as long as a thousand others. Each event-loop
iteration runs one such computation, and users share the CPU time by fair queuing (`node/fair_queue.py`). A very long
one is followed by a pause (`node/pauses.py`). Its request costs the kv-server even more time, and the requests of all
users wait behind it in one socket. The pause therefore grows with the number of such requests that the node has.

The later writes of a connection *follow* its waiting task, because they must not overtake it. They take no turn.

The replies have their own queue (`reply_queue.py`), so a call that has started never waits for the start of all others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Hashable
from dataclasses import dataclass
from time import thread_time
from typing import Final, NamedTuple, TypeAlias

from danube_raft.node.fair_queue import FairQueue
from danube_raft.node.pauses import PAUSE_FRACTION, Pauses

MIN_LONG_WORK_MS: Final = 50
PAUSE_FRACTION_PER_PENDING_REQUEST: Final = 0.5

Task: TypeAlias = Callable[[], int]
"""Returns the ID of the request that it has sent to the node, or 0."""


@dataclass(frozen=True, slots=True)
class TakeCpuTurn:
    """A procedure yields this before a long computation."""

    estimate_min_duration_s: Callable[[], float]
    """Returns a time in which the call cannot complete."""


class _WaitingTask(NamedTuple):
    user: Hashable
    connection: object
    task: Task
    followers: list[Callable[[], None]]


class CpuTurns:
    """Runs the tasks of each user in order."""

    def __init__(self, pending_request_ids: Container[int]) -> None:
        self.pauses = Pauses()
        self._pending_request_ids = pending_request_ids
        self._long_request_ids: list[int] = []
        self._tasks: FairQueue[_WaitingTask] = FairQueue()
        self.followers_by_connection: dict[object, list[Callable[[], None]]] = {}
        """What to call after the last waiting task of each connection."""
        self._next_turn: asyncio.Handle | None = None

    def add(self, user: Hashable, connection: object, task: Task) -> None:
        """Call `task` in a later event-loop iteration."""
        followers: list[Callable[[], None]] = []
        self.followers_by_connection[connection] = followers
        self._tasks.push(user, _WaitingTask(user, connection, task, followers))
        self._schedule_turn()

    def record_request(self, user: Hashable) -> None:
        """Note that a user is active. The caller may skip this while `pauses` has no heavy users."""
        if user not in self._tasks.items_by_client:
            self.pauses.record_request(user, 1_000 * asyncio.get_running_loop().time())

    def _schedule_turn(self) -> None:
        if self._next_turn is None and self._tasks.items_by_client:
            self._next_turn = asyncio.get_running_loop().call_soon(self._run_turn)

    def _run_turn(self) -> None:
        loop = asyncio.get_running_loop()
        user, connection, task, followers = self._tasks.peek()
        if self.pauses.must_wait(user, 1_000 * loop.time()):
            self._next_turn = loop.call_at((self.pauses.pause_ends_at + 1) / 1_000, self._run_turn)
            return

        self._tasks.pop()
        if self.followers_by_connection.get(connection) is followers:
            del self.followers_by_connection[connection]

        started_at = thread_time()
        request_id = 0
        try:
            request_id = task()
        finally:
            duration_s = thread_time() - started_at
            self._tasks.charge(duration_s)
            if 1_000 * duration_s >= MIN_LONG_WORK_MS:
                self._start_pause(user, 1_000 * duration_s, request_id)
            self._next_turn = None
            self._schedule_turn()
            for follow in followers:
                follow()

    def _start_pause(self, user: Hashable, duration_ms: float, request_id: int) -> None:
        earlier_ids = [each for each in self._long_request_ids if each in self._pending_request_ids]
        self._long_request_ids = [*earlier_ids, request_id]
        fraction = max(PAUSE_FRACTION, PAUSE_FRACTION_PER_PENDING_REQUEST * len(earlier_ids))
        self.pauses.record_work(user, 1_000 * asyncio.get_running_loop().time(), fraction * duration_ms)

    def close(self) -> None:
        """Run no more tasks."""
        if self._next_turn is not None:
            self._next_turn.cancel()

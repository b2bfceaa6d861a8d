"""Reads that wait for a revision or a ReadIndex round, ordered so that finding the ready reads visits no others."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort

from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest

ReadBarrier = tuple[int, int, bool]
"""The revision or the round ID that a read waits for, the other being 0, and whether the round's commit index is
sufficient."""


class ReadWaiters(PendingRequests[ReadBarrier]):
    """Pending reads, with a sorted list of the distinct barriers of each kind."""

    def __init__(self, limit: QueueLimit) -> None:
        super().__init__(limit)
        self._waiter_ids_by_barrier: dict[ReadBarrier, set[int]] = {}
        self.revision_barriers: list[ReadBarrier] = []
        self._read_index_barriers: list[ReadBarrier] = []
        self._commit_index_barriers: list[ReadBarrier] = []

    def add(self, key: ReadBarrier, request: ClientRequest) -> None:
        super().add(key, request)
        if key in self._waiter_ids_by_barrier:
            self._waiter_ids_by_barrier[key].add(self._last_waiter_id)
        else:
            self._waiter_ids_by_barrier[key] = {self._last_waiter_id}
            insort(self._barriers_like(key), key)

    def pop_ready(
        self, revision: int, applied_round_id: int, committed_round_id: int
    ) -> list[tuple[ReadBarrier, ClientRequest]]:
        """Remove and return the reads whose barrier has been reached, in arrival order."""
        waiter_ids: list[int] = []
        for barriers, reached in (
            (self.revision_barriers, (revision, 0, False)),
            (self._read_index_barriers, (0, applied_round_id, False)),
            (self._commit_index_barriers, (0, committed_round_id, True)),
        ):
            if barriers:
                reached_count = bisect_right(barriers, reached)
                for barrier in barriers[:reached_count]:
                    waiter_ids += self._waiter_ids_by_barrier.pop(barrier)
                del barriers[:reached_count]

        waiter_ids.sort()
        # Their barriers are gone already.
        return list(map(super()._pop, waiter_ids))

    def outer_round_ids(self) -> list[int]:
        """Return a few of the rounds that reads wait for, including the oldest and the newest."""
        kinds = self._read_index_barriers, self._commit_index_barriers
        return [round_id for barriers in kinds if barriers for _, round_id, _ in (barriers[0], barriers[-1])]

    def _barriers_like(self, barrier: ReadBarrier) -> list[ReadBarrier]:
        revision, _, skips_offers = barrier
        if revision:
            return self.revision_barriers
        return self._commit_index_barriers if skips_offers else self._read_index_barriers

    def _pop(self, waiter_id: int) -> tuple[ReadBarrier, ClientRequest]:
        barrier, request = super()._pop(waiter_id)
        waiter_ids = self._waiter_ids_by_barrier[barrier]
        waiter_ids.remove(waiter_id)
        if not waiter_ids:
            barriers = self._barriers_like(barrier)
            del self._waiter_ids_by_barrier[barrier]
            del barriers[bisect_left(barriers, barrier)]
        return barrier, request

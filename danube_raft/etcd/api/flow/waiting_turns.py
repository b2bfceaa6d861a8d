"""The order in which the reads of a lane (`turns.py`) start. Each step takes amortized logarithmic time.

- Connections share the lane by fair queuing (`node/fair_queue.py`), and each page costs the same.
- While clients give up, new reads go first (`adaptive_lifo.py`).
- Identical lists overtake in *cohorts*, so that one read serves a cohort. The newest list is newer than every shared
  response (`shared_lists.py`), so if it always went first, an overload would end the sharing and sustain itself.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, Generic, TypeVar

from sortedcontainers import SortedList

from danube_raft.etcd.api.flow.adaptive_lifo import AdaptiveLifo
from danube_raft.etcd.api.flow.client_ids import assign_client_id
from danube_raft.node.fair_queue import FairClock

COHORT_DIVISOR: Final = 4
"""A cohort is this fraction of the identical lists in the lane, so it arrives within that fraction of their timeout."""

TurnT = TypeVar("TurnT")


class WaitingTurns(Generic[TurnT]):
    """A queue for each connection. Only the *head* of a queue can start."""

    def __init__(self) -> None:
        self.by_connection: dict[object, OrderedDict[TurnT, int]] = {}
        """Each turn has its position in the order of arrival. No queue is empty."""
        self.lifo = AdaptiveLifo(self.by_connection)
        self._clock = FairClock()
        self._positions = itertools.count(1)
        self._cohort: dict[object, int] = {}
        """The connections that will overtake together, with their positions."""
        self._heads: dict[object, tuple[float, int, TurnT]] = {}
        """By connection: its finish tag, the position of its head, and the head."""
        self._heads_by_tag = SortedList()
        self._heads_by_position = SortedList()

    def add(self, connection: object, turn: TurnT, identical_count: int) -> None:
        """Add a turn that may share its response with `identical_count` turns."""
        position = next(self._positions)
        overtakes = self.lifo.try_overtake(connection)
        if connection in self.by_connection:
            finish_tag = self._remove_head(connection)
        elif overtakes and identical_count < COHORT_DIVISOR:
            finish_tag = -position
        else:
            finish_tag, _ = self._clock.assign_tags(assign_client_id(connection))
            if overtakes:
                self._join_cohort(connection, position, identical_count // COHORT_DIVISOR)

        queue = self.by_connection.setdefault(connection, OrderedDict())
        queue[turn] = position
        queue.move_to_end(turn, last=not overtakes)
        self._add_head(connection, finish_tag)

    def _join_cohort(self, connection: object, position: int, cohort_size: int) -> None:
        if len(self._cohort) >= cohort_size:
            for member, member_position in self._cohort.items():
                self._remove_head(member)
                self._add_head(member, -member_position)
            self._cohort.clear()
        self._cohort[connection] = position

    def remove(self, connection: object, turn: TurnT) -> None:
        """Remove a waiting turn."""
        finish_tag = self._remove_head(connection)
        del self.by_connection[connection][turn]
        if self.by_connection[connection]:
            self._add_head(connection, finish_tag)
        else:
            del self.by_connection[connection]
            self._cohort.pop(connection, None)
            self.lifo.forget(connection)

    def charge_page(self, connection: object) -> None:
        """Record that a connection reads a page."""
        client_id = assign_client_id(connection)
        is_waiting = connection in self.by_connection
        _, start_tag = self._clock.assign_tags(client_id)
        client_count = len(self.by_connection)
        if not is_waiting:
            client_count += 1
        self._clock.charge(client_id, start_tag, 1, client_count)

        if is_waiting:
            finish_tag, _ = self._clock.assign_tags(client_id)
            self._remove_head(connection)
            self._add_head(connection, finish_tag)

    def iterate_in_order(self) -> Iterator[TurnT]:
        """Yield the heads, starting with the next to be served."""
        return (turn for _, _, turn in self._heads_by_tag)

    def iterate_newest_first(self) -> Iterator[TurnT]:
        """Yield the heads, starting with the last that arrived."""
        return (turn for _, turn in reversed(self._heads_by_position))

    def _add_head(self, connection: object, finish_tag: float) -> None:
        turn, position = next(iter(self.by_connection[connection].items()))
        head = finish_tag, position, turn
        self._heads[connection] = head
        self._heads_by_tag.add(head)
        self._heads_by_position.add((position, turn))

    def _remove_head(self, connection: object) -> float:
        head = self._heads.pop(connection)
        finish_tag, position, turn = head
        self._heads_by_tag.remove(head)
        self._heads_by_position.remove((position, turn))
        return finish_tag

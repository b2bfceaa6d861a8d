"""The order in which the reads of a lane (`turns.py`) start. Each step takes amortized logarithmic time.

Connections share the lane by fair queuing (`node/fair_queue.py`), and each page costs the same.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic, TypeVar

from sortedcontainers import SortedList

from danube_raft.etcd.api.flow.client_ids import assign_client_id
from danube_raft.node.fair_queue import FairClock

TurnT = TypeVar("TurnT")


class WaitingTurns(Generic[TurnT]):
    """A queue for each connection. Only the *head* of a queue can start."""

    def __init__(self) -> None:
        self.by_connection: dict[object, OrderedDict[TurnT, int]] = {}
        """Each turn has its position in the order of arrival. No queue is empty."""
        self._clock = FairClock()
        self._positions = itertools.count(1)
        self._heads: dict[object, tuple[float, int, TurnT]] = {}
        """By connection: its finish tag, the position of its head, and the head."""
        self._heads_by_tag = SortedList()
        self._heads_by_position = SortedList()

    def add(self, connection: object, turn: TurnT) -> None:
        """Add a turn behind the others of its connection."""
        position = next(self._positions)
        if connection in self.by_connection:
            self.by_connection[connection][turn] = position
        else:
            self.by_connection[connection] = OrderedDict({turn: position})
            finish_tag, _ = self._clock.assign_tags(assign_client_id(connection))
            self._add_head(connection, finish_tag)

    def remove(self, connection: object, turn: TurnT) -> None:
        """Remove a waiting turn."""
        finish_tag = self._remove_head(connection)
        del self.by_connection[connection][turn]
        if self.by_connection[connection]:
            self._add_head(connection, finish_tag)
        else:
            del self.by_connection[connection]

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

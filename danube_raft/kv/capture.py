"""Reads a sorted table as it was at one moment, a slice at a time, while the table changes.

The reader walks the live table in key order. Before a key ahead of its cursor changes, the table's owner calls `save`.
That keeps the invariant:

    for every key > cursor: its value at the start = its saved value if it has one, or else its live value

Starting a capture costs nothing, and it holds only the values that have changed since. Values must be immutable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Generic, TypeVar

from danube_raft.kv.key_index import KeyIndex

V = TypeVar("V", bound=tuple[Any, ...])


class Capture(Generic[V]):
    """`read` returns a key's live value or None. Every key with a value is in one of the sorted `indexes`."""

    def __init__(self, indexes: Sequence[Any], read: Callable[[Any], V | None]) -> None:
        self._read = read
        self._saved_values: dict[Any, V | None] = {}
        self._saved_keys = KeyIndex()
        """The keys with a saved value other than None. They may have left the table's indexes."""
        self._indexes = (*indexes, self._saved_keys)
        self._cursor: Any = None
        self._is_finished = False

    def save(self, keys: Iterable[Any]) -> None:
        """Call this before these distinct keys are added, changed or removed."""
        if self._is_finished:
            return
        saved_values = self._saved_values
        cursor = self._cursor
        new_values = {
            key: self._read(key) for key in keys if key not in saved_values and (cursor is None or key > cursor)
        }
        if new_values:
            saved_values.update(new_values)
            existing_keys = filter(new_values.__getitem__, new_values)
            self._saved_keys.add_sorted(sorted(existing_keys))

    def get(self, key: Any) -> V | None:
        """Return the value of a key at the start. Call this only before `slices`."""
        return self._saved_values.get(key, self._read(key))

    def slices(self, key_count: int) -> Iterator[list[V]]:
        """Yield the values at the start in key order, visiting at most `key_count` keys for each slice."""
        while keys := self._next_keys(key_count):
            self._cursor = keys[-1]
            live_values = map(self._read, keys)
            start_values = map(self._saved_values.pop, keys, live_values)
            yield list(filter(None, start_values))

        self._is_finished = True
        self._saved_values.clear()
        self._saved_keys.clear()

    def _next_keys(self, key_count: int) -> list[Any]:
        runs = [list(islice(index.irange(self._cursor, None, (False, True)), key_count)) for index in self._indexes]
        if not any(runs[1:]):
            return runs[0]
        # Beyond the first `key_count` keys, a run may have ended before its index.
        return list(dict.fromkeys(sorted(chain.from_iterable(runs))[:key_count]))

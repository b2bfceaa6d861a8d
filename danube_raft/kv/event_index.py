"""An index of the history's events by key, so that a reader of past events visits only the events of its own keys.

After a failover, thousands of watches resume from about the same revision. Without the index, each of them would scan
all later events.

The event list is divided into runs of `RUN_EVENTS`. A run is sorted by key when a reader first needs it, and is cached
until its events are compacted. Writes therefore never pay for the index, and a lookup costs two binary searches per run
and span.

Events are numbered from the creation of the index, because compaction shifts their position in the list:

    number = position + dropped_count;   run = number // RUN_EVENTS

The index belongs to one node, and is not part of the replicated state.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from danube_raft.kv.history import History
from danube_raft.kv.prefixes import normalize_key
from danube_raft.kv.spans import Span
from danube_raft.wire.records import KEY

RUN_EVENTS = 2_048
"""Sorting a run takes about a millisecond.

The newest run is sorted again when a reader needs events that were added to it.
"""


class _Run(NamedTuple):
    """The events with numbers in [first, end)."""

    first: int
    end: int
    keys: list[str]
    """Sorted keys, normalized with `normalize_key`."""
    offsets: Sequence[int]
    """For each key, the number of its event minus `first`."""


class EventIndex:
    """The index of one history. Its owner must call `drop_oldest` before each compaction."""

    def __init__(self, history: History) -> None:
        self.history = history
        self._dropped_count = 0
        self._runs: dict[int, _Run] = {}

    def drop_oldest(self, count: int) -> None:
        """Drop the oldest `count` events, which are about to be compacted."""
        for run_number in range(self._dropped_count // RUN_EVENTS, (self._dropped_count + count) // RUN_EVENTS):
            self._runs.pop(run_number, None)
        self._dropped_count += count

    def find(self, spans: Sequence[Span], start: int, stop: int) -> tuple[list[int], int, int]:
        """Find the events in disjoint spans, from position `start` to `stop` or the end of the run if that is earlier.

        Returns their sorted positions, the position at which the search ended, and the work done, in events.
        """
        dropped_count = self._dropped_count
        run_number = (start + dropped_count) // RUN_EVENTS
        stop = min(stop, (run_number + 1) * RUN_EVENTS - dropped_count)
        run, work_units = self._runs.get(run_number), len(spans)
        if run is None or run.end < stop + dropped_count:
            run = self._runs[run_number] = self._build_run(run_number)
            work_units += len(run.keys)
        offsets: list[int] = []
        for low, high in spans:
            first = bisect_left(run.keys, normalize_key(low))
            last = len(run.keys) if high is None else bisect_left(run.keys, normalize_key(high), first)
            offsets += run.offsets[first:last]
        if not offsets:
            return [], stop, work_units
        base = run.first - dropped_count
        positions = [base + offset for offset in sorted(offsets) if start <= base + offset < stop]
        return positions, stop, work_units + len(offsets)

    def _build_run(self, run_number: int) -> _Run:
        start = max(0, run_number * RUN_EVENTS - self._dropped_count)
        events = self.history.events[start : (run_number + 1) * RUN_EVENTS - self._dropped_count]
        keys = [normalize_key(event[KEY]) for event in events]
        order = sorted(range(len(keys)), key=keys.__getitem__)
        first = start + self._dropped_count
        return _Run(first, first + len(keys), [keys[offset] for offset in order], array("H", order))

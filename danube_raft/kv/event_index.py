"""An index of the history's events by key, so that a reader of past events visits only the events of its own keys.

After a failover, thousands of watches resume from about the same revision. Without the index, each of them would scan
all later events.

The event list is divided into runs of `EVENTS_PER_RUN`. A run is sorted by key when a reader first needs it, and is
cached until its events are compacted. Writes therefore never pay for the index, and a lookup costs two binary searches
per run and span.

Events are numbered from the creation of the index, because compaction shifts their position in the list:

    number = position + dropped_count;   run = number // EVENTS_PER_RUN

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
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import KEY

EVENTS_PER_RUN = 2_048
"""Sorting a run takes about a millisecond.

The newest run is sorted again when a reader needs events that were added to it.
"""


class _SortedRun(NamedTuple):
    """The events with numbers in [first, end)."""

    first_event_number: int
    end_event_number: int
    keys: list[AnyKey]
    """The key objects of the events, sorted."""
    event_offsets: Sequence[int]
    """For each key, the number of its event minus `first_event_number`."""


class EventIndex:
    """The index of one history. Its owner must call `drop_oldest` before each compaction."""

    def __init__(self, history: History) -> None:
        self.history = history
        self._dropped_count = 0
        self._sorted_runs: dict[int, _SortedRun] = {}

    def drop_oldest(self, count: int) -> None:
        """Drop the oldest `count` events, which are about to be compacted."""
        first_run_number = self._dropped_count // EVENTS_PER_RUN
        first_retained_run_number = (self._dropped_count + count) // EVENTS_PER_RUN
        for run_number in range(first_run_number, first_retained_run_number):
            self._sorted_runs.pop(run_number, None)
        self._dropped_count += count

    def find(self, spans: Sequence[Span], start_position: int, stop_position: int) -> tuple[list[int], int, int]:
        """Find the events in disjoint spans, from `start_position` to `stop_position`, within one run.

        Returns their sorted positions, the position at which the search ended, and the work done, in events.
        """
        dropped_count = self._dropped_count
        run_number = (start_position + dropped_count) // EVENTS_PER_RUN
        stop_position = min(stop_position, (run_number + 1) * EVENTS_PER_RUN - dropped_count)

        sorted_run = self._sorted_runs.get(run_number)
        work_units = len(spans)
        if sorted_run is None or sorted_run.end_event_number < stop_position + dropped_count:
            sorted_run = self._build_sorted_run(run_number)
            self._sorted_runs[run_number] = sorted_run
            work_units += len(sorted_run.keys)

        offsets: list[int] = []
        for span_start, span_end in spans:
            first = bisect_left(sorted_run.keys, span_start)
            end = len(sorted_run.keys) if span_end is None else bisect_left(sorted_run.keys, span_end, first)
            offsets += sorted_run.event_offsets[first:end]
        if not offsets:
            return [], stop_position, work_units

        run_start_position = sorted_run.first_event_number - dropped_count
        positions = [
            run_start_position + offset
            for offset in sorted(offsets)
            if start_position <= run_start_position + offset < stop_position
        ]
        return positions, stop_position, work_units + len(offsets)

    def _build_sorted_run(self, run_number: int) -> _SortedRun:
        start_position = max(0, run_number * EVENTS_PER_RUN - self._dropped_count)
        end_position = (run_number + 1) * EVENTS_PER_RUN - self._dropped_count
        events = self.history.events[start_position:end_position]
        keys = [normalize_key(event[KEY]) for event in events]
        offsets = sorted(range(len(keys)), key=keys.__getitem__)

        first_event_number = start_position + self._dropped_count
        sorted_keys = [events[offset][KEY] for offset in offsets]
        return _SortedRun(first_event_number, first_event_number + len(keys), sorted_keys, array("H", offsets))

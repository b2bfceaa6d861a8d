"""The history as of one revision, which a snapshot reads in slices while entries are applied and compacted.

Records are immutable, so this holds only references. A version that a compaction drops before the snapshot has encoded
it stays in memory: it is *pinned*.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial

from danube_raft.kv.capture import Capture
from danube_raft.kv.history import History, total_state_bytes
from danube_raft.kv.record import Record
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import MOD_REVISION


class FrozenHistory:
    """A `HistoryObserver` of `history`, until `close`."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._revision = history.revision

        live_keys, deleted_keys = history.key_indexes
        self.records: Capture[Record] = Capture((live_keys,), history.records.get)
        """The current records."""
        self._read_past_version = partial(history.find_past_version, history.compaction_revision, history.revision)
        self.past_versions: Capture[Record] = Capture((live_keys, deleted_keys), self._read_past_version)
        """The superseded versions at or below the compaction revision. Nothing adds to them, and a compaction drops
        them."""

        self._dropped_events: list[Record] = []
        """The unread events that a compaction has dropped."""
        self._event_start = 0
        self._event_end = len(history.events)
        """The other unread events are `history.events[_event_start:_event_end]`."""
        self.dropped_bytes = 0
        """The size of the frozen versions that compactions have dropped from the history.

        It includes versions that the snapshot had already encoded, so it is only an upper bound of the pinned size.
        """

        history.observers.append(self)

    def close(self) -> None:
        """Stop observing the history. Idempotent."""
        if self in self._history.observers:
            self._history.observers.remove(self)

    def event_slices(self, event_count: int) -> Iterator[list[Record]]:
        """Yield the events in order, at most `event_count` at a time."""
        while self._dropped_events or self._event_start < self._event_end:
            if events := self._dropped_events[:event_count]:
                del self._dropped_events[:event_count]
            else:
                slice_end = min(self._event_start + event_count, self._event_end)
                events = self._history.events[self._event_start : slice_end]
                self._event_start += len(events)
            yield events

    def before_keys_change(self, keys: Collection[AnyKey]) -> None:
        self.records.save(keys)

    def before_chains_are_trimmed(self, keys: Collection[AnyKey]) -> None:
        self.past_versions.save(filter(self._read_past_version, keys))

    def before_events_are_dropped(self, event_count: int) -> None:
        self._dropped_events += self._history.events[self._event_start : min(event_count, self._event_end)]
        self._event_start = max(0, self._event_start - event_count)
        self._event_end = max(0, self._event_end - event_count)

    def after_versions_are_dropped(self, versions: list[Record]) -> None:
        revision = self._revision
        self.dropped_bytes += total_state_bytes([version for version in versions if version[MOD_REVISION] <= revision])

"""The complete history of changes that the committed log produces, including compacted revisions.

A state machine discards compacted history, but the responses that clients received earlier must still be checked.
"""

from bisect import bisect_left, bisect_right
from operator import itemgetter

from danube_raft.kv.history import History
from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE

_get_mod_revision = itemgetter(MOD_REVISION)


def _as_served_to_clients(event):
    """A counter's mark is stored with an empty value, and must be served as JSON."""
    is_empty_counter_record = event[VALUE] == b"" and has_prefix(event[KEY], "/danube-raft/counters/")
    return (event[KEY], b"{}", *event[2:]) if is_empty_counter_record else event


class EventArchive:
    """All events in revision order, and all compactions. Attach it to a history before the first change."""

    def __init__(self):
        self.events = []
        self.compaction_revisions = []
        """Every revision that the store was compacted to, in order."""
        self._events_by_key = {}
        self._history = History()

    @property
    def revision(self):
        return self._history.revision

    def attach(self, store_history):
        """Collect this history's events before each compaction discards them."""
        self._history = store_history
        store_history.before_compaction = lambda _revision: self.collect_new_events()

    def collect_new_events(self, _compaction_revision=0):
        """Copy the new events from the history."""
        last_revision = self.events[-1][MOD_REVISION] if self.events else 0
        new_events = list(
            map(_as_served_to_clients, self._history.events[self._history.event_position(last_revision + 1) :])
        )
        self.events += new_events
        for event in new_events:
            self._events_by_key.setdefault(event[KEY], []).append(event)

    def record_compaction(self, revision):
        """The store was compacted to `revision`."""
        self.compaction_revisions.append(revision)

    def record_at(self, key, revision):
        """The record of `key` at any revision, or None if the key did not exist."""
        key_events = self._events_by_key.get(key, [])
        visible_event_count = bisect_right(key_events, revision, key=_get_mod_revision)
        return (
            key_events[visible_event_count - 1]
            if visible_event_count and key_events[visible_event_count - 1][VALUE] is not None
            else None
        )

    def previous_record(self, event):
        """The record that `event` replaced."""
        return self.record_at(event[KEY], event[MOD_REVISION] - 1)

    def keys_at(self, prefix, revision):
        """The sorted keys that existed under `prefix` at a revision."""
        existing_keys = [
            key for key in self._events_by_key if has_prefix(key, prefix) and self.record_at(key, revision) is not None
        ]
        return sorted(existing_keys, key=key_bytes)

    def events_since(self, revision):
        """All events at or above `revision`."""
        return self.events[bisect_left(self.events, revision, key=_get_mod_revision) :]

    def events_at(self, revision):
        first_event_index = bisect_left(self.events, revision, key=_get_mod_revision)
        return self.events[first_event_index : bisect_right(self.events, revision, key=_get_mod_revision)]

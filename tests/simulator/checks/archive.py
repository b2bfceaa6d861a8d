"""The complete history of changes that the committed log produces, including compacted revisions.

A state machine discards compacted history, but the responses that clients received earlier must still be checked.
"""

from bisect import bisect_left, bisect_right
from operator import itemgetter

from danube_raft.kv.history import History
from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE

_mod_revision = itemgetter(MOD_REVISION)


def _as_clients_see(event):
    """A counter's mark is stored with an empty value, and must be served as JSON."""
    is_mark = event[VALUE] == b"" and has_prefix(event[KEY], "/danube-raft/counters/")
    return (event[KEY], b"{}", *event[2:]) if is_mark else event


class Archive:
    """All events in revision order, and all compactions. Attach it to a history before the first change."""

    def __init__(self):
        self.events = []
        self.compactions = []
        """Every revision that the store was compacted to, in order."""
        self._chains = {}
        self._history = History()

    @property
    def revision(self):
        return self._history.revision

    def attach(self, history):
        """Collect this history's events before each compaction discards them."""
        self._history = history
        history.before_compaction = lambda _revision: self.collect()

    def collect(self, _compacted=0):
        """Copy the new events from the history."""
        upto = self.events[-1][MOD_REVISION] if self.events else 0
        new = list(map(_as_clients_see, self._history.events[self._history.event_position(upto + 1) :]))
        self.events += new
        for event in new:
            self._chains.setdefault(event[KEY], []).append(event)

    def compacted_to(self, revision):
        """The store was compacted to `revision`."""
        self.compactions.append(revision)

    def at(self, key, revision):
        """The record of `key` at any revision, or None if the key did not exist."""
        chain = self._chains.get(key, [])
        place = bisect_right(chain, revision, key=_mod_revision)
        return chain[place - 1] if place and chain[place - 1][VALUE] is not None else None

    def previous(self, event):
        """The record that `event` replaced."""
        return self.at(event[KEY], event[MOD_REVISION] - 1)

    def keys(self, prefix, revision):
        """The sorted keys that existed under `prefix` at a revision."""
        found = [key for key in self._chains if has_prefix(key, prefix) and self.at(key, revision) is not None]
        return sorted(found, key=key_bytes)

    def since(self, revision):
        """All events at or above `revision`."""
        return self.events[bisect_left(self.events, revision, key=_mod_revision) :]

    def of(self, revision):
        start = bisect_left(self.events, revision, key=_mod_revision)
        return self.events[start : bisect_right(self.events, revision, key=_mod_revision)]

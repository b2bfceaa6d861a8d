"""Every change that the committed log makes, compacted or not: what the past really was.

A state machine forgets what it was told to compact; what clients saw before then still has to be right.
"""

from bisect import bisect_left, bisect_right
from operator import itemgetter

from danube_raft.kv.history import History
from danube_raft.kv.record import KEY, MOD_REVISION, VALUE
from danube_raft.wire.byte_key import begins, bytes_of

_mod_revision = itemgetter(MOD_REVISION)


def _as_clients_see(event):
    """The mark of a counter is stored empty, and must be served as JSON."""
    is_mark = event[VALUE] == b"" and begins(event[KEY], "/danube-raft/counters/")
    return (event[KEY], b"{}", *event[2:]) if is_mark else event


class Archive:
    """All events in order of revision, and all compactions. To be attached to a history before its first change."""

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
        """Keep what this history forgets."""
        self._history = history
        history.before_compaction = lambda _revision: self.collect()

    def collect(self, _compacted=0):
        """Take what is new in the history."""
        upto = self.events[-1][MOD_REVISION] if self.events else 0
        new = list(map(_as_clients_see, self._history.events[self._history.position(upto + 1) :]))
        self.events += new
        for event in new:
            self._chains.setdefault(event[KEY], []).append(event)

    def compacted_to(self, revision):
        """The store was compacted to `revision`."""
        self.compactions.append(revision)

    def at(self, key, revision):
        """The record of `key` at any revision, None when there was none."""
        chain = self._chains.get(key, [])
        place = bisect_right(chain, revision, key=_mod_revision)
        return chain[place - 1] if place and chain[place - 1][VALUE] is not None else None

    def previous(self, event):
        """The record that `event` took the place of."""
        return self.at(event[KEY], event[MOD_REVISION] - 1)

    def keys(self, prefix, revision):
        """The keys under `prefix` that there were at a revision, sorted."""
        found = [key for key in self._chains if begins(key, prefix) and self.at(key, revision) is not None]
        return sorted(found, key=bytes_of)

    def since(self, revision):
        """All events at or above `revision`."""
        return self.events[bisect_left(self.events, revision, key=_mod_revision) :]

    def of(self, revision):
        start = bisect_left(self.events, revision, key=_mod_revision)
        return self.events[start : bisect_right(self.events, revision, key=_mod_revision)]

"""The frames that a node sends to a watch are correct before any client-side filtering: ordered by revision, without
duplicates, and with progress marks only for delivered revisions (see `watch` in wire/operations.py).

In etcd#20221, a watch from a future revision received old events. Our own client drops events that it has already seen,
which would hide such a bug, but other clients may not.

Within one subscription:

- No event belongs to a revision below the start revision, or to a complete revision. A revision is complete after a
  frame that finishes it, an event of a later revision, or a progress mark that covers it.
- No key occurs twice in a revision.
- Each frame states its last revision and whether that revision continues. If it continues, the next event belongs to
  it, and no progress mark covers it before then.

After a disconnect, the client starts a new subscription, in which the node may resend any requested event.
"""

from danube_raft.wire.client import FRAME_EVENTS
from danube_raft.wire.records import KEY, MOD_REVISION
from tests.simulator.checks.facts import Framed, Subscribed, Violation


class _Subscription:
    """`complete`: no event up to this revision may follow. `goes_on`: the rest of `revision` must come next."""

    __slots__ = ("complete", "goes_on", "keys", "revision")

    def __init__(self, start):
        self.complete = start - 1
        self.revision = 0
        self.keys = set()
        self.goes_on = False


class WatchFrames:
    wants = (Subscribed, Framed)

    def __init__(self, _view):
        self.split = 0
        """Frames that ended inside a revision."""
        self.early = 0
        """Progress marks below the subscription's position, sent by a node that had not reached it yet."""
        self._by_watcher = {}

    def take(self, fact):
        if isinstance(fact, Subscribed):
            self._by_watcher[fact.watch.watcher] = _Subscription(fact.revision)
            return
        subscription = self._by_watcher[fact.watch.watcher]
        if fact.result[0] == FRAME_EVENTS:
            _, events, last, more = fact.result
            _take_events(subscription, events, last, more, fact.watch)
            self.split += more
        else:
            mark = fact.result[1]
            self.early += mark < subscription.complete
            _take_mark(subscription, mark, fact.watch)


def _take_mark(subscription, mark, watch):
    if subscription.goes_on and mark >= subscription.revision:
        raise Violation(f"{mark} is marked complete before the rest of revision {subscription.revision}: {watch}")
    subscription.complete = max(subscription.complete, mark)


def _take_events(subscription, events, last, more, watch):
    for _, record, _ in events:
        key, revision = record[KEY], record[MOD_REVISION]
        if revision <= subscription.complete:
            raise Violation(f"sent {key} of revision {revision} after {subscription.complete} was complete: {watch}")
        if revision != subscription.revision:
            if subscription.goes_on:
                raise Violation(f"revision {subscription.revision} was incomplete when {revision} arrived: {watch}")
            subscription.complete, subscription.revision = revision - 1, revision
            subscription.keys.clear()
        if key in subscription.keys:
            raise Violation(f"sent {key} of revision {revision} twice: {watch}")
        subscription.keys.add(key)
        subscription.goes_on = False
    if not events or last != subscription.revision:
        raise Violation(f"a frame does not end with its stated revision {last}: {events}, {watch}")
    subscription.goes_on = more
    if not more:
        subscription.complete = last

"""The frames that a node sends to a watch are correct before any client-side filtering: ordered by revision, without
duplicates, and with progress marks only for delivered revisions (see `WatchOp` in wire/watch_operations.py).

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
from tests.simulator.checks.facts import Violation, WatchFrameReceived, WatchSubscribed


class _Subscription:
    """`complete_revision`: no event up to this revision may follow.

    `is_revision_partial`: the rest of `revision` must come next.
    """

    __slots__ = ("complete_revision", "is_revision_partial", "keys", "revision")

    def __init__(self, start_revision):
        self.complete_revision = start_revision - 1
        self.revision = 0
        self.keys = set()
        self.is_revision_partial = False


class WatchFrames:
    fact_types = (WatchSubscribed, WatchFrameReceived)

    def __init__(self, _view):
        self.partial_revision_frame_count = 0
        """Frames that ended inside a revision."""
        self.stale_progress_mark_count = 0
        """Progress marks below the subscription's position, sent by a node that had not reached it yet."""
        self._subscriptions = {}

    def observe(self, fact):
        if isinstance(fact, WatchSubscribed):
            self._subscriptions[fact.watch.watcher_id] = _Subscription(fact.revision)
            return
        subscription = self._subscriptions[fact.watch.watcher_id]
        if fact.result[0] == FRAME_EVENTS:
            _, events, last_revision, has_more = fact.result
            _check_events(subscription, events, last_revision, has_more, fact.watch)
            self.partial_revision_frame_count += has_more
        else:
            progress_revision = fact.result[1]
            self.stale_progress_mark_count += progress_revision < subscription.complete_revision
            _check_progress_notification(subscription, progress_revision, fact.watch)


def _check_progress_notification(subscription, progress_revision, watch):
    if subscription.is_revision_partial and progress_revision >= subscription.revision:
        raise Violation(
            f"{progress_revision} is marked complete before the rest of revision {subscription.revision}: {watch}"
        )
    subscription.complete_revision = max(subscription.complete_revision, progress_revision)


def _check_events(subscription, events, last_revision, has_more, watch):
    for _, record, _ in events:
        key, revision = record[KEY], record[MOD_REVISION]
        if revision <= subscription.complete_revision:
            raise Violation(
                f"sent {key} of revision {revision} after {subscription.complete_revision} was complete: {watch}"
            )
        if revision != subscription.revision:
            if subscription.is_revision_partial:
                raise Violation(f"revision {subscription.revision} was incomplete when {revision} arrived: {watch}")
            subscription.complete_revision, subscription.revision = revision - 1, revision
            subscription.keys.clear()
        if key in subscription.keys:
            raise Violation(f"sent {key} of revision {revision} twice: {watch}")
        subscription.keys.add(key)
        subscription.is_revision_partial = False
    if not events or last_revision != subscription.revision:
        raise Violation(f"a frame does not end with its stated revision {last_revision}: {events}, {watch}")
    subscription.is_revision_partial = has_more
    if not has_more:
        subscription.complete_revision = last_revision

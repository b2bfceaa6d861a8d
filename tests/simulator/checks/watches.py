"""Watch guarantees, as in etcd's "Watch APIs guarantees": events are ordered by revision, unique, atomic and gap-free.
A watch can resume from any retained revision on any node. Progress marks are consistent with events, and a compacted
watch fails with `Compacted` instead of going silent.

- During the run: each delivered revision is higher than all earlier revisions and progress marks, and contains only
  distinct events that match the watch.
- After the run: the delivered events are exactly those of the committed log, filtered and encoded as the watch
  requested, from its start to the revision that it reports having reached. Thus no event is missing or invented, no
  revision was split, previous records are correct, and no progress mark overtook an event.
- A node serves no watch on a connection that has been reported to it as closed.
- A watch fails only because of a real compaction: the log compacted the store to the reported revision, and the watch
  had not reached that revision. `history_max_events` and `history_max_bytes` determine when a leader proposes a
  compaction.
"""

from danube_raft.client.record import DELETE, PUT
from danube_raft.kv.record import without_value
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.checks.facts import Violation, WatchEventsDelivered, WatchProgressReported


class WatchOrder:
    fact_types = (WatchEventsDelivered, WatchProgressReported)

    def __init__(self, _view):
        self.event_count = 0
        self.progress_mark_count = 0

    def observe(self, fact):
        """Each delivery follows the previous one in revision order, and matches the watch's filters."""
        if isinstance(fact, WatchProgressReported):
            self.progress_mark_count += 1
            if fact.revision < fact.watch.revision:
                raise Violation(f"progress goes back to {fact.revision}: {fact.watch}")
            return
        self.event_count += len(fact.events)
        watch, revision = fact.watch, fact.revision
        if revision <= watch.revision:
            raise Violation(f"revision {revision} comes after {watch.revision} was complete: {watch}")
        keys = [event.key for event in fact.events]
        if not keys or len(set(keys)) < len(keys):
            raise Violation(f"revision {revision} has no event, or one twice: {keys}, {watch}")
        for event in fact.events:
            if event.revision != revision or not _matches_watch(watch, event.key, event.kind):
                raise Violation(f"not an event of revision {revision} that matches the watch: {event}, {watch}")


def _matches_watch(watch, key, kind):
    options = watch.options
    return has_prefix(key, options.prefixes) and (options.puts if kind == PUT else options.deletes)


def _record_fields(record):
    if record is None:
        return None
    return (
        record.key, record.raw, record.create_revision, record.mod_revision, record.version, record.lease,
        record.created_at_ms,
    )  # fmt: skip


def _event_fields(event):
    record = _record_fields(event.record)
    return event.kind, record, _record_fields(event.previous)


def _expected_changes(watch, archive):
    """The (revision, events) pairs that the log produces for this watch."""
    events = []
    for event in archive.events_since(watch.start_revision):
        if events and events[0][1][MOD_REVISION] != event[MOD_REVISION]:
            yield events[0][1][MOD_REVISION], tuple(events)
            events = []
        kind = DELETE if event[VALUE] is None else PUT
        if _matches_watch(watch, event[KEY], kind):
            events.append(_build_expected_event(watch, archive, kind, event))
    if events:
        yield events[0][1][MOD_REVISION], tuple(events)


def _build_expected_event(watch, archive, kind, event):
    previous_record = archive.previous_record(event) if watch.options.prev else None
    if watch.options.keys_only:
        return kind, without_value(event), None if previous_record is None else without_value(previous_record)
    return kind, event, previous_record


def check_watches(watches, archive):
    """`archive` is the history of the whole committed log."""
    for watch in watches:
        if watch.revision > archive.revision:
            raise Violation(
                f"a watch reached a revision that is not committed, the last is {archive.revision}: {watch}"
            )
        expected_changes = [change for change in _expected_changes(watch, archive) if change[0] <= watch.revision]
        _compare_changes(
            [(change, tuple(map(_event_fields, events))) for change, events in watch.changes], expected_changes, watch
        )
        _check_progress_notifications(watch)
        if watch.error:
            _check_compacted_error(watch, archive)


def _compare_changes(actual, expected, watch):
    for index, (actual_change, expected_change) in enumerate(zip(actual, expected, strict=False)):
        if actual_change != expected_change:
            raise Violation(f"change {index} is {actual_change} instead of {expected_change}: {watch}")
    if len(actual) != len(expected):
        unmatched_changes = (actual if len(actual) > len(expected) else expected)[min(len(actual), len(expected)) :]
        mismatch_description = "event not in the log" if len(actual) > len(expected) else "event never delivered"
        raise Violation(f"{mismatch_description}: {unmatched_changes[0]}, {watch}")


def _check_progress_notifications(watch):
    """The events are already verified, so a mark was premature only if an event at or below it came later."""
    for delivered_count, revision in watch.progress_marks:
        if delivered_count < len(watch.changes) and watch.changes[delivered_count][0] <= revision:
            raise Violation(
                f"{revision} was marked complete before revision {watch.changes[delivered_count][0]} came: {watch}"
            )


def _check_compacted_error(watch, archive):
    if not watch.compaction_revision:
        raise Violation(f"a watch failed with an unexpected error: {watch}")
    if watch.compaction_revision not in archive.compaction_revisions:
        raise Violation(f"the store was never compacted to {watch.compaction_revision}: {watch}")
    if watch.revision >= watch.compaction_revision:
        raise Violation(
            f"a watch failed as compacted after it had reached revision {watch.compaction_revision}: {watch}"
        )


def have_watches_reached_revision(watches, revision):
    """Whether all open watches have reached `revision`."""
    return all(watch.revision >= revision for watch in watches if watch.is_open)


def check_no_leaked_watches(node, watch_count, connection_count):
    """`connection_count` counts those that the node still considers open. Each has at most one watch."""
    if watch_count > connection_count:
        raise Violation(f"node {node} serves {watch_count} watches over {connection_count} connections")

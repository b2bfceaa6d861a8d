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
from tests.simulator.checks.facts import HandedOut, Marked, Violation


class WatchOrder:
    wants = (HandedOut, Marked)

    def __init__(self, _view):
        self.events = 0
        self.marks = 0

    def take(self, fact):
        """Each delivery follows the previous one in revision order, and matches the watch's filters."""
        if isinstance(fact, Marked):
            self.marks += 1
            if fact.revision < fact.watch.revision:
                raise Violation(f"progress goes back to {fact.revision}: {fact.watch}")
            return
        self.events += len(fact.events)
        watch, revision = fact.watch, fact.revision
        if revision <= watch.revision:
            raise Violation(f"revision {revision} comes after {watch.revision} was complete: {watch}")
        keys = [event.key for event in fact.events]
        if not keys or len(set(keys)) < len(keys):
            raise Violation(f"revision {revision} has no event, or one twice: {keys}, {watch}")
        for event in fact.events:
            if event.revision != revision or not _wanted(watch, event.key, event.kind):
                raise Violation(f"not an event of revision {revision} that matches the watch: {event}, {watch}")


def _wanted(watch, key, kind):
    options = watch.options
    return has_prefix(key, options.prefixes) and (options.puts if kind == PUT else options.deletes)


def _plain(record):
    if record is None:
        return None
    return (
        record.key, record.raw, record.create_revision, record.mod_revision, record.version, record.lease,
        record.created_at_ms,
    )  # fmt: skip


def _seen(event):
    record = _plain(event.record)
    return event.kind, record, _plain(event.previous)


def _expected(watch, archive):
    """The (revision, events) pairs that the log produces for this watch."""
    events = []
    for event in archive.since(watch.start):
        if events and events[0][1][MOD_REVISION] != event[MOD_REVISION]:
            yield events[0][1][MOD_REVISION], tuple(events)
            events = []
        kind = DELETE if event[VALUE] is None else PUT
        if _wanted(watch, event[KEY], kind):
            events.append(_dressed(watch, archive, kind, event))
    if events:
        yield events[0][1][MOD_REVISION], tuple(events)


def _dressed(watch, archive, kind, event):
    previous = archive.previous(event) if watch.options.prev else None
    if watch.options.keys_only:
        return kind, without_value(event), None if previous is None else without_value(previous)
    return kind, event, previous


def check_watches(watches, archive):
    """`archive` is the history of the whole committed log."""
    for watch in watches:
        if watch.revision > archive.revision:
            raise Violation(
                f"a watch reached a revision that is not committed, the last is {archive.revision}: {watch}"
            )
        expected = [each for each in _expected(watch, archive) if each[0] <= watch.revision]
        _compare([(each, tuple(map(_seen, events))) for each, events in watch.changes], expected, watch)
        _check_marks(watch)
        if watch.error:
            _check_compacted(watch, archive)


def _compare(found, expected, watch):
    for place, (one, other) in enumerate(zip(found, expected, strict=False)):
        if one != other:
            raise Violation(f"change {place} is {one} instead of {other}: {watch}")
    if len(found) != len(expected):
        left = (found if len(found) > len(expected) else expected)[min(len(found), len(expected)) :]
        what = "event not in the log" if len(found) > len(expected) else "event never delivered"
        raise Violation(f"{what}: {left[0]}, {watch}")


def _check_marks(watch):
    """The events are already verified, so a mark was premature only if an event at or below it came later."""
    for before, revision in watch.marks:
        if before < len(watch.changes) and watch.changes[before][0] <= revision:
            raise Violation(f"{revision} was marked complete before revision {watch.changes[before][0]} came: {watch}")


def _check_compacted(watch, archive):
    if not watch.compacted:
        raise Violation(f"a watch failed with an unexpected error: {watch}")
    if watch.compacted not in archive.compactions:
        raise Violation(f"the store was never compacted to {watch.compacted}: {watch}")
    if watch.revision >= watch.compacted:
        raise Violation(f"a watch failed as compacted after it had reached revision {watch.compacted}: {watch}")


def check_progress(watches, revision):
    """Whether all open watches have reached `revision`."""
    return all(watch.revision >= revision for watch in watches if watch.open)


def check_fed(node, watches, connections):
    """`connections` counts those that the node still considers open. Each has at most one watch."""
    if watches > connections:
        raise Violation(f"node {node} serves {watches} watches over {connections} connections")

"""The changes that `danube-raft history --follow` prints: the retained ones, then each new one.

The stream has no gaps. It yields every matching event once, in revision order, with the audit record that its revision
was written with. It waits through any outage, and raises Compacted rather than skip an event or a record.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from danube_raft.client.record import AuditRecord, Event
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.sync.watch import Watch
from danube_raft.errors import Compacted, NoConnection, NoLeader, Overloaded, Timeout

from .audit_records import MAX_LOOKUP_EVENTS, read_audit_records
from .key_history import compaction_revision
from .watch_events import POLL_INTERVAL_MS, is_stdout_closed

RETRY_PAUSE_S = 0.5


def follow_changes(
    store: MetadataStore, open_watch: Callable[[int], Watch], from_revision: int | None, current_revision: int
) -> Iterator[tuple[Event, AuditRecord | None]]:
    """Yield the changes from `from_revision`, or from the oldest retained revision, until stdout closes."""
    next_revision = from_revision or compaction_revision(store) + 1
    can_start_later = from_revision is None
    while True:
        try:
            with open_watch(next_revision) as watch:
                while not is_stdout_closed():
                    events = _read_ready_events(watch)
                    records = _wait_for_audit_records(store, {event.revision for event in events})
                    for event in events:
                        can_start_later = False
                        yield event, records.get(event.revision)
                    next_revision = watch.revision + 1
                return
        except Compacted as error:
            # A busy cluster may compact its oldest revisions before they are read.
            if not can_start_later or error.details > current_revision:
                raise Compacted(
                    f"cannot follow the history from revision {next_revision}: changes up to revision {error.details} "
                    "are compacted. To accept the gap, run the command without --from-revision",
                    error.details,
                ) from None
            next_revision = max(next_revision, error.details) + 1


def _read_ready_events(watch: Watch) -> list[Event]:
    """Wait briefly for a revision, and return its events with those of the revisions that follow immediately."""
    events = watch.changes(POLL_INTERVAL_MS)
    while 0 < len(events) < MAX_LOOKUP_EVENTS and (next_events := watch.changes(1)):
        events += next_events
    return events


def _wait_for_audit_records(store: MetadataStore, revisions: set[int]) -> dict[int, AuditRecord]:
    while True:
        try:
            records = read_audit_records(store, revisions)
            unknown_revisions = revisions - records.keys()
            if unknown_revisions and min(unknown_revisions) < (compacted_revision := compaction_revision(store)):
                raise Compacted(details=compacted_revision)
        except (NoConnection, NoLeader, Overloaded, Timeout):
            if is_stdout_closed():
                raise
            time.sleep(RETRY_PAUSE_S)
        else:
            return records

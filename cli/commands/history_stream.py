"""The changes that `danube-raft history --follow` prints: the retained ones, then each new one.

The stream has no gaps. It yields every matching event once, in revision order, with its audit record. It waits
through any outage, and raises Compacted rather than skip an event. Records are read after their events, so a compaction
can remove them first. Those events are yielded without a record, after a warning.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from danube_raft.client.record import AuditRecord, Event
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.sync.watch import Watch
from danube_raft.errors import Compacted, DanubeRaftError, NoConnection, NoLeader, Overloaded, Timeout

from ..audit_records import MAX_LOOKUP_EVENTS, read_audit_records
from ..key_history import compaction_revision
from ..output import warn
from .watch_events import POLL_INTERVAL_MS, is_stdout_closed

RETRY_PAUSE_S = 0.5


def follow_changes(
    store: MetadataStore,
    open_watch: Callable[..., Watch],
    from_revision: int | None,
    current_revision: int,
    is_stale: bool,
) -> Iterator[tuple[Event, AuditRecord | None]]:
    """Yield the changes from `from_revision`, or from the oldest retained revision, until stdout closes."""
    next_revision = from_revision or compaction_revision(store) + 1
    can_start_later = from_revision is None
    while True:
        try:
            with open_watch(from_revision=next_revision) as watch:
                for events in _read_batches(watch):
                    records = _wait_for_audit_records(store, {event.revision for event in events}, is_stale)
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
                    "are compacted, so matching changes may have been missed. To continue with the oldest retained "
                    "change, run the command without --from-revision",
                    error.details,
                ) from None
            next_revision = max(next_revision, error.details) + 1


def _read_batches(watch: Watch) -> Iterator[list[Event]]:
    """Yield the events that are ready until stdout closes. An error of the watch follows the events before it."""
    while not is_stdout_closed():
        events = watch.changes(POLL_INTERVAL_MS)
        try:
            while 0 < len(events) < MAX_LOOKUP_EVENTS and (next_events := watch.changes(1)):
                events += next_events
        except DanubeRaftError:
            yield events
            raise
        yield events


def _wait_for_audit_records(store: MetadataStore, revisions: set[int], is_stale: bool) -> dict[int, AuditRecord]:
    """A revision has no record only if it is compacted, or if one node has applied it before the lookup."""
    records: dict[int, AuditRecord] = {}
    caught_up_node_id = None
    while True:
        with suppress(NoConnection, NoLeader, Overloaded, Timeout):
            records |= read_audit_records(store, revisions, is_stale)
            unknown_revisions = revisions - records.keys()
            if not unknown_revisions:
                return records

            status = store.status()
            lost = {revision for revision in unknown_revisions if revision < status.get("compaction_revision", 0)}
            if lost:
                warn(f"the audit records of revisions {min(lost)} to {max(lost)} were compacted before they were read")
                revisions = revisions - lost
            if lost == unknown_revisions or status["node_id"] == caught_up_node_id:
                return records
            if store.revision(consistency="stale") >= max(revisions):
                caught_up_node_id = status["node_id"]
                continue

        if is_stdout_closed():
            raise BrokenPipeError
        caught_up_node_id = None
        time.sleep(RETRY_PAUSE_S)

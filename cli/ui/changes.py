"""The pages of the Changes view, newest first.

The browser polls for the changes after the revision that it has. A stream would hold one of the six connections that a
browser opens to a server, so six tabs would block each other. A revision can have more changes than a page, so a
position is a revision and the number of its newest changes to skip.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from danube_raft.client.record import Event
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import Compacted

from ..audit_records import audit_to_json, read_audit_records
from ..key_history import compaction_revision, retained_changes
from .fields import Query, parse_number, record_json
from .versions import describe_history_start

PAGE_EVENTS = 100
MAX_PREVIEW_BYTES = 200


def list_changes(store: MetadataStore, prefixes: Sequence[str | bytes], query: Query) -> dict[str, Any]:
    """The newest changes after the revision `after`, up to `revision` or now, without the `skip` newest.

    `is_complete` means that the page reaches back to `after`, or without `after` to the oldest retained change.
    """
    after, revision, skipped_count = (parse_number(query.get(name, "")) for name in ("after", "revision", "skip"))
    revision = revision or store.revision(consistency="session")
    compacted_revision = compaction_revision(store)
    history_start = describe_history_start(store, compacted_revision)
    if revision == after:
        return {"events": [], "revision": revision, "is_complete": True, "history_start": history_start}

    # Otherwise changes were compacted while the browser was not polling, or its revision is from another cluster.
    can_continue = compacted_revision <= after < revision
    last_omitted_revision = after if can_continue else compacted_revision
    page_end = skipped_count + PAGE_EVENTS
    newest_events, change_counts = _read_backward(store, prefixes, last_omitted_revision, revision, page_end + 1)

    events = newest_events[skipped_count:page_end]
    audit_records = read_audit_records(store, {event.revision for event in events})
    return {
        "events": [
            {"kind": event.kind, "revision_changes": change_counts[event.revision]}
            | record_json(event.record, MAX_PREVIEW_BYTES)
            | audit_to_json(audit_records.get(event.revision))
            for event in events
        ],
        "revision": revision,
        "is_complete": len(newest_events) <= page_end and (can_continue or not after),
        "history_start": history_start,
    }


def _read_backward(
    store: MetadataStore, prefixes: Sequence[str | bytes], after: int, last_revision: int, limit: int
) -> tuple[list[Event], Counter[int]]:
    """Return the newest `limit` events, newest first, and the number of events in each of their revisions.

    The ranges of revisions grow, so that a busy prefix does not transfer its whole history.
    """
    events: list[Event] = []
    change_counts: Counter[int] = Counter()
    revision_count = PAGE_EVENTS + 1
    while len(events) < limit and last_revision > after:
        first_revision = max(after, last_revision - revision_count) + 1
        range_events: deque[Event] = deque(maxlen=limit - len(events))
        range_counts: Counter[int] = Counter()
        # If a compaction overtakes the read, the next attempt reads what remains of the range.
        with suppress(Compacted):
            for event in retained_changes(
                store,
                prefixes,
                prefix=True,
                from_revision=first_revision,
                to_revision=last_revision,
                consistency="stale",
            ):
                range_events.append(event)
                range_counts[event.revision] += 1
            events += reversed(range_events)
            change_counts += range_counts
            last_revision = first_revision - 1
            revision_count *= 8
    return events, change_counts

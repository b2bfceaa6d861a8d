"""The stream behind the Changes view: the newest retained changes, then batches of new ones.

The view is for people, so a batch holds only its latest events. `danube-raft history --follow` omits nothing.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any

from danube_raft.client.record import AuditRecord, Event
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import Compacted, DanubeRaftError

from ..audit_records import audit_to_json, read_audit_records
from ..key_history import compaction_revision, retained_changes
from .fields import record_json

MAX_PAST_EVENTS = 100
"""The most retained changes that the view opens with."""
BATCH_INTERVAL_S = 0.5
MAX_BATCH_EVENTS = 25
"""The most events sent per BATCH_INTERVAL_S. A larger batch is reduced to its latest events and a total count."""
KEEP_ALIVE_INTERVAL_S = 5.0
"""A stream sends a message at least this often, so that the server notices a closed browser tab."""
MAX_PREVIEW_BYTES = 200


def stream_changes(
    store: MetadataStore, prefixes: Sequence[str | bytes], last_revision: int
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield (revision, batch) for the changes after `last_revision`. If that is 0, start with retained changes."""
    if not last_revision:
        last_revision = store.revision()
        past_events = _read_past_events(store, prefixes, last_revision)
        yield last_revision, {"events": _events_json(store, past_events), "count": 0, "is_connected": True}

    with store.watch(prefixes, from_revision=last_revision + 1) as watch:
        sent_at = 0.0
        while not watch.closed:
            newest_events: deque[Event] = deque(maxlen=MAX_BATCH_EVENTS)
            event_count = 0
            deadline = time.monotonic() + BATCH_INTERVAL_S
            while (remaining_s := deadline - time.monotonic()) > 0 and not watch.closed:
                events = watch.changes(max(1, round(1_000 * remaining_s)))
                newest_events += events
                event_count += len(events)

            if event_count or time.monotonic() - sent_at > KEEP_ALIVE_INTERVAL_S:
                sent_at = time.monotonic()
                events_json = _events_json(store, newest_events)
                yield watch.revision, {"events": events_json, "count": event_count, "is_connected": watch.connected}


def _read_past_events(store: MetadataStore, prefixes: Sequence[str | bytes], last_revision: int) -> list[Event]:
    """Read backward in growing ranges of revisions, so that a busy prefix does not transfer its whole history."""
    events: list[Event] = []
    compacted_revision = compaction_revision(store)
    revision_count = MAX_PAST_EVENTS
    while len(events) < MAX_PAST_EVENTS and last_revision > compacted_revision:
        # If a compaction overtakes the read, the next attempt reads what remains of the range.
        with suppress(Compacted):
            first_revision = last_revision - revision_count + 1
            older_events = retained_changes(
                store,
                prefixes,
                prefix=True,
                from_revision=first_revision,
                to_revision=last_revision,
                consistency="stale",
            )
            events[:0] = deque(older_events, MAX_PAST_EVENTS - len(events))
            last_revision = first_revision - 1
            revision_count *= 8
    return events


def _events_json(store: MetadataStore, events: Collection[Event]) -> list[dict[str, Any]]:
    records: dict[int, AuditRecord] = {}
    # An outage must not close the stream.
    with suppress(DanubeRaftError):
        records = read_audit_records(store, {event.revision for event in events})
    return [
        {"kind": event.kind} | record_json(event.record, MAX_PREVIEW_BYTES) | audit_to_json(records.get(event.revision))
        for event in events
    ]

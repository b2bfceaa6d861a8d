"""Counts the keys in a span at a past revision.

An event with version 1 creates a key, and a tombstone (version 0) deletes a key. Within any span, therefore:

    keys at revision R = keys now - creations after R + deletions after R

This costs one step per event after R, regardless of the number of keys in the span. A span with few keys is cheaper to
scan directly, so that is tried first.

Write transactions do not use this method, because the number of records that they visit determines whether they are
rejected, and must be the same on every replica.
"""

from __future__ import annotations

from itertools import islice

from danube_raft.kv.history import History
from danube_raft.kv.spans import Span
from danube_raft.wire.records import KEY, VERSION

EVENT_CHECKS_PER_KEY_LOOKUP = 10
"""Checking this many events takes about as long as looking up one key at a past revision."""


def count_keys_at(history: History, span: Span, revision: int, max_keys: int) -> tuple[int | None, int]:
    """Count the keys in `span` at a readable revision. Returns the count, and the work done, in keys.

    The count is None if both methods would cost more than looking up `max_keys` keys.
    """
    start, end = span
    current_count = history.count(start, end)
    if revision == history.revision:
        return current_count, 0

    first_event_position = history.event_position(revision + 1)
    event_scan_cost = (len(history.events) - first_event_position) // EVENT_CHECKS_PER_KEY_LOOKUP
    max_scanned_keys = min(event_scan_cost, max_keys)
    work_units = 0
    if current_count < max_scanned_keys:
        keys = list(islice(history.retained_keys(start, end), max_scanned_keys + 1))
        work_units = len(keys)
        if work_units <= max_scanned_keys:
            return sum(history.record_at(key, revision) is not None for key in keys), work_units

    if event_scan_cost > max_keys:
        return None, work_units
    version_numbers = [
        event[VERSION]
        for event in history.events[first_event_position:]
        if event[VERSION] <= 1 and start <= event[KEY] and (end is None or event[KEY] < end)
    ]
    count = current_count - version_numbers.count(1) + version_numbers.count(0)
    return count, work_units + event_scan_cost

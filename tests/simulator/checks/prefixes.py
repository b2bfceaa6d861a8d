"""Listings and prefix deletes are atomic: each operates on a single revision.

- All pages of a listing have the revision of the first page. Together they contain exactly the records that existed at
  that revision, according to the committed log. A page fails with `Compacted` only if that revision is compacted.
- An acknowledged delete_prefix removed every key under the prefix, all in the revision of its response, and reported
  the correct count.
"""

from danube_raft.wire.records import KEY, VALUE
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_prefixes(operations, event_archive):
    """`operations` are in order for each client. `event_archive` is the history of the whole committed log."""
    offset_by_continue_token = {}
    """The number of records on earlier pages, by client and continue token."""
    for operation in operations:
        if operation.kind == "delete_prefix" and operation.outcome == OK:
            _check_prefix_delete(operation, event_archive)
        elif operation.kind == "range" and operation.outcome == OK:
            _check_range_page(operation, event_archive, offset_by_continue_token)
        elif operation.kind in ("range", "get") and operation.error.startswith("Compacted"):
            requested_revision = operation.requested_revision
            if requested_revision is None or requested_revision >= max(event_archive.compaction_revisions, default=0):
                raise Violation(f"the store was never compacted beyond {requested_revision}: {operation}")


def _check_prefix_delete(operation, archive):
    removed_count, revision, prefix = operation.result[0], operation.revision, operation.key
    if not removed_count:
        remaining_keys = archive.keys_at(prefix, revision)
        if remaining_keys:
            raise Violation(f"a prefix delete missed keys at revision {revision}, {remaining_keys}: {operation}")
        return
    expected_removed_keys = archive.keys_at(prefix, revision - 1)
    revision_events = archive.events_at(revision)
    removed_keys = sorted(event[KEY] for event in revision_events if event[VALUE] is None)
    if not len(revision_events) == len(removed_keys) == removed_count or removed_keys != expected_removed_keys:
        raise Violation(f"revision {revision} removed {removed_keys} of {expected_removed_keys}: {operation}")


def _check_range_page(page, archive, page_offsets):
    prefix, limit, continue_token, requested_revision, *_, reverse = page.args
    records, next_token, revision = page.result[:3]
    if revision > archive.revision:
        raise Violation(f"a listing of a revision that is not committed: {page}")
    if requested_revision not in (None, revision):
        raise Violation(f"a page of revision {revision} of a listing of {requested_revision}: {page}")
    if limit is not None and len(records) > limit:
        raise Violation(f"more than {limit} records: {page}")
    keys = archive.keys_at(prefix, revision)
    if reverse:
        keys.reverse()
    start_offset = 0 if continue_token is None else page_offsets[page.client, continue_token]
    end_offset = start_offset + len(records)
    expected = tuple(archive.record_at(key, revision) for key in keys[start_offset:end_offset])
    if tuple(records) != expected or (next_token is None) != (end_offset >= len(keys)):
        raise Violation(f"revision {revision} has {keys}, and {start_offset} of them came before: {page}")
    if next_token is not None:
        page_offsets[page.client, next_token] = end_offset

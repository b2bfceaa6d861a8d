"""Listings and prefix deletes are atomic: each operates on a single revision.

- All pages of a listing have the revision of the first page. Together they contain exactly the records that existed at
  that revision, according to the committed log. A page fails with `Compacted` only if that revision is compacted.
- An acknowledged delete_prefix removed every key under the prefix, all in the revision of its response, and reported
  the correct count.
"""

from danube_raft.wire.records import KEY, VALUE
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_prefixes(operations, archive):
    """`operations` are in order for each client. `archive` is the history of the whole committed log."""
    places = {}
    """The number of records on earlier pages, by client and continue token."""
    for operation in operations:
        if operation.kind == "delete_prefix" and operation.outcome == OK:
            _check_delete(operation, archive)
        elif operation.kind == "range" and operation.outcome == OK:
            _check_page(operation, archive, places)
        elif operation.kind in ("range", "get") and operation.error.startswith("Compacted"):
            pinned = operation.past
            if pinned is None or pinned >= max(archive.compactions, default=0):
                raise Violation(f"the store was never compacted beyond {pinned}: {operation}")


def _check_delete(operation, archive):
    removed, revision, prefix = operation.result[0], operation.revision, operation.key
    if not removed:
        left = archive.keys(prefix, revision)
        if left:
            raise Violation(f"a prefix delete missed keys at revision {revision}, {left}: {operation}")
        return
    expected = archive.keys(prefix, revision - 1)
    changes = archive.of(revision)
    gone = sorted(event[KEY] for event in changes if event[VALUE] is None)
    if not len(changes) == len(gone) == removed or gone != expected:
        raise Violation(f"revision {revision} removed {gone} of {expected}: {operation}")


def _check_page(page, archive, places):
    prefix, limit, token, pinned, *_, reverse = page.args
    records, following, revision = page.result[:3]
    if revision > archive.revision:
        raise Violation(f"a listing of a revision that is not committed: {page}")
    if pinned not in (None, revision):
        raise Violation(f"a page of revision {revision} of a listing of {pinned}: {page}")
    if limit is not None and len(records) > limit:
        raise Violation(f"more than {limit} records: {page}")
    keys = archive.keys(prefix, revision)
    if reverse:
        keys.reverse()
    start = 0 if token is None else places[page.client, token]
    end = start + len(records)
    expected = tuple(archive.at(key, revision) for key in keys[start:end])
    if tuple(records) != expected or (following is None) != (end >= len(keys)):
        raise Violation(f"revision {revision} has {keys}, and {start} of them came before: {page}")
    if following is not None:
        places[page.client, following] = end

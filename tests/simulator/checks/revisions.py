"""Revisions have no gaps. Watchers rely on this to detect that no event is missing.

The store starts at revision 1. Each later revision contains either one change, or the removals of one command, such as
a prefix delete. No key occurs twice in a revision. Only a transaction may combine a write with other changes. In
addition to its change, a command may write the store's internal records.
"""

from itertools import groupby
from operator import itemgetter

from danube_raft.wire.arguments import LEGACY_USERS_PREFIX, RESERVED_PREFIXES
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.checks.facts import Violation

FIRST_REVISION = 1


def check_revisions(event_archive, txn_revisions=()):
    """`event_archive` is the history of the whole committed log.

    `txn_revisions` has the revisions of all transactions.
    """
    last_revision = FIRST_REVISION
    for revision, revision_events in groupby(event_archive.events, itemgetter(MOD_REVISION)):
        events = list(revision_events)
        if revision != last_revision + 1:
            raise Violation(f"revisions with a gap: {revision} comes after {last_revision}")
        keys = [event[KEY] for event in events]
        put_events = [event for event in events if event[VALUE] is not None]
        internal_key_count = sum(has_prefix(key, (*RESERVED_PREFIXES, LEGACY_USERS_PREFIX)) for key in keys)
        has_put_with_other_changes = (
            put_events and len(events) - internal_key_count > 1 and revision not in txn_revisions
        )
        if len(events) > 1 and (has_put_with_other_changes or len(set(keys)) < len(keys)):
            raise Violation(f"a revision of more than one command: {events}")
        last_revision = revision
    if last_revision != event_archive.revision:
        raise Violation(
            f"revisions without a change: the store is at {event_archive.revision}, the last change at {last_revision}"
        )

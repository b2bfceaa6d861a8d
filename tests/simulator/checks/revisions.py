"""Revisions have no gaps. Watchers rely on this to detect that no event is missing.

The store starts at revision 1. Each later revision contains either one change, or the removals of one command, such as
a prefix delete. No key occurs twice in a revision. Only a transaction may combine a write with other changes. In
addition to its change, a command may write the store's internal records.
"""

from itertools import groupby
from operator import itemgetter

from danube_raft.wire.arguments import RESERVED_PREFIXES, USER_COPIES_PREFIX
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.checks.facts import Violation

FIRST = 1


def check_revisions(archive, transactions=()):
    """`archive` is the history of the whole committed log. `transactions` has the revisions of all transactions."""
    last = FIRST
    for revision, found in groupby(archive.events, itemgetter(MOD_REVISION)):
        events = list(found)
        if revision != last + 1:
            raise Violation(f"revisions with a gap: {revision} comes after {last}")
        keys = [event[KEY] for event in events]
        writes = [event for event in events if event[VALUE] is not None]
        own = sum(has_prefix(key, (*RESERVED_PREFIXES, USER_COPIES_PREFIX)) for key in keys)
        mixed = writes and len(events) - own > 1 and revision not in transactions
        if len(events) > 1 and (mixed or len(set(keys)) < len(keys)):
            raise Violation(f"a revision of more than one command: {events}")
        last = revision
    if last != archive.revision:
        raise Violation(f"revisions without a change: the store is at {archive.revision}, the last change at {last}")

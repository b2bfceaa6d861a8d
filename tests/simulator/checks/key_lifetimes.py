"""Each lifetime of a key ends exactly once.

A second expiry or delete of an absent key, whether from another node, a deposed leader or a retried command, must not
produce an event. Within a lifetime, `create_revision` is constant and `version` counts the writes from 1.

The check runs on the events that the committed log produces.
"""

from danube_raft.wire.records import KEY, MOD_REVISION, VALUE, VERSION
from tests.simulator.checks.facts import Violation

_CREATE_REVISION_INDEX = 2


def check_key_lifetimes(events):
    """`events` are all changes of the store, in order of revision."""
    live_records = {}
    for event in events:
        previous_record = live_records.get(event[KEY])
        if event[VALUE] is None:
            if previous_record is None:
                raise Violation(f"delete event for an absent key: {event[KEY]} in revision {event[MOD_REVISION]}")
            del live_records[event[KEY]]
            continue
        expected = (
            (event[MOD_REVISION], 1)
            if previous_record is None
            else (previous_record[_CREATE_REVISION_INDEX], previous_record[VERSION] + 1)
        )
        if (event[_CREATE_REVISION_INDEX], event[VERSION]) != expected:
            raise Violation(f"wrong version or create_revision: {event} after {previous_record}")
        live_records[event[KEY]] = event

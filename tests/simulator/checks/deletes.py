"""Each lifetime of a key ends exactly once.

A second expiry or delete of an absent key, whether from another node, a deposed leader or a retried command, must not
produce an event. Within a lifetime, `create_revision` is constant and `version` counts the writes from 1.

The check runs on the events that the committed log produces.
"""

from danube_raft.wire.records import KEY, MOD_REVISION, VALUE, VERSION
from tests.simulator.checks.facts import Violation

_CREATE_REVISION = 2


def check_lives(events):
    """`events` are all changes of the store, in order of revision."""
    alive = {}
    for event in events:
        before = alive.get(event[KEY])
        if event[VALUE] is None:
            if before is None:
                raise Violation(f"delete event for an absent key: {event[KEY]} in revision {event[MOD_REVISION]}")
            del alive[event[KEY]]
            continue
        begun = (event[MOD_REVISION], 1) if before is None else (before[_CREATE_REVISION], before[VERSION] + 1)
        if (event[_CREATE_REVISION], event[VERSION]) != begun:
            raise Violation(f"wrong version or create_revision: {event} after {before}")
        alive[event[KEY]] = event

"""A lease ends atomically, exactly once, and never early.

- When a lease ends, all its keys are deleted in one revision, and no key is attached to it afterwards. The workload
  deletes only one kind of leased key individually: a waiter in a lock's queue.
- A lease that was not revoked expires no earlier than one TTL after the client invoked the last acknowledged grant or
  renewal. Before that time, no response reports that the lease does not exist.
- Every lease eventually expires. After the faults end, `world.py` waits until no lease is left, and grants one more.

The leader's clock measures the TTL, and may run fast by `drift_ppm`.
"""

from bisect import bisect_left
from collections import defaultdict
from itertools import groupby
from operator import itemgetter

from danube_raft.wire.records import KEY, LEASE, MOD_REVISION, VALUE
from tests.simulator.checks.expiries import ROUNDING_US
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.schedule import MS


def check_leases(operations, archive, revisions, committed_at, drift_ppm):
    """Takes the same arguments as `check_expiries`. Returns the number of leases that expired."""
    until = _deadlines(operations, 1 - drift_ppm / 1_000_000)
    deleted = {each.key for each in operations if each.kind == "delete"}
    held = {}
    """By key: its lease."""
    over = set()
    expired = 0
    for revision, events in groupby(archive.events, itemgetter(MOD_REVISION)):
        gone = defaultdict(list)
        for event in events:
            key, lease = event[KEY], event[LEASE]
            before = held.pop(key, 0)
            if lease:
                held[key] = lease
                if lease in over:
                    raise Violation(f"lease {lease} gets a key after it ended: {event}")
            elif before and event[VALUE] is None and key not in deleted:
                gone[before].append(key)
        for lease, keys in gone.items():
            left = [key for key, other in held.items() if other == lease]
            if left:
                raise Violation(f"revision {revision} ends lease {lease} with {keys}, and {left} stay")
            over.add(lease)
            if lease in until:
                expired += 1
                ended = committed_at[bisect_left(revisions, revision)] + ROUNDING_US
                if ended < until[lease]:
                    early_ms = (until[lease] - ended) / MS
                    raise Violation(f"lease {lease} ended {early_ms} ms early, in revision {revision}")
    return expired


def _deadlines(operations, share):
    """The earliest permitted expiry of each lease. Omits leases that a client revoked, or may have revoked."""
    until = {}
    for operation in operations:
        result = operation.result
        if operation.kind == "lease_grant" and operation.outcome == OK:
            until[result[0]] = operation.invoked + round(operation.args[0] * MS * share)
        elif operation.kind == "lease_keep_alive" and operation.outcome == OK:
            (lease,), (ttl_ms,) = operation.args[0], result[0]
            if ttl_ms:
                until[lease] = operation.invoked + round(ttl_ms * MS * share)
            else:
                _check_lost(operation, until.get(lease, 0))
        elif operation.kind == "put" and operation.error.startswith("LeaseNotFound"):
            _check_lost(operation, until.get(operation.args[3], 0))
        elif operation.kind == "lease_revoke" and operation.outcome != REJECTED:
            until.pop(operation.args[0], None)
    return until


def _check_lost(operation, until):
    if operation.returned < until:
        raise Violation(f"the lease must last for {(until - operation.returned) / MS} ms more: {operation}")

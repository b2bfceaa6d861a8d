"""A lease ends atomically, exactly once, and never early.

- When a lease ends, all its keys are deleted in one revision, and no key is attached to it afterwards. The workload
  deletes only one kind of leased key individually: a waiter in a lock's queue.
- A lease that was not revoked expires no earlier than one TTL after the client invoked the last acknowledged grant or
  renewal, and no earlier than a confirmation has stated. Before that time, no response reports that the lease does not
  exist.
- Every lease eventually expires. After the faults end, `simulation.py` waits until no lease is left, and grants one
  more.

The leader's clock measures the TTL, and may run fast by `drift_ppm`.
"""

from bisect import bisect_left
from collections import defaultdict
from itertools import groupby
from operator import itemgetter

from danube_raft.wire.records import KEY, LEASE, MOD_REVISION, VALUE
from tests.simulator.checks.expiries import CLOCK_ROUNDING_US
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.schedule import MS


def check_leases(operations, event_archive, revision_by_index, commit_time_by_index, drift_ppm):
    """Takes the same arguments as `check_expiries`. Returns the number of leases that expired."""
    earliest_expiry_by_lease = _earliest_expiries(operations, 1 - drift_ppm / 1_000_000)
    client_deleted_keys = {operation.key for operation in operations if operation.kind == "delete"}
    lease_by_key = {}
    """By key: its lease."""
    ended_leases = set()
    expired_count = 0
    for revision, events in groupby(event_archive.events, itemgetter(MOD_REVISION)):
        removed_keys_by_lease = defaultdict(list)
        for event in events:
            key, lease = event[KEY], event[LEASE]
            previous_lease = lease_by_key.pop(key, 0)
            if lease:
                lease_by_key[key] = lease
                if lease in ended_leases:
                    raise Violation(f"lease {lease} gets a key after it ended: {event}")
            elif previous_lease and event[VALUE] is None and key not in client_deleted_keys:
                removed_keys_by_lease[previous_lease].append(key)
        for lease, keys in removed_keys_by_lease.items():
            remaining_keys = [key for key, key_lease in lease_by_key.items() if key_lease == lease]
            if remaining_keys:
                raise Violation(f"revision {revision} ends lease {lease} with {keys}, and {remaining_keys} stay")
            ended_leases.add(lease)
            if lease in earliest_expiry_by_lease:
                expired_count += 1
                expired_at = commit_time_by_index[bisect_left(revision_by_index, revision)] + CLOCK_ROUNDING_US
                if expired_at < earliest_expiry_by_lease[lease]:
                    expired_early_by_ms = (earliest_expiry_by_lease[lease] - expired_at) / MS
                    raise Violation(f"lease {lease} ended {expired_early_by_ms} ms early, in revision {revision}")
    return expired_count


def _earliest_expiries(operations, clock_drift_factor):
    """The earliest permitted expiry of each lease. Omits leases that a client revoked, or may have revoked."""
    deadlines = {}
    for operation in operations:
        result = operation.result
        if operation.kind == "lease_grant" and operation.outcome == OK:
            deadlines[result[0]] = operation.invoked_at + round(operation.args[0] * MS * clock_drift_factor)
        elif operation.kind == "lease_keep_alive" and operation.outcome == OK:
            (lease,), (ttl_ms,) = operation.args[0], result[0]
            if ttl_ms:
                deadlines[lease] = operation.invoked_at + round(ttl_ms * MS * clock_drift_factor)
            else:
                _check_lease_not_expired_early(operation, deadlines.get(lease, 0))
        elif operation.kind == "lease_confirm" and operation.outcome == OK and result[0]:
            confirmed_until = operation.invoked_at + round(result[0] * MS * clock_drift_factor)
            deadlines[operation.args[0]] = max(deadlines[operation.args[0]], confirmed_until)
        elif operation.kind == "put" and operation.error.startswith("LeaseNotFound"):
            _check_lease_not_expired_early(operation, deadlines.get(operation.args[3], 0))
        elif operation.kind == "lease_revoke" and operation.outcome != REJECTED:
            deadlines.pop(operation.args[0], None)
    return deadlines


def _check_lease_not_expired_early(operation, deadline):
    if operation.returned_at < deadline:
        raise Violation(f"the lease must last for {(deadline - operation.returned_at) / MS} ms more: {operation}")

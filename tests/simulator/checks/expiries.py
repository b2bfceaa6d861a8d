"""No key with a TTL expires early. The check uses the committed log, so it does not depend on a client reading the key
at the right moment.

For each expiry of a key, take every acknowledged grant or renewal that precedes it in the log. The client sent that
request at least one TTL before the expiry was first delivered to any state machine.

The leader's clock measures the TTL in whole milliseconds, and may run fast by `drift_ppm`. If a key was granted
different TTLs, the check uses the shortest, because a grant with an unknown outcome may have been the last.
"""

from bisect import bisect_left

from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.checks.facts import EntriesDelivered, Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.schedule import MS

CLOCK_ROUNDING_US = 2 * MS
"""The rounding error of two clock readings in whole milliseconds."""


class EntryDeliveryTimes:
    """Records in `by_index[index]` when each entry was first delivered to a state machine, in virtual microseconds."""

    fact_types = (EntriesDelivered,)

    def __init__(self, now):
        self._now = now
        self.by_index = [0]

    def observe(self, fact):
        self.by_index += [self._now()] * (fact.entries[-1].index + 1 - len(self.by_index))


def check_expiries(operations, event_archive, revision_by_index, commit_time_by_index, drift_ppm):
    """Returns the number of expiries checked.

    `revision_by_index[i]` is the store's revision after entry i is applied. `commit_time_by_index[i]` is the
    virtual time at which entry i was first delivered to a state machine.
    """
    clock_drift_factor = 1 - drift_ppm / 1_000_000
    # If a client deleted the key, or may have, its removal is not necessarily an expiry.
    deleted_keys = {operation.key for operation in operations if operation.kind == "delete"}
    deleted_prefixes = tuple(operation.key for operation in operations if operation.kind == "delete_prefix")
    ttl_writes_by_key = {}
    shortest_ttl_ms = {}
    for operation in operations:
        key, ttl_ms = operation.key, operation.ttl_ms
        if ttl_ms is not None and operation.outcome != REJECTED:
            shortest_ttl_ms[key] = min(ttl_ms, shortest_ttl_ms.get(key, ttl_ms))
            is_ttl_set = operation.outcome == OK and (operation.kind != "compare_and_swap" or operation.result[0])
            if is_ttl_set and key not in deleted_keys and not key.startswith(deleted_prefixes):
                ttl_writes_by_key.setdefault(key, []).append(operation)
    expiry_count = 0
    for event in event_archive.events:
        key, revision = event[KEY], event[MOD_REVISION]
        if event[VALUE] is not None or key not in ttl_writes_by_key:
            continue
        expiry_count += 1
        expired_at = commit_time_by_index[bisect_left(revision_by_index, revision)] + CLOCK_ROUNDING_US
        for ttl_write in ttl_writes_by_key[key]:
            earliest_allowed_expiry = ttl_write.invoked_at + round(shortest_ttl_ms[key] * MS * clock_drift_factor)
            if ttl_write.revision < revision and expired_at < earliest_allowed_expiry:
                expired_early_by_ms = (earliest_allowed_expiry - expired_at) / MS
                raise Violation(
                    f"a lease expired early: by {expired_early_by_ms} ms in revision {revision}, {ttl_write}"
                )
    return expiry_count

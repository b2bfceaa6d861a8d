"""An acknowledged write is applied exactly once, and any other write at most once (Raft dissertation §6.3).

The check compares the responses that clients received with the events that the committed log produces. Every value is
written by only one operation, so each event identifies its cause.

- An acknowledged write appears exactly once, at the revision in its response.
- A rejected write does not appear. A write with an unknown outcome appears at most once.
- Every value in the store was written by a client. A TTL renewal repeats its key's value, and writes it again if the
  key has expired. Such a value may therefore appear once for each grant or renewal that was neither rejected nor
  acknowledged as a pure renewal.
- Each put in a transaction counts as a write. transactions.py checks atomicity.
- A lock request has no serial, so each transmission may create its queue key.

removals.py checks deletes, and mirrors.py checks the writes of async_store_workload.py.
"""

from collections import Counter

from danube_raft.wire.arguments import COUNTERS_PREFIX, LEGACY_USERS_PREFIX, RESERVED_PREFIXES
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.async_store_workload import ASYNC_STORE_PREFIX
from tests.simulator.checks.facts import Violation
from tests.simulator.feature_level_workload import NESTED_TXN_PREFIX
from tests.simulator.history import OK, REJECTED
from tests.simulator.login_workload import AUTH_PROTECTED_PREFIX, USERS
from tests.simulator.revocation_workload import REVOKED_USER

IGNORED_PREFIXES = (
    *RESERVED_PREFIXES,
    COUNTERS_PREFIX,
    *(LEGACY_USERS_PREFIX + name for name in (REVOKED_USER, *USERS)),
    ASYNC_STORE_PREFIX,
    NESTED_TXN_PREFIX,
    AUTH_PROTECTED_PREFIX,
)
"""Keys that the store itself writes, and keys that other checks cover."""
_VALUE_ARGUMENT_INDEX = {"put": 1, "put_with_ttl": 1, "compare_and_swap": 2}


def check_exactly_once(operations, events):
    """`events` are all changes of the store, in order of revision."""
    write_revisions = {}
    for event in events:
        if event[VALUE] is not None and not has_prefix(event[KEY], IGNORED_PREFIXES):
            write_revisions.setdefault((event[KEY], event[VALUE]), []).append(event[MOD_REVISION])
    max_apply_counts = Counter()
    for operation in operations:
        if operation.kind == "lock":
            lock_name, lease, _, value = operation.args
            max_apply_counts[f"{lock_name}/{lease}", value] += operation.attempts
            continue
        for step in operation.steps:
            if step[0] == "put":
                max_apply_counts[step[1:3]] += operation.outcome != REJECTED
                if operation.outcome == OK and operation.revision not in write_revisions.get(step[1:3], []):
                    raise Violation(f"acknowledged and lost: {step} of {operation}")
        value_index = _VALUE_ARGUMENT_INDEX.get(operation.kind)
        if value_index is None:
            continue
        key_and_value = (operation.args[0], operation.args[value_index])
        is_ttl_renewal = operation.kind == "put_with_ttl" and operation.outcome == OK and operation.result[3]
        max_apply_counts[key_and_value] += operation.outcome != REJECTED and not is_ttl_renewal
        _check_acknowledged_write(operation, write_revisions.get(key_and_value, []))
    for key_and_value, revisions in write_revisions.items():
        if not max_apply_counts[key_and_value]:
            raise Violation(f"a stored value that no client wrote: {key_and_value}")
        if len(revisions) > max_apply_counts[key_and_value]:
            raise Violation(
                f"written {len(revisions)} times for {max_apply_counts[key_and_value]} writes: "
                f"{key_and_value} in {revisions}"
            )
    _check_id_allocation_counters(operations, events)


def _check_acknowledged_write(operation, revisions):
    if operation.outcome != OK:
        return
    if operation.kind == "compare_and_swap":
        swapped, revision = operation.result[:2]
        if not swapped:
            if revisions:
                raise Violation(f"a failed swap is in the store: {operation} in {revisions}")
            return
    else:
        revision = operation.result[0]
    if revision not in revisions:
        raise Violation(f"acknowledged and lost: {operation}, it is in revisions {revisions}")


def _check_id_allocation_counters(operations, events):
    """Each allocation that took effect advanced its counter exactly once."""
    increments = Counter(
        event[KEY].removeprefix(COUNTERS_PREFIX) for event in events if has_prefix(event[KEY], COUNTERS_PREFIX)
    )
    min_increments = Counter()
    max_increments = Counter()
    for operation in operations:
        counter_names = [step[1] for step in operation.steps if step[0] == "allocate_id"]
        for counter_name in [operation.key] if operation.kind == "allocate_id" else counter_names:
            min_increments[counter_name] += operation.outcome == OK
            max_increments[counter_name] += operation.outcome != REJECTED
    for counter_name in sorted(increments.keys() | max_increments.keys()):
        if not min_increments[counter_name] <= increments[counter_name] <= max_increments[counter_name]:
            raise Violation(
                f"counter {counter_name} moved {increments[counter_name]} times for {min_increments[counter_name]} to "
                f"{max_increments[counter_name]} allocations"
            )

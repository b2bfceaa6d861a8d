"""An acknowledged write is applied exactly once, and any other write at most once (thesis §6.3).

The check compares the responses that clients received with the events that the committed log produces. Every value is
written by only one operation, so each event identifies its cause.

- An acknowledged write appears exactly once, at the revision in its response.
- A rejected write does not appear. A write with an unknown outcome appears at most once.
- Every value in the store was written by a client. A TTL renewal repeats its key's value, and writes it again if the
  key has expired. Such a value may therefore appear once for each grant or renewal that was neither rejected nor
  acknowledged as a pure renewal.
- Each put in a transaction counts as a write. transactions.py checks atomicity.
- A lock request has no serial, so each transmission may create its queue key.

removals.py checks deletes, and mirrors.py checks the keepers' writes.
"""

from collections import Counter

from danube_raft.wire.arguments import COUNTERS_PREFIX, RESERVED_PREFIXES, USER_COPIES_PREFIX
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.holders import USER
from tests.simulator.keepers import KEPT
from tests.simulator.logins import GUARDED, USERS
from tests.simulator.pioneers import INNER

NOT_WRITTEN = (
    *RESERVED_PREFIXES,
    COUNTERS_PREFIX,
    *(USER_COPIES_PREFIX + name for name in (USER, *USERS)),
    KEPT,
    INNER,
    GUARDED,
)
"""Keys that the store or the keepers write, and keys that only transactions.py or logins.py checks."""
_VALUE_AT = {"put": 1, "put_with_ttl": 1, "compare_and_swap": 2}


def check_once(operations, events):
    """`events` are all changes of the store, in order of revision."""
    written = {}
    for event in events:
        if event[VALUE] is not None and not has_prefix(event[KEY], NOT_WRITTEN):
            written.setdefault((event[KEY], event[VALUE]), []).append(event[MOD_REVISION])
    most = Counter()
    for operation in operations:
        if operation.kind == "lock":
            name, lease, _, value = operation.args
            most[f"{name}/{lease}", value] += operation.attempts
            continue
        for step in operation.steps:
            if step[0] == "put":
                most[step[1:3]] += operation.outcome != REJECTED
                if operation.outcome == OK and operation.revision not in written.get(step[1:3], []):
                    raise Violation(f"acknowledged and lost: {step} of {operation}")
        place = _VALUE_AT.get(operation.kind)
        if place is None:
            continue
        cause = (operation.args[0], operation.args[place])
        renewed = operation.kind == "put_with_ttl" and operation.outcome == OK and operation.result[3]
        most[cause] += operation.outcome != REJECTED and not renewed
        _check(operation, written.get(cause, []))
    for cause, revisions in written.items():
        if not most[cause]:
            raise Violation(f"a stored value that no client wrote: {cause}")
        if len(revisions) > most[cause]:
            raise Violation(f"written {len(revisions)} times for {most[cause]} writes: {cause} in {revisions}")
    _check_counters(operations, events)


def _check(operation, revisions):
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


def _check_counters(operations, events):
    """Each allocation that took effect advanced its counter exactly once."""
    moves = Counter(
        event[KEY].removeprefix(COUNTERS_PREFIX) for event in events if has_prefix(event[KEY], COUNTERS_PREFIX)
    )
    least = Counter()
    most = Counter()
    for operation in operations:
        counters = [step[1] for step in operation.steps if step[0] == "allocate_id"]
        for counter in [operation.key] if operation.kind == "allocate_id" else counters:
            least[counter] += operation.outcome == OK
            most[counter] += operation.outcome != REJECTED
    for counter in sorted(moves.keys() | most.keys()):
        if not least[counter] <= moves[counter] <= most[counter]:
            raise Violation(
                f"counter {counter} moved {moves[counter]} times for {least[counter]} to {most[counter]} allocations"
            )

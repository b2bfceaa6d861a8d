"""Every write happens once or, if nobody was promised it, not at all (thesis §6.3).

Compared: what clients were told, and the events that the committed log makes. Every value is written by one operation
only, so each event names its cause.

- An acknowledged write is there, once, with the revision that was answered: none lost, none doubled.
- A rejected write is not there. One of unknown outcome is there once or not at all.
- Nothing is there that nobody wrote. A renewal repeats the value of its key, which is written anew if it has expired
  meanwhile: so it may be there once for each grant or renewal that was neither rejected nor a mere renewal.
- Each put of a transaction counts as a write. transactions.py says that they belong together.
- A request for a lock is sent without a serial. So it may put its place into the queue each time that it is sent.
- Deletes: see removals.py. What the keepers write: see mirrors.py.
"""

from collections import Counter

from danube_raft.kv.record import KEY, MOD_REVISION, VALUE
from danube_raft.wire.arguments import COUNTERS, OWN, USER_COPIES
from danube_raft.wire.byte_key import begins
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.holders import USER
from tests.simulator.keepers import KEPT
from tests.simulator.logins import GUARDED
from tests.simulator.pioneers import INNER

NOT_WRITTEN = (*OWN, COUNTERS, USER_COPIES + USER, KEPT, INNER, GUARDED)
"""What clients do not write themselves, what the keepers write, and what only transactions.py or logins.py checks."""
_VALUE_AT = {"put": 1, "put_with_ttl": 1, "compare_and_swap": 2}


def check_once(operations, events):
    """`events` are all changes of the store, in order of revision."""
    written = {}
    for event in events:
        if event[VALUE] is not None and not begins(event[KEY], NOT_WRITTEN):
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
            raise Violation(f"in the store, and nobody wrote it: {cause}")
        if len(revisions) > most[cause]:
            raise Violation(
                f"written {len(revisions)} times for {most[cause]} writes: {cause} in {revisions}"
            )
    _check_counters(operations, events)


def _check(operation, revisions):
    if operation.outcome != OK:
        return
    if operation.kind == "compare_and_swap":
        swapped, revision = operation.result[:2]
        if not swapped:
            if revisions:
                raise Violation(f"a swap that was refused is in the store: {operation} in {revisions}")
            return
    else:
        revision = operation.result[0]
    if revision not in revisions:
        raise Violation(f"acknowledged and lost: {operation}, it is in revisions {revisions}")


def _check_counters(operations, events):
    """Each allocation that took effect moved its counter once."""
    moves = Counter(event[KEY].removeprefix(COUNTERS) for event in events if begins(event[KEY], COUNTERS))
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

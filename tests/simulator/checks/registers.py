"""Every key is a linearizable register (Herlihy and Wing, 1990), with respect to writes and linearizable reads.

Keys with a TTL are excluded because they expire without a client operation; ttl.py checks them. transactions.py checks
the keys that transactions write.
"""

from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.client import LINEARIZABLE
from tests.simulator.brokers import SHARED
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED, UNCERTAIN
from tests.simulator.linearizability import CAS, DELETE, FOREVER, GET, PUT, SWAPPED, Event, is_linearizable
from tests.simulator.pioneers import NEW


def check_registers(operations):
    """Each key's history has a linearization. An operation on a prefix counts as an operation on each of its keys."""
    changed = [each.args[0] for each in operations if each.kind in _EVENTS]
    keys = tuple(sorted({key for key in changed if _is_register(key)}))
    by_key = {key: [] for key in keys}
    for operation in operations:
        if operation.outcome != REJECTED:
            for key, event in _events(operation, keys):
                by_key[key].append((event, operation))
    for key, history in by_key.items():
        if not is_linearizable([event for event, _ in history]):
            told = "\n".join(repr(operation) for _, operation in history)
            raise Violation(f"the history of {key} is not linearizable:\n{told}")


_EVENTS = {"put": PUT, "get": GET, "compare_and_swap": CAS, "delete": DELETE}


def _is_register(key):
    return not has_prefix(key, ("/ttl/", SHARED, NEW))


def _events(operation, keys):
    """(key, event) for each register that the operation changes, or reads linearizably."""
    kind = _EVENTS.get(operation.kind)
    if kind is not None:
        if _is_register(operation.args[0]) and (kind != GET or _reads(operation)):
            yield operation.key, _event(operation, kind, _argument(operation), _result)
        return
    covered = [key for key in keys if key.startswith(operation.key)]
    if operation.kind == "delete_prefix":
        for key in covered:
            yield key, _event(operation, DELETE, None, lambda told: _removed(told, len(covered)))
    elif operation.kind == "range" and operation.args[2] is None and _reads(operation):
        # Only the first page counts. Later pages have the same revision, which may be stale by then.
        found = {record[0]: record[1] for record in operation.result[0]}
        for key in _paged(operation, covered):
            yield key, Event(operation.invoked, operation.returned, GET, None, found.get(key))


def _reads(operation):
    return operation.level == LINEARIZABLE and operation.outcome == OK


def _event(operation, kind, argument, result):
    if operation.outcome != OK:
        assert operation.outcome == UNCERTAIN, "every operation has ended"
        return Event(operation.invoked, FOREVER, kind, argument, None, known=False)
    return Event(operation.invoked, operation.returned, kind, argument, result(operation))


def _removed(operation, covered):
    """Whether a given key was removed, or None if unknown, because the response has only a count."""
    removed = operation.result[0]
    return None if 0 < removed < covered else removed > 0


def _paged(page, covered):
    """The keys within the range that the page covers."""
    records, following = page.result[:2]
    if following is None:
        return covered
    last, reverse = key_bytes(records[-1][0]), page.args[-1]
    return [key for key in covered if (key.encode() >= last if reverse else key.encode() <= last)]


def _argument(operation):
    if operation.kind == "put":
        return operation.args[1]
    if operation.kind == "compare_and_swap":
        return operation.args[1], operation.args[2]
    return None


def _result(operation):
    result = operation.result
    if operation.kind == "get":
        return None if result[0] is None else result[0][1]
    if operation.kind == "delete":
        return result[0] == 1
    if operation.kind == "compare_and_swap":
        if result[0]:
            return SWAPPED
        return None if result[3] is None else result[3][1]
    return None

"""Every key is a linearizable register (Herlihy and Wing, 1990), with respect to writes and linearizable reads.

Keys with a TTL are excluded because they expire without a client operation; ttl.py checks them. transactions.py checks
the keys that transactions write.
"""

from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.client import LINEARIZABLE
from tests.simulator.broker_workload import BROKER_PREFIX
from tests.simulator.checks.facts import Violation
from tests.simulator.feature_level_workload import LEVEL_2_PREFIX
from tests.simulator.history import OK, REJECTED, UNCERTAIN
from tests.simulator.linearizability import CAS, DELETE, FOREVER, GET, PUT, SWAPPED, RegisterOperation, is_linearizable


def check_registers(operations):
    """Each key's history has a linearization. An operation on a prefix counts as an operation on each of its keys."""
    used_keys = [operation.args[0] for operation in operations if operation.kind in _REGISTER_OP_BY_OPERATION]
    keys = tuple(sorted({key for key in used_keys if _is_linearizability_checked_key(key)}))
    history_by_key = {key: [] for key in keys}
    for operation in operations:
        if operation.outcome != REJECTED:
            for key, register_operation in _to_per_key_operations(operation, keys):
                history_by_key[key].append((register_operation, operation))
    for key, key_history in history_by_key.items():
        if not is_linearizable([register_operation for register_operation, _ in key_history]):
            history_text = "\n".join(repr(operation) for _, operation in key_history)
            raise Violation(f"the history of {key} is not linearizable:\n{history_text}")


_REGISTER_OP_BY_OPERATION = {"put": PUT, "get": GET, "compare_and_swap": CAS, "delete": DELETE}


def _is_linearizability_checked_key(key):
    return not has_prefix(key, ("/ttl/", BROKER_PREFIX, LEVEL_2_PREFIX))


def _to_per_key_operations(operation, keys):
    """(key, event) for each register that the operation changes, or reads linearizably."""
    kind = _REGISTER_OP_BY_OPERATION.get(operation.kind)
    if kind is not None:
        if _is_linearizability_checked_key(operation.args[0]) and (kind != GET or _is_linearizable_read(operation)):
            yield (
                operation.key,
                _to_register_operation(
                    operation, kind, _extract_register_argument(operation), _extract_register_result
                ),
            )
        return
    keys_under_prefix = [key for key in keys if key.startswith(operation.key)]
    if operation.kind == "delete_prefix":
        for key in keys_under_prefix:
            yield (
                key,
                _to_register_operation(
                    operation,
                    DELETE,
                    None,
                    lambda delete_operation: _was_key_removed(delete_operation, len(keys_under_prefix)),
                ),
            )
    elif operation.kind == "range" and operation.args[2] is None and _is_linearizable_read(operation):
        # Only the first page counts. Later pages have the same revision, which may be stale by then.
        values_by_key = {record[0]: record[1] for record in operation.result[0]}
        for key in _keys_in_page(operation, keys_under_prefix):
            yield key, RegisterOperation(operation.invoked_at, operation.returned_at, GET, None, values_by_key.get(key))


def _is_linearizable_read(operation):
    return operation.consistency == LINEARIZABLE and operation.outcome == OK


def _to_register_operation(operation, kind, argument, extract_result):
    if operation.outcome != OK:
        assert operation.outcome == UNCERTAIN, "an operation is still pending"
        return RegisterOperation(operation.invoked_at, FOREVER, kind, argument, None, is_determinate=False)
    return RegisterOperation(operation.invoked_at, operation.returned_at, kind, argument, extract_result(operation))


def _was_key_removed(operation, prefix_key_count):
    """Whether a given key was removed, or None if unknown, because the response has only a count."""
    removed_count = operation.result[0]
    return None if 0 < removed_count < prefix_key_count else removed_count > 0


def _keys_in_page(page, covered_keys):
    """The keys within the range that the page covers."""
    records, next_token = page.result[:2]
    if next_token is None:
        return covered_keys
    last_key, reverse = key_bytes(records[-1][0]), page.args[-1]
    return [key for key in covered_keys if (key.encode() >= last_key if reverse else key.encode() <= last_key)]


def _extract_register_argument(operation):
    if operation.kind == "put":
        return operation.args[1]
    if operation.kind == "compare_and_swap":
        return operation.args[1], operation.args[2]
    return None


def _extract_register_result(operation):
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

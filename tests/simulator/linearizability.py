"""A linearizability checker for a single register.

It uses the search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with Lowe's memoization ("Testing
for linearizability", 2017). It repeatedly linearizes an operation that may come next, backtracks when stuck, and never
revisits the same set of linearized operations with the same register value.

An operation with an unknown outcome may take effect once, at any time after its invocation, or never. Such operations
are tried last. The checker is independent of the store: a history is a list of `RegisterOperation`, and the register is
a value or None.
"""

from typing import Any, NamedTuple

FOREVER = 1 << 62
"""The return time of an operation with an unknown outcome."""

PUT = "put"
GET = "get"
CAS = "cas"
DELETE = "delete"

_INCONSISTENT_RESULT = object()


class RegisterOperation(NamedTuple):
    """One operation on the register.

    `argument` is the value of a put, or (expected, new) for a compare-and-swap. `result` is the value that a get read,
    `SWAPPED` or the value that a failed swap read, or whether a delete found a value (None if it did not report that).
    If `is_determinate` is False, the outcome is unknown and `result` is ignored.
    """

    invoked_at: int
    returned_at: int
    kind: str
    argument: Any
    result: Any
    is_determinate: bool = True


SWAPPED = object()


def is_linearizable(history, initial=None):
    """Whether some order of `history` respects real time and produces every known result.

    Times are arbitrary integers. Operations whose intervals share an instant are concurrent.
    """
    return _LinearizationSearch(
        sorted(history, key=lambda operation: (operation.invoked_at, operation.returned_at))
    ).has_linearization(initial)


class _LinearizationSearch:
    """A depth-first search for a linearization. A set of operations is a bit mask over their indexes."""

    def __init__(self, operations):
        self._operations = operations
        self._determinate_indexes = [index for index, operation in enumerate(operations) if operation.is_determinate]
        self._indeterminate_indexes = [
            index for index, operation in enumerate(operations) if not operation.is_determinate
        ]
        self._determinate_mask = sum(1 << index for index in self._determinate_indexes)

    def has_linearization(self, value):
        """Whether all determinate operations can be linearized, starting from this register value."""
        if not self._determinate_mask:
            return True
        visited = set()
        # Each frame is (linearized mask, value, whether the last operation was indeterminate, untried candidates).
        stack = [(0, value, False, iter(self._candidates(0)))]
        while stack:
            linearized_mask, value, is_last_op_indeterminate, candidates = stack[-1]
            for index in candidates:
                operation = self._operations[index]
                if _can_prune_operation(operation, value, is_last_op_indeterminate):
                    continue
                new_value = _apply_to_register(operation, value)
                if new_value is _INCONSISTENT_RESULT:
                    continue
                new_mask = linearized_mask | 1 << index
                if new_mask & self._determinate_mask == self._determinate_mask:
                    return True
                state = (new_mask, new_value, not operation.is_determinate)
                if state not in visited:
                    visited.add(state)
                    stack.append((*state, iter(self._candidates(new_mask))))
                    break
            else:
                stack.pop()
        return False

    def _candidates(self, linearized_mask):
        """Return the indexes of the operations that were invoked before any pending determinate operation returned."""
        operations = self._operations
        earliest_return_time = FOREVER
        candidates = []
        for index in range(_first_unlinearized_index(linearized_mask, self._determinate_mask), len(operations)):
            operation = operations[index]
            if operation.invoked_at > earliest_return_time:
                break
            if operation.is_determinate and not linearized_mask >> index & 1:
                candidates.append(index)
                earliest_return_time = min(earliest_return_time, operation.returned_at)
        candidates = [index for index in candidates if operations[index].invoked_at <= earliest_return_time]
        for index in self._indeterminate_indexes:
            if operations[index].invoked_at > earliest_return_time:
                break
            if not linearized_mask >> index & 1:
                candidates.append(index)
        return candidates


def _can_prune_operation(operation, value, is_last_op_indeterminate):
    """Whether the search can skip this operation here without missing a linearization.

    An indeterminate operation matters only if it changes the register and the next operation observes that change.
    Otherwise it may as well never have happened. Without this pruning, the search would try every subset of the
    indeterminate operations.
    """
    if is_last_op_indeterminate and operation.kind in (PUT, DELETE):
        return operation.kind == PUT or not operation.is_determinate
    if operation.is_determinate:
        return False
    if operation.kind == CAS:
        return bool(value != operation.argument[0])
    return operation.kind == GET or (operation.kind == DELETE and value is None)


def _first_unlinearized_index(linearized_mask, determinate_mask):
    """Return the lowest index of a determinate operation that is not linearized yet."""
    unlinearized_mask = determinate_mask & ~linearized_mask
    return (unlinearized_mask & -unlinearized_mask).bit_length() - 1


def _apply_to_register(operation, value):
    """Return the register's value after the operation, or `_INCONSISTENT_RESULT` if its result contradicts `value`."""
    kind, result, is_determinate = operation.kind, operation.result, operation.is_determinate
    if kind == PUT:
        return operation.argument
    if kind == GET:
        return value if not is_determinate or result == value else _INCONSISTENT_RESULT
    if kind == DELETE:
        is_result_unknown = not is_determinate or result is None
        return None if is_result_unknown or result == (value is not None) else _INCONSISTENT_RESULT
    assert kind == CAS
    expected_value, new_value = operation.argument
    if value == expected_value:
        return new_value if not is_determinate or result is SWAPPED else _INCONSISTENT_RESULT
    return value if not is_determinate or (result is not SWAPPED and result == value) else _INCONSISTENT_RESULT

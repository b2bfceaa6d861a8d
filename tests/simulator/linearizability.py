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
"""When an operation of unknown outcome returns."""

PUT = "put"
GET = "get"
CAS = "cas"
DELETE = "delete"

_IMPOSSIBLE = object()


class RegisterOperation(NamedTuple):
    """One operation. `argument`: what is put, or (expected, new). `result`: what get found; what a cas found if it
    did not swap, else `SWAPPED`; whether delete found anything, None if it did not say. `is_determinate` False: the
    result means nothing."""

    invoked_at: int
    returned_at: int
    kind: str
    argument: Any
    result: Any
    is_determinate: bool = True


SWAPPED = object()


def is_linearizable(history, initial=None):
    """Whether some order of `history` that keeps to real time gives every known result. Times are any integers;
    operations that touch at one instant are concurrent."""
    return _Search(
        sorted(history, key=lambda operation: (operation.invoked_at, operation.returned_at))
    ).has_linearization(initial)


class _Search:
    """One search. A set of taken operations is an integer with a bit for each place in `operations`."""

    def __init__(self, operations):
        self._operations = operations
        self._determinate = [index for index, operation in enumerate(operations) if operation.is_determinate]
        self._indeterminate = [index for index, operation in enumerate(operations) if not operation.is_determinate]
        self._required_mask = sum(1 << index for index in self._determinate)

    def has_linearization(self, value):
        """All known operations can be taken, from this value of the register on."""
        if not self._required_mask:
            return True
        visited = set()
        # (taken, value, whether the last one taken was unknown, what is still to be tried)
        stack = [(0, value, False, iter(self._candidates(0)))]
        while stack:
            linearized_mask, value, follows_indeterminate, candidates = stack[-1]
            for index in candidates:
                operation = self._operations[index]
                if _is_redundant(operation, value, follows_indeterminate):
                    continue
                new_value = _apply(operation, value)
                if new_value is _IMPOSSIBLE:
                    continue
                new_mask = linearized_mask | 1 << index
                if new_mask & self._required_mask == self._required_mask:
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
        """Places of the operations that may come next: invoked before any open known one has returned."""
        operations = self._operations
        earliest_return = FOREVER
        candidates = []
        for index in range(_first_pending_index(linearized_mask, self._required_mask), len(operations)):
            operation = operations[index]
            if operation.invoked_at > earliest_return:
                break
            if operation.is_determinate and not linearized_mask >> index & 1:
                candidates.append(index)
                earliest_return = min(earliest_return, operation.returned_at)
        candidates = [index for index in candidates if operations[index].invoked_at <= earliest_return]
        for index in self._indeterminate:
            if operations[index].invoked_at > earliest_return:
                break
            if not linearized_mask >> index & 1:
                candidates.append(index)
        return candidates


def _is_redundant(operation, value, follows_indeterminate):
    """Whether leaving something out does as well. An unknown operation is only worth taking if it changes the register
    and the next one taken looks at what it left: all others may as well never have happened. Without this rule every
    subset of them would be tried."""
    if follows_indeterminate and operation.kind in (PUT, DELETE):
        return operation.kind == PUT or not operation.is_determinate
    if operation.is_determinate:
        return False
    if operation.kind == CAS:
        return bool(value != operation.argument[0])
    return operation.kind == GET or (operation.kind == DELETE and value is None)


def _first_pending_index(linearized_mask, required_mask):
    """The lowest place of a known operation that is not taken."""
    pending_mask = required_mask & ~linearized_mask
    return (pending_mask & -pending_mask).bit_length() - 1


def _apply(operation, value):
    """The register after the operation, or `_IMPOSSIBLE` if it cannot have given its result here."""
    kind, result, is_determinate = operation.kind, operation.result, operation.is_determinate
    if kind == PUT:
        return operation.argument
    if kind == GET:
        return value if not is_determinate or result == value else _IMPOSSIBLE
    if kind == DELETE:
        is_result_unknown = not is_determinate or result is None
        return None if is_result_unknown or result == (value is not None) else _IMPOSSIBLE
    assert kind == CAS
    expected, new = operation.argument
    if value == expected:
        return new if not is_determinate or result is SWAPPED else _IMPOSSIBLE
    return value if not is_determinate or (result is not SWAPPED and result == value) else _IMPOSSIBLE

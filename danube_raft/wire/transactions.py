"""The structure and validation of transactions.

    txn        compare, then, else
    compare    conditions, all of which must hold; an empty list holds
    then       the steps to execute if they hold
    else       the steps to execute otherwise
    condition  [field, key, expected], or [field, relation, key, end, expected]
    step       [name, argument…], declared below like the operation of that name

    field                                              expected
    value                                              bytes. A key that does not exist has no value
    version, mod_revision, create_revision, lease      an integer. It is 0 if the key does not exist
    exists                                             true or false
    empty                                              true or false: whether no key begins with the prefix `key`

The first form of a condition compares with "=", and is the only form for `exists` and `empty`. The second form adds a
relation (=, !=, <, >) and a range end. If `end` is not nil, the condition must hold for every key in [key, end); an
empty `end` means unbounded. If the range contains no keys, the condition is evaluated as for a key that does not exist.
No relation holds for the value of a missing key.

All changes share one revision. All conditions, including the conditions of nested transactions, are evaluated against
the state before the transaction. Reads see the effects of earlier steps. A key must not be put twice, or both put and
deleted, so the order of the writes does not matter.
"""

from __future__ import annotations

import operator
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

from danube_raft.errors import DuplicateKey, InvalidArgument, TooManyOperations
from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import AnyKey, prefix_range
from danube_raft.wire.declarations import (
    END,
    KEY,
    KEYS_ONLY,
    LEASE,
    LIMIT,
    PREV,
    READ,
    START,
    VALUE,
    WATCHABLE,
    WRITE,
    Argument,
    Operation,
)
from danube_raft.wire.limits import MAX_NESTED, MAX_NESTED_STEPS, MAX_STEPS
from danube_raft.wire.permissions import RequiredPermission

EXISTS: Final = "exists"
EMPTY: Final = "empty"
FIELDS: dict[str, arguments.Validator] = {
    "value": arguments.check_bytes,
    "version": arguments.check_non_negative,
    "mod_revision": arguments.check_non_negative,
    "create_revision": arguments.check_non_negative,
    "lease": arguments.check_lease_id_or_zero,
    EXISTS: arguments.check_bool,
    EMPTY: arguments.check_bool,
}
"""The validator of the expected value, by field name."""
EQUAL: Final = "="
RELATIONS: dict[str, Callable[[Any, Any], bool]] = {
    EQUAL: operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}
SORT_TARGETS = ("key", "value", "version", "create_revision", "mod_revision")
"""What a range can be sorted by."""

STEPS: dict[str, Operation] = {
    "put": Operation(
        WRITE,
        (
            KEY,
            VALUE,
            PREV,
            LEASE,
            Argument("keep_value", arguments.check_bool, False),
            Argument("keep_lease", arguments.check_bool, False),
        ),
        "mod_revision, version, previous record or nil",
        permissions.write_key_with_prev(2),
    ),
    "delete": Operation(
        WRITE, (KEY, PREV), "number removed, previous record or nil", permissions.write_key_with_prev(1)
    ),
    "delete_prefix": Operation(
        WRITE, (Argument("prefix", arguments.check_key),), "number removed", permissions.write_prefix
    ),
    "delete_range": Operation(
        WRITE,
        (Argument("start", arguments.check_bound), END, PREV),
        "number removed, their previous records or nil",
        permissions.write_span,
    ),
    "allocate_id": Operation(
        WRITE,
        (Argument("counter", arguments.check_counter_name), Argument("count", arguments.check_id_count, 1)),
        "first id of the block",
        permissions.write_counter,
    ),
    "get": Operation(READ, (Argument("key", arguments.check_key),), "record or nil", permissions.read_key),
    "range": Operation(
        READ,
        (
            Argument("prefix", arguments.check_prefix),
            LIMIT,
            KEYS_ONLY,
            START,
            END,
            Argument("revision", arguments.check_optional_positive, None),
            Argument("order", arguments.one_of(*SORT_TARGETS), "key"),
            Argument("descending", arguments.check_bool, False),
            Argument("min_mod_revision", arguments.check_non_negative, 0),
            Argument("max_mod_revision", arguments.check_optional_positive, None),
            Argument("min_create_revision", arguments.check_non_negative, 0),
            Argument("max_create_revision", arguments.check_optional_positive, None),
            Argument("total", arguments.check_bool, False),
            WATCHABLE,
        ),
        "records, whether more follow; with `total`, also the number of keys in the range, ignoring the limit "
        "and the revision filters",
        permissions.read_step,
    ),
}

Step = tuple[Any, ...]
SHORT, LONG = 3, 5
"""The number of items in the first and the second form of a condition."""
TXN: Final = "txn"
"""The name of the step that is a nested transaction. It takes the same arguments as the `txn` operation."""


def full(step: Step) -> Step:
    """The step with defaults for the arguments that it leaves out."""
    if step[0] == TXN:
        return step if len(step) > 3 else (*step, ())
    return (*step, *STEPS[step[0]].defaults[len(step) - 1 :])


def full_condition(condition: Step) -> Step:
    """The condition in its second form."""
    if len(condition) == LONG:
        return condition
    field, key, expected = condition
    return field, EQUAL, key, None, expected


# ---------------------------------------------------------------- validators, see `arguments`


def conditions(name: str, value: Any) -> Any:
    """The conditions of a transaction."""
    return arguments.apply_replacements(value, [_condition(name, each) for each in _items(name, value)])


def _condition(name: str, condition: Any) -> Any:
    if type(condition) is not tuple or len(condition) not in (SHORT, LONG):
        raise InvalidArgument(
            f"{name} must be a list of [field, key, expected] or [field, relation, key, end, expected]"
        )
    field, relation, key, end, expected = full_condition(condition)
    check = FIELDS.get(field) if type(field) is str else None
    if check is None:
        raise InvalidArgument(f"{name} has an unknown field; expected one of {', '.join(FIELDS)}")
    is_simple = relation == EQUAL and end is None
    if not is_simple and (type(relation) is not str or relation not in RELATIONS or field in (EXISTS, EMPTY)):
        raise InvalidArgument(
            f"{name} has a relation other than {', '.join(RELATIONS)}, or a relation or range end that {field} does "
            "not support"
        )
    check_key = (
        arguments.check_bound if end is not None else arguments.check_prefix if field == EMPTY else arguments.check_key
    )
    made = check_key(f"a key in {name}", key)
    made_end = None if end is None else arguments.check_bound(f"a range end in {name}", end)
    check(f"the expected {field}", expected)
    if made is None and made_end is None:
        return None
    key, end = key if made is None else made, end if made_end is None else made_end
    return (field, key, expected) if len(condition) == SHORT else (field, relation, key, end, expected)


def steps(name: str, value: Any) -> Any:
    """The steps of a branch. Raises DuplicateKey if two of them write the same key."""
    made = _branch(name, value, 0)
    checked = value if made is None else made
    if any(step[0] == TXN for step in checked) and count_items(checked) > MAX_NESTED_STEPS:
        raise TooManyOperations(f"{name} has more than {MAX_NESTED_STEPS} items, including nested ones")
    _written(name, checked)
    return made


def reads(name: str, value: Any) -> Any:
    """The steps of a branch that writes nothing."""
    made = steps(name, value)
    if any(step[0] != TXN and STEPS[step[0]].kind != READ for step in iter_steps(value)):
        raise InvalidArgument(f"{name} must not contain a write")
    return made


def iter_steps(*branches: tuple[Step, ...]) -> Iterator[Step]:
    """All steps of the branches, including those in both branches of nested transactions."""
    for step in chain.from_iterable(branches):
        yield step
        if step[0] == TXN:
            yield from iter_steps(*step[2:])


def _branch(name: str, value: Any, depth: int) -> Any:
    return arguments.apply_replacements(value, [_step(name, step, depth) for step in _items(name, value)])


def _step(name: str, step: Any, depth: int) -> Any:
    if type(step) is tuple and step and step[0] == TXN:
        return _nested(name, step, depth)
    declared = STEPS.get(step[0]) if type(step) is tuple and step and type(step[0]) is str else None
    if declared is None:
        raise InvalidArgument(
            f"{name} must be a list of [step, argument…]; a step is one of {', '.join((*STEPS, TXN))}"
        )
    if not declared.required < len(step) <= len(declared.arguments) + 1:
        raise InvalidArgument(
            f"{step[0]} in {name} takes {declared.required} to {len(declared.arguments)} arguments, got {len(step) - 1}"
        )
    made = [
        argument.check(f"{argument.name} of {step[0]} in {name}", given)
        for argument, given in zip(declared.arguments, step[1:], strict=False)
    ]
    return arguments.apply_replacements(step, [None, *made])


def _nested(name: str, step: Step, depth: int) -> Any:
    if not 2 < len(step) < 5:
        raise InvalidArgument(f"{TXN} in {name} takes 2 to 3 arguments, got {len(step) - 1}")
    if depth == MAX_NESTED:
        raise TooManyOperations(f"{name} has transactions nested more than {MAX_NESTED} deep")
    branches = [_branch(name, branch, depth + 1) for branch in step[2:]]
    return arguments.apply_replacements(step, [None, conditions(name, step[1]), *branches])


def _items(name: str, value: Any) -> tuple[Any, ...]:
    if type(value) is not tuple:
        raise InvalidArgument(f"{name} must be a list")
    if len(value) > MAX_STEPS:
        raise TooManyOperations(f"{name} has {len(value)} items; the limit is {MAX_STEPS}")
    return value


def count_items(branch: tuple[Step, ...]) -> int:
    """The number of steps, including the conditions and steps of nested transactions."""
    return len(branch) + sum([len(step[1]) + sum(map(count_items, step[2:])) for step in branch if step[0] == TXN])


class _Written(NamedTuple):
    """What a branch writes."""

    put: set[AnyKey]
    counters: set[str]
    deleted: set[AnyKey]
    spans: list[tuple[AnyKey, AnyKey | None]]

    def meets(self, name: str, others: _Written) -> None:
        """Raise DuplicateKey if these steps put a key that the others put or delete."""
        if self.put & others.put or self.counters & others.counters:
            raise DuplicateKey(f"{name} writes the same key twice")
        self.clears(name, others)
        others.clears(name, self)

    def include(self, others: _Written) -> None:
        """Add what these steps write."""
        self.put.update(others.put)
        self.counters.update(others.counters)
        self.deleted.update(others.deleted)
        self.spans.extend(others.spans)

    def clears(self, name: str, others: _Written) -> None:
        """Raise DuplicateKey if these steps put a key that the others delete."""
        if self.put & others.deleted:
            raise DuplicateKey(f"{name} writes the same key twice")
        keys = sorted(self.put) if others.spans else []
        for start, end in others.spans:
            place = bisect_left(keys, start)
            if place < len(keys) and (end is None or keys[place] < end):
                raise DuplicateKey(f"{name} writes a key and also deletes a range that contains it")


def _written(name: str, branch: tuple[Step, ...]) -> _Written:
    """Collect what the branch writes. Raises DuplicateKey if it puts a key twice, or both puts and deletes it.

    Only one branch of a nested transaction is executed, so its two branches may write the same keys.
    """
    put = [step[1] for step in branch if step[0] == "put"]
    counters = [step[1] for step in branch if step[0] == "allocate_id"]
    spans = [prefix_range(step[1]) for step in branch if step[0] == "delete_prefix"]
    spans += [(step[1], step[2] if step[2:] else None) for step in branch if step[0] == "delete_range"]
    deleted = {step[1] for step in branch if step[0] == "delete"}
    written = _Written(set(put), set(counters), deleted, spans)
    if len(written.put) < len(put) or len(written.counters) < len(counters):
        raise DuplicateKey(f"{name} writes the same key twice")
    written.clears(name, written)
    for step in branch:
        if step[0] == TXN:
            sides = [_written(name, side) for side in step[2:]]
            for side in sides:
                written.meets(name, side)
            for side in sides:
                written.include(side)
    return written


# ---------------------------------------------------------------- permissions


def needed(given: permissions.Arguments) -> tuple[RequiredPermission, ...]:
    """The needs of all conditions and of the steps of both branches, regardless of which branch is executed.

    ANY_WRITE is also required, because a transaction goes through the log even if it only reads.
    """
    return *_needs(given), RequiredPermission(permissions.ANY_WRITE)


def needed_to_read(given: permissions.Arguments) -> tuple[RequiredPermission, ...]:
    """The needs of a read-only transaction, which does not go through the log."""
    return tuple(_needs(given))


def _needs(given: permissions.Arguments) -> Iterator[RequiredPermission]:
    compare, *branches = given
    for condition in compare:
        field, _, key, end, _ = full_condition(condition)
        if end is None:
            yield RequiredPermission(permissions.READ, key, is_prefix=field == EMPTY)
        else:
            yield from permissions.span(permissions.READ, key, end or None)
    for name, *rest in chain.from_iterable(branches):
        yield from _needs(tuple(rest)) if name == TXN else STEPS[name].needs(tuple(rest))

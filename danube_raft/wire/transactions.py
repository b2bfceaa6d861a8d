"""The structure and validation of transactions.

    txn        compare, then, else
    compare    conditions, all of which must hold; an empty list holds
    then       the steps to execute if they hold
    else       the steps to execute otherwise
    condition  [field, key, expected], or [field, relation, key, end, expected]
    step       [name, argument…], declared like an operation (`declarations.py`)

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

import operator
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from itertools import chain
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from danube_raft.errors import DuplicateKey, InvalidArgument, TooManyOperations
from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import AnyKey, key_bytes, next_key, prefix_range
from danube_raft.wire.codec import WireArray, new_tuple
from danube_raft.wire.declarations import (
    READ,
    UNBOUNDED,
    WRITE,
    BoolArg,
    BoundArg,
    Declaration,
    KeyArg,
    NonNegativeArg,
    Operation,
    OptionalBoundArg,
    OptionalPositiveArg,
    PrefixArg,
    WireStep,
)
from danube_raft.wire.key_operations import AllocateIdOp, DeleteOp, GetResult, PrefixDelete, PutOp
from danube_raft.wire.limits import (
    DEFAULT_MAX_TXN_STEPS,
    MAX_NESTED_TXN_STEPS,
    MAX_TXN_DEPTH,
    MAX_TXN_OPERATIONS,
    MAX_TXN_STEPS,
)
from danube_raft.wire.permissions import RequiredPermission, RequiredPermissions
from danube_raft.wire.records import WireRecord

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

TXN: Final = "txn"
"""The name of the step that is a nested transaction. It takes the same arguments as the `txn` operation."""
TXN_OPERATION_NAMES: Final = (TXN, "read_txn")
STEP_NAME: Final = 0
"""The index of the name in a `WireStep`."""
_STEP_KEY: Final = 1
"""The index of the key or counter in each of the `SINGLE_KEY_STEPS`."""

Branch: TypeAlias = tuple[WireStep, ...]

OVERSIZED_TXN_MESSAGE: Final = (
    f"the transaction is over the limit of {MAX_TXN_OPERATIONS} operations, counting the conditions and steps of all "
    "its branches: split it"
)

MIN_LARGE_TXN_BYTES: Final = 64 << 10
"""A smaller batch has too few steps to take much time."""
_progress_reporter: ContextVar[Callable[[], None]] = ContextVar("progress_reporter", default=lambda: None)


@contextmanager
def reporting_validation_progress(report_progress: Callable[[], None]) -> Iterator[None]:
    """Make this thread's validators call `report_progress` before each long list and for each nested transaction.

    Only apply needs this. The largest transaction in a stored log takes longer to validate than the watchdog allows.
    """
    token = _progress_reporter.set(report_progress)
    try:
        yield
    finally:
        _progress_reporter.reset(token)


# ---------------------------------------------------------------- conditions

WireCondition: TypeAlias = tuple[object, ...]
"""A condition on the wire, in either form. `parse_condition` gives access to its fields."""
SHORT_CONDITION_LENGTH = 3
"""The number of items in the first form of a condition."""
LONG_CONDITION_LENGTH = 5
"""The number of items in the second form of a condition."""


class Comparison(NamedTuple):
    """A validated condition in its second form."""

    field: str
    relation: str
    key: AnyKey
    end: AnyKey | None
    expected: Any


def short_condition(*, field: str, key: str | bytes, expected: bytes | int) -> WireCondition:
    """Build a condition in its first form."""
    return field, key, expected


def long_condition(
    *, field: str, relation: str, key: str | bytes, end: str | bytes | None, expected: bytes | int
) -> WireCondition:
    """Build a condition in its second form."""
    return field, relation, key, end, expected


def parse_condition(condition: WireCondition) -> Comparison:
    """Give names to the items of a condition in either form."""
    if len(condition) == SHORT_CONDITION_LENGTH:
        field, key, expected = condition
        condition = field, EQUAL, key, None, expected
    return new_tuple(Comparison, condition)


# ---------------------------------------------------------------- steps that differ from the operation of their name


class PutStep(PutOp, name="put"):
    """Store a value, or keep the current value or lease of a key that exists.

    If the flags are sent, so is `lease`, and an OMITTED lease becomes 0.
    """

    keep_value: BoolArg = False
    keep_lease: BoolArg = False


class DeletePrefixStep(PrefixDelete, name="delete_prefix"):
    """Delete all keys with a prefix, however many they are."""


class DeleteRangeResult(NamedTuple):
    """The number of deleted keys, and their previous records if `prev` was set."""

    removed_count: int
    previous_records: tuple[WireRecord, ...] | None


class DeleteRangeStep(Operation[DeleteRangeResult], name="delete_range", kind=WRITE, needs_space=False):
    """Delete the keys in [start, end)."""

    start: BoundArg
    end: OptionalBoundArg = UNBOUNDED
    prev: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        write_permissions = permissions.for_range(permissions.WRITE, start=self.start, end=self.end)
        if self.prev:
            return write_permissions + permissions.for_range(permissions.READ, start=self.start, end=self.end)
        return write_permissions


class GetStep(Operation[GetResult], name="get", kind=READ, needs_space=False):
    """Read one key."""

    key: KeyArg

    def required_permissions(self) -> RequiredPermissions:
        return (RequiredPermission(permissions.READ, self.key),)


class RangeStepResult(NamedTuple):
    """The records, and whether more follow. `total` counts the range, ignoring the limit and the revision filters."""

    records: Sequence[WireRecord]
    has_more: bool
    total: int | None = None


class RangeStep(Operation[RangeStepResult], name="range", kind=READ, added_arguments=1, needs_space=False):
    """Read, filter and sort the keys that have `prefix` and are in [start, end)."""

    prefix: PrefixArg
    limit: OptionalPositiveArg = None
    keys_only: BoolArg = False
    start: OptionalBoundArg = UNBOUNDED
    end: OptionalBoundArg = UNBOUNDED
    revision: OptionalPositiveArg = None
    order: Annotated[str, arguments.one_of(*SORT_TARGETS)] = "key"
    descending: BoolArg = False
    min_mod_revision: NonNegativeArg = 0
    max_mod_revision: OptionalPositiveArg = None
    min_create_revision: NonNegativeArg = 0
    max_create_revision: OptionalPositiveArg = None
    total: BoolArg = False
    watchable: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        return permissions.for_range(permissions.READ, start=self.start or "", end=self.end, prefix=self.prefix)

    def result_to_wire(self, result: RangeStepResult) -> WireArray:
        return tuple(result) if self.total else result[:-1]


STEPS: dict[str, Declaration] = {
    step.declaration.name: step.declaration
    for step in (PutStep, DeleteOp, DeletePrefixStep, DeleteRangeStep, AllocateIdOp, GetStep, RangeStep)
}
"""All steps except the nested transaction, by name."""
SINGLE_KEY_STEPS = frozenset(step.declaration.name for step in (PutStep, DeleteOp, AllocateIdOp, GetStep))
"""The names of the steps whose cost does not depend on the state. Cost estimates skip them without parsing."""


def parse_step(step: WireStep) -> Operation[Any]:
    """Give names to the arguments of a validated step. A nested transaction becomes a `TxnOp`."""
    return STEPS.get(step[STEP_NAME], TxnOp.declaration).parse(step[1:])


def parse_nested_txn(step: WireStep) -> "TxnOp":
    """Like `parse_step`, for a step whose name is TXN."""
    txn = parse_step(step)
    assert isinstance(txn, TxnOp)
    return txn


def walk_steps(*branches: Branch) -> Iterator[Operation[Any]]:
    """Yield all steps of the branches, including those in both branches of nested transactions."""
    # Nested generators would pass each step through every level.
    stack = [chain(*branches)]
    while stack:
        for step in map(parse_step, stack[-1]):
            yield step
            if isinstance(step, TxnOp):
                stack.append(chain(step.then, step.else_))
                break
        else:
            stack.pop()


def count_branch_items(branch: Branch) -> int:
    """The number of steps, including the conditions and steps of nested transactions."""
    item_count = len(branch)
    for step in branch:
        if step[STEP_NAME] == TXN:
            _progress_reporter.get()()
            nested_txn = parse_nested_txn(step)
            item_count += (
                len(nested_txn.compare) + count_branch_items(nested_txn.then) + count_branch_items(nested_txn.else_)
            )
    return item_count


def is_oversized_txn(txn_arguments: WireArray) -> bool:
    """Whether a transaction exceeds `MAX_TXN_OPERATIONS`. It may be invalid. Visits at most that many operations."""
    operation_count = 0
    uncounted_txns = [txn_arguments[:3]]
    while uncounted_txns:
        for items in uncounted_txns.pop():
            if type(items) is tuple:
                operation_count += len(items)
                if operation_count > MAX_TXN_OPERATIONS:
                    return True
                uncounted_txns += [item[1:4] for item in items if type(item) is tuple and item[:1] == (TXN,)]
    return False


def longest_list_length(txn: "TxnOp | ReadTxnOp") -> int:
    """The length of the longest list of conditions or steps, at any depth. `max_txn_ops` limits it."""
    length = max(len(txn.compare), len(txn.then), len(txn.else_))
    for step in txn.then + txn.else_:
        if step[STEP_NAME] == TXN:
            length = max(length, longest_list_length(parse_nested_txn(step)))
    return length


# ---------------------------------------------------------------- validators, see `arguments`


def check_conditions(arg_name: str, value: Any) -> Any:
    """The conditions of a transaction."""
    return arguments.replace_with_canonical_items(
        value, [_check_condition(arg_name, condition) for condition in _check_list(arg_name, value)]
    )


def _check_condition(arg_name: str, condition: Any) -> Any:
    if type(condition) is not tuple or len(condition) not in (SHORT_CONDITION_LENGTH, LONG_CONDITION_LENGTH):
        raise InvalidArgument(
            f"{arg_name} must be a list of [field, key, expected] or [field, relation, key, end, expected]"
        )

    field, relation, key, end, expected = parse_condition(condition)
    value_validator = FIELDS.get(field) if type(field) is str else None
    if value_validator is None:
        raise InvalidArgument(f"{arg_name} has an unknown field; expected one of {', '.join(FIELDS)}")
    is_single_key_equality = relation == EQUAL and end is None
    if not is_single_key_equality and (
        type(relation) is not str or relation not in RELATIONS or field in (EXISTS, EMPTY)
    ):
        raise InvalidArgument(
            f"{arg_name} has a relation other than {', '.join(RELATIONS)}, or a relation or range end that {field} "
            "does not support"
        )

    key_validator: arguments.Validator = arguments.check_range_bound
    if end is None:
        key_validator = arguments.check_prefix if field == EMPTY else arguments.check_key
    canonical_key = key_validator(f"a key in {arg_name}", key)
    canonical_end = None if end is None else arguments.check_range_bound(f"a range end in {arg_name}", end)
    value_validator(f"the expected {field}", expected)

    if canonical_key is None and canonical_end is None:
        return None
    if canonical_key is not None:
        key = canonical_key
    if canonical_end is not None:
        end = canonical_end
    if len(condition) == SHORT_CONDITION_LENGTH:
        return field, key, expected
    return field, relation, key, end, expected


def check_branch(arg_name: str, value: Any) -> Any:
    """The steps of a branch. Raises DuplicateKey if two of them write the same key."""
    canonical_branch = _check_steps(arg_name, value, 0)
    branch = value if canonical_branch is None else canonical_branch
    if not branch or (len(branch) == 1 and branch[0][STEP_NAME] != TXN):
        return canonical_branch
    if count_branch_items(branch) > MAX_NESTED_TXN_STEPS:
        raise TooManyOperations(f"{arg_name} has more than {MAX_NESTED_TXN_STEPS} items, including nested ones")
    if not _has_only_distinct_keys(branch) and _WriteSet(branch).has_invalid_overlap():
        raise DuplicateKey(f"{arg_name} writes the same key twice, or puts a key and also deletes it")
    return canonical_branch


def _has_only_distinct_keys(branch: Sequence[WireArray]) -> bool:
    """Whether each step names one key or counter of its own, as in most branches. Then no writes overlap."""
    return len({step[_STEP_KEY] for step in branch if step[STEP_NAME] in SINGLE_KEY_STEPS}) == len(branch)


def check_read_only_branch(arg_name: str, value: Any) -> Any:
    """The steps of a branch that writes nothing."""
    canonical_branch = check_branch(arg_name, value)
    step_names = {step[STEP_NAME] for step in value}
    if TXN in step_names:
        step_names = {step.declaration.name for step in walk_steps(value)} - {TXN}
    if any(STEPS[name].kind != READ for name in step_names):
        raise InvalidArgument(f"{arg_name} must not contain a write")
    return canonical_branch


def _check_steps(arg_name: str, value: Any, depth: int) -> Any:
    return arguments.replace_with_canonical_items(
        value, [_check_step(arg_name, step, depth) for step in _check_list(arg_name, value)]
    )


def _check_step(arg_name: str, step: Any, depth: int) -> Any:
    step_name = step[STEP_NAME] if type(step) is tuple and step else None
    if step_name == TXN:
        return _check_nested_txn(arg_name, step, depth)
    declaration = STEPS.get(step_name) if type(step_name) is str else None
    if declaration is None:
        raise InvalidArgument(
            f"{arg_name} must be a list of [step, argument…]; a step is one of {', '.join((*STEPS, TXN))}"
        )

    argument_count = len(step) - 1
    if not declaration.min_arguments <= argument_count <= declaration.max_arguments:
        raise InvalidArgument(
            f"{step_name} in {arg_name} takes {declaration.min_arguments} to {declaration.max_arguments} arguments, "
            f"got {argument_count}"
        )

    canonical_step = step
    for position, name, validator, default in _list_step_checks(arg_name, declaration, argument_count):
        value = step[position]
        if value is default:
            continue
        canonical_value = validator(name, value)
        if canonical_value is not None:
            canonical_step = (*canonical_step[:position], canonical_value, *canonical_step[position + 1 :])
    return None if canonical_step is step else canonical_step


@cache
def _list_step_checks(
    arg_name: str, declaration: Declaration, argument_count: int
) -> tuple[tuple[int, str, arguments.Validator, Any], ...]:
    """The position, the name for messages, the validator and the default of each argument that a step has."""
    return tuple(
        (position, f"{argument.name} of {declaration.name} in {arg_name}", argument.check, argument.default)
        for position, argument in enumerate(declaration.arguments[:argument_count], 1)
    )


def _check_nested_txn(arg_name: str, step: WireArray, depth: int) -> Any:
    if not 2 < len(step) < 5:
        raise InvalidArgument(f"{TXN} in {arg_name} takes 2 to 3 arguments, got {len(step) - 1}")
    if depth == MAX_TXN_DEPTH:
        raise TooManyOperations(f"{arg_name} has transactions nested more than {MAX_TXN_DEPTH} deep")
    _progress_reporter.get()()
    _, conditions, *branches = step
    canonical_branches = [_check_steps(arg_name, branch, depth + 1) for branch in branches]
    return arguments.replace_with_canonical_items(
        step, [None, check_conditions(arg_name, conditions), *canonical_branches]
    )


def _check_list(arg_name: str, value: Any) -> WireArray:
    if type(value) is not tuple:
        raise InvalidArgument(f"{arg_name} must be a list")
    if len(value) > MAX_TXN_STEPS:
        raise TooManyOperations(f"{arg_name} has {len(value)} items; the limit is {MAX_TXN_STEPS}")
    if len(value) > DEFAULT_MAX_TXN_STEPS:
        _progress_reporter.get()()
    return value


class _WriteSet:
    """What a branch writes, including both branches of its nested transactions.

    Two writes *overlap* if one puts a key that the other puts or deletes, or if both allocate from one counter. That is
    valid only in the two branches of one transaction, because just one of them is executed. Counting the overlaps
    avoids a visit of every write at every level of nesting.
    """

    __slots__ = ("counters", "delete_ends", "delete_starts", "put_keys", "valid_overlap_count")

    def __init__(self, branch: Branch) -> None:
        self.put_keys: list[bytes] = []
        self.counters: list[bytes] = []
        self.delete_starts: list[bytes] = []
        self.delete_ends: list[bytes] = []
        """The bounds of the deleted ranges, none of which is empty. An unbounded range has only a start."""
        self.valid_overlap_count = 0

        for step in map(parse_step, branch):
            if isinstance(step, PutStep):
                self.put_keys.append(key_bytes(step.key))
            elif isinstance(step, AllocateIdOp):
                self.counters.append(key_bytes(step.counter))
            elif isinstance(step, DeleteOp):
                self._add_delete(step.key, next_key(step.key))
            elif isinstance(step, DeletePrefixStep):
                self._add_delete(*prefix_range(step.prefix))
            elif isinstance(step, DeleteRangeStep):
                self._add_delete(step.start, step.end)
            elif isinstance(step, TxnOp):
                self._add_nested(step)

    def __len__(self) -> int:
        return len(self.put_keys) + len(self.counters) + len(self.delete_starts)

    def _add_delete(self, start: AnyKey, end: AnyKey | None) -> None:
        if end is None or start < end:
            self.delete_starts.append(key_bytes(start))
            if end is not None:
                self.delete_ends.append(key_bytes(end))

    def _add_nested(self, txn: "TxnOp") -> None:
        smaller, larger = sorted((_WriteSet(txn.then), _WriteSet(txn.else_)), key=len)
        if smaller:
            self.valid_overlap_count += larger.count_overlaps(smaller)
        for nested in (larger, smaller):
            self.put_keys += nested.put_keys
            self.counters += nested.counters
            self.delete_starts += nested.delete_starts
            self.delete_ends += nested.delete_ends
            self.valid_overlap_count += nested.valid_overlap_count
        _progress_reporter.get()()

    def count_overlaps(self, other: "_WriteSet") -> int:
        """Count the overlapping pairs of a write of this set and a write of `other`."""
        keys = self.put_keys
        counters = self.counters
        starts = self.delete_starts
        ends = self.delete_ends
        for values in (keys, counters, starts, ends):
            values.sort()

        # A range that `other` deletes covers the keys below its end, except those below its start.
        unbounded_range_count = len(other.delete_starts) - len(other.delete_ends)
        count = len(keys) * unbounded_range_count
        for end in other.delete_ends:
            count += bisect_left(keys, end)
        for start in other.delete_starts:
            count -= bisect_left(keys, start)

        # A key that `other` puts overlaps each equal key, and each deleted range that has started but not ended.
        for key in other.put_keys:
            count += bisect_right(keys, key) - bisect_left(keys, key)
            count += bisect_right(starts, key) - bisect_right(ends, key)
        for counter in other.counters:
            count += bisect_right(counters, counter) - bisect_left(counters, counter)
        return count

    def has_invalid_overlap(self) -> bool:
        """Whether two overlapping writes can both be executed."""
        put_count = len(self.put_keys) + len(self.counters)
        if not put_count or (not self.delete_starts and len({*self.put_keys, *self.counters}) == put_count):
            return False
        # This counts each pair in both orders, and each put with itself.
        return self.count_overlaps(self) != 2 * self.valid_overlap_count + put_count


# ---------------------------------------------------------------- operations

ConditionsArg: TypeAlias = Annotated[tuple[WireCondition, ...], check_conditions]


class TxnResult(NamedTuple):
    """Whether all conditions held, and the results of the executed branch. Read each with its step's `read_result`."""

    succeeded: bool
    step_results: tuple[WireArray, ...] | None
    """None in the response to a retried write, if the results were too large to retain."""


class TxnOp(Operation[TxnResult], name=TXN, kind=WRITE, writes_data=True):
    """Run a transaction.

    Result: whether all conditions held, result of each step of the executed branch. In the response to a retried write,
    the results are nil if they were too large to retain.
    """

    compare: ConditionsArg
    then: Annotated[Branch, check_branch]
    else_: Annotated[Branch, check_branch] = ()

    def required_permissions(self) -> RequiredPermissions:
        """ANY_WRITE is also required, because a transaction goes through the log even if it only reads."""
        return *_iter_permissions(self), *permissions.ANY_WRITER


class ReadTxnOp(Operation[TxnResult], name="read_txn", kind=READ, added_arguments=1):
    """Run a transaction without the log. Result: same as txn, with read-only steps. Served like any other read."""

    compare: ConditionsArg
    then: Annotated[Branch, check_read_only_branch]
    else_: Annotated[Branch, check_read_only_branch] = ()
    max_bytes: OptionalPositiveArg = None
    """Return no result fields instead of a larger result, or of visiting more records than would fit in this size."""

    def required_permissions(self) -> RequiredPermissions:
        return tuple(_iter_permissions(self))


def _iter_permissions(txn: TxnOp | ReadTxnOp) -> Iterator[RequiredPermission]:
    """Yield what the conditions and the steps of both branches require, regardless of which branch is executed."""
    yield from _iter_condition_permissions(txn.compare)
    for step in walk_steps(txn.then, txn.else_):
        if isinstance(step, TxnOp):
            yield from _iter_condition_permissions(step.compare)
        else:
            yield from step.required_permissions()


def _iter_condition_permissions(conditions: Sequence[WireCondition]) -> Iterator[RequiredPermission]:
    for condition in map(parse_condition, conditions):
        if condition.end is None:
            yield RequiredPermission(permissions.READ, condition.key, is_prefix=condition.field == EMPTY)
        else:
            yield from permissions.for_range(permissions.READ, start=condition.key, end=condition.end or None)

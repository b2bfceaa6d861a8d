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
from itertools import chain
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from danube_raft.errors import DuplicateKey, InvalidArgument, TooManyOperations
from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import AnyKey, prefix_range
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
from danube_raft.wire.key_operations import AllocateIdOp, DeleteOp, DeletePrefixOp, GetResult, PutOp
from danube_raft.wire.limits import DEFAULT_MAX_TXN_STEPS, MAX_NESTED_TXN_STEPS, MAX_TXN_DEPTH, MAX_TXN_STEPS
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
STEP_NAME: Final = 0
"""The index of the name in a `WireStep`."""

Branch: TypeAlias = tuple[WireStep, ...]

MIN_LARGE_TXN_BYTES: Final = 64 << 10
"""A smaller request or batch has too few steps to take much time or memory."""
_progress_reporter: ContextVar[Callable[[], None]] = ContextVar("progress_reporter", default=lambda: None)


@contextmanager
def reporting_validation_progress(report_progress: Callable[[], None]) -> Iterator[None]:
    """Make this thread's validators call `report_progress` before each long list and for each nested transaction.

    The largest transaction takes longer to validate than the watchdog allows, and validators receive only a value.
    """
    token = _progress_reporter.set(report_progress)
    try:
        yield
    finally:
        _progress_reporter.reset(token)


# ---------------------------------------------------------------- conditions

WireCondition: TypeAlias = tuple[object, ...]
"""A condition on the wire, in either form. `parse_condition` gives access to its fields."""
SHORT_CONDITION_LENGTH, LONG_CONDITION_LENGTH = 3, 5
"""The number of items in the first and the second form of a condition."""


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
    """Build a condition in its second form, which needs feature level 2."""
    return field, relation, key, end, expected


def parse_condition(condition: WireCondition) -> Comparison:
    """Give names to the items of a condition in either form."""
    if len(condition) == SHORT_CONDITION_LENGTH:
        field, key, expected = condition
        condition = field, EQUAL, key, None, expected
    return new_tuple(Comparison, condition)


# ---------------------------------------------------------------- steps that differ from the operation of their name


class PutStep(PutOp, name="put"):
    """Store a value, or keep the current value or lease of a key that exists."""

    keep_value: BoolArg = False
    keep_lease: BoolArg = False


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
    for step in (PutStep, DeleteOp, DeletePrefixOp, DeleteRangeStep, AllocateIdOp, GetStep, RangeStep)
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
    for step in map(parse_step, chain.from_iterable(branches)):
        yield step
        if isinstance(step, TxnOp):
            yield from walk_steps(step.then, step.else_)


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
    key_validator = (
        arguments.check_range_bound
        if end is not None
        else arguments.check_prefix
        if field == EMPTY
        else arguments.check_key
    )
    canonical_key = key_validator(f"a key in {arg_name}", key)
    canonical_end = None if end is None else arguments.check_range_bound(f"a range end in {arg_name}", end)
    value_validator(f"the expected {field}", expected)
    if canonical_key is None and canonical_end is None:
        return None
    key, end = key if canonical_key is None else canonical_key, end if canonical_end is None else canonical_end
    return (field, key, expected) if len(condition) == SHORT_CONDITION_LENGTH else (field, relation, key, end, expected)


def check_branch(arg_name: str, value: Any) -> Any:
    """The steps of a branch. Raises DuplicateKey if two of them write the same key."""
    canonical_branch = _check_steps(arg_name, value, 0)
    branch = value if canonical_branch is None else canonical_branch
    if not branch or (len(branch) == 1 and branch[0][STEP_NAME] != TXN):
        return canonical_branch
    if count_branch_items(branch) > MAX_NESTED_TXN_STEPS:
        raise TooManyOperations(f"{arg_name} has more than {MAX_NESTED_TXN_STEPS} items, including nested ones")
    _collect_writes(arg_name, branch)
    return canonical_branch


def check_read_only_branch(arg_name: str, value: Any) -> Any:
    """The steps of a branch that writes nothing."""
    canonical_branch = check_branch(arg_name, value)
    if any(step.declaration.kind != READ and not isinstance(step, TxnOp) for step in walk_steps(value)):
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
    step_arguments = step[1:]
    if not declaration.min_arguments <= len(step_arguments) <= declaration.max_arguments:
        raise InvalidArgument(
            f"{step_name} in {arg_name} takes {declaration.min_arguments} to {declaration.max_arguments} arguments, "
            f"got {len(step_arguments)}"
        )
    canonical_arguments = [
        None if value is default else validator(f"{step_argument_name} of {step_name} in {arg_name}", value)
        for (step_argument_name, validator, default), value in zip(declaration.checks, step_arguments, strict=False)
    ]
    return arguments.replace_with_canonical_items(step, [None, *canonical_arguments])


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


_OWN_PUTS, _OWN_DELETES = -1, -2


class _WriteSet:
    """What a branch writes, and which of its parts writes it.

    The parts are the branch's own puts, its own deletes, and each nested transaction. Only writes of different parts
    can conflict, because a nested transaction has been checked separately, and executes only one of its branches.
    """

    __slots__ = ("deleted_keys", "deleted_spans", "part_by_counter", "part_by_put_key")

    def __init__(self) -> None:
        self.part_by_put_key: dict[AnyKey, int] = {}
        self.part_by_counter: dict[AnyKey, int] = {}
        self.deleted_keys: list[tuple[AnyKey, int]] = []
        self.deleted_spans: list[tuple[AnyKey, AnyKey | None, int]] = []

    def add_nested(self, arg_name: str, nested: "_WriteSet", part: int) -> None:
        """Add the writes of a nested branch. Raises DuplicateKey if another part puts one of its keys."""
        for part_by_key, keys in (
            (self.part_by_put_key, nested.part_by_put_key),
            (self.part_by_counter, nested.part_by_counter),
        ):
            for key in keys:
                if part_by_key.setdefault(key, part) != part:
                    raise DuplicateKey(f"{arg_name} writes the same key twice")
        self.deleted_keys += [(key, part) for key, _ in nested.deleted_keys]
        self.deleted_spans += [(start, end, part) for start, end, _ in nested.deleted_spans]

    def check_deletes(self, arg_name: str) -> None:
        """Raise DuplicateKey if one part puts a key that another part deletes."""
        part_by_key = self.part_by_put_key
        for key, part in self.deleted_keys:
            if part_by_key.get(key, part) != part:
                raise DuplicateKey(f"{arg_name} writes the same key twice")
        if not self.deleted_spans:
            return
        keys = sorted(part_by_key)
        parts = [part_by_key[key] for key in keys]
        run_ends = [index for index in range(1, len(keys)) if parts[index] != parts[index - 1]] + [len(keys)]
        for start, end, part in self.deleted_spans:
            index = bisect_left(keys, start)
            if index < len(keys) and parts[index] == part:
                index = run_ends[bisect_right(run_ends, index)]
            if index < len(keys) and (end is None or keys[index] < end):
                raise DuplicateKey(f"{arg_name} writes a key and also deletes a range that contains it")


def _collect_writes(arg_name: str, branch: Branch) -> _WriteSet:
    """Collect what the branch writes. Raises DuplicateKey if it puts a key twice, or both puts and deletes it."""
    writes, put_count = _WriteSet(), 0
    nested_txns: list[TxnOp] = []
    for step in map(parse_step, branch):
        if isinstance(step, PutStep):
            writes.part_by_put_key[step.key] = _OWN_PUTS
            put_count += 1
        elif isinstance(step, AllocateIdOp):
            writes.part_by_counter[step.counter] = _OWN_PUTS
            put_count += 1
        elif isinstance(step, DeleteOp):
            writes.deleted_keys.append((step.key, _OWN_DELETES))
        elif isinstance(step, DeletePrefixOp):
            writes.deleted_spans.append((*prefix_range(step.prefix), _OWN_DELETES))
        elif isinstance(step, DeleteRangeStep):
            writes.deleted_spans.append((step.start, step.end, _OWN_DELETES))
        elif isinstance(step, TxnOp):
            nested_txns.append(step)
    if len(writes.part_by_put_key) + len(writes.part_by_counter) < put_count:
        raise DuplicateKey(f"{arg_name} writes the same key twice")
    for part, txn in enumerate(nested_txns):
        for nested_branch in filter(None, (txn.then, txn.else_)):
            writes.add_nested(arg_name, _collect_writes(arg_name, nested_branch), part)
            _progress_reporter.get()()
    writes.check_deletes(arg_name)
    return writes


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
    for condition in map(parse_condition, txn.compare):
        if condition.end is None:
            yield RequiredPermission(permissions.READ, condition.key, is_prefix=condition.field == EMPTY)
        else:
            yield from permissions.for_range(permissions.READ, start=condition.key, end=condition.end or None)
    for step in map(parse_step, txn.then + txn.else_):
        yield from _iter_permissions(step) if isinstance(step, TxnOp) else step.required_permissions()

"""The transaction builder.

    from danube_raft import Key, when

    moved = store.txn(
        when(Key("/topics/orders/owner").has(value="broker1"), Key("/brokers/broker2").exists())
        .then(Key("/topics/orders/owner").put("broker2"), Key("/brokers/broker1/orders").delete())
        .otherwise(Key("/topics/orders/owner").get())
    )

`Key`, `Prefix` and `Counter` build conditions and steps. A step is typed by its result, and indexes the outcome:

    owner = Key("/topics/orders/owner").get()
    print(store.txn(when().then(owner))[owner])

Record fields support comparison operators, and transactions can be nested:

    nested = when(Key("/a").exists()).then(Key("/b").delete())
    when(Key("/config").mod_revision < 7, Prefix("/brokers/").version == 1).then(nested)
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from copy import deepcopy
from operator import index
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NamedTuple,
    Self,
    SupportsIndex,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from danube_raft.client.extension import ExtensionTracker
from danube_raft.client.record import PutResult, Record, UnopenedLeaseId, decode_record, lease_id
from danube_raft.client.value import Codec
from danube_raft.errors import InvalidArgument, Uncertain
from danube_raft.wire.arguments import check_bool
from danube_raft.wire.byte_key import key_bytes, prefix_end, to_key
from danube_raft.wire.codec import WireArray, as_named_tuple
from danube_raft.wire.declarations import OMITTED, Operation, RemovedResult, WireStep
from danube_raft.wire.key_operations import AllocateIdOp, DeleteOp
from danube_raft.wire.transactions import (
    EMPTY,
    EQUAL,
    EXISTS,
    STEPS,
    TXN,
    DeletePrefixStep,
    DeleteRangeStep,
    GetStep,
    PutStep,
    RangeStep,
    TxnOp,
    WireCondition,
    long_condition,
    short_condition,
)

T = TypeVar("T")

# Covariance gives steps with different results a common type, and the default allows `list[Step]`. `typing` has
# defaults only from Python 3.13, but every type checker includes `typing_extensions`.
if TYPE_CHECKING:
    import typing_extensions

    ResultT_co = typing_extensions.TypeVar("ResultT_co", covariant=True, default=Any)
else:
    ResultT_co = TypeVar("ResultT_co", covariant=True)


class UnencodedValue(NamedTuple):
    """A value that the client's codec has not encoded yet. `Key.put` does not copy a value that is wrapped in this."""

    value: Any


def _copy_value(value: Any) -> UnencodedValue:
    """Keep a value as it is now. It cannot be encoded yet, because the codec belongs to the client that runs it."""
    if type(value) is UnencodedValue:
        return value
    try:
        return UnencodedValue(_copy_deeply(value))
    except (TypeError, RecursionError) as error:
        raise InvalidArgument(f"cannot copy the value for a transaction: {error}. Convert it first") from None


def _copy_deeply(value: Any) -> Any:
    """Like `deepcopy`, which is several times slower for JSON, and rejects a memoryview."""
    if type(value) in _IMMUTABLE_TYPES:
        return value
    if type(value) is dict:
        return {name: _copy_deeply(child) for name, child in value.items()}
    if type(value) is list:
        return [_copy_deeply(child) for child in value]
    return memoryview(value.tobytes()) if type(value) is memoryview else deepcopy(value)


_IMMUTABLE_TYPES = frozenset([str, bytes, int, float, bool, type(None)])
_CONDITION_TRUTH_MESSAGE = (
    "a transaction condition has no truth value, because only the cluster evaluates it. Write when(a, b) for "
    "`a and b`, when(key.version > 5, key.version < 9) for a range, when(a).then(step).otherwise(when(b).then(step)) "
    "for `a or b`, and when(a).otherwise(step) for `not a`. Instead of `if`, test store.txn(when(a)).held, "
    "lock.check() or `a is not None`"
)
_STEP_TRUTH_MESSAGE = (
    "a transaction or step has no truth value, because only the cluster runs it. Write then(a, b) for `a and b`. "
    "Instead of `if`, test its result, such as store.txn(txn).held or store.get(name), or `step is not None`"
)
_FIELD_TRUTH_MESSAGE = (
    "a field of a transaction's key has no truth value, because only the cluster reads it. Compare it in a condition, "
    "such as when(key.version > 0), or test the record that store.get(name) returns"
)
_FORMATTING_MODULES = ("json.encoder", "pprint")
"""These test the truth of any tuple, to find out whether it is empty."""


def _reject_truth_test(message: str) -> None:
    """Raise TypeError for the tuple whose `__bool__` calls this function, unless it is only being formatted."""
    caller_frame = sys._getframe(1).f_back  # noqa: SLF001 -- documented, and `inspect` is slow to import
    if caller_frame is None or caller_frame.f_globals.get("__name__") not in _FORMATTING_MODULES:
        raise TypeError(message)


class Condition(NamedTuple):
    """A transaction condition on one field of a key, or of every key in a range.

    `Key`, `Keys` and `Prefix` create conditions. `Key.has` and `Lock.fence` return sequences of conditions, so add them
    to a `list[Condition]` with `*` or `extend`.

    Only the cluster evaluates a condition, so `and`, `or`, `not`, `if` and chained comparisons raise `TypeError`. To
    require several conditions, pass each of them to `when`.
    """

    # mypy infers the type of `[key.exists(), lock.fence]` from the items of both tuples. With any field type but `Any`,
    # it would reject that list as the arguments of `when`.
    field: Any
    key: Any
    expected: Any
    relation: Any = EQUAL
    end: Any = None
    """End of the range `[key, end)`. None means a single key, and an empty end means no upper bound."""

    def __bool__(self) -> bool:
        _reject_truth_test(_CONDITION_TRUTH_MESSAGE)
        return True

    def to_wire(self, codec: Codec) -> WireCondition:
        """Return the wire representation of the condition. For internal use."""
        expected = self.expected
        if type(expected) is UnencodedValue:
            expected = codec.encode(expected.value)
        if self.is_simple:
            return short_condition(field=self.field, key=self.key, expected=expected)
        return long_condition(field=self.field, relation=self.relation, key=self.key, end=self.end, expected=expected)

    @property
    def is_simple(self) -> bool:
        """Whether this is an equality condition on a single key, which has a shorter form on the wire."""
        return self.relation == EQUAL and self.end is None


class _Conditions(tuple[Condition, ...]):
    """The result of `Key.has` and `Lock.fence`: a tuple that rejects a truth test, as a single condition does."""

    __slots__ = ()

    def __bool__(self) -> bool:
        _reject_truth_test(_CONDITION_TRUTH_MESSAGE)
        return len(self) > 0

    def __add__(self, other: tuple[Any, ...]) -> tuple[Any, ...]:
        if isinstance(other, tuple) and all(isinstance(item, Condition) for item in other):
            return _Conditions((*self, *other))
        return tuple(self) + other


class Step(Generic[ResultT_co]):
    """One operation of a transaction. Index the `Outcome` with the step to get its result.

    `Key`, `Keys`, `Prefix` and `Counter` create steps. In annotations, `Step[int]` is a step whose result is an `int`,
    and `Step` is any step. A truth test, as in `a and b`, raises `TypeError`.
    """

    __slots__ = ("arguments", "name", "read")

    def __init__(self, name: str, arguments: WireArray, read: Callable[[WireArray, Codec], ResultT_co]) -> None:
        self.name = name
        self.arguments = arguments
        self.read = read

    def to_wire(self, codec: Codec) -> WireStep:
        """Return the wire representation of the step. For internal use.

        Trailing default arguments are omitted, which keeps requests and log entries small.
        """
        arguments = STEPS[self.name].omit_defaults(self.arguments, 0)
        return self.name, *[
            codec.encode(argument.value) if type(argument) is UnencodedValue else argument for argument in arguments
        ]

    def __bool__(self) -> bool:
        raise TypeError(_STEP_TRUTH_MESSAGE)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """Return the step itself, so that the original steps can index a copy of an outcome."""
        return self


def check_lease_choice(lease: SupportsIndex, keep_lease: bool) -> int:
    """Return the `lease` argument of a write that states `keep_lease`. Raises InvalidArgument if the two conflict."""
    check_bool("keep_lease", keep_lease)
    lease_number = lease_id(lease)
    if keep_lease and lease_number:
        raise InvalidArgument("a write takes lease or keep_lease=True, not both")
    return lease_number


def _build_step(op: Operation[Any], read: Callable[[WireArray, Codec], T]) -> Step[T]:
    return Step(op.declaration.name, tuple(op), read)


class RangeResult(NamedTuple):
    """The result of a range read in a transaction."""

    records: list[Record]
    """The matching records, in the requested order."""
    more: bool
    """Whether more records match than the limit allowed."""
    total: int | None = None
    """The number of keys in the range, if `total=True` was given."""


# Decoders of step results. They are module-level functions so that steps and outcomes can be pickled.


def _decode_removed_count(values: WireArray, _: Codec) -> int:
    return as_named_tuple(RemovedResult, values).removed_count


def _decode_first_id(values: WireArray, _: Codec) -> int:
    return AllocateIdOp.read_result(values).first_id


def _decode_get(values: WireArray, codec: Codec) -> Record | None:
    return decode_record(GetStep.read_result(values).record, codec)


def _decode_deleted_record(values: WireArray, codec: Codec) -> Record | None:
    return decode_record(DeleteOp.read_result(values).previous, codec)


def _decode_deleted_records(values: WireArray, codec: Codec) -> list[Record]:
    records = DeleteRangeStep.read_result(values).previous_records
    assert records is not None, "the step has requested the previous records"
    return [Record.of(fields, codec) for fields in records]


def _decode_range(values: WireArray, codec: Codec) -> RangeResult:
    result = RangeStep.read_result(values)
    return RangeResult([Record.of(fields, codec) for fields in result.records], result.has_more, result.total)


class Fields(TypedDict, total=False):
    """The record fields that `Key.has` can compare."""

    value: Any
    version: int
    mod_revision: int
    create_revision: int
    lease: SupportsIndex


class Field:
    """A record field of a key or range. Compare it with `==`, `!=`, `<` or `>` to build a condition.

    A missing key has no value, and its numeric fields are 0. A condition on a range must hold for every key in it.
    A client that uses JSON can compare `value` only with `==`, on a single key and outside nested transactions. Other
    comparisons of `value` use the stored bytes, and require a client with `raw=True`.
    """

    __slots__ = ("_end", "_key", "_name")

    def __init__(self, name: str, key: str | bytes, end: str | bytes | None = None) -> None:
        self._name = name
        self._key = key
        self._end = end

    def _build_condition(self, relation: str, expected: Any) -> Condition:
        operand: UnencodedValue | int
        if self._name == "value":
            operand = _copy_value(expected)
        elif isinstance(expected, UnopenedLeaseId):
            operand = lease_id(expected)  # This raises an error, instead of matching the keys without a lease.
        else:
            operand = index(expected)
        return Condition(self._name, self._key, operand, relation, self._end)

    def __eq__(self, expected: object) -> Condition:  # type: ignore[override]  # as in other query builders
        return self._build_condition("=", expected)

    def __ne__(self, expected: object) -> Condition:  # type: ignore[override]
        return self._build_condition("!=", expected)

    def __lt__(self, expected: Any) -> Condition:
        return self._build_condition("<", expected)

    def __gt__(self, expected: Any) -> Condition:
        return self._build_condition(">", expected)

    def __bool__(self) -> bool:
        raise TypeError(_FIELD_TRUTH_MESSAGE)

    __hash__ = None  # type: ignore[assignment]


class _Comparable:
    """Provides the comparable fields of a key or key range."""

    _span: tuple[str | bytes, str | bytes | None]
    """The first key and the range end. The end is None for a single key, and empty for no upper bound."""

    @property
    def value(self) -> Field:
        """The value. With JSON, only `==` on a single key is allowed. With `raw=True`, bytes are compared."""
        return Field("value", *self._span)

    @property
    def version(self) -> Field:
        """The number of writes since the key was created, for comparison with `==`, `!=`, `<` or `>`."""
        return Field("version", *self._span)

    @property
    def mod_revision(self) -> Field:
        """The revision of the last modification, for comparison with `==`, `!=`, `<` or `>`."""
        return Field("mod_revision", *self._span)

    @property
    def create_revision(self) -> Field:
        """The revision at which the key was created, for comparison with `==`, `!=`, `<` or `>`."""
        return Field("create_revision", *self._span)

    @property
    def lease(self) -> Field:
        """The lease ID (0 without a lease), for comparison with `==`, `!=`, `<` or `>`."""
        return Field("lease", *self._span)


class Key(_Comparable):
    """Builds transaction conditions and steps for the key `name`.

    In comparisons, a missing key has no value, and its numeric fields are 0.
    """

    def __init__(self, name: str | bytes) -> None:
        self.name = name
        """The key."""
        self._span = name, None

    def exists(self) -> Condition:
        """Return a condition that holds if the key exists."""
        return Condition(EXISTS, self.name, True)

    def is_absent(self) -> Condition:
        """Return a condition that holds if the key does not exist."""
        return Condition(EXISTS, self.name, False)

    def has(self, **fields: Unpack[Fields]) -> tuple[Condition, ...]:
        """Return conditions that hold if the key's record has the given field values.

        Args:
            **fields: One or more of `value`, `version`, `mod_revision`, `create_revision` and `lease`.

        Raises:
            InvalidArgument: No field or an unknown field was given.
        """
        if not fields or not fields.keys() <= Fields.__annotations__.keys():
            raise InvalidArgument(
                f"has() takes one or more of {', '.join(Fields.__annotations__)}; to test for existence, use exists()"
            )
        expected_by_field: dict[str, Any] = {**fields}
        if "value" in fields:
            expected_by_field["value"] = _copy_value(fields["value"])
        if "lease" in fields:
            expected_by_field["lease"] = lease_id(fields["lease"])
        return _Conditions([Condition(field, self.name, expected) for field, expected in expected_by_field.items()])

    def put(
        self, value: Any, *, lease: SupportsIndex = 0, prev: bool = False, keep_lease: bool | None = None
    ) -> Step[PutResult]:
        """Return a step that sets the value of the key. Its result is a `PutResult`.

        Args:
            value: The value. The step keeps a deep copy, so later edits do not affect it.
            lease: A lease or lease ID to attach the key to.
            prev: Include the previous record in the result.
            keep_lease: True keeps the key's lease or TTL, and the key must exist. False makes the key permanent.
                Without this or `lease`, a key that has a lease or TTL makes the transaction raise `InvalidArgument`.
        """
        lease = (lease_id(lease) or OMITTED) if keep_lease is None else check_lease_choice(lease, keep_lease)
        step = PutStep(
            key=self.name,
            value=cast("bytes", _copy_value(value)),
            prev=prev,
            lease=lease,
            keep_lease=keep_lease is True,
        )
        return _build_step(step, PutResult.of)

    def attach(self, lease: SupportsIndex, *, prev: bool = False) -> Step[PutResult]:
        """Return a step that attaches the key to another lease and keeps its value. The key must exist.

        Args:
            lease: A lease or lease ID. 0 detaches the key from its lease.
            prev: Include the previous record in the result.
        """
        return _build_step(
            PutStep(key=self.name, value=b"", prev=prev, lease=lease_id(lease), keep_value=True), PutResult.of
        )

    def delete(self) -> Step[int]:
        """Return a step that deletes the key. Its result is the number of deleted keys (0 or 1)."""
        return _build_step(DeleteOp(key=self.name), _decode_removed_count)

    def take(self) -> Step[Record | None]:
        """Return a step that deletes the key. Its result is the deleted record, or None."""
        return _build_step(DeleteOp(key=self.name, prev=True), _decode_deleted_record)

    def get(self) -> Step[Record | None]:
        """Return a step that reads the key, including the effects of earlier steps. Its result is a record or None."""
        return _build_step(GetStep(key=self.name), _decode_get)


class Keys(_Comparable):
    """Builds transaction conditions and steps for the keys with `start <= key < end`. An `end` of None is unbounded.

    A comparison must hold for every key in the range.
    """

    def __init__(self, start: str | bytes, end: str | bytes | None) -> None:
        self._span = (start, "" if end is None else end)
        self._start = start
        self._end = end

    def take(self) -> Step[list[Record]]:
        """Return a step that deletes all keys in the range. Its result is the list of deleted records."""
        return _build_step(DeleteRangeStep(start=self._start, end=self._end, prev=True), _decode_deleted_records)

    def delete(self) -> Step[int]:
        """Return a step that deletes all keys in the range. Its result is the number of deleted keys."""
        return _build_step(DeleteRangeStep(start=self._start, end=self._end), _decode_removed_count)

    def get(
        self,
        *,
        limit: int | None = None,
        keys_only: bool = False,
        order: Literal["key", "value", "version", "create_revision", "mod_revision"] = "key",
        descending: bool = False,
        revision: int | None = None,
        min_mod_revision: int = 0,
        max_mod_revision: int | None = None,
        min_create_revision: int = 0,
        max_create_revision: int | None = None,
        total: bool = False,
    ) -> Step[RangeResult]:
        """Return a step that reads the range, including the effects of earlier steps.

        The result of the step has `records`, `more` (whether `limit` excluded any records) and `total`. A transaction
        can visit a limited number of records (see docs/reference/limits.md). Unless the order is by key, records beyond
        `limit` also count as visited.

        Args:
            limit: Maximum number of records to return.
            keys_only: Omit the values.
            order: The sort field.
            descending: Sort in descending order.
            revision: A past revision to read at.
            min_mod_revision: Omit records with a lower `mod_revision`.
            max_mod_revision: Omit records with a higher `mod_revision`.
            min_create_revision: Omit records with a lower `create_revision`.
            max_create_revision: Omit records with a higher `create_revision`.
            total: Also count all keys in the range, regardless of `limit` and the revision filters.
        """
        prefix, start, end = self._range_bounds()
        step = RangeStep(
            prefix=prefix,
            limit=limit,
            keys_only=keys_only,
            start=start,
            end=end,
            revision=revision,
            order=order,
            descending=descending,
            min_mod_revision=min_mod_revision,
            max_mod_revision=max_mod_revision,
            min_create_revision=min_create_revision,
            max_create_revision=max_create_revision,
            total=total,
        )
        return _build_step(step, _decode_range)

    def _range_bounds(self) -> tuple[str | bytes, str | bytes | None, str | bytes | None]:
        return "", self._start, self._end


class Prefix(Keys):
    """Builds transaction conditions and steps for all keys that start with the prefix `name`.

    A comparison must hold for every key with the prefix.
    """

    def __init__(self, name: str | bytes) -> None:
        super().__init__(name, prefix_end(to_key(key_bytes(name))))
        self.name = name
        """The prefix."""

    def is_empty(self) -> Condition:
        """Return a condition that holds if no key has the prefix."""
        return Condition(EMPTY, self.name, True)

    def is_not_empty(self) -> Condition:
        """Return a condition that holds if at least one key has the prefix."""
        return Condition(EMPTY, self.name, False)

    def delete(self) -> Step[int]:
        """Return a step that deletes all keys with the prefix. Its result is the number of deleted keys."""
        return _build_step(DeletePrefixStep(prefix=self.name), _decode_removed_count)

    def _range_bounds(self) -> tuple[str | bytes, str | bytes | None, str | bytes | None]:
        return self.name, None, None


class Counter:
    """Builds transaction steps for the ID counter `name`, which `allocate_monotonic_id` also uses."""

    def __init__(self, name: str) -> None:
        self.name = name
        """Name of the counter."""

    def allocate(self, count: int = 1) -> Step[int]:
        """Return a step that allocates `count` consecutive IDs. Its result is the first ID."""
        return _build_step(AllocateIdOp(counter=self.name, count=count), _decode_first_id)


class Nested(Step["Outcome"]):
    """A nested transaction. Its conditions are evaluated against the state before any step runs."""

    __slots__ = ("txn",)

    def __init__(self, txn: Txn) -> None:
        super().__init__(TXN, (), txn.outcome)
        self.txn = txn

    def to_wire(self, codec: Codec) -> WireStep:
        return self.txn.to_wire(codec).to_step()


class _TxnFields(NamedTuple):
    conditions: tuple[Condition, ...] = ()
    """The conditions, all of which must hold for the `then` branch to run."""
    steps: tuple[Step[Any], ...] = ()
    """The steps of the `then` branch."""
    else_steps: tuple[Step[Any], ...] = ()
    """The steps of the `otherwise` branch."""


class Txn(_TxnFields):
    """An immutable transaction with conditions and two branches. Create it with `when`, and run it with `txn`.

    `then` and `otherwise` return an extension, so write `txn = txn.then(step)`. If the thread that built a
    transaction drops an extension without running it or a further extension, running that transaction raises
    `TypeError`, because steps would be lost. So does running an extension that is built afterwards, unless an earlier
    one has run. An extension that is still referenced does not count, because it may run later.

    A truth test raises `TypeError`.
    """

    _tracker: ExtensionTracker | None = None

    def __bool__(self) -> bool:
        _reject_truth_test(_STEP_TRUTH_MESSAGE)
        return True

    def __getstate__(self) -> None:
        """Count a copy or pickle as a run, because it may run in another process."""
        if self._tracker is not None:
            self._tracker.mark_used()

    def then(self, *steps: Step[Any] | Txn | Iterable[Step[Any] | Txn]) -> Txn:
        """Return a copy that also runs these steps, nested transactions or iterables of them if all conditions hold."""
        extension = Txn(self.conditions, self.steps + _as_steps("then", steps), self.else_steps)
        return _track(extension, self._tracker)

    def otherwise(self, *steps: Step[Any] | Txn | Iterable[Step[Any] | Txn]) -> Txn:
        """Return a copy that also runs these steps, nested transactions or iterables of them if a condition fails."""
        extension = Txn(self.conditions, self.steps, self.else_steps + _as_steps("otherwise", steps))
        return _track(extension, self._tracker)

    def to_wire(self, codec: Codec) -> TxnOp:
        """Return the wire operation for a run. For internal use."""
        if self._tracker is not None:
            self._tracker.start_run()
        return TxnOp(
            compare=tuple([condition.to_wire(codec) for condition in self.conditions]),
            then=tuple([step.to_wire(codec) for step in self.steps]),
            else_=tuple([step.to_wire(codec) for step in self.else_steps]),
        )

    def outcome(self, values: WireArray, codec: Codec) -> Outcome:
        """Decode the result of the wire operation. For internal use."""
        result = TxnOp.read_result(values)
        succeeded = result.succeeded
        results = result.step_results
        branch_steps = self.steps if succeeded else self.else_steps
        if results is None:
            raise Uncertain(
                f"the transaction was applied, and its conditions {'held' if succeeded else 'did not hold'}, but its "
                "results are unavailable: the first response was lost, and they were too large for the nodes to keep"
            )

        decoded_results = [
            step.read(step_result, codec) for step, step_result in zip(branch_steps, results, strict=True)
        ]
        return Outcome(succeeded, branch_steps, decoded_results)


class Outcome:
    """The result of a transaction. It is true if all conditions held.

    `outcome[step]` returns the result of a step or nested transaction, and raises `KeyError` if the step is not in the
    branch that ran. `outcome[0]` returns the result of the first step.
    """

    def __init__(self, held: bool, steps: tuple[Step[Any], ...], results: list[Any]) -> None:
        self.held = held
        """Whether all conditions held."""
        self.revision = 0
        """The revision of the store after the transaction."""
        self.results = results
        """The result of each step of the branch that ran, in order."""
        self._steps = steps

    def __bool__(self) -> bool:
        return self.held

    @overload
    def __getitem__(self, step: Step[T]) -> T: ...

    @overload
    def __getitem__(self, step: Txn) -> Outcome: ...

    @overload
    def __getitem__(self, step: int) -> Any: ...

    def __getitem__(self, step: Step[T] | Txn | int) -> T | Any:
        """Return the result of a step, given the step or its position. Raises KeyError if the step did not run."""
        if isinstance(step, int):
            return self.results[step]
        for candidate_step, result in zip(self._steps, self.results, strict=True):
            if candidate_step is step or (isinstance(candidate_step, Nested) and candidate_step.txn is step):
                return result
        name = TXN if isinstance(step, Txn) else step.name
        raise KeyError(f"the {name} step did not run: it belongs to the other branch")

    def __repr__(self) -> str:
        return f"Outcome(held={self.held}, revision={self.revision}, results={self.results})"


def when(*conditions: Condition | Iterable[Condition | Iterable[Condition]]) -> Txn:
    """Start building a transaction. Add its branches with `.then(*steps)` and `.otherwise(*steps)`.

    ```python
    owner = Key("/topics/orders/owner")
    outcome = store.txn(when(owner.is_absent()).then(owner.put("b2")).otherwise(owner.get()))
    ```

    Args:
        *conditions: Conditions, or iterables of conditions, that must all hold for the `then` branch to run. Without
            conditions, the `then` branch always runs. Separate them with commas.
    """
    return _track(Txn(tuple(_flatten("when", conditions, Condition))), None)


def _track(txn: Txn, base_tracker: ExtensionTracker | None) -> Txn:
    txn._tracker = ExtensionTracker(base_tracker)  # noqa: SLF001 -- a tuple's constructor takes only its fields
    return txn


def _as_steps(method_name: str, arguments: Iterable[Any]) -> tuple[Step[Any], ...]:
    steps = _flatten(method_name, arguments, (Step, Txn))
    return tuple([Nested(step) if isinstance(step, Txn) else step for step in steps])


def _flatten(function_name: str, arguments: Iterable[Any], item_type: type | tuple[type, ...]) -> list[Any]:
    """Return the items among the arguments and in their iterables. Raises InvalidArgument for anything else."""
    items = []
    for argument in arguments:
        if isinstance(argument, item_type):
            items.append(argument)
        elif isinstance(argument, Iterable) and not isinstance(argument, str | bytes | Condition | Txn):
            items += _flatten(function_name, argument, item_type)
        else:
            raise _build_argument_error(function_name, argument)
    return items


def _build_argument_error(function_name: str, argument: Any) -> InvalidArgument:
    if function_name != "when":
        return InvalidArgument(f"{function_name}() takes steps such as key.put(value), not {type(argument).__name__}")
    if isinstance(argument, bool):
        return InvalidArgument(
            f"when() takes conditions such as key.exists(), not {argument}. To negate a condition, use its "
            "opposite, such as key.is_absent() or !=, or put the steps in otherwise()"
        )
    return InvalidArgument(f"when() takes conditions such as key.exists(), not {type(argument).__name__}")

"""Transactions, written like a sentence:

    from danube_raft import Key, when

    moved = store.txn(
        when(Key("/topics/orders/owner").has(value="broker1"), Key("/brokers/broker2").exists())
        .then(Key("/topics/orders/owner").put("broker2"), Key("/brokers/broker1/orders").delete())
        .otherwise(Key("/topics/orders/owner").get())
    )

`Key`, `Prefix` and `Counter` make conditions and steps. A step is typed by what it returns, and the outcome is indexed with it:

    owner = Key("/topics/orders/owner").get()
    print(store.txn(when().then(owner))[owner])

What a record has can be compared, too, and a transaction can be a step of another:

    when(Key("/config").mod_revision < 7, Prefix("/brokers/").version == 1).then(when(Key("/a").exists()).then(Key("/b").delete()))
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import index
from typing import Any, Generic, NamedTuple, Self, SupportsIndex, TypedDict, TypeVar, Unpack, overload

from danube_raft.client.record import Record, Written, lease_id, record_of
from danube_raft.client.value import Codec
from danube_raft.errors import InvalidArgument, Uncertain
from danube_raft.wire.byte_key import bytes_of, key_of, prefix_end
from danube_raft.wire.transactions import EMPTY, EQUAL, EXISTS, STEPS, TXN

T = TypeVar("T")
Result = tuple[Any, ...]


class Value(NamedTuple):
    """A value that the store has yet to encode."""

    value: Any


class Condition(NamedTuple):
    """Something that must hold: a field of a key, and what is expected of it. With an `end`, of every key from `key` on and below it."""

    field: str
    key: str | bytes
    expected: Any
    relation: str = EQUAL
    end: str | bytes | None = None
    """Empty: no bound."""

    def encoded(self, codec: Codec) -> tuple[Any, ...]:
        """The condition of the wire."""
        field, key, expected, relation, end = self
        if type(expected) is Value:
            expected = codec.encode(expected.value)
        return (field, key, expected) if self.is_simple else (field, relation, key, end, expected)

    @property
    def is_simple(self) -> bool:
        """Whether it is one that nodes of 0.1.0 know."""
        return self.relation == EQUAL and self.end is None


class Step(Generic[T]):
    """One thing that a transaction does, and how to read what it returns."""

    __slots__ = ("arguments", "name", "read")

    def __init__(self, name: str, arguments: tuple[Any, ...], read: Callable[[Result, Codec], T]) -> None:
        self.name = name
        self.arguments = arguments
        self.read = read

    def encoded(self, codec: Codec) -> tuple[Any, ...]:
        """The step of the wire. Where the last arguments have their defaults, it leaves them out: nodes of 0.1.0 do not know all of them."""
        arguments = list(self.arguments)
        defaults = STEPS[self.name].defaults
        while arguments[-1] is defaults[len(arguments) - 1]:
            arguments.pop()
        return self.name, *[codec.encode(each.value) if type(each) is Value else each for each in arguments]

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """Itself: a copy of an outcome is indexed with the same steps."""
        return self


class RangeResult(NamedTuple):
    """Records of a range. `more`: there are others beyond the limit. `total`: the number of keys in the range, if it was asked for."""

    records: list[Record]
    more: bool
    total: int | None = None


# How to read what a step returns. Functions of the module, so that steps and outcomes can be pickled.


def _number(result: Result, _: Codec) -> int:
    number: int = result[0]
    return number


def _found_record(result: Result, codec: Codec) -> Record | None:
    return record_of(result[0], codec)


def _taken(result: Result, codec: Codec) -> Record | None:
    return record_of(result[1], codec)


def _all_taken(result: Result, codec: Codec) -> list[Record]:
    return [Record.of(fields, codec) for fields in result[1]]


def _found(result: Result, codec: Codec) -> RangeResult:
    return RangeResult([Record.of(fields, codec) for fields in result[0]], *result[1:3])


class Fields(TypedDict, total=False):
    """What `Key.has` compares."""

    value: Any
    version: int
    mod_revision: int
    create_revision: int
    lease: SupportsIndex


class Field:
    """A field of one key or of several, to be compared with `==`, `!=`, `<` or `>`. A key that does not exist has zeros and no value.

    Of several keys, all must be so. Values can only be compared in a store with `raw=True`, which compares their bytes.
    """

    __slots__ = ("_end", "_key", "_name")

    def __init__(self, name: str, key: str | bytes, end: str | bytes | None = None) -> None:
        self._name = name
        self._key = key
        self._end = end

    def _compared(self, relation: str, expected: Any) -> Condition:
        wanted = Value(expected) if self._name == "value" else index(expected)
        return Condition(self._name, self._key, wanted, relation, self._end)

    def __eq__(self, expected: object) -> Condition:  # type: ignore[override]  # as in every language of queries
        return self._compared("=", expected)

    def __ne__(self, expected: object) -> Condition:  # type: ignore[override]
        return self._compared("!=", expected)

    def __lt__(self, expected: Any) -> Condition:
        return self._compared("<", expected)

    def __gt__(self, expected: Any) -> Condition:
        return self._compared(">", expected)

    __hash__ = None  # type: ignore[assignment]


class _Comparable:
    """Has the fields of one key, or of all keys in a span."""

    _span: tuple[str | bytes, str | bytes | None]
    """The first key, and the end: None for one key, empty for no bound."""

    @property
    def value(self) -> Field:
        """The stored bytes."""
        return Field("value", *self._span)

    @property
    def version(self) -> Field:
        """How often the key was put since it exists."""
        return Field("version", *self._span)

    @property
    def mod_revision(self) -> Field:
        """The revision of the last change."""
        return Field("mod_revision", *self._span)

    @property
    def create_revision(self) -> Field:
        """The revision since which the key exists."""
        return Field("create_revision", *self._span)

    @property
    def lease(self) -> Field:
        """The id of the lease; 0: none."""
        return Field("lease", *self._span)


class Key(_Comparable):
    """The key `name` of the store."""

    def __init__(self, name: str | bytes) -> None:
        self.name = name
        self._span = name, None

    def exists(self) -> Condition:
        """The key exists."""
        return Condition(EXISTS, self.name, True)

    def is_absent(self) -> Condition:
        """The key does not exist."""
        return Condition(EXISTS, self.name, False)

    def has(self, **fields: Unpack[Fields]) -> tuple[Condition, ...]:
        """The record of the key has these fields: `value`, `version`, `mod_revision`, `create_revision` or `lease`."""
        if not fields or not fields.keys() <= Fields.__annotations__.keys():
            raise InvalidArgument(
                f"has() takes any of {', '.join(Fields.__annotations__)}; for the key itself there is exists()"
            )
        wanted: dict[str, Any] = {**fields}
        if "value" in fields:
            wanted["value"] = Value(fields["value"])
        if "lease" in fields:
            wanted["lease"] = lease_id(fields["lease"])
        return tuple(Condition(field, self.name, expected) for field, expected in wanted.items())

    def put(
        self, value: Any, *, lease: SupportsIndex = 0, prev: bool = False, keep_lease: bool = False
    ) -> Step[Written]:
        """Store a value. With `keep_lease`, the key stays under its lease; it must exist then."""
        return Step("put", (self.name, Value(value), prev, lease_id(lease), False, keep_lease), Written.of)

    def attach(self, lease: SupportsIndex, *, prev: bool = False) -> Step[Written]:
        """Put the key, which must exist, under another lease (0: none). It keeps its value."""
        return Step("put", (self.name, b"", prev, lease_id(lease), True, False), Written.of)

    def delete(self) -> Step[int]:
        """Delete the key. Returns the number of deleted keys: 0 or 1."""
        return Step("delete", (self.name, False), _number)

    def take(self) -> Step[Record | None]:
        """Delete the key. Returns its record."""
        return Step("delete", (self.name, True), _taken)

    def get(self) -> Step[Record | None]:
        """Read the record, as it is after the earlier steps."""
        return Step("get", (self.name,), _found_record)


class Keys(_Comparable):
    """All keys from `start` on and below `end` (None: no bound)."""

    def __init__(self, start: str | bytes, end: str | bytes | None) -> None:
        self._span = start, "" if end is None else end
        self._start, self._end = start, end

    def take(self) -> Step[list[Record]]:
        """Delete all of them. Returns their records."""
        return Step("delete_range", (self._start, self._end, True), _all_taken)

    def delete(self) -> Step[int]:
        """Delete all of them. Returns their number."""
        return Step("delete_range", (self._start, self._end, False), _number)

    def get(
        self,
        *,
        limit: int | None = None,
        keys_only: bool = False,
        order: str = "key",
        descending: bool = False,
        revision: int | None = None,
        min_mod_revision: int = 0,
        max_mod_revision: int | None = None,
        min_create_revision: int = 0,
        max_create_revision: int | None = None,
        total: bool = False,
    ) -> Step[RangeResult]:
        """Read the records, as they are after the earlier steps, or at a past `revision`.

        `order` is "key", "value", "version", "create_revision" or "mod_revision". `total` also returns the number of keys, whatever the limit
        and the revisions. A transaction visits 100,000 records at most; sorted by anything but the key, those beyond the limit count, too.
        """
        revisions = min_mod_revision, max_mod_revision, min_create_revision, max_create_revision
        prefix, start, end = self._where()
        return Step(
            "range",
            (prefix, limit, keys_only, start, end, revision, order, descending, *revisions, total),
            _found,
        )

    def _where(self) -> tuple[str | bytes, str | bytes | None, str | bytes | None]:
        return "", self._start, self._end


class Prefix(Keys):
    """All keys that begin with the prefix `name`."""

    def __init__(self, name: str | bytes) -> None:
        super().__init__(name, prefix_end(key_of(bytes_of(name))))
        self.name = name

    def is_empty(self) -> Condition:
        """There is no such key."""
        return Condition(EMPTY, self.name, True)

    def is_not_empty(self) -> Condition:
        """There is at least one."""
        return Condition(EMPTY, self.name, False)

    def delete(self) -> Step[int]:
        """Delete all of them. Returns their number."""
        return Step("delete_prefix", (self.name,), _number)

    def _where(self) -> tuple[str | bytes, str | bytes | None, str | bytes | None]:
        return self.name, None, None


class Counter:
    """A counter of `allocate_monotonic_id`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def allocate(self, count: int = 1) -> Step[int]:
        """Allocate `count` ids in a row. Returns the first."""
        return Step("allocate_id", (self.name, count), _number)


class Nested(Step["Outcome"]):
    """A transaction as a step of another. Its conditions compare the state before all steps."""

    __slots__ = ("txn",)

    def __init__(self, txn: Txn) -> None:
        super().__init__(TXN, (), txn.outcome)
        self.txn = txn

    def encoded(self, codec: Codec) -> tuple[Any, ...]:
        return TXN, *self.txn.arguments(codec)


class Txn(NamedTuple):
    """What `when` makes: conditions and two branches."""

    conditions: tuple[Condition, ...] = ()
    steps: tuple[Step[Any], ...] = ()
    others: tuple[Step[Any], ...] = ()

    def then(self, *steps: Step[Any] | Txn) -> Txn:
        """Do this if all conditions hold."""
        return self._replace(steps=self.steps + _steps(steps))

    def otherwise(self, *steps: Step[Any] | Txn) -> Txn:
        """Do this if not."""
        return self._replace(others=self.others + _steps(steps))

    def arguments(self, codec: Codec) -> tuple[Any, ...]:
        """The arguments of the wire operation."""

        return (
            tuple([each.encoded(codec) for each in self.conditions]),
            tuple([step.encoded(codec) for step in self.steps]),
            tuple([step.encoded(codec) for step in self.others]),
        )

    def outcome(self, result: Result, codec: Codec) -> Outcome:
        """Read the result of the wire operation."""
        held, results = result[:2]
        branch = self.steps if held else self.others
        if results is None:
            raise Uncertain(
                f"the transaction was applied, and its conditions {'held' if held else 'did not hold'}; but its first answer was lost, "
                "and its results were too large for the nodes to keep"
            )
        return Outcome(
            held, branch, [step.read(each, codec) for step, each in zip(branch, results, strict=True)]
        )


class Outcome:
    """What a transaction did. It is true if the conditions held."""

    def __init__(self, held: bool, steps: tuple[Step[Any], ...], results: list[Any]) -> None:
        self.held = held
        self.revision = 0
        """The revision of the store after the transaction."""
        self.results = results
        """What the steps of the branch returned, in order."""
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
        """What this step returned, or the step at this place. Raises KeyError if the step belongs to the other branch."""
        if isinstance(step, int):
            return self.results[step]
        for each, result in zip(self._steps, self.results, strict=True):
            if each is step or (isinstance(each, Nested) and each.txn is step):
                return result
        name = TXN if isinstance(step, Txn) else step.name
        raise KeyError(f"the {name} was not done: it belongs to the other branch")

    def __repr__(self) -> str:
        return f"Outcome(held={self.held}, revision={self.revision}, results={self.results})"


def when(*conditions: Condition | Sequence[Condition]) -> Txn:
    """Begin a transaction with its conditions; without any, `then` is always done."""
    flat: list[Condition] = []
    for each in conditions:
        flat += (each,) if isinstance(each, Condition) else each
    return Txn(tuple(flat))


def _steps(given: tuple[Step[Any] | Txn, ...]) -> tuple[Step[Any], ...]:
    return tuple([Nested(step) if isinstance(step, Txn) else step for step in given])

'''How operations and transaction steps are declared.

An operation is one class. Its fields are the arguments in wire order, each with its type, validator and default:

    class DeleteOp(Operation[DeleteResult], name="delete", kind=WRITE):
        """Delete a key. Result: number removed, previous record or nil."""

        key: KeyArg
        prev: BoolArg = False

        def required_permissions(self) -> RequiredPermissions:
            return permissions.write_key(self.key, reveals_value=self.prev)

Validation, routing, feature-level checks and the table in the protocol reference are derived from these classes.
Senders construct them by keyword, and handlers receive them, so mypy checks every name and type at both ends.

A few places read fields by position instead, so check them if you change the last field of an operation or a result:
`node/kv_server/handler.py` for a rejected `watch_cancel`, and `locks.py`, `long_polls.py`, `watch_heartbeats.py` and
`request_log.py` in that package. `client/record.py` unpacks records and events by position.

Modules with declarations must not postpone the evaluation of annotations, because annotations hold the validators.
'''

from collections import namedtuple
from collections.abc import Callable
from enum import IntEnum
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Final,
    Generic,
    NamedTuple,
    Self,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    dataclass_transform,
)

from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.codec import WireArray, as_named_tuple, new_tuple
from danube_raft.wire.permissions import RequiredPermissions

WRITE = "write"
READ = "read"
WATCH = "watch"
ADMIN = "admin"
INTERNAL = "internal"
"""Kinds of operations. A WRITE goes through the log. INTERNAL is a write that only a kv-server proposes."""

REQUIRED: Any = object()
"""The default of an argument that has none."""


class _Omission(IntEnum):
    OMITTED = 0


OMITTED: Final[int] = _Omission.OMITTED
"""The default of a last argument whose absence has its own meaning. No decoded value is this object, so test for it
with `is`. Requests and commands leave the argument out."""

ResultT = TypeVar("ResultT", bound=WireArray)
HandlerOwnerT = TypeVar("HandlerOwnerT")
SentT = TypeVar("SentT")
ReceivedT = TypeVar("ReceivedT")

WireStep: TypeAlias = tuple[str, *tuple[object, ...]]
"""A transaction step on the wire: its name and arguments. `transactions.parse_step` gives access to the arguments."""
Handlers: TypeAlias = dict[str, Callable[[HandlerOwnerT, Any], Any]]
"""The methods that execute operations, by operation name. `Operation.handler` fills such a table."""


class Argument(NamedTuple):
    """An argument's name, validator and default."""

    name: str
    check: arguments.Validator
    default: Any


class DeclarationOptions(TypedDict, total=False):
    """The keywords in the class statement of an operation. A subclass inherits them."""

    kind: str
    requires: RequiredPermissions
    """The required permissions, if they do not depend on the arguments. Otherwise override `required_permissions`."""
    added_arguments: int
    """The number of trailing arguments that the operation's first release lacks. Their defaults are not sent."""
    is_repeatable: bool
    """Whether the write is safe to apply twice, so that clients send it without a serial. Default: no."""
    needs_space: bool
    """Whether a node whose disk is nearly full rejects the write (`kv/quota.py`). Default: yes."""
    writes_data: bool
    """Whether the write changes keys or leases, so that the alarm `corrupt` blocks it. Default: no."""


class Declaration:
    """What nodes and clients derive from the class of an operation. `DeclarationOptions` describes the options."""

    def __init__(self, operation_type: "type[Operation[Any]]", name: str, options: DeclarationOptions) -> None:
        self.operation_type = operation_type
        self.name = name
        self.kind = options["kind"]
        self.added_arguments = options.get("added_arguments", 0)
        self.is_repeatable = options.get("is_repeatable", False)
        self.needs_space = options.get("needs_space", True)
        self.writes_data = options.get("writes_data", False)

        # A field whose name would be a Python keyword has a trailing underscore.
        self.arguments = tuple(
            [field._replace(name=field.name.rstrip("_")) for field in operation_type.declared_fields]
        )
        self.checks = [tuple(argument) for argument in self.arguments]
        """The arguments as plain tuples, which unpack several times faster when a request is validated."""
        self.defaults = tuple([argument.default for argument in self.arguments])
        self.min_arguments = self.defaults.count(REQUIRED)
        self.max_arguments = len(self.defaults)
        self.max_omitted_arguments = self.added_arguments + sum([default is OMITTED for default in self.defaults])
        """The number of trailing arguments that a command may lack."""

    @property
    def result_description(self) -> str:
        """The text after "Result:" in the docstring of the operation."""
        return " ".join((self.operation_type.__doc__ or "").split()).partition("Result: ")[2].removesuffix(".")

    def parse(self, values: WireArray) -> "Operation[Any]":
        """Build the operation from validated arguments. Omitted trailing arguments get their defaults."""
        if len(values) < self.max_arguments:
            values += self.defaults[len(values) :]
        return new_tuple(self.operation_type, values)

    def omit_defaults(self, values: WireArray, min_count: int | None = None) -> WireArray:
        """Drop trailing arguments that have their defaults. See `Operation.to_wire`.

        Values other than text are compared by identity, so that a 0 instead of False is kept and fails validation. The
        default of an added argument should therefore be None, a bool or 0, which keep their identity when decoded.
        """
        kept_argument_count = len(values)
        defaults = self.defaults
        if min_count is None:
            min_count = self.max_arguments - self.added_arguments
        while kept_argument_count > min_count:
            value = values[kept_argument_count - 1]
            default = defaults[kept_argument_count - 1]
            is_default = value is default or (type(value) is str and value == default)
            if not is_default:
                break
            kept_argument_count -= 1
        return values[:kept_argument_count]


_ITEM_NAMES = [f"item_{index}" for index in range(16)]
_AccessorTemplate = namedtuple("_AccessorTemplate", _ITEM_NAMES)  # type: ignore[misc]  # noqa: PYI024
_ITEM_ACCESSORS = [getattr(_AccessorTemplate, name) for name in _ITEM_NAMES]
"""The descriptors with which a named tuple reads its items. They are twice as fast as properties."""


def _compile_constructor_and_call(cls: Any, *args: Any, **kwargs: Any) -> Any:
    """The `__new__` of an operation until its first use. Compiling all constructors would slow down every import."""
    field_names = [field.name for field in cls.declared_fields]
    defaults = [field.default for field in cls.declared_fields if field.default is not REQUIRED]
    cls.__new__ = namedtuple(cls.__name__, field_names, defaults=defaults).__new__  # noqa: PYI024
    return cls.__new__(cls, *args, **kwargs)


@dataclass_transform()
class Operation(tuple[object, ...], Generic[ResultT]):
    """The arguments of an operation or transaction step whose result is a `ResultT`.

    An instance is a tuple with named fields. Unlike a NamedTuple, the class has options and can be inherited from, and
    mypy rejects any use of an item that was read by position. A class without a `name` only serves as a base.
    """

    declaration: ClassVar[Declaration]
    declared_fields: ClassVar[tuple[Argument, ...]] = ()
    _options: ClassVar[DeclarationOptions] = {}
    _result_type: ClassVar[type[Any]]

    def __init_subclass__(cls, name: str = "", **options: Unpack[DeclarationOptions]) -> None:
        super().__init_subclass__()
        cls._options = cls._options | options
        for base in vars(cls).get("__orig_bases__", ()):
            (cls._result_type,) = base.__args__
        cls._add_fields()
        cls.__new__ = _compile_constructor_and_call  # type: ignore[method-assign]
        if name:
            overrides_permissions = cls.required_permissions is not Operation.required_permissions
            assert overrides_permissions != ("requires" in cls._options), (
                f"{name} must declare its permissions in exactly one way"
            )
            cls.declaration = Declaration(cls, name, cls._options)

    @classmethod
    def _add_fields(cls) -> None:
        """Append the annotated fields to the inherited ones, and replace their defaults with accessors."""
        for name, annotation in cls.__annotations__.items():
            field = Argument(name, annotation.__metadata__[0], vars(cls).get(name, REQUIRED))
            setattr(cls, name, _ITEM_ACCESSORS[len(cls.declared_fields)])
            cls.declared_fields += (field,)

    def _replace(self, **changes: object) -> Self:
        """Return a copy with some fields changed. The project's mypy plugin checks their names and types."""
        values = [changes.pop(field.name, value) for field, value in zip(self.declared_fields, self, strict=True)]
        assert not changes, f"{type(self).__name__} has no field {', '.join(changes)}"
        return new_tuple(type(self), values)

    def __getnewargs__(self) -> WireArray:
        return tuple(self)

    def __repr__(self) -> str:
        formatted_fields = [f"{field.name}={value!r}" for field, value in zip(self.declared_fields, self, strict=False)]
        return f"{type(self).__name__}({', '.join(formatted_fields)})"

    def required_permissions(self) -> RequiredPermissions:
        """The permissions that the sender needs.

        They depend only on the arguments, so the node that receives a request and every replica reach the same result.
        """
        return self._options["requires"]

    def to_wire(self, min_count: int | None = None) -> WireArray:
        """The arguments to send. Trailing arguments that have their defaults are omitted, down to `min_count`.

        Without `min_count`, only the arguments that are OMITTED or that older nodes would reject are omitted.
        """
        declaration = self.declaration
        if min_count is None and not declaration.added_arguments:
            return self[:-1] if self and self[-1] is OMITTED else tuple(self)
        return declaration.omit_defaults(self, min_count)

    def to_step(self, min_count: int | None = None) -> WireStep:
        """The operation as a transaction step. See `to_wire` for `min_count`."""
        return self.declaration.name, *self.to_wire(min_count)

    if TYPE_CHECKING:

        def result_to_wire(self, result: ResultT) -> WireArray:
            """The result as a plain tuple, which a session can store. Override this to omit fields."""

    else:
        result_to_wire = tuple  # saves a Python call for every write on every replica

    @classmethod
    def read_result(cls, values: WireArray) -> ResultT:
        """Give names to the result fields of a successful reply or step."""
        result: ResultT = as_named_tuple(cls._result_type, values)
        return result

    @classmethod
    def handler(
        cls, handlers: Handlers[HandlerOwnerT]
    ) -> Callable[[Callable[[HandlerOwnerT, Self], ResultT]], Callable[[HandlerOwnerT, Self], ResultT]]:
        """Return a decorator that adds a method to `handlers`. mypy checks the method's argument and result types."""

        def register(method: Callable[[HandlerOwnerT, Self], ResultT]) -> Callable[[HandlerOwnerT, Self], ResultT]:
            assert cls.declaration.name not in handlers, f"{cls.declaration.name} has two handlers"
            handlers[cls.declaration.name] = method
            return method

        return register


OperationT = TypeVar("OperationT", bound=Operation[Any])


class AdminWrite(Operation[ResultT], kind=WRITE, requires=permissions.ADMIN_ONLY):
    """A write that only admins may send."""


class InternalWrite(Operation[ResultT], kind=INTERNAL, requires=permissions.NODE_ONLY):
    """A write that only a kv-server proposes."""


class EmptyResult(NamedTuple):
    """The result of an operation that returns nothing."""


class RemovedResult(NamedTuple):
    """The number of keys, users or access keys that were removed."""

    removed_count: int


# ---------------------------------------------------------------- argument types that several modules use


class ConvertedField(Generic[SentT, ReceivedT]):
    """For mypy: a field that is constructed from a `SentT`, and holds a `ReceivedT` once the request is validated."""

    if TYPE_CHECKING:

        def __get__(self, instance: object, owner: type) -> ReceivedT: ...
        def __set__(self, instance: object, value: SentT) -> None: ...


ConvertedKey: TypeAlias = ConvertedField[str | bytes, AnyKey]

KeyArg: TypeAlias = Annotated[ConvertedKey, arguments.check_key]
PrefixArg: TypeAlias = Annotated[ConvertedKey, arguments.check_prefix]
BoundArg: TypeAlias = Annotated[ConvertedKey, arguments.check_range_bound]
OptionalBoundArg: TypeAlias = Annotated[
    ConvertedField[str | bytes | None, AnyKey | None], arguments.optional(arguments.check_range_bound)
]
BytesArg: TypeAlias = Annotated[bytes, arguments.check_bytes]
BoolArg: TypeAlias = Annotated[bool, arguments.check_bool]
TextArg: TypeAlias = Annotated[str, arguments.check_text]
NonNegativeArg: TypeAlias = Annotated[int, arguments.check_non_negative]
PositiveArg: TypeAlias = Annotated[int, arguments.check_positive]
OptionalPositiveArg: TypeAlias = Annotated[int | None, arguments.check_optional_positive]
LeaseArg: TypeAlias = Annotated[int, arguments.check_lease_id]
LeaseOrZeroArg: TypeAlias = Annotated[int, arguments.check_lease_id_or_zero]

EMPTY_PREFIX: Final[Any] = ""
UNBOUNDED: Final[Any] = None
"""The defaults of `ConvertedField` fields, which mypy accepts only with the type Any."""

"""Result types of the client: records, events and write results. They are plain data, apart from value decoding.

A record keeps its value as bytes and decodes it only when `value` is read, so a listing of 100,000 keys decodes only
the values that the application uses. `value` is None for a stored JSON null, in a keys-only listing, and in the record
of a delete event. `raw` distinguishes a stored null from a missing value.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from operator import attrgetter, index
from typing import Any, Final, Generic, Literal, NamedTuple, SupportsIndex, TypeVar

from danube_raft.client.read_only import READ_ONLY_TYPES
from danube_raft.client.state import HOW_TO_OPEN
from danube_raft.client.value import JSON, Codec, JsonCodec
from danube_raft.errors import InvalidArgument
from danube_raft.wire import client as wire
from danube_raft.wire.byte_key import key_from_msgpack_value
from danube_raft.wire.codec import WireArray, as_named_tuple, new_tuple
from danube_raft.wire.key_operations import PutOpResult
from danube_raft.wire.lock_keys import is_ordinary_record, is_waiter
from danube_raft.wire.records import WireEvent, WireRecord

WatchT = TypeVar("WatchT")

PUT: Final = "put"
DELETE: Final = "delete"

_QUEUE_ORDER: Final = attrgetter("create_revision", "key")

RECORD_OVERHEAD_BYTES: Final = 500
"""Memory overhead of a record in addition to its key and value, measured in a mirror of 100,000 records."""


@dataclass(frozen=True, slots=True)
class Record:
    """A key with its value and metadata at some revision. Records are equal if all their stored fields are equal.

    To construct a record in a test: `Record("/topics/orders", b'{"partitions":3}', 5, 5, 1, 0, 0)`.
    """

    key: str
    """The key. It is `bytes` if it is not valid UTF-8, which the annotation omits because only etcd clients write such
    keys."""
    raw: bytes | None
    """The encoded value, or None in a keys-only result or a delete event."""
    create_revision: int
    """The revision at which the key was created."""
    mod_revision: int
    """The revision at which the key was last modified."""
    version: int
    """The number of writes to the key since it was created, starting at 1."""
    lease: int
    """ID of the lease that the key is attached to, or 0."""
    created_at_ms: int
    """Creation time of the key by the leader's wall clock, in milliseconds since the Unix epoch."""
    codec: Codec = field(default=JSON, repr=False, compare=False)
    """The codec that decodes `value`."""

    @property
    def value(self) -> Any:
        """The decoded value, or None if `raw` is None. Raises `InvalidArgument` if decoding fails.

        A JSON value is read-only at every depth: an edit raises `TypeError`, so edit the result of `decode` instead.
        A custom codec's object is returned as it is. Each access decodes `raw` again.
        """
        if self.raw is None:
            return None
        value = self.codec.decode(self.raw)
        if type(value) in READ_ONLY_TYPES and _decodes_json(self.codec):
            return READ_ONLY_TYPES[type(value)](value)
        return value

    def decode(self) -> Any:
        """Return a new copy of `value` to edit. Its JSON objects and arrays are plain dicts and lists."""
        return None if self.raw is None else self.codec.decode(self.raw)

    @property
    def memory_bytes(self) -> int:
        """Approximate memory usage of the record in bytes."""
        return RECORD_OVERHEAD_BYTES + len(self.key) + len(self.raw or b"")

    @staticmethod
    def of(fields: WireRecord, codec: Codec) -> Record:
        """Build a record from its wire representation. For internal use."""
        record: Any = _UnfrozenRecord()
        (
            key,
            record.raw,
            record.create_revision,
            record.mod_revision,
            record.version,
            record.lease,
            record.created_at_ms,
        ) = fields[:7]
        # An unpacked key sorts by its bytes among string keys.
        record.key = key if type(key) is str else key_from_msgpack_value(key)
        record.codec = codec
        record.__class__ = Record
        return record  # type: ignore[no-any-return]


class _UnfrozenRecord:
    """A record under construction. The constructor of a frozen class needs a call for each field."""

    __slots__ = Record.__slots__


@dataclass(frozen=True, slots=True)
class Event:
    """A change to one key, delivered by a watch or mirror."""

    kind: Literal["put", "delete"]
    """An expiry is a delete."""
    record: Record
    """The record after the change. For a delete, it has no value."""
    previous: Record | None = None
    """The record before the change, if the key existed. A watch includes it only with `prev=True`."""

    @property
    def key(self) -> str:
        """The key that changed."""
        return self.record.key

    @property
    def value(self) -> Any:
        """The new value, or None for a delete."""
        return self.record.value

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.record.mod_revision

    @staticmethod
    def of(fields: WireEvent, codec: Codec) -> Event:
        """Build an event from its wire representation. For internal use."""
        kind, record, previous = fields[:3]
        event: Any = _UnfrozenEvent()
        event.kind = PUT if kind == wire.PUT_EVENT else DELETE
        event.record = Record.of(record, codec)
        event.previous = None if previous is None else Record.of(previous, codec)
        event.__class__ = Event
        return event  # type: ignore[no-any-return]


class _UnfrozenEvent:
    """An event under construction, like `_UnfrozenRecord`."""

    __slots__ = Event.__slots__


def decode_record(fields: WireRecord | None, codec: Codec) -> Record | None:
    """Build a record from its wire representation, or return None for a missing record."""
    return None if fields is None else Record.of(fields, codec)


class VersionedValue(NamedTuple):
    """One entry of the result of `get_bulk`."""

    key: str
    """The key."""
    value: bytes
    """The undecoded value."""
    version: int
    """The number of writes to the key since it was created."""


class Listing(NamedTuple, Generic[WatchT]):
    """The result of `list_and_watch`."""

    records: list[Record]
    """The records as of `revision`, in key order."""
    revision: int
    """The revision of the listing."""
    watch: WatchT
    """A watch of all changes after `revision`."""


class PutResult(NamedTuple):
    """The result of a put."""

    revision: int
    """The `mod_revision` of the key after the put."""
    version: int
    """The version of the key after the put."""
    previous: Record | None
    """The previous record, if it was requested and the key existed."""
    renewed: bool = False
    """Whether `put_with_ttl` only renewed the TTL, because the value was unchanged."""

    @staticmethod
    def of(values: WireArray, codec: Codec) -> PutResult:
        """Build the result from its wire representation. For internal use."""
        result = as_named_tuple(PutOpResult, values)
        previous = None if result.previous is None else Record.of(result.previous, codec)
        return new_tuple(PutResult, (result.mod_revision, result.version, previous, False))


class SwapResult(NamedTuple):
    """The result of `compare_and_swap`. It is true if the new value was stored."""

    swapped: bool
    """Whether the new value was stored."""
    revision: int
    """The `mod_revision` of the key after the operation."""
    version: int
    """The version of the key after the operation."""
    current: Record | None
    """The current record if the comparison failed. None if it succeeded or the key does not exist."""

    def __bool__(self) -> bool:
        return self.swapped


class Revision(NamedTuple):
    """An `expected` argument for `compare_and_swap` that compares the key's `mod_revision` instead of its value."""

    number: int
    """The expected `mod_revision`."""


class AuditRecord(NamedTuple):
    """When, why and by whom a revision was written, returned by `audit`."""

    revision: int
    """The revision that this record describes."""
    time_ms: int
    """The Unix time on the leader's clock. A later revision can have an earlier time."""
    cause: Literal["request", "expiry", "revocation"]
    """`request`, or the `expiry` or `revocation` of a lease."""
    user: str | None
    """The user, and the key owner in parentheses if it differs. Empty if there is none, and None for non-admins."""
    host: str | None
    """The client's IP address, or `local` for a Unix socket. Empty if there is none, and None for non-admins."""


class RevisionsBefore(NamedTuple):
    """The result of `revisions_before`. The revisions differ only if the leader's clock went back past that time."""

    earliest: int | None
    """The last revision before the clock first reached that time, or None if it has no audit record."""
    latest: int | None
    """The last revision with an earlier time, or None if no audit record is that old."""


class LeaseInfo(NamedTuple):
    """The status of a lease, returned by `lease_time_to_live` and `lease_list`."""

    lease: int
    """The lease ID."""
    ttl_ms: int
    """The granted TTL in milliseconds."""
    left_ms: int
    """Time until the lease expires, in milliseconds."""
    keys: int
    """The number of keys attached to the lease."""


class LockInfo(NamedTuple):
    """The status of a lock or election, returned by `lock_list`."""

    name: str
    """Name of the lock or election."""
    holder: Record
    """The record of the current holder."""
    left_ms: int
    """Approximate time until the holder's lease expires, in milliseconds."""
    waiting: int
    """The number of waiters."""


class QueuePosition(NamedTuple):
    """A position in a lock's queue, returned by `try_lock`. It is true if the lock is held."""

    token: int
    """The fencing token, which is the `create_revision` of the key `NAME/LEASE`. Once the lock is acquired, the
    condition `Key("NAME/LEASE").has(create_revision=token)` holds only until it is released or lost."""
    ahead: int
    """The number of queue entries ahead of this one. 0 means that the lock is held."""

    def __bool__(self) -> bool:
        return self.ahead == 0


@dataclass(frozen=True, slots=True)
class _WaiterCodec:
    """The codec of a lock's waiter. etcd clients and the command line write text, or no value, in the same queue."""

    codec: Codec

    def encode(self, value: Any) -> bytes:
        return self.codec.encode(value)

    def decode(self, data: bytes) -> Any:
        # A custom codec may reject foreign bytes with any error, such as KeyError or EOFError.
        with suppress(Exception):
            return self.codec.decode(data)
        try:
            return data.decode() or None
        except UnicodeDecodeError:
            return data


def _decodes_json(codec: Codec) -> bool:
    return type(codec) is JsonCodec or (type(codec) is _WaiterCodec and _decodes_json(codec.codec))


def decode_lock_value(codec: Codec, data: bytes) -> Any:
    """Decode the value of a lock's key as its readers do."""
    return _WaiterCodec(codec).decode(data)


def with_waiter_codec(record: Record) -> Record:
    """Return the record with a fallback for values that its codec rejects: text, else bytes, and None if empty."""
    return replace(record, codec=_WaiterCodec(record.codec))


def sort_lock_queue(name: str, records: Sequence[Record]) -> list[Record]:
    """Select the waiters from the records under a lock's name, in queue order. The first waiter is the holder."""
    waiters = [with_waiter_codec(record) for record in records if is_waiter(name + "/", record.key, record.lease)]
    return sorted(waiters, key=_QUEUE_ORDER)


def find_lock_holder(name: str, records: Iterable[Record]) -> Record | None:
    """Return the first waiter among the records under a lock's name. Raises InvalidArgument if it is data."""
    waiters = (record for record in records if is_waiter(name + "/", record.key, record.lease))
    holder = min(waiters, key=_QUEUE_ORDER, default=None)
    if holder is None:
        return None
    check_lock_waiters(name, [holder])
    return with_waiter_codec(holder)


def check_lock_waiters(name: str, waiters: Sequence[Record]) -> None:
    """Raise InvalidArgument if a waiter is data. It cannot be skipped, because other clients wait for it."""
    for waiter in waiters:
        if is_ordinary_record(waiter.key, waiter.lease):
            raise build_ordinary_key_error(name, waiter.key)


def build_ordinary_key_error(name: str, key: str) -> InvalidArgument:
    """Return the error for a lock that is blocked by data."""
    return InvalidArgument(
        f"cannot use {name} as a lock or election: {key} is an ordinary key, which clients count as a waiter. "
        "Use a name that has no data under it, or delete that key"
    )


class UnopenedLeaseId(int):
    """The ID of a lease that is not open. It equals 0, so that an application can test or log it.

    In a request, 0 means "no lease" and would make a key permanent. `lease_id` therefore rejects this type.
    """

    __slots__ = ()


def lease_id(lease: SupportsIndex) -> int:
    """Return the ID of a lease object, or the argument itself if it is an ID.

    Raises:
        InvalidArgument: The lease is not open.
    """
    if type(lease) is int:
        return lease
    if isinstance(lease, UnopenedLeaseId):
        raise InvalidArgument(f"the ID was read from a lease that is not held yet: {HOW_TO_OPEN}")
    try:
        return index(lease)
    except TypeError:
        raise InvalidArgument(f"expected a lease or a lease ID, not {type(lease).__name__}") from None


class MetaOptions(Enum):
    """Options for `get` and `put`, as in Danube's Rust `MetadataStore` trait."""

    NONE = "none"
    """No option."""
    WITH_PREFIX = "with_prefix"
    """`get` returns all records whose keys start with the given key."""
    WITH_PREV_KEY = "with_prev_key"
    """`put` also returns the previous record. Has no effect on `get`."""


# Aliases that the API reference lists.
Place = QueuePosition
Swapped = SwapResult
Versioned = VersionedValue
Written = PutResult

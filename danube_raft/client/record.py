"""The values that a store returns: records, events, and the results of writes. They have no behaviour but decoding.

A record keeps the bytes of its value and decodes them only when `value` is read. So a listing of 100,000 keys decodes
only the values that its reader needs. `value` is None for a stored JSON null, in a listing of keys alone, and in the
record of a delete event; `raw` shows the difference.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from operator import index
from typing import Any, Final, Generic, NamedTuple, SupportsIndex, TypeVar

from danube_raft.client.value import JSON, Codec
from danube_raft.errors import InvalidArgument
from danube_raft.wire import client as wire
from danube_raft.wire.byte_key import unpacked_key

W = TypeVar("W")

PUT: Final = "put"
DELETE: Final = "delete"

RECORD_BYTES: Final = 500
"""Memory that a record takes beside its key and value, measured with 100,000 of them in a mirror."""


@dataclass(frozen=True, slots=True)
class Record:
    """A key as it is, or was, at some revision. Two records are equal when all that is stored is.

    To make one for a test: `Record("/topics/orders", b'{"partitions":3}', 5, 5, 1, 0, 0)`.
    """

    key: str
    """A key that is no valid UTF-8 is `bytes` here. Only clients of etcd write such keys, so the type leaves them out."""
    raw: bytes | None
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    created_at_ms: int
    codec: Codec = field(default=JSON, repr=False, compare=False)

    @property
    def value(self) -> Any:
        """The decoded value. Raises InvalidArgument if the bytes are not what the codec expects."""
        return None if self.raw is None else self.codec.decode(self.raw)

    @property
    def memory_bytes(self) -> int:
        """About the memory that it takes."""
        return RECORD_BYTES + len(self.key) + len(self.raw or b"")

    @staticmethod
    def of(fields: Sequence[Any], codec: Codec) -> Record:
        """From the wire."""
        key, raw, create_revision, mod_revision, version, lease, created_at_ms = fields[:7]
        if type(key) is not str:
            # Among strings, it can be sorted by its bytes.
            key = unpacked_key(key)
        return Record(key, raw, create_revision, mod_revision, version, lease, created_at_ms, codec)


@dataclass(frozen=True, slots=True)
class Event:
    """One change: `kind` is "put" or "delete". `previous` is the record before it, if the watch has `prev` and there was one."""

    kind: str
    record: Record
    previous: Record | None = None

    @property
    def key(self) -> str:
        """The key that changed."""
        return self.record.key

    @property
    def value(self) -> Any:
        """The new value; None for a delete."""
        return self.record.value

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.record.mod_revision

    @staticmethod
    def of(fields: Sequence[Any], codec: Codec) -> Event:
        """From the wire."""
        kind, record, previous = fields[:3]
        return Event(
            PUT if kind == wire.PUT_EVENT else DELETE,
            Record.of(record, codec),
            record_of(previous, codec),
        )


def record_of(fields: Sequence[Any] | None, codec: Codec) -> Record | None:
    """A record from the wire, if there is one."""
    return None if fields is None else Record.of(fields, codec)


class Versioned(NamedTuple):
    """One key from `get_bulk`. The value is bytes."""

    key: str
    value: bytes
    version: int


class Listing(NamedTuple, Generic[W]):
    """Result of `list_and_watch`: the records as of `revision`, and a watch of all later changes."""

    records: list[Record]
    revision: int
    watch: W


class Written(NamedTuple):
    """Result of a put. `renewed`: it only renewed the TTL."""

    revision: int
    version: int
    previous: Record | None
    renewed: bool = False

    @staticmethod
    def of(result: Sequence[Any], codec: Codec) -> Written:
        """From the wire."""
        revision, version, previous = result[:3]
        return Written(revision, version, record_of(previous, codec), len(result) > 3 and bool(result[3]))


class Swapped(NamedTuple):
    """Result of compare_and_swap. If `swapped` is false, `current` is the present record (None: the key does not exist)."""

    swapped: bool
    revision: int
    version: int
    current: Record | None

    def __bool__(self) -> bool:
        return self.swapped


class Revision(NamedTuple):
    """Passed to compare_and_swap: the key must have been changed last at this revision."""

    number: int


class LeaseInfo(NamedTuple):
    """A lease: the time that it was granted for, what is left of it, and the number of its keys."""

    lease: int
    ttl_ms: int
    left_ms: int
    keys: int


class LockInfo(NamedTuple):
    """A lock or election: the record of its holder, about how much time that one's lease has left, and how many others wait."""

    name: str
    holder: Record
    left_ms: int
    waiting: int


class Place(NamedTuple):
    """A place in the queue for a lock. It is true if the lock is held.

    `token` is the `create_revision` of the key `NAME/LEASE`. A transaction with `Key("NAME/LEASE").has(create_revision=token)` has an
    effect only while the lock is held.
    """

    token: int
    ahead: int

    def __bool__(self) -> bool:
        return self.ahead == 0


def queue_of(name: str, records: Sequence[Record]) -> list[Record]:
    """Of the records below the name of a lock or election: the places in its queue. The first one is that of its holder."""
    start = len(name) + 1
    places = [record for record in records if isinstance(record.key, str) and record.key[start:].isdigit()]
    return sorted(places, key=lambda record: (record.create_revision, record.key))


def lease_id(lease: SupportsIndex) -> int:
    """The id of a lease that the program holds, or of one that is given by its id."""
    try:
        return lease if type(lease) is int else index(lease)
    except TypeError:
        raise InvalidArgument(f"a lease or its id is expected, not {type(lease).__name__}") from None


class MetaOptions(Enum):
    """Options of `get` and `put`, as in the Rust danube-raft.

    WITH_PREFIX: `get` returns every record whose key begins with the given one. WITH_PREV_KEY: `put` also returns the old
    record. For a `get`, which changes nothing, it has no effect.
    """

    NONE = "none"
    WITH_PREFIX = "with_prefix"
    WITH_PREV_KEY = "with_prev_key"

"""Records: one version of a key, as the state machine holds it.

A record is a plain tuple with the fields of a record in `wire/records.py`, in that order. Inside `kv/` it is not a
NamedTuple: plain tuples are faster to create, and the garbage collector ignores them (`gc_tuning.py`).

An event is a record too. The event of a put is the new record. The event of a delete is a *tombstone*: the key, no
value, the revision of the delete as mod_revision, zeros for the rest. Values are always bytes, so a record without
a value is a tombstone.

Sizes are estimates that are computed from lengths alone, because they must be the same on every replica.
"""

from __future__ import annotations

from typing import TypeAlias

from danube_raft.wire.byte_key import AnyKey, key_size
from danube_raft.wire.records import KEY, VALUE, WireRecord

Record: TypeAlias = tuple[AnyKey, bytes | None, int, int, int, int, int]
"""(key, value, create_revision, mod_revision, version, lease, created_at_ms)"""

RECORD_OVERHEAD_BYTES = 320
"""Memory that a record uses besides its key and value: the tuple, its integers and its index entries."""
DELETE_RESERVE_BYTES_PER_KEY = 192
"""Memory that a delete allocates: a tombstone, and its entries in the events, the chains and the key index."""
MEMORY_BYTES_PER_LEASE = 512
"""Memory that a lease uses without its keys. Apply does not depend on it."""
_WIDE_KEY_OVERHEAD_BYTES = 48

WIRE_OVERHEAD_BYTES = 48
"""Upper bound of a record's encoded size besides its key and value: five integers and the headers."""


def next_version(
    old_record: Record | None, key: AnyKey, value: bytes, revision: int, lease: int, wall_ms: int
) -> Record:
    """Return the record after a write at `revision`. `old_record` is the current record, or None for a new key."""
    if old_record is None:
        return (key, value, revision, revision, 1, lease, wall_ms)
    # Reuse the old key object, so that memory holds one string per key, however often it is written.
    key, _, create_revision, _, version, _, created_at_ms = old_record
    return (key, value, create_revision, revision, version + 1, lease, created_at_ms)


def tombstone(key: AnyKey, revision: int) -> Record:
    """The event of a delete at `revision`."""
    return (key, None, 0, revision, 0, 0, 0)


def record_state_bytes(record: Record) -> int:
    """How much `record` adds to the size of the state. A key that is a string counts in characters, not in bytes."""
    value = record[VALUE]
    return RECORD_OVERHEAD_BYTES + len(record[KEY]) + (0 if value is None else len(value))


def wide_key_bytes(key: AnyKey) -> int:
    """Upper bound of the memory that a key other than ASCII uses beyond its length.

    Python stores every character of a string at the width of the widest, and keeps the UTF-8 once it has been packed.
    """
    if not isinstance(key, str):
        return _WIDE_KEY_OVERHEAD_BYTES
    character_bytes = 2 if len(key.encode("utf-16-le")) == 2 * len(key) else 4
    return _WIDE_KEY_OVERHEAD_BYTES + (character_bytes - 1) * len(key) + key_size(key)


def wire_bytes(record: WireRecord) -> int:
    """Upper bound of the size of `record` in a message."""
    key = record[KEY]
    value = record[VALUE]
    key_byte_count = len(key) if key.isascii() else key_size(key)
    return WIRE_OVERHEAD_BYTES + key_byte_count + (0 if value is None else len(value))


def without_value(record: Record) -> Record:
    """The record without its value, for a reader that requested keys only."""
    key, _, create_revision, mod_revision, version, lease, created_at_ms = record
    return (key, None, create_revision, mod_revision, version, lease, created_at_ms)

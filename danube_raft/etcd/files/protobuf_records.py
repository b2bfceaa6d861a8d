"""Records in the form of etcd's protobuf message KeyValue.

Lists, events and files join them from bytes, which is faster than filling messages, and needs no optional package. The
kv-server could encode a page without packing it, but long lists would then delay all its other clients.

A field that is zero or empty is omitted, as the protobuf library does. The store keeps a negative lease ID as its two's
complement, which is also its form as a varint.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.records import KEY, MOD_REVISION, WireRecord

CHUNK_BYTES = 32 << 10
"""A chunk ends with the message that reaches this size. Such buffers are reused by the allocator."""
WIRE_TYPE_VARINT: Final = 0
WIRE_TYPE_BYTES: Final = 2
_MAX_REMEMBERED_NUMBERS: Final = 2_048

_pack_1, _pack_2, _pack_3, _pack_4 = (Struct(f"{size}B").pack for size in (1, 2, 3, 4))


def encode_varint(number: int) -> bytes:
    """A number that is not negative, with seven bits in each byte."""
    if number < 1 << 7:
        return _pack_1(number)
    if number < 1 << 14:
        return _pack_2(number & 0x7F | 0x80, number >> 7)
    if number < 1 << 21:
        return _pack_3(number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80, number >> 14)
    if number < 1 << 28:
        return _pack_4(number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80, number >> 14 & 0x7F | 0x80, number >> 21)
    return _pack_2(number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80) + encode_varint(number >> 14)


class _FieldHeads(dict[int, bytes]):
    """A field's tag and varint, by the varint's number. Lengths, versions and leases repeat, and a lookup is faster."""

    def __init__(self, field_number: int, wire_type: int) -> None:
        self._tag = _pack_1(field_number << 3 | wire_type)

    def __missing__(self, number: int) -> bytes:
        if len(self) >= _MAX_REMEMBERED_NUMBERS:
            self.clear()
        head = self[number] = self._tag + encode_varint(number)
        return head


LENGTH_HEADS: Final = {number: _FieldHeads(number, WIRE_TYPE_BYTES) for number in range(1, 16)}
"""`LENGTH_HEADS[field_number][length]` precedes a string or a message. etcd's responses have no higher numbers."""
_KEY_HEADS: Final = LENGTH_HEADS[1]
_CREATE_REVISION_TAG: Final = _pack_1(2 << 3 | WIRE_TYPE_VARINT)
_MOD_REVISION_TAG: Final = _pack_1(3 << 3 | WIRE_TYPE_VARINT)
_VERSION_FIELDS: Final = _FieldHeads(4, WIRE_TYPE_VARINT)
_VALUE_HEADS: Final = LENGTH_HEADS[5]
_LEASE_FIELDS: Final = _FieldHeads(6, WIRE_TYPE_VARINT)


def encode_record(record: WireRecord) -> bytes:
    """The KeyValue of a record that is no tombstone."""
    key, value, create_revision, mod_revision, version, lease, _ = record
    if isinstance(key, str):
        key = key.encode()
    encoded_revision = encode_varint(mod_revision)
    return b"".join(
        (
            _KEY_HEADS[len(key)],
            key,
            _CREATE_REVISION_TAG,
            encoded_revision if create_revision == mod_revision else encode_varint(create_revision),
            _MOD_REVISION_TAG,
            encoded_revision,
            _VERSION_FIELDS[version],
            _VALUE_HEADS[len(value)] if value else b"",
            value or b"",
            _LEASE_FIELDS[lease] if lease else b"",
        )
    )


def encode_tombstone(record: WireRecord) -> bytes:
    """The KeyValue in a delete event."""
    key = key_bytes(record[KEY])
    return _KEY_HEADS[len(key)] + key + _MOD_REVISION_TAG + encode_varint(record[MOD_REVISION])


def encode_in_chunks(field_number: int, records: Iterable[WireRecord]) -> Iterator[bytes]:
    """Yield a repeated field of KeyValue messages. Each chunk is a complete message with only that field."""
    heads = LENGTH_HEADS[field_number]
    parts: list[bytes] = []
    chunk_bytes = 0
    for message in map(encode_record, records):
        size = len(message)
        parts += heads[size], message
        chunk_bytes += size
        if chunk_bytes >= CHUNK_BYTES:
            yield b"".join(parts)
            parts.clear()
            chunk_bytes = 0
    if parts:
        yield b"".join(parts)

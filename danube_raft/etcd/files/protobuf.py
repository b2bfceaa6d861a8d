"""The part of the protobuf wire format that etcd's files use: varints and length-delimited fields.

The protobuf library is an optional dependency, and recovery must work without it. Integers are unsigned here, so a
negative int64 appears as its two's complement. The store keeps lease ids in the same form.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from danube_raft.errors import Corrupt
from danube_raft.etcd.files.protobuf_records import WIRE_TYPE_BYTES, WIRE_TYPE_VARINT, encode_varint

_LOW_64_BITS: Final = 2**64 - 1
FIELD_BYTES: Final = (0, *(1 + -(-bits // 7) for bits in range(1, 65)))
"""The size of a tag and a varint, by the varint's bit length. A field that is zero is omitted."""


def decode(data: bytes, *field_defaults: int | bytes | list[bytes]) -> list[Any]:
    """Decode the fields 1, 2, … of a message. Each default gives its field's type; a list collects a repeated field.

    Raises Corrupt, also for an unknown field: its meaning would be lost.
    """
    fields: list[Any] = list(field_defaults)
    offset = 0
    size = len(data)

    try:
        while offset < size:
            tag = data[offset]
            varint = data[offset + 1]
            offset += 2
            if varint > 0x7F:
                varint, offset = _decode_long_varint(data, offset, varint)
            field_index = (tag >> 3) - 1
            field_type = type(fields[field_index])
            expected_wire_type = WIRE_TYPE_VARINT if field_type is int else WIRE_TYPE_BYTES
            if field_index < 0 or tag & 7 != expected_wire_type:
                raise Corrupt("a protobuf field has the wrong type")

            if field_type is int:
                fields[field_index] = varint
                continue
            value = data[offset : offset + varint]
            offset += varint
            if field_type is list:
                fields[field_index].append(value)
            else:
                fields[field_index] = value
    except IndexError:
        raise Corrupt("a protobuf message is truncated or has an unknown field") from None

    if offset != size:
        raise Corrupt("a protobuf message is truncated")
    return fields


def iter_fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """The number and value of each field, for messages that `decode` cannot describe. Raises Corrupt."""
    offset = 0
    while offset < len(data):
        tag, offset = decode_varint(data, offset)
        varint, offset = decode_varint(data, offset)
        if tag & 7 == WIRE_TYPE_VARINT:
            yield tag >> 3, varint
        elif tag & 7 == WIRE_TYPE_BYTES and offset + varint <= len(data):
            yield tag >> 3, data[offset : offset + varint]
            offset += varint
        else:
            raise Corrupt("a protobuf message is truncated or has a field of an unknown type")


def decode_varint(data: bytes, offset: int) -> tuple[int, int]:
    """The varint at `offset`, and the offset after it. Raises Corrupt."""
    try:
        first_byte = data[offset]
        if first_byte < 0x80:
            return first_byte, offset + 1
        return _decode_long_varint(data, offset + 1, first_byte)
    except IndexError:
        raise Corrupt("a protobuf message is truncated") from None


def _decode_long_varint(data: bytes, offset: int, first_byte: int) -> tuple[int, int]:
    number = first_byte & 0x7F
    for shift in range(7, 70, 7):
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number & _LOW_64_BITS, offset
    raise Corrupt("a protobuf varint is too long")


def encode(*fields: int | bytes | list[bytes]) -> bytes:
    """A message with the fields 1, 2, … Zero and empty fields are omitted, but the items of a list never are."""
    parts = []
    tag = 0
    for field in fields:
        tag += 8
        if not field:
            continue
        if isinstance(field, int):
            parts.append(_encode_head(tag | WIRE_TYPE_VARINT, field))
            continue
        items = field if isinstance(field, list) else (field,)
        for item in items:
            parts += _encode_head(tag | WIRE_TYPE_BYTES, len(item)), item
    return b"".join(parts)


def _encode_head(tag: int, number: int) -> bytes:
    """A tag of one byte, and the varint that follows it."""
    return bytes((tag,)) + encode_varint(number)

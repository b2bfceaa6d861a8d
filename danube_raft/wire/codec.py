"""MessagePack encoding with limits. All messages are packed and unpacked through this module.

Receivers limit the size of a message before they decode it. Arrays are decoded as immutable tuples. Decoding raises
`Malformed` unless the input is exactly one well-formed object (or, for a stream, a sequence of objects). Extension
types are rejected because no message uses them. Decoding never executes code named by a message.

Unless the decoder sets a lower limit, an array can have as many items as its message has bytes. Maps are rejected
unless the decoder allows them, because an empty map takes 64 times its encoded size in memory. This package requires
msgpack 1.2.4 or later, because earlier versions allocate as much as an array header claims.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, TypeAlias, TypeVar

import msgpack

WireArray: TypeAlias = tuple[Any, ...]
"""A MessagePack array whose items have no names yet, or no longer.

Code passes it on, or names them with `as_named_tuple`.
"""
Buffer: TypeAlias = bytes | memoryview
"""Packed data. A view saves a copy, which for the largest request costs thousands of page faults."""
NamedTupleT = TypeVar("NamedTupleT", bound=WireArray)
new_tuple = tuple.__new__
"""Builds a tuple subclass from its items, in half the time of a NamedTuple's constructor."""

FEED_CHUNK_BYTES = 1 << 20
"""`StreamDecoder` passes its input to the decoder in chunks of this size."""


class Malformed(ValueError):
    """The bytes are not a valid message. The text says why."""


_DECODE_ERRORS = (ValueError, TypeError, msgpack.UnpackException, RecursionError)


def _reject_map(_: object) -> None:
    raise Malformed("maps are not allowed here")


REJECT_MAPS_OPTIONS: dict[str, Any] = {"max_map_len": 0, "object_hook": _reject_map}
"""Decoder arguments that reject maps. The hook is needed to reject empty maps."""


def pack(value: object) -> bytes:
    """Pack a value made of tuples, lists, dicts, strings, bytes, ints, floats, bools and None."""
    # `packb` does the same with one more call.
    packed: bytes = msgpack.Packer().pack(value)
    return packed


def pack_view(value: object) -> memoryview:
    """Like `pack`, without copying the result out of the packer's buffer. For a frame that is sent at once."""
    buffering_packer = msgpack.Packer(autoreset=False)
    buffering_packer.pack(value)
    view: memoryview = buffering_packer.getbuffer()
    return view


def unpack(data: Buffer, max_items: int = -1) -> Any:
    """Unpack the single object in `data`, arrays as tuples. Raises `Malformed` for anything else, and for maps.

    `max_items`: limit of the items in one array; -1: as many as `data` has bytes.
    """
    try:
        # These are the `REJECT_MAPS_OPTIONS`. Passing them as a dict would take longer than decoding a small message.
        return msgpack.unpackb(
            data, use_list=False, max_ext_len=0, max_array_len=max_items, max_map_len=0, object_hook=_reject_map
        )
    except _DECODE_ERRORS as error:
        raise _not_one_object_error(error) from None


def unpack_with_maps(data: Buffer) -> Any:
    """Like `unpack`, for messages that may contain maps."""
    try:
        return msgpack.unpackb(data, use_list=False, max_ext_len=0)
    except _DECODE_ERRORS as error:
        raise _not_one_object_error(error) from None


def _not_one_object_error(error: Exception) -> Malformed:
    return Malformed(f"invalid MessagePack, expected exactly one object: {type(error).__name__}")


def unpack_stream(data: bytes) -> Iterator[Any]:
    """Yield the concatenated objects in `data`. Raises `Malformed` at the first invalid object."""
    unpacker = msgpack.Unpacker(use_list=False, max_ext_len=0, max_buffer_size=max(len(data), 1))
    unpacker.feed(data)
    consumed_bytes = 0
    while consumed_bytes < len(data):
        try:
            value = unpacker.unpack()
        except _DECODE_ERRORS as error:
            raise Malformed(f"invalid MessagePack after byte {consumed_bytes}: {type(error).__name__}") from None
        consumed_bytes = unpacker.tell()
        yield value


def measure_stream(data: bytes) -> Iterator[int]:
    """Yield the size in bytes of each concatenated object, once `unpack_stream` has accepted that object."""
    unpacker = msgpack.Unpacker(max_buffer_size=max(len(data), 1))
    unpacker.feed(data)
    while (offset := unpacker.tell()) < len(data):
        unpacker.skip()
        yield unpacker.tell() - offset


def packer() -> Callable[[object], bytes]:
    """Return a faster `pack` for many values in a row."""
    pack_value: Callable[[object], bytes] = msgpack.Packer().pack
    return pack_value


def array_header(size: int) -> bytes:
    """The MessagePack header of an array. Followed by `size` packed objects, it makes one array."""
    header: bytes = msgpack.Packer().pack_array_header(size)
    return header


class StreamDecoder:
    """Incrementally decodes concatenated objects from input that arrives in chunks of any size.

    An array may have at most `max_items` items, and a single value at most `max_value_bytes`. These limits bound the
    memory that a small input can make the decoder allocate. Maps are rejected.
    """

    def __init__(self, max_items: int, max_value_bytes: int) -> None:
        self._unpacker = msgpack.Unpacker(
            use_list=False,
            max_ext_len=0,
            max_array_len=max_items,
            max_buffer_size=max_value_bytes + FEED_CHUNK_BYTES,
            **REJECT_MAPS_OPTIONS,
        )
        self._fed_bytes = 0
        self.consumed_bytes = 0
        """The number of bytes consumed by the objects yielded so far."""

    def feed(self, data: Buffer) -> Iterator[Any]:
        """Add input and yield the completed objects.

        Raises `Malformed` on invalid input; the decoder is then unusable.
        """
        self._fed_bytes += len(data)
        try:
            for offset in range(0, len(data), FEED_CHUNK_BYTES):
                self._unpacker.feed(data[offset : offset + FEED_CHUNK_BYTES])
                for value in self._unpacker:
                    self.consumed_bytes = self._unpacker.tell()
                    yield value
        except _DECODE_ERRORS as error:
            raise Malformed(f"invalid MessagePack after byte {self.consumed_bytes}: {type(error).__name__}") from None

    def finish(self) -> None:
        """Raise `Malformed` if the last object is incomplete."""
        if self.consumed_bytes != self._fed_bytes:
            raise Malformed(f"the object that starts at byte {self.consumed_bytes} is truncated")


def as_named_tuple(named_tuple_type: type[NamedTupleT], values: WireArray) -> NamedTupleT:
    """Convert an array from a trusted node to a NamedTuple, without validation.

    Items that a newer node has appended are dropped. Fields with defaults may be missing.
    """
    tuple_class: Any = named_tuple_type
    field_count = len(tuple_class._fields)
    if len(values) < field_count and tuple_class._field_defaults:
        return named_tuple_type(*values)
    return new_tuple(named_tuple_type, values[:field_count])


def expect(condition: bool, message: str) -> None:
    """Raise `Malformed(message)` unless `condition` holds."""
    if not condition:
        raise Malformed(message)

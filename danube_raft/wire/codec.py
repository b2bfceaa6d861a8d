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
from typing import Any

import msgpack

PIECE_BYTES = 1 << 20
"""`Row` passes its input to the decoder in parts of this size."""


class Malformed(ValueError):
    """The bytes are not a valid message. The text says why."""


_FAILURES = (ValueError, TypeError, msgpack.UnpackException, RecursionError)


def _refuse(_: object) -> None:
    raise Malformed("maps are not allowed here")


NO_MAPS: dict[str, Any] = {"max_map_len": 0, "object_hook": _refuse}
"""Decoder arguments that reject maps. The hook is needed to reject empty maps."""


def pack(value: object) -> bytes:
    """Pack a value made of tuples, lists, dicts, strings, bytes, ints, floats, bools and None."""
    # `packb` does the same with one more call.
    packed: bytes = msgpack.Packer().pack(value)
    return packed


def unpack(data: bytes, max_items: int = -1) -> Any:
    """Unpack the single object in `data`, arrays as tuples. Raises `Malformed` for anything else, and for maps.

    `max_items`: limit of the items in one array; -1: as many as `data` has bytes.
    """
    return _unpack(data, max_array_len=max_items, **NO_MAPS)


def unpack_with_maps(data: bytes) -> Any:
    """Like `unpack`, for the few messages that contain maps."""
    return _unpack(data)


def _unpack(data: bytes, **limits: Any) -> Any:
    try:
        return msgpack.unpackb(data, use_list=False, max_ext_len=0, **limits)
    except _FAILURES as error:
        raise Malformed(f"invalid MessagePack, expected exactly one object: {type(error).__name__}") from None


def unpack_stream(data: bytes) -> Iterator[Any]:
    """Yield the concatenated objects in `data`. Raises `Malformed` at the first invalid object."""
    unpacker = msgpack.Unpacker(use_list=False, max_ext_len=0, max_buffer_size=max(len(data), 1))
    unpacker.feed(data)
    end = 0
    while end < len(data):
        try:
            value = unpacker.unpack()
        except _FAILURES as error:
            raise Malformed(f"invalid MessagePack after byte {end}: {type(error).__name__}") from None
        end = unpacker.tell()
        yield value


def packer() -> Callable[[object], bytes]:
    """Return a faster `pack` for many values in a row."""
    packed: Callable[[object], bytes] = msgpack.Packer().pack
    return packed


def array_header(size: int) -> bytes:
    """The MessagePack header of an array. Followed by `size` packed objects, it makes one array."""
    header: bytes = msgpack.Packer().pack_array_header(size)
    return header


class Row:
    """Incrementally decodes concatenated objects from input that arrives in chunks of any size.

    An array may have at most `max_items` items, and a single value at most `max_value_bytes`. These limits bound the
    memory that a small input can make the decoder allocate. Maps are rejected.
    """

    def __init__(self, max_items: int, max_value_bytes: int) -> None:
        self._unpacker = msgpack.Unpacker(
            use_list=False,
            max_ext_len=0,
            max_array_len=max_items,
            max_buffer_size=max_value_bytes + PIECE_BYTES,
            **NO_MAPS,
        )
        self._fed = 0
        self._end = 0

    @property
    def end(self) -> int:
        """The number of bytes consumed by the objects yielded so far."""
        return self._end

    def feed(self, piece: bytes) -> Iterator[Any]:
        """Add input and yield the completed objects. Raises `Malformed` on invalid input; the Row is then unusable."""
        for start in range(0, len(piece), PIECE_BYTES):
            part = piece[start : start + PIECE_BYTES]
            try:
                self._unpacker.feed(part)
            except _FAILURES as error:
                raise self._broken(error) from None
            self._fed += len(part)
            yield from self._whole()

    def finish(self) -> None:
        """Raise `Malformed` if the last object is incomplete."""
        expect(self._end == self._fed, f"the object that starts at byte {self._end} is truncated")

    def _whole(self) -> Iterator[Any]:
        while self._end < self._fed:
            try:
                value = self._unpacker.unpack()
            except msgpack.OutOfData:
                return
            except _FAILURES as error:
                raise self._broken(error) from None
            self._end = self._unpacker.tell()
            yield value

    def _broken(self, error: Exception) -> Malformed:
        return Malformed(f"invalid MessagePack after byte {self._end}: {type(error).__name__}")


def expect(condition: bool, what: str) -> None:
    """Raise `Malformed(what)` unless `condition` holds."""
    if not condition:
        raise Malformed(what)

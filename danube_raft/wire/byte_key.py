"""The representation of keys, which may be arbitrary bytes.

Nearly all keys are valid UTF-8 and are represented as strings everywhere. Other keys are `ByteKey`s: MessagePack `bin`
on the wire and on disk, and `bytes` in applications. Both kinds sort together in byte order, because strings compare by
code point, which matches the order of their UTF-8 encoding. An index can therefore hold both, at no extra cost for
string keys.

String methods do not accept a ByteKey. The functions in this module accept both kinds.
"""

from __future__ import annotations

from typing import Any, TypeAlias, TypeVar, cast

T = TypeVar("T")

UTF8_CONTINUATION_BITS_MASK = 0x3F
"""The low bits of a character whose UTF-8 ends with the highest continuation byte."""
MAX_QUOTED_BYTES = 100


class ByteKey(bytes):
    """A key that is not valid UTF-8. It can be compared with strings."""

    __slots__ = ()

    def __lt__(self, other: Any) -> bool:
        return bytes(self) < key_bytes(other)

    def __le__(self, other: Any) -> bool:
        return bytes(self) <= key_bytes(other)

    def __gt__(self, other: Any) -> bool:
        return bytes(self) > key_bytes(other)

    def __ge__(self, other: Any) -> bool:
        return bytes(self) >= key_bytes(other)


AnyKey: TypeAlias = str | ByteKey


def to_key(data: bytes) -> AnyKey:
    """Convert bytes to a key: a string if they are valid UTF-8, or else a ByteKey."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return ByteKey(data)


def to_plain_string(value: T) -> T:
    """Convert an instance of a subclass of `str` to its string value. Return anything else unchanged.

    Requests need no conversion, because MessagePack packs the string value. Text that the client formats does: for
    `class Name(str, Enum)`, `str` and f-strings return the name of the member.
    """
    if type(value) is str or not issubclass(type(value), str):
        return value
    return cast("T", str.__str__(cast("str", value)))


def key_from_msgpack_value(value: Any) -> AnyKey:
    """Convert an unpacked MessagePack value to a key. Raises TypeError unless it is a string or bytes."""
    if type(value) is str:
        return value
    if type(value) is bytes:
        return ByteKey(value)
    raise TypeError("a key must be a string or bytes")


def key_bytes(key: str | bytes) -> bytes:
    """The bytes of a key."""
    return key.encode() if isinstance(key, str) else bytes(key)


def key_size(key: str | bytes) -> int:
    """The size of a key in bytes."""
    return len(key.encode()) if isinstance(key, str) and not key.isascii() else len(key)


def has_prefix(key: str | bytes, prefixes: str | bytes | tuple[str | bytes, ...]) -> bool:
    """Whether the key begins with a prefix, or with one of several."""
    try:
        return key.startswith(prefixes)  # type: ignore[arg-type]  # text and bytes may be mixed
    except TypeError:
        candidates = prefixes if isinstance(prefixes, tuple) else (prefixes,)
        return key_bytes(key).startswith(tuple(map(key_bytes, candidates)))


def next_key(key: AnyKey) -> AnyKey:
    """The smallest key that sorts after `key`."""
    return key + "\0" if isinstance(key, str) else ByteKey(key + b"\0")


def prefix_end(prefix: AnyKey) -> AnyKey | None:
    """The smallest key that sorts after all keys with `prefix`, or None if there is no such key."""
    if isinstance(prefix, str):
        if not prefix:
            return None
        last_code_point = ord(prefix[-1])
        # Incrementing a character increments the last byte of its UTF-8, unless that byte is 0x7F or 0xBF.
        has_highest_last_byte = (
            last_code_point >= 0x7F and last_code_point & UTF8_CONTINUATION_BITS_MASK == UTF8_CONTINUATION_BITS_MASK
        )
        if not has_highest_last_byte:
            return prefix[:-1] + chr(last_code_point + 1)

    stem = key_bytes(prefix).rstrip(b"\xff")
    if not stem:
        return None
    return to_key(stem[:-1] + bytes((stem[-1] + 1,)))


def prefix_range(prefix: AnyKey) -> tuple[AnyKey, AnyKey | None]:
    """The half-open range [start, end) of the keys with `prefix`. An end of None means unbounded."""
    return prefix, prefix_end(prefix)


def leading_segments(key: str, *, include_second_segment: bool) -> str:
    """Return the first path segment of a key, or the first two if `include_second_segment`, with the trailing slash.

    A key without such a slash is returned whole.
    """
    first_end = key.find("/", 1) + 1
    if not first_end:
        return key
    if include_second_segment:
        second_end = key.find("/", first_end) + 1
        if second_end:
            return key[:second_end]
    return key[:first_end]


def quote_name(name: bytes) -> str:
    """A key or name, quoted and shortened for a message."""
    return repr(name[:MAX_QUOTED_BYTES])[1:] + ("…" if len(name) > MAX_QUOTED_BYTES else "")

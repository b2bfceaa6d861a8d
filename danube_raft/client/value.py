"""Value codecs, and equality of stored values.

The default codec writes compact JSON with sorted keys, which the command line can print and other languages can read.
It rejects NaN and infinity, because they are not valid JSON. `RAW` stores bytes unchanged. Any object with the two
methods of `Codec` is a codec.

Other clients may encode the same JSON value as different bytes, so always compare stored values with `are_equal`.
"""

from __future__ import annotations

import json
from typing import Any, Protocol

from danube_raft.errors import InvalidArgument


def _parse_number(text: str) -> float | int:
    """Parse a JSON number with a fraction or exponent. Integral values become integers."""
    value = float(text)
    return int(value) if value.is_integer() else value


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object. Raises ValueError for a duplicate name, because one of the values would be lost."""
    json_object: dict[str, Any] = {}
    for name, value in members:
        if name in json_object:
            raise ValueError(f"two keys of a dict both become the string {name!r}")
        json_object[name] = value
    return json_object


# These are not attributes of the codec, because records refer to it and they cannot be copied or pickled.
_encode_json = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode
_encode_unsorted_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode
_decode_json_prefix = json.JSONDecoder().raw_decode
_decode_json_normalizing_numbers = json.JSONDecoder(parse_float=_parse_number).decode
_decode_json_rejecting_duplicates = json.JSONDecoder(object_pairs_hook=_build_object).decode


def _decode_json(data: bytes) -> Any:
    """Like `json.loads`, whose search for surrounding whitespace takes as long as parsing a small value."""
    text = data.strip(b" \t\n\r").decode()
    value, end = _decode_json_prefix(text)
    if end < len(text):
        raise ValueError("other text follows the JSON value")
    return value


class Codec(Protocol):
    """Converts values to and from bytes. Raises `InvalidArgument` for a value that it cannot convert.

    This example stores a dataclass, including types that JSON lacks. It is frozen, so that an edit of `record.value`
    raises an error instead of being lost:

        @dataclasses.dataclass(frozen=True)
        class Job:
            due: datetime.date

        class Jobs:
            adapter = pydantic.TypeAdapter(Job)

            def encode(self, value):
                return self.adapter.dump_json(value)

            def decode(self, data):
                return self.adapter.validate_json(data)
    """

    def encode(self, value: Any) -> bytes:
        """Encode a value as the bytes to store."""

    def decode(self, data: bytes) -> Any:
        """Decode stored bytes into a value."""


class JsonCodec:
    """Encodes values as compact UTF-8 JSON with sorted keys."""

    def encode(self, value: Any) -> bytes:
        """Encode a value as JSON. Raises InvalidArgument if JSON cannot represent it."""
        try:
            try:
                text = _encode_json(value)
            except TypeError:
                # `json` sorts keys before it converts them to strings, which fails for keys such as 404 and "default".
                # Converting first in every case would change the bytes of {2: …, 10: …}, which nodes compare.
                text = _encode_json(_decode_json_rejecting_duplicates(_encode_unsorted_json(value)))
            return text.encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArgument(
                f"cannot encode the value as JSON: {error}. Convert it first, or use a custom codec: "
                "MetadataStore(…, codec=…)"
            ) from None

    def decode(self, data: bytes) -> Any:
        """Decode JSON. Raises InvalidArgument for other bytes, such as a value written with another codec."""
        try:
            return _decode_json(data)
        except (ValueError, RecursionError):
            raise InvalidArgument(f"the value {data[:40]!r} is not JSON; read it with raw=True") from None


class RawCodec:
    """Stores bytes unchanged."""

    def encode(self, value: Any) -> bytes:
        """Return the value as bytes. Raises InvalidArgument unless it is a bytes-like object."""
        if not isinstance(value, (bytes, bytearray, memoryview)):
            raise InvalidArgument(f"a raw value must be bytes, not {type(value).__name__}")
        return bytes(value)

    def decode(self, data: bytes) -> bytes:
        """Return the bytes unchanged."""
        return data


class JsonTextCodec(RawCodec):
    """Stores JSON that the caller encodes and decodes. Values are bytes, but are compared as JSON."""


JSON = JsonCodec()
JSON_TEXT = JsonTextCodec()
RAW = RawCodec()


def stores_json(codec: Codec) -> bool:
    """Whether equal values of this codec may have different bytes."""
    return isinstance(codec, JsonCodec | JsonTextCodec)


def are_equal(codec: Codec, left: bytes, right: bytes) -> bool:
    """Whether two stored values are equal.

    JSON values are equal if they decode to the same value, regardless of whitespace, member order and string escapes.
    If an object has a duplicate name, the last value wins. Numbers are compared with Python's `==`, so 1, 1.0 and 1e0
    are equal, as are 0 and -0.0. Neither true nor "1" equals 1. All other values are compared as bytes.
    """
    if left == right:
        return True
    if not stores_json(codec):
        return False
    try:
        return _canonicalize(left) == _canonicalize(right)
    except (ValueError, RecursionError):
        return False


def _canonicalize(data: bytes) -> str:
    """Return the canonical form of a JSON value. Raises ValueError for invalid JSON, including NaN."""
    return _encode_json(_decode_json_normalizing_numbers(data.decode()))

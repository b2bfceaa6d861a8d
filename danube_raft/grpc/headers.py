"""HTTP/2 header blocks (HPACK, RFC 7541).

The server advertises a dynamic table size of 0. Once a client has dropped its table, identical blocks decode to
identical headers. Clients repeat the same blocks, so nearly all of them are served from a cache. Only the deadline
varies between requests, so it is removed before the lookup and decoded separately. A client that keeps its table is
still served, at a higher CPU cost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import ClassVar, Final, NamedTuple

import hpack
from hpack.huffman_table import decode_huffman

from danube_raft.grpc.frames import Code, ConnectionFault
from danube_raft.grpc.limits import HEADER_BYTES

KNOWN_MAX = 4_096
KNOWN_BYTES = 1_024
"""Longer blocks are not cached."""
TABLE_UPDATE = 0x20
"""The high bits of the first byte of a dynamic table size update."""
NO_TABLE: Final = bytes((TABLE_UPDATE,))
"""Starts each response block. A client that has lowered its table size rejects blocks until the server confirms the
change (RFC 7541, 4.2)."""
TIMEOUT = "grpc-timeout"
_UNITS_MS: Final = {"H": 3_600_000, "M": 60_000, "S": 1_000, "m": 1, "u": 0.001, "n": 0.000_001}
_STATIC: Final = {(":status", "200"): b"\x88"}
_STATIC_NAMES: Final = {"content-type": b"\x0f\x10"}
"""Static table encodings of the headers that every response has (RFC 7541, appendix A)."""
_PSEUDO = (":method", ":path", ":scheme", ":authority")
_OF_HTTP_1 = ("connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade")


class Headers(NamedTuple):
    """The headers of a request."""

    fields: Mapping[str, str]
    is_valid: bool = True
    """Whether the headers are valid for a request."""
    timeout_ms: int | None = None
    """The client's timeout, or None if it sent none."""


def _coded(text: str) -> bytes:
    """A header name in the Huffman encoding that clients use."""
    block = hpack.Encoder().encode([(text, "")], huffman=True)
    # The first byte is the representation type, and the last byte is the empty value.
    return bytes(block[1:-1])


_TIMEOUT_NAME: Final = _coded(TIMEOUT)


class HeaderDecoder:
    """Decodes the header blocks of one connection, which must be passed in order."""

    _known: ClassVar[dict[bytes, Headers]] = {}

    def __init__(self) -> None:
        self._decoder = hpack.Decoder(HEADER_BYTES)
        self._has_table = True

    def decode(self, block: bytes) -> Headers:
        """The headers of a block. Raises ConnectionFault."""
        if self._has_table or not block or block[0] & 0xE0 == TABLE_UPDATE:
            return self._decoded(block)
        found = self._known.get(block)
        if found is not None:
            return found
        rest, timeout_ms = _without_timeout(block)
        found = self._known.get(rest)
        if found is None:
            found = self._decoded(rest)
            if len(rest) <= KNOWN_BYTES:
                if len(self._known) >= KNOWN_MAX:
                    self._known.clear()
                self._known[rest] = found
        return found if timeout_ms is None else Headers(found.fields, found.is_valid, timeout_ms)

    def _decoded(self, block: bytes) -> Headers:
        try:
            fields = [(str(name), str(value)) for name, value in self._decoder.decode(block)]
        except hpack.OversizedHeaderListError:
            raise ConnectionFault(Code.ENHANCE_YOUR_CALM, "the headers are too large") from None
        except (hpack.HPACKError, UnicodeDecodeError):
            raise ConnectionFault(Code.COMPRESSION_ERROR, "the headers cannot be decoded") from None
        self._has_table = self._decoder.header_table_size > 0
        found = dict(fields)
        return Headers(found, _are_valid(fields), timeout_of(found.get(TIMEOUT, "")))


def _without_timeout(block: bytes) -> tuple[bytes, int | None]:
    """Split a block into its other headers and its timeout in milliseconds."""
    place = block.find(_TIMEOUT_NAME)
    start = place + len(_TIMEOUT_NAME)
    # The name must follow a "literal with a new name" byte, and precede the length of a short value, which may be
    # Huffman-coded.
    if place < 1 or block[place - 1] not in (0x00, 0x10, 0x40) or start >= len(block) or block[start] & 0x7F == 0x7F:
        return block, None
    end = start + 1 + (block[start] & 0x7F)
    value = block[start + 1 : end]
    try:
        text = (decode_huffman(value) if block[start] & 0x80 else value).decode()
    except (hpack.HPACKError, UnicodeDecodeError):
        return block, None
    timeout_ms = timeout_of(text)
    return (block, None) if timeout_ms is None else (block[: place - 1] + block[end:], timeout_ms)


def timeout_of(text: str) -> int | None:
    """Convert a `grpc-timeout` value such as `5S` to milliseconds. Returns None if it is invalid."""
    number, unit = text[:-1], text[-1:]
    if unit not in _UNITS_MS or not number.isascii() or not number.isdigit() or len(number) > 8:
        return None
    return max(1, int(int(number) * _UNITS_MS[unit]))


def _are_valid(fields: Iterable[tuple[str, str]]) -> bool:
    """Whether these headers are valid for a request (RFC 9113, 8.2 and 8.3)."""
    seen: set[str] = set()
    is_regular = False
    for name, value in fields:
        if name[:1] == ":":
            if is_regular or name in seen or name not in _PSEUDO:
                return False
            seen.add(name)
        else:
            is_regular = True
            if name != name.lower() or name in _OF_HTTP_1 or (name == "te" and value != "trailers"):
                return False
    return {":method", ":scheme", ":path"} <= seen and bool(dict(fields)[":path"])


def literal(name: str, value: str) -> bytes:
    """Encode a response header without using the dynamic table. The value must be Latin-1."""
    return _STATIC.get((name, value)) or _STATIC_NAMES.get(name, b"\x00" + _text(name)) + _text(value)


def _text(text: str) -> bytes:
    data = text.encode("latin-1")
    if len(data) < 0x7F:
        return bytes((len(data),)) + data
    size, left = bytearray((0x7F,)), len(data) - 0x7F
    while left >= 0x80:
        size.append(left & 0x7F | 0x80)
        left >>= 7
    size.append(left)
    return bytes(size) + data

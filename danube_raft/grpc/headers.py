"""Header blocks of HTTP/2 (HPACK, RFC 7541).

The server asks for no dynamic table. Once a client has given its own up, equal blocks mean equal headers, and clients send the same ones again and
again. So a dictionary decodes nearly all of them. Only the deadline changes with each request: it is cut out before, and decoded by itself.
A client that keeps its table costs more time, but is served.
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
"""A longer block is not kept."""
TABLE_UPDATE = 0x20
"""The first byte of a block that changes the size of the table, without its low bits."""
NO_TABLE: Final = bytes((TABLE_UPDATE,))
"""Begins each block of an answer: a client that has lowered the size of its table refuses blocks until one confirms that (RFC 7541, 4.2)."""
TIMEOUT = "grpc-timeout"
_UNITS_MS: Final = {"H": 3_600_000, "M": 60_000, "S": 1_000, "m": 1, "u": 0.001, "n": 0.000_001}
_STATIC: Final = {(":status", "200"): b"\x88"}
_STATIC_NAMES: Final = {"content-type": b"\x0f\x10"}
"""The codes of what every answer has, from the static table (RFC 7541, appendix A)."""
_PSEUDO = (":method", ":path", ":scheme", ":authority")
_OF_HTTP_1 = ("connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade")


class Headers(NamedTuple):
    """The headers of a request."""

    fields: Mapping[str, str]
    is_valid: bool = True
    """Whether a request may have them."""
    timeout_ms: int | None = None
    """How long the client waits for the answer; None: it does not say."""


def _coded(text: str) -> bytes:
    """A name as clients write it in a block: with the Huffman code."""
    block = hpack.Encoder().encode([(text, "")], huffman=True)
    # Byte 0 says what follows; the last one is the empty value.
    return bytes(block[1:-1])


_TIMEOUT_NAME: Final = _coded(TIMEOUT)


class HeaderDecoder:
    """Decodes the blocks of one connection, in their order."""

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
    """The block without the deadline, and the deadline."""
    place = block.find(_TIMEOUT_NAME)
    start = place + len(_TIMEOUT_NAME)
    # Before the name is a byte that says "a literal with a new name", after it the size of a short value with the Huffman code or without.
    if (
        place < 1
        or block[place - 1] not in (0x00, 0x10, 0x40)
        or start >= len(block)
        or block[start] & 0x7F == 0x7F
    ):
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
    """The ms of a deadline such as `5S`; None if it is none."""
    number, unit = text[:-1], text[-1:]
    if unit not in _UNITS_MS or not number.isascii() or not number.isdigit() or len(number) > 8:
        return None
    return max(1, int(int(number) * _UNITS_MS[unit]))


def _are_valid(fields: Iterable[tuple[str, str]]) -> bool:
    """Whether a request may have these headers (RFC 9113, 8.2 and 8.3)."""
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
    """One header of an answer, which needs no dynamic table. The value must be Latin-1."""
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

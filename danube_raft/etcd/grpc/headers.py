"""HTTP/2 header blocks (HPACK, RFC 7541).

The server advertises a dynamic table size of 0. Once a client has dropped its table, identical blocks decode to
identical headers. Clients repeat the same blocks, so nearly all of them are served from a cache. Only the deadline
varies between requests, so a new block is looked up again without it, and the deadline is decoded separately. A client
that keeps its table is still served, at a higher CPU cost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import ClassVar, Final, NamedTuple

import hpack
from hpack.hpack import encode_integer
from hpack.huffman_table import decode_huffman

from danube_raft.etcd.grpc.frames import ConnectionFault, ErrorCode
from danube_raft.etcd.grpc.limits import MAX_HEADER_BYTES

MAX_CACHE_BLOCKS = 8_192
MAX_CACHED_TIMEOUTS: Final = 8_192
MAX_CACHED_BLOCK_BYTES = 1_024
"""Longer blocks are not cached."""
TABLE_SIZE_UPDATE_PREFIX = 0x20
"""The high bits of the first byte of a dynamic table size update."""
ZERO_TABLE_SIZE_UPDATE: Final = bytes((TABLE_SIZE_UPDATE_PREFIX,))
"""Starts each response block. A client that has lowered its table size rejects blocks until the server confirms the
change (RFC 7541, 4.2)."""
TIMEOUT_HEADER = "grpc-timeout"
_MS_PER_TIMEOUT_UNIT: Final = {"H": 3_600_000, "M": 60_000, "S": 1_000, "m": 1, "u": 0.001, "n": 0.000_001}
_HPACK_STATIC_FIELD_CODES: Final = {(":status", "200"): b"\x88"}
_HPACK_STATIC_NAME_CODES: Final = {"content-type": b"\x0f\x10"}
"""Static table encodings of the headers that every response has (RFC 7541, appendix A)."""
_PSEUDO_HEADERS = (":method", ":path", ":scheme", ":authority")
_HTTP1_ONLY_HEADERS = ("connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade")


class Headers(NamedTuple):
    """The headers of a request."""

    fields: Mapping[str, str]
    is_valid: bool = True
    """Whether the headers are valid for a request."""
    timeout_ms: int | None = None
    """The client's timeout, or None if it sent none."""


def _huffman_encode_name(text: str) -> bytes:
    """A header name in the Huffman encoding that clients use."""
    block = hpack.Encoder().encode([(text, "")], huffman=True)
    # The first byte is the representation type, and the last byte is the empty value.
    return bytes(block[1:-1])


_ENCODED_TIMEOUT_HEADER: Final = _huffman_encode_name(TIMEOUT_HEADER)


class HeaderDecoder:
    """Decodes the header blocks of one connection, which must be passed in order."""

    cache: ClassVar[dict[bytes, Headers]] = {}
    """By block. It is valid for the connections without a dynamic table."""

    def __init__(self) -> None:
        self._decoder = hpack.Decoder(MAX_HEADER_BYTES)
        self.has_dynamic_table = True

    def decode(self, block: bytes) -> Headers:
        """The headers of a block. Raises ConnectionFault."""
        if self.has_dynamic_table and block.startswith(ZERO_TABLE_SIZE_UPDATE):
            # The client drops its table with its first request, so the cache can serve the rest of that block.
            self._decode_uncached(ZERO_TABLE_SIZE_UPDATE)
            block = block[1:]
        if self.has_dynamic_table or not block or block[0] & 0xE0 == TABLE_SIZE_UPDATE_PREFIX:
            return self._decode_uncached(block)
        if (headers := self.cache.get(block) or self.find_by_other_timeout(block)) is not None:
            return headers

        block_without_timeout, timeout_ms = _extract_timeout_header(block)
        headers = self._decode_uncached(block_without_timeout)
        self._add_to_cache(block_without_timeout, headers)
        if timeout_ms is None:
            return headers
        return Headers(headers.fields, headers.is_valid, timeout_ms)

    def find_by_other_timeout(self, block: bytes) -> Headers | None:
        """The headers of a block that is not in `cache`, if a block that differs only in its timeout was decoded."""
        block_without_timeout, timeout_ms = _extract_timeout_header(block)
        headers = self.cache.get(block_without_timeout)
        if headers is None:
            return None
        headers = Headers(headers.fields, headers.is_valid, timeout_ms)
        if len(self.cache) < MAX_CACHE_BLOCKS // 2:
            # Variants must leave room for the blocks that cost a hundred times as much to decode.
            self._add_to_cache(block, headers)
        return headers

    def _add_to_cache(self, block: bytes, headers: Headers) -> None:
        if len(block) <= MAX_CACHED_BLOCK_BYTES:
            if len(self.cache) >= MAX_CACHE_BLOCKS:
                self.cache.clear()
            self.cache[block] = headers

    def _decode_uncached(self, block: bytes) -> Headers:
        try:
            fields = [(str(name), str(value)) for name, value in self._decoder.decode(block)]
        except hpack.OversizedHeaderListError:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "the headers are too large") from None
        except (hpack.HPACKError, UnicodeDecodeError):
            raise ConnectionFault(ErrorCode.COMPRESSION_ERROR, "the headers cannot be decoded") from None

        self.has_dynamic_table = self._decoder.header_table_size > 0
        values_by_name = dict(fields)
        return Headers(values_by_name, _is_valid_request(fields), parse_timeout(values_by_name.get(TIMEOUT_HEADER, "")))


def _extract_timeout_header(block: bytes) -> tuple[bytes, int | None]:
    """Split a block into its other headers and its timeout in milliseconds."""
    name_offset = block.find(_ENCODED_TIMEOUT_HEADER)
    length_offset = name_offset + len(_ENCODED_TIMEOUT_HEADER)
    # The name must follow a "literal with a new name" byte, and precede the length of a short value, which may be
    # Huffman-coded.
    if (
        name_offset < 1
        or block[name_offset - 1] not in (0x00, 0x10, 0x40)
        or length_offset >= len(block)
        or block[length_offset] & 0x7F == 0x7F
    ):
        return block, None

    end_offset = length_offset + 1 + (block[length_offset] & 0x7F)
    timeout_ms = _decode_timeout(block[length_offset:end_offset])
    if timeout_ms is None:
        return block, None
    return block[: name_offset - 1] + block[end_offset:], timeout_ms


@lru_cache(MAX_CACHED_TIMEOUTS)
def _decode_timeout(literal: bytes) -> int | None:
    """Convert a timeout with its length prefix to milliseconds. Returns None if it is invalid."""
    value = literal[1:]
    try:
        text = (decode_huffman(value) if literal[0] & 0x80 else value).decode()
    except (hpack.HPACKError, UnicodeDecodeError):
        return None
    return parse_timeout(text)


def parse_timeout(text: str) -> int | None:
    """Convert a `grpc-timeout` value such as `5S` to milliseconds. Returns None if it is invalid."""
    digits = text[:-1]
    unit = text[-1:]
    if unit not in _MS_PER_TIMEOUT_UNIT or not digits.isascii() or not digits.isdigit() or len(digits) > 8:
        return None
    return max(1, int(int(digits) * _MS_PER_TIMEOUT_UNIT[unit]))


def _is_valid_request(fields: Iterable[tuple[str, str]]) -> bool:
    """Whether these headers are valid for a request (RFC 9113, 8.2 and 8.3)."""
    seen_pseudo_headers: set[str] = set()
    has_regular_header = False
    for name, value in fields:
        if name[:1] == ":":
            if has_regular_header or name in seen_pseudo_headers or name not in _PSEUDO_HEADERS:
                return False
            seen_pseudo_headers.add(name)
        else:
            has_regular_header = True
            if name != name.lower() or name in _HTTP1_ONLY_HEADERS or (name == "te" and value != "trailers"):
                return False
    return {":method", ":scheme", ":path"} <= seen_pseudo_headers and bool(dict(fields)[":path"])


def encode_header(name: str, value: str) -> bytes:
    """Encode a response header without using the dynamic table. The value must be Latin-1."""
    if field_code := _HPACK_STATIC_FIELD_CODES.get((name, value)):
        return field_code
    name_code = _HPACK_STATIC_NAME_CODES.get(name, b"\x00" + _encode_string(name))
    return name_code + _encode_string(value)


def _encode_string(text: str) -> bytes:
    data = text.encode("latin-1")
    return bytes(encode_integer(len(data), prefix_bits=7)) + data

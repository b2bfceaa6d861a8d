"""A gRPC call: length-prefixed messages on an exchange, followed by a status (gRPC over HTTP/2)."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from itertools import chain
from typing import Any, Final, Protocol
from urllib.parse import quote

from danube_raft.etcd.grpc.exchange import Exchange, ignore
from danube_raft.etcd.grpc.limits import MAX_FRAME_BYTES, MESSAGE_START_BYTES
from danube_raft.etcd.grpc.streams import Stream, encode_header_block

_MESSAGE_PREFIX_STRUCT: Final = struct.Struct(">BI")
"""Whether the message is compressed, and its size."""
_MESSAGE_PREFIX_BYTES: Final = _MESSAGE_PREFIX_STRUCT.size
_RESPONSE_HEADERS: Final = {"content-type": "application/grpc"}
_ENCODED_RESPONSE_HEADERS: Final = encode_header_block({":status": "200", **_RESPONSE_HEADERS})
_OK_TRAILERS: Final = {"grpc-status": "0"}
_ENCODED_OK_TRAILERS: Final = encode_header_block(_OK_TRAILERS)
_GZIP_WBITS: Final = 16 + zlib.MAX_WBITS
"""Selects the gzip format in zlib."""
_PERCENT_ENCODING_SAFE_CHARS: Final = " !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~"
"""The characters that are not percent-encoded in a status message."""

TOO_MANY_REQUESTS: Final = "etcdserver: too many requests"
"""Rejects a call that may succeed later. Go's `errors.Is` compares the whole text, so nothing may be added to it."""


class Status(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class _DecompressionError(Exception):
    """A compressed message cannot be decompressed. The call fails with this status."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


def describe_oversized_message(size_bytes: int, max_bytes: int) -> str:
    """grpc-go's text for a message above the limit."""
    return f"grpc: received message larger than max ({size_bytes} vs. {max_bytes})"


def _build_trailers(status: Status, text: str) -> dict[str, str]:
    message_trailer = {"grpc-message": quote(text, safe=_PERCENT_ENCODING_SAFE_CHARS)} if text else {}
    return {"grpc-status": str(int(status)), **message_trailer}


def encode_error(status: Status, text: str) -> bytes:
    """The only header block of a call that fails before it has sent anything."""
    return encode_header_block({":status": "200", **_RESPONSE_HEADERS, **_build_trailers(status, text)})


def _decompress(data: bytes, encoding: str, max_bytes: int) -> bytes:
    """Decompress a message, but never to more than `max_bytes`. Raises _DecompressionError."""
    if encoding == "identity":
        raise _DecompressionError(Status.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    if encoding != "gzip":
        error_message = f'grpc: Decompressor is not installed for grpc-encoding "{encoding[:64]}"; use gzip'
        raise _DecompressionError(Status.UNIMPLEMENTED, error_message)

    decompressor = zlib.decompressobj(_GZIP_WBITS)
    try:
        message = decompressor.decompress(data, max_bytes + 1)
    except zlib.error as error:
        raise _DecompressionError(Status.INTERNAL, f"grpc: failed to decompress the message: {error}") from None

    if len(message) > max_bytes:
        error_message = f"grpc: received message after decompression larger than max {max_bytes}"
        raise _DecompressionError(Status.RESOURCE_EXHAUSTED, error_message)
    if not decompressor.eof or decompressor.unused_data:
        raise _DecompressionError(Status.INTERNAL, "grpc: failed to decompress the message: it is not one gzip member")
    return message


class LargeMessage(Protocol):
    """A message that is serialized in parts."""

    @property
    def size_bytes(self) -> int:
        """The total size of the parts."""

    def take_parts(self) -> Iterator[bytes]:
        """Yield the parts, once."""


class Rpc(Protocol):
    """A call over gRPC or JSON. `on_message` receives each request message, and `on_end` is called after the last."""

    exchange: Exchange
    on_message: Callable[[Any], None]
    on_end: Callable[[], None]

    def open(self) -> None:
        """Send the response headers, which some clients wait for."""

    def send_batch(self, messages: Sequence[bytes]) -> None:
        """Send several small messages of a response stream, at a lower cost than with `send`."""

    def send(self, message: bytes) -> None:
        """Send one message of a response stream."""

    def finish(self, message: bytes | None = None, status: Status = Status.OK, text: str = "") -> None:
        """Complete the call with a status, optionally after a final message."""

    def finish_with_parts(self, message: LargeMessage, on_progress: Callable[[int], None]) -> None:
        """Complete the call with a large message. See `Exchange.finish_with_parts`."""


class GrpcCall:
    """A call that uses gRPC's message framing."""

    __slots__ = ("__weakref__", "_buffer", "_decode", "_is_open", "_needed_bytes", "exchange", "on_end", "on_message")

    def __init__(self, exchange: Exchange, decode: Callable[[bytes], Any]) -> None:
        """`decode` parses the bytes of a message for `on_message`, and raises ValueError if they are malformed."""
        self.exchange = exchange
        self.on_message: Callable[[Any], None] = ignore
        self.on_end: Callable[[], None] = ignore
        self._buffer: bytes | bytearray = b""
        """An incomplete message. It grows in place, because a copy for each frame would take quadratic time."""
        self._needed_bytes = 0
        """The size that `_buffer` must reach before it is parsed again."""
        self._decode = decode
        self._is_open = False
        exchange.on_data = self._receive
        exchange.on_end = self._on_request_end

    def _receive(self, data: bytes | memoryview) -> None:
        exchange = self.exchange
        was_buffering = bool(self._buffer)
        if was_buffering:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes:
                self._enforce_buffer_limit()
                return
            data = memoryview(self._buffer)
            self._buffer = b""
            self._needed_bytes = 0

        offset = 0
        total_bytes = len(data)
        while offset + _MESSAGE_PREFIX_BYTES <= total_bytes and not (exchange.is_finished or exchange.is_working):
            payload_offset = offset + _MESSAGE_PREFIX_BYTES
            is_compressed, payload_bytes = _MESSAGE_PREFIX_STRUCT.unpack_from(data, offset)
            if payload_bytes > exchange.max_message_bytes:
                error_message = describe_oversized_message(payload_bytes, exchange.max_message_bytes)
                self.finish(status=Status.RESOURCE_EXHAUSTED, text=error_message)
                return

            if payload_offset + payload_bytes > total_bytes:
                self._needed_bytes = _MESSAGE_PREFIX_BYTES + payload_bytes
                if self._needed_bytes > MESSAGE_START_BYTES:
                    exchange.message_bytes = payload_bytes
                    exchange.on_long_message(exchange.max_message_bytes if is_compressed else payload_bytes)
                break

            offset = payload_offset + payload_bytes
            try:
                payload = bytes(data[payload_offset:offset])
                if is_compressed:
                    encoding = exchange.headers.fields.get("grpc-encoding") or "identity"
                    payload = _decompress(payload, encoding, exchange.max_message_bytes)
                exchange.message_bytes = len(payload)
                message = self._decode(payload)
            except _DecompressionError as error:
                self.finish(status=error.status, text=str(error))
                return
            except ValueError:
                self.finish(status=Status.INTERNAL, text="grpc: error unmarshalling request")
                return
            self.on_message(message)

        if offset == total_bytes and not was_buffering:
            return
        if exchange.is_finished or exchange.is_working:
            self._buffer = b""
        else:
            self._buffer = bytearray(data[offset:])
        self._enforce_buffer_limit()

    def _enforce_buffer_limit(self) -> None:
        is_within_limit = self.exchange.set_partial_bytes(len(self._buffer))
        if not is_within_limit and self._buffer:
            self.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)

    def _on_request_end(self) -> None:
        if self._buffer and not self.exchange.is_finished:
            self.finish(status=Status.INTERNAL, text="grpc: the last request message is truncated")
        self.on_end()

    def open(self) -> None:
        self._is_open = True
        self.exchange.send_headers(200, _RESPONSE_HEADERS)

    def send_batch(self, messages: Sequence[bytes]) -> None:
        if not self._is_open:
            self.open()
        data = b"".join([_MESSAGE_PREFIX_STRUCT.pack(0, len(message)) + message for message in messages])
        # Over the connection's limit, a write of more than one frame would reset the stream.
        for offset in range(0, len(data), MAX_FRAME_BYTES):
            self.exchange.write(data[offset : offset + MAX_FRAME_BYTES])

    def send(self, message: bytes) -> None:
        if not self._is_open:
            self.open()
        self.exchange.write(_MESSAGE_PREFIX_STRUCT.pack(0, len(message)) + message)

    def send_shared(self, head: bytes, tail: bytes) -> None:
        """Send the message `head + tail` after `open`, without copying a large `tail` that other calls send too."""
        exchange = self.exchange
        # The message counts as sent only with its tail.
        on_sent = exchange.on_sent
        exchange.on_sent = ignore
        exchange.write(_MESSAGE_PREFIX_STRUCT.pack(0, len(head) + len(tail)) + head)
        exchange.on_sent = on_sent
        exchange.write(tail)

    def finish_with_parts(self, message: LargeMessage, on_progress: Callable[[int], None]) -> None:
        self.on_message = ignore
        self.on_end = ignore
        self.open()
        prefix = _MESSAGE_PREFIX_STRUCT.pack(0, message.size_bytes)
        self.exchange.finish_with_parts(chain((prefix,), message.take_parts()), on_progress, _OK_TRAILERS)

    def finish(self, message: bytes | None = None, status: Status = Status.OK, text: str = "") -> None:
        exchange = self.exchange
        self._buffer = b""
        self.on_message = ignore
        self.on_end = ignore
        if message is not None and isinstance(exchange, Stream):
            exchange.send_response(
                _ENCODED_RESPONSE_HEADERS, _MESSAGE_PREFIX_STRUCT.pack(0, len(message)) + message, _ENCODED_OK_TRAILERS
            )
            return

        if message is not None:
            self.send(message)
        # A gRPC client retries a failed call only if no headers came before the status.
        exchange.finish_trailers_only(_RESPONSE_HEADERS, _build_trailers(status, text))

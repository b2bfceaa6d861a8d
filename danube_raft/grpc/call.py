"""A gRPC call: length-prefixed messages on an exchange, followed by a status (gRPC over HTTP/2)."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, Protocol
from urllib.parse import quote

from danube_raft.grpc.exchange import Exchange, ignore
from danube_raft.grpc.limits import MESSAGE_BYTES
from danube_raft.grpc.streams import Stream, block_of

_HEAD: Final = struct.Struct(">BI")
"""Whether the message is compressed, and its size."""
_HEAD_BYTES: Final = _HEAD.size
_FIELDS: Final = {"content-type": "application/grpc"}
_OPENING: Final = block_of({":status": "200", **_FIELDS})
_CLOSING: Final = block_of({"grpc-status": "0"})
_GZIP: Final = 16 + zlib.MAX_WBITS
"""Selects the gzip format in zlib."""
_READABLE: Final = " !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~"
"""The characters that are not percent-encoded in a status message."""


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


class _Undecodable(Exception):
    """A compressed message cannot be decompressed. The call fails with this status."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


def _decompressed(data: bytes, encoding: str) -> bytes:
    """Decompress a message, but never to more than `MESSAGE_BYTES`. Raises _Undecodable."""
    if encoding == "identity":
        raise _Undecodable(Status.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    if encoding != "gzip":
        text = f'grpc: Decompressor is not installed for grpc-encoding "{encoding[:64]}"; use gzip'
        raise _Undecodable(Status.UNIMPLEMENTED, text)
    decompressor = zlib.decompressobj(_GZIP)
    try:
        message = decompressor.decompress(data, MESSAGE_BYTES + 1)
    except zlib.error as error:
        raise _Undecodable(Status.INTERNAL, f"grpc: failed to decompress the message: {error}") from None
    if len(message) > MESSAGE_BYTES:
        text = f"grpc: received message after decompression larger than max {MESSAGE_BYTES}"
        raise _Undecodable(Status.RESOURCE_EXHAUSTED, text)
    if not decompressor.eof or decompressor.unused_data:
        raise _Undecodable(Status.INTERNAL, "grpc: failed to decompress the message: it is not one gzip member")
    return message


class Rpc(Protocol):
    """A call over gRPC or JSON. `on_message` receives each request message, and `on_end` is called after the last."""

    exchange: Exchange
    on_message: Callable[[Any], None]
    on_end: Callable[[], None]

    def open(self) -> None:
        """Send the response headers, which some clients wait for."""

    def send(self, message: bytes) -> None:
        """Send one message of a response stream."""

    def finish(self, message: bytes | None = None, status: Status = Status.OK, text: str = "") -> None:
        """Complete the call with a status, optionally after a final message."""


class GrpcCall:
    """A call that uses gRPC's message framing."""

    __slots__ = ("_data", "_decode", "_is_open", "exchange", "on_end", "on_message")

    def __init__(self, exchange: Exchange, decode: Callable[[bytes], Any]) -> None:
        """`decode` parses the bytes of a message for `on_message`, and raises ValueError if they are malformed."""
        self.exchange = exchange
        self.on_message: Callable[[Any], None] = ignore
        self.on_end: Callable[[], None] = ignore
        self._data = b""
        self._decode = decode
        self._is_open = False
        exchange.on_data = self._receive
        exchange.on_end = self._end

    def _receive(self, data: bytes) -> None:
        exchange = self.exchange
        data = self._data + data if self._data else data
        place, total = 0, len(data)
        while (start := place + _HEAD_BYTES) <= total and not (exchange.is_over or exchange.is_working):
            is_compressed, size = _HEAD.unpack_from(data, place)
            if size > MESSAGE_BYTES:
                text = f"grpc: received message larger than max ({size} vs. {MESSAGE_BYTES})"
                self.finish(status=Status.RESOURCE_EXHAUSTED, text=text)
                return
            if start + size > total:
                break
            place = start + size
            try:
                packed = data[start:place]
                if is_compressed:
                    packed = _decompressed(packed, exchange.headers.fields.get("grpc-encoding") or "identity")
                message = self._decode(packed)
            except _Undecodable as error:
                self.finish(status=error.status, text=str(error))
                return
            except ValueError:
                self.finish(status=Status.INTERNAL, text="grpc: error unmarshalling request")
                return
            self.on_message(message)
        if place == total and not self._data:
            return
        self._data = b"" if exchange.is_over or exchange.is_working else data[place:]
        if not exchange.hold(len(self._data)) and self._data:
            self.finish(status=Status.RESOURCE_EXHAUSTED, text="grpc: too many incomplete messages on this connection")

    def _end(self) -> None:
        if self._data and not self.exchange.is_over:
            self.finish(status=Status.INTERNAL, text="grpc: the last request message is truncated")
        self.on_end()

    def open(self) -> None:
        self._is_open = True
        self.exchange.begin(200, _FIELDS)

    def send(self, message: bytes) -> None:
        if not self._is_open:
            self.open()
        self.exchange.write(_HEAD.pack(0, len(message)) + message)

    def finish(self, message: bytes | None = None, status: Status = Status.OK, text: str = "") -> None:
        exchange = self.exchange
        self._data = b""
        self.on_message = self.on_end = ignore
        if message is not None and isinstance(exchange, Stream):
            exchange.answer(_OPENING, _HEAD.pack(0, len(message)) + message, _CLOSING)
            return
        if message is not None:
            self.send(message)
        told = {"grpc-message": quote(text, safe=_READABLE)} if text else {}
        # A gRPC client retries a failed call only if no headers came before the status.
        exchange.finish_empty(_FIELDS, {"grpc-status": str(int(status)), **told})

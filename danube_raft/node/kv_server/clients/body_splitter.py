"""Splits the body of a client's message into requests.

This module only decodes, so any error that it catches is caused by the sender's bytes. A request that is valid
MessagePack, but contains something that no operation takes, is rejected under its own ID. Any other invalid item ends
the body. The rest is dropped, because responding to each of a million stray bytes would block other clients.

A body also ends after `body_max_requests` items. In both cases, the requests before that point are still returned.
When `node/supervisor/outage_responder.py` has the client port, it splits bodies itself, with the same limit.

No body makes the decoder allocate much more than the body's size, so maps are never decoded.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias

import msgpack

from danube_raft.config import Config
from danube_raft.wire import codec
from danube_raft.wire.arguments import explain_float
from danube_raft.wire.client import REQUEST_ID, is_request
from danube_raft.wire.limits import GUARANTEED_FRAME_BYTES, MAX_COMMAND_BYTES, MAX_TXN_STEPS

MAX_ARRAY_ITEMS = MAX_TXN_STEPS
"""Maximum length of an array in a request. Any transaction that a log can hold is decoded, to reject it in the log."""
MAX_UNVERIFIED_ARRAY_ITEMS = 1_024
"""The decoder allocates for the items that a header claims, so longer arrays are decoded only from a complete item."""
MAX_HEADER_BYTES = 256
"""More than the version, operation and ID of any valid request."""

_DECODE_ERRORS = (ValueError, msgpack.UnpackException, msgpack.BufferFull)

SizedRequest: TypeAlias = tuple[Any, int]
"""An unvalidated request, and its size in bytes."""


class Undecodable(NamedTuple):
    """A part of a body that yields no request."""

    request_id: int
    """0 if the part has no ID."""
    reason: str
    """Completes the sentence "the request …"."""


class BodySplitter:
    """Splits bodies. They share one decoder, because creating a decoder costs more than decoding a request."""

    def __init__(self, config: Config) -> None:
        self._max_bytes = max(config.client_frame_limit_bytes, MAX_COMMAND_BYTES)
        self._max_requests = config.body_max_requests
        self._unpacker = _new_unpacker(self._max_bytes, MAX_UNVERIFIED_ARRAY_ITEMS)

    def split(self, body: codec.Buffer) -> tuple[list[SizedRequest], list[Undecodable]]:
        """Return the requests in a body, and the parts that could not be decoded."""
        body_bytes = len(body)
        requests = self._split_common_body(body, body_bytes)
        if not requests or body_bytes > GUARANTEED_FRAME_BYTES:
            # The decoder stopped somewhere inside the body, or its buffer has grown and would never shrink.
            self._unpacker = _new_unpacker(self._max_bytes, MAX_UNVERIFIED_ARRAY_ITEMS)
        return (requests, []) if requests else self._split_item_by_item(body)

    def _split_common_body(self, body: codec.Buffer, body_bytes: int) -> list[SizedRequest]:
        """Return all requests, or none if the body has an invalid part, a long array or too many requests."""
        unpacker = self._unpacker
        requests: list[SizedRequest] = []
        body_offset = unpacker.tell()
        request_end = 0

        try:
            unpacker.feed(body)
            for _ in range(self._max_requests):
                request = unpacker.unpack()
                request_start = request_end
                request_end = unpacker.tell() - body_offset
                if not is_request(request):
                    break
                requests.append((request, request_end - request_start))
                if request_end == body_bytes:
                    return requests
        except _DECODE_ERRORS:
            return []
        return []

    def _split_item_by_item(self, body: codec.Buffer) -> tuple[list[SizedRequest], list[Undecodable]]:
        """Find the end of each item, which creates no objects, before decoding the item."""
        if not body:
            return [], [Undecodable(0, "is empty")]

        requests: list[SizedRequest] = []
        undecodable: list[Undecodable] = []
        scanner = _new_unpacker(self._max_bytes, self._max_bytes)
        try:
            scanner.feed(body)
            while (item_start := scanner.tell()) < len(body):
                if len(requests) + len(undecodable) == self._max_requests:
                    undecodable.append(Undecodable(0, f"is over the limit of {self._max_requests} requests per body"))
                    break

                scanner.skip()
                item = body[item_start : scanner.tell()]
                request = _decode_request(item)
                if request is None:
                    undecodable.append(Undecodable(0, _describe_invalid_header(_decode_header(item))))
                    break
                if isinstance(request, Undecodable):
                    undecodable.append(request)
                else:
                    requests.append((request, len(item)))
        except _DECODE_ERRORS as error:
            undecodable.append(Undecodable(0, f"is not valid MessagePack ({type(error).__name__})"))
        return requests, undecodable


def _new_unpacker(max_bytes: int, max_array_items: int) -> msgpack.Unpacker:
    return msgpack.Unpacker(
        use_list=False,
        max_ext_len=0,
        max_array_len=max_array_items,
        max_buffer_size=max_bytes,
        **codec.REJECT_MAPS_OPTIONS,
    )


def _decode_request(item: codec.Buffer) -> codec.WireArray | Undecodable | None:
    """Decode one complete MessagePack object. Returns None if it does not begin like a request."""
    try:
        request: codec.WireArray = msgpack.unpackb(
            item, use_list=False, max_ext_len=0, max_array_len=MAX_ARRAY_ITEMS, **codec.REJECT_MAPS_OPTIONS
        )
    except _DECODE_ERRORS as error:
        header = _decode_header(item)
        return Undecodable(header[REQUEST_ID], _describe(error)) if is_request(header) else None
    return request if is_request(request) else None


def _decode_header(item: codec.Buffer) -> codec.WireArray:
    """Return the fields of an array up to the request ID, or nothing."""
    unpacker = _new_unpacker(MAX_HEADER_BYTES, MAX_HEADER_BYTES)
    unpacker.feed(item[:MAX_HEADER_BYTES])
    try:
        return tuple(unpacker.unpack() for _ in range(min(unpacker.read_array_header(), REQUEST_ID + 1)))
    except _DECODE_ERRORS:
        return ()


def _describe_invalid_header(header: codec.WireArray) -> str:
    if len(header) > REQUEST_ID and (explanation := explain_float(header[REQUEST_ID])):
        return f"must have an integer as its request ID{explanation}"
    return "is not an array that starts with version, op and request ID"


def _describe(error: Exception) -> str:
    """Name what the decoder rejected in a complete object. Only the text of its error tells the limits apart."""
    if isinstance(error, UnicodeDecodeError):
        return "contains a string that is not UTF-8: send binary keys and values as bytes (MessagePack bin)"
    if "max_array_len" in str(error):
        return f"contains an array of more than {MAX_ARRAY_ITEMS:,} items"
    kind = "a map" if "map" in str(error) else "an extension type, such as a timestamp"
    return f"contains {kind}: a value must be bytes (MessagePack bin), so encode it first, for example as JSON"

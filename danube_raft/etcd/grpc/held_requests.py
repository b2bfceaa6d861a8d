"""The unary gRPC calls of a connection, until their queue starts them. Without an overload, it does so at once.

    HEADERS ──► opened ── DATA ──► in a queue ──┬── start ──► a `Stream`, as if its frames had just arrived
                                                ├── reject
                                                └── RST_STREAM, or the connection is lost

In an overload, nine calls in ten never become more than this, so their cost decides how many of the others are served.
`take_frames` therefore is one loop that calls almost no function. It takes only frames of the usual shape, with a
short message in one DATA frame. Any other frame turns its request into a `Stream` at once, so that `http2.py` alone
decides what is valid.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias, final

from danube_raft.etcd.grpc.frames import (
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    FRAME_HEADER_BYTES,
    UINT32,
    FrameType,
)
from danube_raft.etcd.grpc.headers import HeaderDecoder, Headers
from danube_raft.etcd.grpc.limits import MESSAGE_START_BYTES
from danube_raft.etcd.grpc.streams import Streams

MAX_WINDOW_INCREMENT: Final = 1 << 24
"""gRPC's C core adds a few bytes to both windows with every call. `http2.py` checks larger increments."""
WAITER_KEY_END: Final = re.compile(rb"/1[0-9a-f]{13}\Z")
"""Ends the key of a lock's waiter, if this port has generated its lease ID (`wire/lock_keys.py`). A wider pattern would
reorder the deletes of ordinary keys. A message with this ending is not held, because only its parsed form shows whether
it releases the lock, and so need not wait."""
_WAITER_KEY_END_BYTES: Final = 15
_new_tuple: Final = tuple.__new__
"""Takes a third of the time of a named tuple's constructor."""
# Plain integers for the hot path, because enum member lookup is slow.
_DATA_FRAME_TYPE: Final = int(FrameType.DATA)
_HEADERS_FRAME_TYPE: Final = int(FrameType.HEADERS)
_RST_STREAM_FRAME_TYPE: Final = int(FrameType.RST_STREAM)
_WINDOW_UPDATE_FRAME_TYPE: Final = int(FrameType.WINDOW_UPDATE)


class HoldingConnection(Streams, ABC):
    """The HTTP/2 connection of the held requests."""

    last_stream_id: int

    @abstractmethod
    def open_stream(self, request: HeldRequest, window_increment: int) -> None:
        """Pass a request to its handler, with its data if that has arrived."""

    @abstractmethod
    def count_received_data(self, size_bytes: int) -> None:
        """Restore the receive window of the connection."""


@final
class HeldRequest(NamedTuple):
    """A request that waits in a queue."""

    holder: HeldRequests
    connection: HoldingConnection
    key: int
    """The stream ID."""
    headers: Headers
    arrived_at: float
    """When the headers arrived. Their timeout counts from then, however long flow control delays the message."""
    data: bytes
    message_bytes: int


class HeldRequestQueue(Protocol):
    """Starts or rejects each request with its `holder`, unless the request is withdrawn before."""

    def submit(self, connection: HoldingConnection, calls: dict[int, HeldRequest], message_bytes: int) -> None:
        """Start or keep requests, which are given by their keys. `message_bytes` is their total size."""

    def withdraw(self, call: HeldRequest) -> None:
        """Remove a request that was submitted, and has not started."""


QueueByPath: TypeAlias = Mapping[str, HeldRequestQueue]
"""The methods whose requests are held."""
NO_QUEUES: Final[QueueByPath] = {}


class HeldRequests:
    """The held requests of one connection."""

    def __init__(self, connection: HoldingConnection, decoder: HeaderDecoder, queue_by_path: QueueByPath) -> None:
        self._connection = connection
        self._decoder = decoder
        self.by_stream_id: dict[int, tuple[Headers, float] | HeldRequest] = {}
        """Until its message arrives, a request has only its headers and the time of their arrival."""
        self._queue_by_path = queue_by_path
        self._window_increments: dict[int, int] = {}

    def take_frames(  # noqa: C901, PLR0915 -- a function for each frame would double the cost of a request
        self, data: bytes, offset: int, free_count: int, now: float
    ) -> int:
        """Take frames from `offset` on, with at most `free_count` new requests. Returns the offset of the rest."""
        connection = self._connection
        held = self.by_stream_id
        queue_by_path = self._queue_by_path
        cached_headers = self._decoder.cache
        if self._decoder.has_dynamic_table:
            free_count = 0

        requests: dict[int, HeldRequest] = {}
        requests_path = ""
        requests_bytes = 0
        total_bytes = len(data)
        unpack_frame_header = FRAME_HEADER.unpack_from
        find_waiter_key_end = WAITER_KEY_END.search

        while (payload_offset := offset + FRAME_HEADER_BYTES) <= total_bytes:
            length_and_type, flags, stream_id = unpack_frame_header(data, offset)
            payload_bytes = length_and_type >> 8
            end_offset = payload_offset + payload_bytes
            if end_offset > total_bytes or payload_bytes > MESSAGE_START_BYTES:
                break
            frame_type = length_and_type & 0xFF

            if frame_type == _HEADERS_FRAME_TYPE:
                if (
                    flags != END_HEADERS
                    or free_count <= 0
                    or not connection.last_stream_id < stream_id < 1 << 31
                    or not stream_id & 1
                ):
                    break
                block = data[payload_offset:end_offset]
                headers = cached_headers.get(block) or self._decoder.find_by_other_timeout(block)
                if headers is None or not headers.is_valid or headers.fields[":path"] not in queue_by_path:
                    break
                held[stream_id] = headers, now
                connection.last_stream_id = stream_id
                free_count -= 1

            elif frame_type == _DATA_FRAME_TYPE:
                opened = held.get(stream_id)
                if flags != END_STREAM or not payload_bytes or opened is None or type(opened) is HeldRequest:
                    break
                if find_waiter_key_end(data, end_offset - _WAITER_KEY_END_BYTES, end_offset):
                    break
                headers, arrived_at = opened
                if headers.fields[":path"] != requests_path:
                    if requests:
                        self._submit(requests_path, requests, requests_bytes)
                        requests = {}
                    requests_path = headers.fields[":path"]
                    requests_bytes = 0
                payload = data[payload_offset:end_offset]
                fields = self, connection, stream_id, headers, arrived_at, payload, payload_bytes
                held[stream_id] = requests[stream_id] = _new_tuple(HeldRequest, fields)
                requests_bytes += payload_bytes

            elif frame_type == _RST_STREAM_FRAME_TYPE:
                was_opened = stream_id <= connection.last_stream_id and stream_id & 1
                if payload_bytes != UINT32.size or not was_opened or stream_id in connection.streams:
                    break
                # The request has caused no work, so its reset does not count as a rapid reset.
                if stream_id in requests:
                    requests_bytes -= self._drop_before_queue(requests.pop(stream_id))
                elif stream_id in held:
                    self._cancel(stream_id)

            elif frame_type != _WINDOW_UPDATE_FRAME_TYPE or not self._try_add_to_window(
                stream_id, data[payload_offset:end_offset]
            ):
                break
            offset = end_offset

        if requests:
            self._submit(requests_path, requests, requests_bytes)
        return offset

    def _submit(self, path: str, requests: dict[int, HeldRequest], size_bytes: int) -> None:
        self._connection.count_received_data(size_bytes)
        self._queue_by_path[path].submit(self._connection, requests, size_bytes)

    def _try_add_to_window(self, stream_id: int, payload: bytes) -> bool:
        if len(payload) != UINT32.size:
            return False
        (increment,) = UINT32.unpack(payload)
        if not 0 < increment <= MAX_WINDOW_INCREMENT:
            return False
        if not stream_id:
            return self._connection.try_add_to_window(increment)
        total_increment = self._window_increments.get(stream_id, 0) + increment
        if stream_id not in self.by_stream_id or total_increment > MAX_WINDOW_INCREMENT:
            return False
        self._window_increments[stream_id] = total_increment
        return True

    def _drop_before_queue(self, request: HeldRequest) -> int:
        """Forget a request that was reset before `_submit`. Returns its size."""
        del self.by_stream_id[request.key]
        self._window_increments.pop(request.key, None)
        self._connection.count_received_data(request.message_bytes)
        return request.message_bytes

    def _cancel(self, stream_id: int) -> None:
        request = self.by_stream_id.pop(stream_id)
        self._window_increments.pop(stream_id, None)
        if isinstance(request, HeldRequest):
            self._withdraw(request)

    def release(self, stream_id: int) -> None:
        """Turn a request into a `Stream`, because `take_frames` has left one of its frames."""
        request = self.by_stream_id[stream_id]
        if isinstance(request, HeldRequest):
            self._withdraw(request)
            self.start(request)
        else:
            headers, arrived_at = request
            self.start(HeldRequest(self, self._connection, stream_id, headers, arrived_at, b"", 0))

    def _withdraw(self, request: HeldRequest) -> None:
        self._queue_by_path[request.headers.fields[":path"]].withdraw(request)

    def start(self, request: HeldRequest) -> None:
        """Parse and serve a request that has left its queue."""
        del self.by_stream_id[request.key]
        self._connection.open_stream(request, self._window_increments.pop(request.key, 0))

    def reject(self, stream_ids: Sequence[int], header_block: bytes) -> None:
        """Respond to requests that have left their queue with a block from `call.encode_error`."""
        for stream_id in stream_ids:
            del self.by_stream_id[stream_id]
        if self._window_increments:
            for stream_id in stream_ids:
                self._window_increments.pop(stream_id, None)

        length_and_type = len(header_block) << 8 | _HEADERS_FRAME_TYPE
        flags = END_HEADERS | END_STREAM
        frame_headers = [FRAME_HEADER.pack(length_and_type, flags, stream_id) for stream_id in stream_ids]
        self._connection.write(header_block.join(frame_headers) + header_block)

    def connection_lost(self) -> None:
        """Withdraw all requests."""
        for request in self.by_stream_id.values():
            if isinstance(request, HeldRequest):
                self._withdraw(request)
        self.by_stream_id.clear()
        self._window_increments.clear()

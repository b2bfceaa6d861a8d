"""The streams of an HTTP/2 connection, and flow control for their responses (RFC 9113, 5.2).

Invariants:
- Data is sent as far as both windows and the transport allow.
- `unsent_bytes` is the total size of the streams' queues, except for unary responses, which their handlers count.
- A stream is in `_blocked_streams` while it has queued data that cannot be sent.
- `cancelled_but_running_count` counts cancelled requests whose work is still in progress:
  `len(streams) + cancelled_but_running_count ≤ max_calls`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.exchange import Caller, Connection, Exchange, HeaderFields, ignore
from danube_raft.etcd.grpc.frames import (
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    MAX_WINDOW,
    UINT32,
    ErrorCode,
    FrameType,
    pack_frame,
)
from danube_raft.etcd.grpc.headers import ZERO_TABLE_SIZE_UPDATE, Headers, encode_header
from danube_raft.etcd.grpc.send_buffers import SendBuffers

INITIAL_WINDOW_BYTES = 65_535
"""The initial flow-control window of both sides."""
# Plain integers for the hot path, because enum member lookup is slow.
_HEADERS_FRAME_TYPE = int(FrameType.HEADERS)
_DATA_FRAME_TYPE = int(FrameType.DATA)


@lru_cache(512)
def _encode_header_block_cached(fields: tuple[tuple[str, str], ...]) -> bytes:
    return ZERO_TABLE_SIZE_UPDATE + b"".join([encode_header(name, value) for name, value in fields])


def encode_header_block(fields: HeaderFields) -> bytes:
    """The header block of a response. Blocks are cached, because most responses share a few of them."""
    return _encode_header_block_cached(tuple(fields.items()))


class Stream(Exchange):
    """A request on an HTTP/2 connection."""

    __slots__ = (
        "_final_frame",
        "_has_sent_headers",
        "_is_unary",
        "_partial_message_bytes",
        "_queue",
        "_queued_bytes",
        "_unread_checks",
        "connection",
        "is_closed",
        "is_credit_withheld",
        "is_request_complete",
        "receive_window",
        "received_bytes",
        "stream_id",
        "waiting_bytes",
        "window",
    )

    def __init__(self, connection: Streams, stream_id: int, headers: Headers, arrived_at: float) -> None:
        Exchange.__init__(self, headers, connection.caller, arrived_at)
        self.stream_id = stream_id
        self.window = connection.initial_window
        """The remaining send window of this stream."""
        self.received_bytes = 0
        self.receive_window = limits.MESSAGE_START_BYTES
        """What the client may send for certain. It may have had a larger initial window."""
        self.is_credit_withheld = False
        self.is_request_complete = False
        """Whether the client has sent END_STREAM."""
        self.is_closed = False
        self.connection: Streams = connection

        self._queue: deque[bytes | memoryview] | None = None
        """Allocated on demand, because most responses are sent immediately."""
        self._queued_bytes = 0
        self._final_frame: bytes | None = None
        """The final frame, set once the response is complete."""
        self._has_sent_headers = False
        self._is_unary = False
        self._unread_checks = 0
        """The checks since the client last accepted queued data."""
        self._partial_message_bytes = 0
        self.waiting_bytes = 0
        """The start of a message that waits for credit. It is held in the memory for requests."""

    def has_large_backlog(self) -> bool:
        """Whether more than one frame of data is queued."""
        return self._queued_bytes > limits.MAX_FRAME_BYTES

    def withhold_credit(self) -> None:
        self.is_credit_withheld = True

    def grant_credit(self) -> None:
        if self.is_credit_withheld:
            self.is_credit_withheld = False
            self.connection.grant_credit(self.message_bytes)
        increment = limits.RECEIVE_WINDOW_BYTES - self.receive_window
        if increment and not (self.is_closed or self.is_request_complete):
            self.receive_window += increment
            self.connection.write(pack_frame(FrameType.WINDOW_UPDATE, 0, self.stream_id, UINT32.pack(increment)))

    def set_partial_bytes(self, size: int) -> bool:
        connection = self.connection
        memory = connection.buffers.memory
        if self.waiting_bytes:
            memory.release(connection, self.waiting_bytes)
            self.waiting_bytes = 0
        if self.is_credit_withheld and size:
            self.waiting_bytes = size if memory.try_hold(connection, size) else 0
            return bool(self.waiting_bytes)

        connection.partial_message_bytes += size - self._partial_message_bytes
        self._partial_message_bytes = size
        return connection.partial_message_bytes <= max(memory.request_bytes, self.max_message_bytes)

    def send_headers(self, status: int, fields: HeaderFields) -> None:
        if not self.is_finished and not self._has_sent_headers:
            self._has_sent_headers = True
            block = encode_header_block({":status": str(status), **fields})
            self.connection.write(pack_frame(FrameType.HEADERS, END_HEADERS, self.stream_id, block))

    @property
    def connection_unsent_bytes(self) -> int:
        return self.connection.unsent_bytes

    def check_unread(self) -> None:
        """Apply `SLOW_READER_TIMEOUT_S`. Called once a second while the stream is blocked."""
        connection = self.connection
        # With an open window, a stream may only be waiting behind another that the client reads.
        is_unread = self.window <= 0 or not connection.has_sent_queued_data
        self._unread_checks = self._unread_checks + 1 if is_unread else 0
        has_timed_out = self._unread_checks > limits.SLOW_READER_TIMEOUT_S
        if has_timed_out and (self.held_bytes or not connection.buffers.has_credit(connection.unsent_bytes)):
            self.abort()

    def abort(self) -> None:
        if not self.is_closed:
            # Unlike other codes, INTERNAL_ERROR lets etcd's Go client resume its watches.
            self.connection.reset_stream(self.stream_id, ErrorCode.INTERNAL_ERROR)

    def finish_with_parts(
        self, parts: Iterable[bytes], on_progress: Callable[[int], None], trailers: HeaderFields | None = None
    ) -> None:
        self._end_work()
        # Earlier data of a stream must leave `unsent_bytes` as it has entered it.
        assert not self._queued_bytes
        self._is_unary = True
        super().finish_with_parts(parts, on_progress, trailers)

    def write(self, data: bytes | memoryview) -> None:
        connection = self.connection
        size = len(data)
        if not size or self.is_finished:
            return
        if not self._is_unary:
            if self._queued_bytes + size > limits.MAX_FRAME_BYTES and connection.is_over_limit():
                self.abort()
                return
            connection.unsent_bytes += size

        if self._queue is None:
            self._queue = deque()
        self._queue.append(data)
        self._queued_bytes += size
        self.send()

    def finish(self, trailers: HeaderFields | None = None) -> None:
        if trailers is None:
            self._finish_with(pack_frame(FrameType.DATA, END_STREAM, self.stream_id))
        else:
            self._finish_with(
                pack_frame(FrameType.HEADERS, END_HEADERS | END_STREAM, self.stream_id, encode_header_block(trailers))
            )

    def finish_trailers_only(self, headers: HeaderFields, trailers: HeaderFields) -> None:
        self.finish(trailers if self._has_sent_headers else {":status": "200", **headers, **trailers})

    def _end_work(self) -> None:
        if self.is_working:
            self.is_working = False
            if self.is_closed:
                # A cancelled request now frees its slot in `max_calls`.
                self.connection.cancelled_but_running_count -= 1

    def _finish_with(self, final_frame: bytes) -> None:
        self._end_work()
        if not self.is_finished:
            self.is_finished = True
            self._final_frame = final_frame
            self.send()

    def send_response(self, headers: bytes, body: bytes, trailers: bytes) -> None:
        """Send a complete response with pre-encoded headers. This is the fast path for the common case."""
        connection = self.connection
        size = len(body)
        can_send_at_once = not (
            self._has_sent_headers
            or self.is_finished
            or connection.is_paused
            or size > connection.window
            or size > self.window
            or size > connection.max_frame_bytes
        )
        if not can_send_at_once:
            self._is_unary = not self._has_sent_headers
            if not self.is_finished and not self._has_sent_headers:
                self._has_sent_headers = True
                connection.write(pack_frame(FrameType.HEADERS, END_HEADERS, self.stream_id, headers))
            self.write(body)
            self._finish_with(pack_frame(FrameType.HEADERS, END_HEADERS | END_STREAM, self.stream_id, trailers))
            return

        connection.window -= size
        connection.has_sent_since_ping = True
        connection.has_sent_since_check = True
        stream_id = self.stream_id
        connection.write(
            b"".join((
                FRAME_HEADER.pack(len(headers) << 8 | _HEADERS_FRAME_TYPE, END_HEADERS, stream_id), headers,
                FRAME_HEADER.pack(size << 8 | _DATA_FRAME_TYPE, 0, stream_id), body,
                FRAME_HEADER.pack(len(trailers) << 8 | _HEADERS_FRAME_TYPE, END_HEADERS | END_STREAM, stream_id),
                trailers,
            ))
        )  # fmt: skip
        self.is_working = False
        connection.remove(self)

    def send(self) -> None:
        """Send as much queued data as the windows allow, and the final frame once the queue is empty."""
        connection = self.connection
        queue = self._queue
        while queue:
            if connection.window <= 0 or self.window <= 0 or connection.is_paused:
                connection.mark_blocked(self)
                return

            data = queue.popleft()
            size = len(data)
            if size > connection.window or size > self.window or size > connection.max_frame_bytes:
                size = min(connection.window, self.window, connection.max_frame_bytes)
                # Copying the remainder for each frame would take seconds for a large response.
                data = memoryview(data)
                queue.appendleft(data[size:])
                data = data[:size]

            connection.window -= size
            self.window -= size
            self._queued_bytes -= size
            self._unread_checks = 0
            if not self._is_unary:
                connection.unsent_bytes -= size
            connection.has_sent_since_ping = True
            connection.has_sent_since_check = True
            connection.has_sent_queued_data = True
            connection.write(FRAME_HEADER.pack(size << 8 | _DATA_FRAME_TYPE, 0, self.stream_id) + data)

        if connection.charged_bytes:
            connection.update_charge()
        if self._final_frame is not None:
            connection.write(self._final_frame)
            connection.remove(self)
        elif self._has_sent_headers:
            self.on_sent()

    def drop(self) -> None:
        """Mark the stream as closed and discard its unsent data."""
        self.is_finished = True
        self.is_closed = True
        self.set_partial_bytes(0)
        if not self._is_unary:
            self.connection.unsent_bytes -= self._queued_bytes
        self._queue = None
        self._queued_bytes = 0
        self.connection.update_charge()


class Streams(Connection):
    """The streams of one connection, and their shared state."""

    def __init__(self, write: Callable[[bytes], None], caller: Caller) -> None:
        super().__init__(caller)
        self.buffers = SendBuffers()
        """The port replaces it with the account of all its connections."""
        self.max_calls = limits.MIN_CONCURRENT_CALLS
        self.charged_bytes = 0
        """The part of `unsent_bytes` that `buffers` knows: all but what is about to be sent at once."""
        self._excess_bytes = 0
        self.write = write
        """Sends bytes. They may be buffered, but are never dropped while the connection is open."""
        self.window = INITIAL_WINDOW_BYTES
        """The remaining send window of the connection."""
        self.receive_window = INITIAL_WINDOW_BYTES
        self.initial_window = INITIAL_WINDOW_BYTES
        """The initial send window of a new stream."""
        self.max_frame_bytes = limits.MAX_FRAME_BYTES
        """The largest frame that the client accepts."""
        self.unsent_bytes = 0
        self.partial_message_bytes = 0
        """Bytes buffered for incomplete messages."""
        self.is_paused = False
        """Whether the transport's write buffer is full."""
        self.has_sent_since_ping = False
        """Whether response data has been sent since the last ping."""
        self.has_sent_since_check = False
        self.has_sent_queued_data = False
        """Whether any response data has been sent since the last check, and whether some of it had been queued."""
        self.on_blocked: Callable[[], None] = ignore
        """Called when response data stays queued, which can happen without any traffic."""

        self.streams: dict[int, Stream] = {}
        self._blocked_streams: dict[int, Stream] = {}
        self.cancelled_but_running_count = 0

    @property
    def held_bytes(self) -> int:
        """What their handlers count for the responses that wait for the client."""
        return sum(stream.held_bytes for stream in self._blocked_streams.values())

    def is_over_limit(self) -> bool:
        """Whether too much response data is queued for the client."""
        return self.buffers.is_over_limit(self.unsent_bytes)

    def update_charge(self) -> None:
        """Report the queued data to `buffers`."""
        change_bytes = self.unsent_bytes - self.charged_bytes
        self.charged_bytes = self.unsent_bytes
        excess_bytes = self.buffers.find_excess(self.unsent_bytes)
        self.buffers.add(change_bytes, excess_bytes - self._excess_bytes)
        self._excess_bytes = excess_bytes

    def grant_credit(self, size_bytes: int) -> None:
        """Add to the receive window of the connection."""
        if (increment := min(size_bytes, limits.RECEIVE_WINDOW_BYTES - self.receive_window)) > 0:
            self.receive_window += increment
            self.write(pack_frame(FrameType.WINDOW_UPDATE, 0, 0, UINT32.pack(increment)))

    def check_unread_streams(self) -> None:
        """Called once a second."""
        for stream in list(self._blocked_streams.values()):
            stream.check_unread()
        self.has_sent_since_check = False
        self.has_sent_queued_data = False

    def try_add_to_window(self, increment: int) -> bool:
        """Add to the send window, unless it would overflow or a stream is waiting for it."""
        if self._blocked_streams or self.window + increment > MAX_WINDOW:
            return False
        self.window += increment
        return True

    def mark_blocked(self, stream: Stream) -> None:
        """Record that a stream is blocked by flow control or by the transport."""
        self._blocked_streams[stream.stream_id] = stream
        self.on_blocked()
        self.update_charge()

    def remove(self, stream: Stream) -> None:
        """Close a stream whose response has been sent."""
        stream.is_finished = True
        stream.is_closed = True
        if self.partial_message_bytes or stream.waiting_bytes:
            stream.set_partial_bytes(0)
        self.streams.pop(stream.stream_id, None)
        if self._blocked_streams:
            self._blocked_streams.pop(stream.stream_id, None)
        if not stream.is_request_complete:
            # The client can stop sending the rest of its request.
            self.reset_stream(stream.stream_id, ErrorCode.NO_ERROR)
        stream.notify_closed()

    def resume(self) -> None:
        """Retry the blocked streams after the transport has drained or a window has grown."""
        if not self._blocked_streams:
            return
        blocked_streams = self._blocked_streams
        self._blocked_streams = {}
        # Short messages, such as watch events and lease renewals, go ahead of long responses.
        for stream in sorted(blocked_streams.values(), key=Stream.has_large_backlog):
            stream.send()

    def reset_stream(self, stream_id: int, code: ErrorCode) -> None:
        """Send RST_STREAM, and abort the stream if it is open."""
        self.write(pack_frame(FrameType.RST_STREAM, 0, stream_id, UINT32.pack(code)))
        if stream_id in self.streams:
            self._abort_stream(self.streams[stream_id])

    def connection_lost(self) -> None:
        """Abort all streams because the connection is closed."""
        for stream in list(self.streams.values()):
            # The memory that one stream frees can start and end the call of another.
            if not stream.is_closed:
                self._abort_stream(stream)

    def _abort_stream(self, stream: Stream) -> None:
        del self.streams[stream.stream_id]
        self._blocked_streams.pop(stream.stream_id, None)
        stream.drop()
        if stream.is_working:
            self.cancelled_but_running_count += 1
        stream.notify_closed()

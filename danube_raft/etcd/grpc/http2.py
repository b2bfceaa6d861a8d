"""An HTTP/2 connection (RFC 9113) without I/O. This module handles incoming frames; `streams.py` sends responses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import monotonic
from typing import NamedTuple

from danube_raft.etcd.grpc import frames, limits
from danube_raft.etcd.grpc.exchange import UNKNOWN_CALLER, Caller, RequestHandler
from danube_raft.etcd.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    FRAME_HEADER_BYTES,
    PADDED,
    PREFACE,
    UINT32,
    ConnectionFault,
    ErrorCode,
    FrameType,
    Setting,
    StreamFault,
    pack_frame,
    strip_padding,
)
from danube_raft.etcd.grpc.headers import HeaderDecoder
from danube_raft.etcd.grpc.held_requests import NO_QUEUES, HeldRequest, HeldRequests, HoldingConnection, QueueByPath
from danube_raft.etcd.grpc.streams import Stream

_FRAME_TYPE_OFFSET = 3
_HEADERS_FRAME_TYPE = int(FrameType.HEADERS)


class _PartialHeaders(NamedTuple):
    """A header block that awaits a CONTINUATION frame. `flags` are those of its HEADERS frame."""

    stream_id: int
    flags: int
    fragments: list[bytes]


class Http2(HoldingConnection):
    """The server side of an HTTP/2 connection."""

    def __init__(
        self,
        write: Callable[[bytes], None],
        serve: RequestHandler,
        caller: Caller = UNKNOWN_CALLER,
        write_later: Callable[[bytes], None] | None = None,
        queue_by_path: QueueByPath = NO_QUEUES,
    ) -> None:
        """`write_later` is like `write`, but may delay its bytes to coalesce them with the next write."""
        super().__init__(write, caller)
        self._write_later = write_later or write
        self._control_frame_count = 0
        """Control frames received since the last check."""
        self._remaining_rst_stream_budget = limits.MAX_STREAM_RESET_BURST

        self._request_handler = serve
        self._header_decoder = HeaderDecoder()
        self._held = HeldRequests(self, self._header_decoder, queue_by_path)
        """A request is either here or in `streams`."""
        self._buffer = b""
        self.has_received_opening = False
        """Whether the preface has arrived."""
        self.last_stream_id = 0
        """The highest stream ID that the client has opened."""
        self._long_message_count = 0
        self._initial_receive_window = limits.OPEN_WINDOW_BYTES
        self._unacknowledged_settings_count = 0
        self._partial_headers: _PartialHeaders | None = None
        self._is_draining = False

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return not (self.streams or self._held.by_stream_id)

    def connection_lost(self) -> None:
        self._held.connection_lost()
        super().connection_lost()

    def refresh_rate_limits(self) -> bool:
        """Advance the time-based limits by one second. Returns whether they have fully recovered."""
        self._control_frame_count = 0
        self._remaining_rst_stream_budget = min(
            self._remaining_rst_stream_budget + limits.MAX_STREAM_RESETS_PER_S, limits.MAX_STREAM_RESET_BURST
        )
        return self._remaining_rst_stream_budget == limits.MAX_STREAM_RESET_BURST

    # ---------------------------------------------------------------- sending

    def _send_opening(self) -> None:
        self.max_calls = max(self.max_calls, self.buffers.memory.request_bytes // (2 * limits.MESSAGE_START_BYTES))
        self._send_settings(
            (Setting.HEADER_TABLE_SIZE, 0),
            (Setting.MAX_CONCURRENT_STREAMS, self.max_calls),
            (Setting.INITIAL_WINDOW_SIZE, self._initial_receive_window),
            (Setting.MAX_HEADER_LIST_SIZE, limits.MAX_HEADER_BYTES),
        )
        self.count_received_data(0)

    def count_long_messages(self, change: int) -> None:
        self._long_message_count += change
        window = self._initial_receive_window
        if self._long_message_count > limits.MAX_WAITING_LONG_MESSAGES:
            window = limits.MESSAGE_START_BYTES
        elif self._long_message_count <= limits.MAX_WAITING_LONG_MESSAGES // 4:
            window = limits.OPEN_WINDOW_BYTES
        if window != self._initial_receive_window:
            self._initial_receive_window = window
            self._send_settings((Setting.INITIAL_WINDOW_SIZE, window))

    def _send_settings(self, *settings: tuple[Setting, int]) -> None:
        self._unacknowledged_settings_count += 1
        payload = b"".join(frames.SETTING_STRUCT.pack(name, value) for name, value in settings)
        self.write(pack_frame(FrameType.SETTINGS, flags=0, stream_id=0, payload=payload))

    def drain(self) -> None:
        """Send GOAWAY, so that the client sends new requests elsewhere."""
        if not self._is_draining:
            self._is_draining = True
            self.send_goaway(ErrorCode.NO_ERROR)

    def send_goaway(self, code: ErrorCode, reason: str = "") -> None:
        """Send GOAWAY, with the reason if it reports a connection error."""
        payload = UINT32.pack(self.last_stream_id) + UINT32.pack(code) + reason.encode()
        self.write(pack_frame(FrameType.GOAWAY, flags=0, stream_id=0, payload=payload))

    # ---------------------------------------------------------------- receiving

    def receive(self, data: bytes) -> None:
        """Process bytes from the client. Raises ConnectionFault, after which the connection must be closed."""
        self.received_at = monotonic()
        data = self._buffer + data
        offset = 0

        if not self.has_received_opening:
            if len(data) < len(PREFACE) and PREFACE.startswith(data):
                self._buffer = data
                return
            if not data.startswith(PREFACE):
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")

            self.has_received_opening = True
            offset = len(PREFACE)
            self._send_opening()

        unprocessed_offset = self._process_frames(data, offset)
        self._buffer = data[unprocessed_offset:]

    def _process_frames(self, data: bytes, offset: int) -> int:
        """Process all complete frames from offset `offset`. Returns the offset of the remaining bytes."""
        total_bytes = len(data)
        handlers = self._FRAME_HANDLERS
        held = self._held.by_stream_id
        while offset + FRAME_HEADER_BYTES <= total_bytes:
            if (held or data[offset + _FRAME_TYPE_OFFSET] == _HEADERS_FRAME_TYPE) and self._partial_headers is None:
                offset = self._held.take_frames(data, offset, self._count_free_streams(), self.received_at)
                if offset + FRAME_HEADER_BYTES > total_bytes:
                    break

            payload_offset = offset + FRAME_HEADER_BYTES
            length_and_type, flags, stream_id = FRAME_HEADER.unpack_from(data, offset)
            payload_bytes = length_and_type >> 8
            frame_type = length_and_type & 0xFF
            if payload_bytes > limits.MAX_FRAME_BYTES:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "the frame is too large")
            if payload_offset + payload_bytes > total_bytes:
                break
            offset = payload_offset + payload_bytes
            stream_id &= frames.STREAM_ID_MASK

            if self._partial_headers is not None and (
                frame_type != FrameType.CONTINUATION or stream_id != self._partial_headers.stream_id
            ):
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "expected a CONTINUATION frame")

            if frame_type not in handlers:
                self._count_control_frame()
                continue
            if stream_id in held:
                self._held.release(stream_id)
            try:
                handlers[frame_type](self, flags, stream_id, data[payload_offset:offset])
            except StreamFault as fault:
                self.reset_stream(stream_id, fault.code)
        return offset

    def _count_free_streams(self) -> int:
        """How many more requests the client may start."""
        if self._is_draining or (self.unsent_bytes and self.is_over_limit()):
            return 0
        call_count = len(self.streams) + len(self._held.by_stream_id) + self.cancelled_but_running_count
        return self.max_calls - call_count

    def _count_control_frame(self) -> None:
        self._control_frame_count += 1
        if self._control_frame_count > limits.MAX_CONTROL_FRAMES_PER_S:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def _find_stream(self, stream_id: int) -> Stream | None:
        """The stream; None if it is closed. Raises ConnectionFault if it was never opened."""
        stream = self.streams.get(stream_id)
        if stream is None and (stream_id > self.last_stream_id or not stream_id & 1):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "the stream was never opened")
        return stream

    def count_received_data(self, size_bytes: int) -> None:
        """Restore the receive window of the connection once a quarter of it is used."""
        self.receive_window -= size_bytes
        window = self.buffers.memory.request_bytes // limits.CONNECTION_WINDOW_DIVISOR
        if window < limits.MIN_CONNECTION_WINDOW_BYTES:  # noqa: PLR1730 -- without a call
            window = limits.MIN_CONNECTION_WINDOW_BYTES
        if 4 * self.receive_window < 3 * window:
            self.grant_credit(window - self.receive_window)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        self.count_received_data(size)

        if not size and not flags & END_STREAM:
            self._count_control_frame()
        stream = self.streams.get(stream_id) or self._find_stream(stream_id)
        if stream is None or stream.is_request_complete:
            raise StreamFault(ErrorCode.STREAM_CLOSED)
        if self.unsent_bytes and stream_id in self._blocked_streams and self.is_over_limit():
            stream.abort()
            return

        data = strip_padding(payload) if flags & PADDED else payload
        stream.received_bytes += len(data)
        stream.receive_window -= size
        if stream.receive_window < limits.MESSAGE_START_BYTES - limits.OPEN_WINDOW_BYTES:
            raise StreamFault(ErrorCode.FLOW_CONTROL_ERROR)
        if flags & END_STREAM:
            self._complete_request(stream)

        if data:
            stream.on_data(data)
        if flags & END_STREAM:
            stream.on_end()
        elif (
            stream.received_bytes > limits.MESSAGE_START_BYTES // 2
            and stream.receive_window < limits.RECEIVE_WINDOW_BYTES // 2
            and not stream.is_credit_withheld
        ):
            stream.grant_credit()

    def _complete_request(self, stream: Stream) -> None:
        stream.is_request_complete = True
        content_length = stream.headers.fields.get("content-length")
        if content_length is not None and content_length != str(stream.received_bytes):
            raise StreamFault(ErrorCode.PROTOCOL_ERROR)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = strip_padding(payload)
        if flags & frames.PRIORITY:
            if len(payload) < 5 or UINT32.unpack_from(payload)[0] & frames.STREAM_ID_MASK == stream_id:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "a stream cannot depend on itself")
            payload = payload[5:]

        if not stream_id & 1:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "client stream IDs must be odd")
        if flags & END_HEADERS:
            self._process_header_block(stream_id, flags, payload)
        else:
            self._partial_headers = _PartialHeaders(stream_id, flags, [payload])

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if self._partial_headers is None:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        headers_frame_flags = self._partial_headers.flags
        fragments = self._partial_headers.fragments
        fragments.append(payload)
        if len(fragments) > limits.MAX_HEADER_FRAMES or sum(map(len, fragments)) > limits.MAX_HEADER_BYTES:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "the headers are too large")
        if flags & END_HEADERS:
            self._partial_headers = None
            self._process_header_block(stream_id, headers_frame_flags, b"".join(fragments))

    def _process_header_block(self, stream_id: int, flags: int, block: bytes) -> None:
        # Decode even a block that will be discarded, because it may update the dynamic table.
        headers = self._header_decoder.decode(block)
        if stream_id <= self.last_stream_id:
            self._process_trailers(stream_id, flags)
            return

        self.last_stream_id = stream_id
        if not headers.is_valid:
            raise StreamFault(ErrorCode.PROTOCOL_ERROR)
        if self._count_free_streams() <= 0:
            # REFUSED_STREAM guarantees that the request was not processed, so the client may retry it.
            raise StreamFault(ErrorCode.REFUSED_STREAM)

        stream = Stream(self, stream_id, headers, self.received_at)
        self.streams[stream_id] = stream
        self._request_handler(stream)
        if flags & END_STREAM:
            self._complete_request(stream)
            stream.on_end()

    def open_stream(self, request: HeldRequest, window_increment: int) -> None:
        """Pass a held request to its handler, with its data if that has arrived."""
        stream = Stream(self, request.key, request.headers, request.arrived_at)
        stream.window += window_increment
        self.streams[request.key] = stream
        if not request.data:
            self._request_handler(stream)
            return

        stream.received_bytes = len(request.data)
        try:
            self._complete_request(stream)
        except StreamFault as fault:
            self.reset_stream(request.key, fault.code)
            return
        try:
            self._request_handler(stream)
            stream.on_data(request.data)
            stream.on_end()
        except Exception:
            # The caller may not be the transport, which would abort the connection.
            stream.abort()
            raise

    def _process_trailers(self, stream_id: int, flags: int) -> None:
        stream = self.streams.get(stream_id)
        if stream is None or stream.is_request_complete:
            raise ConnectionFault(ErrorCode.STREAM_CLOSED, "the stream is closed")
        if not flags & END_STREAM:
            raise StreamFault(ErrorCode.PROTOCOL_ERROR)
        self._complete_request(stream)
        stream.on_end()

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:  # noqa: ARG002
        self._count_control_frame()
        if not stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PRIORITY frame on stream 0")
        if len(payload) != 5:
            raise StreamFault(ErrorCode.FRAME_SIZE_ERROR)
        if UINT32.unpack_from(payload)[0] & frames.STREAM_ID_MASK == stream_id:
            raise StreamFault(ErrorCode.PROTOCOL_ERROR)

    def _on_rst_stream(self, flags: int, stream_id: int, payload: bytes) -> None:  # noqa: ARG002
        self._remaining_rst_stream_budget -= 1
        if self._remaining_rst_stream_budget < 0:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many streams were reset")
        if len(payload) != UINT32.size:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM payload must be 4 bytes")
        stream = self._find_stream(stream_id)
        if stream is not None:
            self._abort_stream(stream)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & ACK and self._unacknowledged_settings_count:
            self._unacknowledged_settings_count -= 1
        else:
            self._count_control_frame()
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "SETTINGS must be sent on stream 0")
        if len(payload) % frames.SETTING_STRUCT.size or (flags & ACK and payload):
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS payload length")

        if flags & ACK:
            return
        for name, value in frames.SETTING_STRUCT.iter_unpack(payload):
            self._apply_setting(name, value)
        self.write(pack_frame(FrameType.SETTINGS, ACK, 0))
        # A client may assume its old window sizes until it receives the acknowledgement.
        self.resume()

    def _apply_setting(self, name: int, value: int) -> None:
        if name == Setting.ENABLE_PUSH and value > 1:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "ENABLE_PUSH must be 0 or 1")
        if name == Setting.MAX_FRAME_SIZE:
            if not limits.MAX_FRAME_BYTES <= value < 1 << 24:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "MAX_FRAME_SIZE is out of range")
            self.max_frame_bytes = value
        elif name == Setting.INITIAL_WINDOW_SIZE:
            if value > frames.MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "INITIAL_WINDOW_SIZE is too large")
            window_delta = value - self.initial_window
            self.initial_window = value
            for stream in self.streams.values():
                stream.window += window_delta

    def _on_push_promise(self, flags: int, stream_id: int, payload: bytes) -> None:  # noqa: ARG002
        raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "clients must not send PUSH_PROMISE")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        # gRPC clients send a ping after nearly every response to size their windows. The ack is sent with a later
        # response, because a separate packet would cost both sides as much as a response does.
        was_response_sent_since_ping = self.has_sent_since_ping
        self.has_sent_since_ping = False
        if not was_response_sent_since_ping:
            self._count_control_frame()

        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PING must be sent on stream 0")
        if len(payload) != 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "PING payload must be 8 bytes")

        if not flags & ACK:
            write = self._write_later if was_response_sent_since_ping else self.write
            write(pack_frame(FrameType.PING, ACK, 0, payload))

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:  # noqa: ARG002
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "GOAWAY must be sent on stream 0")

    def _on_window_update(self, flags: int, stream_id: int, payload: bytes) -> None:  # noqa: ARG002
        if len(payload) != UINT32.size:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE payload must be 4 bytes")
        increment = UINT32.unpack(payload)[0] & frames.STREAM_ID_MASK

        if stream_id:
            stream = self._find_stream(stream_id)
            if stream is None:
                return
            stream.window += increment
            if not increment:
                raise StreamFault(ErrorCode.PROTOCOL_ERROR)
            if stream.window > frames.MAX_WINDOW:
                raise StreamFault(ErrorCode.FLOW_CONTROL_ERROR)
            if self._blocked_streams.pop(stream_id, None) is not None:
                stream.send()
            return

        self.window += increment
        if not increment:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "the window is out of range")
        if self.window > frames.MAX_WINDOW:
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "the window is out of range")
        if self._blocked_streams:
            self.resume()

    _FRAME_HANDLERS: Mapping[int, Callable[[Http2, int, int, bytes], None]] = {
        FrameType.DATA.value: _on_data,
        FrameType.HEADERS.value: _on_headers,
        FrameType.PRIORITY.value: _on_priority,
        FrameType.RST_STREAM.value: _on_rst_stream,
        FrameType.SETTINGS.value: _on_settings,
        FrameType.PUSH_PROMISE.value: _on_push_promise,
        FrameType.PING.value: _on_ping,
        FrameType.GOAWAY.value: _on_goaway,
        FrameType.WINDOW_UPDATE.value: _on_window_update,
        FrameType.CONTINUATION.value: _on_continuation,
    }

"""An HTTP/2 connection (RFC 9113) without I/O. This module handles incoming frames; `streams.py` sends responses."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from danube_raft.grpc import frames, limits
from danube_raft.grpc.exchange import UNKNOWN, Caller, Serve
from danube_raft.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEAD_BYTES,
    NUMBER,
    PADDED,
    PREFACE,
    Code,
    ConnectionFault,
    Kind,
    Setting,
    StreamFault,
    frame,
    unpadded,
)
from danube_raft.grpc.headers import HeaderDecoder
from danube_raft.grpc.streams import FIRST_WINDOW, Stream, Streams

_SETTINGS = b"".join(
    frames.SETTING.pack(name, value)
    for name, value in (
        (Setting.HEADER_TABLE_SIZE, 0),
        (Setting.MAX_CONCURRENT_STREAMS, limits.CALLS),
        (Setting.INITIAL_WINDOW_SIZE, limits.WINDOW_BYTES),
        (Setting.MAX_HEADER_LIST_SIZE, limits.HEADER_BYTES),
    )
)


class Http2(Streams):
    """The server side of an HTTP/2 connection."""

    def __init__(
        self,
        write: Callable[[bytes], None],
        serve: Serve,
        caller: Caller = UNKNOWN,
        write_later: Callable[[bytes], None] | None = None,
    ) -> None:
        """`write_later` is like `write`, but may briefly delay its bytes to coalesce them with the next write."""
        super().__init__(write, caller)
        self._write_later = write_later or write
        self._control_frames = 0
        """Control frames received since the last check."""
        self._resets_left = limits.RESET_BURST
        self._is_stalled = False
        """Whether responses were queued at the last check, and the client had read nothing since the check before."""
        self._serve = serve
        self._headers = HeaderDecoder()
        self._data = b""
        self.has_spoken = False
        """Whether the preface has arrived."""
        self._last = 0
        """The highest stream ID that the client has opened."""
        self._credit = 0
        """Bytes received since the last WINDOW_UPDATE for the connection."""
        self._block: tuple[int, int, list[bytes]] | None = None
        """The stream ID, flags and fragments of a header block that awaits a CONTINUATION frame."""
        self._leaving = False

    def check(self) -> None:
        """Advance the time-based limits. Called once per second."""
        self._control_frames = 0
        self._resets_left = min(self._resets_left + limits.RESETS, limits.RESET_BURST)
        self._is_stalled = self.unsent > 0 and not self.has_moved
        self.has_moved = False

    def _is_full(self) -> bool:
        """Whether too much response data is queued for the client."""
        return self.unsent > (limits.STALLED_BYTES if self._is_stalled else limits.UNSENT_BYTES)

    # ---------------------------------------------------------------- sending

    def leave(self) -> None:
        """Send GOAWAY, so that the client sends new requests elsewhere."""
        if not self._leaving:
            self._leaving = True
            self.write(frame(Kind.GOAWAY, 0, 0, NUMBER.pack(self._last) + NUMBER.pack(Code.NO_ERROR)))

    def fail(self, fault: ConnectionFault) -> None:
        """Send GOAWAY with the reason for a connection error."""
        payload = NUMBER.pack(self._last) + NUMBER.pack(fault.code) + fault.text.encode()
        self.write(frame(Kind.GOAWAY, 0, 0, payload))

    def _reset(self, number: int, code: Code) -> None:
        self.write(frame(Kind.RST_STREAM, 0, number, NUMBER.pack(code)))
        if number in self.streams:
            self._give_up(self.streams[number])

    # ---------------------------------------------------------------- receiving

    def receive(self, data: bytes) -> None:
        """Process bytes from the client. Raises ConnectionFault, after which the connection must be closed."""
        data = self._data + data
        place = 0
        if not self.has_spoken:
            if len(data) < len(PREFACE) and PREFACE.startswith(data):
                self._data = data
                return
            if not data.startswith(PREFACE):
                raise ConnectionFault(Code.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
            self.has_spoken = True
            place = len(PREFACE)
            self.write(frame(Kind.SETTINGS, 0, 0, _SETTINGS))
            self._return_window(limits.WINDOW_BYTES - FIRST_WINDOW)
        self._data = data[self._take_frames(data, place) :]

    def _take_frames(self, data: bytes, place: int) -> int:
        """Process all complete frames from offset `place`. Returns the offset of the remaining bytes."""
        total, handlers = len(data), self._HANDLERS
        while (start := place + HEAD_BYTES) <= total:
            head, flags, number = HEAD.unpack_from(data, place)
            size, kind = head >> 8, head & 0xFF
            if size > limits.FRAME_BYTES:
                raise ConnectionFault(Code.FRAME_SIZE_ERROR, "the frame is too large")
            if start + size > total:
                break
            place = start + size
            number &= frames.STREAM_MASK
            if self._block is not None and (kind != Kind.CONTINUATION or number != self._block[0]):
                raise ConnectionFault(Code.PROTOCOL_ERROR, "expected a CONTINUATION frame")
            if kind not in handlers:
                self._count_control()
                continue
            try:
                handlers[kind](self, flags, number, data[start:place])
            except StreamFault as fault:
                self._reset(fault.number, fault.code)
        return place

    def _count_control(self) -> None:
        self._control_frames += 1
        if self._control_frames > limits.CONTROL_FRAMES:
            raise ConnectionFault(Code.ENHANCE_YOUR_CALM, "too many control frames")

    def _find(self, number: int) -> Stream | None:
        """The stream; None if it is closed. Raises ConnectionFault if it was never opened."""
        stream = self.streams.get(number)
        if stream is None and (number > self._last or not number & 1):
            raise ConnectionFault(Code.PROTOCOL_ERROR, "the stream was never opened")
        return stream

    def _return_window(self, size: int, stream: int = 0) -> None:
        self.write(frame(Kind.WINDOW_UPDATE, 0, stream, NUMBER.pack(size)))

    def _data_frame(self, flags: int, number: int, payload: bytes) -> None:
        size = len(payload)
        self._credit += size
        if self._credit > limits.WINDOW_BYTES // 2:
            self._return_window(self._credit)
            self._credit = 0
        if not size and not flags & END_STREAM:
            self._count_control()
        stream = self.streams.get(number) or self._find(number)
        if stream is None or stream.has_ended:
            raise StreamFault(number, Code.STREAM_CLOSED)
        if self.unsent and number in self._blocked and self._is_full():
            self.shed(stream)
            return
        data = unpadded(payload) if flags & PADDED else payload
        stream.received += len(data)
        if flags & END_STREAM:
            stream.has_ended = True
            self._check_length(stream)
        elif size:
            self._return_window(size, number)
        if data:
            stream.on_data(data)
        if flags & END_STREAM:
            stream.on_end()

    def _check_length(self, stream: Stream) -> None:
        told = stream.headers.fields.get("content-length")
        if told is not None and told != str(stream.received):
            raise StreamFault(stream.number, Code.PROTOCOL_ERROR)

    def _headers_frame(self, flags: int, number: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & frames.PRIORITY:
            if len(payload) < 5 or NUMBER.unpack_from(payload)[0] & frames.STREAM_MASK == number:
                raise ConnectionFault(Code.PROTOCOL_ERROR, "a stream cannot depend on itself")
            payload = payload[5:]
        if not number & 1:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "client stream IDs must be odd")
        if flags & END_HEADERS:
            self._whole_headers(number, flags, payload)
        else:
            self._block = number, flags, [payload]

    def _continuation_frame(self, flags: int, number: int, payload: bytes) -> None:
        if self._block is None:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        _, first_flags, parts = self._block
        parts.append(payload)
        if len(parts) > limits.HEADER_FRAMES or sum(map(len, parts)) > limits.HEADER_BYTES:
            raise ConnectionFault(Code.ENHANCE_YOUR_CALM, "the headers are too large")
        if flags & END_HEADERS:
            self._block = None
            self._whole_headers(number, first_flags, b"".join(parts))

    def _whole_headers(self, number: int, flags: int, block: bytes) -> None:
        # Decode even a block that will be discarded, because it may update the dynamic table.
        headers = self._headers.decode(block)
        if number <= self._last:
            self._trailers(number, flags)
            return
        self._last = number
        if not headers.is_valid:
            raise StreamFault(number, Code.PROTOCOL_ERROR)
        if self._leaving or len(self.streams) + self._abandoned >= limits.CALLS or (self.unsent and self._is_full()):
            # REFUSED_STREAM guarantees that the request was not processed, so the client may retry it.
            raise StreamFault(number, Code.REFUSED_STREAM)
        stream = self.streams[number] = Stream(self, number, headers)
        self._serve(stream)
        if flags & END_STREAM:
            stream.has_ended = True
            self._check_length(stream)
            stream.on_end()

    def _trailers(self, number: int, flags: int) -> None:
        stream = self.streams.get(number)
        if stream is None or stream.has_ended:
            raise ConnectionFault(Code.STREAM_CLOSED, "the stream is closed")
        if not flags & END_STREAM:
            raise StreamFault(number, Code.PROTOCOL_ERROR)
        stream.has_ended = True
        self._check_length(stream)
        stream.on_end()

    def _priority_frame(self, flags: int, number: int, payload: bytes) -> None:  # noqa: ARG002
        self._count_control()
        if not number:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "PRIORITY frame on stream 0")
        if len(payload) != 5:
            raise StreamFault(number, Code.FRAME_SIZE_ERROR)
        if NUMBER.unpack_from(payload)[0] & frames.STREAM_MASK == number:
            raise StreamFault(number, Code.PROTOCOL_ERROR)

    def _reset_frame(self, flags: int, number: int, payload: bytes) -> None:  # noqa: ARG002
        self._resets_left -= 1
        if self._resets_left < 0:
            raise ConnectionFault(Code.ENHANCE_YOUR_CALM, "too many streams were reset")
        if len(payload) != NUMBER.size:
            raise ConnectionFault(Code.FRAME_SIZE_ERROR, "RST_STREAM payload must be 4 bytes")
        stream = self._find(number)
        if stream is not None:
            self._give_up(stream)

    def _settings_frame(self, flags: int, number: int, payload: bytes) -> None:
        self._count_control()
        if number:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "SETTINGS must be sent on stream 0")
        if len(payload) % frames.SETTING.size or (flags & ACK and payload):
            raise ConnectionFault(Code.FRAME_SIZE_ERROR, "invalid SETTINGS payload length")
        if flags & ACK:
            return
        for name, value in frames.SETTING.iter_unpack(payload):
            self._set(name, value)
        self.write(frame(Kind.SETTINGS, ACK, 0))
        # A client may assume its old window sizes until it receives the acknowledgement.
        self.resume()

    def _set(self, name: int, value: int) -> None:
        if name == Setting.ENABLE_PUSH and value > 1:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "ENABLE_PUSH must be 0 or 1")
        if name == Setting.MAX_FRAME_SIZE:
            if not limits.FRAME_BYTES <= value < 1 << 24:
                raise ConnectionFault(Code.PROTOCOL_ERROR, "MAX_FRAME_SIZE is out of range")
            self.frame_bytes = value
        elif name == Setting.INITIAL_WINDOW_SIZE:
            if value > frames.WINDOW_MAX:
                raise ConnectionFault(Code.FLOW_CONTROL_ERROR, "INITIAL_WINDOW_SIZE is too large")
            change, self.first_window = value - self.first_window, value
            for stream in self.streams.values():
                stream.window += change

    def _push_frame(self, flags: int, number: int, payload: bytes) -> None:  # noqa: ARG002
        raise ConnectionFault(Code.PROTOCOL_ERROR, "clients must not send PUSH_PROMISE")

    def _ping_frame(self, flags: int, number: int, payload: bytes) -> None:
        # gRPC clients send a ping after nearly every response to size their windows. The ack is sent with the next
        # response, because a separate packet would cost both sides as much as a response does.
        follows_response, self.has_sent = self.has_sent, False
        if not follows_response:
            self._count_control()
        if number:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "PING must be sent on stream 0")
        if len(payload) != 8:
            raise ConnectionFault(Code.FRAME_SIZE_ERROR, "PING payload must be 8 bytes")
        if not flags & ACK:
            write = self._write_later if follows_response else self.write
            write(frame(Kind.PING, ACK, 0, payload))

    def _goaway_frame(self, flags: int, number: int, payload: bytes) -> None:  # noqa: ARG002
        if number:
            raise ConnectionFault(Code.PROTOCOL_ERROR, "GOAWAY must be sent on stream 0")

    def _window_frame(self, flags: int, number: int, payload: bytes) -> None:  # noqa: ARG002
        if len(payload) != NUMBER.size:
            raise ConnectionFault(Code.FRAME_SIZE_ERROR, "WINDOW_UPDATE payload must be 4 bytes")
        size = NUMBER.unpack(payload)[0] & frames.STREAM_MASK
        if number:
            stream = self._find(number)
            if stream is None:
                return
            stream.window += size
            if not size or stream.window > frames.WINDOW_MAX:
                raise StreamFault(number, Code.FLOW_CONTROL_ERROR if size else Code.PROTOCOL_ERROR)
            if self._blocked.pop(number, None) is not None:
                stream.send()
            return
        self.window += size
        if not size or self.window > frames.WINDOW_MAX:
            raise ConnectionFault(
                Code.FLOW_CONTROL_ERROR if size else Code.PROTOCOL_ERROR, "the window is out of range"
            )
        self.resume()

    _HANDLERS: Mapping[int, Callable[[Http2, int, int, bytes], None]] = {
        Kind.DATA.value: _data_frame,
        Kind.HEADERS.value: _headers_frame,
        Kind.PRIORITY.value: _priority_frame,
        Kind.RST_STREAM.value: _reset_frame,
        Kind.SETTINGS.value: _settings_frame,
        Kind.PUSH_PROMISE.value: _push_frame,
        Kind.PING.value: _ping_frame,
        Kind.GOAWAY.value: _goaway_frame,
        Kind.WINDOW_UPDATE.value: _window_frame,
        Kind.CONTINUATION.value: _continuation_frame,
    }

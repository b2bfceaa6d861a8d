"""A model of one connection of etcd's Go client. It takes no CPU time, and retries no call.

Like grpc-go, it obeys the server's limit on streams and its windows, sends one frame of each stream in turn, and
cancels a call at its deadline. Small messages alternate with the control frames. Large ones wait for all of them, which
is the worst that grpc-go does in a burst: every stream is then open, and incomplete, at once.

A new initial window applies to the open streams too, so their windows can become negative. The client's own windows
never close: only its link limits how fast it reads.
"""

from collections import deque
from functools import lru_cache
from urllib.parse import unquote

import hpack

from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    FRAME_HEADER_BYTES,
    MAX_WINDOW,
    PREFACE,
    SETTING_STRUCT,
    UINT32,
    ErrorCode,
    FrameType,
    Setting,
    pack_frame,
)
from danube_raft.etcd.grpc.headers import ZERO_TABLE_SIZE_UPDATE
from tests.simulator.schedule import MS

DEFAULT_WINDOW_BYTES = 65_535
MAX_FRAME_BYTES = 16_384
MESSAGE_PREFIX_BYTES = 5
NOT_SENT = "the call was never sent"
REFUSED = "the stream was refused"


@lru_cache
def _encode_headers(path, timeout_ms):
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "node"}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    if timeout_ms:
        fields["grpc-timeout"] = f"{timeout_ms}m"
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*field) for field in fields.items()])


@lru_cache
def _decode_status(block):
    fields = dict(hpack.Decoder().decode(block))
    return Status(int(fields["grpc-status"])), unquote(fields.get("grpc-message", ""))


class Call:
    """A unary call or, without a timeout, a stream. `status` is None until it ends."""

    key = None
    status = None
    error = ""
    ended_at = None
    stream_id = 0
    credit_bytes = 0
    """The window of its stream, less the initial window."""
    response_bytes = 0
    has_sent_headers = False
    is_in_turns = False
    is_large = False
    """Whether its message needs several frames."""

    def __init__(self, path, timeout_ms, started_at, on_end, on_message=None):
        self.path = path
        self.timeout_ms = timeout_ms
        self.started_at = started_at
        self.on_end = on_end
        self.on_message = on_message
        self.unsent_parts = []

    def add_message(self, *parts):
        """The parts are not copied, so that calls can share a value."""
        size_bytes = sum(map(len, parts))
        self.is_large = size_bytes + MESSAGE_PREFIX_BYTES > MAX_FRAME_BYTES
        self.unsent_parts += (b"\0" + UINT32.pack(size_bytes), *map(memoryview, parts))

    def take_bytes(self, max_bytes):
        data = b""
        while self.unsent_parts and len(data) < max_bytes:
            part = self.unsent_parts.pop(0)
            room_bytes = max_bytes - len(data)
            data += part[:room_bytes]
            if len(part) > room_bytes:
                self.unsent_parts.insert(0, part[room_bytes:])
        return data


class Connection:
    """`user` is the name in its certificate, if it has one. Without a `link`, its bandwidth is unlimited."""

    def __init__(self, schedule, port, host, user=None, link=None):
        self.is_lost = False
        self._schedule = schedule
        self._calls_by_stream_id = {}
        self._unopened_calls = deque()
        self._control_frames = deque()
        self._turns = deque()
        """The calls that have data to send, and a window for it."""
        self._next_stream_id = 1
        self._max_stream_count = 0
        self._initial_window_bytes = DEFAULT_WINDOW_BYTES
        self._window_bytes = DEFAULT_WINDOW_BYTES
        self._is_send_scheduled = False
        self._partial_frame = b""

        self._transport = port.connect(self, host, user, link)
        settings = SETTING_STRUCT.pack(Setting.INITIAL_WINDOW_SIZE, MAX_WINDOW)
        self._transport.buffer += PREFACE
        self._send_control_frame(FrameType.SETTINGS, 0, 0, settings)
        self._send_control_frame(FrameType.WINDOW_UPDATE, 0, 0, UINT32.pack(MAX_WINDOW - DEFAULT_WINDOW_BYTES))

    def start(self, call):
        if self.is_lost:
            self._schedule.after(MS, self._end, call, Status.UNAVAILABLE, NOT_SENT)
            return
        if call.timeout_ms:
            self._schedule.after(call.timeout_ms * MS, self._cancel, call)
        self._unopened_calls.append(call)
        self._open_streams()

    def send_message(self, call, message):
        call.add_message(message)
        self._give_turn(call)

    def stop(self):
        """Stop sending and reading, without closing the connection. Requires a link."""
        self._transport.stop()

    def _open_streams(self):
        while self._unopened_calls and len(self._calls_by_stream_id) < self._max_stream_count:
            call = self._unopened_calls.popleft()
            if call.status is not None:
                continue
            call.stream_id = self._next_stream_id
            self._next_stream_id += 2
            self._calls_by_stream_id[call.stream_id] = call
            block = _encode_headers(call.path, call.timeout_ms)
            if call.stream_id == 1:
                block = ZERO_TABLE_SIZE_UPDATE + block
            self._send_control_frame(FrameType.HEADERS, END_HEADERS, call.stream_id, block, opened_call=call)

    def _cancel(self, call):
        if call.status is None:
            if call.stream_id:
                self._reset_stream(call)
            self._end(call, Status.DEADLINE_EXCEEDED, "context deadline exceeded" if call.stream_id else NOT_SENT)

    def _reset_stream(self, call):
        self._send_control_frame(FrameType.RST_STREAM, 0, call.stream_id, UINT32.pack(ErrorCode.CANCEL))

    def _end(self, call, status, error):
        call.status = status
        call.error = error
        call.ended_at = self._schedule.now
        call.unsent_parts.clear()
        self._calls_by_stream_id.pop(call.stream_id, None)
        self._open_streams()
        call.on_end(call)

    def on_connection_lost(self):
        self.is_lost = True
        self._max_stream_count = 0
        for call in (*self._calls_by_stream_id.values(), *self._unopened_calls):
            if call.status is None:
                self._end(call, Status.UNAVAILABLE, "the connection was closed")

    # ---------------------------------------------------------------- sending

    def _send_control_frame(self, *frame, opened_call=None):
        self._control_frames.append((pack_frame(*frame), opened_call))
        self._send_soon()

    def _give_turn(self, call):
        has_window = call.has_sent_headers and self._initial_window_bytes + call.credit_bytes > 0
        if has_window and call.unsent_parts and not call.is_in_turns:
            call.is_in_turns = True
            self._turns.append(call)
            self._send_soon()

    def _send_soon(self):
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self._schedule.after(0, self.send_frames)

    def send_frames(self):
        self._is_send_scheduled = True
        transport = self._transport
        while (self._control_frames or (self._turns and self._window_bytes)) and transport.has_room:
            if self._control_frames:
                frame, opened_call = self._control_frames.popleft()
                transport.buffer += frame
                if opened_call is not None:
                    opened_call.has_sent_headers = True
                    self._give_turn(opened_call)
            if self._turns and self._window_bytes and not (self._control_frames and self._turns[0].is_large):
                self._send_data_frame(self._turns.popleft())
        self._is_send_scheduled = False
        transport.notify_port()

    def _send_data_frame(self, call):
        call.is_in_turns = False
        stream_window_bytes = self._initial_window_bytes + call.credit_bytes
        if data := call.take_bytes(min(MAX_FRAME_BYTES, self._window_bytes, stream_window_bytes)):
            call.credit_bytes -= len(data)
            self._window_bytes -= len(data)
            is_last = call.timeout_ms and not call.unsent_parts
            self._transport.buffer += pack_frame(FrameType.DATA, END_STREAM if is_last else 0, call.stream_id, data)
            self._give_turn(call)

    # ---------------------------------------------------------------- receiving

    def receive(self, data):
        data = self._partial_frame + data
        offset = 0
        while offset + FRAME_HEADER_BYTES <= len(data):
            length_and_type, flags, stream_id = FRAME_HEADER.unpack_from(data, offset)
            payload_offset = offset + FRAME_HEADER_BYTES
            if payload_offset + (length_and_type >> 8) > len(data):
                break
            offset = payload_offset + (length_and_type >> 8)
            if not stream_id:
                self._on_connection_frame(length_and_type & 0xFF, flags, data[payload_offset:offset])
            elif call := self._calls_by_stream_id.get(stream_id):
                self._on_stream_frame(call, length_and_type & 0xFF, flags, data[payload_offset:offset])
        self._partial_frame = data[offset:]

    def _on_connection_frame(self, frame_type, flags, payload):
        if frame_type == FrameType.WINDOW_UPDATE:
            self._window_bytes += UINT32.unpack(payload)[0]
            self._send_soon()
        elif frame_type == FrameType.SETTINGS and not flags & ACK:
            settings = dict(SETTING_STRUCT.iter_unpack(payload))
            self._max_stream_count = settings.get(Setting.MAX_CONCURRENT_STREAMS, self._max_stream_count)
            self._set_initial_window(settings.get(Setting.INITIAL_WINDOW_SIZE, self._initial_window_bytes))
            self._send_control_frame(FrameType.SETTINGS, ACK, 0)
            self._open_streams()

    def _set_initial_window(self, window_bytes):
        is_raised = window_bytes > self._initial_window_bytes
        self._initial_window_bytes = window_bytes
        if is_raised:
            for call in self._calls_by_stream_id.values():
                self._give_turn(call)

    def _on_stream_frame(self, call, frame_type, flags, payload):
        if frame_type == FrameType.HEADERS and flags & END_STREAM:
            if call.unsent_parts:
                self._reset_stream(call)
            self._end(call, *_decode_status(payload))
        elif frame_type == FrameType.DATA:
            call.response_bytes += len(payload)
            while payload and call.on_message is not None:
                end = MESSAGE_PREFIX_BYTES + UINT32.unpack_from(payload, 1)[0]
                call.on_message(payload[MESSAGE_PREFIX_BYTES:end])
                payload = payload[end:]
        elif frame_type == FrameType.WINDOW_UPDATE:
            call.credit_bytes += UINT32.unpack(payload)[0]
            self._give_turn(call)
        elif frame_type == FrameType.RST_STREAM:
            code = ErrorCode(UINT32.unpack(payload)[0])
            self._end(call, Status.UNAVAILABLE, REFUSED if code == ErrorCode.REFUSED_STREAM else code.name)

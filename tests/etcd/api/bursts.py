"""Many unary calls at once on one connection, with results in the form of `calls.py`.

Like Go's client, it interleaves the frames of all calls. It does not use `h2`, whose cost per call grows with the
number of open calls.
"""

from collections import deque
from urllib.parse import unquote

import hpack

from danube_raft.etcd.api.messages import METHODS
from danube_raft.etcd.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    MAX_WINDOW,
    PREFACE,
    SETTING_STRUCT,
    UINT32,
    FrameType,
    Setting,
    pack_frame,
)
from tests.etcd.api.calls import GRPC_PATHS, connect, decode_response, encode_request

FRAME_BYTES = 16_384
INITIAL_WINDOW_BYTES = 65_535


class _Call:
    def __init__(self, method, request):
        self.path = GRPC_PATHS[method]
        data = encode_request(method, request)
        self.unsent = memoryview(b"\0" + len(data).to_bytes(4) + data)
        self.window_delta = 0
        self.received = bytearray()
        self.result = None

    def finish(self, trailers):
        if trailers["grpc-status"] == "0":
            self.result = decode_response(METHODS[self.path], bytes(self.received[5:]))
        else:
            self.result = {"code": int(trailers["grpc-status"]), "message": unquote(trailers["grpc-message"])}
        self.received = None


class _Connection:
    def __init__(self, sock):
        self._socket, self._input = sock, bytearray()
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self._encoder.header_table_size = 0
        self._header_blocks = {}
        self._window = self._initial_window = INITIAL_WINDOW_BYTES
        self._next_stream_id = 1
        self._sending = deque()
        self.open_calls = {}
        self._output = [
            PREFACE,
            pack_frame(FrameType.SETTINGS, 0, 0, SETTING_STRUCT.pack(Setting.INITIAL_WINDOW_SIZE, MAX_WINDOW)),
            pack_frame(FrameType.WINDOW_UPDATE, 0, 0, UINT32.pack(MAX_WINDOW - INITIAL_WINDOW_BYTES)),
        ]

    def start(self, call):
        if call.path not in self._header_blocks:
            headers = {":method": "POST", ":scheme": "http", ":authority": "server", ":path": call.path}
            self._header_blocks[call.path] = self._encoder.encode(headers | {"content-type": "application/grpc"})
        self._output.append(
            pack_frame(FrameType.HEADERS, END_HEADERS, self._next_stream_id, self._header_blocks[call.path])
        )
        self.open_calls[self._next_stream_id] = call
        self._sending.append(self._next_stream_id)
        self._next_stream_id += 2

    def send(self):
        """Send one frame of each call in turn, until all are sent or blocked by flow control."""
        blocked = []
        while self._sending and self._window:
            stream_id = self._sending.popleft()
            if (call := self.open_calls.get(stream_id)) is None:
                continue
            size = min(len(call.unsent), FRAME_BYTES, self._window, self._initial_window + call.window_delta)
            if size <= 0:
                blocked.append(stream_id)
                continue
            data, call.unsent = call.unsent[:size], call.unsent[size:]
            self._output.append(pack_frame(FrameType.DATA, 0 if call.unsent else END_STREAM, stream_id, bytes(data)))
            self._window -= size
            call.window_delta -= size
            if call.unsent:
                self._sending.append(stream_id)
        self._sending.extend(blocked)
        self._socket.sendall(b"".join(self._output))
        self._output.clear()

    def receive(self):
        data = self._socket.recv(1 << 20)
        assert data, "the server closed the connection"
        self._input += data
        while len(self._input) >= (end := FRAME_HEADER.size + int.from_bytes(self._input[:3])):
            length_and_type, flags, stream_id = FRAME_HEADER.unpack_from(self._input)
            self._on_frame(length_and_type & 0xFF, flags, stream_id, bytes(self._input[FRAME_HEADER.size : end]))
            del self._input[:end]

    def _on_frame(self, frame_type, flags, stream_id, payload):
        call = self.open_calls.get(stream_id)
        if frame_type == FrameType.DATA:
            call.received += payload
        elif frame_type == FrameType.HEADERS:
            headers = dict(self._decoder.decode(payload))
            if flags & END_STREAM:
                self.open_calls.pop(stream_id).finish(headers)
        elif frame_type == FrameType.RST_STREAM:
            assert call is None, "the server reset a call"
        elif frame_type == FrameType.WINDOW_UPDATE and not stream_id:
            self._window += int.from_bytes(payload)
        elif frame_type == FrameType.WINDOW_UPDATE and call:
            call.window_delta += int.from_bytes(payload)
        elif frame_type == FrameType.SETTINGS and not flags & ACK:
            settings = dict(SETTING_STRUCT.iter_unpack(payload))
            self._initial_window = settings.get(Setting.INITIAL_WINDOW_SIZE, self._initial_window)
            self._output.append(pack_frame(FrameType.SETTINGS, ACK, 0))
        elif frame_type == FrameType.PING and not flags & ACK:
            self._output.append(pack_frame(FrameType.PING, ACK, 0, payload))


def call_all(address, requests, concurrency=10_000):
    """The result of each (method, request), with that many calls in flight."""
    calls = [_Call(*each) for each in requests]
    waiting = deque(calls)
    with connect(address) as sock:
        connection = _Connection(sock)
        while waiting or connection.open_calls:
            while waiting and len(connection.open_calls) < concurrency:
                connection.start(waiting.popleft())
            connection.send()
            connection.receive()
    return [call.result for call in calls]

"""Holding a request changes only when it starts. The reference is a connection that holds nothing."""

import random

import hpack
import pytest

from danube_raft.etcd.api.flow.call_queue import CallQueue
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.grpc.call import Status, encode_error
from danube_raft.etcd.grpc.frames import (
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    PADDED,
    PREFACE,
    UINT32,
    ConnectionFault,
    ErrorCode,
    FrameType,
    pack_frame,
)
from danube_raft.etcd.grpc.http2 import Http2
from danube_raft.flow.credit import Credit
from danube_raft.flow.memory import MemoryAccount
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import series

HELD_PATHS = "/kv/Put", "/kv/Txn"
REJECTION = encode_error(Status.RESOURCE_EXHAUSTED, "too many requests")


class Server:
    """A connection, and a queue for its requests to `HELD_PATHS`."""

    def __init__(self, holds=True):
        self.waiting, self.requests, self.output = {}, {}, bytearray()
        self.starts_at_once = False
        self.has_held_calls = False
        self.http2 = Http2(self.output.extend, self._serve, queue_by_path=dict.fromkeys(HELD_PATHS * holds, self))
        self.http2.receive(PREFACE)
        self.output.clear()

    def _serve(self, stream):
        request = self.requests[stream.stream_id] = {"stream": stream, "data": bytearray(), "ends": []}
        stream.on_data = request["data"].extend
        stream.on_end = lambda: request["ends"].append(True)

    def submit(self, _connection, calls, message_bytes):
        assert message_bytes == sum(call.message_bytes for call in calls.values())
        self.waiting |= calls
        self.has_held_calls |= bool(calls)
        if self.starts_at_once:
            self.start()

    def withdraw(self, call):
        del self.waiting[call.key]

    def start(self, count=None):
        for key in list(self.waiting)[:count]:
            call = self.waiting.pop(key)
            call.holder.start(call)

    def describe_complete_requests(self):
        return {
            stream_id: (each["stream"].headers, each["stream"].window, each["data"], each["ends"])
            for stream_id, each in self.requests.items()
            if each["ends"] and not each["stream"].is_closed
        }

    def list_frames(self):
        frames, offset = [], 0
        while offset < len(self.output):
            length_and_type, flags, stream_id = FRAME_HEADER.unpack_from(self.output, offset)
            start = offset + FRAME_HEADER.size
            offset = start + (length_and_type >> 8)
            frames.append((length_and_type & 0xFF, flags, stream_id, bytes(self.output[start:offset])))
        return frames


class Sender:
    def __init__(self, keeps_table=False):
        self._encoder, self.stream_id = hpack.Encoder(), -1
        if not keeps_table:
            self._encoder.header_table_size = 0

    def open(self, path=HELD_PATHS[0], timeout="5S", flags=END_HEADERS, **fields):
        self.stream_id += 2
        headers = {":method": "POST", ":scheme": "http", ":path": path, "grpc-timeout": timeout, **fields}
        return pack_frame(FrameType.HEADERS, flags, self.stream_id, self._encoder.encode(headers))

    def call(self, **options):
        return self.open(**options) + pack_frame(FrameType.DATA, END_STREAM, self.stream_id, b"message")


def draw_frames(rng, sender, count):
    unfinished_ids = []
    for _ in range(count):
        if not unfinished_ids or rng.random() < 0.4:
            fields = rng.choice(({}, {}, {}, {"content-length": "7"}, {"te": "invalid"}))
            path = rng.choice((*HELD_PATHS, "/kv/Watch"))
            yield sender.open(path, f"{rng.randrange(4_990_000, 5_000_000)}u", **fields)
            unfinished_ids.append(sender.stream_id)
        elif rng.random() < 0.7:
            stream_id = unfinished_ids.pop(rng.randrange(len(unfinished_ids)))
            yield pack_frame(FrameType.DATA, END_STREAM, stream_id, rng.randbytes(rng.choice((0, 7, 7, 7, 300))))
        elif rng.random() < 0.2:
            yield pack_frame(FrameType.WINDOW_UPDATE, 0, 0, UINT32.pack(5))
        else:
            stream_id = rng.choice((rng.choice(unfinished_ids), rng.randrange(1, sender.stream_id + 1, 2)))
            frame_type, flags, payload = rng.choice(
                (
                    (FrameType.RST_STREAM, 0, UINT32.pack(ErrorCode.CANCEL)),
                    (FrameType.WINDOW_UPDATE, 0, UINT32.pack(rng.choice((0, 5, 5, 1 << 30)))),
                    (FrameType.DATA, 0, b"part"),
                    (FrameType.DATA, PADDED | END_STREAM, b"\1message\0"),
                    (FrameType.PRIORITY, 0, bytes(5)),
                )
            )
            yield pack_frame(frame_type, flags, stream_id, payload)


@pytest.mark.parametrize("seed", series(20, long=2_000))
def test_held_requests_equal_those_that_were_not_held(seed):
    rng = random.Random(seed)
    data = b"".join(draw_frames(rng, Sender(keeps_table=seed % 10 == 9), 150))
    server, reference = Server(), Server(holds=False)
    reference.http2.receive(data)
    while data:
        size = rng.choice((1, 30, 500))
        server.starts_at_once = rng.random() < (0.1, 0.7)[seed % 2]
        server.http2.receive(data[:size])
        data = data[size:]
        server.start(rng.choice((0, 0, 0, 2)))
    server.start()
    assert server.describe_complete_requests() == reference.describe_complete_requests()
    assert server.http2.receive_window == reference.http2.receive_window
    assert server.http2.window == reference.http2.window
    assert server.has_held_calls == (seed % 10 != 9)


@pytest.fixture
def sender(server):
    """A client whose header blocks are known, because its first call has been served."""
    sender = Sender()
    server.http2.receive(sender.call())
    server.requests.pop(1)["stream"].finish()
    server.output.clear()
    return sender


@pytest.fixture
def server():
    return Server()


def test_rejected_request_never_reaches_its_handler(server, sender):
    server.http2.receive(sender.call() + sender.call())
    assert not server.http2.is_idle
    server.waiting[3].holder.reject([3, 5], REJECTION)
    assert server.list_frames() == [(FrameType.HEADERS, END_HEADERS | END_STREAM, each, REJECTION) for each in (3, 5)]
    assert (server.requests, server.http2.is_idle) == ({}, True)


@pytest.mark.parametrize("flags", [END_STREAM, 0])
def test_deadline_counts_from_the_arrival_of_the_headers(server, sender, monkeypatch, flags):
    monkeypatch.setattr("danube_raft.etcd.grpc.http2.monotonic", iter((100, 103)).__next__)
    server.http2.receive(sender.open(timeout="5S"))
    server.http2.receive(pack_frame(FrameType.DATA, flags, 3, b"message"))
    server.start()
    assert server.requests[3]["stream"].deadline == 105


def test_held_requests_count_against_the_limit_of_streams(server, sender):
    server.http2.max_calls = 3
    server.http2.receive(b"".join(sender.call() for _ in range(4)))
    assert list(server.waiting) == [3, 5, 7]
    assert server.list_frames()[0] == (FrameType.RST_STREAM, 0, 9, UINT32.pack(ErrorCode.REFUSED_STREAM))


def test_request_that_may_release_a_lock_is_not_held(server, sender):
    unlock = sender.open() + pack_frame(FrameType.DATA, END_STREAM, sender.stream_id, b"/lock/1a2b3c4d5e6f70")
    server.http2.receive(unlock + sender.call())
    assert (list(server.requests), list(server.waiting)) == ([3], [5])


def test_lost_connection_withdraws_its_requests(server, sender):
    server.http2.receive(sender.call() + sender.open())
    server.http2.connection_lost()
    assert (server.waiting, server.requests, server.http2.is_idle) == ({}, {}, True)


def test_exception_in_a_handler_leaves_no_stream_of_its_connection_open():
    closed_ids, sender = [], Sender()

    def serve(stream):
        stream.on_close = lambda: closed_ids.append(stream.stream_id)
        if stream.stream_id == 3:
            raise RuntimeError("a bug")

    queue = CallQueue(MemoryAccount(), Rejections(), Credit(lambda: 0, 1), 1 << 20)
    http2 = Http2(bytearray().extend, serve, queue_by_path=dict.fromkeys(HELD_PATHS, queue))
    http2.receive(PREFACE + sender.call())
    with pytest.raises(RuntimeError):
        http2.receive(sender.call() + sender.call())
    http2.connection_lost()
    assert (closed_ids, http2.is_idle) == ([3, 1], True)


def test_only_resets_of_started_requests_are_limited(server, sender):
    def pack_reset(stream_id):
        return pack_frame(FrameType.RST_STREAM, 0, stream_id, UINT32.pack(ErrorCode.CANCEL))

    server.http2._remaining_rst_stream_budget = 2
    server.http2.receive(b"".join(sender.call() + pack_reset(sender.stream_id) for _ in range(10)))
    assert (server.waiting, server.requests) == ({}, {})
    server.starts_at_once = True
    server.http2.receive(b"".join(sender.call() for _ in range(3)))
    with pytest.raises(ConnectionFault):
        server.http2.receive(b"".join(map(pack_reset, server.requests)))


def test_holding_costs_a_fraction_of_opening_a_stream(server, sender):
    def count_lines(path):
        data = b"".join(sender.call(path=path) for _ in range(100))
        return count_executed_lines(lambda: server.http2.receive(data))

    assert count_lines("/kv/Put") < 0.5 * count_lines("/kv/Watch")

"""HTTP/2: requests, flow control and per-connection limits."""

import random
import struct
import tracemalloc

import hpack
import pytest
from h2.settings import SettingCodes

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.call import GrpcCall
from danube_raft.etcd.grpc.frames import ACK, END_HEADERS, PREFACE, ConnectionFault, ErrorCode, FrameType, pack_frame
from danube_raft.etcd.grpc.http2 import Http2
from tests.support.etcd.http2_client import REQUEST, Client


def respond_immediately(exchange, body=b"fine"):
    """Respond immediately."""
    exchange.on_end = lambda: (
        exchange.send_headers(200, {"x": "1"}),
        exchange.write(body),
        exchange.finish({"t": "2"}),
    )


def test_request_gets_headers_body_and_trailers():
    client = Client(respond_immediately)
    stream_id = client.request(b"question")
    assert client.response(stream_id) == ({":status": "200", "x": "1"}, b"fine", {"t": "2"}, True)
    assert client.server.streams == {}
    assert client.server.unsent_bytes == 0


def test_grpc_timeout_is_parsed_per_request_despite_header_cache():
    client = Client()
    for timeout, timeout_ms in (("5S", 5_000), ("250m", 250), ("90000u", 90), ("1n", 1)):
        client.request(headers=(*REQUEST, ("grpc-timeout", timeout), ("te", "trailers")))
        assert client.exchanges[-1].headers.timeout_ms == timeout_ms
        assert client.exchanges[-1].headers.fields[":path"] == "/service/Method"


def test_large_response_follows_flow_control_window():
    body = random.Random(1).randbytes(300_000)
    client = Client(lambda exchange: respond_immediately(exchange, body))
    stream_id = client.request()
    # The default window is 65,535 bytes.
    assert len(client.response(stream_id)[1]) == 65_535
    assert client.server.unsent_bytes == len(body) - 65_535
    while not client.response(stream_id)[3]:
        client.h2.increment_flow_control_window(50_000)
        client.h2.increment_flow_control_window(50_000, stream_id)
        client.step()
    assert client.response(stream_id)[1] == body
    assert client.server.unsent_bytes == 0


@pytest.mark.parametrize("size", [0, 100, 65_536])
def test_client_may_change_header_table_size(size):
    client = Client(respond_immediately)
    client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: size})
    client.step()
    assert client.response(client.request()) == ({":status": "200", "x": "1"}, b"fine", {"t": "2"}, True)


def test_larger_initial_window_setting_is_acked_before_more_data_is_sent():
    client = Client(lambda exchange: respond_immediately(exchange, bytes(100)))
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
    client.step()
    stream_id = client.request()
    assert len(client.response(stream_id)[1]) == 10
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100})
    client.step()
    assert len(client.response(stream_id)[1]) == 100


def test_data_is_queued_while_transport_is_paused():
    client = Client()
    client.request()
    (exchange,) = client.exchanges
    client.server.is_paused = True
    unsent_at_callback = []
    exchange.on_sent = lambda: unsent_at_callback.append(client.server.unsent_bytes)
    exchange.send_headers(200, {})
    exchange.write(b"x" * 100)
    assert (client.server.unsent_bytes, unsent_at_callback) == (100, [])
    client.server.is_paused = False
    client.server.resume()
    assert (client.server.unsent_bytes, unsent_at_callback) == (0, [0])


def test_cancelled_stream_counts_against_stream_limit_until_handler_ends():
    """Otherwise a client could open and reset unlimited requests, each as costly as a completed request."""
    client = Client()
    client.server.max_calls = 2
    cancelled_ids = []
    for _ in range(2):
        stream_id = client.request(end=False)
        exchange = client.exchanges[-1]
        exchange.is_working = True
        exchange.on_close = lambda stream_id=stream_id: cancelled_ids.append(stream_id)
        client.h2.reset_stream(stream_id, int(ErrorCode.CANCEL))
        client.step()
    assert cancelled_ids == [1, 3]
    assert client.resets() == {}
    refused_id = client.request()
    assert client.resets() == {refused_id: ErrorCode.REFUSED_STREAM}
    client.exchanges[0].finish()
    client.request()
    assert len(client.exchanges) == 3


def test_new_stream_is_refused_above_unsent_bytes_limit():
    client = Client(lambda exchange: respond_immediately(exchange, b"x" * 200_000))
    client.server.buffers.memory.response_bytes = 100_000
    client.request()
    refused_id = client.request()
    assert client.resets() == {refused_id: ErrorCode.REFUSED_STREAM}


def test_short_response_overtakes_long_response():
    bodies = iter((bytes(200_000), b"short"))
    client = Client(lambda exchange: respond_immediately(exchange, next(bodies)))
    client.h2.increment_flow_control_window(200_000, client.request())
    client.step()
    short_stream_id = client.request()
    client.h2.increment_flow_control_window(100)
    client.step()
    assert client.response(short_stream_id)[1] == b"short"


def test_long_response_is_not_copied_for_each_frame():
    body = bytes(10_000_000)
    client = Client(lambda exchange: respond_immediately(exchange, body))
    tracemalloc.start()
    try:
        client.request()
        assert tracemalloc.get_traced_memory()[1] < len(body) / 2
    finally:
        tracemalloc.stop()


def test_pings_after_responses_are_not_rate_limited(monkeypatch):
    monkeypatch.setattr(limits, "MAX_CONTROL_FRAMES_PER_S", 10)
    client = Client(respond_immediately)
    for _ in range(20):
        client.request()
        client.h2.ping(bytes(8))
    assert client.goaway_error() is None


def test_client_using_dynamic_header_table_is_served():
    """Some clients ignore the advertised table size. Their second request refers to the headers of the first."""
    encoder, exchanges = hpack.Encoder(), []
    server = Http2(lambda _: None, exchanges.append)
    server.receive(PREFACE + pack_frame(FrameType.SETTINGS, 0, 0) + pack_frame(FrameType.SETTINGS, ACK, 0))
    blocks = [encoder.encode(REQUEST) for _ in range(3)]
    assert len(blocks[1]) < len(blocks[0])
    for block_index, block in enumerate(blocks):
        server.receive(pack_frame(FrameType.HEADERS, END_HEADERS, 2 * block_index + 1, block))
    assert [exchange.headers.fields for exchange in exchanges] == [dict(REQUEST)] * 3


def server_after_frames(*frames):
    """A server that has received these frames from a client."""
    server = Http2(lambda _: None, lambda exchange: None)
    server.receive(PREFACE + pack_frame(FrameType.SETTINGS, 0, 0) + b"".join(frames))
    return server


HEADERS = pack_frame(FrameType.HEADERS, 0x4, 1, bytes.fromhex("838684") + b"\x41\x01a")


@pytest.mark.parametrize(
    ("frames", "code"),
    [
        ([pack_frame(FrameType.PING, 0, 0, bytes(8))] * 3_000, ErrorCode.ENHANCE_YOUR_CALM),
        ([pack_frame(FrameType.SETTINGS, 0, 0)] * 3_000, ErrorCode.ENHANCE_YOUR_CALM),
        ([pack_frame(FrameType.PRIORITY, 0, 5, struct.pack(">IB", 3, 1))] * 3_000, ErrorCode.ENHANCE_YOUR_CALM),
        ([HEADERS, *[pack_frame(FrameType.DATA, 0, 1)] * 3_000], ErrorCode.ENHANCE_YOUR_CALM),
        (
            [pack_frame(FrameType.HEADERS, 0, 1, b""), *[pack_frame(FrameType.CONTINUATION, 0, 1, b"")] * 20],
            ErrorCode.ENHANCE_YOUR_CALM,
        ),
        (
            [pack_frame(FrameType.HEADERS, 0, 1, b"\0" * 16_000)]
            + [pack_frame(FrameType.CONTINUATION, 0, 1, b"\0" * 16_000)] * 3,
            ErrorCode.ENHANCE_YOUR_CALM,
        ),
        (
            [pack_frame(FrameType.HEADERS, 0, 1, b""), pack_frame(FrameType.PING, 0, 0, bytes(8))],
            ErrorCode.PROTOCOL_ERROR,
        ),
        ([pack_frame(FrameType.HEADERS, 0x4, 2, b"")], ErrorCode.PROTOCOL_ERROR),
        ([pack_frame(FrameType.DATA, 0, 7, b"x")], ErrorCode.PROTOCOL_ERROR),
        ([pack_frame(FrameType.PUSH_PROMISE, 0, 1, bytes(4))], ErrorCode.PROTOCOL_ERROR),
        ([pack_frame(FrameType.HEADERS, 0x4, 1, b"\xff\xff\xff")], ErrorCode.COMPRESSION_ERROR),
        ([pack_frame(FrameType.WINDOW_UPDATE, 0, 0, struct.pack(">I", 2**31 - 1))], ErrorCode.FLOW_CONTROL_ERROR),
        ([pack_frame(FrameType.PING, 0, 0, bytes(9))], ErrorCode.FRAME_SIZE_ERROR),
        ([pack_frame(FrameType.DATA, 0, 1, bytes(16_385))], ErrorCode.FRAME_SIZE_ERROR),
        ([pack_frame(FrameType.SETTINGS, 0, 0, bytes(5))], ErrorCode.FRAME_SIZE_ERROR),
    ],
)
def test_protocol_violation_raises_connection_fault(frames, code):
    with pytest.raises(ConnectionFault) as caught:
        server_after_frames(*frames)
    assert caught.value.code == code


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
def test_random_frames_cause_no_crash_or_leak(seed):
    """A client cannot crash the process."""
    rng = random.Random(seed)
    frames = []
    for _ in range(rng.randrange(1, 30)):
        size = rng.choice((0, 1, 4, 5, 6, 8, 9, 30))
        payload = rng.choice((bytes(size), rng.randbytes(size), bytes.fromhex("838684")))
        frames.append(pack_frame(rng.randrange(0, 12), rng.randrange(64), rng.randrange(0, 8), payload))
    data = bytearray(b"".join(frames))
    for _ in range(rng.randrange(3)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    server = server_after_frames()
    try:
        while data:
            size = rng.randrange(1, 40)
            server.receive(bytes(data[:size]))
            del data[:size]
    except ConnectionFault:
        pass
    server.connection_lost()
    assert server.streams == {}
    assert server.unsent_bytes == server.partial_message_bytes == 0


def test_stream_is_reset_if_client_keeps_sending_without_reading():
    client = Client()
    client.server.buffers.memory.response_bytes = 100
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    stream_id = client.request(end=False)
    (exchange,) = client.exchanges
    exchange.send_headers(200, {})
    exchange.on_data = exchange.write
    for _ in range(2):
        client.server.refresh_rate_limits()
        client.h2.send_data(stream_id, bytes(200))
        client.step()
    assert (client.resets(), client.server.unsent_bytes) == ({stream_id: ErrorCode.INTERNAL_ERROR}, 0)


def test_stream_writing_above_unsent_bytes_limit_is_reset():
    client = Client()
    client.server.buffers.memory.response_bytes = 100_000
    _, second, _ = (client.request() for _ in range(3))
    for exchange, size in zip(client.exchanges, (200_000, 200_000, 10), strict=True):
        exchange.send_headers(200, {})
        exchange.write(bytes(size))
        exchange.finish()
    client.step()
    assert (client.resets(), client.server.unsent_bytes) == ({second: ErrorCode.INTERNAL_ERROR}, 200_010 - 65_535)


def test_exceeded_share_resets_only_calls_of_connections_that_hold_much():
    heavy, light = Client(), Client()
    for client, size in ((heavy, 200_000), (light, 66_000)):
        client.server.buffers.memory.response_bytes = 1 << 20
        client.server.buffers.add(1 << 20)
        client.request()
        client.exchanges[0].send_headers(200, {})
        for _ in range(2):
            client.exchanges[0].write(bytes(size))
        client.step()
    assert (heavy.resets(), light.resets()) == ({1: ErrorCode.INTERNAL_ERROR}, {})


def test_batch_of_small_messages_is_sent_above_unsent_bytes_limit():
    client = Client()
    client.server.buffers.memory.response_bytes = 100_000
    client.h2.increment_flow_control_window(100_000)
    client.request()
    client.request(end=False)
    watch, keep_alive = (GrpcCall(exchange, bytes) for exchange in client.exchanges)
    watch.send(bytes(200_000))
    keep_alive.send_batch([bytes(40)] * 1_000)
    client.step()
    assert (client.resets(), client.server.unsent_bytes) == ({}, 200_005 - 65_535)


def cancelled_call_frames(count, first=1):
    """The frames of calls that the client starts, and then cancels all at once."""
    stream_ids = range(first, first + 2 * count, 2)
    header_frames = [
        pack_frame(FrameType.HEADERS, END_HEADERS, stream_id, bytes.fromhex("838684")) for stream_id in stream_ids
    ]
    return b"".join(
        header_frames
        + [
            pack_frame(FrameType.RST_STREAM, 0, stream_id, struct.pack(">I", ErrorCode.CANCEL))
            for stream_id in stream_ids
        ]
    )


def test_client_may_cancel_all_calls_at_once():
    assert server_after_frames(cancelled_call_frames(limits.MIN_CONCURRENT_CALLS)).streams == {}


def test_rapid_resets_close_connection(monkeypatch):
    monkeypatch.setattr(limits, "MAX_STREAM_RESET_BURST", 20)
    monkeypatch.setattr(limits, "MAX_STREAM_RESETS_PER_S", 5)
    server = server_after_frames(cancelled_call_frames(20))
    server.refresh_rate_limits()
    server.receive(cancelled_call_frames(5, first=101))
    with pytest.raises(ConnectionFault, match="too many streams were reset"):
        server.receive(cancelled_call_frames(1, first=201))

"""HTTP/2: requests, flow control and per-connection limits."""

import random
import struct
import tracemalloc

import hpack
import pytest
from h2.settings import SettingCodes
from http2_client import REQUEST, Client

from danube_raft.grpc import limits
from danube_raft.grpc.frames import ACK, END_HEADERS, PREFACE, ConnectionFault, ErrorCode, FrameType, pack_frame
from danube_raft.grpc.http2 import Http2


def answered(exchange, body=b"fine"):
    """Respond immediately."""
    exchange.on_end = lambda: (
        exchange.send_headers(200, {"x": "1"}),
        exchange.write(body),
        exchange.finish({"t": "2"}),
    )


def test_a_request_gets_its_answer():
    client = Client(answered)
    number = client.request(b"question")
    assert client.response(number) == ({":status": "200", "x": "1"}, b"fine", {"t": "2"}, True)
    assert client.server.streams == {}
    assert client.server.unsent_bytes == 0


def test_equal_headers_are_decoded_once_and_the_deadline_each_time():
    client = Client()
    for timeout, ms in (("5S", 5_000), ("250m", 250), ("90000u", 90), ("1n", 1)):
        client.request(headers=(*REQUEST, ("grpc-timeout", timeout), ("te", "trailers")))
        assert client.exchanges[-1].headers.timeout_ms == ms
        assert client.exchanges[-1].headers.fields[":path"] == "/service/Method"


def test_a_large_answer_leaves_as_the_client_takes_it():
    body = random.Random(1).randbytes(300_000)
    client = Client(lambda exchange: answered(exchange, body))
    number = client.request()
    # The default window is 65,535 bytes.
    assert len(client.response(number)[1]) == 65_535
    assert client.server.unsent_bytes == len(body) - 65_535
    while not client.response(number)[3]:
        client.h2.increment_flow_control_window(50_000)
        client.h2.increment_flow_control_window(50_000, number)
        client.step()
    assert client.response(number)[1] == body
    assert client.server.unsent_bytes == 0


@pytest.mark.parametrize("size", [0, 100, 65_536])
def test_a_client_may_change_the_size_of_its_header_table(size):
    client = Client(answered)
    client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: size})
    client.step()
    assert client.response(client.request()) == ({":status": "200", "x": "1"}, b"fine", {"t": "2"}, True)


def test_a_larger_window_is_acknowledged_before_it_is_used():
    client = Client(lambda exchange: answered(exchange, bytes(100)))
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
    client.step()
    number = client.request()
    assert len(client.response(number)[1]) == 10
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100})
    client.step()
    assert len(client.response(number)[1]) == 100


def test_a_paused_transport_gets_nothing_more():
    client = Client()
    client.request()
    (exchange,) = client.exchanges
    client.server.is_paused = True
    sent = []
    exchange.on_sent = lambda: sent.append(client.server.unsent_bytes)
    exchange.send_headers(200, {})
    exchange.write(b"x" * 100)
    assert (client.server.unsent_bytes, sent) == (100, [])
    client.server.is_paused = False
    client.server.resume()
    assert (client.server.unsent_bytes, sent) == (0, [0])


def test_a_client_that_gives_up_frees_what_waits_and_its_place_when_the_work_is_done(monkeypatch):
    """Otherwise a client could open and reset unlimited requests, each as costly as a completed request."""
    monkeypatch.setattr(limits, "MAX_CONCURRENT_CALLS", 2)
    client = Client()
    cancelled = []
    for _ in range(2):
        number = client.request(end=False)
        exchange = client.exchanges[-1]
        exchange.is_working = True
        exchange.on_close = lambda number=number: cancelled.append(number)
        client.h2.reset_stream(number, int(ErrorCode.CANCEL))
        client.step()
    assert cancelled == [1, 3]
    assert client.resets() == {}
    refused = client.request()
    assert client.resets() == {refused: ErrorCode.REFUSED_STREAM}
    client.exchanges[0].finish()
    client.request()
    assert len(client.exchanges) == 3


def test_who_takes_no_answers_gets_no_new_ones(monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_BYTES", 100_000)
    client = Client(lambda exchange: answered(exchange, b"x" * 200_000))
    client.request()
    refused = client.request()
    assert client.resets() == {refused: ErrorCode.REFUSED_STREAM}


def test_large_answers_cost_no_request_while_the_client_takes_them(monkeypatch):
    monkeypatch.setattr(limits, "STALLED_BYTES", 100_000)
    client = Client(lambda exchange: answered(exchange, b"x" * 200_000))
    client.request()
    client.server.check()
    client.request()
    assert client.resets() == {}
    client.server.check()
    refused = client.request()
    assert client.resets() == {refused: ErrorCode.REFUSED_STREAM}


def test_a_short_answer_overtakes_a_long_one():
    bodies = iter((bytes(200_000), b"short"))
    client = Client(lambda exchange: answered(exchange, next(bodies)))
    client.h2.increment_flow_control_window(200_000, client.request())
    client.step()
    short = client.request()
    client.h2.increment_flow_control_window(100)
    client.step()
    assert client.response(short)[1] == b"short"


def test_a_long_answer_is_not_copied_for_each_frame():
    body = bytes(10_000_000)
    client = Client(lambda exchange: answered(exchange, body))
    tracemalloc.start()
    try:
        client.request()
        assert tracemalloc.get_traced_memory()[1] < len(body) / 2
    finally:
        tracemalloc.stop()


def test_a_ping_after_each_answer_is_no_flood(monkeypatch):
    monkeypatch.setattr(limits, "CONTROL_FRAMES_PER_S", 10)
    client = Client(answered)
    for _ in range(20):
        client.request()
        client.h2.ping(bytes(8))
    assert client.goaway_error() is None


def test_a_client_may_keep_its_table_of_headers():
    """Some clients ignore the advertised table size. Their second request refers to the headers of the first."""
    encoder, exchanges = hpack.Encoder(), []
    server = Http2(lambda _: None, exchanges.append)
    server.receive(PREFACE + pack_frame(FrameType.SETTINGS, 0, 0) + pack_frame(FrameType.SETTINGS, ACK, 0))
    blocks = [encoder.encode(REQUEST) for _ in range(3)]
    assert len(blocks[1]) < len(blocks[0])
    for place, block in enumerate(blocks):
        server.receive(pack_frame(FrameType.HEADERS, END_HEADERS, 2 * place + 1, block))
    assert [exchange.headers.fields for exchange in exchanges] == [dict(REQUEST)] * 3


def raw(*frames):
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
def test_what_no_client_does_ends_the_connection(frames, code):
    with pytest.raises(ConnectionFault) as caught:
        raw(*frames)
    assert caught.value.code == code


@pytest.mark.parametrize("seed", range(200))
def test_any_bytes_end_in_a_fault_or_in_silence(seed):
    """A client cannot crash the process."""
    source = random.Random(seed)
    frames = []
    for _ in range(source.randrange(1, 30)):
        size = source.choice((0, 1, 4, 5, 6, 8, 9, 30))
        payload = source.choice((bytes(size), source.randbytes(size), bytes.fromhex("838684")))
        frames.append(pack_frame(source.randrange(0, 12), source.randrange(64), source.randrange(0, 8), payload))
    data = bytearray(b"".join(frames))
    for _ in range(source.randrange(3)):
        data[source.randrange(len(data))] = source.randrange(256)
    server = raw()
    try:
        while data:
            size = source.randrange(1, 40)
            server.receive(bytes(data[:size]))
            del data[:size]
    except ConnectionFault:
        pass
    server.connection_lost()
    assert server.streams == {}
    assert server.unsent_bytes == server.partial_bytes == 0


def test_a_stalled_client_cannot_go_on_asking_on_an_open_stream(monkeypatch):
    monkeypatch.setattr(limits, "STALLED_BYTES", 100)
    client = Client()
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    number = client.request(end=False)
    (exchange,) = client.exchanges
    exchange.send_headers(200, {})
    exchange.on_data = exchange.write
    for _ in range(2):
        client.server.check()
        client.h2.send_data(number, bytes(200))
        client.step()
    assert (client.resets(), client.server.unsent_bytes) == ({number: ErrorCode.INTERNAL_ERROR}, 0)


def test_answers_to_requests_that_were_accepted_together_have_a_limit(monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_BYTES", 100_000)
    client = Client()
    _, second, _ = (client.request() for _ in range(3))
    for exchange, size in zip(client.exchanges, (200_000, 200_000, 10), strict=True):
        exchange.send_headers(200, {})
        exchange.write(bytes(size))
        exchange.finish()
    client.step()
    assert (client.resets(), client.server.unsent_bytes) == ({second: ErrorCode.INTERNAL_ERROR}, 200_010 - 65_535)


def cancelled(count, first=1):
    """The frames of calls that the client starts, and then cancels all at once."""
    numbers = range(first, first + 2 * count, 2)
    opened = [pack_frame(FrameType.HEADERS, END_HEADERS, number, bytes.fromhex("838684")) for number in numbers]
    return b"".join(
        opened
        + [pack_frame(FrameType.RST_STREAM, 0, number, struct.pack(">I", ErrorCode.CANCEL)) for number in numbers]
    )


def test_a_client_may_cancel_all_of_its_calls_at_once():
    assert raw(cancelled(limits.MAX_CONCURRENT_CALLS)).streams == {}


def test_a_client_that_keeps_resetting_streams_loses_the_connection(monkeypatch):
    monkeypatch.setattr(limits, "RESET_BURST", 20)
    monkeypatch.setattr(limits, "RESETS_PER_S", 5)
    server = raw(cancelled(20))
    server.check()
    server.receive(cancelled(5, first=101))
    with pytest.raises(ConnectionFault, match="too many streams were reset"):
        server.receive(cancelled(1, first=201))

"""A gRPC call: compressed messages, and how its response and status are sent."""

import gzip
import tracemalloc

import pytest

from danube_raft.etcd.grpc.call import GrpcCall, Status
from danube_raft.etcd.grpc.exchange import OUTPUT_BUDGET_S
from danube_raft.etcd.grpc.frames import FrameType, pack_frame
from danube_raft.etcd.grpc.limits import (
    MAX_MESSAGE_BYTES,
    MAX_WAITING_LONG_MESSAGES,
    MESSAGE_START_BYTES,
    OPEN_WINDOW_BYTES,
)
from tests.etcd.api.event_loop import next_iteration
from tests.support.etcd.http2_client import REQUEST, Client

GZIPPED = gzip.compress(b"hello")


def respond_with_size(exchange):
    call = GrpcCall(exchange, bytes)
    call.on_message = lambda message: call.finish(b"%d" % len(message))


def send_compressed(data, encoding="gzip"):
    client = Client(respond_with_size)
    headers = (*REQUEST, ("grpc-encoding", encoding))
    _, body, trailers, _ = client.response(client.request(b"\1" + len(data).to_bytes(4, "big") + data, headers))
    return Status(int(trailers["grpc-status"])), body[5:]


@pytest.mark.parametrize("size", [0, 5, MAX_MESSAGE_BYTES])
def test_gzip_message_is_decompressed(size):
    assert send_compressed(gzip.compress(bytes(size))) == (Status.OK, b"%d" % size)


@pytest.mark.parametrize(
    ("data", "encoding", "status"),
    [
        (GZIPPED, "identity", Status.INTERNAL),
        (GZIPPED, "snappy", Status.UNIMPLEMENTED),
        (GZIPPED[:-1], "gzip", Status.INTERNAL),
        (GZIPPED + b"x", "gzip", Status.INTERNAL),
        (b"hello", "gzip", Status.INTERNAL),
    ],
    ids=["no encoding", "unknown encoding", "truncated", "trailing bytes", "not gzip"],
)
def test_undecodable_compressed_message_is_rejected(data, encoding, status):
    assert send_compressed(data, encoding) == (status, b"")


def test_decompression_stops_at_the_size_limit():
    data = gzip.compress(bytes(7 * MAX_MESSAGE_BYTES))
    tracemalloc.start()
    try:
        assert send_compressed(data) == (Status.RESOURCE_EXHAUSTED, b"")
        assert tracemalloc.get_traced_memory()[1] < 4 * MAX_MESSAGE_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("has_sent", [False, True])
def test_error_before_first_message_is_sent_trailers_only(has_sent):
    client = Client()
    stream_id = client.request()
    call = GrpcCall(client.exchanges[0], bytes)
    if has_sent:
        call.send(b"first")
    call.finish(status=Status.UNAVAILABLE, text="no leader")
    client.step()
    response_headers = {":status": "200", "content-type": "application/grpc"}
    status = {"grpc-status": "14", "grpc-message": "no leader"}
    headers, _, trailers, has_ended = client.response(stream_id)
    assert (headers, trailers, has_ended) == (
        (response_headers, status, True) if has_sent else (response_headers | status, response_headers | status, True)
    )


async def test_response_in_parts_yields_to_the_event_loop(monkeypatch):
    sent_sizes = []
    monkeypatch.setattr("danube_raft.etcd.grpc.exchange.monotonic", lambda: 0.3 * OUTPUT_BUDGET_S * sum(sent_sizes))

    def respond_in_parts(exchange):
        exchange.send_headers(200, {})
        exchange.on_end = lambda: exchange.finish_with_parts([b"x"] * 6, sent_sizes.append)

    client = Client(respond_in_parts)
    stream_id = client.request(b"request")
    assert sum(sent_sizes) == 4
    await next_iteration()
    client.step()
    assert client.response(stream_id)[1] == b"x" * 6


def open_long_message(size_bytes):
    """Start a call whose handler withholds its credit. Returns the client, the stream ID and the announced sizes."""
    sizes = []

    def serve(exchange):
        respond_with_size(exchange)
        client.exchanges.append(exchange)
        exchange.on_long_message = lambda size: (sizes.append(size), exchange.withhold_credit())

    client = Client(serve)
    start = (b"\0" + size_bytes.to_bytes(4, "big")).ljust(OPEN_WINDOW_BYTES, b"\0")
    return client, client.request(start, end=False), sizes


def test_rest_of_a_long_message_waits_for_credit():
    client, stream_id, sizes = open_long_message(80_000)
    assert (sizes, client.h2.local_flow_control_window(stream_id)) == ([80_000], 0)
    client.exchanges[0].grant_credit()
    client.step()
    client.h2.send_data(stream_id, bytes(80_005 - OPEN_WINDOW_BYTES), end_stream=True)
    client.step()
    assert client.response(stream_id)[1][5:] == b"80000"


def test_truncated_long_message_returns_its_memory():
    client, stream_id, _ = open_long_message(80_000)
    client.exchanges[0].grant_credit()
    client.h2.end_stream(stream_id)
    client.step()
    assert (client.exchanges[0].is_closed, client.server.buffers.memory._held_request_bytes) == (True, 0)


def test_client_that_sends_without_credit_is_reset():
    client, stream_id, _ = open_long_message(1 << 20)
    client.server.receive(pack_frame(FrameType.DATA, 0, stream_id, bytes(1)))
    assert (client.exchanges[0].is_closed, client.server.buffers.memory._held_request_bytes) == (True, 0)


def test_initial_window_is_small_only_while_many_long_messages_wait():
    client, windows = Client(), []
    for change in (MAX_WAITING_LONG_MESSAGES, 1, -2, 1 - MAX_WAITING_LONG_MESSAGES):
        client.server.count_long_messages(change)
        client.step()
        windows.append(client.h2.remote_settings.initial_window_size)
    assert windows == [OPEN_WINDOW_BYTES, MESSAGE_START_BYTES, MESSAGE_START_BYTES, OPEN_WINDOW_BYTES]
    assert client.server._control_frame_count == 1, "only the client's own settings count against its limit"

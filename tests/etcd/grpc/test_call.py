"""A gRPC call: compressed messages, and how its response and status are sent."""

import gzip
import tracemalloc

import pytest

from danube_raft.etcd.grpc.call import GrpcCall, Status
from danube_raft.etcd.grpc.exchange import OUTPUT_BUDGET_S
from danube_raft.etcd.grpc.limits import MAX_MESSAGE_BYTES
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

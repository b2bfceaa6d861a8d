"""A gRPC call: compressed messages, and how its status is sent."""

import gzip
import tracemalloc

import pytest
from http2_client import REQUEST, Client

from danube_raft.grpc.call import GrpcCall, Status
from danube_raft.grpc.limits import MESSAGE_BYTES

PACKED = gzip.compress(b"hello")


def measure(exchange):
    call = GrpcCall(exchange, bytes)
    call.on_message = lambda message: call.finish(b"%d" % len(message))


def send_compressed(data, encoding="gzip"):
    client = Client(measure)
    headers = (*REQUEST, ("grpc-encoding", encoding))
    _, body, trailers, _ = client.response(client.request(b"\1" + len(data).to_bytes(4, "big") + data, headers))
    return Status(int(trailers["grpc-status"])), body[5:]


@pytest.mark.parametrize("size", [0, 5, MESSAGE_BYTES])
def test_a_message_may_be_compressed_with_gzip(size):
    assert send_compressed(gzip.compress(bytes(size))) == (Status.OK, b"%d" % size)


@pytest.mark.parametrize(
    ("data", "encoding", "status"),
    [
        (PACKED, "identity", Status.INTERNAL),
        (PACKED, "snappy", Status.UNIMPLEMENTED),
        (PACKED[:-1], "gzip", Status.INTERNAL),
        (PACKED + b"x", "gzip", Status.INTERNAL),
        (b"hello", "gzip", Status.INTERNAL),
    ],
    ids=["no encoding", "unknown encoding", "truncated", "trailing bytes", "not gzip"],
)
def test_a_message_that_cannot_be_decompressed_is_rejected(data, encoding, status):
    assert send_compressed(data, encoding) == (status, b"")


def test_decompression_stops_at_the_size_limit():
    data = gzip.compress(bytes(7 * MESSAGE_BYTES))
    tracemalloc.start()
    try:
        assert send_compressed(data) == (Status.RESOURCE_EXHAUSTED, b"")
        assert tracemalloc.get_traced_memory()[1] < 4 * MESSAGE_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("has_sent", [False, True])
def test_an_error_before_any_message_is_sent_trailers_only(has_sent):
    client = Client()
    number = client.request()
    call = GrpcCall(client.exchanges[0], bytes)
    if has_sent:
        call.send(b"first")
    call.finish(status=Status.UNAVAILABLE, text="no leader")
    client.step()
    head = {":status": "200", "content-type": "application/grpc"}
    status = {"grpc-status": "14", "grpc-message": "no leader"}
    headers, _, trailers, ended = client.response(number)
    assert (headers, trailers, ended) == ((head, status, True) if has_sent else (head | status, head | status, True))

"""Requests that arrive in many chunks: they are assembled intact, in linear time and within the flow-control window."""

import base64
import random
import time

import pytest

from danube_raft.etcd.api.gateway import JsonCall
from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.call import GrpcCall
from danube_raft.etcd.grpc.exchange import UNKNOWN_CALLER, ignore
from danube_raft.etcd.grpc.frames import END_STREAM, FrameType, pack_frame
from danube_raft.etcd.grpc.http1 import Http1
from tests.support.etcd.http2_client import Client

CHUNK_BYTES = 512
TOTAL_BYTES = 1_500_000


def split(data, size=CHUNK_BYTES):
    return [data[offset : offset + size] for offset in range(0, len(data), size)]


def grpc_body(value):
    return b"\0" + len(value).to_bytes(4, "big") + value


def json_body(value):
    return b'{"value": "%b"}' % base64.b64encode(value)


def open_http1(body):
    """Start a request. Returns the server, the exchange, and the input that carries `body`."""
    exchanges = []
    server = Http1(ignore, exchanges.append, UNKNOWN_CALLER, ignore)
    server.receive(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % len(body))
    return server, exchanges[0], body


def open_http2(body):
    client = Client()
    stream_id = client.request(end=False)
    frames = [pack_frame(FrameType.DATA, 0, stream_id, chunk) for chunk in split(body)]
    return client.server, client.exchanges[0], b"".join(frames) + pack_frame(FrameType.DATA, END_STREAM, stream_id)


@pytest.mark.slow
@pytest.mark.parametrize("open_request", [open_http1, open_http2])
@pytest.mark.parametrize("encode", [grpc_body, json_body])
def test_large_request_costs_no_more_per_byte_than_small_requests(open_request, encode):
    def measure_cpu_s(request_count):
        body, received, cpu_s = encode(bytes(TOTAL_BYTES // request_count)), [], 0.0
        for _ in range(request_count):
            server, exchange, data = open_request(body)
            call = GrpcCall(exchange, bytes) if encode is grpc_body else JsonCall(exchange, "/etcdserverpb.KV/Put")
            call.on_message = received.append
            chunks = split(data)
            started_at = time.thread_time()
            for chunk in chunks:
                server.receive(chunk)
            cpu_s += time.thread_time() - started_at
        assert len(received) == request_count
        return cpu_s

    # Noise may spoil one measurement, but quadratic time spoils all of them.
    assert any(measure_cpu_s(1) < 2 * measure_cpu_s(20) for _ in range(5))


@pytest.mark.parametrize("chunk_bytes", [1, 3, 7, 64])
def test_messages_are_delivered_as_soon_as_they_are_complete(chunk_bytes):
    rng, client, received = random.Random(chunk_bytes), Client(), []
    client.request(end=False)
    (exchange,) = client.exchanges
    GrpcCall(exchange, lambda message: message).on_message = received.append
    sent = [rng.randbytes(rng.choice((0, 1, 5, 100))) for _ in range(50)]
    for chunk_count, chunk in enumerate(split(b"".join(map(grpc_body, sent)), chunk_bytes)):
        exchange.on_data(chunk)
        buffered_bytes = chunk_count * chunk_bytes + len(chunk) - sum(len(grpc_body(each)) for each in received)
        assert client.server.partial_message_bytes == buffered_bytes
        assert received == sent or buffered_bytes < len(grpc_body(sent[len(received)]))
    assert (received, set(map(type, received))) == (sent, {bytes})


def test_long_request_stream_never_exhausts_its_window():
    client = Client()
    stream_id = client.request(end=False)
    chunk = bytes(limits.MESSAGE_START_BYTES)
    for _ in range(2 * limits.RECEIVE_WINDOW_BYTES // len(chunk)):
        client.h2.send_data(stream_id, chunk)
        client.step()
        assert client.h2.local_flow_control_window(stream_id) >= limits.MIN_CONNECTION_WINDOW_BYTES

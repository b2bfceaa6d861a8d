"""HTTP/1.1: sequential requests on one connection."""

import pytest

from danube_raft.etcd.grpc.call import GrpcCall
from danube_raft.etcd.grpc.exchange import UNKNOWN_CALLER
from danube_raft.etcd.grpc.http1 import Http1


def test_malformed_pipelined_request_closes_after_response():
    """The response may be sent from a callback, which does not expect an error caused by this client."""
    output, exchanges, close_calls = [], [], []
    server = Http1(output.append, exchanges.append, UNKNOWN_CALLER, lambda: close_calls.append(True))
    server.receive(b"GET /a HTTP/1.1\r\nhost: a\r\n\r\n{}POST /b HTTP/1.1\r\nhost: a\r\n\r\n")
    (exchange,) = exchanges
    assert not close_calls
    exchange.send_headers(200, {"content-length": "0"})
    exchange.finish()
    responses = b"".join(output)
    assert responses.startswith(b"HTTP/1.1 200 ")
    assert b"HTTP/1.1 400 " in responses
    assert close_calls


def test_grpc_response_over_http1_sends_headers_once():
    """gRPC requires HTTP/2. A client that sends it over HTTP/1.1 gets a response and affects no other client."""
    output, exchanges = [], []
    server = Http1(output.append, exchanges.append, UNKNOWN_CALLER, lambda: None)
    server.receive(b"POST /etcdserverpb.KV/Range HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\n\0\0\0\0\0")
    GrpcCall(exchanges[0], bytes).finish(b"answer")
    assert b"".join(output).count(b"HTTP/1.1 200 ") == 1
    assert server.is_idle


def test_pipelined_input_beyond_limit_closes_connection():
    close_calls = []
    server = Http1(lambda _: None, lambda _: None, UNKNOWN_CALLER, lambda: close_calls.append(True))
    server.receive(b"GET /watch HTTP/1.1\r\nhost: a\r\n\r\n")
    for _ in range(3):
        server.receive(bytes(1 << 20))
    assert close_calls


def test_no_request_is_served_while_transport_is_paused():
    exchanges = []

    def serve(exchange):
        exchanges.append(exchange)
        server.is_paused = True
        exchange.send_headers(200, {"content-length": "0"})
        exchange.on_end = exchange.finish

    server = Http1(lambda _: None, serve, UNKNOWN_CALLER, pytest.fail)
    server.receive(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 3)
    assert len(exchanges) == 1
    server.is_paused = False
    server.resume()
    assert len(exchanges) == 2


def test_unread_response_beyond_limit_closes_connection():
    exchanges, close_calls = [], []
    server = Http1(lambda _: None, exchanges.append, UNKNOWN_CALLER, lambda: close_calls.append(True))
    server.buffers.memory.response_bytes = 100
    server.receive(b"GET /watch HTTP/1.1\r\nhost: a\r\n\r\n")
    (exchange,) = exchanges
    exchange.send_headers(200, {})
    server.is_paused = True
    exchange.write(bytes(200))
    assert not close_calls
    exchange.write(bytes(200))
    assert close_calls
    assert exchange.is_finished

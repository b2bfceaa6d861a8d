"""HTTP/1.1: sequential requests on one connection."""

import pytest

from danube_raft.grpc import limits
from danube_raft.grpc.call import GrpcCall
from danube_raft.grpc.exchange import UNKNOWN_CALLER
from danube_raft.grpc.http1 import Http1


def test_what_is_no_request_behind_one_ends_the_connection_after_its_answer():
    """The response may be sent from a callback, which does not expect an error caused by this client."""
    sent, exchanges, closed = [], [], []
    server = Http1(sent.append, exchanges.append, UNKNOWN_CALLER, lambda: closed.append(True))
    server.receive(b"GET /a HTTP/1.1\r\nhost: a\r\n\r\n{}POST /b HTTP/1.1\r\nhost: a\r\n\r\n")
    (exchange,) = exchanges
    assert not closed
    exchange.send_headers(200, {"content-length": "0"})
    exchange.finish()
    answers = b"".join(sent)
    assert answers.startswith(b"HTTP/1.1 200 ")
    assert b"HTTP/1.1 400 " in answers
    assert closed


def test_an_answer_begins_once():
    """gRPC requires HTTP/2. A client that sends it over HTTP/1.1 gets a response and affects no other client."""
    sent, exchanges = [], []
    server = Http1(sent.append, exchanges.append, UNKNOWN_CALLER, lambda: None)
    server.receive(b"POST /etcdserverpb.KV/Range HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\n\0\0\0\0\0")
    GrpcCall(exchanges[0], bytes).finish(b"answer")
    assert b"".join(sent).count(b"HTTP/1.1 200 ") == 1
    assert server.is_idle


def test_requests_behind_an_open_answer_have_a_limit():
    closed = []
    server = Http1(lambda _: None, lambda _: None, UNKNOWN_CALLER, lambda: closed.append(True))
    server.receive(b"GET /watch HTTP/1.1\r\nhost: a\r\n\r\n")
    for _ in range(3):
        server.receive(bytes(1 << 20))
    assert closed


def test_a_client_that_takes_no_answers_gets_no_new_ones():
    served = []

    def serve(exchange):
        served.append(exchange)
        server.is_paused = True
        exchange.send_headers(200, {"content-length": "0"})
        exchange.on_end = exchange.finish

    server = Http1(lambda _: None, serve, UNKNOWN_CALLER, pytest.fail)
    server.receive(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 3)
    assert len(served) == 1
    server.is_paused = False
    server.resume()
    assert len(served) == 2


def test_an_open_answer_that_the_client_does_not_take_has_a_limit(monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_BYTES", 100)
    exchanges, closed = [], []
    server = Http1(lambda _: None, exchanges.append, UNKNOWN_CALLER, lambda: closed.append(True))
    server.receive(b"GET /watch HTTP/1.1\r\nhost: a\r\n\r\n")
    (exchange,) = exchanges
    exchange.send_headers(200, {})
    server.is_paused = True
    exchange.write(bytes(200))
    assert not closed
    exchange.write(bytes(200))
    assert closed
    assert exchange.is_finished

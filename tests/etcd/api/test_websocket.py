"""The JSON gateway over WebSocket, with the test in the roles of the transport and the node."""

import json
import random
import sys

import pytest
from wsproto.connection import CLIENT, Connection
from wsproto.events import CloseConnection, Ping, Pong, TextMessage

from danube_raft.config import Config
from danube_raft.etcd.api import front, gateway
from danube_raft.etcd.grpc import limits, websocket
from danube_raft.etcd.grpc.exchange import Caller
from danube_raft.etcd.grpc.http1 import Http1
from danube_raft.wire.limits import WATCH_CREDIT_BYTES
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import FakeLink, events_frame, reply
from tests.etcd.api.websocket_client import upgrade_request
from tests.fuzz.etcd_inputs import EtcdInputs
from tests.support.suite.seeds import series

CREATE = '{"create_request": {"key": "YQ=="}}'


class SteppedWebSocket:
    """A connection to a port whose node is simulated by the test."""

    def __init__(self, request):
        self.link, self.output, self.is_closed = FakeLink(), bytearray(), False
        router = front.EtcdRouter(self.link, has_cluster_key=False)
        self.server = Http1(self.output.extend, router.serve, Caller(is_local=True), self._close)
        self.client = Connection(CLIENT)
        self.server.receive(request)

    def _close(self):
        self.is_closed = True

    def send(self, *events):
        for event in events:
            self.server.receive(self.client.send(event))

    def take_events(self):
        if self.output.startswith(b"HTTP/1.1 101 "):
            del self.output[: self.output.index(b"\r\n\r\n") + 4]
        self.client.receive_data(bytes(self.output))
        self.output.clear()
        return list(self.client.events())


def open_watch():
    connection = SteppedWebSocket(upgrade_request())
    connection.send(TextMessage(CREATE))
    connection.link.watch_callbacks[0](reply(1, 5))
    (created,) = connection.take_events()
    assert json.loads(created.data)["result"]["created"]
    return connection


@pytest.mark.parametrize(
    ("path", "headers", "settings", "status"),
    [
        ("/v3/watch", {}, {}, 101),
        ("/v3beta/watch?method=POST", {"Connection": "keep-alive, Upgrade", "Upgrade": "WebSocket"}, {}, 101),
        ("/v3/watch", {"Origin": "http://localhost"}, {}, 403),
        ("/v3/watch", {}, {"etcd_host_whitelist": "host1"}, 421),
        ("/v3/watch", {}, {"etcd_json_gateway": False}, 404),
        ("/v3/watch", {"Sec-WebSocket-Version": "8"}, {}, 400),
        ("/v3/watch", {"Sec-WebSocket-Key": None}, {}, 400),
        ("/v3/watch", {"Connection": None}, {}, 501),
        ("/v3/kv/put", {}, {}, 501),
    ],
)
async def test_handshake_follows_the_rules_of_the_port(monkeypatch, path, headers, settings, status):
    monkeypatch.setattr(FakeLink, "config", Config(etcd_listen="127.0.0.1:2379", **settings))
    assert SteppedWebSocket(upgrade_request(path, headers)).output.startswith(b"HTTP/1.1 %d " % status)


async def test_handshake_without_wsproto_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, websocket.__name__, None)
    assert b"danube-raft[etcd]" in SteppedWebSocket(upgrade_request()).output


async def test_frames_that_arrive_with_the_handshake_are_served():
    connection = SteppedWebSocket(upgrade_request() + Connection(CLIENT).send(Ping(b"a")))
    assert connection.take_events() == [Pong(b"a")]


@pytest.mark.parametrize(
    ("data", "code"),
    [(Connection(CLIENT).send(CloseConnection(1001)), 1001), (b"\x81\x02{}", 1002), (b"\x81\x81\0\0\0\0\xff", 1007)],
    ids=["close", "unmasked", "not-utf-8"],
)
async def test_close_or_malformed_frame_cancels_the_watches(data, code):
    connection = open_watch()
    connection.server.receive(data + connection.client.send(TextMessage(CREATE)))
    assert ([event.code for event in connection.take_events()], connection.is_closed) == ([code], True)
    assert (connection.link.one_way_requests, len(connection.link.watch_callbacks)) == ([("watch_cancel", 1)], 1)


async def test_lost_connection_cancels_the_watches():
    connection = open_watch()
    connection.server.connection_lost()
    assert connection.link.one_way_requests == [("watch_cancel", 1)]


@pytest.mark.parametrize("text", ["{", r'{"\ud800": 1}', r'{"create_request": {"filters": [1e999]}}'])
async def test_invalid_json_fails_the_call(text):
    connection = open_watch()
    connection.send(TextMessage(text))
    error, _ = connection.take_events()
    assert (json.loads(error.data)["error"]["code"], connection.is_closed) == (3, True)


async def test_size_limit_applies_to_each_message(monkeypatch):
    monkeypatch.setattr(front, "max_message_bytes", lambda _: 100)
    connection = open_watch()
    half = " " * (100 * gateway.JSON_BYTES_PER_PROTOBUF_BYTE // 2 + 1)
    connection.send(TextMessage(half), TextMessage(half), TextMessage(half, message_finished=False))
    assert (connection.take_events(), connection.server.partial_message_bytes) == ([], len(half))
    connection.send(TextMessage(half, message_finished=False))
    error, _ = connection.take_events()
    assert (json.loads(error.data)["error"]["code"], connection.is_closed) == (8, True)


@pytest.mark.parametrize("event", [Ping(), Pong(), TextMessage("", message_finished=False)])
async def test_frames_without_a_request_are_limited_per_second(monkeypatch, event):
    monkeypatch.setattr(limits, "MAX_CONTROL_FRAMES_PER_S", 3)
    connection = open_watch()
    for now in (1, 2):
        monkeypatch.setattr(websocket, "monotonic", lambda now=now: now)
        connection.send(event, event, event)
    assert not connection.is_closed
    connection.send(event)
    assert connection.is_closed


async def test_watch_gets_no_credit_while_the_client_is_not_reading():
    connection = open_watch()
    connection.server.is_paused = True
    connection.link.watch_callbacks[0](events_frame(6, value=bytes(WATCH_CREDIT_BYTES // 2)))
    assert connection.link.one_way_requests == []
    connection.server.is_paused = False
    connection.server.resume()
    assert [op for op, *_ in connection.link.one_way_requests] == ["watch_credit"]


async def test_unread_pongs_beyond_the_limit_close_the_connection():
    connection = open_watch()
    connection.server.buffers.memory.response_bytes = 100
    connection.server.is_paused = True
    connection.send(Ping(bytes(120)), Ping())
    assert connection.is_closed


@pytest.mark.parametrize("seed", series(2, long=200))
async def test_random_input_raises_nothing_and_gets_valid_frames(seed):
    rng, inputs = random.Random(seed), EtcdInputs(allow_large=False)
    for _ in range(50):
        data, connection = inputs.websocket(rng), SteppedWebSocket(b"G")
        data = data[1:]
        while data and not connection.is_closed:
            size = rng.choice((1, 7, 500, 1 << 14))
            connection.server.receive(data[:size])
            data = data[size:]
        await next_iteration()
        for on_frame in connection.link.watch_callbacks:
            on_frame(reply(1, 5))
        if connection.output.startswith(b"HTTP/1.1 101 "):
            events = connection.take_events()
            assert [isinstance(event, CloseConnection) for event in events].count(True) == connection.is_closed
            assert all(json.loads(event.data) for event in events if isinstance(event, TextMessage))
        connection.server.connection_lost()
        cancel_count = sum(op == "watch_cancel" for op, *_ in connection.link.one_way_requests)
        assert cancel_count == len(connection.link.watch_callbacks)

"""Every kind of client socket recovers after another server has briefly held its node's port.

ZeroMQ never reconnects a socket after a protocol error.
"""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from danube_raft import MetadataStore, errors
from danube_raft.client.core import watch_protocol
from danube_raft.wire import client as wire
from examples import req_client
from tests.support.client.fake_node import DROP, TIMEOUT_S, put_event
from tests.support.nodes.real_node import until

TIMEOUT_MS = 30_000
CURVE_GREETING = (b"\xff" + bytes(8) + b"\x7f\x03\x01CURVE").ljust(64, b"\0")


@pytest.fixture(params=[b"HTTP/1.1 400 Bad Request\r\n\r\n".ljust(100), CURVE_GREETING], ids=["http", "mechanism"])
def greeting(request):
    return request.param


def hold_port(node, greeting, connection_count=8):
    """Take the node's place for some connections. By default, these are enough for three diagnosed handshakes."""

    def listen():
        with suppress(OSError):  # ZeroMQ closes its listener a moment later
            return socket.create_server(("127.0.0.1", node._port))

    node.close_port()
    with until(listen, "the port") as listener:
        listener.settimeout(TIMEOUT_S)
        for _ in range(connection_count):
            with listener.accept()[0] as connection, suppress(OSError):
                connection.settimeout(0.05)
                connection.sendall(greeting)
                while connection.recv(1_024):
                    pass
    node.open_port()


@pytest.mark.slow
def test_requests_recover(node, open_store, greeting):
    with open_store(node.endpoint, TIMEOUT_MS) as store, ThreadPoolExecutor(1) as pool:
        store.put("/a", 1)
        holder = pool.submit(hold_port, node, greeting)
        while not holder.done():
            with suppress(errors.Unauthenticated):
                store.get("/a")
        holder.result()
        assert store.put("/a", 2).version == 2


@pytest.mark.slow
def test_watch_resumes(node, open_store, greeting):
    with ThreadPoolExecutor(1) as pool, open_store(node.endpoint, TIMEOUT_MS) as store:
        watch = store.watch("/a", from_revision=2)
        events = pool.submit(watch.changes)
        until(lambda: watch.connected, "the subscription")
        hold_port(node, greeting)
        node.until(lambda: node.streams)
        node.send_frame(wire.FRAME_EVENTS, [put_event("/a", b"1", 2)], 2, False)
        assert [event.revision for event in events.result(TIMEOUT_S)] == [2]


def test_watch_fails_after_the_grace_period(node, open_store, monkeypatch):
    monkeypatch.setattr(watch_protocol, "AUTH_GRACE_PERIOD_MS", 100)
    with open_store(node.endpoint, TIMEOUT_MS) as store, store.watch("/a", from_revision=2) as watch:
        until(lambda: watch.changes(10) or watch.connected, "the subscription")
        node.close_port()
        node.secrets = [bytes(32)]
        node.open_port()
        with pytest.raises(errors.Unauthenticated):
            watch.changes(TIMEOUT_MS)
        assert store._endpoints.pacing.outage is None, "another watch could wait for its turn forever"


@pytest.mark.slow
def test_mirror_resumes(node, greeting):
    with MetadataStore(node.endpoint, TIMEOUT_MS) as store, store.mirror("/") as mirror:

        def await_event(key, revision):
            node.until(lambda: node.streams)
            node.send_frame(wire.FRAME_EVENTS, [put_event(key, b"1", revision)], revision, False)
            until(lambda: key in mirror, "the event")

        await_event("/a", 2)
        hold_port(node, greeting)
        await_event("/b", 3)


def test_req_example_recovers(node, greeting):
    with closing(req_client.Client([node.endpoint])) as client, ThreadPoolExecutor(1) as pool:
        node.script.append(DROP)
        put = pool.submit(client.call, "put", "/a", bytes(100_000))
        node.until(lambda: node.requests)
        hold_port(node, greeting, connection_count=1)
        assert put.result(TIMEOUT_S)[1] == 1

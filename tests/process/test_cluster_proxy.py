"""The proxy that partitions real nodes: which traffic it forwards and which it blocks, for each source.

An ineffective fault would let every test that relies on it pass vacuously, so each fault is verified from both ends.
"""

import gc
import itertools
import socket
import threading
import time

import pytest

from danube_raft.testing.proxy import FROM_TARGET, TO_TARGET, Proxy
from tests.support.nodes.real_node import until

SILENCE_S = 0.3
"""How long to wait for data that must not arrive. Loopback takes less than a millisecond."""


class EchoServer:
    """A TCP server that echoes what it receives."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.received = 0
        self.open = []
        self.threads = [threading.Thread(target=self._accept, daemon=True)]
        self.threads[0].start()

    def _accept(self):
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            self.open.append(connection)
            self.threads.append(threading.Thread(target=self._serve, args=(connection,), daemon=True))
            self.threads[-1].start()

    def _serve(self, connection):
        with connection:
            try:
                while data := connection.recv(1 << 16):
                    self.received += len(data)
                    connection.sendall(data)
            except OSError:
                return

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        for thread in self.threads:
            thread.join(5)
        assert not any(thread.is_alive() for thread in self.threads)


@pytest.fixture
def echo():
    server = EchoServer()
    yield server
    server.close()


def connect(proxy):
    host, port = proxy.endpoint.split(":")
    connection = socket.create_connection((host, int(port)), timeout=5)
    connection.settimeout(5)
    return connection


def round_trip(connection, text):
    """Send `text` and return the echo."""
    connection.sendall(text)
    response = b""
    while len(response) < len(text):
        data = connection.recv(len(text) - len(response))
        if not data:
            raise ConnectionResetError
        response += data
    return response


def is_silent(connection):
    connection.settimeout(SILENCE_S)
    try:
        connection.recv(1)
    except TimeoutError:
        return True
    finally:
        connection.settimeout(5)
    return False


def is_closed(connection):
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:
        return True


def test_proxy_partition_resets_open_and_new_connections_until_healed(echo):
    with Proxy(echo.endpoint) as proxy:
        with connect(proxy) as connection_1:
            assert round_trip(connection_1, b"x") == b"x"
            proxy.cut()
            assert is_closed(connection_1)
        with connect(proxy) as connection_2:
            assert is_closed(connection_2)
        assert echo.received == 1
        proxy.heal()
        with connect(proxy) as connection_3:
            assert round_trip(connection_3, b"x") == b"x"


def test_black_hole_holds_data_until_healed(echo):
    with Proxy(echo.endpoint) as proxy, connect(proxy) as connection_1:
        assert round_trip(connection_1, b"x") == b"x"
        proxy.black_hole()
        connection_1.sendall(b"later")
        with connect(proxy) as connection_2:
            connection_2.sendall(b"new")
            assert is_silent(connection_2)
            assert is_silent(connection_1)
            assert echo.received == 1
            proxy.heal()
            assert (connection_1.recv(5), connection_2.recv(3)) == (b"later", b"new")


@pytest.mark.parametrize(("direction", "received"), [(TO_TARGET, 1), (FROM_TARGET, 2)])
def test_black_hole_can_block_one_direction(echo, direction, received):
    with Proxy(echo.endpoint) as proxy, connect(proxy) as connection_1:
        assert round_trip(connection_1, b"x") == b"x"
        proxy.black_hole(direction=direction)
        connection_1.sendall(b"y")
        assert is_silent(connection_1)
        until(lambda: echo.received >= received, "the bytes to reach the server")
        assert echo.received == received
        proxy.heal()
        assert connection_1.recv(1) == b"y"


def test_proxy_fault_affects_only_connections_from_named_source(echo):
    ports = {}

    def resolve_source(port):
        return str(until(lambda: ports.get(port), "the test to name the source"))

    with Proxy(echo.endpoint, resolve_source) as proxy, connect(proxy) as connection_1, connect(proxy) as connection_2:
        ports.update({connection_1.getsockname()[1]: "one", connection_2.getsockname()[1]: "two"})
        assert (round_trip(connection_1, b"1"), round_trip(connection_2, b"2")) == (b"1", b"2")
        proxy.black_hole("one")
        connection_1.sendall(b"held")
        assert round_trip(connection_2, b"passes") == b"passes"
        assert is_silent(connection_1)
        assert (proxy.connections("one"), proxy.connections("two")) == (1, 1)
        proxy.cut("one")
        assert is_closed(connection_1)
        assert round_trip(connection_2, b"passes") == b"passes"
        assert (proxy.connections("one"), proxy.connections("two")) == (0, 1)
        assert proxy.forwarded_bytes(TO_TARGET, "one") == 1


def test_proxy_forwards_while_a_test_moves_the_clock_back(echo, monkeypatch):
    """The proxies of `danube_cluster` share their process with tools such as freezegun."""
    readings_s = itertools.count(2e9, -3_600)
    with Proxy(echo.endpoint) as proxy, connect(proxy) as connection, monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", readings_s.__next__)
        assert round_trip(connection, b"x") == b"x"


@pytest.mark.parametrize("end", [Proxy.close, Proxy.stop_listening])
def test_proxy_leaks_no_connection_that_arrives_as_its_port_closes(echo, end, monkeypatch):
    """The proxy's thread accepts the connection in the same iteration in which it gets the order to stop."""
    with Proxy(echo.endpoint) as proxy, socket.socket() as connection:
        connection.settimeout(5)
        schedule = proxy._loop.call_soon_threadsafe

        def connect_and_schedule(*arguments, **options):
            monkeypatch.undo()
            schedule(lambda: (connection.connect(proxy._address), schedule(*arguments, **options)))

        monkeypatch.setattr(proxy._loop, "call_soon_threadsafe", connect_and_schedule)
        end(proxy)
        proxy.close()
        assert is_closed(connection)
    gc.collect()

"""The client port, and the supervisor's requests to it."""

import socket
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import msgpack
import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import NoConnection, PortInUse, Timeout
from danube_raft.node.handler import OpenPort
from danube_raft.node.transport.client_port import ClientPort, ConnectionCounter, listen
from danube_raft.node.transport.loopback import LoopbackClient
from danube_raft.wire import codec
from danube_raft.wire.client import REQUEST_ID, VERSION
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from tests.support.host.fake_resolver import FakeResolver, has_ipv6
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.suite.skip_policy import NO_IPV6

WAIT_MS = round(WAIT_S * 1_000)


@contextmanager
def client_port(listen_address):
    with (
        zmq.Context() as context,
        closing(ClientPort(context, Config(client_listen=listen_address), Counter())) as port,
    ):
        port.send([OpenPort()])
        yield port


def test_host_of_a_request_outlasts_its_connection_and_ignores_the_handshake():
    (port_number,) = free_ports(1)
    greeting = b"\xff" + bytes(8) + b"\x7f\3\0NULL".ljust(55, b"\0")
    ready = b"\5READY\x0bSocket-Type\0\0\0\6DEALER\x0cPeer-Address\0\0\0\5other"
    with client_port(f"127.0.0.1:{port_number}") as port:
        with socket.create_connection(("127.0.0.1", port_number), WAIT_S, ("127.0.0.5", 0)) as client:
            client.sendall(greeting)
            with client.makefile("rb") as responses:
                assert responses.read(len(greeting) + 8).endswith(b"READY")
            client.sendall(bytes((4, len(ready))) + ready + b"\0\4body")
            assert port.socket.poll(WAIT_MS)
        assert next_request(port).host == "127.0.0.5"


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0", "*", "[::1]", "[::]"])
def test_port_serves_any_listen_address(host):
    if host.startswith("[") and not has_ipv6():
        pytest.skip(NO_IPV6)
    (port_number,) = free_ports(1)
    address = f"{'[::1]' if host.startswith('[') else '127.0.0.1'}:{port_number}"
    with client_port(f"{host}:{port_number}") as port, loopback_to(address) as loopback, ThreadPoolExecutor() as thread:
        response = thread.submit(read, loopback)
        respond(port, next_request(port))
        assert response.result(WAIT_S) == b"answer"


@contextmanager
def loopback_to(address):
    with zmq.Context() as context, closing(LoopbackClient()) as loopback:
        context.ipv6 = address.startswith("[")
        loopback.connect(context, f"tcp://{address}", None)
        yield loopback


def read(loopback, wait_ms=WAIT_MS):
    return loopback.request(EMPTY_RANGE_READ, None, 1_000, wait_ms)[0]


def next_request(port):
    assert port.socket.poll(WAIT_MS)
    return port.receive()[0]


def respond(port, request, result=b"answer"):
    request_id = msgpack.unpackb(request.body)[REQUEST_ID]
    port.send([(request.envelope, codec.pack((VERSION, request_id, 0, 1, 1, 1, 1, result, None, 1, 0)))])


def test_concurrent_loopback_requests_get_their_own_replies():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with client_port(address) as port, loopback_to(address) as loopback, ThreadPoolExecutor(4) as threads:
        calls = [(number, threads.submit(read, loopback), next_request(port)) for number in range(4)]
        with pytest.raises(Timeout):
            read(loopback, 0)
        respond(port, next_request(port), "late")
        for number, response, request in reversed(calls):
            respond(port, request, number)
            assert response.result(WAIT_S) == number
        assert not loopback._reply_by_id


def test_port_listens_on_ipv6_only_host_name(monkeypatch):
    if not has_ipv6():
        pytest.skip(NO_IPV6)
    FakeResolver(monkeypatch).addresses["host1"] = ["::1"]
    port_number = free_ports(1)[0]
    with client_port(f"host1:{port_number}"), socket.create_connection(("::1", port_number), WAIT_S):
        pass


def test_unresolvable_listen_address_is_named_in_error():
    with pytest.raises(PortInUse, match="cannot listen on no-such-host:1: cannot resolve 'no-such-host'"):
        listen(zmq.Context.instance().socket(zmq.ROUTER), "no-such-host:1")


def test_open_connections_are_counted():
    listen_address, counters = f"127.0.0.1:{free_ports(1)[0]}", Counter[str]()
    with (
        zmq.Context() as context,
        closing(ClientPort(context, Config(client_listen=listen_address), counters)) as port,
        closing(ConnectionCounter(context, port, counters, closes_excess=True)) as connections,
    ):
        port.socket.handshake_ivl = 0
        port.send([OpenPort()])
        host, _, port_number = listen_address.partition(":")

        def await_count(count):
            assert connections.socket.poll(WAIT_MS)
            until(lambda: (connections.receive(), counters["client_connections"])[1] == count, "the count")

        with socket.create_connection((host, int(port_number))):
            with socket.create_connection((host, int(port_number))):
                await_count(2)
                port.max_connections = 2
                with socket.create_connection((host, int(port_number)), WAIT_S) as excess:
                    assert connections.socket.poll(WAIT_MS)
                    connections.receive()
                    until(lambda: not excess.recv(100), "the port to close the connection")
                    await_count(2)
            await_count(1)
            port.resume(4_000)
            await_count(0)
            with socket.create_connection((host, int(port_number))):
                await_count(1)


def test_connections_survive_process_pause_if_short_or_no_input_is_queued():
    listen_address = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        client_port(listen_address) as port,
        loopback_to(listen_address) as loopback,
        ThreadPoolExecutor(1) as thread,
    ):
        response = thread.submit(read, loopback, WAIT_MS)
        assert port.socket.poll(WAIT_MS)
        port.resume(2_000)
        (request,) = port.receive() or ()
        assert port.receive() is None
        port.resume(60_000)
        respond(port, request)
        assert response.result(WAIT_S) == b"answer"


HEARTBEAT_CLIENTS_SCRIPT = """
import sys, zmq
from collections import Counter
from danube_raft.config import Config
from danube_raft.node.handler import OpenPort
from danube_raft.node.transport.client_port import ClientPort
with zmq.Context() as context, zmq.Context() as others:
    port = ClientPort(context, Config(client_listen=sys.argv[1]), Counter())
    port.send([OpenPort()])
    clients = [others.socket(zmq.DEALER) for _ in range(8)]
    for client in clients:
        client.linger, client.heartbeat_ivl, client.heartbeat_timeout = 0, 10, 50
        client.connect(f"tcp://{sys.argv[1]}")
        with client.get_monitor_socket(zmq.EVENT_DISCONNECTED) as hung_up:
            while not hung_up.poll(1):
                client.send(b"x" * 20)
            client.disable_monitor()
    port.resume(4_000)
    while port.socket.poll(100):
        while port.receive() is not None:
            pass
    for resource in (*clients, port):
        resource.close()
"""


@pytest.mark.slow
def test_disconnected_zeromq_heartbeat_clients_do_not_crash_node():
    """libzmq 4.3.5 aborts the process that reads their messages, unless the port has dropped its connections before."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    result = subprocess.run(
        [sys.executable, "-c", HEARTBEAT_CLIENTS_SCRIPT, address],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr


def test_loopback_request_times_out_without_listener():
    with (
        loopback_to(f"127.0.0.1:{free_ports(1)[0]}") as loopback,
        pytest.raises(Timeout, match="did not respond within 50 ms"),
    ):
        read(loopback, 50)


def test_closing_loopback_client_fails_pending_requests():
    listen_address = f"127.0.0.1:{free_ports(1)[0]}"
    with client_port(listen_address) as port, ThreadPoolExecutor(1) as thread, loopback_to(listen_address) as loopback:
        response = thread.submit(read, loopback, 10 * WAIT_MS)
        assert port.socket.poll(WAIT_MS)
        loopback.close()
        assert isinstance(response.exception(WAIT_S), NoConnection)


NO_DESCRIPTORS_SCRIPT = """
import os, resource, sys, zmq
from danube_raft.errors import DanubeRaftError
from danube_raft.node.transport.loopback import LoopbackClient
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
own = LoopbackClient()
own.connect(zmq.Context(), f"tcp://127.0.0.1:{sys.argv[1]}", None)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
try:
    while True:
        taken.append(os.dup(0))
except OSError:
    pass
for _ in range(5):
    try:
        own.request(EMPTY_RANGE_READ, None, 10, 10)
    except DanubeRaftError as error:
        print(type(error).__name__)
    os.close(taken.pop())
"""


def test_loopback_request_survives_descriptor_exhaustion():
    """libzmq aborts the process when it can start only some of a context's threads."""
    result = subprocess.run(
        [sys.executable, "-c", NO_DESCRIPTORS_SCRIPT, str(free_ports(1)[0])],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["Timeout"] * 5

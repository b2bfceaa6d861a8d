"""The supervisor's requests to the client port of its own node."""

import socket
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
import zmq
from fake_names import FakeNames, has_ipv6
from ports import free_ports
from real_node import WAIT_S, until
from skip_policy import NO_IPV6

from danube_raft.config import Config
from danube_raft.errors import NoConnection, PortInUse, Timeout
from danube_raft.node.handler import OpenPort
from danube_raft.node.transport.client_port import ClientPort, ConnectionCounter, LoopbackClient, listen

WAIT_MS = round(WAIT_S * 1_000)


@contextmanager
def client_port(listen):
    with (
        zmq.Context() as context,
        closing(ClientPort(context, Config(client_listen=listen), Counter())) as port,
    ):
        port.send([OpenPort()])
        yield port


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0", "*", "[::1]", "[::]"])
def test_a_node_reaches_its_own_port_wherever_it_listens(host):
    """A wildcard address cannot be connected to."""
    if host.startswith("[") and not has_ipv6():
        pytest.skip(NO_IPV6)
    listen = f"{host}:{free_ports(1)[0]}"
    with client_port(listen) as port, closing(LoopbackClient(listen)) as own:
        assert_answered(port, own)


def assert_answered(port, own):
    with ThreadPoolExecutor(1) as thread:
        answer = thread.submit(own.request, b"question", WAIT_MS)
        assert port.socket.poll(WAIT_MS)
        (asked,) = port.receive() or ()
        assert asked.body == b"question"
        port.send([(asked.envelope, b"answer")])
        assert answer.result(WAIT_S) == b"answer"


def test_a_node_reaches_its_own_port_while_the_name_server_is_down(monkeypatch):
    """Otherwise all nodes would report that they are not ready at the same time."""
    names = FakeNames(monkeypatch)
    names.addresses["host1"] = ["127.0.0.1"]
    listen = f"host1:{free_ports(1)[0]}"
    with client_port(listen) as port, closing(LoopbackClient(listen)) as own:
        assert_answered(port, own)
        del names.addresses["host1"]
        assert_answered(port, own)


def test_a_node_listens_on_a_name_with_an_ipv6_address_only(monkeypatch):
    if not has_ipv6():
        pytest.skip(NO_IPV6)
    FakeNames(monkeypatch).addresses["host1"] = ["::1"]
    number = free_ports(1)[0]
    with client_port(f"host1:{number}"), socket.create_connection(("::1", number), WAIT_S):
        pass


def test_a_name_that_nobody_knows_is_named():
    with pytest.raises(PortInUse, match="cannot listen on no-such-host:1: cannot resolve 'no-such-host'"):
        listen(zmq.Context.instance().socket(zmq.ROUTER), "no-such-host:1")


def test_open_connections_are_counted():
    listen, counters = f"127.0.0.1:{free_ports(1)[0]}", Counter[str]()
    with (
        zmq.Context() as context,
        closing(ClientPort(context, Config(client_listen=listen), counters)) as port,
        closing(ConnectionCounter(context, port.socket, counters)) as connections,
    ):
        port.send([OpenPort()])
        host, _, number = listen.partition(":")

        def reaches(count):
            assert connections.socket.poll(WAIT_MS)
            until(lambda: (connections.receive(), counters["client_connections"])[1] == count, "the count")

        with socket.create_connection((host, int(number))):
            with socket.create_connection((host, int(number))):
                reaches(2)
            reaches(1)
            port.resume(4_000)
            reaches(0)
            with socket.create_connection((host, int(number))):
                reaches(1)


def test_a_pause_that_is_short_or_was_used_to_read_costs_no_connection():
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with client_port(listen) as port, closing(LoopbackClient(listen)) as own, ThreadPoolExecutor(1) as thread:
        answer = thread.submit(own.request, b"question", WAIT_MS)
        assert port.socket.poll(WAIT_MS)
        port.resume(2_000)
        (asked,) = port.receive() or ()
        assert port.receive() is None
        port.resume(60_000)
        port.send([(asked.envelope, b"answer")])
        assert answer.result(WAIT_S) == b"answer"


WITH_HEARTBEATS = """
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
    for each in (*clients, port):
        each.close()
"""


def test_clients_with_heartbeats_that_hung_up_do_not_end_the_node():
    """libzmq 4.3.5 aborts the process that reads their messages, unless the port has dropped its connections before."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    done = subprocess.run(
        [sys.executable, "-c", WITH_HEARTBEATS, address],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def test_a_port_that_nobody_listens_on_does_not_answer():
    with (
        closing(LoopbackClient(f"127.0.0.1:{free_ports(1)[0]}")) as own,
        pytest.raises(Timeout, match="did not respond within 50 ms"),
    ):
        own.request(b"question", 50)


def test_a_node_that_stops_does_not_wait_for_its_questions():
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with client_port(listen) as port, ThreadPoolExecutor(1) as thread:
        own = LoopbackClient(listen)
        answer = thread.submit(own.request, b"question", 10 * WAIT_MS)
        assert port.socket.poll(WAIT_MS)
        own.close()
        assert isinstance(answer.exception(WAIT_S), NoConnection)


WITHOUT_DESCRIPTORS = """
import os, resource
from danube_raft.errors import DanubeRaftError
from danube_raft.node.transport.client_port import LoopbackClient
own = LoopbackClient("127.0.0.1:1")
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
try:
    while True:
        taken.append(os.dup(0))
except OSError:
    pass
for _ in range(5):
    try:
        own.request(b"question", 10)
    except DanubeRaftError as error:
        print(type(error).__name__)
    os.close(taken.pop())
"""


def test_a_question_without_descriptors_is_an_error_and_not_the_end_of_the_supervisor():
    """libzmq aborts the process when it can start only some of a context's threads."""
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_DESCRIPTORS], capture_output=True, text=True, timeout=60, check=False
    )
    # Whether the first request gets a descriptor depends on when ZeroMQ releases those of the last socket.
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() in ([first, *["Timeout"] * 4] for first in ("NoConnection", "Timeout"))

"""A query connection closes once it is silent, and never while it is in use. Time passes only in `advance_time`."""

import random
import select
import socket
import threading
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.node.handler import QUERIES, SUPERVISOR, FromPeer, Handler, PeerQuery
from danube_raft.node.transport import peer_query
from danube_raft.node.transport.local_edge import LocalEdge, open_context
from danube_raft.node.transport.loop import Loop, drain
from danube_raft.node.transport.peer_query import MAX_CONNECTED_ADDRESSES, MIN_SILENCE_TIMEOUT_MS, QuerySocket
from danube_raft.node.transport.peers import PeerPort
from danube_raft.wire import local, peer
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.entry import VOTER
from tests.support.host.fake_resolver import FakeResolver
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until

HEADER = peer.Header(7, 1, 2, 0, 1)
REQUEST = peer.GetNodeInfo(1)
REPLY = peer.PrepareInitReply(True, "", 7)
JOIN = peer.Join(VOTER, "h1:1", "h1:2", ())
TIMEOUT_S = MIN_SILENCE_TIMEOUT_MS // 1000


class Network:
    """A `QuerySocket`, and the listeners that it queries."""

    def __init__(self, stack):
        self.stack = stack
        self.context = stack.enter_context(open_context())
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.queries = self.open_queries(Config())

    def open_queries(self, config, cluster_keys=()):
        return self.stack.enter_context(closing(QuerySocket(self.context, config, Counter(), cluster_keys)))

    def open_port(self):
        return self.stack.enter_context(closing(PeerPort(self.context, Config(raft_listen=self.address), Counter())))

    def open_tcp_listener(self):
        host, port = self.address.split(":")
        listener = self.stack.enter_context(socket.create_server((host, int(port))))
        listener.settimeout(WAIT_S)
        return listener

    def accept(self, listener):
        return self.stack.enter_context(listener.accept()[0])

    def send(self, message=REQUEST, address=""):
        self.queries.send([PeerQuery(address or self.address, HEADER, message)])

    def deliver(self, port, message=REQUEST, address=""):
        """Send a query, and return it as the port receives it. Its envelope identifies the connection."""
        self.send(message, address)

        def try_receive():
            assert not list(drain(self.queries))
            return port.receive()

        (incoming,) = until(try_receive, "the query")
        return incoming

    def reply(self, port, incoming):
        port.send([(incoming.envelope, peer.pack(HEADER, REPLY))])
        (reply,) = until(self.queries.receive, "the reply")
        return reply

    def advance_seconds(self, seconds):
        for _ in range(seconds):
            self.queries.advance_time(1000)


@pytest.fixture
def network():
    with ExitStack() as stack:
        yield Network(stack)


def await_end_of_stream(connection):
    """The limit is below libzmq's own handshake timeout of 30 s."""
    connection.settimeout(20)
    with suppress(ConnectionResetError):
        while connection.recv(4_096):
            pass


def test_dead_connection_is_replaced_although_queries_continue(network):
    """A handshake that hangs looks like a connection that libzmq has given up unnoticed: its queue stays full."""
    with network.open_tcp_listener() as listener:
        network.send()
        network.accept(listener)
    port = network.open_port()
    for _ in range(TIMEOUT_S + 1):
        network.send()
        network.advance_seconds(1)
    assert network.deliver(port, peer.GetNodeInfo(2)).message == peer.GetNodeInfo(2)


def test_connection_that_swallows_queries_is_replaced(network):
    port = network.open_port()
    envelopes = []
    for _ in range(TIMEOUT_S + 2):
        envelopes.append(network.deliver(port).envelope)
        network.advance_seconds(1)
    assert envelopes[0] == envelopes[-2] != envelopes[-1]


@pytest.mark.parametrize("stale_message", [peer.Invite(7, b"", VOTER), JOIN], ids=["Invite", "Join"])
def test_queued_query_does_not_reach_a_later_listener(network, stale_message):
    with network.open_tcp_listener() as listener:
        network.send(stale_message)
        connection = network.accept(listener)
    network.advance_seconds(TIMEOUT_S + 1)
    await_end_of_stream(connection)
    assert network.deliver(network.open_port()).message == REQUEST


def test_unused_connection_is_closed_for_both_cluster_keys(network):
    cluster_keys = (ClusterKey(b"a" * 32, b"p" * 32), ClusterKey(b"b" * 32, b"p" * 32))
    network.queries = network.open_queries(Config(), cluster_keys)
    listener = network.open_tcp_listener()
    network.send()
    connections = [network.accept(listener) for _ in cluster_keys]
    network.advance_seconds(TIMEOUT_S + 1)
    for connection in connections:
        await_end_of_stream(connection)
    assert not select.select([listener], [], [], 0.1)[0], "the address is still dialed"


@pytest.mark.parametrize("seed", range(3))
def test_connection_in_use_stays_open_and_loses_no_reply(network, seed):
    """The pause before a query and the delay of its reply each last up to the whole timeout."""
    rng, port = random.Random(seed), network.open_port()
    envelopes = set()
    for _ in range(10):
        message = rng.choice([REQUEST, JOIN, JOIN])
        incoming = network.deliver(port, message)
        envelopes.add(incoming.envelope)
        if message == REQUEST:
            network.advance_seconds(rng.choice([0, TIMEOUT_S]))
            assert network.reply(port, incoming) == FromPeer((network.address.encode(),), HEADER, REPLY)
        network.advance_seconds(rng.choice([1, TIMEOUT_S]))
    assert len(envelopes) == 1


def test_reply_may_take_longer_with_long_election_timeouts(network):
    network.queries = network.open_queries(Config(election_min_ms=5_000, election_max_ms=10_000))
    port = network.open_port()
    incoming = network.deliver(port)
    network.advance_seconds(40)
    assert network.reply(port, incoming).message == REPLY


def test_closing_a_connection_spares_another_to_the_same_ip_address(network, monkeypatch):
    FakeResolver(monkeypatch).addresses["alias"] = ["127.0.0.1"]
    port, alias = network.open_port(), network.address.replace("127.0.0.1", "alias")
    network.deliver(port)
    network.advance_seconds(TIMEOUT_S)
    incoming = network.deliver(port, address=alias)
    network.advance_seconds(1)
    assert network.reply(port, incoming).envelope == (alias.encode(),)


def test_closed_connection_reopens_during_a_dns_outage(network, monkeypatch):
    resolver, address = FakeResolver(monkeypatch), network.address.replace("127.0.0.1", "seed")
    resolver.addresses["seed"] = ["127.0.0.1"]
    port = network.open_port()
    first_envelope = network.deliver(port, address=address).envelope
    network.advance_seconds(TIMEOUT_S + 1)
    resolver.addresses["seed"] = []
    assert network.deliver(port, address=address).envelope != first_envelope


def test_connection_limit_closes_the_least_recently_queried(network):
    port = network.open_port()
    envelopes = set()
    for port_number in free_ports(MAX_CONNECTED_ADDRESSES + 1):
        network.send(address=f"127.0.0.1:{port_number}")
        envelopes.add(network.deliver(port).envelope)
    assert len(envelopes) == 1
    assert len(network.queries.poll_items) == 1 + MAX_CONNECTED_ADDRESSES


class SingleQuery(Handler):
    """Sends one query, and sets no timer."""

    name = "consensus"

    def __init__(self, address):
        super().__init__()
        self.outbox.append((QUERIES, PeerQuery(address, HEADER, REQUEST)))
        self.has_reply = threading.Event()

    def receive(self, edge, message, now):
        self.has_reply.set()


def start_loop(network, config):
    """Run the loop of a `SingleQuery` in a thread until the test ends. Returns the handler."""
    handler = SingleQuery(network.address)
    supervisor, supervisor_edge = (
        network.stack.enter_context(closing(LocalEdge(network.context, "inproc://supervisor", is_binding, 1)))
        for is_binding in (True, False)
    )
    endpoints = {SUPERVISOR: supervisor_edge, QUERIES: network.open_queries(config)}
    thread = threading.Thread(target=Loop(handler, endpoints, config).run)
    thread.start()
    network.stack.callback(thread.join, WAIT_S)
    network.stack.callback(supervisor.send, [local.Stop()])
    return handler


@pytest.mark.slow
def test_loop_receives_a_reply_and_then_closes_the_idle_connection(network, monkeypatch):
    monkeypatch.setattr(peer_query, "MIN_SILENCE_TIMEOUT_MS", 3_000)
    port = network.open_port()
    monitor = network.stack.enter_context(port.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED))
    network.stack.callback(port.socket.disable_monitor)
    config = Config(progress_ms=50, heartbeat_ms=10, election_min_ms=50, election_max_ms=60)
    handler = start_loop(network, config)
    (incoming,) = until(port.receive, "the query")
    port.send([(incoming.envelope, peer.pack(HEADER, REPLY))])
    assert handler.has_reply.wait(WAIT_S)
    assert monitor.poll(WAIT_S * 1000)

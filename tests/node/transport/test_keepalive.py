"""Both ends of every connection detect a vanished host through TCP keepalive, not ZeroMQ heartbeats."""

import os
import socket
from collections import Counter
from contextlib import closing

import psutil
import pytest
import zmq

from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Link
from danube_raft.config import Config
from danube_raft.node.handler import OpenPort, PeerQuery, SetPeers
from danube_raft.node.transport.client_port import ClientPort
from danube_raft.node.transport.local_edge import open_context
from danube_raft.node.transport.peer_query import QuerySocket
from danube_raft.node.transport.peers import PeerLinks, PeerPort, SeedLink
from danube_raft.wire import peer
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until

SECOND_MS = 1_000


def keepalive_states(port):
    """For each TCP connection of this process to or from the port: whether it has keepalive and a user timeout."""
    states = []
    for connection in psutil.Process().net_connections("tcp4"):
        if connection.raddr and port in (connection.laddr.port, connection.raddr.port):
            with socket.socket(fileno=os.dup(connection.fd)) as duplicate:
                has_keepalive = duplicate.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                timeout_ms = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
                states.append(bool(has_keepalive) and timeout_ms >= SECOND_MS)
    return states


def connect_client(context, address):
    return Link(context, address, Keyring(key_file=""))


def connect_peer(context, address):
    links = PeerLinks(context, Counter())
    links.send([SetPeers(((7, address),))])
    return links


def connect_query(context, address):
    queries = QuerySocket(context, Config(), Counter())
    queries.send([PeerQuery(address, peer.Header(0, 1, 0, 0, 0), peer.GetNodeInfo(1))])
    return queries


def connect_seed(context, address):
    return SeedLink(context, address, Config(), Counter(), None)


@pytest.fixture
def context():
    with open_context() as context:
        yield context


@pytest.mark.parametrize(
    ("kind", "connect", "count"),
    [
        (ClientPort, connect_client, 2),
        (PeerPort, connect_peer, 6),
        (PeerPort, connect_query, 2),
        (PeerPort, connect_seed, 2),
    ],
)
def test_connections_use_tcp_keepalive_not_heartbeats(context, kind, connect, count):
    """libzmq 4.3.5 aborts a process that reads from a connection with heartbeats after a fast sender has closed it."""
    (port_number,) = free_ports(1)
    address = f"127.0.0.1:{port_number}"
    with closing(kind(context, Config(client_listen=address, raft_listen=address), Counter())) as port:
        if kind is ClientPort:
            port.send([OpenPort()])
        with closing(connect(context, address)) as sender:
            # ZeroMQ sets the options only after it has established a connection.
            until(lambda: keepalive_states(port_number) == [True] * count, "keepalive on all connections")
            for endpoint in (port, sender):
                assert endpoint.socket.get(zmq.HEARTBEAT_IVL) <= 0

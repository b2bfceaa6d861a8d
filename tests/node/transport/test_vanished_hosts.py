"""Both ends of every connection detect a vanished host through TCP keepalive, not ZeroMQ heartbeats."""

import os
import socket
from collections import Counter
from contextlib import closing

import psutil
import pytest
import zmq
from ports import free_ports
from real_node import until

from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Link
from danube_raft.config import Config
from danube_raft.node.handler import OpenPort, PeerProbe, SetPeers
from danube_raft.node.transport.client_port import ClientPort
from danube_raft.node.transport.local_edge import open_context
from danube_raft.node.transport.peer_probe import ProbeSocket
from danube_raft.node.transport.peers import PeerLinks, PeerPort, SeedLink
from danube_raft.wire import peer

SECOND_MS = 1_000


def connections(port):
    """For each TCP connection of this process to or from the port: its keepalive flag and its user timeout in ms."""
    found = []
    for each in psutil.Process().net_connections("tcp4"):
        if each.raddr and port in (each.laddr.port, each.raddr.port):
            with socket.socket(fileno=os.dup(each.fd)) as probe:
                alive = probe.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                found.append((bool(alive), probe.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)))
    return found


def by_client(context, address):
    return Link(context, address, Keyring(key_file=""))


def by_peer(context, address):
    links = PeerLinks(context, Counter())
    links.send([SetPeers(((7, address),))])
    return links


def by_question(context, address):
    questions = ProbeSocket(context, Config(), Counter())
    questions.send([PeerProbe(address, peer.Header(0, 1, 0, 0, 0), peer.GetNodeInfo(1))])
    return questions


def by_seed(context, address):
    return SeedLink(context, address, Config(), Counter(), None)


@pytest.fixture
def context():
    with open_context() as context:
        yield context


@pytest.mark.parametrize(
    ("kind", "connect", "count"),
    [(ClientPort, by_client, 2), (PeerPort, by_peer, 4), (PeerPort, by_question, 2), (PeerPort, by_seed, 2)],
)
def test_a_connection_to_a_vanished_host_ends_without_heartbeats_of_zeromq(context, kind, connect, count):
    """libzmq 4.3.5 aborts a process that reads from a connection with heartbeats after a fast sender has closed it."""
    (number,) = free_ports(1)
    address = f"127.0.0.1:{number}"
    with closing(kind(context, Config(client_listen=address, raft_listen=address), Counter())) as port:
        if kind is ClientPort:
            port.send([OpenPort()])
        with closing(connect(context, address)) as sender:
            until(lambda: len(connections(number)) == count, "the connection")
            assert all(alive and timeout >= SECOND_MS for alive, timeout in connections(number))
            for end in (port, sender):
                assert end.socket.get(zmq.HEARTBEAT_IVL) <= 0 or end.socket.type == zmq.PULL

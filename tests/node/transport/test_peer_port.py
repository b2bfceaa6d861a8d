"""A Raft port with several addresses."""

import socket
from collections import Counter
from contextlib import closing

import zmq

from danube_raft.config import Config
from danube_raft.node.transport.peers import PeerPort
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S


def test_port_listens_on_every_address():
    (port_number,) = free_ports(1)
    addresses = [("127.0.0.1", port_number), ("127.0.0.2", port_number)]
    config = Config(raft_listen=f"localhost:{port_number},127.0.0.2:{port_number},127.0.0.1:0")
    with zmq.Context() as context, closing(PeerPort(context, config, Counter())):
        for address in addresses:
            with socket.create_connection(address, WAIT_S) as connection:
                assert connection.recv(1) == b"\xff"

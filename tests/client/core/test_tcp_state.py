"""The kernel's view of real connections. The release check's case `forgotten` covers a dead connection."""

import socket
import sys
from contextlib import suppress

import pytest

from danube_raft.client.core.tcp_state import TcpState, read_tcp_state
from tests.support.nodes.real_node import until


@pytest.fixture
def connection_pair():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as node,
    ):
        yield client, node


def test_connection_that_has_received_bytes_is_downloading(connection_pair, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.tcp_state.MAX_PACKET_GAP_MS", 60_000)
    client, node = connection_pair
    assert read_tcp_state(client.fileno()) == TcpState()
    node.sendall(b"x")
    client.recv(1)
    assert read_tcp_state(client.fileno()) == TcpState(is_downloading=True)


def test_upload_to_a_node_that_does_not_read_is_neither_moving_nor_dead(connection_pair):
    client, _ = connection_pair
    client.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            client.send(bytes(1 << 20))
    until(lambda: read_tcp_state(client.fileno()) == TcpState(), "the node's window to close")


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_other_descriptors_and_systems_report_nothing(monkeypatch, platform):
    monkeypatch.setattr(sys, "platform", platform)
    first, second = socket.socketpair()
    with first, second:
        assert read_tcp_state(first.fileno()) == read_tcp_state(2**20) == TcpState()
        first.sendall(b"x")

"""The kernel's view of real connections."""

import ctypes
import socket
import struct
import sys
from contextlib import suppress

import pytest

from danube_raft.client.core.tcp_state import is_connection_dead
from tests.support.nodes.real_node import until

SO_ATTACH_FILTER, BPF_RETURN = 26, 6


@pytest.fixture
def connection_pair():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as node,
    ):
        yield client, node


@pytest.mark.slow
def test_connection_whose_packets_are_dropped_is_dead(connection_pair):
    client, node = connection_pair
    assert not is_connection_dead(client.fileno())
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    node.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))
    client.sendall(b"x")
    until(lambda: is_connection_dead(client.fileno()), "the connection to be dead")


def test_connection_to_a_node_that_does_not_read_is_not_dead(connection_pair, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.tcp_state.MAX_PACKET_GAP_MS", -1)
    client, _ = connection_pair
    client.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            client.send(bytes(1 << 20))
    until(lambda: not is_connection_dead(client.fileno()), "the node's window to close")


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_other_descriptors_and_systems_report_nothing(monkeypatch, platform):
    monkeypatch.setattr(sys, "platform", platform)
    first, second = socket.socketpair()
    with first, second:
        assert not any(map(is_connection_dead, (first.fileno(), 2**20)))
        first.sendall(b"x")

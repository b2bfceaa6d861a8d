"""Authentication on the client port, tested with plain ZeroMQ sockets as a client in any language would use."""

import errno
import os
import secrets
import shutil
from collections import Counter
from contextlib import closing

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import Fatal
from danube_raft.node.handler import OpenPort
from danube_raft.node.system.descriptors import (
    client_port_reserve,
    etcd_port_reserve,
    max_client_port_connections,
    max_client_port_descriptors,
)
from danube_raft.node.transport import authenticator
from danube_raft.node.transport.authenticator import (
    AUTHENTICATION_FAILURE,
    TEMPORARY_ERROR,
    Authenticator,
    ConnectionLimit,
    check_libzmq,
)
from danube_raft.node.transport.client_port import ClientPort, InternalPort
from danube_raft.wire.credentials import NodeKeys, public_key
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports

WAIT_MS = 5_000
REJECTION_WAIT_MS = 300
"""Long enough for a connection on one machine."""


class GuardedPort:
    """A client port with its authenticator, polled as the loop does."""

    def __init__(
        self, keys, connections_max=0, rejection_status=AUTHENTICATION_FAILURE, internal_address="", **settings
    ):
        self.known_keys = set()
        self.trusted_keys = set()
        self.counters = Counter()
        self.context = zmq.Context()
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.authenticator = Authenticator(
            self.context,
            self.counters,
            lambda key: keys is None or key in self.known_keys | self.trusted_keys,
            rejection_status,
            ConnectionLimit(connections_max),
            lambda key: key in self.trusted_keys,
        )
        node = None if keys is None else NodeKeys((keys.cluster,), secrets.token_bytes(32))
        config = Config(**{"client_listen": self.address, **settings})
        internal_port = InternalPort(self.context, internal_address, self.counters, node) if internal_address else None
        self.port = ClientPort(self.context, config, self.counters, node, internal_port)
        self._dialed_port, self._url = internal_port or self.port, internal_address or f"tcp://{self.address}"
        self.port.send([OpenPort()])
        self.clients = []

    def connect(self, keys=None, secret=b"", routing_id=b""):
        """A client that has sent a request, provided that it was admitted."""
        client = self.context.socket(zmq.REQ)
        client.linger = 0
        self.clients.append(client)
        if routing_id:
            client.routing_id = routing_id
        if keys is not None:
            keys.authenticate(client, secret)
        client.connect(self._url)
        client.send(b"request")
        return client

    def next_request(self, wait_ms=WAIT_MS):
        """The next request that is admitted."""
        poller = zmq.Poller()
        for endpoint in (self.authenticator, self._dialed_port):
            poller.register(endpoint.socket, zmq.POLLIN)
        while events := dict(poller.poll(wait_ms)):
            if self.authenticator.socket in events:
                self.authenticator.receive()
            if self._dialed_port.socket in events:
                (request,) = self._dialed_port.receive() or ()
                return request
        return None

    def await_rejection(self):
        """Serve authentication requests until one is rejected."""
        while not self.counters["connections_refused"]:
            assert self.authenticator.socket.poll(WAIT_MS)
            self.authenticator.receive()

    def close(self):
        self.authenticator.close()
        self.port.close()
        self._dialed_port.close()
        for client in self.clients:
            client.close()
        self.context.term()


@pytest.fixture
def keys(tmp_path):
    return ClusterKeys(tmp_path / "cluster.key")


@pytest.fixture
def server(keys):
    with closing(GuardedPort(keys)) as port:
        yield port


def test_request_carries_public_key_of_connection(server, keys):
    first_secret, other_secret = secrets.token_bytes(32), secrets.token_bytes(32)
    server.known_keys = {public_key(first_secret), public_key(other_secret)}
    for secret in (first_secret, other_secret):
        server.connect(keys, secret)
        request = server.next_request()
        assert (request.body, request.public_key) == (b"request", public_key(secret))


def test_routing_id_can_be_reused_without_cluster_key():
    """A client's old connection stays open on the node if the client's host has vanished."""
    with closing(GuardedPort(None)) as server:
        for _ in range(2):
            client = server.connect(routing_id=b"broker")
            request = server.next_request()
            assert server.port.send([(request.envelope, b"answer")]) == []
            assert client.poll(WAIT_MS)


def test_routing_id_cannot_be_hijacked_with_cluster_key(server, keys):
    first_secret, other_secret = secrets.token_bytes(32), secrets.token_bytes(32)
    server.known_keys = {public_key(first_secret), public_key(other_secret)}
    client = server.connect(keys, first_secret, b"broker")
    request = server.next_request()
    hijacker = server.connect(keys, other_secret, b"broker")
    assert server.next_request(REJECTION_WAIT_MS) is None
    assert server.port.send([(request.envelope, b"secret")]) == []
    assert client.poll(WAIT_MS)
    assert not hijacker.poll(0)


def test_unknown_keys_are_rejected(server, keys, tmp_path):
    known_secret = secrets.token_bytes(32)
    server.known_keys = {public_key(known_secret)}
    server.connect(keys, secrets.token_bytes(32))
    server.await_rejection()
    assert server.next_request(REJECTION_WAIT_MS) is None
    assert server.counters["connections_refused"] == 1
    server.connect()
    server.connect(ClusterKeys(tmp_path / "other.key"), known_secret)
    assert server.next_request(REJECTION_WAIT_MS) is None
    server.connect(keys, known_secret)
    assert server.next_request() is not None


@pytest.mark.parametrize(
    ("rejection_status", "is_temporary"), [(AUTHENTICATION_FAILURE, False), (TEMPORARY_ERROR, True)]
)
def test_temporary_key_rejection_is_logged_as_normal_during_startup(keys, caplog, rejection_status, is_temporary):
    caplog.set_level("INFO")
    with closing(GuardedPort(keys, rejection_status=rejection_status)) as server:
        server.connect(keys, secrets.token_bytes(32))
        server.await_rejection()
        assert server.next_request(REJECTION_WAIT_MS) is None
    assert "its public key is unknown to this node" in caplog.text
    assert ("normal while nodes start" in caplog.text) == is_temporary


def test_port_at_connection_limit_admits_only_trusted_keys(keys):
    user, admin = secrets.token_bytes(32), secrets.token_bytes(32)
    with closing(GuardedPort(keys, connections_max=1)) as server:
        server.known_keys, server.trusted_keys = {public_key(user)}, {public_key(admin)}
        server.connect(keys, user)
        assert server.next_request(REJECTION_WAIT_MS) is None
        server.connect(keys, admin)
        request = server.next_request()
        assert request.public_key == public_key(admin)


def test_port_without_cluster_key_accepts_all_up_to_connection_limit():
    with closing(GuardedPort(None)) as server:
        server.connect()
        request = server.next_request()
        assert request.public_key == ""
    with closing(GuardedPort(None, connections_max=1)) as server:
        server.connect()
        assert server.next_request(REJECTION_WAIT_MS) is None


@pytest.mark.parametrize(("limit", "for_clients", "for_admins"), [(1_024, 512, 768), (16_384, 14_336, 15_360)])
def test_default_limit_leaves_bounded_headroom(limit, for_clients, for_admins):
    assert (max_client_port_descriptors(limit, 0), max_client_port_connections(limit, 0)) == (for_clients, for_admins)


@pytest.mark.parametrize(
    ("limit", "connections_max", "client_port", "etcd_port"),
    [(1_024, 0, 64, 48), (16_384, 0, 512, 48), (16_384, 1_000, 125, 125), (200, 0, 0, 12)],
)
def test_reserves_leave_descriptors_for_admins_and_the_node(limit, connections_max, client_port, etcd_port):
    assert client_port_reserve(limit, connections_max) == client_port
    assert etcd_port_reserve(limit, connections_max) == etcd_port


def test_connection_limit_counts_open_descriptors():
    low_limit = ConnectionLimit(1)
    assert not low_limit.try_reserve(1)
    default_limit = ConnectionLimit(0)
    assert all(default_limit.try_reserve(1) for _ in range(10))


def test_full_port_without_a_reserve_admits_the_processes_of_its_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(GuardedPort(None, connections_max=1, internal_address="ipc://own")) as server:
        server.connect()
        assert server.next_request() is not None


def test_outdated_libzmq_is_rejected(monkeypatch):
    check_libzmq()
    monkeypatch.setattr(authenticator, "LIBZMQ_MIN_VERSION", (99, 0, 0))
    with pytest.raises(Fatal, match="install pyzmq"):
        check_libzmq()


def test_descriptor_exhaustion_counts_as_reaching_connection_limit(monkeypatch):
    """Connections that are still in their handshake also use descriptors, and can use up all of them."""
    limit = ConnectionLimit(0)

    def fail(_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(os, "listdir", fail)
    assert not limit.try_reserve(0)
    monkeypatch.undo()
    assert limit.try_reserve(ConnectionLimit.FD_RECOUNT_INTERVAL_MS)


def test_removed_internal_socket_returns_and_authenticates(keys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    settings = {"client_listen": "local", "data_dir": str(tmp_path), "etcd_listen": "127.0.0.1:1"}
    with closing(GuardedPort(keys, internal_address="ipc://run/own", **settings)) as server:
        shutil.rmtree("run")
        server.port.send([OpenPort()])
        assert not (tmp_path / "run").exists()
        server.port.send([OpenPort()])
        secret = secrets.token_bytes(32)
        server.known_keys = {public_key(secret)}
        server.connect(keys, secret)
        assert server.next_request().public_key == public_key(secret)

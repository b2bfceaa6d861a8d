"""Authentication on the client port, tested with plain ZeroMQ sockets as a client in any language would use."""

import errno
import os
import secrets
from collections import Counter
from contextlib import closing

import pytest
import zmq
from cluster_keys import ClusterKeys
from ports import free_ports

from danube_raft.config import Config
from danube_raft.errors import Fatal
from danube_raft.node.handler import OpenPort
from danube_raft.node.transport import authenticator
from danube_raft.node.transport.authenticator import (
    AUTHENTICATION_FAILURE,
    TEMPORARY_ERROR,
    Authenticator,
    ConnectionLimit,
    check_libzmq,
)
from danube_raft.node.transport.client_port import ClientPort
from danube_raft.wire.credentials import NodeKeys, public_key

WAIT_MS = 5_000
REFUSED_MS = 300
"""Long enough for a connection on one machine."""


class GuardedPort:
    """A client port with its authenticator, polled as the loop does."""

    def __init__(self, keys, connections_max=0, refusal=AUTHENTICATION_FAILURE):
        self.known = set()
        self.trusted = set()
        self.counters = Counter()
        self.context = zmq.Context()
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.authenticator = Authenticator(
            self.context,
            self.counters,
            lambda key: keys is None or key in self.known | self.trusted,
            refusal,
            ConnectionLimit(connections_max),
            lambda key: key in self.trusted,
        )
        node = None if keys is None else NodeKeys((keys.cluster,), secrets.token_bytes(32))
        self.port = ClientPort(self.context, Config(client_listen=self.address), self.counters, node)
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
            keys.prove(client, secret)
        client.connect(f"tcp://{self.address}")
        client.send(b"request")
        return client

    def received(self, wait_ms=WAIT_MS):
        """The next request that is admitted."""
        poller = zmq.Poller()
        for endpoint in (self.authenticator, self.port):
            poller.register(endpoint.socket, zmq.POLLIN)
        while events := dict(poller.poll(wait_ms)):
            if self.authenticator.socket in events:
                self.authenticator.receive()
            if self.port.socket in events:
                (request,) = self.port.receive() or ()
                return request
        return None

    def close(self):
        self.authenticator.close()
        self.port.close()
        for client in self.clients:
            client.close()
        self.context.term()


@pytest.fixture
def keys(tmp_path):
    return ClusterKeys(tmp_path / "cluster.key")


@pytest.fixture
def guarded(keys):
    with closing(GuardedPort(keys)) as made:
        yield made


def test_each_request_names_the_key_of_its_connection(guarded, keys):
    one, other = secrets.token_bytes(32), secrets.token_bytes(32)
    guarded.known = {public_key(one), public_key(other)}
    for secret in (one, other):
        guarded.connect(keys, secret)
        request = guarded.received()
        assert (request.body, request.key) == (b"request", public_key(secret))


def test_without_keys_a_client_that_returns_with_its_routing_id_gets_answers():
    """Its old connection is still there if its host has vanished."""
    with closing(GuardedPort(None)) as guarded:
        for _ in range(2):
            client = guarded.connect(routing_id=b"broker")
            request = guarded.received()
            assert guarded.port.send([(request.envelope, b"answer")]) == []
            assert client.poll(WAIT_MS)


def test_with_keys_nobody_takes_over_the_answers_to_another_client(guarded, keys):
    one, other = secrets.token_bytes(32), secrets.token_bytes(32)
    guarded.known = {public_key(one), public_key(other)}
    client = guarded.connect(keys, one, b"broker")
    request = guarded.received()
    thief = guarded.connect(keys, other, b"broker")
    assert guarded.received(REFUSED_MS) is None
    assert guarded.port.send([(request.envelope, b"secret")]) == []
    assert client.poll(WAIT_MS)
    assert not thief.poll(0)


def test_nobody_else_gets_in(guarded, keys, tmp_path):
    known = secrets.token_bytes(32)
    guarded.known = {public_key(known)}
    guarded.connect(keys, secrets.token_bytes(32))
    assert guarded.received(REFUSED_MS) is None
    assert guarded.counters["connections_refused"] == 1
    guarded.connect()
    guarded.connect(ClusterKeys(tmp_path / "other.key"), known)
    assert guarded.received(REFUSED_MS) is None
    guarded.connect(keys, known)
    assert guarded.received() is not None


@pytest.mark.parametrize(("refusal", "passes"), [(AUTHENTICATION_FAILURE, False), (TEMPORARY_ERROR, True)])
def test_the_log_names_what_passes_by_itself(keys, caplog, refusal, passes):
    caplog.set_level("INFO")
    with closing(GuardedPort(keys, refusal=refusal)) as guarded:
        guarded.connect(keys, secrets.token_bytes(32))
        assert guarded.received(REFUSED_MS) is None
    assert "its public key is unknown to this node" in caplog.text
    assert ("normal while nodes start" in caplog.text) == passes


def test_a_full_port_lets_in_only_those_that_it_trusts(keys):
    user, admin = secrets.token_bytes(32), secrets.token_bytes(32)
    with closing(GuardedPort(keys, connections_max=1)) as guarded:
        guarded.known, guarded.trusted = {public_key(user)}, {public_key(admin)}
        guarded.connect(keys, user)
        assert guarded.received(REFUSED_MS) is None
        guarded.connect(keys, admin)
        request = guarded.received()
        assert request.key == public_key(admin)


def test_without_keys_the_port_is_open_until_it_is_full():
    with closing(GuardedPort(None)) as guarded:
        guarded.connect()
        request = guarded.received()
        assert request.key == ""
    with closing(GuardedPort(None, connections_max=1)) as guarded:
        guarded.connect()
        assert guarded.received(REFUSED_MS) is None


def test_places_are_counted_again_when_they_are_used_up():
    few = ConnectionLimit(1)
    assert not few.try_reserve(1)
    many = ConnectionLimit(0)
    assert all(many.try_reserve(1) for _ in range(10))


def test_a_library_that_cannot_keep_refusals_out_is_refused(monkeypatch):
    check_libzmq()
    monkeypatch.setattr(authenticator, "LIBZMQ_MIN", (99, 0, 0))
    with pytest.raises(Fatal, match="install pyzmq"):
        check_libzmq()


def test_a_port_without_descriptors_is_full(monkeypatch):
    """Connections that are still in their handshake also use descriptors, and can use up all of them."""
    places = ConnectionLimit(0)

    def fail(_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(os, "listdir", fail)
    assert not places.try_reserve(0)
    monkeypatch.undo()
    assert places.try_reserve(ConnectionLimit.RECOUNT_MS)

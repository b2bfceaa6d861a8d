"""The Raft port of a restored node, and what its probes conclude from the ports of its seeds."""

import socket
from contextlib import ExitStack, closing

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import SeedPort
from danube_raft.node.transport import first_start
from danube_raft.node.transport.first_start import STARTING_SIGNATURE, FirstStart, open_raft_listener
from danube_raft.node.transport.origin_tag import NOT_RESTORED, UNKNOWN_ORIGIN
from danube_raft.node.transport.peers import bootstrap_endpoints
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until

pytestmark = pytest.mark.slow

ORIGIN_TAG = 7


@pytest.fixture
def configs():
    seeds = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    return [Config(raft_listen=address, seed_nodes=seeds) for address in seeds]


@pytest.fixture
def open_start():
    with ExitStack() as exit_stack:

        def open_one(config):
            start = exit_stack.enter_context(closing(FirstStart()))
            start.open(config, (), ORIGIN_TAG)
            return start

        yield open_one


def await_state(start, config, state):
    until(lambda: start.read_seed_port(config.raft_address) is state, f"a seed port that is {state.name}")


def test_seed_that_refuses_is_down_until_it_starts(configs, open_start, monkeypatch):
    monkeypatch.setattr(first_start, "SILENCE_S", 2 * WAIT_S)
    own, other = configs
    start = open_start(own)
    await_state(start, other, SeedPort.DOWN)
    open_start(other)
    await_state(start, other, SeedPort.STARTING)


def test_port_stays_open_between_two_phases(configs, open_start):
    own, other = configs
    listeners = open_start(other).listeners
    with bootstrap_endpoints(other, listeners=listeners):
        pass
    await_state(open_start(own), other, SeedPort.STARTING)


def test_start_that_never_finishes_stops_counting(configs, open_start, monkeypatch):
    own, other = configs
    open_start(other)
    start = open_start(own)
    await_state(start, other, SeedPort.STARTING)
    monkeypatch.setattr(first_start, "MAX_STARTING_S", 0)
    assert start.read_seed_port(other.raft_address) is SeedPort.UNKNOWN


def test_port_responds_until_consensus_has_taken_it(configs, open_start):
    own, other = configs
    listener, keep_alive = open_start(other).hand_over()
    with keep_alive:
        listener.close()
        start = open_start(own)
        await_state(start, other, SeedPort.STARTING)
    await_state(start, other, SeedPort.DOWN)


def test_frozen_seed_is_down(configs, open_start, monkeypatch):
    monkeypatch.setattr(first_start, "SILENCE_S", 0.05)
    own, other = configs
    with open_raft_listener(other.raft_address):
        await_state(open_start(own), other, SeedPort.DOWN)


def test_starting_seed_may_fall_silent(configs, open_start, monkeypatch):
    monkeypatch.setattr(first_start, "STARTING_SILENCE_S", 2 * WAIT_S)
    monkeypatch.setattr(first_start, "STARTING_GRACE_S", 0)
    monkeypatch.setattr(first_start, "SILENCE_S", 0.2)
    own, other = configs
    with open_raft_listener(other.raft_address) as seed:
        seed.settimeout(WAIT_S)
        start = open_start(own)
        while start.read_seed_port(other.raft_address) is not SeedPort.STARTING:
            with seed.accept()[0] as connection:
                connection.sendall(STARTING_SIGNATURE)
        with seed.accept()[0], seed.accept()[0]:
            assert start.read_seed_port(other.raft_address) is SeedPort.STARTING


@pytest.mark.parametrize("unrelated_tag", [NOT_RESTORED, ORIGIN_TAG + 1])
def test_origin_tag_shows_whether_a_seed_is_related(configs, open_start, unrelated_tag):
    unrelated, unknown = (unrelated_tag, SeedPort.UNRELATED), (UNKNOWN_ORIGIN, SeedPort.UNKNOWN)
    own, other = configs
    with open_raft_listener(other.raft_address) as listener:
        start = open_start(own)
        for tag, state in (unrelated, unknown, (ORIGIN_TAG, SeedPort.RELATED), unrelated):
            with bootstrap_endpoints(other, listeners=[listener], origin_tag=tag):
                await_state(start, other, state)


def test_related_seed_stays_related_while_it_restarts(configs, open_start, monkeypatch):
    own, other = configs
    with open_raft_listener(other.raft_address) as listener:
        start = open_start(own)
        with bootstrap_endpoints(other, listeners=[listener], origin_tag=ORIGIN_TAG):
            await_state(start, other, SeedPort.RELATED)

    refusals = []
    probe = start._probes[other.raft_address]
    attempt = probe._is_refused
    monkeypatch.setattr(probe, "_is_refused", lambda: refusals.append(attempt()) or refusals[-1])
    until(lambda: sum(refusals) > 2, "three refusals")
    assert start.read_seed_port(other.raft_address) is SeedPort.RELATED


def test_server_of_another_protocol_is_unrelated(configs, open_start):
    own, other = configs
    with open_raft_listener(other.raft_address) as server:
        server.settimeout(WAIT_S)
        start = open_start(own)
        with server.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request")
            await_state(start, other, SeedPort.UNRELATED)


def test_proxy_that_closes_connections_proves_nothing(configs, open_start):
    own, other = configs
    with open_raft_listener(other.raft_address) as proxy:
        proxy.settimeout(WAIT_S)
        start = open_start(own)
        for _ in range(3):
            with proxy.accept()[0] as connection:
                connection.shutdown(socket.SHUT_RDWR)
        assert start.read_seed_port(other.raft_address) is SeedPort.UNKNOWN

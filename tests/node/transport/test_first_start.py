"""The Raft port of a restored node, and what its probes conclude from the ports of its seeds."""

import socket
from contextlib import ExitStack, closing

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import SeedPort
from danube_raft.node.transport import first_start
from danube_raft.node.transport.first_start import FirstStart, open_raft_listener
from danube_raft.node.transport.peers import bootstrap_endpoints
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until

pytestmark = pytest.mark.slow


@pytest.fixture
def configs():
    seeds = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    return [Config(raft_listen=address, seed_nodes=seeds) for address in seeds]


@pytest.fixture
def open_start():
    with ExitStack() as exit_stack:

        def open_one(config):
            start = exit_stack.enter_context(closing(FirstStart()))
            start.open(config, ())
            return start

        yield open_one


def await_state(start, config, state):
    until(lambda: start.read_seed_port(config.raft_address) is state, f"a seed port that is {state.name}")


def test_seed_that_refuses_is_down_until_it_starts(configs, open_start, monkeypatch):
    monkeypatch.setattr(first_start, "CONNECT_TIMEOUT_S", 2 * WAIT_S)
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


def test_seed_that_hangs_stops_counting_as_starting(configs, open_start, monkeypatch):
    own, other = configs
    with open_raft_listener(other.raft_address):
        start = open_start(own)
        await_state(start, other, SeedPort.STARTING)
        monkeypatch.setattr(first_start, "MAX_STARTING_S", 0)
        assert start.read_seed_port(other.raft_address) is SeedPort.UNKNOWN


def test_proxy_that_closes_connections_proves_nothing(configs, open_start):
    own, other = configs
    with open_raft_listener(other.raft_address) as proxy:
        proxy.settimeout(WAIT_S)
        start = open_start(own)
        for _ in range(3):
            with proxy.accept()[0] as connection:
                connection.shutdown(socket.SHUT_RDWR)
        assert start.read_seed_port(other.raft_address) is not SeedPort.DOWN

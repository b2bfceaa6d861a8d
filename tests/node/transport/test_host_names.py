"""Nodes addressed by host name: which address they connect to, and what is logged if the name does not resolve."""

import logging
import threading
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest

from danube_raft.config import Config
from danube_raft.errors import PortInUse
from danube_raft.node.handler import FromPeer, LinkDown, PeerQuery, SetPeers, ToPeer
from danube_raft.node.transport.local_edge import close_context, open_context
from danube_raft.node.transport.peer_query import QuerySocket
from danube_raft.node.transport.peers import PeerLinks, PeerPort, SeedLink
from danube_raft.wire import peer
from tests.support.host.fake_resolver import FakeResolver, has_ipv6
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until
from tests.support.suite.skip_policy import NO_IPV6

DEAD_HOST = "127.0.0.2"
"""Nothing listens at this address."""
HEADER = peer.Header(1, 2, 7, 4, 5)
REQUEST = peer.GetNodeInfo(1)


@pytest.fixture
def names(monkeypatch):
    """Waits for delayed lookups at the end, because they would query the real name server during a later test."""
    yield FakeResolver(monkeypatch)
    until(lambda: not any(thread.name.startswith("resolve ") for thread in threading.enumerate()), "pending lookups")


@pytest.fixture
def context():
    context = open_context()
    yield context
    close_context(context)


@pytest.fixture
def listen(context):
    """Opens the port of a node."""
    with ExitStack() as stack:
        yield lambda address: stack.enter_context(closing(PeerPort(context, Config(raft_listen=address), Counter())))


def send_until_received(sender, messages, port):
    """Send until a message arrives, and return it."""

    def try_receive():
        sender.receive()
        sender.send(messages)
        return port.receive()

    return until(try_receive, "a message")[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["link", "query", "seed"])
@pytest.mark.parametrize("addresses", [[DEAD_HOST, "127.0.0.1"], ["::1", "127.0.0.1"], ["::1"]])
def test_sender_connects_to_the_resolved_address_that_responds(context, names, listen, kind, addresses):
    if addresses == ["::1"] and not has_ipv6():
        pytest.skip(NO_IPV6)
    (port_number,) = free_ports(1)
    address, names.addresses["host1"] = f"host1:{port_number}", addresses
    port = listen(f"[::1]:{port_number}" if addresses == ["::1"] else f"127.0.0.1:{port_number}")
    message = ToPeer(HEADER, REQUEST)
    if kind == "query":
        sender = QuerySocket(context, Config(), Counter())
        message = PeerQuery(address, HEADER, REQUEST)
    elif kind == "seed":
        sender = SeedLink(context, address, Config(), Counter(), None)
    else:
        sender = PeerLinks(context, Counter())
        sender.send([SetPeers(((7, address),))])
    with closing(sender):
        request = send_until_received(sender, [message], port)
        assert request[1:3] == (HEADER, REQUEST)
        if kind == "query":
            port.send([(request.envelope, peer.pack(HEADER, REQUEST))])
            assert until(sender.receive, "the answer") == (FromPeer((address.encode(),), HEADER, REQUEST),)


@pytest.mark.parametrize("kind", [PeerLinks, QuerySocket, SeedLink])
@pytest.mark.slow
def test_sender_reconnects_when_host_name_resolves_to_new_address(context, names, listen, kind):
    """Kubernetes pods behave this way."""
    (port_number,) = free_ports(1)
    address, names.addresses["host1"] = f"host1:{port_number}", [DEAD_HOST]
    message = PeerQuery(address, HEADER, REQUEST) if kind is QuerySocket else ToPeer(HEADER, REQUEST)
    if kind is PeerLinks:
        sender = PeerLinks(context, Counter())
        sender.send([SetPeers(((7, address),))])
    elif kind is QuerySocket:
        sender = QuerySocket(context, Config(), Counter())
    else:
        sender = SeedLink(context, address, Config(), Counter(), None)
    with closing(sender):
        first = listen(f"{DEAD_HOST}:{port_number}")
        send_until_received(sender, [message], first)
        first.close()
        names.addresses["host1"] = ["127.0.0.1"]
        assert send_until_received(sender, [message], listen(f"127.0.0.1:{port_number}"))[1:3] == (HEADER, REQUEST)


def test_unresolvable_host_is_logged_once(context, names, caplog, monkeypatch):
    monkeypatch.setattr("danube_raft.node.transport.peers.MAX_RECONNECT_MS", 1)
    with caplog.at_level(logging.WARNING), closing(PeerLinks(context, Counter())) as links:
        links.send([SetPeers(((7, "no-such-host:1"),))])
        for _ in range(3):
            assert until(links.receive, "the result of a lookup") == [LinkDown(7)]
    (text,) = caplog.messages
    assert text.startswith("cannot connect to no-such-host:1 (node 7): cannot resolve 'no-such-host' (")


def test_invalid_address_is_logged_once(context, caplog):
    """The address is another node's setting, so it must not stop this node."""
    dead_address = f"127.0.0.1:{free_ports(1)[0]}"
    with caplog.at_level(logging.WARNING), closing(PeerLinks(context, Counter())) as links:
        links.send([SetPeers(((6, "no host:1"), (7, dead_address)))])
        for _ in range(2):
            assert LinkDown(6) in until(links.receive, "a refused attempt")
    (text,) = caplog.messages
    assert text.startswith("cannot connect to no host:1 (node 6): not a valid host name; check raft_advertise")


def test_hung_dns_lookup_does_not_block_other_links(context, names, listen):
    names.blocked["lost"] = dns_released = threading.Event()
    address = f"127.0.0.1:{free_ports(1)[0]}"
    port = listen(address)
    with closing(PeerLinks(context, Counter())) as links:
        links.send([SetPeers(((6, "lost:1"), (7, address)))])
        assert send_until_received(links, [ToPeer(HEADER, REQUEST)], port)[1:3] == (HEADER, REQUEST)
    dns_released.set()


def try_listen(listen, address):
    """Listen where another port may just be closing."""
    with suppress(PortInUse):
        return listen(address)
    return None


@pytest.mark.slow
@pytest.mark.parametrize("kind", [PeerLinks, SeedLink])
@pytest.mark.parametrize("interim_addresses", [[DEAD_HOST], []])
def test_sender_reconnects_to_node_whose_old_ip_address_was_reused(
    context, names, listen, monkeypatch, interim_addresses, kind
):
    """Containers may restart in a different order. For a while, DNS may return the old address or none."""
    monkeypatch.setattr("danube_raft.node.transport.peers.RESOLVE_INTERVAL_S", 0.05)
    (port_number,) = free_ports(1)
    names.addresses["host1"] = [DEAD_HOST]
    address, message = f"host1:{port_number}", ToPeer(HEADER, REQUEST)
    if kind is PeerLinks:
        sender = PeerLinks(context, Counter())
        sender.send([SetPeers(((7, address),))])
    else:
        sender = SeedLink(context, address, Config(), Counter(), None)
    with closing(sender):
        first = listen(f"{DEAD_HOST}:{port_number}")
        send_until_received(sender, [message], first)
        first.close()
        names.addresses["host1"] = interim_addresses
        send_until_received(
            sender, [message], until(lambda: try_listen(listen, f"{DEAD_HOST}:{port_number}"), "the port to be free")
        )
        names.addresses["host1"] = ["127.0.0.1"]
        assert send_until_received(sender, [message], listen(f"127.0.0.1:{port_number}"))[1:3] == (HEADER, REQUEST)

"""Nodes addressed by host name: which address they connect to, and what is logged if the name does not resolve."""

import logging
import threading
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest
from fake_names import FakeNames, has_ipv6
from ports import free_ports
from real_node import until
from skip_policy import NO_IPV6

from danube_raft.config import Config
from danube_raft.errors import PortInUse
from danube_raft.node.handler import FromPeer, LinkDown, PeerProbe, SetPeers, ToPeer
from danube_raft.node.transport.local_edge import close_context, open_context
from danube_raft.node.transport.peer_probe import ProbeSocket
from danube_raft.node.transport.peers import PeerLinks, PeerPort, SeedLink
from danube_raft.wire import peer

DEAD = "127.0.0.2"
"""Nothing listens at this address."""
HEADER = peer.Header(1, 2, 7, 4, 5)
ASKED = peer.GetNodeInfo(1)


@pytest.fixture
def names(monkeypatch):
    return FakeNames(monkeypatch)


@pytest.fixture
def context():
    context = open_context()
    yield context
    close_context(context)


@pytest.fixture
def listen(context):
    """Opens the port of a node."""
    with ExitStack() as opened:
        yield lambda address: opened.enter_context(closing(PeerPort(context, Config(raft_listen=address), Counter())))


def arrives(sender, messages, port):
    """Send until a message arrives, and return it."""

    def arrived():
        sender.receive()
        sender.send(messages)
        return port.receive()

    return until(arrived, "a message")[0]


@pytest.mark.parametrize("kind", ["link", "question", "seed"])
@pytest.mark.parametrize("addresses", [[DEAD, "127.0.0.1"], ["::1", "127.0.0.1"], ["::1"]])
def test_a_node_is_reached_at_the_address_that_answers(context, names, listen, kind, addresses):
    if addresses == ["::1"] and not has_ipv6():
        pytest.skip(NO_IPV6)
    (number,) = free_ports(1)
    address, names.addresses["host1"] = f"host1:{number}", addresses
    port = listen(f"[::1]:{number}" if addresses == ["::1"] else f"127.0.0.1:{number}")
    message = ToPeer(HEADER, ASKED)
    if kind == "question":
        sender = ProbeSocket(context, Config(), Counter())
        message = PeerProbe(address, HEADER, ASKED)
    elif kind == "seed":
        sender = SeedLink(context, address, Config(), Counter(), None)
    else:
        sender = PeerLinks(context, Counter())
        sender.send([SetPeers(((7, address),))])
    with closing(sender):
        asked = arrives(sender, [message], port)
        assert asked[1:3] == (HEADER, ASKED)
        if kind == "question":
            port.send([(asked.envelope, peer.pack(HEADER, ASKED))])
            assert until(sender.receive, "the answer") == (FromPeer((address.encode(),), HEADER, ASKED),)


@pytest.mark.parametrize("kind", [PeerLinks, ProbeSocket, SeedLink])
def test_a_node_that_returns_with_another_address_is_found(context, names, listen, kind):
    """Kubernetes pods behave this way."""
    (number,) = free_ports(1)
    address, names.addresses["host1"] = f"host1:{number}", [DEAD]
    message = PeerProbe(address, HEADER, ASKED) if kind is ProbeSocket else ToPeer(HEADER, ASKED)
    if kind is PeerLinks:
        sender = PeerLinks(context, Counter())
        sender.send([SetPeers(((7, address),))])
    elif kind is ProbeSocket:
        sender = ProbeSocket(context, Config(), Counter())
    else:
        sender = SeedLink(context, address, Config(), Counter(), None)
    with closing(sender):
        first = listen(f"{DEAD}:{number}")
        arrives(sender, [message], first)
        first.close()
        names.addresses["host1"] = ["127.0.0.1"]
        assert arrives(sender, [message], listen(f"127.0.0.1:{number}"))[1:3] == (HEADER, ASKED)


def test_the_log_names_a_host_that_cannot_be_resolved_once(context, names, caplog, monkeypatch):
    monkeypatch.setattr("danube_raft.node.transport.peers.RECONNECT_MAX_MS", 1)
    with caplog.at_level(logging.WARNING), closing(PeerLinks(context, Counter())) as links:
        links.send([SetPeers(((7, "no-such-host:1"),))])
        for _ in range(3):
            assert until(links.receive, "the end of a search") == [LinkDown(7)]
    (text,) = caplog.messages
    assert text.startswith("cannot connect to no-such-host:1 (node 7): cannot resolve 'no-such-host' (")


def test_an_address_that_is_none_is_one_line_in_the_log(context, caplog):
    """The address is another node's setting, so it must not stop this node."""
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    with caplog.at_level(logging.WARNING), closing(PeerLinks(context, Counter())) as links:
        links.send([SetPeers(((6, "no host:1"), (7, dead)))])
        for _ in range(2):
            assert LinkDown(6) in until(links.receive, "a refused attempt")
    (text,) = caplog.messages
    assert text.startswith("cannot connect to no host:1 (node 6): not a valid host name; check raft_advertise")


def test_a_name_server_that_does_not_answer_cuts_off_nobody_else(context, names, listen):
    names.silent["lost"] = answers = threading.Event()
    address = f"127.0.0.1:{free_ports(1)[0]}"
    port = listen(address)
    with closing(PeerLinks(context, Counter())) as links:
        links.send([SetPeers(((6, "lost:1"), (7, address)))])
        assert arrives(links, [ToPeer(HEADER, ASKED)], port)[1:3] == (HEADER, ASKED)
    answers.set()


def listened(listen, address):
    """Listen where another port may just be closing."""
    with suppress(PortInUse):
        return listen(address)
    return None


@pytest.mark.parametrize("kind", [PeerLinks, SeedLink])
@pytest.mark.parametrize("meanwhile", [[DEAD], []])
def test_a_node_is_found_although_another_one_got_its_old_address(context, names, listen, monkeypatch, meanwhile, kind):
    """Containers may restart in a different order. For a while, DNS may return the old address or none."""
    monkeypatch.setattr("danube_raft.node.transport.peers.RESOLVE_INTERVAL_S", 0.05)
    (number,) = free_ports(1)
    names.addresses["host1"] = [DEAD]
    address, message = f"host1:{number}", ToPeer(HEADER, ASKED)
    if kind is PeerLinks:
        sender = PeerLinks(context, Counter())
        sender.send([SetPeers(((7, address),))])
    else:
        sender = SeedLink(context, address, Config(), Counter(), None)
    with closing(sender):
        first = listen(f"{DEAD}:{number}")
        arrives(sender, [message], first)
        first.close()
        names.addresses["host1"] = meanwhile
        arrives(sender, [message], until(lambda: listened(listen, f"{DEAD}:{number}"), "the port to be free"))
        names.addresses["host1"] = ["127.0.0.1"]
        assert arrives(sender, [message], listen(f"127.0.0.1:{number}"))[1:3] == (HEADER, ASKED)

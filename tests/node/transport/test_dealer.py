"""Every outgoing socket reconnects after a protocol error, and a connection that is only full stays open."""

import sys
from collections import Counter
from contextlib import ExitStack, closing

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.node.handler import PeerQuery, SetPeers, ToPeer
from danube_raft.node.transport import dealer, peers
from danube_raft.node.transport.authenticator import Authenticator
from danube_raft.node.transport.local_edge import open_context
from danube_raft.node.transport.loop import drain
from danube_raft.node.transport.peer_query import QuerySocket
from danube_raft.wire import peer
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from tests.support.faults.foreign_server import serve_http_errors
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until

HEADER = peer.Header(7, 1, 2, 1, 1)
REQUEST = peer.GetNodeInfo(1)
CLUSTER_KEYS = (ClusterKey(b"a" * 32, b"p" * 32), ClusterKey(b"b" * 32, b"p" * 32))


@pytest.fixture
def stack(monkeypatch):
    for module in (dealer, peers):
        monkeypatch.setattr(module, "MAX_RECONNECT_MS", 40)
    with ExitStack() as stack:
        yield stack


def open_links(context, address, keys):
    links = peers.PeerLinks(context, Counter(), keys)
    links.send([SetPeers(((HEADER.receiver, address),))])
    messages = (REQUEST, peer.ForwardBatch((1, 1, 1), b"batch"), peer.Ping(1, peer.PADDING))
    assert tuple(map(peer.connection_for, messages)) == tuple(peer.CONNECTIONS)
    return links, [ToPeer(HEADER, message) for message in messages]


def open_seed_link(context, address, keys):
    return peers.SeedLink(context, address, Config(), Counter(), keys), [ToPeer(HEADER, REQUEST)]


def open_queries(context, address, keys):
    return QuerySocket(context, Config(), Counter(), keys.cluster if keys else ()), [
        PeerQuery(address, HEADER, REQUEST)
    ]


def await_delivery(stack, context, address, keys, sender, messages):
    """Open the port, and send until each message has arrived."""
    authenticator = stack.enter_context(closing(Authenticator(context, Counter(), lambda _: True)))
    port = stack.enter_context(closing(peers.PeerPort(context, Config(raft_listen=address), Counter(), keys)))
    received = set()

    def has_delivered_all():
        list(drain(sender))
        sender.send(messages)
        list(drain(authenticator))
        received.update(incoming.message for incoming in drain(port))
        return len(received) == len(messages)

    until(has_delivered_all, "a message on every connection")
    return port


@pytest.mark.parametrize("hits_all", [False, True], ids=["one connection", "all connections"])
@pytest.mark.parametrize("key_count", [0, 1, 2])
@pytest.mark.parametrize("open_sender", [open_links, open_seed_link, open_queries])
def test_socket_reconnects_after_protocol_error(stack, open_sender, key_count, hits_all):
    context, address = stack.enter_context(open_context()), f"127.0.0.1:{free_ports(1)[0]}"
    keys = NodeKeys(CLUSTER_KEYS[:key_count], b"n" * 32) if key_count else None
    sender, messages = open_sender(context, address, keys)
    stack.enter_context(closing(sender))
    sender.send(messages)
    serve_http_errors(address, len(messages) * max(key_count, 1) if hits_all else 1)
    await_delivery(stack, context, address, keys, sender, messages)


@pytest.mark.parametrize(("key_count", "is_abandoned"), [(0, True), (1, True), (2, False)])
def test_open_queue_counts_only_if_another_connection_may_work(stack, monkeypatch, key_count, is_abandoned):
    """libzmq keeps the queue of an abandoned connection only after a race, so this test supplies the event itself."""
    context, address = stack.enter_context(open_context()), f"127.0.0.1:{free_ports(1)[0]}"
    keys = NodeKeys(CLUSTER_KEYS[:key_count], b"n" * 32) if key_count else None
    authenticator = stack.enter_context(closing(Authenticator(context, Counter(), lambda _: True)))
    stack.enter_context(closing(peers.PeerPort(context, Config(raft_listen=address), Counter(), keys)))
    event_socket = stack.enter_context(context.socket(zmq.ROUTER))
    sender = stack.enter_context(closing(dealer.Dealer(event_socket, 0, keys, None)))
    sender.connect_to(address)

    def has_connected():
        authenticator.receive()
        return sender.can_send

    until(has_connected, "the connection")
    monkeypatch.setattr(dealer, "MAX_RECONNECT_MS", 0)
    sender.record_event(zmq.EVENT_DISCONNECTED.to_bytes(2, sys.byteorder))
    assert sender.is_abandoned == is_abandoned


def test_full_connection_loses_no_accepted_message(stack):
    context, address = stack.enter_context(open_context()), f"127.0.0.1:{free_ports(1)[0]}"
    links, messages = open_links(context, address, None)
    stack.enter_context(closing(links))
    port = await_delivery(stack, context, address, None, links, messages)
    list(drain(links))
    batch, counts = peer.ForwardBatch((1, 1, 2), bytes(100_000)), Counter()

    def has_stayed_full():
        while not links.send([ToPeer(HEADER, batch)]):
            counts["accepted"] += 1
        counts["rejected"] += 1
        return counts["rejected"] > 15

    def has_received_all():
        counts["received"] += sum(incoming.message == batch for incoming in drain(port))
        return counts["received"] == counts["accepted"]

    until(has_stayed_full, "a full queue for several reconnect intervals")
    until(has_received_all, "all accepted messages")

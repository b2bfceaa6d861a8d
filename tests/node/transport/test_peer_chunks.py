"""Large messages between nodes travel in chunks, so that the sockets can have small frame limits."""

import random
import socket
from collections import Counter
from contextlib import ExitStack, closing

import psutil
import pytest
import zmq

from danube_raft.config import FRAME_OVERHEAD_BYTES, Config
from danube_raft.node.handler import AUTHENTICATOR, PEERS, SetPeers, ToPeer
from danube_raft.node.transport.local_edge import open_context
from danube_raft.node.transport.peers import PeerLinks, PeerPort, bootstrap_endpoints
from danube_raft.wire import peer
from danube_raft.wire.credentials import JOINING_NODE_KEY_LABEL, NodeKeys, derive_secret
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, MAX_COMMAND_BYTES
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.frame_limit import can_send_large_frame, send_unfinished_frame
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.suite.seeds import series

HEADER = peer.Header(1, 2, 7, 4, 5)
LOWEST_FRAME_LIMIT = DEFAULT_MAX_REQUEST_BYTES + FRAME_OVERHEAD_BYTES


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def context(stack):
    context = open_context()
    stack.callback(context.term)
    return context


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
def keys(tmp_path):
    cluster_key = ClusterKeys(tmp_path / "cluster.key").cluster
    return NodeKeys((cluster_key,), derive_secret(cluster_key.secret, JOINING_NODE_KEY_LABEL))


def open_links(stack, context, address, keys=None):
    links = stack.enter_context(closing(PeerLinks(context, Counter(), keys)))
    links.send([SetPeers(((HEADER.receiver, address),))])
    return links


def open_router(stack, context, address):
    router = stack.enter_context(context.socket(zmq.ROUTER))
    router.linger, router.rcvhwm, router.rcvtimeo = 0, 1, int(WAIT_S * 1000)
    router.bind(f"tcp://{address}")
    return router


def list_local_ends(address):
    """The local addresses of this process's connections to an address."""
    connections = psutil.Process().net_connections("tcp4")
    return {each.laddr for each in connections if each.raddr and f"{each.raddr.ip}:{each.raddr.port}" == address}


def batch(payload):
    return peer.ForwardBatch((2, 5, 1), payload)


def send(links, message):
    until(lambda: not links.send([ToPeer(HEADER, message)]), "a connection")


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=20))
def test_messages_of_any_size_pass_the_lowest_frame_limit_in_order(stack, context, address, keys, seed):
    config = Config(raft_listen=address, peer_frame_max_bytes=LOWEST_FRAME_LIMIT)
    endpoints = stack.enter_context(bootstrap_endpoints(config, keys))
    links = open_links(stack, context, address, keys)
    for _ in ("control", "bulk", "ping"):
        until(lambda: endpoints[AUTHENTICATOR].receive() is not None, "a handshake")
    rng = random.Random(seed)
    overhead_bytes = len(peer.pack(HEADER, batch(bytes(1 << 20)))) - (1 << 20)
    sizes = [count * peer.MAX_CHUNK_BYTES - overhead_bytes + excess for count in (1, 2) for excess in (0, 1)]
    sizes += [0, rng.randrange(8 << 20), MAX_COMMAND_BYTES]
    messages = [batch(rng.randbytes(size)) for size in rng.sample(sizes, len(sizes))]
    for message in messages:
        send(links, message)
    for message in messages:
        (incoming,) = until(endpoints[PEERS].receive, "the next message")
        is_intact = (incoming.header, incoming.message) == (HEADER, message)
        assert is_intact
        assert incoming.public_key in keys.joining_keys


def test_port_rejects_chunks_without_marker_or_above_the_limit(stack, context, address):
    counters = Counter()
    port = stack.enter_context(closing(PeerPort(context, Config(raft_listen=address), counters)))
    sender = stack.enter_context(context.socket(zmq.DEALER))
    sender.linger = 0
    sender.connect(f"tcp://{address}")
    packed = peer.pack(HEADER, batch(b"rejected"))
    sender.send_multipart([b"other", b"", packed])
    sender.send_multipart([peer.CHUNKS_MARKER, *[b""] * 40, packed])
    sender.send_multipart([peer.CHUNKS_MARKER, packed[:5], packed[5:-1]])
    sender.send(peer.pack(HEADER, batch(b"accepted")))
    assert until(port.receive, "a message")[0].message == batch(b"accepted")
    assert counters["peer_frames_refused"] == 3


def test_large_message_travels_in_chunks(stack, context, address):
    router, links = open_router(stack, context, address), open_links(stack, context, address)
    send(links, batch(bytes(peer.MAX_CHUNK_BYTES)))
    _, marker, *chunks = router.recv_multipart()
    assert (marker, len(chunks)) == (peer.CHUNKS_MARKER, 2)


def test_port_buffers_no_large_frame(stack, address, keys):
    addresses = [address, address.replace("127.0.0.1", "127.0.0.2")]
    config = Config(raft_listen=",".join(addresses))
    stack.enter_context(bootstrap_endpoints(config, keys))
    assert not any(can_send_large_frame(each, b"CURVE") for each in addresses)


def test_link_buffers_no_large_frame_from_the_dialed_address(stack, context):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.settimeout(WAIT_S)
    open_links(stack, context, f"127.0.0.1:{listener.getsockname()[1]}")
    with listener.accept()[0] as connection:
        connection.settimeout(WAIT_S)
        assert not send_unfinished_frame(connection)


def test_link_survives_a_new_ip_address_during_a_large_message(stack, context, address):
    new_address = address.replace("127.0.0.1", "127.0.0.2")
    old_router, new_router = open_router(stack, context, address), open_router(stack, context, new_address)
    links = open_links(stack, context, address)
    for size in (1, 1, 16 << 20):
        send(links, batch(bytes(size)))
    assert old_router.poll(WAIT_S * 1000)
    link = links._links[HEADER.receiver]
    old_socket = link.dealers[peer.BULK].socket
    old_ends = list_local_ends(address)
    assert old_ends
    link.connect_to(new_address)
    assert old_socket.closed, "after a mere `disconnect`, libzmq may abort when the old connection breaks"
    send(links, batch(b"next"))
    # libzmq closes the socket in another thread. Until then, a broken connection can still abort the process.
    until(lambda: not old_ends & list_local_ends(address), "the end of the old connections")
    old_router.close()
    assert peer.unpack(new_router.recv_multipart()[-1]) == (HEADER, batch(b"next"))

"""The socket for queries, which identify the node that listens at an address.

Links are for members, whose IDs are known (`peers.py`). A query authenticates with only the cluster key.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

import zmq

from danube_raft.config import Config
from danube_raft.eintr import retry_on_eintr
from danube_raft.net import is_ip_address, resolve_in_background
from danube_raft.node.handler import FromPeer, NotRaftPort, PeerQuery
from danube_raft.node.transport.authenticator import set_credentials
from danube_raft.node.transport.client_port import read_frames
from danube_raft.node.transport.dealer import configure_reconnect
from danube_raft.node.transport.local_edge import DEFAULT_IO_THREAD_MASK, close_context, open_context
from danube_raft.node.transport.peers import MAX_FRAMES_PER_PEER_MESSAGE, unpack_peer_message
from danube_raft.wire import peer
from danube_raft.wire.credentials import PEER_PORT_LABEL, ClusterKey
from danube_raft.wire.status import PEER_MESSAGES_UNSENT

MAX_QUEUED_QUERIES = 2
"""The number of queries per address that may wait for a connection. More would only arrive late."""
MAX_CONNECTED_ADDRESSES = 32
_ROUTING_ID_SEPARATOR = b"+"

_connection_id_counter = itertools.count()


class QuerySocket:
    """A ROUTER that connects on demand to each queried address and receives the replies.

    It keeps connections to the last `MAX_CONNECTED_ADDRESSES` addresses. Each connection has a unique number, because
    an address may lead to a different node next time. Name resolution results arrive on the same socket.

    If a link is connected to the address, queries use the link's IP address (`find_link_ip`). A member is admitted only
    after a query, which must therefore work whenever the link does: without DNS, and if each lookup has another result.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        config: Config,
        counters: Counter[str],
        cluster_keys: tuple[ClusterKey, ...] = (),
        find_link_ip: Callable[[str], str] = lambda _: "",
    ) -> None:
        self.socket = context.socket(zmq.ROUTER)
        self._context = context
        self._cluster_keys = cluster_keys
        self._find_link_ip = find_link_ip
        self.socket.affinity = DEFAULT_IO_THREAD_MASK
        self.socket.linger = 0
        self.socket.sndhwm = MAX_QUEUED_QUERIES
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.peer_frame_max_bytes)
        configure_reconnect(self.socket)
        self._counters = counters
        self._connections: dict[str, tuple[str, list[bytes]]] = {}
        """By address: the literal address that it last resolved to, and the routing IDs of the connections."""
        self._queries_awaiting_dns: dict[str, list[bytes]] = {}
        """Queries for addresses that are still being resolved."""

    def receive(self) -> Sequence[FromPeer | NotRaftPort] | None:
        """Receive one reply or name resolution result."""
        received_frames = read_frames(self.socket, MAX_FRAMES_PER_PEER_MESSAGE)
        if received_frames is None:
            return None
        frames, public_key, last_frame = received_frames
        if not frames:
            return ()
        if frames[0].startswith(b"\0"):
            # All connections to nodes have explicit routing IDs, so this message comes from the resolver.
            address, ip_address = frames[1].decode(), last_frame.bytes.decode()
            for frame in self._queries_awaiting_dns.pop(address, ()):
                self._send_query(address, self._find_link_ip(address) or ip_address, frame)
            return ()
        frames[0] = frames[0].partition(_ROUTING_ID_SEPARATOR)[0]
        return unpack_peer_message((frames, public_key, last_frame), 1, self._counters) or (
            NotRaftPort(frames[0].decode(errors="replace")),
        )

    def send(self, messages: list[PeerQuery]) -> list[Any]:
        """Send queries. Those that cannot be sent are dropped, since callers must tolerate lost replies anyway."""
        for address, header, message in messages:
            frame = peer.pack(header, message)
            if is_ip_address(address):
                self._send_query(address, address, frame)
            elif link_ip_address := self._find_link_ip(address):
                self._send_query(address, link_ip_address, frame)
            elif address in self._queries_awaiting_dns:
                frames = self._queries_awaiting_dns[address]
                frames.append(frame)
                if len(frames) > MAX_QUEUED_QUERIES:
                    # Like a link, use the last IP address while the resolver is slow.
                    self._send_query(address, "", frames.pop(0))
            else:
                try:
                    resolve_in_background(self._context, address, self.socket)
                except (ValueError, RuntimeError):
                    self._counters[PEER_MESSAGES_UNSENT] += 1
                else:
                    self._queries_awaiting_dns[address] = [frame]
        return []

    def close(self) -> None:
        self.socket.close()

    def _send_query(self, address: str, ip_address: str, frame: bytes) -> None:
        try:
            for routing_id in self._ensure_connected(address, ip_address):
                # During a key rotation, the full queue of the rejected connection must not block the other.
                try:
                    self.socket.send_multipart([routing_id, frame], zmq.NOBLOCK)
                except zmq.Again:
                    self._counters[PEER_MESSAGES_UNSENT] += 1
        except zmq.ZMQError:
            # libzmq drops the routing ID of a connection that it has abandoned. The next query connects again.
            self._counters[PEER_MESSAGES_UNSENT] += 1
            self._connections.pop(address, None)

    def _ensure_connected(self, address: str, ip_address: str) -> list[bytes]:
        """Return the routing IDs for an address. During a cluster key rotation there are two, and only one connects."""
        previous_ip_address, routing_ids = self._connections.get(address, ("", []))
        if not ip_address or previous_ip_address == ip_address:
            return routing_ids
        if previous_ip_address:
            self._disconnect(address)
        elif len(self._connections) >= MAX_CONNECTED_ADDRESSES:
            self._disconnect(next(iter(self._connections)))
        self.socket.ipv6 = ip_address.startswith("[")
        routing_ids = []
        for cluster_key in self._cluster_keys or (None,):
            if cluster_key is not None:
                set_credentials(self.socket, cluster_key, PEER_PORT_LABEL, None)
            routing_ids.append(address.encode() + _ROUTING_ID_SEPARATOR + str(next(_connection_id_counter)).encode())
            self.socket.setsockopt(zmq.CONNECT_ROUTING_ID, routing_ids[-1])
            self.socket.connect(f"tcp://{ip_address}")
        self._connections[address] = ip_address, routing_ids
        return routing_ids

    def _disconnect(self, address: str) -> None:
        retry_on_eintr(self.socket.disconnect, f"tcp://{self._connections.pop(address)[0]}")


def query_seeds(
    config: Config, cluster_keys: tuple[ClusterKey, ...], wait_ms: int, *, needs_all: bool = True
) -> dict[str, peer.NodeInfo]:
    """Query all seeds concurrently. Returns by address the replies that arrive in time, or only the first.

    Raises OSError if a socket cannot be opened.
    """
    reply_count = len(config.seed_nodes if needs_all else config.seed_nodes[:1])
    try:
        context = open_context()
        try:
            with closing(QuerySocket(context, config, Counter(), cluster_keys)) as query_socket:
                header = peer.Header(0, 0, 0, 0, 0)
                query_socket.send([PeerQuery(address, header, peer.GetNodeInfo(1)) for address in config.seed_nodes])
                return _collect_replies(query_socket, reply_count, wait_ms)
        finally:
            close_context(context)
    except zmq.ZMQError as error:
        raise OSError(error.errno, error.strerror) from None


def _collect_replies(query_socket: QuerySocket, reply_count: int, wait_ms: int) -> dict[str, peer.NodeInfo]:
    replies: dict[str, peer.NodeInfo] = {}
    deadline = time.monotonic() + wait_ms / 1000
    while len(replies) < reply_count and (remaining_s := deadline - time.monotonic()) > 0:
        query_socket.socket.poll(int(remaining_s * 1000) + 1)
        for reply in query_socket.receive() or ():
            if isinstance(reply, FromPeer) and isinstance(reply.message, peer.NodeInfo):
                replies[reply.envelope[0].decode()] = reply.message
    return replies

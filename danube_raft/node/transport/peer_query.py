"""The sockets for queries, which identify the node that listens at an address.

Links are for members, whose IDs are known (`peers.py`). A query authenticates with only the cluster key.

A connection opens with the first query to its address. It closes once it has been silent for `MIN_SILENCE_TIMEOUT_MS`,
whether its queries get no reply or there are no more queries. Left to libzmq, a connection would

- dial its address forever, even if no member has that address any longer;
- keep its queued queries for whichever node listens there next;
- stay dead if a protocol error occurs before `connect` has returned, as it can in a starved thread. libzmq then neither
  reconnects nor rejects the connection's routing ID.
"""

from __future__ import annotations

import select
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

import zmq

from danube_raft.config import Config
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
MIN_SILENCE_TIMEOUT_MS = 10_000
"""It exceeds all query intervals, so a connection that is in use and gets replies stays open."""
ROUND_TRIPS_TO_FIRST_REPLY = 5
"""For TCP, ZeroMQ's handshake and the query. Each may take an election timeout, which is long on a slow network."""


class _Connection:
    """The connection to one address.

    It has its own socket, because `disconnect` can close other connections of a shared socket: those to the same IP
    address, and one that libzmq has allocated in place of an abandoned connection.
    """

    def __init__(self, context: zmq.Context[Any], config: Config, counters: Counter[str]) -> None:
        self.socket: zmq.Socket[bytes] = context.socket(zmq.ROUTER)
        self.socket.affinity = DEFAULT_IO_THREAD_MASK
        self.socket.linger = 0
        self.socket.sndhwm = MAX_QUEUED_QUERIES
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.peer_frame_max_bytes)
        configure_reconnect(self.socket)
        self.silent_ms = 0
        """The time since the last reply or, if that is later, since the last query sent while no reply was due."""
        self._is_reply_due = False
        self._counters = counters
        self._routing_ids: list[bytes] = []

    def connect_to(self, ip_address: str, cluster_keys: tuple[ClusterKey, ...]) -> None:
        """Connect once per cluster key. During a rotation there are two keys, and the port accepts only one."""
        self.socket.ipv6 = ip_address.startswith("[")
        for key_index, cluster_key in enumerate(cluster_keys or (None,)):
            if cluster_key is not None:
                set_credentials(self.socket, cluster_key, PEER_PORT_LABEL, None)
            routing_id = b"%d" % key_index
            self.socket.setsockopt(zmq.CONNECT_ROUTING_ID, routing_id)
            self.socket.connect(f"tcp://{ip_address}")
            self._routing_ids.append(routing_id)

    def send(self, query: PeerQuery) -> None:
        """Send a query, unless the queue is full. Raises ZMQError if libzmq has dropped the connection."""
        frame = peer.pack(query.header, query.message)
        for routing_id in self._routing_ids:
            try:
                self.socket.send_multipart([routing_id, frame], zmq.NOBLOCK)
            except zmq.Again:
                # During a key rotation, the full queue of the rejected connection must not block the other.
                self._counters[PEER_MESSAGES_UNSENT] += 1
                continue
            if not self._is_reply_due:
                self.silent_ms = 0
                # Join has no reply, and a gap in a node's Join messages would cancel its catch-up.
                self._is_reply_due = not isinstance(query.message, peer.Join)

    def receive(self, address: str) -> Sequence[FromPeer | NotRaftPort]:
        """Receive one reply, with `address` as its envelope."""
        received_frames = read_frames(self.socket, MAX_FRAMES_PER_PEER_MESSAGE)
        if received_frames is None:
            return ()
        self.silent_ms = 0
        self._is_reply_due = False

        envelope, public_key, last_frame = received_frames
        if not envelope:
            return ()
        envelope[0] = address.encode()
        replies = unpack_peer_message((envelope, public_key, last_frame), 1, self._counters)
        return replies or (NotRaftPort(address),)


class QuerySocket:
    """Connects on demand to each queried address, and receives the replies. It is a `SocketGroup` of the loop.

    It keeps at most `MAX_CONNECTED_ADDRESSES` connections.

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
        self.socket: zmq.Socket[bytes] = context.socket(zmq.ROUTER)
        """Receives the results of name resolution."""
        self.socket.linger = 0
        self.poll_items: list[tuple[zmq.Socket[bytes], zmq.PollEvent]] = []
        self._poller = select.epoll()
        self._register_socket(self.socket)

        self._context = context
        self._config = config
        self._counters = counters
        self._cluster_keys = cluster_keys
        self._find_link_ip = find_link_ip
        self._silence_timeout_ms = max(MIN_SILENCE_TIMEOUT_MS, ROUND_TRIPS_TO_FIRST_REPLY * config.election_max_ms)

        self._connections: dict[str, _Connection] = {}
        """By address."""
        self._ip_addresses: dict[str, str] = {}
        """By address: the literal address that it last resolved to. It outlives the connection, in case DNS fails."""
        self._queries_awaiting_dns: dict[str, list[PeerQuery]] = {}
        """Queries for addresses that are still being resolved."""

    def fileno(self) -> int:
        return self._poller.fileno()

    def receive(self) -> Sequence[FromPeer | NotRaftPort] | None:
        """Receive one reply from each connection that has any, and one name resolution result."""
        ready_sockets = [socket for socket, _ in zmq.zmq_poll(self.poll_items, 0)]
        if not ready_sockets:
            return None
        replies: list[FromPeer | NotRaftPort] = []
        for address, connection in self._connections.items():
            if connection.socket in ready_sockets:
                replies += connection.receive(address)
        if self.socket in ready_sockets:
            self._send_resolved_queries()
        return tuple(replies)

    def send(self, messages: list[PeerQuery]) -> list[Any]:
        """Send queries. Those that cannot be sent are dropped, since callers must tolerate lost replies anyway.

        The loop expects a list of notifications about unsent messages, which is therefore always empty.
        """
        for query in messages:
            address = query.address
            if is_ip_address(address):
                self._send_query(query, address)
            elif link_ip_address := self._find_link_ip(address):
                self._send_query(query, link_ip_address)
            elif address in self._queries_awaiting_dns:
                queries = self._queries_awaiting_dns[address]
                queries.append(query)
                if len(queries) > MAX_QUEUED_QUERIES:
                    # Like a link, use the last IP address while the resolver is slow.
                    self._send_query(queries.pop(0), "")
            else:
                try:
                    resolve_in_background(self._context, address, self.socket)
                except (ValueError, RuntimeError):
                    self._counters[PEER_MESSAGES_UNSENT] += 1
                else:
                    self._queries_awaiting_dns[address] = [query]
        return []

    def advance_time(self, interval_ms: int) -> None:
        """Close the connections that have been silent for too long."""
        for address, connection in list(self._connections.items()):
            # The first interval of a silence is only partly silent. Comparing before adding makes up for that.
            if connection.silent_ms >= self._silence_timeout_ms:
                self._disconnect(address)
            else:
                connection.silent_ms += interval_ms

    def close(self) -> None:
        """Close all connections and drop their queued queries."""
        for socket, _ in self.poll_items:
            socket.close()
        self._poller.close()

    def _send_resolved_queries(self) -> None:
        _, address, ip_address = self.socket.recv_multipart(zmq.NOBLOCK)
        for query in self._queries_awaiting_dns.pop(address.decode(), ()):
            self._send_query(query, self._find_link_ip(query.address) or ip_address.decode())

    def _send_query(self, query: PeerQuery, ip_address: str) -> None:
        """Send a query to `ip_address`. If that is empty, use the last IP address, if there is one."""
        address = query.address
        if ip_address:
            self._record_ip_address(address, ip_address)
        if address not in self._ip_addresses:
            return
        try:
            if address not in self._connections:
                self._connect(address)
            self._connections[address].send(query)
        except zmq.ZMQError:
            # libzmq has abandoned the connection, or the process is out of descriptors. The next query connects again.
            self._counters[PEER_MESSAGES_UNSENT] += 1
            self._disconnect(address)

    def _record_ip_address(self, address: str, ip_address: str) -> None:
        """Close the connection if its IP address has changed, and forget the least recently queried address."""
        if self._ip_addresses.pop(address, "") != ip_address:
            self._disconnect(address)
        self._ip_addresses[address] = ip_address
        if len(self._ip_addresses) > MAX_CONNECTED_ADDRESSES:
            oldest_address = next(iter(self._ip_addresses))
            del self._ip_addresses[oldest_address]
            self._disconnect(oldest_address)

    def _connect(self, address: str) -> None:
        connection = _Connection(self._context, self._config, self._counters)
        self._register_socket(connection.socket)
        self._connections[address] = connection
        connection.connect_to(self._ip_addresses[address], self._cluster_keys)

    def _disconnect(self, address: str) -> None:
        """Close the connection to an address, if there is one."""
        if connection := self._connections.pop(address, None):
            self._poller.unregister(connection.socket)
            self.poll_items.remove((connection.socket, zmq.POLLIN))
            connection.socket.close()

    def _register_socket(self, socket: zmq.Socket[bytes]) -> None:
        self._poller.register(socket, select.EPOLLIN)
        self.poll_items.append((socket, zmq.POLLIN))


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
                header = peer.Header(cluster_id=0, sender=0, receiver=0, term=0, boot_epoch=0)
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
        zmq.zmq_poll(query_socket.poll_items, int(remaining_s * 1000) + 1)
        for reply in query_socket.receive() or ():
            if isinstance(reply, FromPeer) and isinstance(reply.message, peer.NodeInfo):
                replies[reply.envelope[0].decode()] = reply.message
    return replies

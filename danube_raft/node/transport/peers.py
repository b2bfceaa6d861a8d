"""The sockets between nodes: `PeerLinks` sends, `PeerPort` receives.

Raft messages are one-way: each node sends from its links to the other nodes' ports. Only GetNodeInfo, PrepareInit and
Invite get a reply on the connection on which they arrived. During bootstrapping, `SeedLink` sends these requests.

libzmq buffers a frame up to the socket's limit even during the handshake, before the remote end has authenticated.
Every socket therefore has a small frame limit, and large messages travel in chunks (`wire/peer.py`).
"""

from __future__ import annotations

import logging
import socket
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import zip_longest
from typing import Any

import zmq

from danube_raft.config import Config, is_same_address
from danube_raft.config.peer_urls import MemberUrls, list_dial_addresses
from danube_raft.errors import ConfigInvalid
from danube_raft.net import describe_dns_failures, enable_keepalive, is_ip_address, resolve_in_background
from danube_raft.node.handler import (
    AUTHENTICATOR,
    PEER_RECEIVED_BYTES,
    PEER_SENT_BYTES,
    PEERS,
    SEED,
    Envelope,
    FromPeer,
    LinkDown,
    SendFailed,
    SetPeers,
    ToPeer,
)  # fmt: skip
from danube_raft.node.transport.authenticator import Authenticator, require_authentication
from danube_raft.node.transport.client_port import ReceivedFrames, listen, read_frames
from danube_raft.node.transport.dealer import MAX_RECONNECT_MS, MONITOR_ID_PREFIX, Dealer
from danube_raft.node.transport.local_edge import DEFAULT_IO_THREAD_MASK, PEER_IO_THREAD_COUNT, open_context
from danube_raft.node.transport.loop import Endpoint
from danube_raft.node.transport.origin_tag import NOT_RESTORED
from danube_raft.wire import peer
from danube_raft.wire.codec import Buffer, Malformed, new_tuple
from danube_raft.wire.credentials import PEER_PORT_LABEL, NodeKeys
from danube_raft.wire.status import PEER_MESSAGES_UNSENT

MAX_RECEIVE_QUEUE = 64
"""The receive queue length per connection. Further messages wait at the sender."""
RESOLVE_INTERVAL_S = 10.0
"""How often a node re-resolves the host names of all peers, including connected ones."""

log = logging.getLogger("danube_raft.links")


def _open_event_socket(context: zmq.Context[Any]) -> zmq.Socket[bytes]:
    event_socket: zmq.Socket[bytes] = context.socket(zmq.ROUTER)
    event_socket.linger = 0
    # A full queue would block libzmq's I/O thread. The reconnect interval limits the rate of events.
    event_socket.rcvhwm = 0
    return event_socket


def _read_event(event_socket: zmq.Socket[bytes]) -> list[bytes] | None:
    """Receive a routing ID, and the two frames of a connection event or of a name resolution result."""
    try:
        return event_socket.recv_multipart(zmq.NOBLOCK)
    except zmq.Again:
        return None


class _Link:
    """The connections to one peer: `control`, `bulk` and `ping`."""

    def __init__(self, address: str, io_thread: int, event_socket: zmq.Socket[bytes], keys: NodeKeys | None) -> None:
        self.address = address
        self.io_thread = io_thread
        self.ip_address = ""
        """The resolved address; empty until there is one."""
        node_secret = None if keys is None else keys.node_secret
        self._create_dealer = partial(Dealer, event_socket, io_thread, keys, node_secret)
        self.dealers = [self._create_dealer() for _ in peer.CONNECTIONS]

    @property
    def is_down(self) -> bool:
        """Whether `control` can send nothing: there is no connection, or the peer has long stopped receiving."""
        return not self.dealers[peer.CONTROL].can_send

    def connect_to(self, ip_address: str) -> None:
        """Connect to this address, unless it is already the link's target."""
        if ip_address != self.ip_address:
            for connection in peer.CONNECTIONS:
                if self.ip_address:
                    self._replace_dealer(connection)
                self.dealers[connection].connect_to(ip_address)
            self.ip_address = ip_address

    def reconnect_abandoned(self) -> None:
        """Open the connections again that libzmq has abandoned."""
        for connection in peer.CONNECTIONS:
            if self.dealers[connection].is_abandoned:
                # If the process has no descriptor left, the next call retries.
                with suppress(zmq.ZMQError):
                    self._replace_dealer(connection)
                    self.dealers[connection].connect_to(self.ip_address)

    def _replace_dealer(self, connection: int) -> None:
        # libzmq 4.3.5 aborts if a connection with a half-sent multipart message breaks after `disconnect`. After
        # `close`, it does so only until its threads have ended the connection.
        old_dealer = self.dealers[connection]
        self.dealers[connection] = self._create_dealer()
        old_dealer.close()

    def close(self) -> None:
        for dealer in self.dealers:
            dealer.close()


class PeerLinks:
    """Sends to all other nodes, over three DEALER sockets per peer: heartbeats and votes never queue behind data.

    - `control` carries small, urgent messages: votes, heartbeats, acks, read indexes, rejections. `bulk` carries
      entries, snapshot chunks and forwarded batches. `ping` carries the padded pings, which block their connection if
      the path drops large packets. Each keeps its order as long as its connection lives.
    - A link that is down or whose queue is full rejects the message (`IMMEDIATE`, `DONTWAIT`, a short queue). The
      handler gets it back as `SendFailed` in the same iteration, so no message arrives minutes late. When a connection
      breaks, its queued messages are lost, and Raft resends them.
    - Each peer has its own I/O thread, so that encrypting a snapshot for one peer does not delay the others.
    - A peer may come back with a different IP address, so its host name is re-resolved whenever a connection is lost or
      refused. By then the link may have connected to another node that took over the old address, so every name is also
      re-resolved every `RESOLVE_INTERVAL_S`.
    - The handler receives `LinkDown` when a connection is lost or refused, and again after every failed attempt. A
      message that the peer sent earlier may still arrive after the first `LinkDown`. One socket receives the events of
      all links, so the loop has only one to poll.
    - The delay between connection attempts grows up to `MAX_RECONNECT_MS`. TCP drops a connection whose peer has been
      unreachable for `LINK_TIMEOUT_MS`. It cannot detect a stalled peer process; only Raft's replies reveal that.
    - A connection that ends with a protocol error is opened again too (`dealer.py`).
    """

    def __init__(self, context: zmq.Context[Any], counters: Counter[str], keys: NodeKeys | None = None) -> None:
        self.socket = _open_event_socket(context)
        self._node_keys = keys
        self._context = context
        self._counters = counters
        self._links: dict[int, _Link] = {}
        self._resolving_addresses: set[str] = set()
        self._logged_failure_addresses: set[str] = set()
        """Addresses whose connection failure has already been logged."""
        self._next_resolve_at = 0.0
        self._next_reconnect_at = 0.0

    def receive(self) -> Sequence[LinkDown] | None:
        """Receive one event. If a connection was lost or refused, return all peers without a connection.

        The other kind of event is a name resolution result. If it contains an address, the link connects to it.
        """
        event = _read_event(self.socket)
        if event is None:
            return None

        source_id, first_frame, last_frame = event
        if not source_id.startswith(MONITOR_ID_PREFIX):
            self._resolving_addresses.remove(first_frame.decode())
            return self._connect_links(first_frame.decode(), last_frame.decode())

        for link in self._links.values():
            for connection, dealer in enumerate(link.dealers):
                if dealer.monitor_id == source_id:
                    is_retry = dealer.record_event(first_frame)
                    if is_retry and connection == peer.CONTROL:
                        return self._report_down_links()
        return ()

    def _report_down_links(self) -> list[LinkDown]:
        down_links = {node_id: link for node_id, link in self._links.items() if link.is_down}
        for link in down_links.values():
            self._resolve(link.address)
        return [LinkDown(node_id) for node_id in down_links]

    def send(self, messages: list[SetPeers | ToPeer]) -> list[SendFailed]:
        """Send each message on its connection. Returns the messages that could not be sent."""
        now = time.monotonic()
        if now >= self._next_resolve_at:
            self._next_resolve_at = now + RESOLVE_INTERVAL_S
            for link in self._links.values():
                self._resolve(link.address)
        if now >= self._next_reconnect_at:
            self._next_reconnect_at = now + MAX_RECONNECT_MS / 1000
            for link in self._links.values():
                link.reconnect_abandoned()

        send_failures = []
        for message in messages:
            if isinstance(message, ToPeer):
                if sent_bytes := self._try_send(message):
                    self._counters[PEER_SENT_BYTES] += sent_bytes
                else:
                    self._counters[PEER_MESSAGES_UNSENT] += 1
                    send_failures.append(SendFailed(*message))
            else:
                self._set_peers(message)
        return send_failures

    def find_connected_ip(self, address: str) -> str:
        """Return the resolved address to which a link for `address` is connected; empty if there is none.

        This also re-resolves the name, because a node that waits for a query may send nothing over its links.
        """
        if ip_address := self._connected_ip(address):
            self._resolve(address)
        return ip_address

    def _connected_ip(self, address: str) -> str:
        links = [link for link in self._links.values() if link.address == address and not link.is_down]
        return links[0].ip_address if links else ""

    def close(self) -> None:
        """Close all connections and drop their queued messages."""
        self._set_peers(SetPeers(()))
        self.socket.close()

    def _try_send(self, message: ToPeer) -> int:
        link = self._links.get(message.header.receiver)
        if link is None:
            return 0
        connection = peer.connection_for(message.message)
        return link.dealers[connection].try_send(message, can_chunk=connection == peer.BULK)

    def _set_peers(self, peers: SetPeers) -> None:
        """Connect to new peers, and disconnect from those that left or have a new address."""
        addresses = dict(peers.addresses)
        for node_id, link in list(self._links.items()):
            if addresses.get(node_id) != link.address:
                self._links.pop(node_id).close()
        for node_id, address in addresses.items():
            if node_id not in self._links:
                self._links[node_id] = _Link(address, self._choose_io_thread(), self.socket, self._node_keys)
                if is_ip_address(address):
                    self._connect_links(address, address)
                else:
                    self._resolve(address)

    def _resolve(self, address: str, delay_ms: int = 0) -> None:
        if address in self._resolving_addresses or is_ip_address(address):
            return
        preferred_address = self._connected_ip(address)
        try:
            resolve_in_background(self._context, address, self.socket, delay_ms / 1000, preferred_address)
        except ValueError as error:
            self._log_failure_once(address, f"{error}; check raft_advertise in the configuration of that node")
        except RuntimeError as error:
            self._log_failure_once(address, f"{error} (see `ulimit -u`). Retrying.")
        else:
            self._resolving_addresses.add(address)

    def _connect_links(self, address: str, ip_address: str) -> Sequence[LinkDown]:
        """Connect the links for `address` to `ip_address`.

        If it is empty, return those that are down and retry later.
        """
        links = {node_id: link for node_id, link in self._links.items() if link.address == address}
        if ip_address:
            self._logged_failure_addresses.discard(address)
            try:
                for link in links.values():
                    link.connect_to(ip_address)
            except zmq.ZMQError as error:
                self._log_failure_once(
                    address, f"{error.strerror}; check raft_advertise in the configuration of that node"
                )
            return ()

        link_down_events = [LinkDown(node_id) for node_id, link in links.items() if link.is_down]
        if link_down_events:
            if dns_failure := describe_dns_failures([address]):
                self._log_failure_once(address, f"{dns_failure}. Retrying.")
            self._resolve(address, MAX_RECONNECT_MS)
        return link_down_events

    def _log_failure_once(self, address: str, reason: str) -> None:
        """Log a connection failure once. It is not fatal, because the address is another node's setting."""
        if address not in self._logged_failure_addresses:
            self._logged_failure_addresses.add(address)
            node_id = next((node_id for node_id, link in self._links.items() if link.address == address), 0)
            log.warning("cannot connect to %s (node %d): %s", address, node_id, reason)

    def _choose_io_thread(self) -> int:
        """Choose the I/O thread with the fewest links.

        Links share a thread only if there are more than `PEER_IO_THREAD_COUNT` peers.
        """
        link_counts = Counter(link.io_thread for link in self._links.values())
        return min(range(1, 1 + PEER_IO_THREAD_COUNT), key=lambda io_thread: link_counts[io_thread])


MAX_FRAMES_PER_PEER_MESSAGE = 3
"""Including the routing ID. Only a message in chunks has more."""
KEEPALIVE_TIMEOUT_MS = 10_000
"""A port closes a connection when the peer's host has been unreachable for this long."""


class PeerPort:
    """The ROUTER socket on which a node receives from all others.

    It replies only to discovery and bootstrap requests; Raft messages are one-way.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        config: Config,
        counters: Counter[str],
        keys: NodeKeys | None = None,
        listeners: Sequence[socket.socket] = (),
        origin_tag: int = NOT_RESTORED,
    ) -> None:
        """`listeners` are the sockets of a port that is already open (`first_start.py`). The caller closes them."""
        self.socket = context.socket(zmq.ROUTER)
        if origin_tag != NOT_RESTORED:
            self.socket.routing_id = b"t" * origin_tag
        self._has_cluster_key = keys is not None
        require_authentication(self.socket, keys, PEER_PORT_LABEL)
        self.socket.affinity = DEFAULT_IO_THREAD_MASK
        self.socket.linger = 0
        self.socket.rcvhwm = MAX_RECEIVE_QUEUE
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.peer_frame_max_bytes)
        self._max_frames = MAX_FRAMES_PER_PEER_MESSAGE + config.peer_message_limit_bytes // peer.MAX_CHUNK_BYTES
        enable_keepalive(self.socket, KEEPALIVE_TIMEOUT_MS)
        self._counters = counters
        for address, listener in zip_longest(config.raft_listen_addresses, listeners):
            listen(self.socket, address, listener)

    def receive(self) -> Sequence[FromPeer] | None:
        """Receive one well-formed message. The handler checks whether it is meant for this node."""
        received_frames = read_frames(self.socket, self._max_frames, has_cluster_key=self._has_cluster_key)
        return unpack_peer_message(received_frames, 1, self._counters)

    def send(self, messages: list[tuple[Envelope, bytes]]) -> list[Any]:
        """Send replies. Drops those whose requester has disconnected, and counts them."""
        for envelope, body in messages:
            try:
                self.socket.send_multipart([*envelope, body], zmq.NOBLOCK)
            except zmq.ZMQError:
                self._counters["peer_replies_dropped"] += 1
        return []

    def close(self) -> None:
        self.socket.close()


def unpack_peer_message(
    received_frames: ReceivedFrames | None, min_envelope_frames: int, counters: Counter[str]
) -> Sequence[FromPeer] | None:
    """Decode the last frame or the chunks, which must follow at least `min_envelope_frames` envelope frames.

    Counts malformed messages.
    """
    if received_frames is None:
        return None
    envelope, public_key, last_frame = received_frames
    packed: Buffer = last_frame.buffer
    if envelope is not None and len(envelope) >= MAX_FRAMES_PER_PEER_MESSAGE:
        if envelope[1] == peer.CHUNKS_MARKER:
            packed = b"".join([*envelope[2:], packed])
            # Keep only the routing ID. This frees the chunks before decoding makes another copy.
            del envelope[1:]
        else:
            envelope = None

    counters[PEER_RECEIVED_BYTES] += len(packed)
    try:
        if envelope is not None and len(envelope) >= min_envelope_frames:
            header, message = peer.unpack(packed)
            return (new_tuple(FromPeer, (tuple(envelope), header, message, public_key)),)
    except Malformed:
        pass
    counters["peer_frames_refused"] += 1
    return ()


class SeedLink:
    """Sends requests to one seed, and receives its replies on the same DEALER socket.

    It is connected like a link to a peer. `bootstrap/handler.py` decides what to request and what the replies mean.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        config: Config,
        counters: Counter[str],
        keys: NodeKeys | None,
    ) -> None:
        self._counters = counters
        self._context = context
        self._address = address
        self._is_resolving = not is_ip_address(address)
        self._ip_address = "" if self._is_resolving else address
        self._event_socket = _open_event_socket(context)
        self._dealer = Dealer(
            self._event_socket, io_thread=0, keys=keys, secret_key=None, frame_max_bytes=config.peer_frame_max_bytes
        )
        self.socket = self._dealer.socket
        try:
            if self._is_resolving:
                resolve_in_background(context, address, self._event_socket)
            else:
                self._dealer.connect_to(address)
        except (zmq.ZMQError, ValueError) as error:
            self.close()
            raise ConfigInvalid(f"seed_nodes = {address!r}: cannot connect: {error}; correct the address") from None

    def receive(self) -> Sequence[FromPeer] | None:
        return unpack_peer_message(read_frames(self.socket, 1), 0, self._counters)

    def send(self, messages: list[ToPeer]) -> list[SendFailed]:
        """Send requests and return those that could not be sent.

        This also keeps re-resolving the seed's name, because the seed may move and another node may take its address.
        """
        ip_address = self._ip_address
        while event := _read_event(self._event_socket):
            source_id, first_frame, last_frame = event
            if source_id == self._dealer.monitor_id:
                self._dealer.record_event(first_frame)
            else:
                self._is_resolving = False
                ip_address = last_frame.decode() or ip_address

        if ip_address != self._ip_address or self._dealer.is_abandoned:
            self._ip_address = ip_address
            self._dealer.connect_to(ip_address)

        send_failures = [SendFailed(*message) for message in messages if not self._dealer.try_send(message)]
        if not self._is_resolving and not is_ip_address(self._address):
            preferred_address = "" if send_failures else self._ip_address
            # If no resolver thread can be started, the next request retries.
            with suppress(RuntimeError):
                resolve_in_background(
                    self._context, self._address, self._event_socket, MAX_RECONNECT_MS / 1000, preferred_address
                )
                self._is_resolving = True
        return send_failures

    def close(self) -> None:
        """Close the connection and drop its queued messages."""
        self._dealer.close()
        self._event_socket.close()


@contextmanager
def bootstrap_endpoints(
    config: Config,
    keys: NodeKeys | None = None,
    member_urls: MemberUrls = (),
    listeners: Sequence[socket.socket] = (),
    origin_tag: int = NOT_RESTORED,
) -> Iterator[dict[str, Endpoint]]:
    """Yield the endpoints of the bootstrap phase by edge: the Raft port, its authenticator, and links to the seeds.

    They have their own ZeroMQ context. Leaving the `with` block closes every connection and the port, so that the
    node's processes can then listen on the same address. Raises PortInUse or ConfigInvalid.
    """
    context = open_context()
    counters: Counter[str] = Counter()
    endpoints: dict[str, Endpoint] = {}
    try:
        if keys is not None:
            endpoints[AUTHENTICATOR] = Authenticator(context, counters, keys.joining_keys.__contains__)
        endpoints[PEERS] = PeerPort(context, config, counters, keys, listeners, origin_tag)
        seeds = [seed for seed in config.seed_nodes if not is_same_address(seed, config.raft_address)]
        for address in dict.fromkeys(each for seed in seeds for each in list_dial_addresses(seed, member_urls)):
            endpoints[SEED + address] = SeedLink(context, address, config, counters, keys)
        yield endpoints
    finally:
        for endpoint in endpoints.values():
            endpoint.close()
        # Returns when the port is closed.
        context.term()

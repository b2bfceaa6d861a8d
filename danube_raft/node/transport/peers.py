"""The sockets between nodes: `PeerLinks` sends, `PeerPort` receives.

Raft messages are one-way: each node sends from its links to the other nodes' ports. Only GetNodeInfo, PrepareInit and
Invite get a reply on the connection on which they arrived. During bootstrapping, `SeedLink` sends these requests.

libzmq buffers a frame up to the socket's limit even during the handshake, before the remote end has authenticated.
Every socket therefore has a small frame limit, and large messages travel in chunks (`wire/peer.py`).
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import zmq

from danube_raft.config import Config, is_same_address
from danube_raft.config.peer_urls import MemberUrls, list_dial_addresses
from danube_raft.eintr import retry_on_eintr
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
    SetFrameLimit,
    SetPeers,
    SetUnchunkedPeers,
    ToPeer,
)  # fmt: skip
from danube_raft.node.transport.authenticator import Authenticator, connect, require_authentication
from danube_raft.node.transport.client_port import ReceivedFrames, listen, read_frames, rebind
from danube_raft.node.transport.local_edge import (
    DEFAULT_IO_THREAD_MASK,
    PEER_IO_THREAD_COUNT,
    open_context,
)  # fmt: skip
from danube_raft.node.transport.loop import Endpoint
from danube_raft.wire import peer
from danube_raft.wire.codec import Buffer, Malformed, new_tuple, pack_view
from danube_raft.wire.credentials import PEER_PORT_LABEL, NodeKeys
from danube_raft.wire.status import PEER_MESSAGES_UNSENT

MAX_SEND_QUEUE_MESSAGES = 96
"""Above the window of unacknowledged AppendEntries, so that the window fills first."""
MAX_RECEIVE_QUEUE = 64
"""The receive queue length per connection. Further messages wait at the sender."""
MAX_HANDSHAKE_FRAME_BYTES = 64 << 10
"""The frame limit of a link, which receives only the handshake."""
RECONNECT_INTERVAL_MS = 20
MAX_RECONNECT_MS = 500
CONNECT_TIMEOUT_MS = 2_000
"""If a host does not react for this long, the connection counts as refused."""
LINK_TIMEOUT_MS = 5_000
"""A link is lost when the peer's host has been unreachable for this long."""
RESOLVE_INTERVAL_S = 10.0
"""How often a node re-resolves the host names of all peers, including connected ones."""

_link_id_counter = itertools.count()
"""Each link has an inproc address for its events."""

log = logging.getLogger("danube_raft.links")


class _Dealer:
    """A DEALER socket to a node's port. It can send once `connect_to` has set the address."""

    def __init__(
        self,
        context: zmq.Context[Any],
        io_thread: int,
        keys: NodeKeys | None,
        secret_key: bytes | None,
        frame_max_bytes: int = MAX_HANDSHAKE_FRAME_BYTES,
    ) -> None:
        self.socket: zmq.Socket[bytes] = context.socket(zmq.DEALER)
        self.socket.affinity = 1 << io_thread
        self.socket.linger = 0
        self.socket.sndhwm = MAX_SEND_QUEUE_MESSAGES
        self.socket.setsockopt(zmq.MAXMSGSIZE, frame_max_bytes)
        self.socket.setsockopt(zmq.IMMEDIATE, 1)
        configure_reconnect(self.socket)
        self._credentials = keys, PEER_PORT_LABEL, secret_key
        self._endpoints: list[str] = []

    def connect_to(self, ip_address: str) -> None:
        """Connect to this address, and disconnect from the previous one."""
        for endpoint in self._endpoints:
            retry_on_eintr(self.socket.disconnect, endpoint)
        self._endpoints = connect(self.socket, ip_address, *self._credentials)

    def try_send(self, message: ToPeer, *, can_chunk: bool = False) -> int:
        """Send a message. Returns its size; 0 if there is no connection, or if its queue is full."""
        packed = pack_view(peer.to_array(message.header, message.message))
        size_bytes = len(packed)
        try:
            if can_chunk and size_bytes > peer.MAX_CHUNK_BYTES:
                offsets = range(0, size_bytes, peer.MAX_CHUNK_BYTES)
                chunks = [packed[offset : offset + peer.MAX_CHUNK_BYTES] for offset in offsets]
                self.socket.send_multipart([peer.CHUNKS_MARKER, *chunks], zmq.NOBLOCK)
            else:
                self.socket.send(packed, zmq.NOBLOCK)
        except zmq.Again:
            return 0
        return size_bytes


def configure_reconnect(socket: zmq.Socket[bytes]) -> None:
    """Configure the socket to reconnect with exponential backoff and to detect a vanished host."""
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_INTERVAL_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, MAX_RECONNECT_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
    enable_keepalive(socket, LINK_TIMEOUT_MS)


class _Link:
    """The connections to one peer: `control`, `bulk` and `ping`."""

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        io_thread: int,
        monitor_socket: zmq.Socket[bytes],
        keys: NodeKeys | None,
    ) -> None:
        self.address = address
        self.io_thread = io_thread
        self.ip_address = ""
        """The resolved address; empty until there is one."""
        self._create_dealer = partial(_Dealer, context, io_thread, keys, keys and keys.node_secret)
        self.control = self._create_dealer()
        self.bulk = self._create_dealer()
        self.ping = self._create_dealer()
        # ZeroMQ reports a retry whenever a connection is lost or refused. It documents a PAIR socket for these
        # events, but a PAIR could monitor only one link.
        monitor_address = f"inproc://link-{next(_link_id_counter)}"
        retry_on_eintr(self.control.socket.monitor, monitor_address, zmq.EVENT_CONNECT_RETRIED)
        monitor_socket.connect(monitor_address)

    @property
    def is_down(self) -> bool:
        """Whether `control` can send nothing: there is no connection, or the peer has long stopped receiving."""
        events: Any = self.control.socket.get(zmq.EVENTS)
        return not events & zmq.POLLOUT

    def connect_to(self, ip_address: str) -> None:
        """Connect to this address, unless it is already the link's target."""
        if ip_address != self.ip_address:
            if self.ip_address:
                # libzmq 4.3.5 aborts if a connection with a half-sent multipart message breaks after `disconnect`.
                old_bulk, self.bulk = self.bulk, self._create_dealer()
                old_bulk.socket.close()
            self.ip_address = ip_address
            self.control.connect_to(ip_address)
            self.bulk.connect_to(ip_address)
            self.ping.connect_to(ip_address)

    def close(self) -> None:
        self.control.socket.close()
        self.bulk.socket.close()
        self.ping.socket.close()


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
    """

    def __init__(self, context: zmq.Context[Any], counters: Counter[str], keys: NodeKeys | None = None) -> None:
        self.socket = context.socket(zmq.PULL)
        self._node_keys = keys
        self._context = context
        self._counters = counters
        self._links: dict[int, _Link] = {}
        self._unchunked_ids: frozenset[int] = frozenset()
        self._resolving_addresses: set[str] = set()
        self._logged_failure_addresses: set[str] = set()
        """Addresses whose connection failure has already been logged."""
        self._next_resolve_at = 0.0

    def receive(self) -> Sequence[LinkDown] | None:
        """Receive one event. If a connection was lost or refused, return all peers without a connection.

        The other kind of event is a name resolution result. If it contains an address, the link connects to it.
        """
        received_frames = read_frames(self.socket, 2)
        if received_frames is None:
            return None
        leading_frames, _, resolved_ip_frame = received_frames
        address = b"".join(leading_frames or ()).decode(errors="replace")
        if address in self._resolving_addresses:
            self._resolving_addresses.remove(address)
            return self._connect_links(address, resolved_ip_frame.bytes.decode())
        down_links = {node_id: link for node_id, link in self._links.items() if link.is_down}
        for link in down_links.values():
            self._resolve(link.address)
        return [LinkDown(node_id) for node_id in down_links]

    def send(self, messages: list[SetPeers | SetUnchunkedPeers | ToPeer]) -> list[SendFailed]:
        """Send each message on its connection. Returns the messages that could not be sent."""
        if (now := time.monotonic()) >= self._next_resolve_at:
            self._next_resolve_at = now + RESOLVE_INTERVAL_S
            for link in self._links.values():
                self._resolve(link.address)
        send_failures = []
        for message in messages:
            if isinstance(message, ToPeer):
                if sent_bytes := self._try_send(message):
                    self._counters[PEER_SENT_BYTES] += sent_bytes
                else:
                    self._counters[PEER_MESSAGES_UNSENT] += 1
                    send_failures.append(SendFailed(*message))
            elif isinstance(message, SetPeers):
                self._set_peers(message)
            else:
                self._unchunked_ids = message.node_ids
        return send_failures

    def find_connected_ip(self, address: str) -> str:
        """Return the resolved address to which a link for `address` is connected; empty if there is none.

        This also re-resolves the name, because a node that waits for a probe may send nothing over its links.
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
        if connection == peer.BULK:
            return link.bulk.try_send(message, can_chunk=message.header.receiver not in self._unchunked_ids)
        return (link.control if connection == peer.CONTROL else link.ping).try_send(message)

    def _set_peers(self, peers: SetPeers) -> None:
        """Connect to new peers, and disconnect from those that left or have a new address."""
        addresses = dict(peers.addresses)
        for node_id, link in list(self._links.items()):
            if addresses.get(node_id) != link.address:
                self._links.pop(node_id).close()
        for node_id, address in addresses.items():
            if node_id not in self._links:
                self._links[node_id] = _Link(
                    self._context, address, self._choose_io_thread(), self.socket, self._node_keys
                )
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
REBIND_AFTER_PAUSE_MS = 3_500
"""After a longer pause, 0.1.0 nodes may have disconnected: they use ZeroMQ heartbeats with a 5 s timeout."""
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
    ) -> None:
        self.socket = context.socket(zmq.ROUTER)
        self._has_cluster_key = keys is not None
        require_authentication(self.socket, keys, PEER_PORT_LABEL)
        self.socket.affinity = DEFAULT_IO_THREAD_MASK
        self.socket.linger = 0
        self.socket.rcvhwm = MAX_RECEIVE_QUEUE
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.peer_frame_max_bytes)
        self._max_frames = MAX_FRAMES_PER_PEER_MESSAGE + config.peer_message_limit_bytes // peer.MAX_CHUNK_BYTES
        enable_keepalive(self.socket, KEEPALIVE_TIMEOUT_MS)
        self._counters = counters
        self._endpoints = [listen(self.socket, address) for address in config.raft_listen_addresses]

    def receive(self) -> Sequence[FromPeer] | None:
        """Receive one well-formed message. The handler checks whether it is meant for this node."""
        received_frames = read_frames(self.socket, self._max_frames, has_cluster_key=self._has_cluster_key)
        return unpack_peer_message(received_frames, 1, self._counters)

    def send(self, messages: list[tuple[Envelope, bytes] | SetFrameLimit]) -> list[Any]:
        """Send replies. Drops those whose requester has disconnected, and counts them."""
        for message in messages:
            if isinstance(message, SetFrameLimit):
                self._set_frame_limit(message.limit_bytes)
                continue
            envelope, body = message
            try:
                self.socket.send_multipart([*envelope, body], zmq.NOBLOCK)
            except zmq.ZMQError:
                self._counters["peer_replies_dropped"] += 1
        return []

    def _set_frame_limit(self, limit_bytes: int) -> None:
        # libzmq reads this option only when it binds.
        self.socket.setsockopt(zmq.MAXMSGSIZE, limit_bytes)
        for endpoint in self._endpoints:
            rebind(self.socket, endpoint, f"to set the frame limit to {limit_bytes} bytes, as part of an upgrade")

    def resume(self, pause_ms: int) -> None:
        """After a long pause, drop all connections."""
        if pause_ms > REBIND_AFTER_PAUSE_MS:
            for endpoint in self._endpoints:
                rebind(self.socket, endpoint)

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
        self._ip_address = ""
        self._dealer = _Dealer(context, 0, keys, None, config.peer_frame_max_bytes)
        self.socket = self._dealer.socket
        self._resolver_socket: zmq.Socket[bytes] = context.socket(zmq.PULL)
        self._is_resolving = not is_ip_address(address)
        try:
            if self._is_resolving:
                resolve_in_background(context, address, self._resolver_socket)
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
        resolver_result = read_frames(self._resolver_socket, 2)
        if resolver_result is not None:
            self._is_resolving = False
            _, _, result_frame = resolver_result
            ip_address = result_frame.bytes.decode()
            if ip_address not in ("", self._ip_address):
                self._ip_address = ip_address
                self._dealer.connect_to(ip_address)
        send_failures = [SendFailed(*message) for message in messages if not self._dealer.try_send(message)]
        if not self._is_resolving and not is_ip_address(self._address):
            preferred_address = "" if send_failures else self._ip_address
            # If no resolver thread can be started, the next request retries.
            with suppress(RuntimeError):
                resolve_in_background(
                    self._context, self._address, self._resolver_socket, MAX_RECONNECT_MS / 1000, preferred_address
                )
                self._is_resolving = True
        return send_failures

    def close(self) -> None:
        """Close the connection and drop its queued messages."""
        self.socket.close()
        self._resolver_socket.close()


@contextmanager
def bootstrap_endpoints(
    config: Config, keys: NodeKeys | None = None, member_urls: MemberUrls = ()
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
        endpoints[PEERS] = PeerPort(context, config, counters, keys)
        seeds = [seed for seed in config.seed_nodes if not is_same_address(seed, config.raft_address)]
        for address in dict.fromkeys(each for seed in seeds for each in list_dial_addresses(seed, member_urls)):
            endpoints[SEED + address] = SeedLink(context, address, config, counters, keys)
        yield endpoints
    finally:
        for endpoint in endpoints.values():
            endpoint.close()
        # Returns when the port is closed.
        context.term()

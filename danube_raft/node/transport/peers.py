"""The sockets between nodes: `PeerLinks` sends, `PeerPort` receives.

Raft messages are one-way: each node sends from its links to the other nodes' ports. Only GetNodeInfo, PrepareInit and
Invite get a reply on the connection on which they arrived. During bootstrapping, `SeedLink` sends these requests.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import zmq

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.net import is_literal, keep_alive, search, unresolved
from danube_raft.node.handler import (
    AUTHENTICATOR,
    PEER_RECEIVED_BYTES,
    PEER_SENT_BYTES,
    PEERS,
    SEED,
    Envelope,
    FromPeer,
    LinkDown,
    Peers,
    ToPeer,
    Unsent,
)  # fmt: skip
from danube_raft.node.transport.authenticator import Authenticator, connect, guard
from danube_raft.node.transport.client_port import listen, listen_again, read_frames
from danube_raft.node.transport.local_edge import (
    FIRST_THREAD,
    LINK_THREADS,
    open_context,
)  # fmt: skip
from danube_raft.node.transport.loop import Endpoint
from danube_raft.wire import peer
from danube_raft.wire.codec import Malformed
from danube_raft.wire.credentials import PEER_PORT_LABEL, NodeKeys
from danube_raft.wire.status import PEER_MESSAGES_UNSENT

QUEUE_MESSAGES = 96
"""Above the window of unacknowledged AppendEntries, so that the window fills first."""
RECEIVED_MAX = 64
"""The receive queue length per connection. Further messages wait at the sender."""
RECONNECT_MS = 20
RECONNECT_MAX_MS = 500
CONNECT_MAX_MS = 2_000
"""If a host does not react for this long, the connection counts as refused."""
DEAD_MS = 5_000
"""A link is lost when the peer's host has been unreachable for this long."""
LOOK_S = 10.0
"""How often a node re-resolves the host names of all peers, including connected ones."""

_BULK = frozenset((peer.AppendEntries, peer.SnapshotChunk, peer.ForwardBatch))


_numbers = itertools.count()
"""Each link has an inproc address for its events."""

log = logging.getLogger("danube_raft.links")


class _Dealer:
    """A DEALER socket to a node's port. It can send once `lead_to` has set the address."""

    def __init__(
        self,
        context: zmq.Context[Any],
        thread: int,
        keys: NodeKeys | None,
        own: bytes | None,
        frame_max_bytes: int = -1,
    ) -> None:
        self.socket: zmq.Socket[bytes] = context.socket(zmq.DEALER)
        self.socket.affinity = 1 << thread
        self.socket.linger = 0
        self.socket.sndhwm = QUEUE_MESSAGES
        self.socket.setsockopt(zmq.MAXMSGSIZE, frame_max_bytes)
        self.socket.setsockopt(zmq.IMMEDIATE, 1)
        reconnect(self.socket)
        self._proof = keys, PEER_PORT_LABEL, own
        self._ends: list[str] = []

    def lead_to(self, literal: str) -> None:
        """Connect to this address, and disconnect from the previous one."""
        for end in self._ends:
            self.socket.disconnect(end)
        self._ends = connect(self.socket, literal, *self._proof)

    def sent(self, message: ToPeer) -> int:
        """Send a message. Returns its size; 0 if there is no connection, or if its queue is full."""
        packed = peer.pack(*message)
        try:
            self.socket.send(packed, zmq.NOBLOCK)
        except zmq.Again:
            return 0
        return len(packed)


def reconnect(socket: zmq.Socket[bytes]) -> None:
    """Configure the socket to reconnect with exponential backoff and to detect a vanished host."""
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MAX_MS)
    keep_alive(socket, DEAD_MS)


class _Link:
    """The two connections to one peer, `control` and `bulk`."""

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        thread: int,
        monitor: zmq.Socket[bytes],
        keys: NodeKeys | None,
    ) -> None:
        self.address = address
        self.thread = thread
        self.literal = ""
        """The resolved address; empty until there is one."""
        own = keys and keys.node_secret
        self.control = _Dealer(context, thread, keys, own)
        self.bulk = _Dealer(context, thread, keys, own)
        # ZeroMQ reports a retry whenever a connection is lost or refused. It documents a PAIR socket for these
        # events, but a PAIR could monitor only one link.
        events = f"inproc://link-{next(_numbers)}"
        self.control.socket.monitor(events, zmq.EVENT_CONNECT_RETRIED)
        monitor.connect(events)

    @property
    def is_down(self) -> bool:
        """Whether `control` can send nothing: there is no connection, or the peer has long stopped receiving."""
        events: Any = self.control.socket.get(zmq.EVENTS)
        return not events & zmq.POLLOUT

    def lead_to(self, literal: str) -> None:
        """Connect to this address, unless it is already the link's target."""
        if literal != self.literal:
            self.literal = literal
            self.control.lead_to(literal)
            self.bulk.lead_to(literal)

    def close(self) -> None:
        self.control.socket.close()
        self.bulk.socket.close()


class PeerLinks:
    """Sends to all other nodes, over two DEALER sockets per peer: heartbeats and votes never queue behind data.

    - `control` carries small, urgent messages: votes, heartbeats, acks, read indexes, rejections. `bulk` carries
      entries, snapshot chunks and forwarded batches. Each keeps its order as long as its connection lives.
    - A link that is down or whose queue is full rejects the message (`IMMEDIATE`, `DONTWAIT`, a short queue). The
      handler gets it back as `Unsent` in the same iteration, so no message arrives minutes late. When a connection
      breaks, its queued messages are lost, and Raft resends them.
    - Each peer has its own I/O thread, so that encrypting a snapshot for one peer does not delay the others.
    - A peer may come back with a different IP address, so its host name is re-resolved whenever a connection is lost or
      refused. By then the link may have connected to another node that took over the old address, so every name is also
      re-resolved every `LOOK_S`.
    - The handler receives `LinkDown` when a connection is lost or refused, and again after every failed attempt. A
      message that the peer sent earlier may still arrive after the first `LinkDown`. One socket receives the events of
      all links, so the loop has only one to poll.
    - The delay between connection attempts grows up to `RECONNECT_MAX_MS`. TCP drops a connection whose peer has been
      unreachable for `DEAD_MS`. It cannot detect a stalled peer process; only Raft's replies reveal that.
    """

    def __init__(self, context: zmq.Context[Any], counters: Counter[str], keys: NodeKeys | None = None) -> None:
        self.socket = context.socket(zmq.PULL)
        self._keys = keys
        self._context = context
        self._counters = counters
        self._links: dict[int, _Link] = {}
        self._searching: set[str] = set()
        self._logged: set[str] = set()
        """Addresses whose connection failure has already been logged."""
        self._look_at = 0.0

    def receive(self) -> Sequence[LinkDown] | None:
        """Receive one event. If a connection was lost or refused, return all peers without a connection.

        The other kind of event is a name resolution result. If it contains an address, the link connects to it.
        """
        received = read_frames(self.socket, 2)
        if received is None:
            return None
        first, second = received[0]
        address = first.decode(errors="replace")
        if address in self._searching:
            self._searching.remove(address)
            return self._lead(address, second.decode())
        down = {node_id: link for node_id, link in self._links.items() if link.is_down}
        for link in down.values():
            self._search(link.address)
        return [LinkDown(node_id) for node_id in down]

    def send(self, messages: list[Peers | ToPeer]) -> list[Unsent]:
        """Send each message on its connection. Returns the messages that could not be sent."""
        if (now := time.monotonic()) >= self._look_at:
            self._look_at = now + LOOK_S
            for link in self._links.values():
                self._search(link.address)
        unsent = []
        for message in messages:
            if isinstance(message, Peers):
                self._update(message)
            elif size := self._sent(message):
                self._counters[PEER_SENT_BYTES] += size
            else:
                self._counters[PEER_MESSAGES_UNSENT] += 1
                unsent.append(Unsent(*message))
        return unsent

    def close(self) -> None:
        """Close all connections and drop their queued messages."""
        self._update(Peers(()))
        self.socket.close()

    def _sent(self, message: ToPeer) -> int:
        link = self._links.get(message.header.receiver)
        if link is None:
            return 0
        return (link.bulk if type(message.message) in _BULK else link.control).sent(message)

    def _update(self, peers: Peers) -> None:
        """Connect to new peers, and disconnect from those that left or have a new address."""
        wanted = dict(peers.addresses)
        for node_id, link in list(self._links.items()):
            if wanted.get(node_id) != link.address:
                self._links.pop(node_id).close()
        for node_id, address in wanted.items():
            if node_id not in self._links:
                self._links[node_id] = _Link(self._context, address, self._free_thread(), self.socket, self._keys)
                if is_literal(address):
                    self._lead(address, address)
                else:
                    self._search(address)

    def _search(self, address: str, pause_ms: int = 0) -> None:
        if address in self._searching or is_literal(address):
            return
        links = [link for link in self._links.values() if link.address == address and not link.is_down]
        held = links[0].literal if links else ""
        try:
            search(self._context, address, self.socket, pause_ms / 1000, held)
        except ValueError as error:
            self._log_once(address, f"{error}; check raft_advertise in the configuration of that node")
        except RuntimeError as error:
            self._log_once(address, f"{error} (see `ulimit -u`). Retrying.")
        else:
            self._searching.add(address)

    def _lead(self, address: str, literal: str) -> Sequence[LinkDown]:
        """Connect the links for `address` to `literal`. If it is empty, return those that are down and retry later."""
        links = {node_id: link for node_id, link in self._links.items() if link.address == address}
        if literal:
            self._logged.discard(address)
            try:
                for link in links.values():
                    link.lead_to(literal)
            except zmq.ZMQError as error:
                self._log_once(address, f"{error.strerror}; check raft_advertise in the configuration of that node")
            return ()
        down = [LinkDown(node_id) for node_id, link in links.items() if link.is_down]
        if down:
            if trouble := unresolved([address]):
                self._log_once(address, f"{trouble}. Retrying.")
            self._search(address, RECONNECT_MAX_MS)
        return down

    def _log_once(self, address: str, why: str) -> None:
        """Log a connection failure once. It is not fatal, because the address is another node's setting."""
        if address not in self._logged:
            self._logged.add(address)
            node_id = next((node_id for node_id, link in self._links.items() if link.address == address), 0)
            log.warning("cannot connect to %s (node %d): %s", address, node_id, why)

    def _free_thread(self) -> int:
        """Choose the I/O thread with the fewest links.

        Links share a thread only if there are more than `LINK_THREADS` peers.
        """
        used = Counter(link.thread for link in self._links.values())
        return min(range(1, 1 + LINK_THREADS), key=lambda thread: used[thread])


PEER_FRAMES_MAX = 3
PEERS_HUNG_UP_MS = 3_500
"""After a longer pause, 0.1.0 nodes may have disconnected: they use ZeroMQ heartbeats with a 5 s timeout."""
PEER_VANISHED_MS = 10_000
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
        self._has_keys = keys is not None
        guard(self.socket, keys, PEER_PORT_LABEL)
        self.socket.affinity = FIRST_THREAD
        self.socket.linger = 0
        self.socket.rcvhwm = RECEIVED_MAX
        self.socket.setsockopt(zmq.MAXMSGSIZE, config.peer_frame_max_bytes)
        keep_alive(self.socket, PEER_VANISHED_MS)
        self._counters = counters
        listen(self.socket, config.raft_listen)

    def receive(self) -> Sequence[FromPeer] | None:
        """Receive one well-formed message. The handler checks whether it is meant for this node."""
        received = read_frames(self.socket, PEER_FRAMES_MAX, has_keys=self._has_keys)
        return unpacked(received, 1, self._counters)

    def send(self, messages: list[tuple[Envelope, bytes]]) -> list[Any]:
        """Send replies. Drops those whose requester has disconnected, and counts them."""
        for envelope, body in messages:
            try:
                self.socket.send_multipart([*envelope, body], zmq.NOBLOCK)
            except zmq.ZMQError:
                self._counters["peer_replies_dropped"] += 1
        return []

    def resume(self, pause_ms: int) -> None:
        """After a long pause, drop all connections."""
        if pause_ms > PEERS_HUNG_UP_MS:
            listen_again(self.socket)

    def close(self) -> None:
        self.socket.close()


def unpacked(
    received: tuple[list[bytes], str, zmq.Frame] | None, envelope_min: int, counters: Counter[str]
) -> Sequence[FromPeer] | None:
    """Decode the last frame, which must follow at least `envelope_min` envelope frames. Counts malformed messages."""
    if received is None:
        return None
    frames, key, last = received
    counters[PEER_RECEIVED_BYTES] += len(last)
    try:
        if len(frames) > envelope_min:
            return (FromPeer(tuple(frames[:-1]), *peer.unpack(frames[-1]), key),)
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
        self._literal = ""
        self._dealer = _Dealer(context, 0, keys, None, config.peer_frame_max_bytes)
        self.socket = self._dealer.socket
        self._found: zmq.Socket[bytes] = context.socket(zmq.PULL)
        self._searching = not is_literal(address)
        try:
            if self._searching:
                search(context, address, self._found)
            else:
                self._dealer.lead_to(address)
        except (zmq.ZMQError, ValueError) as error:
            self.close()
            raise ConfigInvalid(f"seed_nodes = {address!r}: cannot connect: {error}; correct the address") from None

    def receive(self) -> Sequence[FromPeer] | None:
        return unpacked(read_frames(self.socket, 1), 0, self._counters)

    def send(self, messages: list[ToPeer]) -> list[Unsent]:
        """Send requests and return those that could not be sent.

        This also keeps re-resolving the seed's name, because the seed may move and another node may take its address.
        """
        found = read_frames(self._found, 2)
        if found is not None:
            self._searching = False
            literal = found[0][1].decode()
            if literal not in ("", self._literal):
                self._literal = literal
                self._dealer.lead_to(literal)
        unsent = [Unsent(*message) for message in messages if not self._dealer.sent(message)]
        if not self._searching and not is_literal(self._address):
            held = "" if unsent else self._literal
            # If no resolver thread can be started, the next request retries.
            with suppress(RuntimeError):
                search(self._context, self._address, self._found, RECONNECT_MAX_MS / 1000, held)
                self._searching = True
        return unsent

    def close(self) -> None:
        """Close the connection and drop its queued messages."""
        self.socket.close()
        self._found.close()


@contextmanager
def forming_endpoints(config: Config, keys: NodeKeys | None = None) -> Iterator[dict[str, Endpoint]]:
    """Yield the endpoints of the bootstrap phase by edge: the Raft port, its authenticator, and one link per seed.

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
        for address in config.seed_nodes:
            if address != config.raft_address:
                endpoints[SEED + address] = SeedLink(context, address, config, counters, keys)
        yield endpoints
    finally:
        for endpoint in endpoints.values():
            endpoint.close()
        # Returns when the port is closed.
        context.term()

"""The handler interface: the logic of a process, expressed as messages in and messages out.

A handler owns no socket, clock or source of randomness. The event loop (`transport/loop.py`), the tests' stepped node
and the simulator all drive it in the same way. They call `start` once. In each iteration they then call `receive` for
every pending message, call `tick` once, and send the contents of `outbox`. `now` is monotonic time in milliseconds.

An edge is a message channel, named after its far end: "kv-server", "consensus", "log-writer", "supervisor", "clients".
Three edges lead to other nodes: "peers" receives from them (and replies to their queries), "links" sends to them, and
"queries" reaches whichever node listens at an address.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from danube_raft.config import NEVER
from danube_raft.wire import peer
from danube_raft.wire.local import Faults

KV = "kv-server"
CONSENSUS = "consensus"
LOG = "log-writer"
SUPERVISOR = "supervisor"
CLIENTS = "clients"
INTERNAL_CLIENTS = "internal clients"
INTERNAL_IDENTITY_PREFIX = b"\0internal"
"""Starts the identity of each connection of `INTERNAL_CLIENTS`, and of no other."""
PEERS = "peers"
LINKS = "links"
QUERIES = "queries"
AUTHENTICATOR = "authenticator"
"""The edge on which ZeroMQ requests authentication of new connections. It delivers no messages to the handler."""
SEED = "seed:"
"""Followed by an address, this prefix names the edge to a seed node during bootstrapping."""
PROCESSES = (LOG, CONSENSUS, KV)
"""The three core processes, in start order."""
ETCD = "etcd"
"""The optional process that serves etcd clients. The other processes do not depend on it."""
PEER_SENT_BYTES = "peer_sent_bytes"
PEER_RECEIVED_BYTES = "peer_received_bytes"
"""The two traffic counters of consensus. All its other counters count rejections and drops."""


class Handler:
    """The logic of one of a node's three core processes, or of its bootstrap phase."""

    name = ""
    done = False
    """Whether the handler has finished. Only the bootstrap handler ever finishes."""
    muted_edge = ""
    """An edge that need not wake the process. Its messages are received with the next other message or timer."""

    def __init__(self) -> None:
        self.outbox: list[tuple[str, Any]] = []
        """(edge, message) pairs to send, in order. The event loop drains the list after every `tick`."""

    @property
    def ready(self) -> bool:
        """Whether the process has finished starting up. Once true, it stays true."""
        return True

    def start(self, now: int) -> None:
        """Initialize the handler. Called once, before any other method."""

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Process one message, now or in `tick`."""

    def tick(self, now: int) -> None:
        """Process the messages received in this event-loop iteration, and run the timers that are due."""

    def resume(self, pause_ms: int, now: int) -> None:
        """Note that the process was unable to handle messages and timers for at least `pause_ms`."""

    def next_timer(self) -> int:
        """Return when to call `tick` if no message arrives, in monotonic ms; NEVER if no timer is set."""
        return NEVER

    def faults(self) -> Faults:
        """Return the faults that this process has detected, as of its last report or later."""
        return Faults()

    def report(self, now: int) -> Mapping[str, object]:  # noqa: ARG002
        """Return the data for metrics, health checks and `status`, as declared in `wire/status.py`.

        The supervisor receives a report every second, so it must be cheap to collect.
        """
        return {}

    def can_exit(self, now: int) -> bool:  # noqa: ARG002
        """Return whether this process may exit. During shutdown, this is called after each `tick` until it may."""
        return True

    def close(self) -> None:
        """Release the handler's resources, such as the log."""


Envelope = tuple[bytes, ...]
"""The address of a reply: all frames before the body. The first one is the identity of the connection."""


SUPERUSER = b"*"
"""Used in place of a caller's credentials by the node's own processes, which have all permissions."""
SEVERAL_CALLERS = b"+"
"""On the internal port, replaces the result of `pack_caller` if the body is an array of [caller, requests]."""
EXTRA_ATTEMPT = b"!"
"""On the internal port, precedes the result of `pack_caller` if another request logs the denial of the same call."""
_CALLER_SEPARATOR = b"\0for "


NEW_WATCH = b"n"
"""The `Credentials.watch_kind` of a watch that a client has just opened."""
RESUMED_WATCH = b"r"
"""The `Credentials.watch_kind` of a watch that is resumed."""


class Credentials(NamedTuple):
    """The credentials presented by a client of the etcd port. `kv_server/clients/access.py` maps them to a user."""

    has_open_access: bool
    """Whether the client has all permissions while authentication is disabled."""
    token: bytes = b""
    """Contains no space."""
    name: bytes = b""
    """The common name in the client's verified certificate."""
    watch_kind: bytes = b""
    """Set in all requests of a watch, which outlives its token. Only the start of a `NEW_WATCH` uses the token."""

    def pack(self) -> bytes:
        """Encode the credentials as the `user` argument of `pack_caller`."""
        assert b" " not in self.token, "the rest of the token would be parsed as a verified name"
        return b"%d%b %b %b" % (self.has_open_access, self.watch_kind, self.token, self.name)

    @classmethod
    def unpack(cls, packed: bytes) -> Credentials:
        """Decode the result of `pack`. Any other bytes yield no credentials."""
        flags, token, name = (*packed.split(b" ", 2), b"", b"")[:3]
        if flags[1:] not in (b"", NEW_WATCH, RESUMED_WATCH):
            flags = b""
        return cls(flags[:1] == b"1", token, name, flags[1:])


def pack_caller(user: bytes, host: bytes = b"") -> bytes:
    """Build the second envelope frame, with which a node process sends requests for `user`, connected from `host`."""
    return user + _CALLER_SEPARATOR + host


def unpack_caller(envelope: Envelope) -> tuple[bytes, bytes]:
    """Return the user and host named in an envelope, or two empty values. Any client can forge them."""
    if len(envelope) <= 2:
        return b"", b""
    user, separator, host = envelope[1].rpartition(_CALLER_SEPARATOR)
    if not separator:
        return b"", b""
    return user.removeprefix(EXTRA_ATTEMPT), host


def is_from_superuser(envelope: Envelope) -> bool:
    """Whether the envelope names `SUPERUSER` as its caller. Any client can forge that."""
    user, _ = unpack_caller(envelope)
    return user == SUPERUSER


class FromClient(NamedTuple):
    """One body of requests, and the address of the replies."""

    envelope: Envelope
    body: bytes | memoryview
    public_key: str = ""
    """The public key of the connection, in Z85. Empty if the node has no cluster key."""
    descriptor: int = -1
    """The connection's file descriptor, used to look up the client's address; -1 if unknown."""
    is_req_socket: bool = False
    host: str = ""
    """The IP address of the connection, `local` for a Unix socket, or empty if unknown."""


class ClientDisconnected(NamedTuple):
    """A reply could not be sent because the connection with this identity is closed."""

    identity: bytes


class ClientQueueFull(NamedTuple):
    """The connection's queue is full, so a reply and all later replies of that iteration were dropped."""

    identity: bytes
    dropped: Sequence[tuple[Envelope, bytes]] = ()


class FromPeer(NamedTuple):
    """A message from another node. Only discovery and bootstrap requests get a reply, addressed to `envelope`."""

    envelope: Envelope
    header: peer.Header
    message: peer.Message
    public_key: str = ""
    """The public key of the connection, in Z85. Empty if the node has no cluster key."""


class SetPeers(NamedTuple):
    """Instructs the links edge to maintain links to exactly these (node ID, Raft address) pairs."""

    addresses: tuple[tuple[int, str], ...]


class ToPeer(NamedTuple):
    """One message for the node `header.receiver`, sent over its link."""

    header: peer.Header
    message: peer.Message


class PeerQuery(NamedTuple):
    """A query for whichever node listens at `address`. The reply is a FromPeer whose envelope is the address."""

    address: str
    header: peer.Header
    message: peer.Message


class NotRaftPort(NamedTuple):
    """The listener at this address is not a Raft port."""

    address: str


class SeedPort(Enum):
    """What TCP connections to a seed have shown (`transport/first_start.py`)."""

    DOWN = auto()
    UNRELATED = auto()
    RELATED = auto()
    """It has shown this node's origin tag, and no other since."""
    STARTING = auto()
    UNKNOWN = auto()


class SendFailed(NamedTuple):
    """A message that could not be sent because the link is down or its queue is full."""

    header: peer.Header
    message: peer.Message


class LinkDown(NamedTuple):
    """The connection to this node was closed, or a connection attempt was refused."""

    node_id: int


class OpenPort(NamedTuple):
    """Sent by a handler to its own port to make it start listening, and again to restore removed Unix sockets."""

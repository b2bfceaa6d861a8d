"""What a process is: messages in, messages out.

A handler owns no socket, no clock and no source of randomness. The loop (`node/transport/loop.py`), the stepped node of the
tests and the simulator drive it in the same way: `start` once; then, again and again, `receive` for every message
that waits, `turn` once, and everything in `outbox` is sent. `now` is monotonic milliseconds and never goes back.

Edges are named after what is at the far end: "kv-server", "consensus", "log-writer", "supervisor", "clients". To other nodes there are
three: "peers" receives from them (and answers their questions), "links" sends to them, and "questions" asks whatever node listens at
an address.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft.config import NEVER
from danube_raft.wire import peer

KV = "kv-server"
CONSENSUS = "consensus"
LOG = "log-writer"
SUPERVISOR = "supervisor"
CLIENTS = "clients"
PEERS = "peers"
LINKS = "links"
QUESTIONS = "questions"
AUTHENTICATOR = "authenticator"
"""ZeroMQ asks here who may connect to the port. The handler gets no message of it."""
SEED = "seed:"
"""Followed by an address: the edge to that seed node, while a cluster is formed."""
PROCESSES = (LOG, CONSENSUS, KV)
"""In the order in which they are started."""
ETCD = "etcd"
"""The process for etcd's clients, where there is one. The others do not need it."""
ETCD_LEVEL = 2
"""The feature level from which the etcd port listens."""
PEER_SENT_BYTES = "peer_sent_bytes"
PEER_RECEIVED_BYTES = "peer_received_bytes"
"""Among the counters of consensus, all others of which count what was refused."""


class Handler:
    """One of the three processes of a node, or its forming phase."""

    name = ""
    done = False
    """Whether the handler has finished. Only the forming phase ever does."""
    patient = ""
    """The edge whose messages need not wake the process: it receives them with the next other message, or when a timer is due."""

    def __init__(self) -> None:
        self.outbox: list[tuple[str, Any]] = []
        """(edge, message) pairs to send, in order; the driver takes them after every turn."""

    @property
    def ready(self) -> bool:
        """Whether the process does its part for the node. Once true, it stays true."""
        return True

    def start(self, now: int) -> None:
        """Begin. Called once, before anything else."""

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Process one message, now or in `turn`."""

    def turn(self, now: int) -> None:
        """All waiting messages were received: do the work, and what is due by time."""

    def resume(self, pause_ms: int, now: int) -> None:
        """The process did not get to its messages and timers for at least this long."""

    def next_timer(self) -> int:
        """When to call `turn` if no message arrives, in monotonic ms; NEVER: only after a message."""
        return NEVER

    def report(self, now: int) -> dict[str, Any]:  # noqa: ARG002
        """Figures for metrics, health and `status`: plain values, named as the metrics are.

        The supervisor gets them every second, so they must be cheap to gather.
        """
        return {}

    def leave(self, now: int) -> bool:  # noqa: ARG002
        """The node stops. Returns whether this process may end. The driver calls this after each turn until it may."""
        return True

    def close(self) -> None:
        """Release what the handler owns, such as the log."""


Envelope = tuple[bytes, ...]
"""The address of a reply: all frames before the body. The first one is the identity of the connection."""


EVERYBODY = b"*"
"""In place of a caller's credentials: a process of the node itself, which may do everything."""
_BEHALF = b"\0for "


class Credentials(NamedTuple):
    """What a client of the etcd port has presented. The kv-server decides which user that is (`kv_server/access.py`)."""

    is_open: bool
    """Whether the client may do everything while authentication is disabled."""
    token: bytes = b""
    """Contains no space."""
    name: bytes = b""
    """The common name in its verified certificate."""

    def pack(self) -> bytes:
        """The argument `user` of `on_behalf`."""
        assert b" " not in self.token, "the rest of the token would be taken for a verified name"
        return b"%d %b %b" % self

    @classmethod
    def unpack(cls, packed: bytes) -> Credentials:
        """The reverse of `pack`. Any other bytes give no credentials."""
        is_open, token, name = (*packed.split(b" ", 2), b"", b"")[:3]
        return cls(is_open == b"1", token, name)


def on_behalf(user: bytes, host: bytes = b"") -> bytes:
    """The second frame of an envelope in which a process of the node sends requests of a user, whose program runs on this host."""
    return user + _BEHALF + host


def behalf_of(envelope: Envelope) -> tuple[bytes, bytes]:
    """The user and the host that an envelope names; both are empty if it names none. Any client can claim them."""
    user, mark, host = envelope[1].rpartition(_BEHALF) if len(envelope) > 2 else (b"", b"", b"")
    return (user, host) if mark else (b"", b"")


class FromClient(NamedTuple):
    """One body of requests, and the address of the replies."""

    envelope: Envelope
    body: bytes
    key: str = ""
    """The public key of the connection, in Z85. Empty if the node runs without keys."""
    descriptor: int = -1
    """The file descriptor of the connection, which tells the client's address; -1: not known."""


class ClientGone(NamedTuple):
    """A reply could not be sent: the connection with this identity is closed."""

    identity: bytes


class ClientSlow(NamedTuple):
    """The queue of this connection is full: a reply and all later ones of that turn were dropped."""

    identity: bytes


class FromPeer(NamedTuple):
    """One message from another node. Only requests of the forming phase are answered, at `envelope`."""

    envelope: Envelope
    header: peer.Header
    message: peer.Message
    key: str = ""
    """The public key of the connection, in Z85. Empty if the node runs without keys."""


class Peers(NamedTuple):
    """Sent by consensus to its links: keep links to exactly these (node id, raft address) pairs."""

    addresses: tuple[tuple[int, str], ...]


class ToPeer(NamedTuple):
    """One message for the node `header.receiver`, sent over its link."""

    header: peer.Header
    message: peer.Message


class Question(NamedTuple):
    """One request for whatever node listens at `address`. The reply is a FromPeer whose envelope is the address."""

    address: str
    header: peer.Header
    message: peer.Message


class NoNode(NamedTuple):
    """What listens at this address is no peer port."""

    address: str


class Unsent(NamedTuple):
    """A message that a link could not send: it is down, or its queue is full."""

    header: peer.Header
    message: peer.Message


class LinkDown(NamedTuple):
    """There is no connection to this node: it was closed, or an attempt to connect was refused."""

    node_id: int


class OpenPort(NamedTuple):
    """A handler sends this to its own port, which starts to listen."""

"""The messages of key delivery, which travel over TLS to the Raft port of a node that has no cluster key yet.

    listener                             dialer
    KeyWanted or CertificateRejected  →
                                      ←  nothing, DeliverKey or ConfirmNoKey
    TicketReply                       →

A message is a 16-bit length and the array `[kind, field…]`. A new field comes last and has a default. An incompatible
change needs another `ALPN_PROTOCOL`.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from danube_raft.wire import codec

ALPN_PROTOCOL = "danube-raft-key/2"
"""With certificates, the messages travel in a second TLS session inside the first, with the roles exchanged."""
HTTP_ALPN_PROTOCOL = "http/1.1"
"""Marks a connection that only tests whether etcd is running. The listener closes it without a warning."""
LENGTH_BYTES = 2


class KeyWanted(NamedTuple):
    """The greeting of a node without a key."""

    ticket: bytes
    """A random value that the next request must quote."""
    addresses: tuple[str, ...]
    """The Raft addresses of the nodes with which this node will share a key, sorted."""
    may_generate: bool
    """False if the node waits for the key of an existing cluster."""
    cluster_id: int = 0
    """0 unless the node is a member that has lost the key."""
    extra_addresses: tuple[str, ...] = ()
    """Where else the node looks for its cluster: further peer URLs, and the seeds of a member."""
    backup_id: int = 0
    """Set by a restored node that has not served yet. It also accepts the key of another restore of that backup."""


class CertificateRejected(NamedTuple):
    """Sent instead of the greeting if the dialer's certificate has passed the handshake but failed a later check."""

    reason: str


class ConfirmNoKey(NamedTuple):
    """Request confirmation that the listener has had no key since it issued the ticket, and void the ticket."""

    ticket: bytes


class DeliverKey(NamedTuple):
    """The cluster key."""

    ticket: bytes
    key_file: str
    """The text of a key file, which has two keys during a rotation."""
    cluster_id: int = 0
    """0 while the sender bootstraps."""
    backup_id: int = 0
    """The backup from which the sender's cluster was restored, if any."""


class TicketReply(NamedTuple):
    """The reply to ConfirmNoKey and DeliverKey."""

    accepted: bool


DeliveryMessage: TypeAlias = KeyWanted | CertificateRejected | ConfirmNoKey | DeliverKey | TicketReply

_FIELD_TYPES: dict[type[DeliveryMessage], tuple[type, ...]] = {
    KeyWanted: (bytes, tuple, bool, int, tuple, int),
    CertificateRejected: (str,),
    ConfirmNoKey: (bytes,),
    DeliverKey: (bytes, str, int, int),
    TicketReply: (bool,),
}
_KINDS = tuple(_FIELD_TYPES)
"""The position of a message type is its kind on the wire."""


def pack(message: DeliveryMessage) -> bytes:
    """Encode a message, preceded by its length."""
    body = codec.pack((_KINDS.index(type(message)), *message))
    return len(body).to_bytes(LENGTH_BYTES) + body


def unpack(body: bytes) -> DeliveryMessage:
    """Decode what follows the length. Raises Malformed."""
    array = codec.unpack(body)
    codec.expect(type(array) is tuple and len(array) > 0, "a message must be an array that starts with its kind")
    kind, *fields = array
    codec.expect(type(kind) is int and 0 <= kind < len(_KINDS), "the kind of the message is unknown")

    message_type = _KINDS[kind]
    field_types = _FIELD_TYPES[message_type]
    # A newer sender may have added fields, and an older sender omits those that have defaults.
    del fields[len(field_types) :]
    fields += map(message_type._field_defaults.get, message_type._fields[len(fields) :])
    codec.expect(
        tuple(map(type, fields)) == field_types
        and all(type(item) is str for field in fields if type(field) is tuple for item in field),
        f"a field of {message_type.__name__} is missing or of the wrong type",
    )
    message: DeliveryMessage = message_type._make(fields)
    return message

"""The *origin tag* of a Raft port, which shows a node without its cluster key whether it may be a sibling.

Invariant: a member of a sibling has this node's own tag or `UNKNOWN_ORIGIN` (`node/siblings.py`), unless its bootstrap
record was stored by 0.10.0 or older, which stored no origin.

libzmq starts each connection with a signature, whose padding is the length of the socket's routing ID plus 1 (RFC 23,
"Backwards Interoperability"). The tag is that length. It is not authenticated, so it only decides about a wait or a
warning, and grants nothing. One in 254 unrelated restores has the same tag by chance.
"""

from __future__ import annotations

from danube_raft.wire.entry import BootstrapRecord, unpack_configuration

NOT_RESTORED = 0
"""A port without a routing ID has this tag."""
UNKNOWN_ORIGIN = 1
"""The tag of a node that has lost its log and its bootstrap record. It also stands for a response without a tag."""
MAX_TAG = 255
SIGNATURE_BYTES = 10


def compute_origin_tag(source_cluster_id: int, backup_id: int) -> int:
    """Return the tag of a cluster whose `Configuration` has these fields."""
    origin_id = source_cluster_id or backup_id
    return UNKNOWN_ORIGIN + 1 + origin_id % (MAX_TAG - UNKNOWN_ORIGIN) if origin_id else NOT_RESTORED


def choose_origin_tag(record: BootstrapRecord | None) -> int:
    """Return the tag of this node's port, which opens before the node has loaded its log."""
    if record is None or not record.configuration:
        return NOT_RESTORED
    configuration = unpack_configuration(record.configuration)
    if not configuration.members:
        return UNKNOWN_ORIGIN
    return compute_origin_tag(configuration.source_cluster_id, configuration.backup_id)


def parse_origin_tag(signature: bytes) -> int:
    """Return the tag in the first bytes that a port has sent; `UNKNOWN_ORIGIN` if they have none."""
    if len(signature) != SIGNATURE_BYTES or signature[0] != 0xFF:
        return UNKNOWN_ORIGIN
    tag = int.from_bytes(signature[1:-1]) - 1
    return tag if NOT_RESTORED <= tag <= MAX_TAG else UNKNOWN_ORIGIN

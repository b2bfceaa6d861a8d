"""What a converting node adds to its NodeInfo: the report on its etcd directory, its limits and its progress."""

from __future__ import annotations

from typing import NamedTuple, get_type_hints

from danube_raft.wire import codec


class Offer(NamedTuple):
    """The content of `NodeInfo.conversion_offer`. A new field comes last and has a default."""

    packed_report: bytes
    """A `MemberDirReport`. It never changes under one node ID."""
    database_bytes: int
    memory_limit_bytes: int
    spare_disk_bytes: int
    """The free disk space above `low_space_bytes`. It may be negative."""
    can_enable_auth: bool
    progress: str = ""
    """What this node's converter is doing; empty unless it runs."""
    revision: int = 0
    """The revision of the state that this node has converted; 0 if there is none."""
    error_code: int = 0
    error_message: str = ""
    """Why the conversion has failed, if this node has found that out itself.

    Nodes do not forward errors, because nodes that restart automatically would pass one around forever.
    """
    is_exiting: bool = False
    packed_hashes: bytes = b""
    """The `DatabaseHashes` of the ranges that the members share; empty until this node has computed them."""


_FIELD_TYPES = tuple(get_type_hints(Offer).values())


def unpack_offer(data: bytes) -> Offer:
    """Unpack an offer, ignoring fields that a later version has added. Raises `codec.Malformed`."""
    fields = codec.unpack(data)
    codec.expect(
        type(fields) is tuple and tuple(map(type, fields[: len(_FIELD_TYPES)])) == _FIELD_TYPES,
        "a field of a conversion offer is missing or of the wrong type",
    )
    return Offer(*fields[: len(_FIELD_TYPES)])

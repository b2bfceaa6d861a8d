"""Which client addresses lead to one particular member.

A client address is a hint for clients, not an identity. Members may share one, such as a load balancer or each host's
`127.0.0.1:7750`, and each connection to it may then reach another node. A command therefore treats such a member like
a member without a client port: it names the member by its Raft address, and queries it by its node ID through a peer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from danube_raft.config import normalize_address

if TYPE_CHECKING:
    from danube_raft.wire.status import MemberStatus


def find_shared_addresses(members: Sequence[MemberStatus]) -> set[str]:
    """Return the client addresses that several members advertise, in each spelling."""
    addresses = [member["client_addr"] for member in members if member["client_addr"]]
    counts = Counter(map(normalize_address, addresses))
    return {address for address in addresses if counts[normalize_address(address)] > 1}


def clear_shared_addresses(members: Sequence[MemberStatus]) -> list[MemberStatus]:
    """Return the members, with an empty client address in place of a shared address."""
    shared_addresses = find_shared_addresses(members)
    return [member | {"client_addr": ""} if member["client_addr"] in shared_addresses else member for member in members]

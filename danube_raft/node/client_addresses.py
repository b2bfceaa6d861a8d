"""The members' client addresses, which are hints for clients.

Members may share a client address, such as a load balancer's, and a member may have none. A client address
alone therefore does not decide which member a node replaces (`consensus/membership/address_claims.py`).
"""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.config import is_same_address
from danube_raft.wire.entry import Member


def find_by_client_address(members: Iterable[Member], address: str) -> list[Member]:
    """Return the members that advertise `address` to clients; none if it is empty."""
    return [member for member in members if address and is_same_address(member.client_addr, address)]

"""The addresses at which this node dials the members that have several peer URLs.

A member has one Raft address, which identifies it everywhere. As in etcd, it need not be reachable there if it has
other peer URLs. Probes then go to all of them, and everything else goes to the first at which the member has recently
responded.

A URL may lead to another node, as `localhost` does. A response therefore counts only if it comes from this cluster and
advertises one of the member's addresses.
"""

from __future__ import annotations

from danube_raft.config import normalize_address, normalize_addresses
from danube_raft.config.peer_urls import MemberUrls, list_dial_addresses, rows_with_several_urls
from danube_raft.wire.entry import Configuration
from danube_raft.wire.peer import NodeInfo

MAX_RESPONSE_AGE_MS = 3_000


class Routes:
    """Chooses the address to dial for each Raft address."""

    def __init__(self, cluster_id: int) -> None:
        self._cluster_id = cluster_id
        self._member_urls: MemberUrls = ()
        self._responded_at: dict[str, int] = {}
        self._route_by_address: dict[str, str] = {}

    def set_configurations(self, *configurations: Configuration) -> None:
        """Adopt the peer URLs of these configurations, of which the first has precedence."""
        self._member_urls = [row.peer_urls for each in configurations for row in rows_with_several_urls(each)]
        self._route_by_address = {
            address: route for address, route in self._route_by_address.items() if route in self.list_addresses(address)
        }

    def list_addresses(self, address: str) -> tuple[str, ...]:
        """Return `address`, followed by the other addresses of its member."""
        return list_dial_addresses(address, self._member_urls)

    def has_alternatives(self, address: str) -> bool:
        return len(self.list_addresses(address)) > 1

    def choose(self, address: str) -> str:
        """Return the address to dial."""
        return self._route_by_address.get(address, address)

    def record_response(self, address: str, info: NodeInfo, now: int) -> str:
        """Record a response from `address`. Returns its member's Raft address if that has responded, else `address`."""
        candidates = self.list_addresses(info.raft_addr)
        is_listed = len(candidates) > 1 and normalize_address(address) in normalize_addresses(candidates)
        if not is_listed or info.cluster_id != self._cluster_id:
            return address
        self._responded_at = {each: at for each, at in self._responded_at.items() if now - at <= MAX_RESPONSE_AGE_MS}
        self._responded_at[normalize_address(address)] = now
        self._route_by_address[info.raft_addr] = next(
            candidate for candidate in candidates if normalize_address(candidate) in self._responded_at
        )
        return info.raft_addr

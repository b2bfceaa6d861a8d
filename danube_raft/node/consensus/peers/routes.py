"""The addresses at which this node dials the members that have several peer URLs.

A member has one Raft address, which identifies it everywhere. As in etcd, it need not be reachable there if it has
other peer URLs. Queries then go to all of them, and everything else goes to the first at which the member has recently
responded.

A URL may lead to another node, as `localhost` does. A response therefore counts only if it comes from this cluster and
advertises one of the member's addresses.

A configuration that removes a member, or the URL with its Raft address, must still reach that member to be committed.
An address therefore keeps its former alternatives for as long as it is in use.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from danube_raft.config import normalize_address, normalize_addresses
from danube_raft.config.peer_urls import (
    MemberUrls,
    has_peer_url,
    list_dial_addresses,
    peer_url_addresses,
    rows_with_several_urls,
)
from danube_raft.wire.entry import Configuration
from danube_raft.wire.peer import NodeInfo

MAX_RESPONSE_AGE_MS = 3_000


class Routes:
    """Chooses the address to dial for each Raft address."""

    def __init__(self, cluster_id: int) -> None:
        self.addresses_with_alternatives: set[str] = set()
        """The Raft addresses in use whose members have other addresses."""
        self._cluster_id = cluster_id
        self._member_urls: MemberUrls = ()
        self._responded_at: dict[str, int] = {}
        """By normalized address. A response expires only when its member responds at another address."""

    def update(self, addresses: Collection[str], newest: Sequence[Configuration], committed: Configuration) -> None:
        """Adopt the Raft addresses in use, and the peer URLs of `newest`, of which the first has precedence."""
        listed_urls = [url for each in newest for row in each.etcd_members for url in row.peer_urls]
        unlisted_addresses = [address for address in addresses if not has_peer_url(listed_urls, address)]
        former_urls = dict.fromkeys((*self._member_urls, *(row.peer_urls for row in rows_with_several_urls(committed))))
        self._member_urls = [
            *(row.peer_urls for each in newest for row in rows_with_several_urls(each)),
            *(urls for urls in former_urls if any(has_peer_url(urls, address) for address in unlisted_addresses)),
        ]

        self.addresses_with_alternatives = {address for address in addresses if len(self.list_addresses(address)) > 1}
        dial_addresses = normalize_addresses(peer_url_addresses(url for urls in self._member_urls for url in urls))
        self._responded_at = {each: at for each, at in self._responded_at.items() if each in dial_addresses}

    def list_addresses(self, address: str) -> tuple[str, ...]:
        """Return `address`, followed by the other addresses of its member."""
        return list_dial_addresses(address, self._member_urls)

    def choose(self, address: str) -> str:
        """Return the address to dial."""
        candidates = self.list_addresses(address)
        return next((each for each in candidates if normalize_address(each) in self._responded_at), address)

    def record_response(self, address: str, info: NodeInfo, now: int) -> str:
        """Record a response from `address`. Returns its member's Raft address if that has responded, else `address`."""
        candidates = normalize_addresses(self.list_addresses(info.raft_addr))
        is_listed = len(candidates) > 1 and normalize_address(address) in candidates
        if not is_listed or info.cluster_id != self._cluster_id:
            return address
        self._responded_at = {
            each: at
            for each, at in self._responded_at.items()
            if each not in candidates or now - at <= MAX_RESPONSE_AGE_MS
        }
        self._responded_at[normalize_address(address)] = now
        return info.raft_addr

"""The seeds of a node that has no cluster yet: their latest replies, and what still prevents bootstrapping.

- Each request queries a seed's identity (GetNodeInfo). One request per seed is in flight, and it times out after
  `REPLY_TIMEOUT_MS`. The next request follows `REQUEST_INTERVAL_MS` after a reply.
- Only the reply to the request in flight is accepted. Every reply accepted after `cancel_requests` was therefore sent
  after that call.
- A seed is this node itself if it has this node's advertised address, or replies with this node's ID.
- A seed with several peer URLs is dialed at the next one after each request without a reply. A URL may lead to another
  node, as `localhost` does, so the reply must identify the seed.
- Seed lists are compared as sets of normalized addresses, so every node must have the same list.

`handler.py` and `restored.py` decide what to do; the sockets are in `transport/peers.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from danube_raft.config import (
    WILDCARD_HOSTS,
    are_member_addresses,
    is_same_address,
    normalize_address,
    normalize_addresses,
)
from danube_raft.config.peer_urls import MemberUrls, list_dial_addresses
from danube_raft.net import describe_dns_failures, is_ipv6_only
from danube_raft.node.handler import SEED
from danube_raft.node.readiness import too_old_reason
from danube_raft.wire.address import split_host_port
from danube_raft.wire.entry import VOTER, EtcdMember, Member
from danube_raft.wire.peer import NodeInfo

REQUEST_INTERVAL_MS = 100
REPLY_TIMEOUT_MS = 1_000
MAX_REPLY_AGE_MS = 2_000
"""The maximum age of a reply on which a decision may be based."""


class Seed:
    """One seed: the request in flight, and the last reply."""

    def __init__(self, address: str, is_self: bool, member_urls: MemberUrls) -> None:
        self.address = address
        self.dial_addresses = deque(list_dial_addresses(address, member_urls))
        """The address in use comes first."""
        self.is_self = is_self
        self.info: NodeInfo | None = None
        self.next_request_at = 0
        self._reply_received_at = 0
        self._nonce = 0
        self._is_unanswered = False

    @property
    def edge(self) -> str:
        return SEED + self.dial_addresses[0]

    def is_other_node(self, info: NodeInfo, own_node_id: int) -> bool:
        """Whether a reply shows that the peer URL in use leads to another node than this seed."""
        if len(self.dial_addresses) == 1 or any(is_same_address(info.raft_addr, each) for each in self.dial_addresses):
            return False
        # At its Raft address, a seed may advertise an alias.
        return self.dial_addresses[0] != self.address or info.node_id == own_node_id

    def record_request(self, nonce: int, now: int) -> None:
        """Record that a request with this nonce is being sent."""
        if self._is_unanswered:
            self.dial_addresses.rotate(-1)
        self._nonce = nonce
        self._is_unanswered = True
        self.next_request_at = now + REPLY_TIMEOUT_MS

    def cancel_request(self, now: int) -> None:
        """Ignore replies to the request in flight, and send another one soon."""
        self._nonce = 0
        self.next_request_at = now + REQUEST_INTERVAL_MS

    def receive(self, info: NodeInfo, now: int) -> bool:
        """Record a reply. Returns False if it is stale, meaning that it does not match the request in flight."""
        if not self._nonce or info.nonce != self._nonce:
            return False
        self.cancel_request(now)
        self.info = info
        self._reply_received_at = now
        self._is_unanswered = False
        return True

    def has_recent_reply(self, now: int, max_age_ms: int = MAX_REPLY_AGE_MS) -> bool:
        """Whether the last reply is recent enough for a decision."""
        return self.info is not None and now - self._reply_received_at <= max_age_ms


class Seeds:
    """All seeds of the node `own_member`, in the order of its configuration."""

    def __init__(
        self,
        addresses: tuple[str, ...],
        own_member: Member,
        has_cluster_key: bool = False,
        listen_address: str = "",
        member_urls: MemberUrls = (),
    ) -> None:
        self._listen_address = listen_address
        self.addresses = addresses
        self._cluster_key_hint = ", with the same cluster key as this node" if has_cluster_key else ""
        self._own_member = own_member
        self._seeds = [
            Seed(address, is_same_address(address, own_member.raft_addr), member_urls) for address in addresses
        ]
        self._seeds_by_edge = {SEED + address: seed for seed in self._seeds for address in seed.dial_addresses}

    @property
    def others(self) -> list[Seed]:
        """The seeds that are not known to be this node."""
        return [seed for seed in self._seeds if not seed.is_self]

    @property
    def has_own_node(self) -> bool:
        """Whether one of the seeds is known to be this node."""
        return any(seed.is_self for seed in self._seeds)

    def receive(self, edge: str, info: NodeInfo, now: int) -> bool:
        """Record a reply. Returns False if it is stale."""
        seed = self._seeds_by_edge[edge]
        if seed.is_other_node(info, self._own_member.node_id) or not seed.receive(info, now):
            return False
        seed.is_self = info.node_id == self._own_member.node_id
        return True

    def on_send_failed(self, edge: str, now: int) -> None:
        """The link could not send a request."""
        self._seeds_by_edge[edge].cancel_request(now)

    def cancel_requests(self, now: int) -> None:
        """Accept only replies to requests sent after this call."""
        for seed in self.others:
            seed.cancel_request(now)

    def last_replies(self) -> list[NodeInfo]:
        """The last reply of every other seed, however old."""
        return [seed.info for seed in self.others if seed.info is not None]

    def running_nodes(self, now: int) -> list[NodeInfo]:
        """Return the recent replies from seeds that belong to a running cluster, or have a complete plan."""
        return [seed.info for seed in self.others if seed.info and seed.info.initialised and seed.has_recent_reply(now)]

    def describe_too_old(self, now: int) -> str:
        """Name the seeds that have recently replied with a release that is too old; empty if there is none."""
        addresses = [
            seed.address for seed in self.others if seed.info and seed.info.is_too_old and seed.has_recent_reply(now)
        ]
        return too_old_reason(_join_with_and(addresses)).text if addresses else ""

    def find_by_node_id(self, node_id: int) -> Seed | None:
        """The seed whose last reply came from this node id."""
        return next((seed for seed in self.others if seed.info is not None and seed.info.node_id == node_id), None)

    def find_reply_from(self, address: str) -> NodeInfo | None:
        """The last reply of the seed that has, or advertises, this address."""
        for seed in self.others:
            if seed.info and (is_same_address(address, seed.address) or is_same_address(address, seed.info.raft_addr)):
                return seed.info
        return None

    def list_lost_members(self, members: tuple[Member, ...]) -> list[Member]:
        """Return the members that respond at no seed, and at whose address another node has last responded."""
        present_ids = {member.node_id for member in self.members()}
        return [each for each in members if each.node_id not in present_ids and self.find_reply_from(each.raft_addr)]

    def members(self) -> tuple[Member, ...]:
        """This node and all seeds that have replied, as voters in the order of their ids."""
        members_by_id = {
            info.node_id: Member(info.node_id, VOTER, info.raft_addr, info.client_addr, info.key)
            for info in self.last_replies()
        }
        members_by_id[self._own_member.node_id] = self._own_member
        return tuple([members_by_id[node_id] for node_id in sorted(members_by_id)])

    def etcd_members(self, own_etcd_member: EtcdMember) -> tuple[EtcdMember, ...]:
        """The rows of `members` that have a name or a URL."""
        replies = self.last_replies()
        rows = [EtcdMember(info.node_id, info.node_id, info.name, info.peer_urls, info.client_urls) for info in replies]
        return tuple(sorted(row for row in (own_etcd_member, *rows) if row.has_attributes))

    def contradicts_members(self, members: tuple[Member, ...]) -> bool:
        """Whether the replies received so far show that `members` differ from the nodes at the seed addresses."""
        current_members = self.members()
        have_all_replied = all(seed.info is not None for seed in self.others)
        return not set(current_members) <= set(members) or (have_all_replied and current_members != members)

    def obstacles(self, now: int) -> list[str]:
        """Return the human-readable reasons why these nodes cannot bootstrap a cluster now; empty if they can."""
        recent_replies = [
            (seed, seed.info) for seed in self.others if seed.info is not None and seed.has_recent_reply(now)
        ]
        reasons = []
        silent_addresses = [seed.address for seed in self.others if not seed.has_recent_reply(now)]
        if silent_addresses:
            cause = self._describe_family_mismatch(silent_addresses) or describe_dns_failures(silent_addresses)
            hint = f": {cause}" if cause else self._cluster_key_hint
            reasons.append(f"waiting for {_join_with_and(silent_addresses)} to respond{hint}")
        elif len(self.others) == len(self._seeds):
            reasons.append(
                f"this node, {self._own_member.raft_addr}, is not among its own seed nodes "
                f"{_join_with_commas(self.addresses)}"
            )

        reasons += [
            f"{seed.address} (node {info.node_id}) has the seed nodes {_join_with_commas(info.seed_nodes)}, "
            f"but this node has {_join_with_commas(self.addresses)}: waiting for all nodes to have the same list"
            for seed, info in recent_replies
            if normalize_addresses(info.seed_nodes) != normalize_addresses(self.addresses)
        ]
        reasons += [
            f"{seed.address} (node {info.node_id}) advertises {info.raft_addr!r} and {info.client_addr!r}: waiting for "
            "it to be started with addresses that others can connect to"
            for seed, info in recent_replies
            if not are_member_addresses(info.raft_addr, info.client_addr)
        ]
        return reasons + self._describe_duplicate_addresses()

    def _describe_family_mismatch(self, silent_addresses: list[str]) -> str:
        """Explain that nodes which listen as this node does cannot reach each other over IPv6; empty if they can."""
        host, port = split_host_port(self._listen_address)
        ipv6_address = next(filter(is_ipv6_only, (self._own_member.raft_addr, *silent_addresses)), None)
        if host not in WILDCARD_HOSTS or host == "[::]" or ipv6_address is None:
            return ""
        return (
            f"{ipv6_address} is reachable only over IPv6, but raft_listen = {self._listen_address} accepts only IPv4: "
            f"on all nodes, set raft_listen to [::]:{port}, and use [::] in the other *_listen settings too"
        )

    def _describe_duplicate_addresses(self) -> list[str]:
        """Seeds that lead to the same node, and nodes that advertise the same Raft address."""
        addresses_by_node: dict[int, list[str]] = {}
        for seed in self._seeds:
            if seed.is_self:
                addresses_by_node.setdefault(self._own_member.node_id, []).append(seed.address)
            elif seed.info is not None:
                addresses_by_node.setdefault(seed.info.node_id, []).append(seed.address)
        reasons = [
            f"the seed nodes {_join_with_and(addresses)} are the same node ({node_id}): "
            "waiting for a list that names each node once"
            for node_id, addresses in addresses_by_node.items()
            if len(addresses) > 1
        ]

        node_ids_by_address: dict[str, list[str]] = {}
        for member in self.members():
            node_ids_by_address.setdefault(normalize_address(member.raft_addr), []).append(str(member.node_id))
        reasons += [
            f"nodes {_join_with_and(node_ids)} all advertise {address}: waiting for each to have its own raft_advertise"
            for address, node_ids in node_ids_by_address.items()
            if address and len(node_ids) > 1
        ]
        return reasons


def _join_with_and(names: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _join_with_commas(addresses: Iterable[str]) -> str:
    return ",".join(addresses) or "(none)"

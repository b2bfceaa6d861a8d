"""The seeds of a node that has no cluster yet: their latest replies, and what still prevents bootstrapping.

- Each request queries a seed's identity (GetNodeInfo). One request per seed is in flight, and it times out after
  `ANSWER_MS`. The next request follows `ASK_MS` after a reply.
- Only the reply to the request in flight is accepted. Every reply accepted after `forget_questions` was therefore sent
  after that call.
- A seed is this node itself if it has this node's advertised address, or replies with this node's ID.
- Seed lists are compared as sets of strings, so every node must have the same list, spelled the same way.

`handler.py` decides what to do; the sockets are in `transport/peers.py`.
"""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.config import is_address
from danube_raft.net import describe_dns_failures
from danube_raft.node.handler import SEED
from danube_raft.wire.entry import VOTER, Member
from danube_raft.wire.peer import NodeInfo

ASK_MS = 100
ANSWER_MS = 1_000
RECENT_MS = 2_000
"""The maximum age of a reply on which a decision may be based."""


class Seed:
    """One seed: the request in flight, and the last reply."""

    def __init__(self, address: str, is_me: bool) -> None:
        self.address = address
        self.edge = SEED + address
        self.is_me = is_me
        self.info: NodeInfo | None = None
        self.ask_at = 0
        self._received_at = 0
        self._nonce = 0

    def ask(self, nonce: int, now: int) -> None:
        """Record that a request with this nonce is being sent."""
        self._nonce = nonce
        self.ask_at = now + ANSWER_MS

    def forget(self, now: int) -> None:
        """Ignore replies to the request in flight, and send another one soon."""
        self._nonce = 0
        self.ask_at = now + ASK_MS

    def receive(self, info: NodeInfo, now: int) -> bool:
        """Record a reply. Returns False if it is stale, meaning that it does not match the request in flight."""
        if not self._nonce or info.nonce != self._nonce:
            return False
        self.forget(now)
        self.info, self._received_at = info, now
        return True

    def is_recent(self, now: int) -> bool:
        """Whether the last reply is recent enough for a decision."""
        return self.info is not None and now - self._received_at <= RECENT_MS


class Seeds:
    """All seeds of the node `me`, in the order of its configuration."""

    def __init__(self, addresses: tuple[str, ...], me: Member, has_keys: bool = False) -> None:
        self.addresses = addresses
        self._hint = ", with the same cluster key as this node" if has_keys else ""
        self._me = me
        self._all = [Seed(address, address == me.raft_addr) for address in addresses]
        self._by_edge = {seed.edge: seed for seed in self._all}

    @property
    def others(self) -> list[Seed]:
        """The seeds that are not known to be this node."""
        return [seed for seed in self._all if not seed.is_me]

    def receive(self, edge: str, info: NodeInfo, now: int) -> bool:
        """Record a reply. Returns False if it is stale."""
        seed = self._by_edge[edge]
        if not seed.receive(info, now):
            return False
        seed.is_me = info.node_id == self._me.node_id
        return True

    def unsent(self, edge: str, now: int) -> None:
        """The link could not send a request."""
        self._by_edge[edge].forget(now)

    def forget_questions(self, now: int) -> None:
        """Accept only replies to requests sent after this call."""
        for seed in self.others:
            seed.forget(now)

    def answers(self) -> list[NodeInfo]:
        """The last reply of every other seed, however old."""
        return [seed.info for seed in self.others if seed.info is not None]

    def running(self, now: int) -> list[NodeInfo]:
        """Return the recent replies from seeds that belong to a running cluster."""
        return [seed.info for seed in self.others if seed.info and seed.info.initialised and seed.is_recent(now)]

    def of_node(self, node_id: int) -> Seed | None:
        """The seed whose last reply came from this node id."""
        found = [seed for seed in self.others if seed.info is not None and seed.info.node_id == node_id]
        return found[0] if found else None

    def at(self, address: str) -> NodeInfo | None:
        """The last reply of the seed that has, or advertises, this address."""
        for seed in self.others:
            if seed.info is not None and address in (seed.address, seed.info.raft_addr):
                return seed.info
        return None

    def members(self) -> tuple[Member, ...]:
        """This node and all seeds that have replied, as voters in the order of their ids."""
        known = {
            info.node_id: Member(info.node_id, VOTER, info.raft_addr, info.client_addr, info.key)
            for info in self.answers()
        }
        known[self._me.node_id] = self._me
        return tuple([known[node_id] for node_id in sorted(known)])

    def disagree(self, members: tuple[Member, ...]) -> bool:
        """Whether the replies received so far show that `members` differ from the nodes at the seed addresses."""
        known = self.members()
        complete = all(seed.info is not None for seed in self.others)
        return not set(known) <= set(members) or (complete and known != members)

    def obstacles(self, now: int) -> list[str]:
        """Return the human-readable reasons why these nodes cannot bootstrap a cluster now; empty if they can."""
        fresh = [(seed, seed.info) for seed in self.others if seed.info is not None and seed.is_recent(now)]
        found = []
        silent = [seed.address for seed in self.others if not seed.is_recent(now)]
        if silent:
            trouble = describe_dns_failures(silent)
            found.append(f"waiting for {_and(silent)} to respond{f': {trouble}' if trouble else self._hint}")
        elif len(self.others) == len(self._all):
            found.append(f"this node, {self._me.raft_addr}, is not among its own seed nodes {_listed(self.addresses)}")
        found += [
            f"{seed.address} (node {info.node_id}) has the seed nodes {_listed(info.seed_nodes)}, "
            f"but this node has {_listed(self.addresses)}: waiting for all nodes to have the same list"
            for seed, info in fresh
            if set(info.seed_nodes) != set(self.addresses)
        ]
        found += [
            f"{seed.address} (node {info.node_id}) advertises {info.raft_addr!r} and {info.client_addr!r}: waiting for "
            "it to be started with addresses that others can connect to"
            for seed, info in fresh
            if not (is_address(info.raft_addr) and is_address(info.client_addr))
        ]
        return found + self._duplicates()

    def _duplicates(self) -> list[str]:
        """Seeds that lead to the same node, and nodes that advertise the same address."""
        by_node: dict[int, list[str]] = {}
        for seed in self._all:
            if seed.is_me:
                by_node.setdefault(self._me.node_id, []).append(seed.address)
            elif seed.info is not None:
                by_node.setdefault(seed.info.node_id, []).append(seed.address)
        found = [
            f"the seed nodes {_and(addresses)} are the same node ({node_id}): waiting for a list that names each node once"
            for node_id, addresses in by_node.items()
            if len(addresses) > 1
        ]
        by_address: dict[tuple[str, str], list[str]] = {}
        for member in self.members():
            by_address.setdefault(("raft_advertise", member.raft_addr), []).append(str(member.node_id))
            by_address.setdefault(("client_advertise", member.client_addr), []).append(str(member.node_id))
        found += [
            f"nodes {_and(nodes)} all advertise {address}: waiting for each to have its own {setting}"
            for (setting, address), nodes in by_address.items()
            if len(nodes) > 1
        ]
        return found


def _and(names: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _listed(addresses: Iterable[str]) -> str:
    return ",".join(addresses) or "(none)"

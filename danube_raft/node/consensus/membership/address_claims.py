"""Decides whether a joining node succeeds the member that has its client address, or has only copied that address.

Invariant: a node replaces a member by its client address only if it joins on its own through `join`, that member, the
*owner*, alone has the address, and no member with the address has responded since the node first asked to join. One
response refutes the claim permanently.

- A node without `join` refutes its own claim in its Join. So does `members add` with `--learner`, or with `--replace`
  of another member. A plain `members add` waits for the owner to respond, and is otherwise rejected.
- A message that arrives just after the first Join proves nothing, because a pod can return faster than its
  predecessor's last message. The owner must reply to a query, or send a message an election timeout later.
- Every node that receives a Join collects this evidence, because it may be the next leader.
- The joining node collects it too, because the owner may have lost only its link to the leader. The leader waits an
  election timeout for that evidence.
- The leader stores a refutation in the membership history, where it survives the restart of any node. The record is
  no membership change: operators do not see it, and it is dropped when its node becomes a member.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from danube_raft.config import is_same_address
from danube_raft.node.client_addresses import find_by_client_address
from danube_raft.node.consensus.collaborator import ConsensusState
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.wire import peer
from danube_raft.wire.entry import LEAVING, Configuration, Member, MemberChangeRecord

MAX_CLAIMS = 64
MAX_STORED_REFUTATIONS = 8
"""As many as nodes may catch up concurrently. More would displace the membership changes from the history."""
REFUTED = "refuted"
"""The action of a stored refutation. It is stored in the history and read back: never reword it."""


def find_owners(members: Iterable[Member], client_address: str) -> list[Member]:
    """Return the members that have this client address, except those whose removal has started."""
    return [member for member in find_by_client_address(members, client_address) if member.kind != LEAVING]


def find_other_owners(members: Iterable[Member], node: Member) -> list[Member]:
    """Return the members that have the client address of `node`, and another Raft address."""
    owners = find_owners(members, node.client_addr)
    return [owner for owner in owners if not is_same_address(owner.raft_addr, node.raft_addr)]


def build_refutation(node_id: int) -> MemberChangeRecord:
    """Return the record that refutes a node's claim. It has no address, so that no search by address finds it."""
    return MemberChangeRecord(0, REFUTED, node_id, "", "it shares the client address of a running member")


def has_stored_refutation(configuration: Configuration, node_id: int) -> bool:
    """Whether a leader has refuted this node's claim."""
    return any(record.action == REFUTED and record.node_id == node_id for record in configuration.history)


def list_membership_changes(history: Sequence[MemberChangeRecord]) -> tuple[MemberChangeRecord, ...]:
    """Return the history without its refutations."""
    return tuple(record for record in history if record.action != REFUTED)


def prune_refutations(history: Sequence[MemberChangeRecord], members: Sequence[Member]) -> list[MemberChangeRecord]:
    """Return the history with only the newest refutations of nodes that are not members."""
    member_ids = {member.node_id for member in members}
    refutations = [record for record in history if record.action == REFUTED and record.node_id not in member_ids]
    kept_refutations = refutations[-MAX_STORED_REFUTATIONS:]
    return [record for record in history if record.action != REFUTED or record in kept_refutations]


@dataclass(slots=True)
class _Claim:
    """What this process has seen since the first Join of a node."""

    first_join_at: int
    is_refuted: bool = False


class AddressClaims:
    """This process's evidence against the claims of joining nodes."""

    def __init__(self, state: ConsensusState, nodes: KnownNodes, queries: AddressQueries) -> None:
        self._node_id = state.identity.node_id
        self._election_min_ms = state.config.election_min_ms
        self._nodes = nodes
        self._queries = queries
        self._claims: dict[int, _Claim] = {}
        """By the ID of the joining node, least recently examined first."""

    def examine(self, members: Iterable[Member], node_id: int, join: peer.Join, now: int) -> None:
        """Query the owners of a joining node's client address, and record whether one of them has responded."""
        claim = self._track(node_id, now)
        if not claim.is_refuted:
            owners = find_owners(members, join.client_addr)
            has_responded = any(self._has_responded(owner, join, claim.first_join_at, now) for owner in owners)
            claim.is_refuted = has_responded or join.has_owner_responded or join.keeps_owner

    def refute(self, node_id: int, now: int) -> None:
        """Record that a node must not replace the owner of its client address, even if the owner stays silent."""
        self._track(node_id, now).is_refuted = True

    def has_owner_timed_out(self, node_id: int, owner: Member, now: int) -> bool:
        """Whether the owner has been silent for an election timeout, and has had that long to reply to a query."""
        waited_ms = now - self._track(node_id, now).first_join_at
        return waited_ms >= self._election_min_ms and self._nodes.is_silent(owner.node_id, now)

    def is_refuted(self, node_id: int) -> bool:
        """Whether this process has evidence against the node's claim."""
        claim = self._claims.get(node_id)
        return claim is not None and claim.is_refuted

    def _track(self, node_id: int, now: int) -> _Claim:
        claim = self._claims.pop(node_id, None) or _Claim(now)
        self._claims[node_id] = claim
        if len(self._claims) > MAX_CLAIMS:
            del self._claims[next(iter(self._claims))]
        return claim

    def _has_responded(self, owner: Member, join: peer.Join, first_join_at: int, now: int) -> bool:
        if owner.node_id == self._node_id:
            return True
        silent_ms = self._nodes.silent_ms(owner.node_id, now)
        if silent_ms is not None and now - silent_ms > first_join_at + self._election_min_ms:
            return True
        if is_same_address(owner.raft_addr, join.raft_addr):
            return False  # a query would normally reach the joining node

        result = self._queries.poll(self._nodes.addresses.get(owner.node_id, owner.raft_addr), now)
        if result is None or result.info is None:
            return False
        return result.info.node_id == owner.node_id and result.received_at >= first_join_at


class OwnAddressClaim:
    """The evidence of this node, which is not yet a member, against its own claim."""

    def __init__(self, state: ConsensusState, nodes: KnownNodes, queries: AddressQueries) -> None:
        self._identity = state.identity
        self._claims = AddressClaims(state, nodes, queries)
        # With a cluster key, no leader replaces an owner, and a refutation would let a plain `members add` pass.
        self._keeps_owner = not state.config.join and state.boot.keys is None

    def build_join(self, configurations: Sequence[Configuration], join: peer.Join, now: int) -> peer.Join:
        """Add the evidence to a Join. The leader may have any of these configurations."""
        owners = [owner for each in configurations for owner in find_owners(each.members, join.client_addr)]
        if all(is_same_address(owner.raft_addr, join.raft_addr) for owner in owners):
            return join

        self._claims.examine(owners, self._identity.node_id, join, now)
        has_owner_responded = self._claims.is_refuted(self._identity.node_id)
        return join._replace(has_owner_responded=has_owner_responded, keeps_owner=self._keeps_owner)

"""Makes a node exit if it runs on a copy of a running member's data directory.

The members ignore such a node (`peer_boots.py`), but would mistake it for a move once the original stops. The evidence
is always first-hand: another boot responds under this node's ID, or under an ID that this node replaces.

- A leaderless node queries the address that its own configuration lists for it. That includes the address which it
  advertises, because under etcd's rules a copy advertises the stored URL of the original.
- It also queries the addresses that other members list for it. Their view may be outdated, so a node there counts as
  the original only if it has a leader.
- Copies behind a partition may have elected a leader and stored their own addresses. A leader that has moved therefore
  queries the silent members, and heeds those that have no record of the move. Once it exits, the others are leaderless.
"""

from __future__ import annotations

from danube_raft.config import NEVER, is_address
from danube_raft.errors import DataDirCopied
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.raft.core import Core
from danube_raft.wire import peer
from danube_raft.wire.entry import Configuration, MemberChangeRecord, unpack_configuration

QUERY_INTERVAL_MS = 1_000


class CopyCheck(Collaborator):
    """Searches for another node with this node's ID."""

    def __init__(self, state: ConsensusState, nodes: KnownNodes, queries: AddressQueries) -> None:
        self._state = state
        self._identity = state.identity
        self._own_ids = (state.identity.node_id, *state.boot.replaces)
        self._nodes = nodes
        self._queries = queries
        self._next_query_at = NEVER
        self._reported_addresses: dict[int, str] = {}
        """By member: the address that it lists for this node, if this node lists another."""

    def run_housekeeping(self, core: Core, now: int) -> None:
        nodes = self._nodes
        stored_address = self._own_address(nodes.configuration)
        has_peers = any(member.node_id not in self._own_ids for member in nodes.configuration.members)

        addresses: set[str] = set()
        if has_peers and not core.leader_id:
            addresses = {stored_address} - {""}
        elif core.role == "leader" and self._own_moves(nodes.configuration):
            addresses = nodes.silent_addresses(now)

        is_query_scheduled = now < self._next_query_at < NEVER
        if not addresses:
            self._next_query_at = NEVER
        elif not is_query_scheduled:
            self._next_query_at = now + QUERY_INTERVAL_MS
            for address in sorted(addresses):
                self._queries.identify_boot(address)

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return self._next_query_at

    def on_member_info(self, core: Core, info: peer.NodeInfo) -> None:
        """Query the address that a member lists for this node, if this node lists another."""
        self._reported_addresses.pop(info.node_id, None)
        if not info.configuration:
            return
        own_configuration = self._nodes.configuration
        configuration = unpack_configuration(info.configuration)
        if core.leader_id and self._own_moves(own_configuration) <= self._own_moves(configuration):
            return
        address = self._own_address(configuration)
        if address not in ("", self._own_address(own_configuration)):
            self._reported_addresses[info.node_id] = address
            self._queries.identify_boot(address)

    def on_boot_identified(self, core: Core, address: str, header: peer.Header, info: peer.NodeInfo) -> None:
        """Evaluate a reply to `AddressQueries.identify_boot`. Raises DataDirCopied."""
        is_stored_address = address == self._own_address(self._nodes.configuration)
        is_duplicate = (
            header.cluster_id == self._identity.cluster_id
            and header.sender in self._own_ids
            and header.boot_nonce != self._state.boot_nonce
        )
        if info.leader_id:
            has_precedence = is_stored_address or address in self._reported_addresses.values()
        else:
            has_precedence = is_stored_address and not core.leader_id
        if is_duplicate and has_precedence:
            raise DataDirCopied.of(header.sender, address)

    def _own_address(self, configuration: Configuration) -> str:
        """Return the address that a configuration lists for this node; empty if there is none to connect to."""
        member = next(filter(None, map(configuration.member, self._own_ids)), None)
        return member.raft_addr if member is not None and is_address(member.raft_addr) else ""

    def _own_moves(self, configuration: Configuration) -> set[MemberChangeRecord]:
        return {each for each in configuration.history if each.action == "moved" and each.node_id in self._own_ids}

"""This node's view of the other nodes: their addresses, their public keys and when each last sent a message.

- The members are those of the newest configuration in the log or, until there is one, those that the node learned when
  it joined. A message from an unknown node, or for another cluster or node, is rejected so that its acks and votes
  cannot count.
- With a cluster key, a message is accepted only over a connection authenticated with its sender's node key, which the
  configuration records.
- A message is accepted only from the boot that responds at its sender's address (`peer_boots.py`).
- A node whose release is too old gets no link, and its messages are rejected. Neither node can then lead the other,
  so old nodes that have a quorum continue, and their feature level stays.
- A member may move to an address other than the one in the configuration. The leader and leaderless nodes use it at
  once. A follower waits for the configuration, unless its leader is the member that has moved.
- A node that was offline for a long time learns the current members from the first node that responds
  (`discovery.py`). It connects to them and accepts their messages, but only its own log determines votes and quorums.
- A leaderless node also accepts the nodes in a member's uncommitted configuration, because one of them may be the only
  node that can be elected (§4.1 of the Raft dissertation). Once there is a leader, it drops all but the leader.
- A leader also connects to joining nodes while they catch up (`member_changes.py`).
- A leader tracks each member's match index and reachability. Any other node tracks only whether the leader is
  reachable. `members` reports None for values that this node does not have.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.config import NEVER, is_same_address, normalize_address
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.peers.boot_table import BootTable, PeerBoot
from danube_raft.node.consensus.peers.routes import Routes
from danube_raft.node.handler import LINKS, FromPeer, SetPeers
from danube_raft.node.readiness import too_old_reason
from danube_raft.raft.core import Core
from danube_raft.raft.membership import ConfigurationEntry
from danube_raft.wire import peer
from danube_raft.wire.entry import Configuration, Member, unpack_configuration
from danube_raft.wire.status import ConsensusStatus, MemberStatus

FORMER_MEMBER_LINK_TTL_MS = 5_000
"""How long the link to a former member stays open, so that the last messages can inform it of its removal."""
MAX_TERM_INCREASE = 1 << 32
"""No election advances the term this far. Adopting a term near the limit would prevent all further elections."""


_ONE_WAY_MESSAGES = frozenset((peer.RequestPreVote, peer.RequestVote, peer.ReportRequest, peer.Ping))
"""These messages do not show two-way contact, because a member that receives nothing keeps sending them."""


def was_removed(node_id: int, configuration: Configuration) -> bool:
    """Whether the history records this node's removal. A removed ID never rejoins the cluster."""
    return any(change.action == "removed" and change.node_id == node_id for change in configuration.history)


class KnownNodes(Collaborator):
    """The members' addresses, public keys and liveness. Their role in Raft is in `raft/membership.py`."""

    def __init__(self, state: ConsensusState) -> None:
        keys = state.boot.keys
        bootstrap_record = state.boot.bootstrap_record
        self._joining_node_public_keys = None if keys is None else keys.joining_keys
        """The public keys that show only possession of the cluster key; None if this node has no cluster key."""
        self._config = state.config
        self._identity = state.identity
        self._outbox = state.outbox
        self._counters = state.counters

        self._bootstrap_configuration = (
            Configuration() if bootstrap_record is None else unpack_configuration(bootstrap_record.configuration)
        )
        self.configuration = self._bootstrap_configuration
        """The newest configuration in the log or, until there is one, the configuration at the time of joining."""
        self.remote_configuration = ConfigurationEntry(0, Configuration())
        """The newest committed configuration that another node has reported."""
        self._reported_entries: dict[str, ConfigurationEntry] = {}
        """By address: the last configuration in the log of the node that responded there, while it is uncommitted."""
        self._uncommitted_members: list[Member] = []
        self.remote_leader_id = 0
        """The leader that the last query reply has named; 0 if it has named none."""

        self._changed_addresses: dict[int, str] = {}
        """The new addresses of members that respond from an address other than the one in the configuration."""
        self._ids_with_unconfirmed_address: set[int] = set()
        """The members in `_changed_addresses` that have not confirmed the new address themselves."""
        self._node_id_by_address: dict[str, int] = {}
        """By normalized address: the ID of the node that responded there."""
        self._joining_members: dict[int, Member] = {}
        self._former_members: dict[int, tuple[str, int]] = {}
        """Address of each node that was known until recently, and when its link closes."""
        self.addresses: dict[int, str] = {}
        """The address of each node that this node is connected to, by id."""
        self.routes = Routes(state.identity.cluster_id)
        self._link_addresses: dict[int, str] = {}
        """`addresses`, as the links dial them."""
        self._public_keys = {member.node_id: member.key for member in self._bootstrap_configuration.members}
        """By ID: the public key of each node whose messages are accepted."""
        self._have_peers_changed = True

        self._last_message_at: dict[int, int] = {}
        self._last_two_way_contact_at: dict[int, int] = {}
        self.boots = BootTable()

    # ---------------------------------------------------------------- identities and addresses

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:
        self.configuration = configuration if configuration.members else self._bootstrap_configuration
        self._node_id_by_address.clear()
        self._have_peers_changed = True
        self.update_links(core, now)

    def record_remote_configurations(self, info: peer.NodeInfo, address: str) -> None:
        """Record the committed and the latest configuration reported by the node at `address`.

        With a cluster key, the address must belong to a member. Otherwise a removed node that is still listed as a seed
        could declare itself a member.
        """
        if self._joining_node_public_keys is not None:
            is_member_address = any(is_same_address(address, each.raft_addr) for each in self.configuration.members)
            if not is_member_address:
                return

        self.remote_leader_id = info.leader_id
        if info.configuration_index > self.remote_configuration.entry_index:
            committed_configuration = unpack_configuration(info.configuration)
            self.remote_configuration = ConfigurationEntry(info.configuration_index, committed_configuration)
            self._have_peers_changed = True
        if info.latest_configuration_index:
            latest_configuration = unpack_configuration(info.latest_configuration)
            self._reported_entries[address] = ConfigurationEntry(info.latest_configuration_index, latest_configuration)

    def record_unconfirmed_address(self, core: Core, node_id: int, address: str, now: int) -> None:
        """Record a query reply that claims that member `node_id` has this address.

        With a cluster key, the reply shows only possession of that key. It is therefore used only while there is no
        leader, and only for a member that is silent and does not respond at its configured address. The member itself
        confirms the address with Join.
        """
        if self._joining_node_public_keys is not None:
            responder_id = self._node_id_by_address.get(normalize_address(self.configured_address(node_id)))
            if core.leader_id or responder_id == node_id or not self.is_silent(node_id, now):
                return
            self._ids_with_unconfirmed_address.add(node_id)
        self._record_address_change(core, node_id, address)

    def record_reported_address(self, core: Core, node_id: int, address: str) -> None:
        """Record the address that a member reported itself."""
        self._ids_with_unconfirmed_address.discard(node_id)
        self._record_address_change(core, node_id, address)

    def _can_change_address(self, core: Core, node_id: int) -> bool:
        """Whether this node decides on a move. A follower cannot tell whether the leader still reaches the member."""
        return core.leader_id in (0, self._identity.node_id, node_id)

    def _record_address_change(self, core: Core, node_id: int, address: str) -> None:
        if self.addresses.get(node_id, address) != address and self._can_change_address(core, node_id):
            self._changed_addresses[node_id] = address
            self._have_peers_changed = True

    def configured_address(self, node_id: int) -> str:
        """Return a node's address in the configuration; empty if it is not a member."""
        member = self.configuration.member(node_id)
        return "" if member is None else member.raft_addr

    def record_query_responder(self, node_id: int, address: str) -> None:
        """Record that a node of this or no cluster responded at `address`. An unknown ID shows a data loss."""
        self._node_id_by_address[normalize_address(address)] = node_id
        if is_same_address(address, self.configured_address(node_id)):
            self._revert_unconfirmed_addresses({node_id})

    def refute_data_loss(self, node_id: int) -> None:
        """Record that the node has its data, even if another node has responded in its place."""
        address = normalize_address(self.addresses[node_id])
        if self._node_id_by_address.get(address, node_id) != node_id:
            del self._node_id_by_address[address]

    def record_route(self, address: str, info: peer.NodeInfo, now: int) -> str:
        """Record a query reply, and return the Raft address for which it counts."""
        old_route = self.routes.choose(info.raft_addr)
        raft_address = self.routes.record_response(address, info, now)
        if self.routes.choose(info.raft_addr) != old_route:
            self._have_peers_changed = True
        return raft_address

    def _revert_unconfirmed_addresses(self, node_ids: set[int]) -> None:
        for node_id in node_ids & self._ids_with_unconfirmed_address:
            self._changed_addresses.pop(node_id, None)
            self._have_peers_changed = True
        self._ids_with_unconfirmed_address -= node_ids

    @property
    def addresses_to_recheck(self) -> set[str]:
        """The configured addresses of members that appear to have moved. A reply from there disproves the move."""
        return {self.configured_address(node_id) for node_id in self._ids_with_unconfirmed_address} - {""}

    def connect_joining_nodes(self, joining_members: dict[int, Member]) -> None:
        """Connect to the joining nodes that are catching up with this leader."""
        if joining_members != self._joining_members:
            self._joining_members = joining_members
            self._have_peers_changed = True

    def record_responder(self, node_id: int, boot: PeerBoot) -> None:
        """Record the boot that has responded at the address of `node_id`. Its release decides on the link."""
        was_too_old = self.boots.responder(node_id).is_too_old
        self.boots.record_responder(node_id, boot)
        if boot.is_too_old != was_too_old:
            self._have_peers_changed = True
            if boot.is_too_old:
                log.error("%s", too_old_reason(self.describe_node(node_id)).text)

    @property
    def too_old_ids(self) -> set[int]:
        """The nodes that have last responded with a release that cannot work with this one."""
        return {node_id for node_id in self.addresses if self.boots.responder(node_id).is_too_old}

    def update_links(self, core: Core, now: int) -> None:
        """Send the peers to the links if any address has changed."""
        committed_index, committed_configuration = core.membership.committed
        if 0 < self.remote_configuration.entry_index <= committed_index:
            self.remote_configuration = ConfigurationEntry(0, Configuration())
            self._have_peers_changed = True
        if core.leader_id:
            # Keep the leader's address: without it the node receives no entries, including the one with that address.
            self._revert_unconfirmed_addresses(self._ids_with_unconfirmed_address - {core.leader_id})
        for node_id in [each for each in self._changed_addresses if not self._can_change_address(core, each)]:
            del self._changed_addresses[node_id]
            self._have_peers_changed = True

        expired_ids = [node_id for node_id, (_, expires_at) in self._former_members.items() if now >= expires_at]
        newest_configurations = (self.remote_configuration.configuration, self.configuration)
        newest_committed_index = max(committed_index, self.remote_configuration.entry_index)
        self._reported_entries = {
            address: entry
            for address, entry in self._reported_entries.items()
            if entry.entry_index > newest_committed_index
        }
        uncommitted_members = [
            member
            for _, configuration in self._reported_entries.values()
            for member in configuration.members
            if core.leader_id in (0, member.node_id)
            and not any(was_removed(member.node_id, each) for each in newest_configurations)
        ]
        if not self._have_peers_changed and not expired_ids and uncommitted_members == self._uncommitted_members:
            return

        self._have_peers_changed = False
        self._uncommitted_members = uncommitted_members
        self._rebuild_addresses(expired_ids, now)

        self.routes.update(self.addresses.values(), newest_configurations, committed_configuration)
        link_addresses = {
            node_id: self.routes.choose(address)
            for node_id, address in self.addresses.items()
            if not self.boots.responder(node_id).is_too_old
        }
        if link_addresses != self._link_addresses:
            self._link_addresses = link_addresses
            self._outbox.append((LINKS, SetPeers(tuple(link_addresses.items()))))

    def _rebuild_addresses(self, expired_ids: list[int], now: int) -> None:
        """Derive `addresses` and the public keys from all sources. The links to `expired_ids` close."""
        # A later source overrides an earlier one.
        remote_members = self.remote_configuration.configuration.members
        members = (*self._uncommitted_members, *remote_members, *self.configuration.members)
        known_addresses = {member.node_id: member.raft_addr for member in members}
        known_addresses |= {
            node_id: address for node_id, address in self._changed_addresses.items() if node_id in known_addresses
        }
        known_addresses = {node_id: node.raft_addr for node_id, node in self._joining_members.items()} | known_addresses
        self._public_keys |= {member.node_id: member.key for member in (*self._joining_members.values(), *members)}

        for node_id in self.addresses.keys() - known_addresses.keys() - self._former_members.keys():
            self._former_members[node_id] = (self.addresses[node_id], now + FORMER_MEMBER_LINK_TTL_MS)
        for node_id in (*expired_ids, *(self._former_members.keys() & known_addresses.keys())):
            self._former_members.pop(node_id, None)

        addresses = {node_id: address for node_id, (address, _) in self._former_members.items()} | known_addresses
        addresses.pop(self._identity.node_id, None)
        self._public_keys = {node_id: self._public_keys[node_id] for node_id in addresses}
        self.addresses = addresses

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        """When the link to a former member closes."""
        return min([expires_at for _, expires_at in self._former_members.values()], default=NEVER)

    # ---------------------------------------------------------------- messages

    def is_known_key(self, public_key: str) -> bool:
        """Whether this public key belongs to a member or a potential member. Always true without a cluster key."""
        return (
            self._joining_node_public_keys is None
            or public_key in self._joining_node_public_keys
            or public_key in [key for node_id, key in self._public_keys.items() if node_id not in self._former_members]
        )

    def is_authenticated(self, incoming: FromPeer) -> bool:
        """Whether a message arrived over a connection authenticated with its sender's node key."""
        return (
            self._joining_node_public_keys is None
            or self._public_keys.get(incoming.header.sender) == incoming.public_key
        )

    def admit_message(
        self, core: Core, incoming: FromPeer, now: int, admit_boot: Callable[[Core, FromPeer, int], bool]
    ) -> bool:
        """Whether a message is addressed to this node and comes from a known node. If so, record the contact.

        `admit_boot` decides on a boot that is not admitted yet.
        """
        identity = self._identity
        header = incoming.header
        message = incoming.message
        if (
            header.cluster_id != identity.cluster_id
            or header.receiver != identity.node_id
            or header.sender not in self.addresses
            or header.term > core.term + MAX_TERM_INCREASE
            or (self._joining_node_public_keys is not None and not self.is_authenticated(incoming))
            or (header.sender in self._former_members and not self._should_accept_former_member(core, incoming))
        ):
            self._counters["peer_messages_refused"] += 1
            return False

        if not (self.boots.is_admitted(header, self.addresses[header.sender]) or admit_boot(core, incoming, now)):
            return False

        self._last_message_at[header.sender] = now
        if type(message) not in _ONE_WAY_MESSAGES:
            self._last_two_way_contact_at[header.sender] = now
        return True

    def _should_accept_former_member(self, core: Core, incoming: FromPeer) -> bool:
        """Whether to accept a message from a former member.

        A removed leader keeps leading until its removal is committed. After that it may only transfer leadership.
        """
        sender = incoming.header.sender
        index, committed_configuration = core.membership.committed
        return (
            not index
            or committed_configuration.member(sender) is not None
            or (sender == core.leader_id and isinstance(incoming.message, peer.TimeoutNow))
        )

    def is_reachable(self, node_id: int, now: int) -> bool:
        """Whether messages have passed both ways within an election timeout. Only a leader hears from all members."""
        return self._has_recent_contact(node_id, self._last_two_way_contact_at, now)

    def is_silent(self, node_id: int, now: int) -> bool:
        """Whether the node has sent nothing at all within an election timeout."""
        return not self._has_recent_contact(node_id, self._last_message_at, now)

    def silent_addresses(self, now: int) -> set[str]:
        """The addresses of the silent members and joining nodes."""
        return {
            address
            for node_id, address in self.addresses.items()
            if node_id not in self._former_members and self.is_silent(node_id, now)
        }

    def silent_ms(self, node_id: int, now: int) -> int | None:
        """Return the time since the node's last message; None if it has sent none since this process started."""
        contact_at = self._last_message_at.get(node_id)
        return None if contact_at is None else now - contact_at

    def _has_recent_contact(self, node_id: int, contact_at: dict[int, int], now: int) -> bool:
        age_ms = now - contact_at.get(node_id, -NEVER)
        return node_id == self._identity.node_id or age_ms <= self._config.election_min_ms

    # ---------------------------------------------------------------- human-readable reports

    def describe_node(self, node_id: int) -> str:
        """Return a member's display name, with its address first."""
        address = self.addresses.get(node_id)
        return f"node {node_id}" if address is None else f"{address} (node {node_id})"

    def describe_silent_members(self, now: int, *, is_leader: bool = False) -> str:
        """Name the members that have been silent for an election timeout. Only a leader hears from learners."""
        voter_ids = {*self.configuration.voters, *self.configuration.outgoing}
        limit_ms = self._config.election_max_ms
        silent_member_names = [
            self.describe_node(member.node_id)
            for member in self.configuration.members
            if member.node_id != self._identity.node_id
            and (is_leader or member.node_id in voter_ids)
            and now - self._last_message_at.get(member.node_id, -limit_ms) >= limit_ms
        ]
        return " and ".join(silent_member_names)

    def describe_unheard_leader(self) -> str:
        """Explain that the members respond to this node's queries, but that their leader sends it nothing."""
        config = self._config
        reason = (
            f"the cluster's leader, {self.describe_node(self.remote_leader_id)}, has not reached this node. Check that "
            f"raft_advertise ({config.raft_address}) leads to this host, that raft_listen ({config.raft_listen}) "
            "accepts connections from other hosts, and that no firewall blocks that port"
        )
        if any(is_same_address(member.raft_addr, config.raft_address) for member in self.configuration.members):
            return reason
        return f"{reason}. If this node has yet to be added, run `danube-raft members add {config.raft_address}`"

    def _list_lost_members(self) -> list[Member]:
        return [
            member
            for member in self.configuration.members
            if self._node_id_by_address.get(normalize_address(member.raft_addr), member.node_id) != member.node_id
        ]

    def describe_data_loss(self) -> str:
        """A sentence that names the members at whose address an empty node responds; empty if there is none."""
        addresses = [member.raft_addr for member in self._list_lost_members()]
        if not addresses:
            return ""
        return f"The data of {' and '.join(addresses)} is lost: an empty node with another ID responds there"

    def has_lost_quorum(self) -> bool:
        """Whether the voters that still have their data are too few to elect a leader."""
        lost_ids = {member.node_id for member in self._list_lost_members()}
        voter_sets = filter(None, (self.configuration.voters, self.configuration.outgoing))
        return any(2 * len(lost_ids.intersection(voter_ids)) >= len(voter_ids) for voter_ids in voter_sets)

    def report(self, core: Core, now: int) -> ConsensusStatus:
        # Followers exchange no messages, so only a leader or a leaderless node can detect unresponsive members.
        is_following_leader = core.leader_id not in (0, self._identity.node_id)
        is_leader = core.leader_id == self._identity.node_id
        status: ConsensusStatus = {
            "missing": "" if is_following_leader else self.describe_silent_members(now, is_leader=is_leader),
            "lost": "" if is_following_leader else self.describe_data_loss(),
            "members": self.member_statuses(core, now),
        }
        if self.too_old_ids:
            status["too_old"] = " and ".join(map(self.describe_node, sorted(self.too_old_ids)))
        return status

    def member_statuses(self, core: Core, now: int) -> list[MemberStatus]:
        """One row per member, for `status` and `members`."""
        return [self._member_status(core, member, now) for member in core.configuration.members]

    def _member_status(self, core: Core, member: Member, now: int) -> MemberStatus:
        node_id = member.node_id
        is_self = node_id == self._identity.node_id
        match_index = core.log.durable_index if is_self else core.leadership.match_indexes.get(node_id)
        reporter = core if is_self else core.leadership.peers.get(node_id)
        # Followers exchange no messages.
        is_reachability_known = is_self or core.role == "leader" or node_id == core.leader_id
        return {
            "node_id": node_id,
            "raft_addr": member.raft_addr,
            "client_addr": member.client_addr,
            "kind": member.kind,
            "is_leader": node_id == core.leader_id,
            "reachable": self.is_reachable(node_id, now) if is_reachability_known else None,
            "match_index": match_index,
            "progress": core.leadership.progress_states.get(node_id),
            "low_space": None if reporter is None else reporter.low_space,
            "lag_entries": None if match_index is None else max(core.log.last_index - match_index, 0),
        }


FIRST_LOG_DELAY_MS = 5_000
LOG_INTERVAL_MS = 10_000
LOST_QUORUM_REMEDY = (
    "An election needs that data, so check that its volume is mounted. Otherwise restore a backup on all hosts, or "
    "recover from a surviving node (docs/operate/recover.md)"
)

log = logging.getLogger("danube_raft.consensus")


class LeaderlessLogger(Collaborator):
    """Logs the members that a leaderless node is waiting for.

    The first line follows after `FIRST_LOG_DELAY_MS` without a leader, the next ones every `LOG_INTERVAL_MS`.
    """

    def __init__(self, nodes: KnownNodes) -> None:
        self._next_warning_at = NEVER
        self._nodes = nodes

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return self._next_warning_at

    def run_housekeeping(self, core: Core, now: int) -> None:
        if core.leader_id or self._nodes.too_old_ids:
            self._next_warning_at = NEVER
            self._nodes.remote_leader_id = 0
        elif self._next_warning_at == NEVER:
            self._next_warning_at = now + FIRST_LOG_DELAY_MS
        elif now >= self._next_warning_at:
            self._next_warning_at = now + LOG_INTERVAL_MS
            log.info("no leader: %s", self._describe_cause(core, now))
            # The next line needs a new reply, because the leader may be lost in the meantime.
            self._nodes.remote_leader_id = 0

    def _describe_cause(self, core: Core, now: int) -> str:
        leader_id = self._nodes.remote_leader_id
        if leader_id and self._nodes.is_silent(leader_id, now):
            return self._nodes.describe_unheard_leader()

        if silent_members := self._nodes.describe_silent_members(now):
            reason = f"waiting for {silent_members} to respond"
        elif core.passive:
            reason = "this node cannot write its log"
        else:
            reason = "an election is in progress"
        remedy = LOST_QUORUM_REMEDY if self._nodes.has_lost_quorum() else ""
        return ". ".join(filter(None, (reason, self._nodes.describe_data_loss(), remedy)))

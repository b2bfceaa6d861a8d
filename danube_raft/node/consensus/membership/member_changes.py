"""The leader's membership decisions, which `raft/membership_change.py` executes. See also `member_requests.py`.

- A node joins automatically by sending Join until it is a member. The leader first lets it catch up outside the
  configuration, then makes a single change that adds it and removes the member it replaces. Several nodes may catch up
  concurrently; their changes are serialized.
- Invariant: a member is removed only by an operator's request, or by a node that has its Raft address or its data
  directory, or its client address under the conditions of `address_claims.py`.
- The replaced member must be silent. A node with its Raft address catches up only if that address leads to the node.
- A node that claims the ID of a running member runs on a copy (`id_claims.py`). The leader records that node as
  removed, so that no later leader admits it while the member restarts.
- With a cluster key, an admin must add each new node, because every former member still has that key. Only the node at
  a member's address may replace that member automatically. A reservation (`etcd_members.py`) counts as such an add,
  and so does a restore of the cluster's backup at a seed's address (`discovery.py`).
- A node whose version does not support the cluster's feature level never becomes a member. It exits at the first entry
  that it cannot apply.
- Requests are idempotent and are repeated until they complete, so a new leader needs no record of them.
- A change that would leave fewer than a majority of the voters healthy is rejected unless it is forced.
- A request that only has to wait for the end of a leader change fails with NoLeader, which every client retries.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from danube_raft.config import NEVER, are_member_addresses, is_address, is_same_address
from danube_raft.config.peer_urls import find_reservation
from danube_raft.errors import DanubeRaftError, MembersChanging, NoLeader, Rejected
from danube_raft.node import etcd_members
from danube_raft.node.client_addresses import find_by_client_address
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.membership import address_claims
from danube_raft.node.consensus.membership.address_claims import AddressClaims, find_owners
from danube_raft.node.consensus.membership.id_claims import COPY_OF, IdClaims
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.known_nodes import KnownNodes, was_removed
from danube_raft.node.consensus.peers.peer_boots import PeerBoots
from danube_raft.node.handler import FromPeer
from danube_raft.raft.core import Core
from danube_raft.raft.output import Rejection
from danube_raft.raft.transfer import TRANSFERRING
from danube_raft.wire import peer
from danube_raft.wire.entry import (
    LEARNER,
    MAX_MEMBER_HISTORY,
    VOTER,
    Member,
    MemberChangeRecord,
)

MAX_JOINING_NODES = 8
"""The maximum number of nodes that catch up concurrently. Each needs its own connections."""
JOIN_TIMEOUT_MS = 3_000
"""The leader stops replicating to a joining node that has sent no Join for this long."""
CATCH_UP_CHECK_INTERVAL_MS = 50
"""How often the leader checks whether a joining node has caught up."""
ADDRESS_CONFLICT_GRACE_MS = 4_000
"""The delay before reporting two nodes at one address, because a killed node seems alive for an election timeout."""

CHANGE_IN_PROGRESS_MESSAGE = "another membership change is in progress; try again when it has finished"
LEADER_NOT_READY_MESSAGE = (
    "the change was not started: the new leader is waiting for responses from members; retry shortly"
)
LEADER_LEAVING_MESSAGE = "the change was not started: the leader is transferring leadership; retry shortly"
REPLACED_BY = "replaced by node "
"""Starts the reason of a removal that has a successor. It is stored in the history and read back: never reword it."""
KNOWN_AS = "; it was known as "
"""Precedes the client address or etcd member ID that identified a removed member. It is read back: never reword it."""

log = logging.getLogger("danube_raft.members")


class JoiningNode:
    """A node that is catching up with the leader before it becomes a member."""

    def __init__(
        self, member: Member, join: peer.Join, replaced_node_ids: tuple[int, ...], target_index: int, now: int
    ) -> None:
        self.member = member
        self.join = join
        """The node's latest Join."""
        self.replaced_node_ids = replaced_node_ids
        self.last_join_at = now
        self._catch_up_round_started_at = now
        self._catch_up_target_index = target_index
        self.first_join_at = now
        self.blocked_reason = ""

    def is_caught_up(self, match_index: int, last_index: int, max_round_ms: int, now: int) -> bool:
        """Whether the node keeps up, meaning that its last catch-up round took at most an election timeout."""
        if match_index < self._catch_up_target_index:
            return False
        was_round_within_time_limit = now - self._catch_up_round_started_at <= max_round_ms
        self._catch_up_target_index = last_index
        self._catch_up_round_started_at = now
        return was_round_within_time_limit

    def is_successor_of(self, member: Member) -> bool:
        """Whether it has this member's data directory or Raft address."""
        return member.node_id in self.replaced_node_ids or is_same_address(member.raft_addr, self.member.raft_addr)


class MemberChanges(Collaborator):
    """Lets joining nodes catch up and changes the configuration. Only the leader acts on these requests."""

    def __init__(self, state: ConsensusState, nodes: KnownNodes, queries: AddressQueries, boots: PeerBoots) -> None:
        self.non_member_messages = {peer.Join: self._on_peer_join}
        self._state = state
        self._config = state.config
        self._has_cluster_key = state.boot.keys is not None
        self._nodes = nodes
        self._queries = queries
        self._boots = boots
        self._id_claims = IdClaims(nodes, state.config.election_min_ms)
        self.address_claims = AddressClaims(state, nodes, queries)
        self.invited_addresses: dict[int, str] = {}
        """The nodes that an admin has added since this process started: the Raft address by node ID."""
        self.invited_learner_ids: set[int] = set()
        """The nodes that an admin has added as learners. A node that was already joining asks to be a voter."""
        self.joining_nodes: dict[int, JoiningNode] = {}
        self._catch_up_check_at = NEVER

    # ---------------------------------------------------------------- joining nodes

    def _on_peer_join(self, incoming: FromPeer, join: peer.Join, now: int) -> bool:
        identity = self._state.identity
        header = incoming.header
        core = self._state.core
        is_for_this_node = (header.cluster_id, header.receiver) == (identity.cluster_id, identity.node_id)
        # Node ID 0 means "no node", so a vote for it would be indistinguishable from not having voted.
        if core is None or not is_for_this_node or not header.sender:
            return False
        is_member = core.configuration.member(header.sender) is not None
        if is_member and not self._nodes.is_authenticated(incoming):
            return False

        self._state.housekeeping_due_at = now
        join = join._replace(client_addr=join.client_addr or join.shared_client_addr)
        if not is_member:
            self.address_claims.examine(core.configuration.members, header.sender, join, now)
        if not is_member and not self._has_cluster_key:
            self._id_claims.on_join(core.configuration, header.sender, join, now)
        if not is_member or self._admit_member_join(core, incoming, join, now):
            self.on_join(core, header.sender, join, now)
        return True

    def _admit_member_join(self, core: Core, incoming: FromPeer, join: peer.Join, now: int) -> bool:
        """Follow a member that has moved. Returns whether the Join comes from that member, and not from a copy."""
        if not are_member_addresses(join.raft_addr, join.client_addr):
            return False
        if not self._boots.request_address(incoming.header, join.raft_addr, now):
            return False
        self._nodes.record_reported_address(core, incoming.header.sender, join.raft_addr)
        return self._boots.admit_boot(core, incoming, now)

    def on_join(self, core: Core, sender: int, join: peer.Join, now: int) -> None:
        """Process a Join from a node that is not yet a member, or from a member whose address has changed."""
        is_only_member = [member.node_id for member in core.configuration.members] == [sender]
        if not (is_only_member or are_member_addresses(join.raft_addr, join.client_addr)):
            return
        existing_member = core.configuration.member(sender)
        if core.role != "leader" or join.kind not in (VOTER, LEARNER) or not etcd_members.has_valid_attributes(join):
            return

        member = Member(sender, VOTER if join.kind == VOTER else LEARNER, join.raft_addr, join.client_addr, join.key)
        if existing_member is not None:
            self._update_member(core, existing_member, join, now)
            return

        if not is_address(self._config.raft_address):
            return  # the node could not connect to this leader
        if was_removed(sender, core.configuration):
            return  # a removed ID never rejoins; the node will learn of its removal
        if original := self._id_claims.find_original(sender):
            self._reject_copy(core, member, original, now)
            return
        if not self._has_consent(core, sender, join):
            return
        self._store_refutation(core, sender, now)

        replaced_node_ids = join.replaces
        if self._has_cluster_key:
            if not self._responds_at_own_address(member, now):
                return
            replaced_node_ids = ()  # a claim to an earlier ID cannot be authenticated without that ID's key

        node = self.joining_nodes.get(sender)
        if node is None and len(self.joining_nodes) >= MAX_JOINING_NODES:
            return  # the node will retry
        if node is None or node.member != member:
            log.info("%s (node %d) is joining and catching up", join.raft_addr, sender)
            node = JoiningNode(member, join, replaced_node_ids, core.log.last_index, now)
            self.joining_nodes[sender] = node
            self._connect_joining_nodes()

        # Repeat this on every Join, because the core forgets the node when its term ends, and may win the next term
        # before `before_output` has seen the change.
        core.set_joining(sender, now)
        node.last_join_at = now
        node.join = join
        self._catch_up_check_at = min(self._catch_up_check_at, now + CATCH_UP_CHECK_INTERVAL_MS)

    def _reject_copy(self, core: Core, copy: Member, original: Member, now: int) -> None:
        """Record the removal of a joining node, which makes it exit. The members stay the same."""
        reason = f"{COPY_OF}{original.raft_addr}"
        removal = MemberChangeRecord(0, "removed", copy.node_id, copy.raft_addr, reason)
        with suppress(MembersChanging, NoLeader):  # the node will retry
            self.start_change(core, core.configuration.members, [removal], force=True, now=now)

    def _has_consent(self, core: Core, node_id: int, join: peer.Join) -> bool:
        """Whether an admin has added the node, it has a member's address, or it needs no consent."""
        return (
            not (self._has_cluster_key or join.needs_reservation)
            or node_id in self.invited_addresses
            or any(is_same_address(join.raft_addr, member.raft_addr) for member in core.configuration.members)
            or find_reservation(core.configuration, join.raft_addr) is not None
        )

    def _responds_at_own_address(self, new_member: Member, now: int) -> bool:
        """Whether a node that has authenticated with only the cluster key is the node at the address that it claims.

        The leader queries only for nodes that have consent, because any holder of the cluster key could otherwise keep
        it busy with made-up addresses.
        """
        query_result = self._queries.poll(new_member.raft_addr, now)
        responder = None if query_result is None else query_result.info
        return responder is not None and (responder.node_id, responder.key) == (new_member.node_id, new_member.key)

    def before_output(self, core: Core, now: int) -> None:
        """Admit the joining nodes that have caught up."""
        if now < self._catch_up_check_at:
            return
        self._catch_up_check_at = now + CATCH_UP_CHECK_INTERVAL_MS
        required_level = self._state.feature_level

        for node_id, node in list(self.joining_nodes.items()):
            is_member = core.membership.has_member(node_id)
            is_cancelled = now - node.last_join_at > JOIN_TIMEOUT_MS or not self._has_consent(core, node_id, node.join)
            is_copy = self._id_claims.find_original(node_id) is not None
            if core.role != "leader" or is_member or is_cancelled or is_copy:
                del self.joining_nodes[node_id]
                if not is_member:
                    core.set_joining(node_id, now, is_joining=False)
                continue

            self.address_claims.examine(core.configuration.members, node_id, node.join, now)
            self._store_refutation(core, node_id, now)
            if replaced_member := self._find_live_replaced_member(core, node, now):
                if now - node.first_join_at > ADDRESS_CONFLICT_GRACE_MS:
                    self._record_blocked_reason(
                        node,
                        f"node {replaced_member.node_id} still responds at {replaced_member.raft_addr}: "
                        "two nodes share an address or run on copies of one data directory; stop one of them, "
                        "or correct raft_advertise",
                    )
            elif node.join.feature_level < required_level:
                self._record_blocked_reason(
                    node,
                    f"its version supports feature level {node.join.feature_level}, "
                    f"but the cluster is at level {required_level}: install the version that the other nodes run",
                )
            else:
                match_index = core.leadership.match_indexes.get(node_id, 0)
                if node.is_caught_up(match_index, core.log.last_index, self._config.election_min_ms, now):
                    self._add_to_configuration(core, node, now)

        self._connect_joining_nodes()
        if not self.joining_nodes:
            self._catch_up_check_at = NEVER

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return self._catch_up_check_at

    def _connect_joining_nodes(self) -> None:
        self._nodes.connect_joining_nodes({node_id: node.member for node_id, node in self.joining_nodes.items()})

    def _store_refutation(self, core: Core, node_id: int, now: int) -> None:
        """Store that a member with the node's client address has responded, so that no later leader replaces it.

        The node must then catch up with that entry, so a pod that has exited is not added after its successor.
        """
        is_stored = address_claims.has_stored_refutation(core.configuration, node_id)
        if self.address_claims.is_refuted(node_id) and not is_stored:
            refutation = address_claims.build_refutation(node_id)
            with suppress(MembersChanging, NoLeader):  # the next check will retry
                self.start_change(core, core.configuration.members, [refutation], force=True, now=now)

    def _list_replaced_members(self, core: Core, node: JoiningNode) -> list[Member]:
        """Return the node's earlier IDs and the member with its Raft address, then the owner of its client address."""
        replaced_members = [member for member in core.configuration.members if node.is_successor_of(member)]
        if owner := self._find_replaced_owner(core, node):
            replaced_members.append(owner)
        return replaced_members

    def _find_replaced_owner(self, core: Core, node: JoiningNode) -> Member | None:
        """Return the member that the node replaces only because of its client address."""
        owners = find_owners(core.configuration.members, node.member.client_addr)
        if len(owners) == 1 and not node.is_successor_of(owners[0]) and self._may_replace_owner(core, node):
            return owners[0]
        return None

    def _may_replace_owner(self, core: Core, node: JoiningNode) -> bool:
        if self._has_cluster_key:
            return False  # no node joins on its own
        if find_reservation(core.configuration, node.member.raft_addr):
            return False  # it must take the member ID that `etcdctl member add` has returned
        return not self.is_claim_refuted(core, node.member.node_id)

    def is_claim_refuted(self, core: Core, node_id: int) -> bool:
        """Whether this or an earlier leader has found that the node must keep the owner of its client address."""
        is_stored = address_claims.has_stored_refutation(core.configuration, node_id)
        return is_stored or self.address_claims.is_refuted(node_id)

    def _find_live_replaced_member(self, core: Core, node: JoiningNode, now: int) -> Member | None:
        """Return a member that the joining node would replace but that still responds."""
        replaced_members = self._list_replaced_members(core, node)
        return next((member for member in replaced_members if not self._nodes.is_silent(member.node_id, now)), None)

    def _add_to_configuration(self, core: Core, node: JoiningNode, now: int) -> None:
        """Add a caught-up node to the configuration, in place of any members that it replaces."""
        has_had_time_to_query = node.last_join_at - node.first_join_at >= self._config.election_min_ms
        owner = self._find_replaced_owner(core, node)
        if owner and not has_had_time_to_query:
            return  # the owner may still respond to the node, if not to this leader

        new_member = node.member
        replaced_members = self._list_replaced_members(core, node)
        if replaced_members:
            if core.leadership.is_awaiting_first_acks(now):
                return  # followers send each other nothing, so every member may seem silent to a new leader
            new_member = new_member._replace(kind=replaced_members[0].kind)
        elif reservation := find_reservation(core.configuration, new_member.raft_addr):
            new_member = new_member._replace(kind=LEARNER if reservation.joins_as_learner else VOTER)
        elif new_member.node_id in self.invited_learner_ids:
            new_member = new_member._replace(kind=LEARNER)

        rows = etcd_members.rows_after_join(core.configuration, new_member.node_id, node.join, replaced_members)
        members = tuple([member for member in core.configuration.members if member not in replaced_members])

        reason = f"in place of node {replaced_members[0].node_id}" if replaced_members else "it joined"
        removal_reason = f"{REPLACED_BY}{new_member.node_id}"
        change_records = [
            build_removal(member, removal_reason, alias=member.client_addr if member == owner else "")
            for member in replaced_members
        ]
        change_records.append(MemberChangeRecord(0, "added", new_member.node_id, new_member.raft_addr, reason))

        try:
            self.start_change(core, (*members, new_member), change_records, force=False, now=now, rows=rows)
        except (MembersChanging, NoLeader):
            return
        except Rejected as error:
            self._record_blocked_reason(node, error.message)
        else:
            if not replaced_members:
                self._warn_of_silent_predecessor(new_member, members, now)

    def _warn_of_silent_predecessor(self, new_member: Member, members: tuple[Member, ...], now: int) -> None:
        """A silent member with the new member's client address may be a host that the operator means to replace."""
        for member in find_by_client_address(members, new_member.client_addr):
            if self._nodes.is_silent(member.node_id, now):
                log.warning(
                    "%s has the client address of %s, which does not respond and remains a member. "
                    "If that host is gone, run: danube-raft members remove %d",
                    new_member.raft_addr, member.raft_addr, member.node_id,
                )  # fmt: skip

    def _record_blocked_reason(self, node: JoiningNode, reason: str) -> None:
        if reason != node.blocked_reason:
            node.blocked_reason = reason
            log.warning("%s (node %d) cannot join: %s", node.member.raft_addr, node.member.node_id, reason)

    def _update_member(self, core: Core, old_member: Member, join: peer.Join, now: int) -> None:
        """Store the addresses, the name and the URLs that a member has reported."""
        configuration = core.configuration
        new_member = old_member._replace(raft_addr=join.raft_addr, client_addr=join.client_addr)
        rows = etcd_members.rows_after_publication(configuration, old_member, join)
        if (new_member, rows) == (old_member, configuration.etcd_members) or core.membership.is_changing:
            return

        members = tuple([new_member if member == old_member else member for member in configuration.members])
        move = MemberChangeRecord(
            0, "moved", new_member.node_id, new_member.raft_addr, f"it was {old_member.raft_addr}"
        )
        change_records = [] if new_member == old_member else [move]
        with suppress(MembersChanging, NoLeader):  # the node will retry
            self.start_change(core, members, change_records, force=True, now=now, rows=rows)

    # ---------------------------------------------------------------- the change itself

    def start_change(
        self,
        core: Core,
        members: tuple[Member, ...],
        change_records: list[MemberChangeRecord],
        *,
        force: bool,
        now: int,
        rows: etcd_members.Rows | None = None,
    ) -> None:
        """Start a membership change. Raises MembersChanging, NoLeader, or Rejected with the reason.

        `rows` replaces the table of etcd's members. In either case, the rows of former members are dropped.
        """
        if not force:
            self.check_quorum_reachable(core, members, now)

        wall_ms = self._state.wall_clock_ms()
        change_records = [change._replace(wall_ms=wall_ms) for change in change_records]
        records = [*core.configuration.history, *change_records]
        if change_records:
            # Without a new record, a truncated history could become short enough to pass for complete.
            records = address_claims.prune_refutations(records, members)
        membership_history = tuple(records[-MAX_MEMBER_HISTORY:])
        if rows is None:
            rows = core.configuration.etcd_members
        # A reservation has the node ID 0.
        node_ids = {0, *[member.node_id for member in members]}
        kept_rows = tuple(row for row in rows if row.node_id in node_ids)
        target = core.configuration._replace(
            members=members, outgoing=(), history=membership_history, etcd_members=kept_rows
        )

        rejection = core.change_membership(target, wall_ms, now)
        if rejection is not None:
            raise _rejection_error(rejection)

        for change in address_claims.list_membership_changes(change_records):
            log.info(
                "membership change: %s (node %d) %s (%s)",
                change.raft_addr, change.node_id, change.action, change.reason,
                extra={"fields": change._asdict()},
            )  # fmt: skip

    def _has_stalled_disk(self, core: Core, node_id: int, now: int) -> bool:
        """Whether entries wait for a disk of `node_id` that has stalled, unlike this leader's."""
        progress = core.leadership.peers.get(node_id)
        return (
            progress is not None
            and progress.match_index < core.log.last_index
            and core.disk.is_peer_stalled(progress.disk_latency_ms, now)
        )

    def check_quorum_reachable(self, core: Core, members: tuple[Member, ...], now: int) -> None:
        """Reject a change after which the reachable voters would not form a quorum."""
        voters = [member for member in members if member.kind == VOTER]
        if not voters:
            raise _rejection_error(Rejection("no-voters", 0))

        reachable_voters = [member for member in voters if self._is_healthy(core, member.node_id, now)]
        quorum = len(voters) // 2 + 1
        if len(reachable_voters) < quorum:
            if core.leadership.is_awaiting_first_acks(now):
                raise NoLeader(LEADER_NOT_READY_MESSAGE)
            unreachable_names = [
                self._nodes.describe_node(voter.node_id) for voter in voters if voter not in reachable_voters
            ]
            verb, pronoun = ("is not", "it") if len(unreachable_names) == 1 else ("are not", "them")
            raise Rejected(
                f"after this change, {quorum} of {len(voters)} voters must be reachable, "
                f"but {' and '.join(unreachable_names)} {verb}. Start {pronoun}, or remove {pronoun} first. "
                "With --force the cluster may lose quorum permanently"
            )

        stalled_ids = [voter.node_id for voter in reachable_voters if self._has_stalled_disk(core, voter.node_id, now)]
        if len(reachable_voters) - len(stalled_ids) < quorum:
            raise Rejected(
                f"after this change, writes would wait for the stalled disk of "
                f"{' and '.join(map(self._nodes.describe_node, stalled_ids))}. Repair the disk, or remove that member "
                "first. With --force the cluster may lose quorum permanently"
            )

    def _is_healthy(self, core: Core, node_id: int, now: int) -> bool:
        if node_id in self.joining_nodes:
            return True
        # A failover can take less than an election timeout, so the crashed leader may still count as reachable.
        if core.leadership.is_awaiting_first_acks(now) and core.leadership.match_indexes.get(node_id) == 0:
            return False
        return self._nodes.is_reachable(node_id, now)


def build_removal(member: Member, reason: str, alias: str) -> MemberChangeRecord:
    """Return the record of a removal. A repeated request finds it by the node ID, the Raft address or `alias`."""
    suffix = f"{KNOWN_AS}{alias}" if alias else ""
    return MemberChangeRecord(0, "removed", member.node_id, member.raft_addr, reason + suffix)


def _rejection_error(rejection: Rejection) -> DanubeRaftError:
    if rejection.reason == "no-voters":
        return Rejected("the last voter cannot be removed or demoted: add another voter or promote a learner first")
    if rejection.reason == "changing":
        return MembersChanging(CHANGE_IN_PROGRESS_MESSAGE)
    if rejection.reason == "not-ready":
        return NoLeader(LEADER_NOT_READY_MESSAGE)
    if rejection.reason == TRANSFERRING:
        return NoLeader(LEADER_LEAVING_MESSAGE)
    return NoLeader("this node is no longer the leader; try again")

"""Operator requests about membership: list, add, remove, promote or demote members, or transfer leadership.

Any node can list the members; only the leader changes them (`member_changes.py`). `members add` queries an address and
invites the node there, which then joins like any other node. The operator's client repeats its request until the reply
reports completion.

A request that is rejected has had no effect. Neither has an `add` whose reply has no node ID.

A request changes only the members that it names, by node ID or Raft address, or else by an *alias*: a client address,
or a member ID as `etcdctl` prints it. The history records the alias of a removal, so that a repeated request finds it.

A replacement adds the new member and then removes the old member. The membership history distinguishes a repeated
replacement from a request that names the wrong node.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from danube_raft.config import is_address, is_same_address, normalize_address, normalize_addresses
from danube_raft.config.peer_urls import find_reservation, rows_with_several_urls
from danube_raft.errors import (
    DanubeRaftError,
    InvalidArgument,
    MemberExists,
    MemberNotFound,
    MembersChanging,
    NoLeader,
    Rejected,
)
from danube_raft.node.boot import pack_bootstrap_configuration
from danube_raft.node.client_addresses import find_by_client_address
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.membership.address_claims import (
    find_other_owners,
    find_owners,
    list_membership_changes,
)
from danube_raft.node.consensus.membership.etcd_member_requests import (
    WAITING_FOR_CATCH_UP_MESSAGE,
    WAITING_FOR_COMMIT_MESSAGE,
    EtcdMemberRequests,
    build_progress,
    check_leader_is_connectable,
)
from danube_raft.node.consensus.membership.id_claims import is_copy_rejection
from danube_raft.node.consensus.membership.member_changes import (
    KNOWN_AS,
    LEADER_LEAVING_MESSAGE,
    LEADER_NOT_READY_MESSAGE,
    REPLACED_BY,
    MemberChanges,
    build_removal,
)
from danube_raft.node.consensus.peers.address_queries import AddressQueries, QueryResult
from danube_raft.node.consensus.peers.known_nodes import KnownNodes, was_removed
from danube_raft.node.consensus.snapshots.snapshot_coordinator import SnapshotCoordinator
from danube_raft.node.etcd_members import member_row
from danube_raft.raft.core import Core
from danube_raft.raft.transfer import TRANSFERRING
from danube_raft.wire import local, peer
from danube_raft.wire.cluster_operations import (
    ChangeEtcdMembersOp,
    ChangeMembersOp,
    MemberHistoryOp,
    MembersOp,
    MembersResult,
)
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import Operation
from danube_raft.wire.entry import (
    LEARNER,
    LEAVING,
    VOTER,
    Configuration,
    Member,
    MemberChangeRecord,
    MemberKind,
)
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.status import MemberChangeProgress

WAITING_FOR_JOIN_MESSAGE = "waiting for it to join"
WAITING_FOR_RESPONSE_MESSAGE = (
    "waiting for it to respond; it must be running with this Raft address, "
    "and with this cluster's addresses as seed nodes, and the leader must be able to reach its raft_listen address"
)
NOT_A_MEMBER_MESSAGE = "{node} is not a member; `danube-raft members` lists the members"


@dataclass
class MemberRequests(Collaborator):
    """Serves membership requests. Requests for a change succeed only on the leader."""

    _state: ConsensusState
    _nodes: KnownNodes
    _queries: AddressQueries
    _member_changes: MemberChanges
    _snapshot_coordinator: SnapshotCoordinator
    _on_leader_transfer: Callable[[str, int], None]
    """Called with the reason for a transfer."""

    def __post_init__(self) -> None:
        self.local_messages = {local.TransferLeadership: self._on_shutdown_transfer}
        self._etcd_member_requests = EtcdMemberRequests(self._state, self._nodes, self._queries, self._member_changes)

    def _on_shutdown_transfer(self, message: local.TransferLeadership, now: int) -> None:  # noqa: ARG002
        core = self._state.core
        has_transfer_started = core is not None and core.transfer_leadership(0, now) is None
        if has_transfer_started:
            self._on_leader_transfer("because it is shutting down", now)
        self._state.kv_outbox.append(local.TransferLeadershipReply(has_transfer_started))

    def serve(self, core: Core, request: WireArray, now: int) -> tuple[int, Any]:
        """Serve a request from any node. Returns (0, result), or an error's code and message."""
        self._state.housekeeping_due_at = now
        previous_transfer_target = core.leadership.transfer_target
        response = self._build_response(core, request, now)
        if core.leadership.transfer_target != previous_transfer_target:
            self._on_leader_transfer("at an operator's request", now)
        return response

    def _build_response(self, core: Core, request: WireArray, now: int) -> tuple[int, Any]:
        try:
            op = _parse_request(request)
            if isinstance(op, ChangeMembersOp | ChangeEtcdMembersOp):
                return 0, self._serve_membership_change(core, op, now)
            if isinstance(op, MembersOp):
                members = self._nodes.member_statuses(core, now)
                return 0, op.result_to_wire(MembersResult(members, is_leader_view=core.role == "leader"))
        except DanubeRaftError as error:
            return error.code, error.message
        assert isinstance(op, MemberHistoryOp)
        return 0, list_membership_changes(core.membership.committed.configuration.history)

    def _serve_membership_change(
        self, core: Core, op: ChangeMembersOp | ChangeEtcdMembersOp, now: int
    ) -> MemberChangeProgress:
        if core.role != "leader":
            if isinstance(op, ChangeMembersOp) and (progress := self._report_own_removal(core, op)):
                return progress
            raise NoLeader("no leader is known; try again shortly")
        if isinstance(op, ChangeEtcdMembersOp):
            outcome = self._etcd_member_requests.serve(core, op, now)
            if not isinstance(outcome, ChangeMembersOp):
                return outcome
            op = outcome
        if op.action == "add":
            return self._add_member(core, op, now)
        if op.action == "transfer":
            return self._transfer_leadership(core, op.node, now)
        return self._change_member(core, op.action, op.node, force=op.force, now=now)

    def _report_own_removal(self, core: Core, op: ChangeMembersOp) -> MemberChangeProgress | None:
        """Return the progress of a request that has removed this node, whose client may know no other node."""
        # A removed node may never receive the entry, and then learns of its removal from another node.
        _, configuration = max(core.membership.committed, self._nodes.remote_configuration)
        node_id = self._state.identity.node_id
        removal = _find_removal(configuration, op.node if op.action == "remove" else op.replace)
        if removal is None or removal.node_id != node_id or configuration.member(node_id):
            return None

        member = next((member for member in configuration.members if _has_id_or_raft_address(member, op.node)), None)
        if op.action == "remove":
            return None if member else build_progress(node_id, removal.raft_addr, "")
        if member is None or (member.kind == LEARNER) != op.learner:
            return None
        return build_progress(member.node_id, member.raft_addr, "") | {"kind": member.kind}

    def _find_member(self, core: Core, node: str, successor: Member | None = None) -> Member | None:
        """Return the member with this node ID, Raft address or alias. Raises InvalidArgument if ambiguous.

        `successor` is the member that replaces `node`, whose client address it may have taken over.
        """
        members = [member for member in core.configuration.members if member.kind != LEAVING]
        if named_member := next((member for member in members if _has_id_or_raft_address(member, node)), None):
            return named_member

        if _find_removal_by_id_or_raft_address(core.configuration, node):
            return None  # a repeated removal must not go on to a member that has this name as an alias

        candidates = [member for member in members if member != successor and _has_alias(core, member, node)]
        if len(candidates) > 1:
            names = ", ".join(f"{member.raft_addr} (node {member.node_id})" for member in candidates)
            raise InvalidArgument(
                f"{node} is the client address of several members: {names}. Specify a Raft address or a node ID"
            )
        return next(iter(candidates), None)

    def _change_member(
        self, core: Core, action: str, node: str, *, force: bool, now: int, successor: Member | None = None
    ) -> MemberChangeProgress:
        """Remove, promote or demote a member. `successor` is the member that replaces a removed member."""
        reason = f"{REPLACED_BY}{successor.node_id}" if successor else "by an operator"
        wait_reason = WAITING_FOR_COMMIT_MESSAGE if core.membership.is_changing else ""
        member = self._find_member(core, node, successor)
        if member is None:
            if action == "remove" and (reservation := find_reservation(core.configuration, node)):
                return self._etcd_member_requests.remove_reservation(core, reservation, now)
            removal_record = _find_removal(core.configuration, node)
            if action == "remove" and removal_record is not None:
                return build_progress(removal_record.node_id, removal_record.raft_addr, wait_reason)
            raise MemberNotFound(NOT_A_MEMBER_MESSAGE.format(node=node))

        kind_by_action: dict[str, MemberKind] = {"promote": VOTER, "demote": LEARNER}
        target_member_kind = kind_by_action.get(action)
        if member.kind == target_member_kind:
            return build_progress(member.node_id, member.raft_addr, wait_reason)
        lag_entries = core.log.last_index - core.leadership.match_indexes.get(member.node_id, core.log.last_index)
        if action == "promote" and lag_entries > self._state.config.snapshot_tail_entries:
            return build_progress(member.node_id, member.raft_addr, WAITING_FOR_CATCH_UP_MESSAGE, lag_entries)

        new_members = [other_member for other_member in core.configuration.members if other_member != member]
        if target_member_kind is not None:
            new_members.append(member._replace(kind=target_member_kind))
            change = MemberChangeRecord(0, f"{action}d", member.node_id, member.raft_addr, reason)
        else:
            change = build_removal(member, reason, alias="" if _has_id_or_raft_address(member, node) else node)
        self._member_changes.start_change(core, tuple(new_members), [change], force=force, now=now)
        return build_progress(member.node_id, member.raft_addr, WAITING_FOR_COMMIT_MESSAGE)

    def _transfer_leadership(self, core: Core, node: str, now: int) -> MemberChangeProgress:
        """Transfer leadership. If `node` is empty, the leader chooses; the reply names the target for retries."""
        member = self._find_member(core, node)
        if node and member is None:
            raise MemberNotFound(NOT_A_MEMBER_MESSAGE.format(node=node))
        if member and member.node_id == self._state.identity.node_id:
            return build_progress(member.node_id, member.raft_addr, "")

        requested_id = member.node_id if member else 0
        rejection = core.transfer_leadership(requested_id, now, peer.OPERATOR_REQUEST)
        if rejection is not None and rejection.reason == TRANSFERRING:
            if self._state.identity.node_id not in core.configuration.voters:
                raise NoLeader(LEADER_LEAVING_MESSAGE)  # its removal or demotion has started that transfer
            target_name = self._nodes.describe_node(rejection.hint)
            raise MembersChanging(
                f"a leadership transfer to {target_name} is in progress; try again when it has finished"
            )
        if rejection is not None:
            if core.leadership.is_awaiting_first_acks(now):
                raise NoLeader(LEADER_NOT_READY_MESSAGE)
            message_prefix = f"{node} cannot" if node else "no other member can"
            raise Rejected(
                f"{message_prefix} become leader now: the target must be a voter that is reachable and nearly caught up"
            )

        target_id = core.leadership.transfer_target
        return build_progress(target_id, self._nodes.addresses.get(target_id, ""), "waiting for it to become leader")

    # ---------------------------------------------------------------- adding a node

    def _add_member(self, core: Core, op: ChangeMembersOp, now: int) -> MemberChangeProgress:
        """Take the next step of an add request, and report its progress."""
        member = self._find_member(core, op.node)
        if op.replace:
            self._check_replacement(core, member, op.replace)
        if op.learner:
            self._check_learner(core, member, op, now)
        if member is not None:
            return self._finish_adding_member(core, member, op, now)
        return self._invite_node(core, op, now)

    def _check_learner(self, core: Core, member: Member | None, op: ChangeMembersOp, now: int) -> None:
        """Reject a request for a learner that would end with a voter, or that could not remove the replaced member."""
        if member is not None and member.kind == VOTER:
            raise Rejected(
                f"cannot add {op.node} as a learner, because it is a voter. "
                f"To make it a learner, run `danube-raft members demote {member.raft_addr}`"
            )
        reservation = find_reservation(core.configuration, op.node)
        if reservation and not reservation.joins_as_learner:
            raise Rejected(
                f"cannot add {op.node} as a learner, because `etcdctl member add` has reserved it for a voter. "
                f"To cancel the reservation, run `danube-raft members remove {op.node}`"
            )
        old_member = self._find_member(core, op.replace, member)
        if member is None and old_member is not None and not op.force:
            remaining_members = tuple(other for other in core.configuration.members if other != old_member)
            self._member_changes.check_quorum_reachable(core, remaining_members, now)

    def _invite_node(self, core: Core, op: ChangeMembersOp, now: int) -> MemberChangeProgress:
        """Invite the node at the requested address, and report its progress."""
        address = op.node
        joining_nodes = self._member_changes.joining_nodes.values()
        node = next((each for each in joining_nodes if _has_id_or_raft_address(each.member, address)), None)
        if node is not None:
            self._apply_options(core, node.member, op, now)
            node_id = node.member.node_id
            lag_entries = core.log.last_index - core.leadership.match_indexes.get(node_id, 0)
            wait_reason = node.blocked_reason or "catching up"
            response = build_progress(node_id, node.member.raft_addr, wait_reason, lag_entries)
            return response | {"bytes": self._snapshot_coordinator.bytes_left_to_send(node_id)}

        if not is_address(address):
            raise InvalidArgument(
                f"{address!r} is not a valid address: use HOST:PORT, as in the new node's raft_advertise"
            )
        check_leader_is_connectable(self._state.config)

        addresses = dict.fromkeys([address, *[candidate.raft_addr for candidate in core.configuration.members]])
        addresses.pop(self._state.config.raft_address, None)
        results = {each: result for each in addresses if (result := self._queries.poll_recent(each, now))}
        if address not in results:
            return self._handle_unresponsive_address(core, address)
        new_node_info = self._validate_new_node(address, results.pop(address))
        self._check_seeds(new_node_info, results)

        kind: MemberKind = LEARNER if op.learner else VOTER
        new_member = Member(new_node_info.node_id, kind, new_node_info.raft_addr, new_node_info.client_addr)
        has_cluster = new_node_info.cluster_id == self._state.identity.cluster_id
        joins_on_its_own = has_cluster and self._state.boot.keys is None
        is_plain_add = not (op.learner or op.replace or joins_on_its_own)
        if is_plain_add and (owner := self._await_owner(core, new_member, now)):
            return build_progress(0, address, f"waiting for {owner.raft_addr}, which has the same client address")

        self._member_changes.invited_addresses[new_member.node_id] = address
        self._apply_options(core, new_member, op, now)
        if not has_cluster:
            configuration = pack_bootstrap_configuration(
                core.configuration.members,
                rows_with_several_urls(core.configuration),
                origin=core.configuration.keep_only_origin(),
            )
            invitation = peer.Invite(self._state.identity.cluster_id, configuration, kind)
            self._queries.send(address, new_node_info.node_id, invitation)
        return build_progress(new_member.node_id, address, WAITING_FOR_JOIN_MESSAGE)

    def _await_owner(self, core: Core, node: Member, now: int) -> Member | None:
        """Return the only member with the node's client address until it responds. Raises Rejected if it does not.

        The node may be meant to succeed that member, which would otherwise remain as a voter that never returns.
        """
        owners = find_owners(core.configuration.members, node.client_addr)
        if len(owners) != 1:
            return None
        claims = self._member_changes.address_claims
        claims.examine(owners, node.node_id, peer.Join(node.kind, node.raft_addr, node.client_addr, ()), now)
        if self._member_changes.is_claim_refuted(core, node.node_id):
            return None

        (owner,) = owners
        if claims.has_owner_timed_out(node.node_id, owner, now):
            raise Rejected(
                f"cannot add {node.raft_addr}: its client address {node.client_addr} duplicates that of the member "
                f"{owner.raft_addr} (node {owner.node_id}), which does not respond. To replace that member, pass "
                f"`--replace {owner.raft_addr}`. Otherwise correct the new node's client_advertise, or start the member"
            )
        return owner

    def _apply_options(self, core: Core, node: Member, op: ChangeMembersOp, now: int) -> None:
        """Make `learner` and `replace` decide the kind of a joining node, and which member it replaces."""
        if op.learner:
            self._member_changes.invited_learner_ids.add(node.node_id)

        # The successor of an owner inherits its kind, so a learner does not succeed even the named member that way.
        named_member = None if op.learner else self._find_member(core, op.replace)
        owners = find_other_owners(core.configuration.members, node)
        if (op.learner or op.replace) and any(owner != named_member for owner in owners):
            self._member_changes.address_claims.refute(node.node_id, now)

    def _handle_unresponsive_address(self, core: Core, address: str) -> MemberChangeProgress:
        """The reply for a silent address. An invited node is silent while it starts its processes, and then joins."""
        for node_id, invited_address in reversed(self._member_changes.invited_addresses.items()):
            if is_same_address(invited_address, address) and not was_removed(node_id, core.configuration):
                return build_progress(node_id, address, WAITING_FOR_JOIN_MESSAGE)
        return build_progress(0, address, WAITING_FOR_RESPONSE_MESSAGE)

    def _check_replacement(self, core: Core, new_member: Member | None, member_to_replace: str) -> None:
        """Reject a replacement that would only add or only remove a member, unless its other half is complete."""
        old_member = self._find_member(core, member_to_replace, new_member)
        if old_member is None:
            removal = _find_removal(core.configuration, member_to_replace)
            if new_member and _has_alias(core, new_member, member_to_replace) and removal is None:
                raise InvalidArgument(
                    f"{member_to_replace} names {new_member.raft_addr} itself. To replace the node at that address, "
                    f"use `--replace {new_member.raft_addr}`"
                )
            if removal is None:
                raise MemberNotFound(NOT_A_MEMBER_MESSAGE.format(node=member_to_replace))
            if new_member is None and removal.reason.startswith(REPLACED_BY):
                # Clients take MemberNotFound to mean that nothing has changed, but the new node may be joining by now.
                raise Rejected(f"{member_to_replace} is not a member: it was already {removal.reason}")
        elif new_member and new_member != old_member and not _may_be_successor(core, new_member, old_member):
            raise MemberExists(
                f"{new_member.raft_addr} cannot replace {member_to_replace} because it is not a newer member: check "
                "the address of the new node. To only remove a member, use `danube-raft members remove`"
            )

    def _await_replacement_in_place(
        self, core: Core, member: Member, member_to_replace: str, now: int
    ) -> MemberChangeProgress | None:
        """Wait until a new node at the member's address has replaced it, which is automatic. Returns None if it has."""
        if member.node_id != self._state.identity.node_id:
            result = self._queries.poll_recent(member.raft_addr, now)
            if result is None or result.info is None:
                return build_progress(0, member.raft_addr, WAITING_FOR_RESPONSE_MESSAGE)
            if result.info.node_id != member.node_id:
                name = member.raft_addr
                op = ChangeMembersOp(action="add", node=name, learner=member.kind == LEARNER, replace=name)
                return self._invite_node(core, op, now)
        if not self._nodes.is_reachable(member.node_id, now):  # it has stopped since its reply
            return build_progress(0, member.raft_addr, WAITING_FOR_RESPONSE_MESSAGE)
        if _find_removal(core.configuration, member_to_replace) is None:
            raise InvalidArgument(
                f"{member.raft_addr} (node {member.node_id}) is running and cannot replace itself. A node that starts "
                "at that address with an empty disk replaces the member automatically"
            )
        return None

    def _finish_adding_member(self, core: Core, member: Member, op: ChangeMembersOp, now: int) -> MemberChangeProgress:
        """Complete an add request for an existing member: promote it, then remove the member that it replaces."""
        if is_same_address(op.node, member.client_addr) and member.client_addr != member.raft_addr:
            raise InvalidArgument(
                f"{op.node} is the client address of {member.raft_addr} (node {member.node_id}), "
                "which is already a member"
            )
        if core.membership.is_changing:
            return build_progress(member.node_id, member.raft_addr, WAITING_FOR_COMMIT_MESSAGE)

        old_member = self._find_member(core, op.replace, member)
        if old_member == member:
            if progress := self._await_replacement_in_place(core, member, op.replace, now):
                return progress
            old_member = None
        if old_member is not None and not (op.force or self._nodes.is_reachable(member.node_id, now)):
            return build_progress(member.node_id, member.raft_addr, WAITING_FOR_RESPONSE_MESSAGE)

        if member.kind == LEARNER and not op.learner:
            return self._change_member(core, "promote", op.node, force=op.force, now=now)
        if old_member is not None:
            return self._change_member(core, "remove", op.replace, force=op.force, now=now, successor=member)
        return build_progress(member.node_id, member.raft_addr, "") | {"kind": member.kind}

    def _validate_new_node(self, address: str, result: QueryResult) -> peer.NodeInfo:
        """The node at `address`, if it can be added."""
        info = result.info
        if info is None:
            raise InvalidArgument(
                f"the listener at {address} is not a Raft port; if it is a node's client port, use that node's "
                "raft_advertise address instead"
            )
        if info.cluster_id not in (0, self._state.identity.cluster_id):
            raise MemberExists(
                f"{address} (node {info.node_id}) belongs to another cluster ({info.cluster_id}): "
                "move its data directory away, restart it with this cluster's addresses in seed_nodes, then add it"
            )
        if not is_same_address(info.raft_addr, address):
            raise InvalidArgument(
                f"cannot add the node at {address}, because it advertises {info.raft_addr}. If that is its own "
                "address, add it under that address. Otherwise set raft_advertise to its own address, and restart it"
            )
        return info

    def _check_seeds(self, new_node: peer.NodeInfo, member_query_results: dict[str, QueryResult]) -> None:
        """Raise Rejected if a node has no seed but itself: with an empty disk it would bootstrap its own cluster."""
        config = self._state.config
        seeds = {config.raft_address: config.seed_nodes, new_node.raft_addr: new_node.seed_nodes}
        seeds |= {address: result.info.seed_nodes for address, result in member_query_results.items() if result.info}
        if config.access_policy.trusts_stored_peer_urls:
            # Its seeds are the stored members, which do not show what it would do with an empty disk.
            seeds.pop(config.raft_address)
        for address, seed_addresses in seeds.items():
            if all(is_same_address(seed, address) for seed in seed_addresses):
                raise Rejected(
                    f"{address} was started without seed nodes: if it lost its disk, "
                    "it would bootstrap a separate cluster. Restart it with --seed-nodes and the addresses of all "
                    "nodes, then add the new node"
                )


def _parse_request(request: WireArray) -> Operation[Any]:
    """Validate a request, possibly from another version, and return its operation. Raises InvalidArgument."""
    name, *supplied_values = request
    if name not in [op.declaration.name for op in (MembersOp, MemberHistoryOp, ChangeMembersOp, ChangeEtcdMembersOp)]:
        raise InvalidArgument("the leader does not support this request; it may be running an older version")
    operation_declaration = OPERATIONS[name]
    op = operation_declaration.parse(tuple(supplied_values[: len(operation_declaration.arguments)]))
    for argument, value in zip(operation_declaration.arguments, op, strict=True):
        argument.check(argument.name, value)
    return op


def _find_removal(configuration: Configuration, node: str) -> MemberChangeRecord | None:
    """Return the latest recorded removal of a member with this Raft address or node ID, or else under this alias."""
    changes = [change for change in reversed(configuration.history) if KNOWN_AS in change.reason]
    removals_under_alias = (each for each in changes if is_same_address(each.reason.partition(KNOWN_AS)[2], node))
    return _find_removal_by_id_or_raft_address(configuration, node) or next(removals_under_alias, None)


def _find_removal_by_id_or_raft_address(configuration: Configuration, node: str) -> MemberChangeRecord | None:
    for change in reversed(configuration.history):
        names = (normalize_address(change.raft_addr), str(change.node_id))
        if change.action == "removed" and normalize_address(node) in names and not is_copy_rejection(change):
            return change
    return None


def _may_be_successor(core: Core, new_member: Member, old_member: Member) -> bool:
    """Whether `new_member` is a learner, or was added or promoted after `old_member` was added."""
    if new_member.kind == LEARNER:
        return True
    for change in reversed(core.configuration.history):
        if change.node_id == new_member.node_id and change.action in ("added", "promoted"):
            return True
        if change.node_id == old_member.node_id and change.action == "added":
            break
    return False


def _has_alias(core: Core, member: Member, text: str) -> bool:
    member_id = member_row(core.configuration, member.node_id).member_id
    return text == f"{member_id:x}" or bool(find_by_client_address([member], text))


def _has_id_or_raft_address(member: Member, text: str) -> bool:
    names = (member.raft_addr, str(member.node_id))
    return text != "" and normalize_address(text) in normalize_addresses(names)

"""The leader's side of etcd's membership calls, which name a member by its member ID (`etcd_members.py`).

Adding a member only writes a reservation. The node joins on its own when it finds the reservation in a seed's
configuration, so neither the leader nor the caller has to outlive the wait. The caller repeats its request until the
reply reports completion, and marks the repetitions: a change that is already made is an error only the first time.

A request that is rejected has had no effect.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from danube_raft.config import Config, is_address, normalize_addresses
from danube_raft.config.peer_urls import peer_url_address, peer_url_addresses
from danube_raft.errors import InvalidArgument, MemberExists, MemberNotFound, MembersChanging, Rejected
from danube_raft.node import etcd_members
from danube_raft.node.consensus.collaborator import ConsensusState
from danube_raft.node.consensus.membership.member_changes import (
    CHANGE_IN_PROGRESS_MESSAGE,
    MemberChanges,
)
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.raft.core import Core
from danube_raft.wire import cluster_operations
from danube_raft.wire.cluster_operations import ChangeEtcdMembersOp, ChangeMembersOp
from danube_raft.wire.entry import EtcdMember, MemberChangeRecord
from danube_raft.wire.status import EtcdMemberStatus, MemberChangeProgress

MAX_RESERVATIONS = 8
MAX_TRACKED_URLS = 4
"""How many peer URLs of a reservation are queried, or recorded in the history."""
WAITING_FOR_COMMIT_MESSAGE = "waiting for the change to be committed"
WAITING_FOR_CATCH_UP_MESSAGE = "waiting for it to catch up"

log = logging.getLogger("danube_raft.members")


def build_progress(
    node_id: int, address: str, wait_reason: str, lag_entries: int | None = None
) -> MemberChangeProgress:
    """Build the reply to a request. The request is done if `wait_reason` is empty."""
    return {
        "node_id": node_id,
        "raft_addr": address,
        "done": not wait_reason,
        "waiting": wait_reason,
        "entries": lag_entries,
        "bytes": None,
    }


def check_leader_is_connectable(config: Config) -> None:
    """Raise Rejected if a new member could not connect to this leader."""
    if not is_address(config.raft_address):
        raise Rejected(
            f"this node advertises {config.raft_address}, to which a new member cannot connect: restart it "
            "with its host and a fixed port as its advertised peer address, then add the member"
        )


@dataclass
class EtcdMemberRequests:
    """Serves `change_etcd_members` on the leader."""

    _state: ConsensusState
    _nodes: KnownNodes
    _queries: AddressQueries
    _member_changes: MemberChanges

    def serve(self, core: Core, op: ChangeEtcdMembersOp, now: int) -> MemberChangeProgress | ChangeMembersOp:
        """Return the progress of a change of the table, or the native request that changes the Raft member."""
        if core.membership.is_changing and op.action != "transfer":
            # The newest configuration may still be lost, so no result may depend on it.
            if not op.is_repeat:
                raise MembersChanging(CHANGE_IN_PROGRESS_MESSAGE)
            return build_progress(0, "", WAITING_FOR_COMMIT_MESSAGE)

        members = etcd_members.list_members(core.configuration)
        member = next((member for member in members if member["member_id"] == op.member_id), None)
        if op.action == "add":
            return self._add(core, op, members, now) if member is None else self._confirm_add(op, member, now)
        if member is None and op.action == "remove" and op.is_repeat:
            return build_progress(node_id=0, address="", wait_reason="")
        if member is None:
            raise MemberNotFound(f"there is no member with the ID {op.member_id:x}")

        is_reservation = not member["node_id"]
        is_voter = not is_reservation and not member["is_learner"]
        if op.action == "transfer" and not is_voter:
            raise MemberNotFound(f"there is no voter with the ID {op.member_id:x}")
        if op.action == "update":
            return self._update(core, op, member, now)
        if op.action == "promote":
            if is_voter and not op.is_repeat:
                raise Rejected(cluster_operations.NOT_A_LEARNER)
            if not is_voter and not self._nodes.is_reachable(member["node_id"], now):
                return build_progress(member["node_id"], "", WAITING_FOR_CATCH_UP_MESSAGE, core.log.last_index)

        if is_reservation:
            return self.remove_reservation(core, EtcdMember(op.member_id, peer_urls=tuple(member["peer_urls"])), now)
        return ChangeMembersOp(action=op.action, node=str(member["node_id"]))

    def _add(
        self, core: Core, op: ChangeEtcdMembersOp, members: list[EtcdMemberStatus], now: int
    ) -> MemberChangeProgress:
        reservation = EtcdMember(op.member_id, peer_urls=tuple(sorted(op.peer_urls)), joins_as_learner=op.learner)
        _check_peer_urls(core, reservation)
        check_leader_is_connectable(self._state.config)
        learners = [member for member in members if member["is_learner"]]
        if op.learner and 0 < self._state.config.etcd_max_learners <= len(learners):
            raise Rejected(cluster_operations.TOO_MANY_LEARNERS)
        if len(core.configuration.reservations) >= MAX_RESERVATIONS:
            raise Rejected(cluster_operations.TOO_MANY_RESERVATIONS)

        self._change_rows(core, etcd_members.with_row(core.configuration, reservation), now)
        log.info("reserved member %x for %s", op.member_id, ",".join(reservation.peer_urls))
        self._find_waiting_node(op, now)
        return build_progress(0, "", WAITING_FOR_COMMIT_MESSAGE)

    def _confirm_add(self, op: ChangeEtcdMembersOp, member: EtcdMemberStatus, now: int) -> MemberChangeProgress:
        """Report that the member is listed. The reply has a node ID if the member's node is already running."""
        if not op.is_repeat:
            raise MemberExists(f"the member ID {op.member_id:x} is in use")
        node_id = member["node_id"] or self._find_waiting_node(op, now)
        return build_progress(node_id, address="", wait_reason="")

    def _find_waiting_node(self, op: ChangeEtcdMembersOp, now: int) -> int:
        """Query the first peer URLs. Returns the ID of a node that has responded there and has no log yet, or 0."""
        for address in sorted(peer_url_addresses(op.peer_urls[:MAX_TRACKED_URLS])):
            result = self._queries.poll_recent(address, now)
            if result and result.info and not result.info.initialised:
                return result.info.node_id
        return 0

    def _update(self, core: Core, op: ChangeEtcdMembersOp, member: EtcdMemberStatus, now: int) -> MemberChangeProgress:
        if member["peer_urls"] == op.peer_urls:
            return build_progress(member["node_id"], address="", wait_reason="")
        stored_rows = (row for row in core.configuration.etcd_members if row.member_id == op.member_id)
        old_row = next(stored_rows, EtcdMember(op.member_id, member["node_id"]))
        new_row = old_row._replace(peer_urls=op.peer_urls)
        _check_peer_urls(core, new_row)
        self._change_rows(core, etcd_members.with_row(core.configuration, new_row), now)
        log.info("the peer URLs of member %x are %s", op.member_id, ",".join(op.peer_urls))
        return build_progress(member["node_id"], "", WAITING_FOR_COMMIT_MESSAGE)

    def remove_reservation(self, core: Core, reservation: EtcdMember, now: int) -> MemberChangeProgress:
        """Start to remove a reservation. The history records it without a node ID, which a native retry looks up."""
        configuration = core.configuration
        rows = tuple(row for row in configuration.etcd_members if row.member_id != reservation.member_id)
        reason = f"the reservation of member {reservation.member_id:x}, by an operator"
        addresses = sorted(peer_url_addresses(reservation.peer_urls))
        changes = [
            MemberChangeRecord(wall_ms=0, action="removed", node_id=0, raft_addr=address, reason=reason)
            for address in addresses[:MAX_TRACKED_URLS]
        ]
        self._member_changes.start_change(core, configuration.members, changes, force=True, now=now, rows=rows)
        return build_progress(0, "", WAITING_FOR_COMMIT_MESSAGE)

    def _change_rows(self, core: Core, rows: etcd_members.Rows, now: int) -> None:
        # The voters stay the same, so their health does not matter.
        self._member_changes.start_change(core, core.configuration.members, [], force=True, now=now, rows=rows)


def _check_peer_urls(core: Core, row: EtcdMember) -> None:
    """Raise InvalidArgument or MemberExists unless a node can join at each of the row's peer URLs."""
    addresses = [peer_url_address(url) for url in row.peer_urls]
    if not (row.member_id and addresses and all(map(is_address, addresses)) and row.is_within_size_limit):
        raise InvalidArgument(cluster_operations.INVALID_MEMBER_URLS)
    other_addresses = etcd_members.used_addresses(core.configuration, row.member_id)
    if used_addresses := other_addresses & normalize_addresses(addresses):
        raise MemberExists(f"another member has the address {min(used_addresses)}")

"""The table of members that etcd's clients see, as pure functions of a `Configuration`.

A row (`EtcdMember`) is either bound to a Raft member, or is a reservation: the consent of an admin that the node at one
of its peer URLs may join. A Raft member without a row is listed under its node ID and its Raft address.

    MemberAdd --> reservation --its node has caught up--> bound --its disk is lost--> bound to the new node ID

Invariants:
- Raft ignores the table. A reservation never counts toward a quorum, and no vote is cast under a member ID.
- Member IDs are unique. Each bound row belongs to a different Raft member, and changes in the same entry as that
  member.
- A member ID stays listed until an admin removes it, whatever happens to the member's disk or address.
- A node that joins because of a reservation becomes a member only in the entry that consumes the reservation.

A node's settings determine its name and its client URLs. As in etcd, they determine its peer URLs only initially.
`member_changes.py` and `etcd_member_requests.py` in `consensus/membership/` decide when the table changes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from danube_raft.config import normalize_address, normalize_addresses
from danube_raft.config.peer_urls import find_reservation, has_peer_url, peer_url_addresses
from danube_raft.wire.entry import LEARNER, LEAVING, Configuration, EtcdMember, Member
from danube_raft.wire.peer import Join
from danube_raft.wire.status import EtcdMemberStatus

Rows = tuple[EtcdMember, ...]


def member_row(configuration: Configuration, node_id: int) -> EtcdMember:
    """Return the row of a Raft member, or the default row if none is stored."""
    return configuration.etcd_member(node_id) or EtcdMember(node_id, node_id)


def list_members(configuration: Configuration) -> list[EtcdMemberStatus]:
    """Return the members and reservations in the order of their member IDs, as etcd does."""
    statuses = [_build_status(row, row.joins_as_learner) for row in configuration.reservations]
    for member in configuration.members:
        if member.kind != LEAVING:
            row = member_row(configuration, member.node_id)
            row = row._replace(
                name=row.name or member.raft_addr, peer_urls=row.peer_urls or (f"http://{member.raft_addr}",)
            )
            statuses.append(_build_status(row, member.kind == LEARNER))
    return sorted(statuses, key=lambda status: status["member_id"])


def add_announced_urls(
    members: Sequence[EtcdMemberStatus], url_by_node_id: Mapping[int, str]
) -> list[EtcdMemberStatus]:
    """Fill in the client URL of each member that has no row."""
    completed_members: list[EtcdMemberStatus] = []
    for member in members:
        if member["client_urls"] or member["node_id"] not in url_by_node_id:
            completed_members.append(member)
        else:
            completed_members.append({**member, "client_urls": (url_by_node_id[member["node_id"]],)})
    return completed_members


def _build_status(row: EtcdMember, is_learner: bool) -> EtcdMemberStatus:
    return {
        "member_id": row.member_id,
        "node_id": row.node_id,
        "name": row.name,
        "peer_urls": row.peer_urls,
        "client_urls": row.client_urls,
        "is_learner": is_learner,
    }


def used_addresses(configuration: Configuration, except_member_id: int) -> set[str]:
    """Return the normalized Raft addresses that the other members and reservations have or list."""
    other_rows = [row for row in configuration.etcd_members if row.member_id != except_member_id]
    listed_addresses = normalize_addresses(peer_url_addresses(url for row in other_rows for url in row.peer_urls))
    raft_addresses = {
        normalize_address(member.raft_addr)
        for member in configuration.members
        if member_row(configuration, member.node_id).member_id != except_member_id
    }
    return listed_addresses | raft_addresses


def with_row(configuration: Configuration, new_row: EtcdMember) -> Rows:
    """Return the table with this row, in place of any row with the same member ID."""
    other_rows = [row for row in configuration.etcd_members if row.member_id != new_row.member_id]
    return tuple(sorted([new_row, *other_rows]))


def has_valid_attributes(join: Join) -> bool:
    """Whether the name and the URLs in a Join are within the limit."""
    return _apply_attributes(EtcdMember(1), join, has_moved=False).is_within_size_limit


def rows_after_publication(configuration: Configuration, member: Member, join: Join) -> Rows:
    """Return the table after an existing member has reported its settings in `join`."""
    old_row = member_row(configuration, member.node_id)
    new_row = _apply_attributes(old_row, join, has_moved=member.raft_addr != join.raft_addr)
    return configuration.etcd_members if new_row == old_row else with_row(configuration, new_row)


def rows_after_join(configuration: Configuration, node_id: int, join: Join, replaced: Sequence[Member]) -> Rows:
    """Return the table after a node has joined, with the member ID of the member or reservation that it replaces."""
    if replaced:
        old_row = member_row(configuration, replaced[0].node_id)
    else:
        old_row = find_reservation(configuration, join.raft_addr) or EtcdMember(node_id)
    has_moved = bool(replaced) and replaced[0].raft_addr != join.raft_addr
    new_row = _apply_attributes(old_row._replace(node_id=node_id, joins_as_learner=False), join, has_moved=has_moved)
    # A cluster that etcd's clients do not use needs no table.
    return with_row(configuration, new_row) if configuration.etcd_members or new_row.has_attributes else ()


def _apply_attributes(row: EtcdMember, join: Join, *, has_moved: bool) -> EtcdMember:
    are_peer_urls_obsolete = has_moved and not has_peer_url(row.peer_urls, join.raft_addr)
    peer_urls = join.peer_urls if are_peer_urls_obsolete or not row.peer_urls else row.peer_urls
    return row._replace(name=join.name or row.name, peer_urls=peer_urls, client_urls=join.client_urls)

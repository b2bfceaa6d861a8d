"""The rules for directories from `etcdutl snapshot restore`, of which a majority is enough, as in etcd.

Such a directory has acknowledged nothing, so identical restores on a majority of the members are complete whatever the
other members hold. Any two majorities share a node, which agrees to only one plan.

Each absent member becomes a *placeholder*: a voter that never responds, like a member whose disk is lost. The quorum
thus stays that of all members, so a later restore on another majority ends this cluster. The node that starts at a
placeholder's address replaces it. The placeholder's ID is a hash of the restore, by which that node recognizes whether
the cluster stems from its own snapshot.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from danube_raft.config import normalize_address, normalize_addresses
from danube_raft.config.peer_urls import first_peer_address
from danube_raft.etcd.files.member_dir import MemberDirReport
from danube_raft.etcd.files.membership import StoredMember
from danube_raft.storage.data_dir import NODE_ID_LIMIT
from danube_raft.wire import codec
from danube_raft.wire.entry import VOTER, Member, unpack_configuration
from danube_raft.wire.peer import NodeInfo


def count_optional_members(report: MemberDirReport) -> int:
    """Return how many members may be absent from the conversion of this directory."""
    return (len(report.members) - 1) // 2 if report.initial_data_sha256 else 0


def is_same_restore(one: MemberDirReport, other: MemberDirReport) -> bool:
    """Whether both directories were restored from one snapshot, for one list of members."""
    is_equal = (one.cluster_id, one.initial_data_sha256) == (other.cluster_id, other.initial_data_sha256)
    return is_equal and bool(one.initial_data_sha256)


def is_restored_on_majority(report: MemberDirReport, reports: Iterable[MemberDirReport]) -> bool:
    """Whether `reports` show the restore of `report` on a majority of its members."""
    return 2 * len({other.member_id for other in reports if is_same_restore(report, other)}) > len(report.members)


def has_lost_quorum(info: NodeInfo, restored_addresses: Iterable[str]) -> bool:
    """Whether the cluster of a running node cannot elect a leader without the members that were restored."""
    if info.leader_id or not info.configuration_index:
        return False
    configuration = unpack_configuration(info.configuration)
    addresses = normalize_addresses(restored_addresses)
    remaining_ids = {
        each.node_id for each in configuration.members if normalize_address(each.raft_addr) not in addresses
    }
    return 2 * len(remaining_ids.intersection(configuration.voters)) <= len(configuration.voters)


def derive_placeholder_id(report: MemberDirReport, member_id: int) -> int:
    """Return the node ID that stands for an absent member in the cluster from this restore."""
    digest = hashlib.sha256(codec.pack((report.cluster_id, report.initial_data_sha256, member_id))).digest()
    return 1 + int.from_bytes(digest) % (NODE_ID_LIMIT - 1)


def create_placeholder(report: MemberDirReport, member: StoredMember) -> Member:
    """It has no public key, so no connection can authenticate as it."""
    return Member(derive_placeholder_id(report, member.member_id), VOTER, first_peer_address(member.peer_urls), "")

"""The operations on nodes and the cluster: status, members, alarms, the quota, digests, snapshots and levels."""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from danube_raft.wire import arguments, permissions
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import (
    ADMIN,
    EMPTY_PREFIX,
    READ,
    AdminWrite,
    BoolArg,
    BoundArg,
    EmptyResult,
    InternalWrite,
    NonNegativeArg,
    Operation,
    PositiveArg,
    ResultT,
    TextArg,
)
from danube_raft.wire.status import (
    EtcdMemberStatus,
    MemberChangeProgress,
    MemberStatus,
    NodeDiagnostics,
    NodeStatus,
    NodeUsage,
)


class _UserRequest(Operation[ResultT], kind=ADMIN, requires=permissions.ANY_USER):
    """An administrative request that every user may send."""


class _AdminRequest(Operation[ResultT], kind=ADMIN, requires=permissions.ADMIN_ONLY):
    """An administrative request that only admins may send."""


# ---------------------------------------------------------------- status


class StatusResult(NamedTuple):
    """The responding node's status."""

    status: NodeStatus


class StatusOp(_UserRequest[StatusResult], name="status", added_arguments=1):
    """Read a node's status. Result: map of the node's state; with `brief`, only what etcd's clients can see of it."""

    brief: BoolArg = False


class DiagnosticsResult(NamedTuple):
    """The responding node's diagnostics."""

    diagnostics: NodeDiagnostics


class DiagnosticsOp(_AdminRequest[DiagnosticsResult], name="diagnostics"):
    """Read a node's diagnostics.

    Result: map: this node's recent activity, elections and restarts, round-trip times, backups, memory and file
    descriptors.
    """


class UsageResult(NamedTuple):
    """The load on the responding node."""

    usage: NodeUsage


class UsageOp(_AdminRequest[UsageResult], name="usage"):
    """Read the load on a node.

    Result: map: load in the last few seconds by client and by prefix, and the slowest requests. Counting starts with
    the first `usage` request. Above 20 requests per second, counts are estimated from a sample.
    """


class MemberReportResult(NamedTuple):
    """The report of the queried member."""

    report: dict[str, Any]


class MemberReportOp(_AdminRequest[MemberReportResult], name="member_report"):
    """Read a report of any member, over the peer links. Result: the map of `status`, `diagnostics` or `usage`."""

    node_id: PositiveArg
    report: Annotated[str, arguments.one_of("status", "diagnostics", "usage")]


class LeadershipPollResult(NamedTuple):
    """The leader (0: none) and the term as the responding node sees them, and that node's Raft role."""

    leader_id: int
    term: int
    role: str


class LeadershipPollOp(_UserRequest[LeadershipPollResult], name="leadership_poll"):
    """Wait for a leader change.

    Result: leader's node ID or 0, term, role of this node; waits until the term or leader differs from `known_term` or
    `known_leader`.
    """

    known_term: NonNegativeArg = 0
    known_leader: NonNegativeArg = 0
    wait_ms: NonNegativeArg = 0


class AlarmResult(NamedTuple):
    """Whether the alarm's state has changed."""

    changed: bool


class AlarmOp(AdminWrite[AlarmResult], name="alarm", needs_space=False):
    """Activate or disarm an alarm.

    Result: whether the alarm has changed. `nospace` blocks writes that need space, and `corrupt` blocks all writes of
    keys and leases.
    """

    member: Annotated[int, arguments.check_member_id]
    kind: Annotated[str, arguments.one_of(arguments.NO_SPACE_ALARM, arguments.CORRUPT_ALARM)]
    active: BoolArg


# ---------------------------------------------------------------- quota

QuotaArg = Annotated[int, arguments.check_quota]


class QuotaResult(NamedTuple):
    """The quota and the size of the store, in bytes."""

    quota_bytes: int
    state_bytes: int


class QuotaOp(Operation[QuotaResult], name="quota", kind=READ, requires=permissions.ADMIN_ONLY):
    """Read the store's quota. Result: quota and size of the store, in bytes."""


class KeySizesResult(NamedTuple):
    """Rows of key, live bytes and history bytes, and the arguments for the next page if there is one."""

    rows: Sequence[tuple[str | bytes, int, int]]
    next_start: str | bytes | None
    next_start_revision: int


class KeySizesOp(Operation[KeySizesResult], name="key_sizes", kind=READ, requires=permissions.ADMIN_ONLY):
    """Read what live and deleted keys count towards the quota.

    Result: list of [key, live bytes, history bytes] in key order, `start` of the next page or nil, its
    `start_revision`. A key with many versions can have a row in several pages.
    """

    start: BoundArg = EMPTY_PREFIX
    start_revision: NonNegativeArg = 0


class QuotaSetResult(NamedTuple):
    """The quota before the change, and the size of the store at the change, in bytes."""

    previous_quota_bytes: int
    state_bytes: int


class QuotaSetOp(AdminWrite[QuotaSetResult], name="quota_set", needs_space=False):
    """Change the store's quota. Result: previous quota and size of the store, in bytes."""

    quota_bytes: QuotaArg


class QuotaInitOp(InternalWrite[EmptyResult], name="quota_init"):
    """Store the sending node's setting `quota_bytes`, unless the cluster has stored a quota. Result: nothing."""

    quota_bytes: QuotaArg


# ---------------------------------------------------------------- members


class MembersResult(NamedTuple):
    """The members of the cluster."""

    members: Sequence[MemberStatus]
    is_leader_view: bool


class MembersOp(_UserRequest[MembersResult], name="members"):
    """List the members. Result: list with one map per member, and whether this is the leader's view."""


class EtcdMembersResult(NamedTuple):
    """The members that etcd's clients see."""

    members: Sequence[EtcdMemberStatus]


class EtcdMembersOp(Operation[EtcdMembersResult], name="etcd_members", kind=READ, requires=permissions.ANY_USER):
    """Read the members that etcd's clients see. Result: list with one map per member, in the order of their IDs."""


class MemberHistoryResult(NamedTuple):
    """Recent membership changes, newest last. Read each row as an `entry.MemberChangeRecord`."""

    rows: Sequence[WireArray]


class MemberHistoryOp(_UserRequest[MemberHistoryResult], name="member_history"):
    """List membership changes.

    Result: list of recent membership changes, newest last: [wall clock in ms, action, node ID, address, reason].
    """


class ChangeMembersResult(NamedTuple):
    """The progress of the change."""

    progress: MemberChangeProgress


class ChangeMembersOp(_AdminRequest[ChangeMembersResult], name="change_members"):
    """Start or continue a membership change or a leadership transfer.

    Result: map: node_id, raft_addr, done, and until it is done: waiting (the reason, as text) and the remaining entries
    and bytes or nil. Repeat the request until it is done. After add, also the kind of the member: voter or learner.
    """

    action: Annotated[str, arguments.one_of(*arguments.MEMBER_ACTIONS)]
    node: TextArg = ""
    learner: BoolArg = False
    replace: TextArg = ""
    force: BoolArg = False


INVALID_MEMBER_URLS = "given member URLs are invalid"
NOT_A_LEARNER = "can only promote a learner member"
TOO_MANY_LEARNERS = "too many learner members in cluster"
TOO_MANY_RESERVATIONS = "re-configuration failed due to not enough started members"
"""These errors of `change_etcd_members` have etcd's texts, which its clients match."""


class ChangeEtcdMembersOp(_AdminRequest[ChangeMembersResult], name="change_etcd_members"):
    """Start or continue a change of the members that etcd's clients see.

    Result: as for change_members. `add` reserves `member_id` for the node at `peer_urls`. Repeat the request until it
    is done, with `is_repeat` once it may have had an effect.
    """

    action: Annotated[str, arguments.one_of("add", "update", "promote", "remove", "transfer")]
    member_id: Annotated[int, arguments.check_member_id]
    peer_urls: Annotated[tuple[str, ...], arguments.check_peer_urls] = ()
    learner: BoolArg = False
    is_repeat: BoolArg = False


# ---------------------------------------------------------------- digests


class DigestResult(NamedTuple):
    """The log index at which every node hashes its state."""

    entry_index: int


class DigestOp(AdminWrite[DigestResult], name="digest", needs_space=False):
    """Start a digest on all nodes.

    Result: log index at which every node hashes its state; digest_reports returns the hashes. A node that is still
    hashing starts the digest afterwards.
    """


class DigestReportOp(InternalWrite[EmptyResult], name="digest_report"):
    """Publish the sending node's hash, and the highest feature level that it supports. Result: nothing."""

    index: PositiveArg  # type: ignore[assignment]  # a field, not tuple.index
    format: NonNegativeArg
    sha256: Annotated[bytes, arguments.check_sha256]
    feature_level: PositiveArg


class DigestRow(NamedTuple):
    """One node's hash in the result of `digest_reports`."""

    node_id: int
    format: int
    sha256: bytes


class DigestReportsResult(NamedTuple):
    """The log index of a digest, and the hashes. Read each row as a `DigestRow`."""

    entry_index: int
    rows: Sequence[WireArray]


class DigestReportsOp(_AdminRequest[DigestReportsResult], name="digest_reports"):
    """Read the hashes of a digest.

    Result: index of the digest (0 requests the newest), and [node ID, format, SHA-256] for each node whose report this
    node has received since it started.
    """

    index: NonNegativeArg = 0  # type: ignore[assignment]  # a field, not tuple.index


# ---------------------------------------------------------------- snapshots


class _SnapshotRequest(
    Operation[ResultT], kind=ADMIN, requires=(permissions.RequiredPermission(permissions.SNAPSHOT),)
):
    """An administrative request that admins and users with the snapshot permission may send."""


class SnapshotRow(NamedTuple):
    """The snapshot in the result of `snapshot_take`."""

    last_index: int
    last_term: int
    size_bytes: int
    sha256: bytes


class SnapshotTakeResult(NamedTuple):
    """The log index that the snapshot must include. Read `snapshot` as a `SnapshotRow` once it is not None."""

    requested_index: int
    snapshot: WireArray | None


class SnapshotTakeOp(_SnapshotRequest[SnapshotTakeResult], name="snapshot_take"):
    """Request a snapshot that includes a log index.

    Result: requested index (0: the applied index), and [index, term, size in bytes, SHA-256] of a snapshot that
    includes it, or nil if the request must be repeated.
    """

    index: NonNegativeArg = 0  # type: ignore[assignment]  # a field, not tuple.index


class SnapshotChunkResult(NamedTuple):
    """A chunk of the snapshot file, or None if a newer snapshot has replaced it."""

    data: bytes | None


class SnapshotChunkOp(_SnapshotRequest[SnapshotChunkResult], name="snapshot_chunk"):
    """Read a chunk of a snapshot.

    Result: bytes of the snapshot file, empty past its end; nil if a newer snapshot has replaced it.
    """

    index: PositiveArg  # type: ignore[assignment]  # a field, not tuple.index
    term: PositiveArg
    offset: NonNegativeArg
    max_bytes: PositiveArg = 1_048_576


# ---------------------------------------------------------------- announcements and feature levels


class AnnounceOp(InternalWrite[EmptyResult], name="announce", added_arguments=1):
    """Publish the sending node's etcd URL (empty: none), and whether other hosts can reach it without an access key.

    Result: nothing.
    """

    etcd_url: TextArg
    exposed: BoolArg = False


class RaiseFeatureLevelOp(InternalWrite[EmptyResult], name="raise_feature_level"):
    """Raise the cluster's feature level. Result: nothing."""

    level: PositiveArg


class ConfirmFeatureLevelOp(InternalWrite[EmptyResult], name="confirm_feature_level"):
    """Confirm that the sending node has applied the rise of the level. Result: nothing."""


# ---------------------------------------------------------------- request limits


class RejectOp(InternalWrite[EmptyResult], name="reject", requires=permissions.ANY_WRITER):
    """Take the place of a write that exceeds a limit of admission (`limits.py`), under the write's serial.

    Result: always an error.
    """

    limit: PositiveArg
    is_size_limit: BoolArg

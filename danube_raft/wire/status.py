"""Status reports: the maps in which a node describes itself to its supervisor and to clients.

    LogStatus, EtcdStatus ──────────────────┐
    ConsensusStatus, KvStatus ─ CoreStatus ─┼─ ProcessStatus    /metrics, /health, /ready
                                            └─ NodeStatus       `status`
    ConsensusDiagnostics, SupervisorDiagnostics, HostDiagnostics ─ NodeDiagnostics    `diagnostics`

The keys are part of the client protocol and of the JSON output, and many are also metric names, so they must not be
renamed. Reports are not validated at runtime: the receiver casts a decoded map to its type.

Most reports are declared with `total=False`, because any of their keys can be absent: a process that is starting
reports little or nothing, a non-admin user receives a subset, and older nodes lack the newer keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NotRequired, TypedDict

CLIENT_CONNECTIONS = "client_connections"
"""The entry of `counters` that holds the number of open connections to the client port."""
PEER_MESSAGES_UNSENT = "peer_messages_unsent"
"""The entry of `counters` that counts the messages that could not be sent to peers."""


class HistogramCounts(TypedDict):
    """A latency histogram."""

    counts: Sequence[int]
    """The count of each bucket, not cumulative. The last bucket has no upper bound."""
    sum_s: float
    """The sum of all durations, in seconds."""


# ---------------------------------------------------------------- members


class MemberStatus(TypedDict):
    """One member of the cluster, as seen by the reporting node. A value is None if that node cannot observe it."""

    node_id: int
    raft_addr: str
    client_addr: str
    kind: str
    is_leader: bool
    reachable: bool | None
    match_index: int | None
    progress: str | None
    """The leader's replication mode for this member."""
    low_space: bool | None
    lag_entries: int | None
    etcd_url: NotRequired[str]
    """Only in the result of `members`, and not from 0.1.0 nodes. Empty if the member has no etcd port."""


class MemberChangeProgress(TypedDict):
    """The progress of a membership change."""

    node_id: int
    """0 until a new node has responded."""
    raft_addr: str
    done: bool
    waiting: str
    """The current step; empty when the change is done."""
    entries: int | None
    """The node's remaining lag in log entries, if known."""
    bytes: int | None
    """The node's remaining lag in snapshot bytes, if known."""
    kind: NotRequired[str]
    """The kind of an added member, when the change is done."""


# ---------------------------------------------------------------- status


class LogStatus(TypedDict, total=False):
    """The log-writer's report."""

    log_fsync_seconds: HistogramCounts


class _SharedStatus(TypedDict, total=False):
    """The keys that both consensus and the kv-server report."""

    snapshot_index: int
    counters: dict[str, int]
    """Counts of rejected and dropped messages by kind, and CLIENT_CONNECTIONS."""


class ConsensusStatus(_SharedStatus, total=False):
    """The report of consensus. It has only `role` and `pids` until the log-writer has read the log."""

    role: str
    leader_id: int
    """0 if no leader is known."""
    leader_changes: int
    peer_round_trip_seconds: HistogramCounts
    term: int
    last_index: int
    durable_index: int
    commit_index: int
    arriving_snapshot_index: int
    purged_index: int
    proposals_committed: int
    low_space: bool
    read_only: bool
    disk_free_bytes: int | None
    cluster_time_ms: int
    missing: str
    """Human-readable text that names the unresponsive members."""
    lost: str
    """Human-readable text that names the members that have lost their data."""
    members: Sequence[MemberStatus]
    other_cluster: str
    """Human-readable text about a seed node that belongs to another cluster."""
    pids: dict[str, int]
    peer_sent_bytes: int
    peer_received_bytes: int


class KvStatus(_SharedStatus, total=False):
    """The kv-server's report. Its handler and each of its services contribute some of the keys."""

    applied_index: int
    revision: int
    keys: int
    history_events: int
    history_max_events: int
    history_max_bytes: int
    """This node's retention limits, with which `restore` predicts whether it can be undone."""
    compaction_revision: int
    state_bytes: int
    feature_level: int
    level_awaits: str
    """In a new cluster, the members that have yet to report their feature level; empty otherwise."""
    full: bool
    """Whether the store has reached its quota."""
    alarms: Sequence[tuple[int, str]]
    """The member ID and kind of each active alarm."""
    auth_enabled: bool
    auth_revision: int
    leases: int
    sessions: int
    proposals_applied: int
    apply_seconds: HistogramCounts
    slow_requests: int
    serves: bool
    """Whether the kv-server has finished starting up."""
    requests: int
    answers: int
    request_errors: dict[str, int]
    """Counts of failed requests by error class."""
    client_received_bytes: int
    client_sent_bytes: int

    digest_index: int
    digest_difference: str
    """Human-readable text about diverged replicas; empty if the last comparison found none."""
    digest_pid: int
    digests: int
    digests_failed: int

    proposals_pending: int
    proposals_failed: int
    write_seconds: HistogramCounts
    reads_pending: int

    snapshot_bytes: int
    snapshot_pid: int
    snapshots_taken: int
    snapshots_failed: int
    snapshot_seconds: HistogramCounts

    watchers: int
    watches_opened: int
    watches_ended: int


class CertificateStatus(TypedDict, total=False):
    """When the certificates of the etcd port expire, as Unix time, and why the last reload failed."""

    etcd_certificate_expiry_seconds: int | None
    etcd_client_ca_expiry_seconds: int | None
    etcd_reload_error: str


class EtcdStatus(CertificateStatus, total=False):
    """The etcd process's report."""

    etcd_connections: int


class CoreStatus(ConsensusStatus, KvStatus, total=False):
    """The merged reports of consensus and the kv-server."""


class ProcessStatus(CoreStatus, LogStatus, EtcdStatus, total=False):
    """The report of any one process, as the supervisor stores it."""


class NodeStatus(CoreStatus, total=False):
    """The result of `status`: a node's identity, Raft state and statistics.

    A non-admin user receives only the keys that identify the node and its leader and show its progress.
    """

    node_id: int
    cluster_id: int
    boot_epoch: int
    version: str
    """Absent from 0.1.0 nodes."""
    python: str


# ---------------------------------------------------------------- diagnostics


class ConsensusDiagnostics(TypedDict, total=False):
    """The part of `diagnostics` that consensus provides. Rows are sorted oldest first."""

    elections: Sequence[tuple[int, int, str, str]]
    """Rows of age in ms, term, event and text."""
    round_trips: Sequence[tuple[int, int]]
    """The node ID and median round-trip time in ms of each peer."""
    syncs: Sequence[Sequence[float]]
    """Rows of age in ms, and the count, sum and maximum in ms of the fsync durations."""
    sync_waits_ms: int
    """How long the pending fsync has taken so far."""
    lost_acks: Sequence[tuple[int, int, int]]
    """Rows of age in ms, node ID and entry index, for members that lost entries which they had acknowledged."""
    history_conflicts: Sequence[tuple[int, int, int]]
    """Rows of age in ms, node ID and entry index, for members whose log belongs to another history."""


class BackupStatus(TypedDict, total=False):
    """The state of scheduled backups; empty if they are disabled."""

    backup_ms: int
    backup_at_ms: int
    """Unix time of the latest backup; 0 if there is none."""
    backup_bytes: int
    backups_failed: int
    backup_error: str


class JobFailures(TypedDict, total=False):
    """When a forked job of the kv-server last failed, as Unix time."""

    snapshots_failed_at_ms: int
    digests_failed_at_ms: int


class SupervisorDiagnostics(JobFailures, BackupStatus, CertificateStatus, total=False):
    """The part of `diagnostics` that the supervisor provides."""

    restarts: int
    restart_reason: str
    restart_at_ms: int
    etcd_unready: str
    """Why the etcd port keeps the node from being ready; empty if it does not."""


class HostDiagnostics(TypedDict, total=False):
    """The kv-server's wall clock and resource usage."""

    wall_ms: int
    memory_bytes: int
    memory_left_bytes: int | None
    descriptors: int
    descriptors_max: int


class NodeDiagnostics(ConsensusDiagnostics, SupervisorDiagnostics, HostDiagnostics, total=False):
    """The result of `diagnostics`: a node's recent activity, elections, restarts, backups and resource usage."""

    requests: Sequence[Sequence[float]]
    """Rows of age in ms, requests, errors, and the count, sum and maximum in ms of the write latencies."""
    user_copies: int
    """Number of keys under `/users/` that are copies of user records."""
    other_users_keys: int
    """Number of other keys under `/users/`."""


# ---------------------------------------------------------------- usage


class UsageCounts(TypedDict):
    """The activity during a usage window, and the number of watches that are open now."""

    requests: int
    writes: int
    errors: int
    received_bytes: int
    sent_bytes: int
    watches: int


class ClientIdentity(TypedDict):
    """The client at the other end of a connection."""

    host: str
    port: int
    """0 if unknown."""
    user: str
    is_etcd: bool


class ClientUsage(ClientIdentity, UsageCounts):
    """The load from one client connection."""


class PrefixUsage(UsageCounts):
    """The load on one key prefix."""

    prefix: str


class SlowRequest(ClientIdentity):
    """One of the slowest requests in a usage window."""

    took_ms: int
    op: str
    key: str


class NodeUsage(TypedDict):
    """The result of `usage`: the load on a node during the last `window_ms` milliseconds."""

    window_ms: int
    clients: Sequence[ClientUsage]
    prefixes: Sequence[PrefixUsage]
    slowest: Sequence[SlowRequest]

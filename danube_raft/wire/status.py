"""Status reports: the maps in which a node describes itself to its supervisor and to clients.

    LogStatus, EtcdStatus ──────────────────┐
    ConsensusStatus, KvStatus ─ CoreStatus ─┼─ ProcessStatus    /metrics, /health, /ready
                                            └─ NodeStatus       `status`
    ConsensusDiagnostics, SupervisorDiagnostics, HostDiagnostics ─ NodeDiagnostics    `diagnostics`

The keys are part of the client protocol and of the JSON output, so they must not be renamed. Reports are not validated
at runtime: the receiver casts a decoded map to its type.

A key that is declared as `Annotated[type, GAUGE | COUNTER | HISTOGRAM, description]` is also a metric of that name. The
description is its help text in /metrics and its text in the reference. A docstring adds what concerns only the report.
A counter's name gets the suffix `_total`. Describe a `bool` as "1 if …, otherwise 0.". A histogram has the type
`HistogramCounts`, and its value is the `report()` of a `Histogram` (`node/histogram.py`). These return the values:

    KvStatus                `report` of a service or the handler in `node/kv_server/`
    ConsensusStatus         `report` of a collaborator or the handler in `node/consensus/`
    LogStatus               `report` in `node/log_writer/handler.py`
    EtcdStatus              `_report_to_supervisor` in `etcd/api/process.py`
    SupervisorDiagnostics   `diagnostics` in `node/supervisor/view.py`

A metric that has labels, or is computed during a scrape, belongs in `NodeCollector` (`node/supervisor/metrics.py`). If
it has samples only for some reports, add such a report to `list_declared_metrics` in `scripts/reference/metrics.py` and
to `_FullReport` in `tests/support/compatibility/surface.py`.

Most reports are declared with `total=False`, because any of their keys can be absent: a process that is starting
reports little or nothing, and a non-admin user receives a subset.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal, NotRequired, TypedDict

GAUGE = "gauge"
COUNTER = "counter"
HISTOGRAM = "histogram"

CLIENT_CONNECTIONS = "client_connections"
"""The entry of `counters` that holds the number of open connections to the client port."""
PEER_MESSAGES_UNSENT = "peer_messages_unsent"
"""The entry of `counters` that counts the messages that could not be sent to peers."""

PLANNED_STOP = "planned"
UNPLANNED_STOP = "unplanned"
"""The values of `previous_stop`."""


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
    """The member's node ID."""
    raft_addr: str
    """The address on which the member communicates with its peers, as `host:port`."""
    client_addr: str
    """The address on which the member serves clients, as `host:port`. Empty with `client_listen = local`."""
    kind: Literal["voter", "learner", "leaving"]
    """`leaving` is a voter that a membership change in progress removes."""
    is_leader: bool
    """Whether the reporting node regards this member as the leader."""
    reachable: bool | None
    """Whether messages have passed both ways within an election timeout. None if neither node is the leader."""
    match_index: int | None
    """Index of the last log entry that the member is known to have. Only the leader has it for other members."""
    progress: str | None
    """The leader's replication mode for this member: `probe`, `replicate` or `snapshot`. None on other nodes."""
    low_space: bool | None
    """Whether the member's disk is nearly full, or None if that is unknown."""
    lag_entries: int | None
    """Number of log entries by which `match_index` lags the reporting node's log, or None if that is unknown."""
    etcd_url: NotRequired[str]
    """The URL of the member's etcd port; empty if it has none. Only in `members`."""


class EtcdMemberStatus(TypedDict):
    """A member as etcd's clients see it."""

    member_id: int
    """The member's ID for etcd's clients, an unsigned 64-bit integer."""
    node_id: int
    """The member's node ID; 0 if its node has yet to join."""
    name: str
    """The member's name; empty until its node has joined."""
    peer_urls: Sequence[str]
    """The member's peer URLs."""
    client_urls: Sequence[str]
    """The URLs of the member's etcd port."""
    is_learner: bool
    """Whether the member is a learner, or will join as a learner."""


class MemberChangeProgress(TypedDict):
    """The progress of a membership change."""

    node_id: int
    """The ID of the node that the change concerns; 0 until a new node has responded."""
    raft_addr: str
    """The Raft address of the node that the change concerns, as `host:port`."""
    done: bool
    """Whether the change is complete."""
    waiting: str
    """The current step; empty when the change is done."""
    entries: int | None
    """The node's remaining lag in log entries, if known."""
    bytes: int | None
    """The node's remaining lag in snapshot bytes, if known."""
    kind: NotRequired[str]
    """The kind of an added member, when the change is done."""


MemberAnswer = MemberChangeProgress
"""An alias that the API reference lists."""


# ---------------------------------------------------------------- status


class LogStatus(TypedDict, total=False):
    """The log-writer's report."""

    log_fsync_seconds: Annotated[
        HistogramCounts,
        HISTOGRAM,
        "Duration of one log write including its fsync, in seconds. A write may contain many entries.",
    ]


class _SharedStatus(TypedDict, total=False):
    """The keys that both consensus and the kv-server report."""

    snapshot_index: Annotated[int, GAUGE, "Index of the last log entry included in this node's latest snapshot."]
    """0 if there is none."""
    counters: dict[str, int]
    """Counts of rejected and dropped messages by kind, and CLIENT_CONNECTIONS."""


class ConsensusStatus(_SharedStatus, total=False):
    """The report of consensus. It has only `role` and `pids` until the log-writer has read the log."""

    role: Literal["starting", "follower", "pre-candidate", "candidate", "leader"]
    """The node is `starting` until it has read its log."""
    leader_id: int
    """The leader's node ID; 0 if no leader is known."""
    leader_changes: Annotated[int, COUNTER, "Number of leader changes seen by this node."]
    unplanned_leader_changes: Annotated[
        int,
        COUNTER,
        "Number of leader changes seen by this node, excluding planned transfers and the first leader it saw.",
    ]
    peer_round_trip_seconds: Annotated[
        HistogramCounts,
        HISTOGRAM,
        "Heartbeat round-trip time to peers, in seconds with 1 ms resolution. Measured only on the leader.",
    ]
    term: Annotated[int, GAUGE, "Current Raft term of this node."]
    last_index: Annotated[int, GAUGE, "Index of the last entry in this node's log."]
    durable_index: Annotated[int, GAUGE, "Index of the last log entry that is durable on this node's disk."]
    commit_index: Annotated[int, GAUGE, "Index of the last log entry that this node knows to be committed."]
    arriving_snapshot_index: int
    """Last log index of the snapshot that this node is receiving or installing; 0 if there is none."""
    purged_index: int
    """Index of the last purged log entry. Entries up to this index exist only in a snapshot."""
    proposals_committed: Annotated[
        int,
        COUNTER,
        "Number of log entries that this node has seen committed since it started, including replayed entries.",
    ]
    low_space: Annotated[bool, GAUGE, "1 if the disk that holds the data directory is nearly full, otherwise 0."]
    low_space_node_ids: Sequence[int]
    """The running members whose disk is nearly full or full, as far as this node knows."""
    read_only: bool
    """Whether the node writes nothing to its disk, because the disk was full when it started or a file is lost."""
    blocked_by_disk: bool
    """Present while the node lags behind its leader, or is about to, because its disk has stalled."""
    writes_stalled: bool
    """Present while the node's disk has stalled, and the other nodes commit nothing without it."""
    disk_stalled: bool
    """Present while the node's disk has stalled or is far slower than its peers' disks, even if clients are served."""
    voters: Annotated[int, GAUGE, "Number of voters in the cluster."]
    spare_voters: Annotated[
        int,
        GAUGE,
        "Number of further voters that the cluster can lose, or -1 if this node sees no healthy quorum. "
        "Absent while it is unknown.",
    ]
    healthy_voter_ids: Sequence[int]
    """The voters that `spare_voters` counts: they persist entries, have caught up, and all reach each other."""
    stoppable_node_ids: Sequence[int]
    """The members of which any one can stop without costing the healthy quorum. Absent if `spare_voters` is."""
    is_replicating: bool
    """Whether this node persists entries and has caught up, and the leader counts it if it is a voter."""
    lost_file: str
    """A file of the store that was removed or replaced while the node was running; absent if there is none."""
    disk_free_bytes: Annotated[int | None, GAUGE, "Free space on the disk that holds the data directory, in bytes."]
    """None until it is first measured."""
    cluster_time_ms: int
    """The cluster time in milliseconds, by which leases expire. It stops while there is no leader."""
    missing: str
    """Human-readable text that names the unresponsive members."""
    too_old: str
    """Human-readable text that names the nodes whose release is too old for this one. Absent if there is none."""
    lost: str
    """Human-readable text that names the members that have lost their data."""
    members: Sequence[MemberStatus]
    """The members of the cluster, as seen by this node."""
    etcd_members: Sequence[EtcdMemberStatus]
    """The members that etcd's clients see, including members whose nodes have yet to join."""
    etcd_cluster_id: int
    """The cluster ID that etcd's clients see."""
    etcd_member_id: int
    """This node's member ID for etcd's clients; 0 if it is not listed."""
    etcd_member_pending: bool
    """Whether `etcd_members` has yet to list this node with its current name and URLs."""
    other_cluster: str
    """Human-readable text about a seed node that belongs to another cluster."""
    blocked_by_other_cluster: str
    """The address of a seed node whose cluster keeps this restored cluster from serving. Absent if there is none."""
    replaced_cluster: str
    """The address of a seed node at which a replaced cluster still has a leader. Absent if there is none."""
    replaced_cluster_ids: Sequence[int]
    """The clusters that `node recover` has replaced with this cluster, newest first. Absent if there are none."""
    pids: dict[str, int]
    """The process ID of each of the node's processes, by process name."""
    peer_sent_bytes: Annotated[int, COUNTER, "Bytes sent to peers."]
    peer_received_bytes: Annotated[int, COUNTER, "Bytes received from peers."]


class KvStatus(_SharedStatus, total=False):
    """The kv-server's report. Its handler and each of its services contribute some of the keys."""

    applied_index: Annotated[int, GAUGE, "Index of the last log entry applied to this node's state machine."]
    revision: Annotated[int, GAUGE, "Current revision of the store on this node."]
    keys: Annotated[int, GAUGE, "Number of keys in the store."]
    history_events: Annotated[int, GAUGE, "Number of events retained for watches and for reads at past revisions."]
    history_max_events: int
    """This node's limit on the number of retained events.

    If none applies, a number that `history_max_bytes` implies.
    """
    history_retention_ms: int
    """The age up to which this node retains the history, in milliseconds; 0 if none is configured."""
    history_retention_revisions: int
    """The number of revisions that this node retains; 0 if none is configured."""
    history_cut_short: Annotated[
        bool,
        GAUGE,
        "1 if history_max_bytes has made this node compact history that a retention setting covers, otherwise 0.",
    ]
    """The node does so only as leader."""
    history_max_bytes: int
    """This node's limit on the size of the history, in bytes. `restore` uses it to predict whether it can be undone."""
    max_request_bytes: int
    """The size of the largest request that this node accepts. A client checks it before it exceeds the default."""
    max_txn_ops: int
    """The number of conditions, and of steps per branch, that this node accepts in a transaction."""
    compaction_revision: Annotated[int, GAUGE, "Revision up to which the history has been compacted."]
    state_bytes: Annotated[int, GAUGE, "Size of the store as counted against its quota, in bytes."]
    history_bytes: int
    """The part of `state_bytes` that is past versions, which a compaction frees."""
    state_memory_bytes: Annotated[int, GAUGE, "Size of the store in memory, as the sizing rule counts it, in bytes."]
    quota_bytes: Annotated[int, GAUGE, "Quota of the store, in bytes."]
    configured_quota_bytes: int
    """This node's setting `quota_bytes`; 0 if it is not specified."""
    feature_level: Annotated[int, GAUGE, "Current feature level of the cluster."]
    """It determines the requests that the cluster supports."""
    level_awaits: str
    """What the node needs for the level to rise, such as members that have yet to report theirs; usually empty."""
    full: bool
    """Whether the store has reached its quota."""
    low_memory: Annotated[
        bool, GAUGE, "1 if this node rejects writes that need more space for lack of memory, otherwise 0."
    ]
    """It does so when the store has reached `memory_capacity_bytes`."""
    memory_capacity_bytes: Annotated[
        int, GAUGE, "Store size at which keys of the current sizes fill a voter's memory, in bytes."
    ]
    """It is a value of `state_bytes`. This node's memory counts even if the node is not a voter."""
    memory_node_id: int
    """The ID of the node whose memory determines `memory_capacity_bytes`."""
    memory_limit_bytes: Annotated[int, GAUGE, "Memory limit of this node, in bytes."]
    """Absent if it is unknown."""
    memory_limit_source: str
    """What imposes the memory limit: `cgroup`, `RAM`, `RLIMIT_AS`, `RLIMIT_DATA` or `memory_limit_bytes`."""
    on_container_layer: bool
    """Whether the data directory is on a container's writable layer, and so is deleted with the container."""
    alarms: Sequence[tuple[int, str]]
    """The member ID and kind of each active alarm."""
    auth_enabled: bool
    """Whether the etcd port requires authentication."""
    auth_revision: int
    """A counter that increases with each change to passwords and roles."""
    leases: Annotated[int, GAUGE, "Number of leases in the store."]
    sessions: Annotated[int, GAUGE, "Number of client sessions in the store."]
    proposals_applied: Annotated[
        int, COUNTER, "Number of log entries that this node has applied since it started, including replayed entries."
    ]
    apply_seconds: Annotated[HistogramCounts, HISTOGRAM, "Time to apply one batch of committed entries, in seconds."]
    slow_requests: Annotated[int, COUNTER, "Number of requests that took longer than slow_request_ms."]
    serves: bool
    """Whether the kv-server has finished starting up."""
    requests: Annotated[int, COUNTER, "Number of client requests received by this node."]
    answers: Annotated[int, COUNTER, "Number of successful responses sent to clients, excluding watch events."]
    request_errors: dict[str, int]
    """Counts of failed requests by error class."""
    client_received_bytes: Annotated[int, COUNTER, "Bytes received from clients."]
    client_sent_bytes: Annotated[int, COUNTER, "Bytes sent to clients."]

    digest_index: Annotated[int, GAUGE, "Log index of the last state digest that this node compared with its peers."]
    """0 if there is none."""
    digest_difference: str
    """Human-readable text about diverged replicas; empty if the last comparison found none."""
    digest_pid: int
    """Process ID of the kv-server while it computes a state digest, otherwise 0."""
    digests: Annotated[int, COUNTER, "Number of state digests computed by this node."]
    digests_failed: Annotated[int, COUNTER, "Number of state digests that this node failed to compute."]

    proposals_pending: Annotated[
        int, GAUGE, "Number of writes from this node's clients that are waiting to be applied."
    ]
    proposals_failed: Annotated[
        int, COUNTER, "Number of writes from this node's clients that were not applied before their deadline."
    ]
    write_seconds: Annotated[
        HistogramCounts,
        HISTOGRAM,
        "Write latency from receiving the request to sending the response, in seconds with 1 ms resolution.",
    ]
    reads_pending: Annotated[int, GAUGE, "Number of reads from this node's clients that are waiting for a response."]

    snapshot_bytes: Annotated[int, GAUGE, "Size of this node's latest snapshot file, in bytes."]
    """0 if there is none."""
    memory_snapshot_path: str
    """The file of a snapshot that the node holds in memory because its disk is full; absent if there is none."""
    snapshot_pid: int
    """Process ID of the kv-server while it writes or verifies a snapshot, otherwise 0."""
    snapshots_taken: Annotated[int, COUNTER, "Number of snapshots written by this node."]
    snapshots_failed: Annotated[
        int, COUNTER, "Number of snapshots that this node failed to write. Failed snapshots are retried automatically."
    ]
    snapshot_seconds: Annotated[
        HistogramCounts, HISTOGRAM, "Time from the start of a snapshot until its file is durable, in seconds."
    ]

    watchers: Annotated[int, GAUGE, "Number of open watches on this node."]
    watches_opened: Annotated[int, COUNTER, "Number of watches opened on this node."]
    watches_ended: Annotated[int, COUNTER, "Number of watches closed on this node."]


class CertificateStatus(TypedDict, total=False):
    """When the certificates of the etcd port expire, as Unix time, and why the last reload failed."""

    etcd_certificate_expiry_seconds: Annotated[
        int | None, GAUGE, "Earliest expiry of the certificates loaded from etcd_cert_file, as Unix time in seconds."
    ]
    """None or absent without a certificate."""
    etcd_client_ca_expiry_seconds: Annotated[
        int | None,
        GAUGE,
        "Earliest expiry of the certificates loaded from etcd_client_ca_file, as Unix time in seconds.",
    ]
    """None or absent without a certificate."""
    etcd_client_ca_latest_expiry_seconds: int | None
    """Latest expiry in `etcd_client_ca_file`, as Unix time in seconds; None or absent without a certificate."""
    etcd_reload_error: str
    """Why the last reload of the certificates failed; absent if it succeeded."""


class TableUsage(TypedDict, total=False):
    """How full a table is that users share, and who holds most of it."""

    count: int
    """Number of entries."""
    limit: int
    """Number of entries at which only users who hold few get more; absent for connections."""
    top_holder: str
    """Who holds most entries, as `user NAME` or `host ADDRESS`; empty for the admin and for anonymous clients."""
    top_count: int
    """Number of entries of `top_holder`."""


class EtcdConnections(TypedDict, total=False):
    """The connections to the etcd port."""

    etcd_connections: Annotated[int, GAUGE, "Number of open client connections to the etcd port."]
    etcd_connections_max: Annotated[int, GAUGE, "Number of connections at which the etcd port rejects new clients."]
    etcd_connection_table: TableUsage
    """Who holds the connections to the etcd port."""


class EtcdRejections(TypedDict, total=False):
    """The calls that the etcd port has rejected with `too many requests`, because it could not serve them in time."""

    etcd_rejected_calls: Annotated[
        int,
        COUNTER,
        "Number of calls that the etcd port rejected with `too many requests`, because it could not serve them "
        "in time.",
    ]
    etcd_recent_rejected_calls: int
    """Number of calls that the etcd port has rejected in an overload, in about the last five to ten minutes."""
    etcd_busiest_host: str
    """The client host with the most recently rejected calls; empty for a Unix socket, or if there are no such calls."""
    etcd_busiest_host_rejected_calls: int
    """Number of recently rejected calls that came from `etcd_busiest_host`."""


class EtcdStatus(CertificateStatus, EtcdConnections, EtcdRejections, total=False):
    """The etcd process's report."""


class CoreStatus(ConsensusStatus, KvStatus, total=False):
    """The merged reports of consensus and the kv-server."""


class ProcessStatus(CoreStatus, LogStatus, EtcdStatus, total=False):
    """The report of any one process, as the supervisor stores it."""


class NodeStatus(CoreStatus, total=False):
    """The result of `status`: a node's identity, Raft state and statistics.

    A non-admin user receives only the keys that identify the node, cluster and leader, and show progress. Cumulative
    counts and histograms restart from 0 with the node's processes.
    """

    node_id: int
    """This node's ID."""
    cluster_id: int
    """The ID of the node's cluster."""
    boot_epoch: int
    """A counter that increases each time the node or its core processes start."""
    version: str
    """The node's version of danube-raft."""
    python: str
    """The node's Python version, with a note if the interpreter was built without optimisation."""


class PrefixSize(TypedDict):
    """What the keys under one prefix count towards the quota. Invalid UTF-8 in a key is escaped."""

    prefix: str
    """Up to two leading path segments. Each key counts under one prefix only."""
    live_bytes: int
    """Size of the current versions, in bytes."""
    history_bytes: int
    """Size of the past versions and deleted keys, in bytes."""
    largest_key: str
    """The key that counts most, including its history."""
    largest_key_bytes: int
    """Size of that key and its history, in bytes."""


class QuotaStatus(TypedDict):
    """The quota of the store, and how much of it is in use."""

    quota_bytes: int
    """The size at which the store rejects writes that need space, in bytes."""
    state_bytes: int
    """Size of the store as counted against its quota, in bytes."""
    previous_quota_bytes: NotRequired[int]
    """The quota before the change, in bytes. Only in the result of `set_quota`."""


# ---------------------------------------------------------------- diagnostics


PLANNED_TRANSFER = "planned_transfer"
"""The code of an election whose leader transferred leadership, for a reason other than being slow."""
OUT_OF_MEMORY = "out_of_memory"
"""The code of a restart for lack of memory, and the `details` of the node's rejections until it restarts."""
KILLED = "killed"
"""The code of any other restart of a process that exited with SIGKILL."""
NO_SPACE = "no_space"
"""The code of a backup that failed for lack of disk space."""
PYTHON_REPLACED = "python_replaced"
"""The code of a backup that failed because the node's Python is no longer installed."""
OTHER_CAUSE = "other"
"""The code of all other elections, restarts and failed backups. A reader treats an unknown code like this code."""


class ConsensusDiagnostics(TypedDict, total=False):
    """The part of `diagnostics` that consensus provides. Rows are sorted oldest first."""

    elections: Sequence[tuple[int, int, str, str]]
    """Rows of age in ms, term, event and text."""
    election_codes: Sequence[tuple[str, bool]]
    """For each row of `elections`: `planned_transfer` or `other`, and whether it concerns this node's leadership."""
    round_trips: Sequence[tuple[int, int]]
    """The node ID and median round-trip time in ms of each peer."""
    unresponsive_voters: Sequence[int]
    """On a leader, the node IDs of the voters that do not respond to its pings, which are larger than a packet."""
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
    """The configured interval between backups, in milliseconds."""
    backup_at_ms: int
    """Unix time in milliseconds of the latest backup; 0 if there is none."""
    backup_bytes: Annotated[int, GAUGE, "Size of the latest backup in backup_dir, in bytes."]
    """0 if there is none."""
    backups_failed: Annotated[
        int, COUNTER, "Number of times that a scheduled backup or its retention failed on this node. Both are retried."
    ]
    backups_future_dated: int
    """Number of this cluster's backups that are dated in the future, according to the node's clock."""
    backup_error: str
    """Why the last backup or its retention failed; empty if both succeeded."""
    backup_error_code: str
    """The cause of `backup_error`: `no_space`, `python_replaced`, or else `other`; empty if there is no error."""
    backup_keep: int
    """The configured number of backups to retain."""
    backup_keep_max: int | None
    """The highest `backup_keep` for which `backup_dir` has space, at the latest backup's size; None if unknown."""
    backup_on_data_volume: bool
    """Whether `backup_dir` shares its free space with the data directory; false before the first backup."""
    backup_retention_failed: bool
    """Whether `backup_error` concerns only the deletion of old backups."""
    backup_running: bool
    """Whether the node is taking a backup that has made progress within the last minute."""


class JobFailures(TypedDict, total=False):
    """When a background job of the kv-server last failed, as Unix time."""

    snapshots_failed_at_ms: int
    """Unix time in milliseconds of the last failed snapshot; absent if none has failed."""
    digests_failed_at_ms: int
    """Unix time in milliseconds of the last failed state digest; absent if none has failed."""


class DroppedLogLines(TypedDict, total=False):
    """The log lines that the node dropped instead of waiting for their reader."""

    log_lines_dropped: Annotated[
        int, COUNTER, "Number of log lines that were dropped because standard error did not accept them."
    ]
    log_dropped_at_ms: int
    """Unix time in milliseconds at which the node last dropped a log line; 0 if it has dropped none."""


class KeyDeliveryStatus(TypedDict, total=False):
    """The peer certificates of a node, and its deliveries of the cluster key."""

    key_delivery_error: str
    """Why the node cannot deliver the cluster key to other nodes; absent if no delivery is failing."""
    raft_certificate_expiry_seconds: Annotated[
        int,
        GAUGE,
        "Earliest expiry of the certificates in raft_cert_file and raft_client_cert_file, as Unix time in seconds.",
    ]
    """Absent without a certificate."""
    raft_ca_expiry_seconds: Annotated[
        int,
        GAUGE,
        "Expiry of the CA in raft_ca_file that issued the node's peer certificates, as Unix time in seconds.",
    ]
    """Absent without `raft_ca_file`."""


class SupervisorDiagnostics(
    DroppedLogLines,
    EtcdConnections,
    EtcdRejections,
    JobFailures,
    BackupStatus,
    CertificateStatus,
    KeyDeliveryStatus,
    total=False,
):
    """The part of `diagnostics` that the supervisor provides."""

    restarts: Annotated[
        int, COUNTER, "Number of restarts of the node's core processes (counted together) or of its etcd process."
    ]
    restart_reason: str
    """Human-readable text about the cause of the last restart; empty if there was none."""
    restart_code: str
    """The cause of the last restart: `out_of_memory`, `killed` (from outside), `space_available`, or else `other`."""
    restart_at_ms: int
    """Unix time in milliseconds of the last restart; 0 if there was none."""
    started_at_ms: int
    """Unix time in milliseconds at which the whole node started. Absent before release 0.12.0."""
    previous_stop: str
    """How the node had stopped before that: `planned` (on request) or `unplanned`; empty if it had never run."""
    etcd_unready: str
    """Why the etcd port keeps the node from being ready; empty if it does not."""
    etcd_unready_remedy: str
    """The advice with which `etcd_unready` ends; empty if it has none."""


class HostDiagnostics(TypedDict, total=False):
    """The kv-server's wall clock and resource usage."""

    wall_ms: int
    """The node's wall clock, as Unix time in milliseconds."""
    memory_bytes: int
    """Resident memory of the kv-server process, in bytes."""
    memory_left_bytes: int | None
    """Bytes that the kv-server can still allocate under all memory limits; None if that is unknown."""
    descriptors: int
    """Number of file descriptors that the kv-server has open."""
    descriptors_max: int
    """The kv-server's limit on open file descriptors."""


class NodeDiagnostics(ConsensusDiagnostics, SupervisorDiagnostics, HostDiagnostics, total=False):
    """The result of `diagnostics`: a node's recent activity, elections, restarts, backups and resource usage.

    Cumulative counts restart from 0 with the node, and the count of `etcd_rejected_calls` with the etcd process.
    """

    requests: Sequence[Sequence[float]]
    """Rows of age in ms, requests, errors, and the count, sum and maximum in ms of the write latencies.

    The requests exclude those that monitor the cluster, such as `status`.
    """
    connections_max: int
    """The setting `connections_max`; with 0, the maximum follows from `descriptors_max`."""
    watch_memory_bytes: int
    """An estimate of the memory that watches take."""
    watches_exhausted_by: str
    """Who holds most of that memory; absent unless the node rejects further watches of users who have many."""
    client_port_keys: Sequence[str]
    """For each cluster key of the node, the public key of the client port, in Z85. The active key comes first."""
    admin_keys: Sequence[str]
    """The public keys that the node's cluster key file authorizes as admin, in Z85."""
    connection_table: TableUsage
    """Who holds the connections to the client port."""
    read_table: TableUsage
    """Who holds the pending reads."""
    session_table: TableUsage
    """Who holds the sessions that are too recent to be evicted; only from a leader whose table is nearly full."""


# ---------------------------------------------------------------- usage


class UsageCounts(TypedDict):
    """The activity during a usage window, and the number of watches that are open now."""

    requests: int
    """Number of requests."""
    writes: int
    """Number of requests that were writes."""
    errors: int
    """Number of requests that failed."""
    received_bytes: int
    """Bytes of requests that the node received."""
    sent_bytes: int
    """Bytes of responses and events that the node sent."""
    watches: int
    """Number of open watches."""


class ClientIdentity(TypedDict):
    """The client at the other end of a connection."""

    host: str
    """The client's IP address; empty if unknown."""
    port: int
    """The client's TCP port; 0 if unknown."""
    user: str
    """The authenticated user; empty without authentication."""
    is_etcd: bool
    """Whether the client uses the etcd port."""


class ClientUsage(ClientIdentity, UsageCounts):
    """The load from one client connection."""


class PrefixUsage(UsageCounts):
    """The load on one key prefix."""

    prefix: str
    """The key prefix."""


class SlowRequest(ClientIdentity):
    """One of the slowest requests in a usage window."""

    took_ms: int
    """The request's latency in milliseconds."""
    op: str
    """The name of the operation."""
    key: str
    """The key or prefix of the request, which may be truncated."""


class NodeUsage(TypedDict):
    """The result of `usage`: the load on a node during the last `window_ms` milliseconds."""

    window_ms: int
    """The length of the period that this report covers, in milliseconds."""
    clients: Sequence[ClientUsage]
    """The load from each of the busiest client connections."""
    prefixes: Sequence[PrefixUsage]
    """The load on each of the busiest key prefixes."""
    slowest: Sequence[SlowRequest]
    """The slowest requests of the period, slowest first."""

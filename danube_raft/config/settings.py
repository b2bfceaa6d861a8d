"""All settings of a node, each with its default, its meaning and its range: first those that people set.

Units are in the names: `_ms`, `_bytes`, `_entries`. Addresses are `host:port`.

The result is a plain frozen dataclass. So the processes of a node rebuild it without the libraries that read files.

Limits that affect how an entry is applied are not settings, because all replicas must agree on them: see `kv/limits.py`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from danube_raft.config.addresses import is_loopback, split_address
from danube_raft.wire.limits import (
    FRAME_BYTES,
    FRAME_REQUESTS,
    MAX_EXPIRED_LEASES,
    REQUEST_BYTES,
    REQUEST_MS,
    WATCH_CREDIT_BYTES,
    WATCH_SILENCE_MS,
)

MIB = 1 << 20

NEVER = 1 << 62
"""As a time in ms."""

FRAME_ROOM_BYTES = 64 << 10
"""Room in a message between nodes for everything but its entries."""


def setting(default: Any, doc: str, low: int | None = None, high: int | None = None) -> Any:
    """Declare a setting; `low` and `high` are the lowest and highest values that are allowed."""
    return field(default=default, metadata={"doc": doc, "low": low, "high": high})


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of one node."""

    data_dir: str = setting("./danube-data", "directory for all data of the node")
    raft_listen: str = setting("127.0.0.1:7650", "address for peers")
    client_listen: str = setting("127.0.0.1:7750", "address for clients")
    raft_advertise: str = setting("", "address that peers use for this node; default: raft_listen")
    client_advertise: str = setting("", "address that clients use for this node; default: client_listen")
    seed_nodes: tuple[str, ...] = setting(
        (),
        "raft addresses of all nodes that form a cluster together, this one included; none: a cluster of its own",
    )
    join: bool = setting(
        False,
        "without keys, a node with an empty data_dir joins the cluster of its seeds at once, without `members add`",
    )
    expect_data: bool = setting(
        False, "refuse to start on an empty data_dir, since its volume may not be mounted yet"
    )
    cluster_key_file: str = setting(
        "",
        "file with the cluster's key, the same on every node (`danube-raft key new`); empty: no keys, no encryption",
    )
    insecure: bool = setting(False, "without a key, listen on addresses other than loopback all the same")
    etcd_listen: str = setting(
        "",
        "address for etcd's clients, over gRPC and JSON; empty: none. Needs `pip install 'danube-raft[etcd]'`",
    )
    etcd_advertise: str = setting("", "address that etcd's clients use for this node; default: etcd_listen")
    etcd_cert_file: str = setting(
        "", "certificate with which the node proves to etcd's clients who it is; empty: no TLS"
    )
    etcd_key_file: str = setting("", "private key of that certificate")
    etcd_client_ca_file: str = setting(
        "",
        "CA that signs the certificates of etcd's clients; a certificate's common name is its user",
    )
    etcd_certificates_admin: bool = setting(
        False,
        "give every certificate signed by etcd_client_ca_file all permissions while authentication is disabled",
    )
    etcd_plaintext_passwords: bool = setting(
        False, "accept passwords and tokens without TLS although etcd_listen is not a loopback address"
    )
    etcd_progress_ms: int = setting(
        600_000, "interval of progress notifications for idle etcd watches that request them", 10
    )
    etcd_batch_max_ms: int = setting(
        100,
        "how long requests of etcd's clients may wait for others while the processors are overloaded; 0: never",
        0,
        500,
    )
    health_listen: str = setting(
        "127.0.0.1:7850", "address of /health, /ready and /metrics over HTTP; empty: none"
    )
    health_open: bool = setting(
        False, "show reasons and metrics to others, too, if health_listen is not a loopback address"
    )
    log_level: str = setting("info", "debug, info, warning or error")
    log_format: str = setting("text", "text, or json: one object per log line")
    slow_request_ms: int = setting(
        1_000, "a request that takes longer is logged with the reason; 0: none", 0, 3_600_000
    )
    low_space_bytes: int = setting(
        512 * MIB,
        "free disk space below which (or below twice the last snapshot) writes that need space are refused",
        0,
    )
    snapshot_log_bytes: int = setting(
        64 * MIB, "log since the last snapshot, or the size of that if larger, that makes another due", 100
    )
    digest_ms: int = setting(
        600_000,
        "time between two digests of all nodes' states, which also raise the feature level; 0: only on request",
        0,
        1 << 40,
    )
    backup_dir: str = setting("", "directory into which the node writes backups; empty: it makes none")
    backup_ms: int = setting(3_600_000, "time between two backups", 1_000, 1 << 40)
    backup_keep: int = setting(24, "number of backups that stay in backup_dir", 1)
    connections_max: int = setting(
        0, "connections of clients; 0: half of the file descriptors that the node may open", 0
    )

    # All that follow are for tests and rare cases.

    heartbeat_ms: int = setting(150, "time between heartbeats of a leader", 10, 10_000)
    election_min_ms: int = setting(1_000, "shortest election timeout", 50, 60_000)
    election_max_ms: int = setting(2_000, "longest election timeout", 60, 120_000)
    retry_min_ms: int = setting(50, "shortest pause after a lost or split election", 1, 10_000)
    retry_max_ms: int = setting(300, "longest pause after a lost or split election", 2, 20_000)
    request_timeout_ms: int = setting(5_000, "deadline of a request that names none", 10, REQUEST_MS)
    propose_retry_ms: int = setting(500, "silence after which a batch is proposed again", 10, 60_000)
    expiry_check_ms: int = setting(100, "time between checks for due leases", 10, 60_000)
    lease_checkpoint_ms: int = setting(
        2_000, "idle time after which cluster time is written to the log", 100, 60_000
    )
    mark_interval_ms: int = setting(
        50, "delay of the durable mark behind the log; a younger loss is not detected", 1, 10_000
    )
    progress_ms: int = setting(1_000, "interval at which a process reports its progress", 50, 1_500)
    consensus_stuck_ms: int = setting(
        5_000, "consensus is killed after this time without progress", 500, 600_000
    )
    kv_stuck_ms: int = setting(
        10_000, "the kv-server is killed after this time without progress", 500, 600_000
    )
    log_stuck_ms: int = setting(
        15_000, "the log-writer is killed after this time without progress", 500, 600_000
    )
    space_check_ms: int = setting(5_000, "time between checks of the free disk space", 50, 60_000)
    disk_stable_ms: int = setting(
        300_000, "if the disk fails again within this time, the node stays down", 0, 86_400_000
    )
    stop_timeout_ms: int = setting(2_000, "time for the processes to end in order", 100, 60_000)
    watch_progress_ms: int = setting(10_000, "time between progress marks of a watch", 100, 600_000)
    watch_keep_alive_ms: int = setting(
        WATCH_SILENCE_MS, "silence after which a watch is dropped", WATCH_SILENCE_MS, 3_600_000
    )
    ballast_bytes: int = setting(32 * MIB, "size of a file that is deleted when the disk is full; 0: none", 0)
    client_frame_max_bytes: int = setting(
        FRAME_BYTES, "largest frame on the client port", FRAME_BYTES, 128 * MIB
    )
    body_max_requests: int = setting(
        FRAME_REQUESTS, "requests in one body; what follows is refused", FRAME_REQUESTS, 1_000_000
    )
    peer_frame_max_bytes: int = setting(
        4 * MIB, "largest frame on the peer port", REQUEST_BYTES + FRAME_ROOM_BYTES, 256 * MIB
    )
    client_queue_max_messages: int = setting(64, "replies that wait for one connection", 10, 1_000_000)
    batch_max_bytes: int = setting(MIB, "a batch is closed before it is larger than this", 1_024, 64 * MIB)
    append_max_bytes: int = setting(MIB, "entries in one AppendEntries, unless one entry is larger", 1_024)
    inflight_max_messages: int = setting(64, "unanswered AppendEntries per peer", 1, 10_000)
    inflight_max_bytes: int = setting(16 * MIB, "unanswered AppendEntries per peer", 1_024)
    uncommitted_max_bytes: int = setting(256 * MIB, "log that is not committed yet; more is refused", MIB)
    waiting_max_commands: int = setting(10_000, "commands of clients that wait for a reply", 1)
    waiting_max_bytes: int = setting(64 * MIB, "commands of clients that wait for a reply", MIB)
    unacked_write_max_bytes: int = setting(64 * MIB, "writes that the log-writer has not confirmed", MIB)
    unapplied_max_bytes: int = setting(64 * MIB, "committed entries that are not applied yet", MIB)
    log_cache_bytes: int = setting(32 * MIB, "payloads of the newest entries kept in memory", MIB)
    read_log_max_bytes: int = setting(MIB, "entries read back from the log at a time", 1_024)
    drain_max_messages: int = setting(1_000, "messages taken from one socket in one turn", 1, 100_000)
    drain_max_ms: int = setting(100, "time after which a turn takes no more messages from a socket", 1, 1_000)
    turn_work_max: int = setting(
        100_000, "keys and events that all clients together read in one turn; the rest waits", 100
    )
    turn_reply_max_bytes: int = setting(
        16 * MIB, "answers to all that is read in one turn; the rest waits", MIB
    )
    snapshot_backoff_max_ms: int = setting(
        30_000,
        "longest rest between two snapshots, which goes by what one takes, and the pause after one that failed",
        10,
        3_600_000,
    )
    snapshot_max_ms: int = setting(
        600_000, "a snapshot that is not finished after this time is given up", 1_000, 86_400_000
    )
    snapshot_tail_entries: int = setting(
        1_000, "log kept before the newest snapshot, for followers that lag a little", 0
    )
    snapshot_tail_bytes: int = setting(16 * MIB, "most log kept before the newest snapshot, roughly", 0)
    snapshot_chunk_bytes: int = setting(MIB, "chunk of a snapshot that is sent to another node", 16)
    snapshot_window_chunks: int = setting(2, "chunks of a snapshot under way to one node", 1, 64)
    snapshot_pin_ms: int = setting(
        600_000, "time for which the log behind a snapshot that is being sent is kept", 1_000, 86_400_000
    )
    snapshot_pin_bytes: int = setting(
        1_024 * MIB, "most log that is kept behind a snapshot that is being sent", 1_024
    )
    page_max_bytes: int = setting(MIB, "records in one answer", 1_024, 16 * MIB)
    page_max_records: int = setting(5_000, "records in one answer", 1, 100_000)
    history_max_events: int = setting(100_000, "events kept for watches and reads in the past", 10)
    history_max_bytes: int = setting(128 * MIB, "events kept for watches and reads in the past", 1_024)
    delete_max_keys: int = setting(
        100_000, "keys that a prefix delete removes in one revision; more keys take several", 1
    )
    expire_max_leases: int = setting(
        MAX_EXPIRED_LEASES, "leases in one expiry command", 1, MAX_EXPIRED_LEASES
    )
    watches_per_connection_max: int = setting(1_000, "watches on one connection", 1)
    watch_frame_max_bytes: int = setting(MIB, "events in one frame of a watch", 1_024, 16 * MIB)
    watch_credit_max_bytes: int = setting(16 * MIB, "most credit that a watch may hold", WATCH_CREDIT_BYTES)

    @property
    def raft_address(self) -> str:
        return self.raft_advertise or self.raft_listen

    @property
    def client_address(self) -> str:
        return self.client_advertise or self.client_listen

    @property
    def etcd_url(self) -> str:
        """Where etcd's clients find this node; empty: nowhere."""
        address = self.etcd_advertise or self.etcd_listen
        return address and f"{'https' if self.etcd_cert_file else 'http'}://{address}"

    @property
    def is_exposed(self) -> bool:
        """Whether other hosts can reach the client port or the peer port without an access key."""
        hosts = [split_address(name, getattr(self, name))[0] for name in ("raft_listen", "client_listen")]
        return not self.cluster_key_file and not all(map(is_loopback, hosts))

    def to_json(self) -> str:
        """Encode the settings for a child process."""
        return json.dumps(asdict(self))

    @staticmethod
    def from_json(text: str) -> Config:
        values: dict[str, Any] = json.loads(text)
        # JSON knows no tuples.
        values["seed_nodes"] = tuple(values["seed_nodes"])
        return Config(**values)


def documentation() -> dict[str, str]:
    """The line of documentation of each setting."""
    return {f.name: str(f.metadata["doc"]) for f in fields(Config)}

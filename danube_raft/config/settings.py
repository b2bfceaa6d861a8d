"""Declares every setting of a node with its section, default, range and description.

The unit is part of the name: `_ms`, `_bytes`, `_entries`. Addresses are `host:port`. The descriptions are published in
the settings reference, and the first sentence of each also appears in validation errors.

`Config` is a plain frozen dataclass, so that child processes can rebuild it without importing the YAML parser.

Limits that affect how an entry is applied are not settings, because all replicas must agree on them: see
`kv/limits.py`.
"""

from __future__ import annotations

import json
from dataclasses import InitVar, asdict, dataclass, field, fields
from typing import Any, NamedTuple

from danube_raft.config.access_policy import AccessPolicy
from danube_raft.config.addresses import LOCAL, is_loopback, local_socket_path, split_address, split_listen_address
from danube_raft.config.etcd_urls import EtcdUrl, parse_urls
from danube_raft.wire.limits import (
    DEFAULT_MAX_REQUEST_BYTES,
    DEFAULT_MAX_TXN_STEPS,
    GUARANTEED_FRAME_BYTES,
    GUARANTEED_REQUESTS_PER_FRAME,
    MAX_COMMAND_BYTES,
    MAX_LEASES_PER_COMMAND,
    MAX_QUOTA_BYTES,
    MAX_REQUEST_BYTES,
    MAX_REQUEST_DURATION_MS,
    MAX_TXN_OPERATIONS,
    MIN_WATCH_IDLE_TIMEOUT_MS,
    WATCH_CREDIT_BYTES,
)

MIB = 1 << 20

NEVER = 1 << 62
"""A time in ms that is never reached."""

DEFAULT_HISTORY_MAX_EVENTS = 100_000

FRAME_OVERHEAD_BYTES = 64 << 10
"""Space reserved in a peer message for everything except its entries."""


SNAPSHOT_LIMIT_BASE_BYTES = 2_048 * MIB
"""The state size for which the limits on a snapshot's duration and retained log are specified."""


def scale_snapshot_limit(limit: int, state_bytes: int) -> int:
    """Scale a limit in proportion to a larger state, so that raising the quota demands no faster disk or network."""
    return max(limit, limit * state_bytes // SNAPSHOT_LIMIT_BASE_BYTES)


class Section(NamedTuple):
    """A group of settings in the reference.

    Unstable settings exist for internal tuning and tests. Their effect and defaults are not documented as stable.
    """

    title: str
    unstable: bool = False


STORAGE = Section("Storage")
ADDRESSES = Section("Addresses")
BOOTSTRAP = Section("Bootstrapping")
SECURITY = Section("Security")
ETCD = Section("etcd API")
MONITORING = Section("Monitoring and logging")
BACKUPS = Section("Backups")
CONNECTIONS = Section("Connections")
TIMING = Section("Raft timing")
HISTORY = Section("History retention")
RAFT = Section("Raft replication and retries", unstable=True)
REQUESTS = Section("Request limits", unstable=True)
LEASES = Section("Lease expiry", unstable=True)
DISK = Section("Log and disk", unstable=True)
SUPERVISION = Section("Process supervision", unstable=True)
WATCHES = Section("Watches", unstable=True)
LOOP = Section("Event loop", unstable=True)
SNAPSHOTS = Section("Snapshots", unstable=True)


def setting(section: Section, default: Any, *, doc: str, low: int | None = None, high: int | None = None) -> Any:
    """Declare a setting. `low` and `high` are the inclusive bounds of its value."""
    metadata = {"doc": doc, "low": low, "high": high, "section": section.title, "unstable": section.unstable}
    return field(default=default, metadata=metadata)


@dataclass(frozen=True)
class Config:
    """The settings of one node."""

    # fmt: off
    data_dir: str = setting(STORAGE, "./danube-data",
        doc="Directory that holds all data of the node. Do not store anything else in it.")
    raft_listen: str = setting(ADDRESSES, "127.0.0.1:7650",
        doc="Address on which the node listens for other nodes, or a comma-separated list of addresses. A node without "
            "peers may use port 0, which means any free port.")
    client_listen: str = setting(ADDRESSES, "127.0.0.1:7750",
        doc="Address on which the node listens for clients of the native protocol. With `local`, the node listens "
            "only on a Unix socket in `data_dir`, which gives admin permission to the node's user and root. Commands "
            "connect to that socket with `--data-dir`.")
    raft_advertise: str = setting(ADDRESSES, "",
        doc="Address that other nodes use to reach this node. If empty, the first address of `raft_listen` is "
            "used, which must then not be a wildcard address. A node without peers may advertise any address.")
    client_advertise: str = setting(ADDRESSES, "",
        doc="Address that clients use to reach this node. If empty, `client_listen` is used, which must then not be a "
            "wildcard address.")
    seed_nodes: tuple[str, ...] = setting(BOOTSTRAP, (),
        doc="Raft addresses of all nodes that bootstrap the cluster, including this node. At most 7 are allowed. If "
            "empty, a new node starts a single-node cluster. A wildcard such as `0.0.0.0` means `127.0.0.1`.")
    join: bool = setting(BOOTSTRAP, False,
        doc="Join the cluster of `seed_nodes` automatically if `data_dir` is empty, without waiting for `danube-raft "
            "members add`. Has no effect with a cluster key.")
    may_bootstrap: bool = setting(BOOTSTRAP, True,
        doc="Allow a node with an empty `data_dir` to start a new cluster. If false, it only joins the running cluster "
            "of `seed_nodes`. Corresponds to etcd's `--initial-cluster-state`.")
    expect_data: bool = setting(BOOTSTRAP, False,
        doc="Fail to start if `data_dir` is empty. This protects against starting before the data volume is mounted. "
            "Enable it after the first start of the node.")
    convert_etcd_data: bool = setting(BOOTSTRAP, False,
        doc="Convert the data of a stopped etcd member in `data_dir`, together with the nodes that replace the other "
            "members. If false, a new node rejects a directory that holds etcd's data.")
    etcd_wal_dir: str = setting(BOOTSTRAP, "",
        doc="Directory of etcd's WAL (`--wal-dir`), which `convert_etcd_data` reads and fences. If empty, it is "
            "`member/wal` in `data_dir`. The node's own log is always in `data_dir`.")
    cluster_key_file: str = setting(SECURITY, "",
        doc="File that contains the cluster key, which must be the same on every node. Generate it with `danube-raft "
            "key new`. Without it or `raft_cert_file`, the Raft and client ports use neither authentication nor "
            "encryption.")
    raft_cert_file: str = setting(SECURITY, "",
        doc="TLS certificate of the Raft port, as an alternative to `cluster_key_file`. The nodes generate the cluster "
            "key, deliver it to each other over mutual TLS, and store it in `data_dir`.")
    raft_key_file: str = setting(SECURITY, "",
        doc="Private key of the certificate in `raft_cert_file`. If empty, the private key is read from the "
            "certificate file.")
    raft_ca_file: str = setting(SECURITY, "",
        doc="CA certificates that verify the certificates of other nodes. Required with `raft_cert_file`, except "
            "that `etcd_access_rules` defaults to the system's CAs, as etcd does.")
    raft_client_cert_file: str = setting(SECURITY, "",
        doc="TLS certificate with which this node connects to other nodes. If empty, `raft_cert_file` is used.")
    raft_client_key_file: str = setting(SECURITY, "",
        doc="Private key of the certificate in `raft_client_cert_file`. If empty, the private key is read from the "
            "certificate file.")
    raft_crl_file: str = setting(SECURITY, "",
        doc="Certificate revocation list for the certificates of other nodes, in DER or PEM format.")
    raft_allowed_cns: str = setting(SECURITY, "",
        doc="Comma-separated common names, one of which the certificate of another node must have. If empty, any "
            "common name is accepted.")
    raft_allowed_hostnames: str = setting(SECURITY, "",
        doc="Comma-separated host names or IP addresses, for one of which the certificate of another node must be "
            "valid. If empty, any name is accepted.")
    raft_skip_client_san: bool = setting(SECURITY, False,
        doc="Accept the certificate of a connecting node even if it is not valid for the connection's source address, "
            "as is necessary behind NAT.")
    raft_auto_tls: bool = setting(SECURITY, False,
        doc="Deliver the cluster key over TLS without certificates, unless `raft_cert_file` is set. This prevents "
            "eavesdropping, but does not authenticate the nodes.")
    insecure: bool = setting(SECURITY, False,
        doc="Allow listening on non-loopback addresses without a cluster key. Anyone who can reach the node then has "
            "full access.")
    tls_min_version: str = setting(SECURITY, "TLS1.2",
        doc="Lowest version of TLS that the node accepts. Either `TLS1.2` or `TLS1.3`.")
    tls_max_version: str = setting(SECURITY, "",
        doc="Highest version of TLS that the node accepts. Either `TLS1.2`, `TLS1.3`, or empty for no limit.")
    tls_cipher_suites: str = setting(SECURITY, "",
        doc="Comma-separated cipher suites for TLS 1.2, such as `TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256`. If empty, "
            "Python's defaults apply.")
    etcd_listen: str = setting(ETCD, "",
        doc="Address or comma-separated URLs on which the node serves the etcd v3 API, over gRPC and JSON. The "
            "schemes are `http`, `https`, `unix` and `unixs`. If empty, the API is disabled. Requires the `etcd` "
            "extra of the package.")
    etcd_advertise: str = setting(ETCD, "",
        doc="Address or comma-separated URLs that etcd clients use to reach this node. If empty, `etcd_listen` is "
            "used, which must then not be a wildcard address.")
    etcd_http_listen: str = setting(ETCD, "",
        doc="Comma-separated URLs that serve everything except gRPC. If set, `etcd_listen` serves only gRPC.")
    etcd_metrics_listen: str = setting(ETCD, "",
        doc="Comma-separated URLs that serve only etcd's `/livez`, `/readyz`, `/health` and `/metrics`. Clients need "
            "no credentials, except for a certificate on a URL with TLS if `etcd_client_ca_file` is set.")
    etcd_socket_mode: str = setting(ETCD, "",
        doc="Permissions of the etcd port's Unix sockets, in octal. If empty, the umask with which the node was "
            "started applies.")
    etcd_json_gateway: bool = setting(ETCD, True,
        doc="Serve the etcd API as JSON under `/v3/`, in addition to gRPC.")
    etcd_host_whitelist: str = setting(ETCD, "",
        doc="Comma-separated host names that the `Host` header of an HTTP request without TLS may have. If empty or "
            "`*`, all names are allowed.")
    etcd_access_rules: bool = setting(ETCD, False,
        doc="Give etcd clients the access that etcd would give them, even with a cluster key. Every client that can "
            "connect then has full access until authentication is enabled, passwords need no TLS, and `/metrics` "
            "needs no credentials. Without a cluster key, the Raft port may be open to other hosts, even with "
            "authentication enabled.")
    member_name: str = setting(ETCD, "",
        doc="Name under which etcd's member list shows this node. If it never had a name, its Raft address is "
            "shown.")
    etcd_peer_urls: str = setting(ETCD, "",
        doc="Comma-separated peer URLs that etcd's member list shows for this node. If they include its Raft address, "
            "peers try the other URLs while that address is unreachable. Once the cluster has stored URLs, only "
            "`etcdctl member update` or a new Raft address changes them. If empty, "
            "`http://` and the Raft address are shown.")
    etcd_max_learners: int = setting(ETCD, 0, low=0,
        doc="Number of learners at which etcd's MemberAdd rejects another learner, or 0 for no limit. The leader's "
            "value applies. Corresponds to etcd's `--max-learners`.")
    etcd_cert_file: str = setting(ETCD, "",
        doc="TLS server certificate for the etcd port. A plain address in `etcd_listen` uses TLS only if "
            "this is set.")
    etcd_key_file: str = setting(ETCD, "",
        doc="Private key of the certificate in `etcd_cert_file`. If empty, the private key is read from the "
            "certificate file.")
    etcd_client_ca_file: str = setting(ETCD, "",
        doc="CA certificates that verify the certificates of etcd clients. The common name of a certificate is the "
            "user name. If set, every client must present a certificate, except that a password is enough with a "
            "cluster key and `auth enable`. If empty, no client certificate is requested.")
    etcd_client_crl_file: str = setting(ETCD, "",
        doc="Revocation list, in DER or PEM format, of client certificates that are rejected. As in etcd, only its "
            "serial numbers are used.")
    etcd_allowed_hostnames: str = setting(ETCD, "",
        doc="Comma-separated host names or IP addresses. If set, a client certificate must be valid for one of them.")
    etcd_auto_tls: bool = setting(ETCD, False,
        doc="Generate a self-signed certificate in `data_dir` if `etcd_cert_file` is not set.")
    etcd_certificate_users: bool = setting(ETCD, True,
        doc="Use the common name of a client certificate as the user name. If false, a certificate only permits the "
            "connection. Corresponds to etcd's `--client-cert-auth`.")
    etcd_certificates_admin: bool = setting(ETCD, False,
        doc="Grant all permissions to every certificate signed by `etcd_client_ca_file` while authentication is "
            "disabled.")
    etcd_plaintext_passwords: bool = setting(ETCD, False,
        doc="Accept passwords and tokens without TLS even if `etcd_listen` is not a loopback address. `insecure` does "
            "not imply this setting.")
    etcd_token_ttl_ms: int = setting(ETCD, 300_000, low=0, high=1 << 40,
        doc="Lifetime of a login token, or 0 if tokens do not expire. Use the same value on all nodes.")
    etcd_token_renewal: bool = setting(ETCD, True,
        doc="Count `etcd_token_ttl_ms` from the last use of a token on this node, as etcd does for simple tokens, "
            "instead of from the login.")
    etcd_progress_ms: int = setting(ETCD, 600_000, low=10,
        doc="Interval between progress notifications on idle etcd watches that request them. Corresponds to etcd's "
            "`--watch-progress-notify-interval`.")
    etcd_batch_max_ms: int = setting(ETCD, 100, low=0, high=500,
        doc="Maximum time for which etcd writes and linearizable reads are delayed to form larger batches while the "
            "CPUs are overloaded. 0 disables the delay.")
    health_listen: str = setting(MONITORING, "127.0.0.1:7850",
        doc="Address of the HTTP endpoints `/health`, `/ready` and `/metrics`. If empty, the endpoints are disabled.")
    health_open: bool = setting(MONITORING, False,
        doc="Serve metrics and the reasons for failed health checks even if `health_listen` is not a loopback "
            "address. They are served without authentication.")
    log_level: str = setting(MONITORING, "info",
        doc="Minimum severity of logged messages. One of `debug`, `info`, `warning` or `error`.")
    log_format: str = setting(MONITORING, "text",
        doc="Format of the log output. Either `text`, or `json` for one object per line.")
    slow_request_ms: int = setting(MONITORING, 1_000, low=0, high=3_600_000,
        doc="Duration above which a request is logged as slow, with the cause of the delay. 0 disables slow-request "
            "logging.")
    quota_bytes: int = setting(STORAGE, 0, low=0, high=MAX_QUOTA_BYTES,
        doc="Initial quota of the store, at least 1 MiB, or 0 to use the cluster's quota, which is 2 GiB by default. "
            "A cluster stores the first value that a member specifies. After that, only `danube-raft quota set` "
            "or `set_quota_at_start` changes the quota, and a node with a different value logs a warning. Corresponds "
            "to etcd's `--quota-backend-bytes`.")
    set_quota_at_start: bool = setting(STORAGE, False,
        doc="Replace the cluster's quota with `quota_bytes` once after each start of the node, so that editing the "
            "setting and restarting changes the quota, as in etcd. This undoes an earlier `danube-raft quota set`.")
    low_space_bytes: int = setting(STORAGE, 512 * MIB, low=0,
        doc="Free disk space below which the node rejects writes that need more space. The threshold is twice the "
            "size of the last snapshot if that is larger. The default is at most 1/8 of the volume.")
    memory_limit_bytes: int = setting(STORAGE, 0, low=0,
        doc="Memory that the node's processes may use. The store stops growing before they reach it. With 0, the node "
            "uses the lowest of its cgroup limits, its resource limits and the host's RAM. Specify it if other "
            "processes share that memory.")
    max_request_bytes: int = setting(STORAGE, DEFAULT_MAX_REQUEST_BYTES, low=1,
        doc="Maximum size of a write request that this node accepts. Requests above 32 MiB always fail, and a value "
            "below the default applies only to the etcd port. Corresponds to etcd's `--max-request-bytes`.")
    max_txn_ops: int = setting(STORAGE, DEFAULT_MAX_TXN_STEPS, low=1,
        doc="Maximum number of conditions, and of operations in each branch, of a transaction that this node accepts. "
            "More than 10,000 in all of its branches together always fail, and a value below the default applies only "
            "to the etcd port. Corresponds to etcd's `--max-txn-ops`.")
    snapshot_log_bytes: int = setting(STORAGE, 64 * MIB, low=100,
        doc="Amount of Raft log after which a node takes its next regular snapshot. The threshold is the size of the "
            "last snapshot if that is larger, and lower while disk space is short. The default is at most 1/16 of the "
            "volume. Unless this is set, a node also takes early snapshots, which keep its start short.")
    digest_ms: int = setting(MONITORING, 600_000, low=0, high=1 << 40,
        doc="Interval between digests, which compare the state of all nodes to detect divergence. A digest also "
            "raises the feature level once all members support a higher level. With 0, digests run only on request "
            "and while a new cluster determines its level.")
    backup_dir: str = setting(BACKUPS, "",
        doc="Directory or `s3://BUCKET/PREFIX` to which the node writes scheduled backups. A directory must be outside "
            "`data_dir`. S3 requires the `s3` extra of the package. If empty, scheduled backups are disabled.")
    backup_recipients_file: str = setting(BACKUPS, "",
        doc="File with the age public keys to which scheduled backups are encrypted, one per line. It is read for each "
            "backup. Requires the `age` extra of the package. If empty, backups are not encrypted.")
    backup_ms: int = setting(BACKUPS, 3_600_000, low=1_000, high=1 << 40,
        doc="Interval between scheduled backups.")
    backup_keep: int = setting(BACKUPS, 24, low=1,
        doc="Number of backups retained in `backup_dir`. Older backups are deleted.")
    connections_max: int = setting(CONNECTIONS, 0, low=0,
        doc="Maximum number of client connections per port. 0 means the limit on open files minus 2,048, but at least "
        "half of it, for the client port, and that limit minus 150 for the etcd port. "
        "Admins and other nodes may exceed it on the client port.")
    heartbeat_ms: int = setting(TIMING, 150, low=10, high=10_000,
        doc="Interval between the leader's heartbeats. Must be at most a third of `election_min_ms`.")
    election_min_ms: int = setting(TIMING, 1_000, low=50, high=60_000,
        doc="Lower bound of the randomized election timeout. A follower starts an election if it does not hear from a "
            "leader within the timeout.")
    election_max_ms: int = setting(TIMING, 2_000, low=60, high=120_000,
        doc="Upper bound of the randomized election timeout. Must be greater than `election_min_ms`.")
    retry_min_ms: int = setting(RAFT, 50, low=1, high=10_000,
        doc="Lower bound of the random delay before a lost or split election is retried. Also the delay before a "
            "rejected proposal is retried.")
    retry_max_ms: int = setting(RAFT, 300, low=2, high=20_000,
        doc="Upper bound of the random delay before a lost or split election is retried. Must be greater than "
            "`retry_min_ms`.")
    request_timeout_ms: int = setting(REQUESTS, 5_000, low=10, high=MAX_REQUEST_DURATION_MS,
        doc="Timeout of client requests that do not specify their own.")
    propose_retry_ms: int = setting(RAFT, 500, low=10, high=60_000,
        doc="Time without a result after which a node checks whether a batch of writes was lost.")
    expiry_check_ms: int = setting(LEASES, 100, low=10, high=60_000,
        doc="Interval between checks for expired leases.")
    lease_checkpoint_ms: int = setting(LEASES, 2_000, low=100, high=60_000,
        doc="Idle time after which the cluster time is written to the Raft log, if any lease exists.")
    mark_interval_ms: int = setting(DISK, 50, low=1, high=10_000,
        doc="Maximum delay before the durable mark is updated. The mark records how much of the log was fsynced, so "
            "that a node detects lost writes at startup. The loss of writes newer than the mark is not detected.")
    progress_ms: int = setting(SUPERVISION, 1_000, low=50, high=1_500,
        doc="Interval at which each process of the node reports progress to the supervisor. Each `*_stuck_ms` setting "
            "must be at least three times as long.")
    consensus_stuck_ms: int = setting(SUPERVISION, 5_000, low=500, high=600_000,
        doc="Time without progress after which the supervisor kills the consensus process. Waiting for the disk does "
            "not count.")
    kv_stuck_ms: int = setting(SUPERVISION, 10_000, low=500, high=600_000,
        doc="Time without progress after which the supervisor kills the kv-server or the etcd port's process. "
            "Waiting for the disk does not count.")
    log_stuck_ms: int = setting(SUPERVISION, 15_000, low=500, high=600_000,
        doc="Time without progress after which the supervisor kills the log-writer process. Waiting for the disk does "
            "not count.")
    space_check_ms: int = setting(DISK, 5_000, low=50, high=60_000,
        doc="Maximum interval between checks of the free disk space.")
    disk_stable_ms: int = setting(SUPERVISION, 300_000, low=0, high=86_400_000,
        doc="Period after a disk failure in which a second failure stops the node instead of restarting it.")
    stop_timeout_ms: int = setting(SUPERVISION, 2_000, low=100, high=60_000,
        doc="Time that the processes of the node have to shut down gracefully before they are killed. It grows in "
            "proportion for a state above 2 GiB.")
    watch_progress_ms: int = setting(WATCHES, 10_000, low=100, high=600_000,
        doc="Interval between progress marks, which report the current revision to a watch.")
    watch_keep_alive_ms: int = setting(WATCHES, MIN_WATCH_IDLE_TIMEOUT_MS, low=MIN_WATCH_IDLE_TIMEOUT_MS,
        high=3_600_000, doc="Time without credit or a keep-alive after which the node closes a native client's watch.")
    ballast_bytes: int = setting(DISK, 32 * MIB, low=0,
        doc="Size of the ballast file, which reserves disk space and is deleted when the disk is full. 0 disables the "
            "ballast file. The default is at most 1/32 of the volume.")
    client_frame_max_bytes: int = setting(REQUESTS, GUARANTEED_FRAME_BYTES, low=GUARANTEED_FRAME_BYTES, high=128 * MIB,
        doc="Maximum size of a frame received on the client port. It grows with `max_request_bytes`.")
    body_max_requests: int = setting(REQUESTS, GUARANTEED_REQUESTS_PER_FRAME, low=GUARANTEED_REQUESTS_PER_FRAME,
        high=1_000_000,
        doc="Maximum number of requests in one frame from a client. Further requests in the frame are rejected.")
    peer_frame_max_bytes: int = setting(RAFT, 4 * MIB, low=DEFAULT_MAX_REQUEST_BYTES + FRAME_OVERHEAD_BYTES,
        high=256 * MIB,
        doc="Maximum size of a frame received on the Raft port. Must exceed `append_max_bytes`, `batch_max_bytes` and "
            "`snapshot_chunk_bytes` by at least 64 KiB. Larger writes travel in chunks.")
    client_queue_max_messages: int = setting(REQUESTS, 64, low=10, high=1_000_000,
        doc="Maximum number of outgoing messages queued for one client connection.")
    batch_max_bytes: int = setting(RAFT, MIB, low=1_024, high=64 * MIB,
        doc="Maximum size of the batch of writes in one log entry. A larger write forms a batch of its own.")
    append_max_bytes: int = setting(RAFT, MIB, low=1_024,
        doc="Maximum total size of the entries in one AppendEntries message. A larger entry is sent alone.")
    inflight_max_messages: int = setting(RAFT, 64, low=1, high=10_000,
        doc="Maximum number of unacknowledged AppendEntries messages per peer.")
    inflight_max_bytes: int = setting(RAFT, 16 * MIB, low=1_024,
        doc="Maximum total size of unacknowledged AppendEntries messages per peer. A peer that holds them in memory "
            "and waits for its disk may receive 50% more.")
    uncommitted_max_bytes: int = setting(RAFT, 256 * MIB, low=MIB,
        doc="Maximum total size of uncommitted entries in the leader's log. Further proposals are rejected.")
    waiting_max_commands: int = setting(REQUESTS, 10_000, low=1,
        doc="Maximum number of client commands that wait for a response.")
    waiting_max_bytes: int = setting(REQUESTS, 64 * MIB, low=MIB,
        doc="Maximum total size of the client commands that wait for a response. It grows with `max_request_bytes`.")
    unacked_write_max_bytes: int = setting(DISK, 64 * MIB, low=MIB,
        doc="Maximum total size of the log writes that the log-writer process has not yet confirmed as durable.")
    unapplied_max_bytes: int = setting(RAFT, 64 * MIB, low=MIB,
        doc="Maximum total size of the committed entries that were passed to the state machine but are not yet "
            "applied.")
    log_cache_bytes: int = setting(DISK, 32 * MIB, low=MIB,
        doc="Memory for the cache of the newest log entries.")
    read_log_max_bytes: int = setting(DISK, MIB, low=1_024,
        doc="Maximum total size of the log entries read from disk in one batch. While fsync is slow, "
            "a value of at least 1 MiB grows up to `inflight_max_bytes`.")
    drain_max_messages: int = setting(LOOP, 1_000, low=1, high=100_000,
        doc="Maximum number of messages received from one socket per event-loop iteration.")
    drain_max_ms: int = setting(LOOP, 100, low=1, high=1_000,
        doc="Maximum time spent receiving from one socket per event-loop iteration.")
    turn_work_max: int = setting(LOOP, 100_000, low=100,
        doc="Maximum number of keys and watch events read for all clients per event-loop iteration. The remaining "
            "work is deferred.")
    turn_reply_max_bytes: int = setting(LOOP, 16 * MIB, low=MIB,
        doc="Maximum total size of the read responses and watch events produced per event-loop iteration. The "
            "remaining work is deferred.")
    snapshot_backoff_max_ms: int = setting(SNAPSHOTS, 30_000, low=10, high=3_600_000,
        doc="Upper bound of the pause between two snapshots, which grows with the time that a snapshot takes. Also "
            "the pause after a failed snapshot.")
    snapshot_max_ms: int = setting(SNAPSHOTS, 600_000, low=1_000, high=86_400_000,
        doc="Time after which an unfinished snapshot or digest is aborted. It grows in proportion for a state "
            "above 2 GiB.")
    snapshot_tail_entries: int = setting(SNAPSHOTS, 1_000, low=0,
        doc="Number of log entries retained before the newest snapshot, so that a follower that lags slightly can "
            "catch up from the log. The log always reaches back to the older snapshot too. Also the maximum lag at "
            "which a learner can be promoted.")
    snapshot_tail_bytes: int = setting(SNAPSHOTS, 16 * MIB, low=0,
        doc="Approximate limit on the total size of the entries that `snapshot_tail_entries` retains. The default "
            "is at most 1/64 of the volume.")
    snapshot_chunk_bytes: int = setting(SNAPSHOTS, MIB, low=16,
        doc="Size of the chunks in which a snapshot is sent to another node.")
    snapshot_window_chunks: int = setting(SNAPSHOTS, 2, low=1, high=64,
        doc="Maximum number of snapshot chunks in flight to one node. The default value grows with the transfer "
            "rate, up to 32 chunks or half of `unacked_write_max_bytes`.")
    snapshot_pin_ms: int = setting(SNAPSHOTS, 600_000, low=1_000, high=86_400_000,
        doc="Maximum time for which the log is retained for a node that lags or receives a snapshot, and makes no "
            "progress. For a node that receives a snapshot above 2 GiB, it grows in proportion.")
    snapshot_pin_bytes: int = setting(SNAPSHOTS, 1_024 * MIB, low=1_024,
        doc="Maximum size of the log that is retained for a node that receives a snapshot. It grows in proportion "
            "for a snapshot above 2 GiB. The default is at most 1/4 of the volume.")
    page_max_bytes: int = setting(REQUESTS, MIB, low=1_024, high=16 * MIB,
        doc="Maximum total size of the records in one response. Larger results are paginated.")
    page_max_records: int = setting(REQUESTS, 5_000, low=1, high=100_000,
        doc="Maximum number of records in one response. Larger results are paginated.")
    history_max_events: int = setting(HISTORY, DEFAULT_HISTORY_MAX_EVENTS, low=0,
        doc="Number of changes retained for watches and for reads at past revisions: at least 10, or 0 for no limit. "
            "Older changes are compacted automatically. Does not apply if `history_retention_ms` or "
            "`history_retention_revisions` is set.")
    history_max_bytes: int = setting(HISTORY, 128 * MIB, low=1_024,
        doc="Total size of the changes retained for watches and for reads at past revisions. The history is compacted "
            "when it exceeds this limit, even if a retention setting covers it. The default is at most 1/16 of the "
            "volume.")
    history_retention_ms: int = setting(HISTORY, 0, low=0,
        doc="Age up to which changes are retained: at least 1 second, or 0 for no retention by age. Corresponds to "
            "etcd's auto-compaction mode `periodic`.")
    history_retention_revisions: int = setting(HISTORY, 0, low=0,
        doc="Number of revisions retained before the current revision, or 0 for no retention by revisions. "
            "Corresponds to etcd's auto-compaction mode `revision`.")
    history_check_ms: int = setting(HISTORY, 300_000, low=100,
        doc="Interval at which the changes that the retention settings do not cover are compacted. It is adjusted to "
            "between 0.1% and 10% of `history_retention_ms`, if that is set.")
    delete_max_keys: int = setting(REQUESTS, 100_000, low=1,
        doc="Maximum number of keys that a prefix delete removes in one revision. A larger delete is rejected "
            "unless it asks for steps or comes from the etcd port.")
    expire_max_leases: int = setting(LEASES, MAX_LEASES_PER_COMMAND, low=1, high=MAX_LEASES_PER_COMMAND,
        doc="Maximum number of leases that one command expires.")
    watches_per_connection_max: int = setting(WATCHES, 1_000, low=1,
        doc="Maximum number of watches on one client connection, and of polls that do not count as pending requests.")
    watch_frame_max_bytes: int = setting(WATCHES, MIB, low=1_024, high=16 * MIB,
        doc="Maximum total size of the events in one frame sent to a watch.")
    watch_credit_max_bytes: int = setting(WATCHES, 16 * MIB, low=WATCH_CREDIT_BYTES,
        doc="Maximum flow-control credit of a watch, which is the amount of event data that the node may send before "
            "the client grants more.")
    # fmt: on

    takes_early_snapshots: InitVar[bool] = True
    """False if the user has specified `snapshot_log_bytes`. It is no field, because programs expect only settings in
    `fields` and `asdict`. `replace` preserves it."""

    def __post_init__(self, takes_early_snapshots: bool) -> None:
        object.__setattr__(self, "takes_early_snapshots", takes_early_snapshots)

    @property
    def raft_listen_addresses(self) -> tuple[str, ...]:
        return tuple(address.strip() for address in self.raft_listen.split(","))

    @property
    def raft_address(self) -> str:
        return self.raft_advertise or self.raft_listen_addresses[0]

    @property
    def has_client_port(self) -> bool:
        """Whether the native protocol is served on a TCP port instead of a Unix socket."""
        return self.client_listen != LOCAL

    @property
    def client_address(self) -> str:
        """The address that the other members list for this node's clients; empty without a client port."""
        return (self.client_advertise or self.client_listen) if self.has_client_port else ""

    @property
    def client_listen_endpoint(self) -> str:
        """Where the node listens for native clients: `host:port` or `unix:PATH`."""
        return self.client_listen if self.has_client_port else f"unix:{local_socket_path(self.data_dir)}"

    @property
    def client_endpoint(self) -> str:
        """The endpoint for a native client on the node's host."""
        return self.client_address or self.client_listen_endpoint

    @property
    def has_etcd_certificate(self) -> bool:
        return bool(self.etcd_cert_file or self.etcd_auto_tls)

    def parse_etcd_urls(self, setting_name: str) -> tuple[EtcdUrl, ...]:
        """Parse a setting that lists addresses of the etcd port. Raises ConfigInvalid."""
        return parse_urls(setting_name, getattr(self, setting_name), self.has_etcd_certificate)

    @property
    def etcd_urls(self) -> tuple[str, ...]:
        """The URLs advertised to etcd clients, sorted as in etcd."""
        urls = self.parse_etcd_urls("etcd_advertise") or self.parse_etcd_urls("etcd_listen")
        return tuple(sorted({url.advertised_form for url in urls}))

    @property
    def etcd_url(self) -> str:
        """The first of `etcd_urls`, or an empty string if there is no etcd address."""
        return next(iter(self.etcd_urls), "")

    @property
    def has_history_retention(self) -> bool:
        """Whether the history is retained by age or by revisions."""
        return bool(self.history_retention_ms or self.history_retention_revisions)

    @property
    def has_key_delivery(self) -> bool:
        """Whether the nodes generate the cluster key and deliver it to each other over TLS."""
        return bool(self.raft_cert_file or self.raft_auto_tls)

    @property
    def has_cluster_key(self) -> bool:
        """Whether the Raft and client ports use a cluster key, from a file or from key delivery."""
        return bool(self.cluster_key_file) or self.has_key_delivery

    @property
    def is_raft_port_open(self) -> bool:
        """Whether other hosts can reach the Raft port without a credential."""
        hosts = [split_listen_address("raft_listen", address)[0] for address in self.raft_listen_addresses]
        return not self.has_cluster_key and not all(map(is_loopback, hosts))

    @property
    def access_policy(self) -> AccessPolicy:
        """The rules for access to this node's ports."""
        is_like_etcd = self.etcd_access_rules
        return AccessPolicy(
            allows_open_raft_port=is_like_etcd,
            allows_open_etcd_port=is_like_etcd,
            accepts_plaintext_passwords=is_like_etcd or self.etcd_plaintext_passwords,
            accepts_password_without_certificate=not is_like_etcd and bool(self.etcd_client_ca_file),
            requires_credentials_for_metrics=not is_like_etcd,
            rejects_certificate_users_in_gateway=is_like_etcd and self.etcd_certificate_users,
            shows_status_to_any_certificate=is_like_etcd,
            uses_last_common_name=is_like_etcd,
            trusts_system_cas=is_like_etcd,
            trusts_stored_peer_urls=is_like_etcd,
        )

    @property
    def is_exposed(self) -> bool:
        """Whether an open port rules out authentication."""
        if self.is_raft_port_open and not self.access_policy.allows_open_raft_port:
            return True
        is_local = not self.has_client_port or is_loopback(split_address("client_listen", self.client_listen)[0])
        return not (self.has_cluster_key or is_local)

    @property
    def native_max_request_bytes(self) -> int:
        """`max_request_bytes` as it applies to clients of the native protocol (see `wire/limits.py`)."""
        return min(max(self.max_request_bytes, DEFAULT_MAX_REQUEST_BYTES), MAX_REQUEST_BYTES)

    @property
    def native_max_txn_ops(self) -> int:
        """`max_txn_ops` as it applies to clients of the native protocol."""
        return min(max(self.max_txn_ops, DEFAULT_MAX_TXN_STEPS), MAX_TXN_OPERATIONS)

    @property
    def added_request_bytes(self) -> int:
        """How much larger than the default a request may be. The limits that must fit a request grow with it."""
        return self.native_max_request_bytes - DEFAULT_MAX_REQUEST_BYTES

    @property
    def client_frame_limit_bytes(self) -> int:
        """The largest frame that the client port receives."""
        return self.client_frame_max_bytes + self.added_request_bytes

    @property
    def peer_message_limit_bytes(self) -> int:
        """The largest message that the Raft port receives. Whatever another member has admitted must fit."""
        return max(self.peer_frame_max_bytes, MAX_COMMAND_BYTES + FRAME_OVERHEAD_BYTES)

    def snapshot_timeout_ms(self, state_bytes: int) -> int:
        """The time after which a snapshot or digest of a state of this size is aborted."""
        return scale_snapshot_limit(self.snapshot_max_ms, state_bytes)

    def to_arguments(self) -> dict[str, Any]:
        """Return the arguments from which a child process builds the same `Config`."""
        settings = {config_field.name: getattr(self, config_field.name) for config_field in fields(self)}
        return settings | {"takes_early_snapshots": self.takes_early_snapshots}  # type: ignore[attr-defined]

    def to_json(self) -> str:
        """Encode the settings."""
        return json.dumps(asdict(self))

    @staticmethod
    def from_json(text: str) -> Config:
        """Decode the result of `to_json`, or the JSON of `to_arguments`."""
        values: dict[str, Any] = json.loads(text)
        # JSON has no tuple type.
        values["seed_nodes"] = tuple(values["seed_nodes"])
        return Config(**values)


def setting_descriptions() -> dict[str, str]:
    """Return the description of each setting, by name."""
    return {config_field.name: str(config_field.metadata["doc"]) for config_field in fields(Config)}

"""Every flag of etcd 3.4 to 3.7, including hidden and removed flags, and what this command does with it.

    translated   becomes a setting
    ignored      has no meaning here, or the node's fixed behavior is the safer one; logged once at startup
    rejected     stops the command with the reason, unless its value is harmless, in which case it is ignored

A flag that affects security or durability is ignored only if that is the safer side. `--help` and the reference page
are generated from this table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from danube_raft.wire.limits import MAX_REQUEST_BYTES, MAX_TXN_OPERATIONS
from danube_raft.wire.passwords import BCRYPT_COST

from .values import BOOL, DURATION, INT, LIST, OBSOLETE, PATH, TEXT, UINT, UINT32, URLS, ValueType, gates, one_of

MAX_CONCURRENT_STREAMS = 10_000
"""The etcd port admits at least this many concurrent calls of one connection."""


class Treatment(Enum):
    """What the command does with a flag."""

    TRANSLATED = auto()
    IGNORED = auto()
    REJECTED = auto()


class Scope(Enum):
    """The condition under which etcd uses a flag. Outside its scope, a flag is neither copied nor rejected."""

    ALWAYS = auto()
    NEW_MEMBER = auto()
    """The data directory holds no member yet."""
    CLIENT_TLS = auto()
    """A client or metrics URL uses TLS."""
    PEER_TLS = auto()
    """The peer URLs use TLS."""


class Flag(NamedTuple):
    """One row of the table."""

    name: str
    type: ValueType
    treatment: Treatment
    note: str
    """How the flag is translated, or why it is ignored or rejected."""
    default: str = ""
    """etcd's default, for the flags that the translation reads."""
    setting: str = ""
    """The setting that a translated flag determines."""
    is_copied: bool = False
    """Whether the setting takes the flag's value as it is. `translation.py` computes the other settings."""
    scope: Scope = Scope.ALWAYS
    is_harmless: Callable[[Any], bool] = lambda value: not value
    """Whether a rejected flag is accepted with this value."""
    limit: int = 0
    """The highest value that takes effect. A higher value causes a warning, because clients may depend on it."""
    current_name: str = ""
    """For a flag that etcd has renamed, its newest name."""


def _translated(name: str, value_type: ValueType, setting: str, note: str = "", default: str = "") -> Flag:
    return Flag(name, value_type, Treatment.TRANSLATED, note, default, setting)


def _copied(
    name: str, value_type: ValueType, setting: str, scope: Scope = Scope.ALWAYS, note: str = "", default: str = ""
) -> Flag:
    default = default or ("false" if value_type is BOOL else "")
    return Flag(name, value_type, Treatment.TRANSLATED, note, default, setting, is_copied=True, scope=scope)


def _request_limit(name: str, setting: str, ceiling: int) -> Flag:
    note = f"Takes effect up to {ceiling:,}. A higher value causes a warning, and 0 means the default."
    return _translated(name, UINT, setting, note, "0")._replace(limit=ceiling)


def _ignored(reason: str, type_by_name: Mapping[str, ValueType]) -> Iterator[Flag]:
    return (Flag(name, value_type, Treatment.IGNORED, reason) for name, value_type in type_by_name.items())


def _rejected(name: str, value_type: ValueType, reason: str, **conditions: Any) -> Flag:
    return Flag(name, value_type, Treatment.REJECTED, reason, **conditions)


def _own_limit(name: str, value_type: ValueType, limit: int) -> Flag:
    """A limit that protects the server. Ignoring a higher value is the safer side, but ignoring a lower one is not."""
    reason = (
        f"The limit follows the memory, from {limit:,} up. A lower value is rejected, and a higher value has no effect."
    )
    return _rejected(name, value_type, reason, is_harmless=lambda value: value == 0 or value >= limit, limit=limit)


FEATURE_GATES = {
    "AllAlpha": "It only switches the gates below.",
    "AllBeta": "It only switches the gates below.",
    "CompactHashCheck": "Digests compare the state of all nodes, whatever the gate's value.",
    "FastLeaseKeepAlive": "It selects between two implementations inside etcd.",
    "InitialCorruptCheck": "A node verifies the checksums of its data at every start, and digests compare the nodes.",
    "LeaseCheckpoint": "The remaining time of a lease is always replicated.",
    "LeaseCheckpointPersist": "The remaining time of a lease is always durable.",
    "PriorityRequest": "It tunes the admission of requests inside etcd.",
    "SetMemberLocalAddr": "If a peer rejects the kernel's source address, a node dials from its advertised address.",
    "StopGRPCServiceOnDefrag": "The store needs no defragmentation.",
    "TxnModeWriteWithSharedBuffer": "It tunes etcd's storage engine.",
}
"""Why each feature gate is ignored. As in etcd, an unknown gate is an error."""

_DISCOVERY_REASON = (
    "A new member cannot use discovery: list the members in `--initial-cluster`. As in etcd, the flag has no effect "
    "once the data directory holds a member."
)
_LOG_LEVELS = one_of("debug", "info", "warn", "error", "dpanic", "panic", "fatal", "")

# fmt: off
_TRANSLATED_FLAGS = (
    _translated("config-file", PATH, "", "Replaces all other flags and `ETCD_*` variables."),
    _translated("version", BOOL, "", "Prints the version of the etcd API, then the version of danube-raft.", "false"),
    _translated("name", TEXT, "member_name", default="default"),
    _translated("data-dir", PATH, "data_dir", "The default is `NAME.etcd`. Data that etcd left there is converted."),
    _copied("wal-dir", PATH, "etcd_wal_dir",
        note="The conversion reads etcd's WAL there. The node's own log is always in the data directory."),
    _translated("listen-client-urls", URLS, "etcd_listen", default="http://localhost:2379"),
    _translated("listen-client-http-urls", URLS, "etcd_http_listen"),
    _translated("advertise-client-urls", URLS, "etcd_advertise", default="http://localhost:2379"),
    _translated("listen-metrics-urls", URLS, "etcd_metrics_listen"),
    _translated("listen-peer-urls", URLS, "raft_listen",
        "The URLs must be all `http` or all `https`.", "http://localhost:2380"),
    _translated("initial-advertise-peer-urls", URLS, "raft_advertise",
        "Peers use the first URL in alphabetical order that works. After the bootstrap, the stored URLs apply instead.",
        "http://localhost:2380"),
    _translated("initial-cluster", TEXT, "seed_nodes",
        "A new cluster starts once all listed members are running. Afterwards, the stored members apply instead.",
        "default=http://localhost:2380"),
    _translated("initial-cluster-state", one_of("new", "existing"), "may_bootstrap", default="new"),
    _translated("max-learners", INT, "etcd_max_learners", "Raised to at least 1.", "1"),
    _translated("heartbeat-interval", UINT, "heartbeat_ms", "In milliseconds, and raised to at least 10.", "100"),
    _translated("election-timeout", UINT, "election_min_ms",
        "In milliseconds, and raised to at least 50. `election_max_ms` is twice as long.", "1000"),
    _translated("quota-backend-bytes", INT, "quota_bytes",
        "At least 1 MiB. A negative value means the highest quota, 1 TiB. The cluster has one quota, which a member "
        "sets whenever it starts with this flag. Without the flag, the quota stays as it is.", "0"),
    _request_limit("max-request-bytes", "max_request_bytes", MAX_REQUEST_BYTES),
    _request_limit("max-txn-ops", "max_txn_ops", MAX_TXN_OPERATIONS),
    _translated("auto-compaction-mode", one_of("periodic", "revision", ""), "",
        "`periodic` selects `history_retention_ms`, and `revision` selects `history_retention_revisions`.", "periodic"),
    _translated("auto-compaction-retention", TEXT, "history_retention_ms",
        "With 0, the history has no limit by age or count. `history_max_bytes` always applies.", "0"),
    _translated("watch-progress-notify-interval", DURATION, "etcd_progress_ms", default="0"),
    _translated("warning-unary-request-duration", DURATION, "slow_request_ms", default="0"),
    _translated("corrupt-check-time", DURATION, "digest_ms", "Digests also run without this flag.", "0"),
    _translated("auth-token", TEXT, "etcd_token_ttl_ms",
        "With `jwt`, tokens expire after its option `ttl`, or 5 minutes. The nodes sign tokens with their own secrets "
        "instead of `priv-key`, and accept no token of another issuer. `simple` also sets `etcd_token_renewal`.",
        "simple"),
    _translated("auth-token-ttl", UINT, "etcd_token_ttl_ms",
        "In seconds from the last use of a simple token. As in etcd, 0 means the default.", "300"),
    _copied("cert-file", PATH, "etcd_cert_file", Scope.CLIENT_TLS),
    _copied("key-file", PATH, "etcd_key_file", Scope.CLIENT_TLS),
    _copied("trusted-ca-file", PATH, "etcd_client_ca_file", Scope.CLIENT_TLS,
        "As in etcd, every TLS client then needs a certificate, even without `--client-cert-auth`."),
    _copied("client-cert-auth", BOOL, "etcd_certificate_users", Scope.CLIENT_TLS, "Requires `--trusted-ca-file`."),
    _copied("client-crl-file", PATH, "etcd_client_crl_file", Scope.CLIENT_TLS),
    _copied("client-cert-allowed-hostname", LIST, "etcd_allowed_hostnames", Scope.CLIENT_TLS),
    _copied("auto-tls", BOOL, "etcd_auto_tls", Scope.CLIENT_TLS),
    _copied("cipher-suites", LIST, "tls_cipher_suites"),
    _copied("tls-min-version", TEXT, "tls_min_version", default="TLS1.2"),
    _copied("tls-max-version", TEXT, "tls_max_version"),
    _copied("host-whitelist", LIST, "etcd_host_whitelist", default="*"),
    _copied("enable-grpc-gateway", BOOL, "etcd_json_gateway", default="true"),
    _copied("peer-cert-file", PATH, "raft_cert_file", Scope.PEER_TLS),
    _copied("peer-key-file", PATH, "raft_key_file", Scope.PEER_TLS),
    _copied("peer-trusted-ca-file", PATH, "raft_ca_file", Scope.PEER_TLS),
    _copied("peer-client-cert-file", PATH, "raft_client_cert_file", Scope.PEER_TLS),
    _copied("peer-client-key-file", PATH, "raft_client_key_file", Scope.PEER_TLS),
    _copied("peer-crl-file", PATH, "raft_crl_file", Scope.PEER_TLS),
    _copied("peer-cert-allowed-cn", LIST, "raft_allowed_cns", Scope.PEER_TLS),
    _copied("peer-cert-allowed-hostname", LIST, "raft_allowed_hostnames", Scope.PEER_TLS),
    _copied("peer-skip-client-san-verification", BOOL, "raft_skip_client_san", Scope.PEER_TLS,
        "As in etcd, it is implied without `--peer-trusted-ca-file` and `--peer-client-cert-auth`."),
    _copied("peer-auto-tls", BOOL, "raft_auto_tls", Scope.PEER_TLS),
    _translated("log-level", _LOG_LEVELS, "log_level", "The levels above `error` mean `error`.", "info"),
    _translated("debug", BOOL, "log_level", "Selects the level `debug`.", "false"),
    _translated("log-format", one_of("json", "console", ""), "log_format",
        "The messages and JSON fields differ from etcd's.", "json"),
    _translated("log-outputs", LIST, "",
        "Standard error, `stdout` or a file. Of several targets, only the first is used.", "default"),
)

RECOVER_COMMAND = "danube-raft node recover --data-dir DIR --raft-advertise PEER_HOST:PORT --client-listen local"
_REJECTED_FLAGS = (
    _rejected("force-new-cluster", BOOL,
        "A flag that stays in a unit file must not drop members. Stop all members, run "
        f"`{RECOVER_COMMAND}` once, and start this member without the flag."),
    _rejected("discovery", TEXT, _DISCOVERY_REASON, scope=Scope.NEW_MEMBER),
    _rejected("discovery-srv", TEXT, _DISCOVERY_REASON, scope=Scope.NEW_MEMBER),
    _rejected("discovery-endpoints", LIST, _DISCOVERY_REASON, scope=Scope.NEW_MEMBER),
    _rejected("discovery-token", TEXT, _DISCOVERY_REASON, scope=Scope.NEW_MEMBER),
    _rejected("proxy", one_of("off", "readonly", "on"),
        "The v2 proxy is not implemented. Only `off` is accepted.", is_harmless=lambda mode: mode == "off"),
    _rejected("bcrypt-cost", UINT,
        f"Passwords are hashed with cost {BCRYPT_COST}. A higher value is rejected, and a lower value has no effect.",
        is_harmless=lambda cost: cost <= BCRYPT_COST),
    _own_limit("max-concurrent-streams", UINT32, MAX_CONCURRENT_STREAMS),
    _rejected("enable-log-rotation", BOOL,
        "The log file is not rotated, and would fill the disk. Log to standard error, or remove the flag and use "
        "logrotate with `copytruncate`."),
)

_IGNORED_FLAGS = (
    *_ignored("Every write is fsynced.", {"unsafe-no-fsync": BOOL}),
    *_ignored("With `https` peer URLs and `--peer-cert-file`, peer certificates are always required.",
        {"peer-client-cert-auth": BOOL}),
    *_ignored("etcd uses this certificate only to connect its JSON gateway to itself.",
        {"client-cert-file": PATH, "client-key-file": PATH}),
    *_ignored("A generated certificate is valid for 100 years. It proves no identity, whatever its age.",
        {"self-signed-cert-validity": UINT}),
    *_ignored("Requests from web pages are always rejected.", {"cors": LIST}),
    *_ignored("A new cluster gets a random ID, and an existing or converted cluster keeps its ID.",
        {"initial-cluster-token": TEXT}),
    *_ignored("Pre-vote and the quorum check of membership changes are always on.",
        {"pre-vote": BOOL, "strict-reconfig-check": BOOL}),
    *_ignored("It tunes etcd's implementation of Raft.", {
        "initial-election-tick-advance": BOOL, "raft-read-timeout": DURATION,
        "raft-write-timeout": DURATION, "snapshot-catchup-entries": UINT,
    }),
    *_ignored("A node schedules its snapshots, and deletes obsolete files, automatically.",
        {"snapshot-count": UINT, "max-snapshots": UINT, "max-wals": UINT}),
    *_ignored("It tunes etcd's storage engine.", {
        "backend-batch-interval": DURATION, "backend-batch-limit": INT, "backend-bbolt-freelist-type": TEXT,
        "bootstrap-defrag-threshold-megabytes": UINT, "compaction-batch-limit": INT,
        "compaction-sleep-interval": DURATION, "memory-mlock": BOOL, "experimental-stop-grpc-service-on-defrag": BOOL,
        "experimental-txn-mode-write-with-shared-buffer": BOOL,
    }),
    *_ignored("A node verifies the checksums of its data at every start, and digests compare the nodes.", {
        "experimental-initial-corrupt-check": BOOL, "experimental-compact-hash-check-enabled": BOOL,
        "compact-hash-check-time": DURATION,
    }),
    *_ignored("The remaining time of a lease is always replicated and durable.",
        {"experimental-enable-lease-checkpoint": BOOL, "experimental-enable-lease-checkpoint-persist": BOOL}),
    *_ignored("No feature gate has an effect.", {"feature-gates": gates(*FEATURE_GATES)}),
    *_ignored("It tunes etcd's sockets and its gRPC library.", {
        "grpc-keepalive-interval": DURATION, "grpc-keepalive-min-time": DURATION, "grpc-keepalive-timeout": DURATION,
        "socket-reuse-address": BOOL, "socket-reuse-port": BOOL,
    }),
    *_ignored("The v2 API is not served.",
        {"enable-v2": BOOL, "experimental-enable-v2v3": TEXT, "v2-deprecation": TEXT}),
    *_ignored("It configures the v2 proxy, which is rejected.", {
        "proxy-dial-timeout": UINT, "proxy-failure-wait": UINT, "proxy-read-timeout": UINT,
        "proxy-refresh-interval": UINT, "proxy-write-timeout": UINT,
    }),
    *_ignored("It configures discovery, which is rejected.", {
        "discovery-cacert": PATH, "discovery-cert": PATH, "discovery-dial-timeout": DURATION,
        "discovery-fallback": one_of("exit", "proxy"), "discovery-insecure-skip-tls-verify": BOOL,
        "discovery-insecure-transport": BOOL, "discovery-keepalive-time": DURATION,
        "discovery-keepalive-timeout": DURATION, "discovery-key": PATH, "discovery-password": TEXT,
        "discovery-proxy": TEXT, "discovery-request-timeout": DURATION, "discovery-srv-name": TEXT,
        "discovery-user": TEXT,
    }),
    *_ignored("It concerns downgrades between versions of etcd.",
        {"downgrade-check-time": DURATION, "next-cluster-version-compatible": BOOL}),
    *_ignored("Profiles and traces are not offered, and the metrics have one level of detail.", {
        "enable-pprof": BOOL, "metrics": TEXT, "enable-distributed-tracing": BOOL,
        "distributed-tracing-address": TEXT, "distributed-tracing-instance-id": TEXT,
        "distributed-tracing-sampling-rate": INT, "distributed-tracing-service-name": TEXT,
    }),
    *_ignored("It configures etcd's logging.", {
        "logger": TEXT, "log-package-levels": TEXT, "log-rotation-config-json": TEXT,
        "warning-apply-duration": DURATION,
    }),
    *_ignored("etcd ignores it too.", dict.fromkeys((
        "cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force", "max-result-buffer",
        "max-retry-attempts", "peer-election-timeout", "peer-heartbeat-interval", "retry-interval", "snapshot",
        "test.coverprofile", "test.outputdir", "v", "vv",
    ), OBSOLETE)),
)

_CURRENT_NAME_BY_FORMER_NAME = {"log-output": "log-outputs"} | {f"experimental-{name}": name for name in (
    "backend-bbolt-freelist-type", "bootstrap-defrag-threshold-megabytes", "compact-hash-check-time",
    "compaction-batch-limit", "compaction-sleep-interval", "corrupt-check-time", "distributed-tracing-address",
    "distributed-tracing-instance-id", "distributed-tracing-sampling-rate", "distributed-tracing-service-name",
    "downgrade-check-time", "enable-distributed-tracing", "memory-mlock", "peer-skip-client-san-verification",
    "snapshot-catchup-entries", "warning-apply-duration", "warning-unary-request-duration",
    "watch-progress-notify-interval",
)}
# fmt: on

FLAGS = {flag.name: flag for flag in (*_TRANSLATED_FLAGS, *_REJECTED_FLAGS, *_IGNORED_FLAGS)}
FLAGS |= {
    former_name: FLAGS[name]._replace(name=former_name, current_name=name)
    for former_name, name in _CURRENT_NAME_BY_FORMER_NAME.items()
}

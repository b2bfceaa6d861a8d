"""Exports metrics under etcd's names, so that etcd's standard dashboard and alerts work unmodified.

Each metric is derived from a native metric. The `grpc_server_*` metrics cover all clients, including those that do not
use gRPC. Lease renewals are counted as unary requests, so the lease stream counters are always zero.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from prometheus_client.core import Metric

from danube_raft.kv.limits import MAX_STATE_BYTES
from danube_raft.wire.status import PEER_MESSAGES_UNSENT

UNARY = {"grpc_type": "unary", "grpc_service": "etcdserverpb.KV"}
WATCH = {"grpc_type": "bidi_stream", "grpc_service": "etcdserverpb.Watch"}
LEASE = {"grpc_type": "bidi_stream", "grpc_service": "etcdserverpb.Lease"}

ALIASES: tuple[tuple[str, str, Mapping[str, str]], ...] = (
    ("etcd_server_has_leader", "has_leader", {}),
    ("etcd_server_is_leader", "is_leader", {}),
    ("etcd_server_leader_changes_seen", "leader_changes", {}),
    ("etcd_server_proposals_committed", "proposals_committed", {}),
    ("etcd_server_proposals_applied", "proposals_applied", {}),
    ("etcd_server_proposals_pending", "proposals_pending", {}),
    ("etcd_server_proposals_failed", "proposals_failed", {}),
    ("etcd_disk_wal_fsync_duration_seconds", "log_fsync_seconds", {}),
    ("etcd_disk_backend_commit_duration_seconds", "apply_seconds", {}),
    ("etcd_mvcc_db_total_size_in_bytes", "state_bytes", {}),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "state_bytes", {}),
    ("etcd_network_client_grpc_received_bytes", "client_received_bytes", {}),
    ("etcd_network_client_grpc_sent_bytes", "client_sent_bytes", {}),
    ("etcd_network_peer_received_bytes", "peer_received_bytes", {}),
    ("etcd_network_peer_sent_bytes", "peer_sent_bytes", {}),
    ("etcd_network_peer_round_trip_time_seconds", "peer_round_trip_seconds", {}),
    ("grpc_server_handling_seconds", "write_seconds", UNARY | {"grpc_method": "Put"}),
)
"""Each row has etcd's name, the native name without its prefix, and the extra labels that etcd's metric carries."""

CODES = {
    "NoLeader": "Unavailable", "Timeout": "Unavailable", "Uncertain": "Unavailable", "Overloaded": "ResourceExhausted",
    "NoSpace": "ResourceExhausted", "PermissionDenied": "PermissionDenied", "Unauthenticated": "Unauthenticated",
    "Compacted": "OutOfRange", "FutureRevision": "OutOfRange",
}  # fmt: skip
"""The gRPC status code for each error class. All other errors map to InvalidArgument."""


def aliases(own: Mapping[str, Metric]) -> Iterator[Metric]:
    """Derive etcd's metrics from the native metrics in `own`, which is keyed by name without the prefix."""
    for name, ours, labels in ALIASES:
        if ours in own:
            original = own[ours]
            alias = Metric(name, f"etcd-compatible alias of {original.name}.", original.type)
            for sample in original.samples:
                alias.add_sample(
                    name + sample.name.removeprefix(original.name), sample.labels | dict(labels), sample.value
                )
            yield alias

    def values(name: str, label: str = "") -> dict[str, float]:
        return {sample.labels.get(label, ""): sample.value for sample in own[name].samples} if name in own else {}

    yield _one("etcd_server_quota_backend_bytes", "gauge", "Size quota of the store, in bytes.", MAX_STATE_BYTES)
    unsent = values("refused", "kind").get(PEER_MESSAGES_UNSENT, 0)
    yield _one(
        "etcd_network_peer_sent_failures",
        "counter",
        "Number of messages that could not be sent to peers.",
        unsent,
    )
    memory = values("process_resident_memory_bytes", "process")
    # The forked snapshot and digest processes share most of their memory with the kv-server.
    resident = sum(size for process, size in memory.items() if process not in ("snapshot", "digest"))
    yield _one(
        "process_resident_memory_bytes",
        "gauge",
        "Resident memory of the node's processes, excluding forked snapshot and digest jobs, in bytes.",
        resident,
    )
    if "requests" in own:
        requests, answers, opened, ended = (
            values(name)[""] for name in ("requests", "answers", "watches_opened", "watches_ended")
        )
        yield from _calls(requests, answers, values("request_errors", "error"), opened, ended)


def _one(name: str, kind: str, what: str, value: float) -> Metric:
    metric = Metric(name, what, kind)
    metric.add_sample(f"{name}_total" if kind == "counter" else name, {}, value)
    return metric


def _calls(
    requests: float, answers: float, errors: Mapping[str, float], opened: float, ended: float
) -> Iterator[Metric]:
    started = Metric(
        "grpc_server_started",
        "Number of requests received and watches opened, over all client protocols.",
        "counter",
    )
    for labels, count in ((UNARY, requests), (WATCH, opened), (LEASE, 0)):
        started.add_sample("grpc_server_started_total", labels, count)
    by_code = {"OK": answers, "Unavailable": 0.0}
    for error, count in errors.items():
        code = CODES.get(error, "InvalidArgument")
        by_code[code] = by_code.get(code, 0) + count
    handled = Metric(
        "grpc_server_handled",
        "Number of requests completed and watches closed, over all client protocols, by gRPC status code.",
        "counter",
    )
    for code, count in by_code.items():
        handled.add_sample("grpc_server_handled_total", UNARY | {"grpc_code": code}, count)
    for labels, count in ((WATCH, ended), (LEASE, 0)):
        handled.add_sample("grpc_server_handled_total", labels | {"grpc_code": "Canceled"}, count)
    yield from (started, handled)

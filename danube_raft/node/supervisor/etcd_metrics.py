"""Exports metrics under etcd's names, so that etcd's standard dashboard and alerts work unmodified.

Each metric is derived from a native metric. The `grpc_server_*` metrics cover all clients, including those that do not
use gRPC. A batch of lease renewals counts as one unary request, so the lease stream counters are always zero.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from prometheus_client.core import Metric

from danube_raft.node.alarms import find_alarms
from danube_raft.wire.status import PEER_MESSAGES_UNSENT, CoreStatus, ProcessStatus

GRPC_UNARY_LABELS = {"grpc_type": "unary", "grpc_service": "etcdserverpb.KV"}
WATCH_LABELS = {"grpc_type": "bidi_stream", "grpc_service": "etcdserverpb.Watch"}
LEASE_LABELS = {"grpc_type": "bidi_stream", "grpc_service": "etcdserverpb.Lease"}

ETCD_METRIC_ALIASES: tuple[tuple[str, str, Mapping[str, str]], ...] = (
    ("etcd_server_has_leader", "has_leader", {}),
    ("etcd_server_is_leader", "is_leader", {}),
    ("etcd_server_leader_changes_seen", "leader_changes", {}),
    ("etcd_server_proposals_committed", "proposals_committed", {}),
    ("etcd_server_proposals_applied", "proposals_applied", {}),
    ("etcd_server_proposals_pending", "proposals_pending", {}),
    ("etcd_server_proposals_failed", "proposals_failed", {}),
    ("etcd_server_quota_backend_bytes", "quota_bytes", {}),
    ("etcd_disk_wal_fsync_duration_seconds", "log_fsync_seconds", {}),
    ("etcd_disk_backend_commit_duration_seconds", "apply_seconds", {}),
    ("etcd_mvcc_db_total_size_in_bytes", "state_bytes", {}),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "state_bytes", {}),
    ("etcd_network_client_grpc_received_bytes", "client_received_bytes", {}),
    ("etcd_network_client_grpc_sent_bytes", "client_sent_bytes", {}),
    ("etcd_network_peer_received_bytes", "peer_received_bytes", {}),
    ("etcd_network_peer_sent_bytes", "peer_sent_bytes", {}),
    ("etcd_network_peer_round_trip_time_seconds", "peer_round_trip_seconds", {}),
    ("grpc_server_handling_seconds", "write_seconds", GRPC_UNARY_LABELS | {"grpc_method": "Put"}),
)
"""Each row has etcd's name, the native name without its prefix, and the extra labels that etcd's metric carries."""

GRPC_CODES = {
    "NoLeader": "Unavailable", "Timeout": "Unavailable", "Uncertain": "Unavailable", "Overloaded": "ResourceExhausted",
    "NoSpace": "ResourceExhausted", "PermissionDenied": "PermissionDenied", "Unauthenticated": "Unauthenticated",
    "Compacted": "OutOfRange", "FutureRevision": "OutOfRange",
}  # fmt: skip
"""The gRPC status code for each error class. All other errors map to InvalidArgument."""


def build_metric(kind: str, name: str, help_text: str, samples: Iterable[tuple[dict[str, str], float]]) -> Metric:
    """Build a gauge or a counter from the labels and the value of each sample."""
    metric = Metric(name, help_text, kind)
    for labels, value in samples:
        metric.add_sample(f"{name}_total" if kind == "counter" else name, labels, value)
    return metric


def derive_etcd_metrics(native_metrics: Mapping[str, Metric]) -> Iterator[Metric]:
    """Derive etcd's metrics from the native metrics in `native_metrics`, which is keyed by name without the prefix."""
    for name, native_name, labels in ETCD_METRIC_ALIASES:
        if native_name in native_metrics:
            native_metric = native_metrics[native_name]
            alias = Metric(name, f"etcd-compatible alias of {native_metric.name}.", native_metric.type)
            for sample in native_metric.samples:
                suffix = sample.name.removeprefix(native_metric.name)
                alias.add_sample(name + suffix, sample.labels | dict(labels), sample.value)
            yield alias

    def values_by_label(name: str, label: str = "") -> dict[str, float]:
        samples = native_metrics[name].samples if name in native_metrics else []
        return {sample.labels.get(label, ""): sample.value for sample in samples}

    send_failures = values_by_label("refused", "kind").get(PEER_MESSAGES_UNSENT, 0)
    help_text = "Number of messages that could not be sent to peers."
    yield build_metric("counter", "etcd_network_peer_sent_failures", help_text, [({}, send_failures)])
    resident_bytes = sum(values_by_label("process_resident_memory_bytes", "process").values())
    help_text = "Resident memory (PSS) of the supervisor and the processes that it monitors, in bytes."
    yield build_metric("gauge", "process_resident_memory_bytes", help_text, [({}, resident_bytes)])
    if "requests" in native_metrics:
        totals = (values_by_label(name)[""] for name in ("requests", "answers", "watches_opened", "watches_ended"))
        yield from _grpc_metrics(values_by_label("request_errors", "error"), *totals)


def etcd_member_metrics(report: ProcessStatus) -> Iterator[Metric]:
    """Yield this node's member ID and whether it is a learner, if the report lists the node."""
    for member in report.get("etcd_members", ()):
        if member["member_id"] == report["etcd_member_id"]:
            help_text = "The member ID that etcd's clients see, in hex, as a label."
            yield build_metric("gauge", "etcd_server_id", help_text, [({"server_id": f"{member['member_id']:x}"}, 1)])
            help_text = "1 if this node is a learner, otherwise 0."
            yield build_metric("gauge", "etcd_server_is_learner", help_text, [({}, member["is_learner"])])


def etcd_alarm_metric(status: CoreStatus, node_id: int) -> Metric:
    """Return etcd's metric of the alarms, from the status of this node."""
    metric = Metric("etcd_debugging_server_alarms", "1 for each alarm that `etcdctl alarm list` shows.", "gauge")
    for member_id, kind in find_alarms(status, node_id):
        metric.add_sample(metric.name, {"server_id": f"{member_id:x}", "alarm_type": kind.upper()}, 1)
    return metric


def _grpc_metrics(
    errors: Mapping[str, float], requests: float, responses: float, watches_opened: float, watches_closed: float
) -> Iterator[Metric]:
    samples = [(GRPC_UNARY_LABELS, requests), (WATCH_LABELS, watches_opened), (LEASE_LABELS, 0)]
    help_text = "Number of requests received and watches opened, over all client protocols."
    yield build_metric("counter", "grpc_server_started", help_text, samples)

    counts_by_code = {"OK": responses, "Unavailable": 0.0}
    for error, count in errors.items():
        code = GRPC_CODES.get(error, "InvalidArgument")
        counts_by_code[code] = counts_by_code.get(code, 0) + count
    samples = [(GRPC_UNARY_LABELS | {"grpc_code": code}, count) for code, count in counts_by_code.items()]
    for labels, count in ((WATCH_LABELS, watches_closed), (LEASE_LABELS, 0)):
        samples.append((labels | {"grpc_code": "Canceled"}, count))
    help_text = "Number of requests completed and watches closed, over all client protocols, by gRPC status code."
    yield build_metric("counter", "grpc_server_handled", help_text, samples)

"""The reference page of the metrics and alerts, from the node's metrics collector and the Prometheus rule file.

The collector runs on made-up reports, so no node is started. tests/process/test_contrib.py checks that the result has
exactly the metrics of a real node.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest.mock import patch

import yaml
from prometheus_client.parser import text_string_to_metric_families

from danube_raft.node.boot import Identity
from danube_raft.node.handler import CONSENSUS, ETCD, KV, PROCESSES, SUPERVISOR
from danube_raft.node.histogram import BUCKET_BOUNDS_S, Histogram
from danube_raft.node.supervisor import metrics
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.wire.status import CLIENT_CONNECTIONS, HISTOGRAM, PEER_MESSAGES_UNSENT, ProcessStatus
from scripts.reference.markdown import escape, render_code, render_table

ALERT_RULES_FILE = Path(__file__).parents[2] / "contrib" / "prometheus-alerts.yaml"


class ExportedMetric(NamedTuple):
    """One metric, as /metrics exposes it."""

    name: str
    type: str
    labels: tuple[str, ...]
    help: str


def parse_metrics(page: str) -> list[ExportedMetric]:
    """The metrics on a /metrics page, sorted by name."""
    exported_metrics = []
    for family in text_string_to_metric_families(page):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        exported_metrics.append(ExportedMetric(name, family.type, tuple(sorted(labels)), family.documentation))
    return sorted(exported_metrics)


def list_declared_metrics() -> list[ExportedMetric]:
    """All metrics that a node can export."""
    reports: dict[str, dict[str, Any]] = {process: {} for process in metrics.REPORT_TYPES}
    for name, metric in metrics.REPORTED_METRICS.items():
        reports[metric.process][name] = Histogram().report() if metric.kind == HISTOGRAM else 1
    # A metric with labels shows them only if it has a sample.
    reports[CONSENSUS] |= {
        "members": [{"node_id": 2, "lag_entries": 0}],
        "counters": {PEER_MESSAGES_UNSENT: 1},
        "etcd_members": [{"node_id": 1, "member_id": 1, "is_learner": False}],
        "etcd_member_id": 1,
    }
    reports[KV] |= {"request_errors": {"Timeout": 1}, "counters": {CLIENT_CONNECTIONS: 1}}

    processes = {name: ProcessView(name, os.getpid(), 0, 0) for name in (*PROCESSES, ETCD)}
    for name, process in processes.items():
        process.report = cast("ProcessStatus", reports[name])
    view = NodeView()
    view.record_start(Identity(1, 1, 1), tuple(processes[name] for name in PROCESSES))
    view.etcd, view.has_etcd_port = (processes[ETCD],), True
    view.backup = {"backup_ms": 1, "backup_at_ms": 1}
    with patch.object(view, "diagnostics", return_value=reports[SUPERVISOR]):
        return parse_metrics(metrics.render(view, os.getpid()).decode())


def render_blocks() -> Iterator[str]:
    """The blocks of the page."""
    yield "# Metrics and alerts reference"
    yield from _render_metrics()
    yield from _render_alerts()


def _render_metrics() -> Iterator[str]:
    exported_metrics = list_declared_metrics()
    yield "## Metrics"
    yield (
        "A node serves these metrics at `/metrics` on its `health_listen` address and on its etcd port. Counters reset "
        "when their process restarts, and the metrics that a process reports are absent while it is down. The backup "
        f"metrics require `backup_dir`, and the `{metrics.METRIC_PREFIX}etcd_*` metrics require the etcd port. "
        "Each process reports its values once a second, and the etcd port caches them for another second."
    )
    yield (
        "A histogram is exposed as the series `_bucket` (with the label `le`), `_sum` and `_count`. The upper bounds "
        f"of its buckets are {', '.join(f'{bound:g}' for bound in BUCKET_BOUNDS_S)} seconds and `+Inf`."
    )
    yield _render_metric_table([metric for metric in exported_metrics if metric.name.startswith(metrics.METRIC_PREFIX)])
    yield "## etcd-compatible metrics"
    yield (
        "These metrics have etcd's names, so that etcd's standard dashboard and alerts work unmodified. They are "
        "derived from the metrics above. The `grpc_server_*` metrics cover all clients, including those that do not "
        "use gRPC."
    )
    yield _render_metric_table(
        [metric for metric in exported_metrics if not metric.name.startswith(metrics.METRIC_PREFIX)]
    )


def _render_metric_table(exported_metrics: list[ExportedMetric]) -> str:
    rows = [
        (f"`{metric.name}`", metric.type, ", ".join(f"`{label}`" for label in metric.labels), _describe_metric(metric))
        for metric in exported_metrics
    ]
    return render_table(("Name", "Type", "Labels", "Description"), rows)


def _describe_metric(metric: ExportedMetric) -> str:
    """The help text. Where an alias names its original, the name is given as it is exposed."""
    suffix = "_total" if metric.type == "counter" else ""
    return re.sub(rf"{metrics.METRIC_PREFIX}\w+", rf"`\g<0>{suffix}`", metric.help)


def _render_alerts() -> Iterator[str]:
    yield "## Alerts"
    yield (
        f"These rules are in [contrib/{ALERT_RULES_FILE.name}](../../contrib/{ALERT_RULES_FILE.name}). Prometheus "
        "replaces a placeholder such as `<instance>` with that label of the alert, and `<value>` with the value of "
        "the expression."
    )
    for group in yaml.safe_load(ALERT_RULES_FILE.read_text())["groups"]:
        for rule in group["rules"]:
            annotations, duration = rule["annotations"], f", after {rule['for']}" if "for" in rule else ""
            text = _replace_templates(f"{annotations['summary']}. {annotations['description']}")
            yield f"### {rule['alert']}"
            yield f"**{rule['labels']['severity'].capitalize()}{duration}:** {escape(text)}"
            yield render_code(rule["expr"].strip())


def _replace_templates(text: str) -> str:
    """Replace Prometheus templates with placeholders, and keep the text of conditional parts."""
    text = re.sub(r"\{\{ (?:if [^}]*|end) \}\}", "", text)
    text = re.sub(r"\{\{ \$(?:labels\.)?(\w+)[^}]*\}\}", r"`<\1>`", text)
    assert "{{" not in text, f"unsupported template: {text}"
    return text

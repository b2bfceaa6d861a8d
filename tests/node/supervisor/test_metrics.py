"""The metrics of a node, from the reports of the real handlers, parsed as Prometheus does."""

import os
import random
import time
from typing import Annotated, get_origin, get_type_hints, is_typeddict

import pytest
from prometheus_client.parser import text_string_to_metric_families

from danube_raft import __version__
from danube_raft.node.boot import Identity
from danube_raft.node.handler import CONSENSUS, ETCD, KV, LOG
from danube_raft.node.histogram import BUCKET_BOUNDS_S, Histogram
from danube_raft.node.supervisor.etcd_metrics import ETCD_METRIC_ALIASES
from danube_raft.node.supervisor.metrics import render
from danube_raft.node.supervisor.view import NodeView, ProcessView, Restart
from danube_raft.node.system.clocks import Instant, monotonic_ms, wall_clock_ms
from danube_raft.wire import local
from danube_raft.wire import status as status_reports
from scripts.reference.metrics import list_declared_metrics
from tests.support.stepped.stepped_node import SteppedNode

KNOWN_METRICS = {
    "has_leader", "is_leader", "leader_changes_total", "term", "commit_index", "applied_index", "proposals_pending",
    "proposals_committed_total", "proposals_applied_total", "proposals_failed_total", "log_fsync_seconds_bucket",
    "log_fsync_seconds_sum", "log_fsync_seconds_count", "apply_seconds_bucket", "apply_seconds_sum",
    "apply_seconds_count", "snapshot_seconds_bucket", "snapshot_seconds_sum", "snapshot_seconds_count",
    "snapshot_index", "snapshot_bytes", "snapshots_taken_total", "snapshots_failed_total", "watchers", "keys",
    "restarts_total",
}  # fmt: skip


class MonitoredNode:
    """A stepped node, and a view that gets its reports as from the supervisor."""

    def __init__(self):
        self.node = SteppedNode()
        self.view = NodeView()
        pid = os.getpid()
        self.processes = [ProcessView(name, pid, 5_000, 0) for name in (LOG, CONSENSUS, KV)]
        self.view.record_start(Identity(1, 77, 1), tuple(self.processes))

    def publish_reports(self):
        """Encode and decode each report, since a status message cannot carry every value."""
        handlers = (self.node.log, self.node.consensus, self.node.kv)
        for process, handler in zip(self.processes, handlers, strict=True):
            frame = local.pack(1, [local.StatusReport(handler.report(self.node.now))])
            _, (status,), _ = local.unpack(frame)
            process.report, process.ready = status.status, True

    def samples(self):
        return {name: value for name, labels, value in self.labelled_samples() if not labels}

    def labelled_samples(self):
        exposition = render(self.view, os.getpid()).decode()
        values = []
        for family in text_string_to_metric_families(exposition):
            assert family.documentation
            assert family.type in ("gauge", "counter", "histogram")
            for sample in family.samples:
                assert sample.name.startswith(("danube_raft_", "etcd_", "grpc_server_", "process_resident_"))
                if not sample.name.startswith("danube_raft_"):
                    continue
                values.append((sample.name.removeprefix("danube_raft_"), sample.labels, sample.value))
        return values


@pytest.fixture
def monitored():
    return MonitoredNode()


def test_known_metric_names_are_exported(monitored):
    monitored.publish_reports()
    assert {name for name, _, _ in monitored.labelled_samples()} >= KNOWN_METRICS


def test_complete_status_reports_export_every_metric_and_etcd_alias():
    """The collector ignores a metric that is declared in a report which the supervisor does not receive."""
    declared_names = {
        f"danube_raft_{name}"
        for report_type in filter(is_typeddict, vars(status_reports).values())
        for name, annotation in get_type_hints(report_type, include_extras=True).items()
        if get_origin(annotation) is Annotated
    }
    names = {item.name.removesuffix("_total") for item in list_declared_metrics()}
    assert declared_names
    assert declared_names - names == set()
    assert {name for name, _, _ in ETCD_METRIC_ALIASES} - names == set()


def test_metric_values_match_node_status(monitored):
    node = monitored.node
    for number in range(3):
        assert node.call("put", f"/k{number}", b"v")[0] == 0
    node.send("watch", "/k")
    node.settle()
    node.paused.add(LOG)
    node.send("put", "/later", b"v")
    node.settle()
    monitored.publish_reports()
    values = monitored.samples()
    status = node.status()
    assert values["has_leader"] == values["is_leader"] == values["leader_changes_total"] == values["watchers"] == 1
    assert values["term"] == status["term"]
    assert values["commit_index"] == values["applied_index"] == status["commit_index"]
    assert values["last_index"] == status["commit_index"] + 1
    assert values["proposals_committed_total"] == values["proposals_applied_total"] == status["commit_index"]
    assert (values["proposals_pending"], values["keys"]) == (1, 3)
    assert values["proposals_failed_total"] == 0
    node.advance(5_000)
    monitored.publish_reports()
    assert monitored.samples()["proposals_failed_total"] == 1


def test_etcd_rejections_reach_diagnostics_and_only_their_total_is_exported(monitored):
    rejections = {
        "etcd_rejected_calls": 90,
        "etcd_recent_rejected_calls": 15,
        "etcd_busiest_host": "10.0.0.7",
        "etcd_busiest_host_rejected_calls": 12,
    }
    process = ProcessView(ETCD, os.getpid(), 5_000, 0)
    monitored.view.etcd = (process,)
    assert not rejections.keys() & monitored.view.diagnostics().keys()

    monitored.view.record_report(process, rejections, Instant.now())
    assert rejections.items() <= monitored.view.diagnostics().items()
    assert monitored.samples()["etcd_rejected_calls_total"] == 90
    assert b"10.0.0.7" not in render(monitored.view, os.getpid())


def test_build_info_has_version_label(monitored):
    values = [(labels, value) for name, labels, value in monitored.labelled_samples() if name == "build_info"]
    assert values == [({"version": __version__}, 1)]


def test_state_digest_mismatch_is_exported_as_metric(monitored):
    monitored.publish_reports()
    values = monitored.samples()
    assert (values["digest_differs"], values["digests_total"]) == (0, 0)
    kv = monitored.view.processes[[item.name for item in monitored.view.processes].index(KV)]
    kv.report |= {"digest_difference": "they do", "digests": 3, "digest_index": 9}
    values = monitored.samples()
    assert (values["digest_differs"], values["digests_total"]) == (1, 3)
    assert values["digest_index"] == 9


def test_active_alarm_has_a_metric(monitored):
    monitored.publish_reports()
    kv = monitored.view.processes[[item.name for item in monitored.view.processes].index(KV)]
    kv.report |= {"alarms": [[7, "nospace"], [8, "nospace"]]}
    values = {labels["alarm"]: value for name, labels, value in monitored.labelled_samples() if name == "alarm_active"}
    assert values == {"nospace": 1, "corrupt": 0}


def test_client_connections_are_not_exported_as_rejections(monitored):
    monitored.node.kv.replica.counters.update({"client_connections": 3, "client_requests_refused": 2})
    monitored.publish_reports()
    assert monitored.samples()["client_connections"] == 3
    rejections = {
        labels["kind"]: value for name, labels, value in monitored.labelled_samples() if name == "refused_total"
    }
    assert rejections == {"client_requests_refused": 2}


def test_put_adds_one_fsync_and_one_apply_observation(monitored):
    monitored.publish_reports()
    before = monitored.samples()
    monitored.node.call("put", "/k", b"v")
    monitored.publish_reports()
    after = monitored.samples()
    for name in ("log_fsync_seconds_count", "apply_seconds_count"):
        assert after[name] == before[name] + 1, name


def test_exited_process_exports_no_metrics(monitored):
    monitored.publish_reports()
    monitored.view.record_exit(Restart("it broke"))
    values = monitored.samples()
    assert values["has_leader"] == values["is_leader"] == 0
    assert values["restarts_total"] == 1
    assert "keys" not in values
    up_by_process = {
        labels["process"]: value for name, labels, value in monitored.labelled_samples() if name == "process_up"
    }
    assert up_by_process == {LOG: 0, CONSENSUS: 0, KV: 0}


def test_each_process_exports_memory_and_cpu_time(monitored):
    monitored.publish_reports()
    for metric_name in ("process_resident_memory_bytes", "process_cpu_seconds_total"):
        values = {
            labels["process"]: value for name, labels, value in monitored.labelled_samples() if name == metric_name
        }
        assert set(values) == {"supervisor", LOG, CONSENSUS, KV}
        assert all(value > 0 for value in values.values())


def test_leader_exports_lag_of_each_peer(monitored):
    monitored.publish_reports()
    members = [{"node_id": node_id, "lag_entries": lag} for node_id, lag in ((9, 4), (8, 0), (7, None))]
    monitored.processes[1].report = {**monitored.processes[1].report, "members": members}
    values = {
        labels["peer"]: value for name, labels, value in monitored.labelled_samples() if name == "peer_lag_entries"
    }
    assert values == {"9": 4, "8": 0}


def test_histogram_bucket_bounds_are_inclusive():
    histogram = Histogram()
    for seconds in (0.0, BUCKET_BOUNDS_S[0], BUCKET_BOUNDS_S[0] + 1e-9, BUCKET_BOUNDS_S[-1], BUCKET_BOUNDS_S[-1] + 1):
        histogram.observe(round(seconds * 1e9))
    report = histogram.report()
    assert (report["counts"][0], report["counts"][1], report["counts"][-2], report["counts"][-1]) == (
        2,
        1,
        1,
        1,
    )
    assert sum(report["counts"]) == 5
    assert report["sum_s"] == pytest.approx(2 * BUCKET_BOUNDS_S[0] + 2 * BUCKET_BOUNDS_S[-1] + 1, rel=1e-6)


def test_exported_buckets_are_cumulative(monitored):
    histogram = Histogram()
    for milliseconds in (0, 3, 3, 700, 60_000):
        histogram.observe(milliseconds * 1_000_000)
    monitored.processes[0].report = {"log_fsync_seconds": histogram.report()}
    values = {
        labels["le"]: value
        for name, labels, value in monitored.labelled_samples()
        if name == "log_fsync_seconds_bucket"
    }
    assert (values["0.0001"], values["0.0025"], values["0.005"], values["1.0"], values["10.0"]) == (1, 1, 3, 4, 4)
    assert values["+Inf"] == monitored.samples()["log_fsync_seconds_count"] == 5
    assert monitored.samples()["log_fsync_seconds_sum"] == pytest.approx(60.706)


def test_diagnostics_have_the_time_of_the_last_failed_snapshot(monitored):
    start = Instant.now()
    for elapsed_ms, failed in enumerate((0, 1, 2, 2)):
        now = Instant(start.monotonic_ms + elapsed_ms, start.wall_ms + elapsed_ms)
        monitored.view.record_report(monitored.processes[2], {"snapshots_failed": failed, "digests_failed": 0}, now)
    assert monitored.view.diagnostics()["snapshots_failed_at_ms"] == start.wall_ms + 2
    assert "digests_failed_at_ms" not in monitored.view.diagnostics()


def test_ages_in_diagnostics_do_not_change_when_the_clock_is_set(monitored, monkeypatch):
    view = monitored.view
    started_at = monotonic_ms()
    view.count_restart(Restart("it broke"))
    view.record_report(monitored.processes[2], {"snapshots_failed": 1, "digests_failed": 1}, Instant.now())
    real_time_ns = time.time_ns
    for step_ns in random.Random(1).sample(range(-(10**17), 10**17), 20):
        monkeypatch.setattr(time, "time_ns", lambda step_ns=step_ns: real_time_ns() + step_ns)
        for name in ("restart_at_ms", "snapshots_failed_at_ms", "digests_failed_at_ms"):
            age_ms = -view.diagnostics()[name] + wall_clock_ms()
            assert -1_000 < age_ms < monotonic_ms() - started_at + 1_000


@pytest.mark.parametrize("step_s", [-2 * 365 * 86_400, -600, 0, 86_400])
def test_backup_age_does_not_change_when_the_clock_is_set(monitored, monkeypatch, step_s):
    view = monitored.view
    started_at = monotonic_ms()
    view.backup = {"backup_ms": 1_000, "backup_at_ms": wall_clock_ms() - 3_600_000, "backups_failed": 0}
    real_time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_time_ns() + step_s * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 10**9)

    diagnostics_age_ms = -view.diagnostics()["backup_at_ms"] + wall_clock_ms()
    metric_age_ms = 1_000 * monitored.samples()["backup_age_seconds"]
    for age_ms in (diagnostics_age_ms, metric_age_ms):
        assert 3_599_000 <= age_ms <= 3_601_000 + monotonic_ms() - started_at

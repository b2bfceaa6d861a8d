"""The dashboards and alerts in contrib/ and in etcd's mixin use only metrics that real nodes export."""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from danube_raft.errors import LeaseNotFound
from danube_raft.wire.status import JobFailures, KeyDeliveryStatus, MemberStatus, NodeDiagnostics, NodeStatus
from scripts.reference.metrics import list_declared_metrics, parse_metrics
from tests.support.credentials.certificates import issue, settings
from tests.support.nodes.node_reports import get
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import run_command, until

CONTRIB = Path(__file__).parent.parent.parent / "contrib"
ALERTS = CONTRIB / "prometheus-alerts.yaml"

ETCD_MIXIN_METRICS = """
    etcd_disk_backend_commit_duration_seconds_bucket etcd_disk_wal_fsync_duration_seconds_bucket
    etcd_mvcc_db_total_size_in_bytes etcd_mvcc_db_total_size_in_use_in_bytes
    etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total
    etcd_network_peer_received_bytes_total etcd_network_peer_round_trip_time_seconds_bucket
    etcd_network_peer_sent_bytes_total etcd_network_peer_sent_failures_total etcd_server_has_leader
    etcd_server_leader_changes_seen_total etcd_server_proposals_applied_total etcd_server_proposals_committed_total
    etcd_server_proposals_failed_total etcd_server_proposals_pending etcd_server_quota_backend_bytes
    grpc_server_handled_total grpc_server_handling_seconds_bucket grpc_server_started_total
    process_resident_memory_bytes
"""
"""All metrics that the dashboard and alerts of etcd 3.7 use."""

needs_promtool = pytest.mark.needs_tools("promtool")


PEER_CERTIFICATE_METRICS = {"danube_raft_raft_certificate_expiry_seconds", "danube_raft_raft_ca_expiry_seconds"}
"""The cluster of these tests has no peer certificates. `test_peer_certificates.py` scrapes these metrics."""


def alerts():
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def panels():
    """The queries of the dashboard, each with its legend."""
    dashboard = json.loads((CONTRIB / "grafana-dashboard.json").read_text())
    return [target for panel in dashboard["panels"] for target in panel["targets"]]


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    """The metrics and reports of a leader with backups and certificates, after a write, an error and a watch."""
    directory = tmp_path_factory.mktemp("contrib")
    issue(directory, "host1")
    cluster = RealCluster(directory, nodes=2, backup_dir=directory, **settings(directory, authority="host1"))
    ports = iter(free_ports(4))
    for node in cluster.nodes:
        for name in ("HEALTH", "ETCD"):
            node.environment[f"DANUBE_RAFT_{name}_LISTEN"] = f"127.0.0.1:{next(ports)}"

    def scrape():
        leader = cluster.await_leader()
        with leader.store() as store, store.watch("/a") as watch, pytest.raises(LeaseNotFound):
            store.put("/a", 1)
            watch.changes(5_000)
            store.put("/b", 1, lease=7)
        page = get(leader, "/metrics")
        with leader.store() as store:
            scraped_reports = SimpleNamespace(
                page=page, status=store.status(), diagnostics=store.diagnostics(), members=store.members()
            )
        # The processes report independently, so some samples and keys may arrive later.
        has_samples = all(text in page for text in ("{error=", "{peer=", "danube_raft_etcd_", "_spare_voters "))
        has_keys = {"etcd_certificate_expiry_seconds", "backups_future_dated"} <= scraped_reports.diagnostics.keys()
        return scraped_reports if has_samples and has_keys and "spare_voters" in scraped_reports.status else None

    with cluster:
        return until(scrape, "the error, the follower, the etcd port and the backups in the reports")


@pytest.fixture(scope="module")
def samples(reports):
    return [item for family in text_string_to_metric_families(reports.page) for item in family.samples]


@pytest.mark.process
def test_node_exports_exactly_the_declared_metrics(reports):
    """The reference page lists `list_declared_metrics()`.

    A metric whose key no process reports would be missing here.
    """
    actual, expected = parse_metrics(reports.page), list_declared_metrics()
    # These metrics have a sample, and so their labels, only after a rejected message or during an alarm.
    late_labels = {"danube_raft_refused_total": ("kind",), "etcd_debugging_server_alarms": ("alarm_type", "server_id")}
    actual = [item._replace(labels=late_labels.get(item.name, item.labels)) for item in actual]
    assert actual == [item for item in expected if item.name not in PEER_CERTIFICATE_METRICS]


@pytest.mark.process
def test_status_and_diagnostics_have_exactly_the_declared_fields(reports):
    """mypy cannot tell that no producer sets an optional key."""
    disk_fault_keys = {"memory_snapshot_path", "lost_file", "blocked_by_disk", "writes_stalled", "disk_stalled"}
    recovery_keys = {"blocked_by_other_cluster", "replaced_cluster", "replaced_cluster_ids"}
    optional_keys = {*disk_fault_keys, *recovery_keys, "too_old"}
    assert reports.status.keys() == NodeStatus.__annotations__.keys() - optional_keys
    assert reports.members[0].keys() == MemberStatus.__annotations__.keys()
    failure_only_keys = {*JobFailures.__annotations__, *KeyDeliveryStatus.__annotations__, "etcd_reload_error"}
    failure_only_keys |= {"session_table", "watches_exhausted_by"}
    assert reports.diagnostics.keys() == NodeDiagnostics.__annotations__.keys() - failure_only_keys


@pytest.mark.process
def test_dashboard_and_alerts_use_only_exported_metrics(samples):
    queries = [json.dumps(item) for item in (*alerts(), *panels())]
    assert len(queries) > 30
    for query in queries:
        metrics = set(re.findall(r"danube_raft_\w+", query))
        assert metrics <= {item.name for item in samples} | PEER_CERTIFICATE_METRICS, query
        labels = {
            *re.findall(r"\{\{ ?(?!end )(?:\$labels\.)?(\w+) ?\}\}", query),
            *re.findall(r"(\w+)(?:=~|!~|=)\\", query),
        }
        labels.update(label for group in re.findall(r"by \((.*?)\)", query) for label in group.split(", "))
        known_labels = {label for item in samples if item.name in metrics for label in item.labels}
        assert labels <= known_labels | {"namespace", "job", "instance"}, query


@pytest.mark.process
def test_node_exports_metrics_required_by_etcd_monitoring_mixin(samples):
    assert set(ETCD_MIXIN_METRICS.split()) <= {item.name for item in samples}
    value = {(item.name, item.labels.get("grpc_code")): item.value for item in samples}
    assert value["etcd_server_has_leader", None] == 1
    assert value["etcd_mvcc_db_total_size_in_bytes", None] == value["danube_raft_state_bytes", None] > 0
    assert value["grpc_server_handled_total", "OK"] > 0
    assert value["grpc_server_handled_total", "InvalidArgument"] > 0


@needs_promtool
def test_promtool_accepts_all_queries(tmp_path):
    rules = [
        {"record": f"panel{index}", "expr": item["expr"].replace("$__rate_interval", "1m")}
        for index, item in enumerate(panels())
    ]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    result = run_command("promtool", "check", "rules", ALERTS, tmp_path / "panels.yaml")
    assert result.returncode == 0, result.stdout + result.stderr


@needs_promtool
@pytest.mark.parametrize(
    ("metrics", "firing"),
    [
        ({"up": (1, 1, 1), "danube_raft_has_leader": (1, 1, 1)}, []),
        ({"up": (1, 1, 0), "danube_raft_has_leader": (1, 1)}, ["NodeDown"]),
        ({"up": (1, 0, 0), "danube_raft_has_leader": (0,)}, ["NodeDown", "MajorityDown", "NoLeader"]),
        ({"up": (1, 1, 1), "danube_raft_has_leader": (1, 1, 0)}, ["NodeCutOff"]),
        ({'danube_raft_process_up{process="etcd"}': (0, 1)}, ["EtcdPortDown"]),
        ({"danube_raft_alarm_active": (0, 1)}, ["AlarmActive"]),
        ({'danube_raft_fault_active{fault="replaced_cluster"}': (0, 1)}, ["TwoClusters"]),
        (
            {
                "danube_raft_etcd_certificate_expiry_seconds": (13 * 86_400,),
                "danube_raft_etcd_client_ca_expiry_seconds": (15 * 86_400,),
            },
            ["CertificateExpires"],
        ),
        ({"danube_raft_etcd_client_ca_expiry_seconds": (0,)}, ["ClientCaExpires"]),
        ({"danube_raft_raft_certificate_expiry_seconds": (13 * 86_400, 15 * 86_400)}, ["PeerCertificateExpires"]),
        ({"danube_raft_raft_ca_expiry_seconds": (0, 15 * 86_400)}, ["PeerCaExpires"]),
        (
            {
                "danube_raft_backup_age_seconds": (9000, 100),
                "danube_raft_backup_interval_seconds": (3600, 3600),
            },
            [],
        ),
        (
            {
                "danube_raft_backup_age_seconds": (9000, 8000),
                "danube_raft_backup_interval_seconds": (3600, 3600),
            },
            ["BackupIsOld"],
        ),
        (
            {
                "danube_raft_low_space": (0, 1),
                "danube_raft_state_bytes": (1.8e9, 1.8e9),
                "etcd_server_quota_backend_bytes": (1 << 31, 1 << 31),
            },
            ["DiskFull", "StoreNearlyFull"],
        ),
        ({"danube_raft_state_bytes": (1.8e9,), "etcd_server_quota_backend_bytes": (1 << 33,)}, []),
        ({"danube_raft_low_memory": (0, 1)}, ["MemoryFull"]),
        ({"danube_raft_state_bytes": (900,), "danube_raft_memory_capacity_bytes": (1_000,)}, ["MemoryNearlyFull"]),
        ({"danube_raft_state_bytes": (900,), "etcd_server_quota_backend_bytes": (1_000,)}, ["StoreNearlyFull"]),
        ({"danube_raft_history_cut_short": (0, 1)}, ["HistoryCutShort"]),
    ],
)
def test_expected_alerts_fire_after_15_minutes(tmp_path, metrics, firing):
    """A healthy cluster has the same job and instances in another namespace."""
    healthy = {"up": (1, 1, 1), "danube_raft_has_leader": (1, 1, 1)}
    series = [
        {"series": series_name(name, host, namespace), "values": f"{value}+0x15"}
        for namespace, cluster in (("a", metrics), ("b", healthy))
        for name, values in cluster.items()
        for host, value in enumerate(values)
    ]
    query = {
        "expr": 'group by (alertname, namespace) (ALERTS{alertstate="firing"})',
        "eval_time": "15m",
        "exp_samples": [{"labels": f'{{alertname="DanubeRaft{name}",namespace="a"}}', "value": 1} for name in firing],
    }
    assert_promtool_passes(tmp_path, series, query)


@needs_promtool
@pytest.mark.parametrize(
    ("alert", "counter"), [("BackupFails", "backups_failed"), ("EtcdPortOverloaded", "etcd_rejected_calls")]
)
def test_alert_fires_only_for_repeated_failures(tmp_path, alert, counter):
    series = [
        {"series": series_name(f"danube_raft_{counter}_total", host), "values": values}
        for host, values in enumerate(("0+1x15", "0 0 1+0x13"))
    ]
    query = {
        "expr": f'count(ALERTS{{alertname="DanubeRaft{alert}",alertstate="firing"}})',
        "eval_time": "15m",
        "exp_samples": [{"labels": "{}", "value": 1}],
    }
    assert_promtool_passes(tmp_path, series, query)


@needs_promtool
def test_restart_alert_has_cause_label(tmp_path):
    series = [{"series": series_name("danube_raft_restarts_total", 0), "values": "0+6x15"}]
    cause = 'process="etcd",cause="PortInUse"'
    series.append({"series": series_name(f"danube_raft_last_restart_info{{{cause}}}", 0), "values": "1+0x15"})
    query = {
        "expr": 'count by (instance, process, cause) (ALERTS{alertname="DanubeRaftRestarts"})',
        "eval_time": "15m",
        "exp_samples": [{"labels": f'{{instance="host0",{cause}}}', "value": 1}],
    }
    assert_promtool_passes(tmp_path, series, query)


@needs_promtool
@pytest.mark.parametrize("cause", ["planned", "crash"])
def test_four_restarts_fire_alerts_unless_they_are_planned(tmp_path, cause):
    values = {"leader_changes_total": "1 2 3 " * 5}
    for epoch in range(1, 6):
        values[f'node_info{{boot_epoch="{epoch}"}}'] = lifetime = "_ _ _ " * (epoch - 1) + "1 1 1 stale"
        if cause == "planned":
            values[f'planned_start_info{{boot_epoch="{epoch}"}}'] = lifetime
    if cause == "planned":
        values["unplanned_leader_changes_total"] = "0+0x14"
    else:
        values |= {"unplanned_leader_changes_total": "0 1 2 " * 5, 'planned_start_info{boot_epoch="1"}': "1+0x14"}
    series = [{"series": series_name(f"danube_raft_{name}", 0), "values": row.strip()} for name, row in values.items()]
    query = {
        "expr": 'count(ALERTS{alertname=~"DanubeRaft(Restarts|ManyElections)"})',
        "eval_time": "14m",
        "exp_samples": [] if cause == "planned" else [{"labels": "{}", "value": 2}],
    }
    assert_promtool_passes(tmp_path, series, query)


def test_every_grouping_and_join_of_an_alert_keeps_the_namespace():
    for rule in alerts():
        assert not re.search(r"\b(by|on) \((?!namespace, job)|\b(avg|count|group|max|min|sum) ?\(", rule["expr"]), rule


@needs_promtool
def test_cluster_that_loses_all_targets_alerts_beside_a_healthy_cluster(tmp_path):
    series = [
        {"series": series_name("up", 0, namespace), "values": values}
        for namespace, values in (("a", "1 1 stale"), ("b", "1+0x5"))
    ]
    query = {
        "expr": 'group by (alertname, namespace) (ALERTS{alertstate="firing"})',
        "eval_time": "5m",
        "exp_samples": [{"labels": '{alertname="DanubeRaftNoTargets",namespace="a"}', "value": 1}],
    }
    assert_promtool_passes(tmp_path, series, query)


@needs_promtool
@pytest.mark.parametrize(("metric", "is_firing"), [("danube_raft_has_leader", False), ("up", True)])
def test_missing_job_alerts_unless_another_job_scrapes_a_node(tmp_path, metric, is_firing):
    query = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "3m",
        "exp_samples": [{"labels": '{alertname="DanubeRaftNoTargets"}', "value": 1}] if is_firing else [],
    }
    assert_promtool_passes(tmp_path, [{"series": f'{metric}{{job="metadata"}}', "values": "1+0x3"}], query)


def series_name(metric, host, namespace="a"):
    name, _, labels = metric.removesuffix("}").partition("{")
    return f'{name}{{namespace="{namespace}",job="danube-raft",instance="host{host}",{labels}}}'


def assert_promtool_passes(tmp_path, series, query):
    case = {
        "rule_files": [str(ALERTS)],
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [query]}],
    }
    (tmp_path / "case.yaml").write_text(yaml.safe_dump(case))
    result = run_command("promtool", "test", "rules", tmp_path / "case.yaml")
    assert result.returncode == 0, result.stdout + result.stderr

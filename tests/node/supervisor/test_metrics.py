"""The metrics of a node, from the reports of the real handlers, parsed as Prometheus does."""

import os

import pytest
from prometheus_client.parser import text_string_to_metric_families
from stepped import SteppedNode

from danube_raft import __version__
from danube_raft.node.boot import Identity
from danube_raft.node.handler import CONSENSUS, ETCD, KV, LOG
from danube_raft.node.histogram import BOUNDS_S, Histogram
from danube_raft.node.supervisor.etcd_metrics import ALIASES
from danube_raft.node.supervisor.metrics import COUNTERS, GAUGES, HISTOGRAMS, render
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.wire import local
from danube_raft.wire.status import ConsensusStatus, EtcdStatus, KvStatus, LogStatus
from scripts.reference.metrics import declared

KNOWN = {
    "has_leader", "is_leader", "leader_changes_total", "term", "commit_index", "applied_index", "proposals_pending",
    "proposals_committed_total", "proposals_applied_total", "proposals_failed_total", "log_fsync_seconds_bucket",
    "log_fsync_seconds_sum", "log_fsync_seconds_count", "apply_seconds_bucket", "apply_seconds_sum",
    "apply_seconds_count", "snapshot_seconds_bucket", "snapshot_seconds_sum", "snapshot_seconds_count",
    "snapshot_index", "snapshot_bytes", "snapshots_taken_total", "snapshots_failed_total", "watchers", "keys", "restarts_total",
}  # fmt: skip


class Watched:
    """A stepped node, and a view that gets its reports as from the supervisor."""

    def __init__(self):
        self.node = SteppedNode()
        self.view = NodeView()
        pid = os.getpid()
        self.processes = [ProcessView(name, pid, 5_000, 0) for name in (LOG, CONSENSUS, KV)]
        self.view.record_start(Identity(1, 77, 1), tuple(self.processes))

    def tell(self):
        """Encode and decode each report, since a status message cannot carry every value."""
        handlers = (self.node.log, self.node.consensus, self.node.kv)
        for process, handler in zip(self.processes, handlers, strict=True):
            frame = local.pack(1, [local.StatusReport(handler.report(self.node.now))])
            _, (status,) = local.unpack(frame)
            process.report, process.ready = status.status, True

    def samples(self):
        return {name: value for name, labels, value in self.labelled() if not labels}

    def labelled(self):
        page = render(self.view, os.getpid()).decode()
        found = []
        for family in text_string_to_metric_families(page):
            assert family.documentation
            assert family.type in ("gauge", "counter", "histogram")
            for sample in family.samples:
                assert sample.name.startswith(("danube_raft_", "etcd_", "grpc_server_", "process_resident_"))
                if not sample.name.startswith("danube_raft_"):
                    continue
                found.append((sample.name.removeprefix("danube_raft_"), sample.labels, sample.value))
        return found


@pytest.fixture
def watched():
    return Watched()


def test_every_known_name_is_there(watched):
    watched.tell()
    assert {name for name, _, _ in watched.labelled()} >= KNOWN


@pytest.mark.parametrize(
    ("process", "report"),
    [(LOG, LogStatus), (CONSENSUS, ConsensusStatus), (KV, KvStatus), (ETCD, EtcdStatus)],
)
def test_the_metric_tables_name_only_declared_keys(process, report):
    """mypy does not check these names, and the collector skips a key that a report lacks."""
    names = {name for table in (GAUGES, COUNTERS, HISTOGRAMS) for name in table.get(process, ())}
    assert names
    assert names - report.__annotations__.keys() == set()


def test_every_declared_metric_and_alias_is_exported_from_full_reports():
    names = {each.name.removesuffix("_total") for each in declared()}
    tables = [texts for table in (GAUGES, COUNTERS, HISTOGRAMS) for texts in table.values()]
    assert {f"danube_raft_{name}" for texts in tables for name in texts} - names == set()
    assert {name for name, _, _ in ALIASES} - names == set()


def test_the_numbers_are_those_of_the_node(watched):
    node = watched.node
    for number in range(3):
        assert node.ask("put", f"/k{number}", b"v")[0] == 0
    node.send("watch", "/k")
    node.settle()
    node.paused.add(LOG)
    node.send("put", "/later", b"v")
    node.settle()
    watched.tell()
    found = watched.samples()
    status = node.status()
    assert found["has_leader"] == found["is_leader"] == found["leader_changes_total"] == found["watchers"] == 1
    assert found["term"] == status["term"]
    assert found["commit_index"] == found["applied_index"] == status["commit_index"]
    assert found["last_index"] == status["commit_index"] + 1
    assert found["proposals_committed_total"] == found["proposals_applied_total"] == status["commit_index"]
    assert (found["proposals_pending"], found["keys"]) == (1, 3)
    assert found["proposals_failed_total"] == 0
    node.advance(5_000)
    watched.tell()
    assert watched.samples()["proposals_failed_total"] == 1


def test_the_version_is_a_label_as_with_other_programs(watched):
    found = [(labels, value) for name, labels, value in watched.labelled() if name == "build_info"]
    assert found == [({"version": __version__}, 1)]


def test_a_difference_between_the_nodes_has_a_metric(watched):
    watched.tell()
    found = watched.samples()
    assert (found["digest_differs"], found["digests_total"]) == (0, 0)
    kv = watched.view.processes[[each.name for each in watched.view.processes].index(KV)]
    kv.report |= {"digest_difference": "they do", "digests": 3, "digest_index": 9}
    found = watched.samples()
    assert (found["digest_differs"], found["digests_total"]) == (1, 3)
    assert found["digest_index"] == 9


def test_an_active_alarm_has_a_metric(watched):
    watched.tell()
    kv = watched.view.processes[[each.name for each in watched.view.processes].index(KV)]
    kv.report |= {"alarms": [[7, "nospace"], [8, "nospace"]]}
    found = {labels["alarm"]: value for name, labels, value in watched.labelled() if name == "alarm_active"}
    assert found == {"nospace": 1, "corrupt": 0}


def test_the_open_connections_are_a_gauge_and_no_refusals(watched):
    watched.node.kv.replica.counters.update({"client_connections": 3, "client_requests_refused": 2})
    watched.tell()
    assert watched.samples()["client_connections"] == 3
    refused = {labels["kind"]: value for name, labels, value in watched.labelled() if name == "refused_total"}
    assert refused == {"client_requests_refused": 2}


def test_each_sync_and_each_group_of_commits_is_one_observation(watched):
    watched.tell()
    before = watched.samples()
    watched.node.ask("put", "/k", b"v")
    watched.tell()
    after = watched.samples()
    for name in ("log_fsync_seconds_count", "apply_seconds_count"):
        assert after[name] == before[name] + 1, name


def test_a_process_that_has_ended_leaves_no_metrics_behind(watched):
    watched.tell()
    watched.view.record_exit("it broke")
    found = watched.samples()
    assert found["has_leader"] == found["is_leader"] == 0
    assert found["restarts_total"] == 1
    assert "keys" not in found
    up = {labels["process"]: value for name, labels, value in watched.labelled() if name == "process_up"}
    assert up == {LOG: 0, CONSENSUS: 0, KV: 0}


def test_each_process_has_its_memory_and_processor_time(watched):
    watched.tell()
    for wanted in ("process_resident_memory_bytes", "process_cpu_seconds_total"):
        found = {labels["process"]: value for name, labels, value in watched.labelled() if name == wanted}
        assert set(found) == {"supervisor", LOG, CONSENSUS, KV}
        assert all(value > 0 for value in found.values())


def test_a_leader_reports_the_lag_of_each_peer(watched):
    watched.tell()
    members = [{"node_id": node_id, "lag_entries": lag} for node_id, lag in ((9, 4), (8, 0), (7, None))]
    watched.processes[1].report = {**watched.processes[1].report, "members": members}
    found = {labels["peer"]: value for name, labels, value in watched.labelled() if name == "peer_lag_entries"}
    assert found == {"9": 4, "8": 0}


def test_a_histogram_counts_into_the_bucket_below_a_bound():
    histogram = Histogram()
    for seconds in (0.0, BOUNDS_S[0], BOUNDS_S[0] + 1e-9, BOUNDS_S[-1], BOUNDS_S[-1] + 1):
        histogram.observe(round(seconds * 1e9))
    report = histogram.report()
    assert (report["counts"][0], report["counts"][1], report["counts"][-2], report["counts"][-1]) == (
        2,
        1,
        1,
        1,
    )
    assert sum(report["counts"]) == 5
    assert report["sum_s"] == pytest.approx(2 * BOUNDS_S[0] + 2 * BOUNDS_S[-1] + 1, rel=1e-6)


def test_the_child_that_writes_a_snapshot_has_its_own_memory_metric(watched):
    """The forked process shares most of that memory with the kv-server, and exits when the snapshot is done."""
    resident = "process_resident_memory_bytes"
    watched.tell()
    before = {labels["process"] for name, labels, _ in watched.labelled() if name == resident}
    watched.processes[2].report["snapshot_pid"] = os.getpid()
    during = {labels["process"] for name, labels, _ in watched.labelled() if name == resident}
    assert during - before == {"snapshot"}


def test_buckets_are_cumulative_on_the_page(watched):
    histogram = Histogram()
    for milliseconds in (0, 3, 3, 700, 60_000):
        histogram.observe(milliseconds * 1_000_000)
    watched.processes[0].report = {"log_fsync_seconds": histogram.report()}
    found = {labels["le"]: value for name, labels, value in watched.labelled() if name == "log_fsync_seconds_bucket"}
    assert (found["0.0001"], found["0.0025"], found["0.005"], found["1.0"], found["10.0"]) == (1, 1, 3, 4, 4)
    assert found["+Inf"] == watched.samples()["log_fsync_seconds_count"] == 5
    assert watched.samples()["log_fsync_seconds_sum"] == pytest.approx(60.706)


def test_diagnostics_have_the_time_of_the_last_failed_snapshot(watched):
    for wall_ms, failed in enumerate((0, 1, 2, 2), 100):
        watched.view.record_report(watched.processes[2], {"snapshots_failed": failed, "digests_failed": 0}, wall_ms)
    assert watched.view.diagnostics()["snapshots_failed_at_ms"] == 102
    assert "digests_failed_at_ms" not in watched.view.diagnostics()

"""The scheduler without the backup lease, and after a bug. The node, the worker process and the clock are fakes."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from danube_raft.backup.catalog import backup_name
from danube_raft.config import Config
from danube_raft.errors import LeaseExists, NoLeader, NoSpace, Overloaded, Timeout
from danube_raft.node.supervisor import backups
from danube_raft.wire.cluster_operations import MemberReportOp
from danube_raft.wire.features import BASE, MIN_FEATURE_LEVEL
from danube_raft.wire.lease_operations import LeaseGrantOp, LeaseKeepAliveOp, LeaseRevokeOp
from tests.support.nodes.real_node import until


@pytest.mark.parametrize(
    ("error_type", "level"), [(NoSpace, MIN_FEATURE_LEVEL), (Overloaded, MIN_FEATURE_LEVEL), (NoLeader, BASE)]
)
def test_members_without_lease_start_in_different_seconds(monkeypatch, error_type, level):
    start_times, members = [], [{"node_id": node_id} for node_id in (30, 10, 20)]
    report = {"members": members, "feature_level": level}
    clock = SimpleNamespace(time=lambda: clock.now, monotonic=lambda: clock.now)
    monkeypatch.setattr(backups, "time", clock)

    class Scheduler(backups.BackupScheduler):
        def _run(self):
            pass

        def _request(self, op):
            if isinstance(op, LeaseGrantOp):
                raise error_type
            return SimpleNamespace()

        def _call_worker(self, *_):
            return []

        def _take_backup(self, started_at):
            start_times.append(int(started_at))

    for member in members:
        clock.now, identity = 9_000_000.5, SimpleNamespace(node_id=member["node_id"])
        view = SimpleNamespace(backup={}, identity=identity, report=lambda _: report)
        scheduler = Scheduler(Config(backup_dir="."), view)
        scheduler._closing = SimpleNamespace(wait=lambda delay_s: setattr(clock, "now", clock.now + delay_s))
        scheduler._back_up_if_due()
    assert start_times == [9_000_002, 9_000_000, 9_000_001]


def test_failed_backup_is_retried_under_another_name(monkeypatch):
    def fail(*_):
        raise Overloaded

    monkeypatch.setattr(backups.BackupScheduler, "_run", lambda _: None)
    monkeypatch.setattr(backups.BackupScheduler, "_call_worker", fail)
    scheduler = backups.BackupScheduler(Config(backup_dir=".", backup_ms=1_000), SimpleNamespace(backup={}))
    assert backup_name(1, 9_000_000 + scheduler._back_up_if_due()) != backup_name(1, 9_000_000)


def test_unexpected_exception_is_reported_and_retried(monkeypatch, caplog):
    monkeypatch.setattr(backups, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(backups, "RETRY_DELAY_S", 0.001)
    monkeypatch.setattr(backups.BackupScheduler, "_call_worker", lambda *_: {}["row"])
    view = SimpleNamespace(backup={}, report=lambda _: {"serves": True})
    with closing(backups.BackupScheduler(Config(backup_dir="."), view)) as scheduler:
        until(lambda: view.backup["backups_failed"] > 1 or not scheduler._thread.is_alive(), "a retry")
    assert view.backup["backup_error"] == "unexpected KeyError: 'row'"
    assert caplog.text.count("Traceback") > 1


@pytest.mark.parametrize(
    ("lease_ttl_ms", "other_report", "expected_wait_s"),
    [
        (60_000, {"backup_ms": 1, "backup_running": False}, 5),
        (60_000, {}, 5),
        (1 << 40, {"backup_ms": 1}, 5),
        (1 << 40, None, 5),
        (60_000, {"backup_ms": 1}, 150),
        (60_000, None, 150),
        (60_000, {"backup_ms": 1, "backup_running": True}, None),
    ],
)
def test_existing_lease_delays_only_for_a_possible_backup(monkeypatch, lease_ttl_ms, other_report, expected_wait_s):
    started_at = 9_000_000
    clock = SimpleNamespace(now=started_at, time=lambda: clock.now, monotonic=lambda: clock.now)
    monkeypatch.setattr(backups, "time", clock)
    waits_s = []

    class Scheduler(backups.BackupScheduler):
        def _run(self):
            pass

        def _request(self, op):
            assert not isinstance(op, LeaseKeepAliveOp | LeaseRevokeOp)
            if isinstance(op, LeaseGrantOp):
                raise LeaseExists
            if isinstance(op, MemberReportOp) and other_report is None:
                raise Timeout
            return SimpleNamespace(ttl_ms=lease_ttl_ms, report=other_report)

        def _call_worker(self, *_):
            return []

        def _take_backup(self, backup_at):
            waits_s.append(backup_at - started_at)
            for has_progress, expected in ((True, True), (False, False), (True, True)):
                clock.now += 61
                self._keep_lease_alive(has_progress)
                assert view.backup["backup_running"] is expected

    members = [{"node_id": 10}, {"node_id": 20}]
    view = SimpleNamespace(backup={}, identity=SimpleNamespace(node_id=10), report=lambda _: {"members": members})
    scheduler = Scheduler(Config(backup_dir=".", backup_ms=600_000), view)
    scheduler._closing.wait = lambda delay_s: setattr(clock, "now", clock.now + delay_s)
    while not waits_s and clock.now < started_at + 1_000:
        scheduler._closing.wait(scheduler._back_up_if_due())
    assert waits_s == ([] if expected_wait_s is None else [pytest.approx(expected_wait_s + 11, abs=6)])
    assert not view.backup["backup_running"]

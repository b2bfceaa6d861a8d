"""The scheduler without the backup lease, and after a bug. The node, the worker process and the clock are fakes."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from danube_raft.backup.catalog import backup_name
from danube_raft.config import Config
from danube_raft.errors import NoSpace, Overloaded
from danube_raft.node.supervisor import backups
from danube_raft.wire.lease_operations import LeaseGrantOp
from tests.support.nodes.real_node import until


@pytest.mark.parametrize("error_type", [NoSpace, Overloaded])
def test_members_without_lease_start_in_different_seconds(monkeypatch, error_type):
    start_times, members = [], [{"node_id": node_id} for node_id in (30, 10, 20)]
    clock = SimpleNamespace(time=lambda: clock.now, monotonic=lambda: clock.now)
    monkeypatch.setattr(backups, "time", clock)

    class Scheduler(backups.BackupScheduler):
        def _run(self):
            pass

        def _request(self, op):
            if isinstance(op, LeaseGrantOp):
                raise error_type
            return SimpleNamespace(status={"feature_level": 4})

        def _call_worker(self, *_):
            return []

        def _take_backup(self, started_at):
            start_times.append(int(started_at))

    for member in members:
        clock.now, identity = 9_000_000.5, SimpleNamespace(node_id=member["node_id"])
        view = SimpleNamespace(backup={}, identity=identity, report=lambda _: {"members": members})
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

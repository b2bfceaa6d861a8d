"""Scheduled backups on small real volumes, and after Python was replaced."""

import os
import sys
from contextlib import closing

import pytest

from danube_raft.backup.catalog import backup_name
from danube_raft.backup.volume import BackupVolume
from danube_raft.config import MIB, Config
from danube_raft.errors import DiskFull
from danube_raft.node.supervisor.backup_worker import BackupWorker, PythonReplaced
from danube_raft.node.system import interpreter
from danube_raft.storage.disk_space import free_bytes
from tests.support.host.small_volume import fill_disk, small_volume
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process


def run_doctor(node):
    return node.run("doctor", "--endpoints", node.endpoint).stdout


def test_backups_on_the_data_volume_never_stop_writes(tmp_path):
    with small_volume(tmp_path / "volume", 64) as volume:
        (backup_dir := volume / "backups").mkdir()
        node = RealNode(volume / "data", backup_dir=backup_dir, backup_ms=1_000, low_space_bytes=36 * MIB)
        with node, node.store() as store:
            for number in range(30):
                store.put(f"/{number}", os.urandom(50_000).hex())
            until(lambda: store.put("/a", 1) and node.count_in_log("backup failed: .* of data_dir"), "a rejection")
            until(lambda: "move backup_dir" in run_doctor(node), "the advice")
            store.put("/a", 2)
            assert node.count_in_log("has space to retain")
            assert not node.count_in_log("nearly full")


def test_lowered_backup_keep_frees_a_full_volume(tmp_path):
    with (
        small_volume(tmp_path / "backups", 1) as backup_dir,
        RealNode(tmp_path / "data", backup_dir=backup_dir, backup_ms=1_000) as node,
    ):
        until(lambda: len(list(backup_dir.glob("*.snap"))) >= 4, "four backups")
        until(lambda: fill_disk(backup_dir) or node.count_in_log("No space left"), "a backup to fail")
        until(lambda: "lower backup_keep to" in run_doctor(node), "the advice")
        node.stop()
        fill_disk(backup_dir)
        old_backups = set(backup_dir.glob("*.snap"))

        node.environment["DANUBE_RAFT_BACKUP_KEEP"] = "2"
        node.start()
        until(lambda: len(new := set(backup_dir.glob("*.snap"))) == 2 and new - old_backups, "a new backup")


def test_reserve_applies_only_to_the_data_volume(tmp_path):
    with small_volume(tmp_path / "volume", 16) as directory:
        BackupVolume(directory, tmp_path, 1 << 60, MIB).check_space(replaces_backup=False)

        volume = BackupVolume(directory, directory, 8 * MIB, 4 * MIB)
        volume.check_space(replaces_backup=True)
        with pytest.raises(DiskFull):
            volume.check_space(replaces_backup=False)
        with pytest.raises(DiskFull), (directory / "backup").open("wb", buffering=0) as file:
            file.writelines(volume.guard_reserve([bytes(MIB)] * 16))
        assert free_bytes(directory) >= 8 * MIB


def test_worker_serves_the_requests_of_the_last_release(tmp_path):
    """A supervisor that was not restarted since an upgrade starts the new worker."""
    names = [backup_name(7, started_at) for started_at in (1_000, 2_000, 3_000)]
    for name in names:
        (tmp_path / name).write_bytes(b"data")
    with closing(BackupWorker(Config(backup_dir=str(tmp_path)))) as worker:
        worker._settings = [str(tmp_path), "", str(tmp_path), 0]
        worker.call("apply_retention", 7, names[-1], 2)
    assert sorted(path.name for path in tmp_path.iterdir()) == names[1:]


@pytest.mark.parametrize(("new_target", "change"), [("/bin/false", "replaced"), ("missing", "removed")])
def test_worker_names_a_replaced_python(tmp_path, monkeypatch, new_target, change):
    (link := tmp_path / "python").symlink_to(new_target)
    monkeypatch.setattr(interpreter, "_TARGET_BY_PATH", {str(link): os.path.realpath(sys.executable)})
    monkeypatch.setattr(sys, "executable", str(link))
    with closing(BackupWorker(Config(backup_dir="."))) as worker, pytest.raises(PythonReplaced, match=change):
        worker.call("check_settings")

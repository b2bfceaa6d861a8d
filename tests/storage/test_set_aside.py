"""Only the most recent set-aside files are kept, and only while there is enough disk space."""

import pytest

from danube_raft.storage import disk_space
from danube_raft.storage.disk_space import reclaim_space
from danube_raft.storage.set_aside import set_aside


def write_snapshot(data_dir, name):
    (data_dir / "snapshots").mkdir()
    (data_dir / "snapshots" / name).write_bytes(bytes(100))


def test_only_latest_quarantined_files_are_retained(tmp_path):
    for name in ("first", "second"):
        write_snapshot(tmp_path, name)
        set_aside(tmp_path, ["snapshots"])
    assert [path.name for path in tmp_path.iterdir()] == ["set-aside"]
    assert [path.name for path in (tmp_path / "set-aside" / "snapshots").iterdir()] == ["second"]


@pytest.mark.parametrize(("required_bytes", "is_retained"), [(1_000, True), (1_001, False)])
def test_quarantined_files_are_deleted_when_disk_space_is_low(tmp_path, required_bytes, is_retained, monkeypatch):
    monkeypatch.setattr(disk_space, "free_bytes", lambda _: 1_000)
    assert reclaim_space(tmp_path, required_bytes) == 1_000
    write_snapshot(tmp_path, "x")
    set_aside(tmp_path, ["snapshots"])
    assert reclaim_space(tmp_path, required_bytes) == 1_000
    assert (tmp_path / "set-aside").exists() == is_retained

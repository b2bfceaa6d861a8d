"""Only the most recent set-aside files are kept, and only while there is enough disk space."""

import pytest

from danube_raft.storage import disk_space
from danube_raft.storage.disk_space import reclaim_space
from danube_raft.storage.set_aside import set_aside


def put(data, name):
    (data / "snapshots").mkdir()
    (data / "snapshots" / name).write_bytes(bytes(100))


def test_only_what_was_set_aside_last_is_kept(tmp_path):
    for name in ("first", "second"):
        put(tmp_path, name)
        set_aside(tmp_path, ["snapshots"])
    assert [path.name for path in tmp_path.iterdir()] == ["set-aside"]
    assert [path.name for path in (tmp_path / "set-aside" / "snapshots").iterdir()] == ["second"]


@pytest.mark.parametrize(("enough", "stays"), [(1_000, True), (1_001, False)])
def test_it_is_deleted_if_there_is_little_room(tmp_path, enough, stays, monkeypatch):
    monkeypatch.setattr(disk_space, "free_bytes", lambda _: 1_000)
    assert reclaim_space(tmp_path, enough) == 1_000
    put(tmp_path, "x")
    set_aside(tmp_path, ["snapshots"])
    assert reclaim_space(tmp_path, enough) == 1_000
    assert (tmp_path / "set-aside").exists() == stays

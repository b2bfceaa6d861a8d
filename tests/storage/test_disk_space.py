"""Free disk space, and the ballast file that is deleted when the disk is full."""

import os

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.storage import disk_space
from danube_raft.storage.disk_space import Ballast, free_bytes
from danube_raft.storage.set_aside import set_aside

MIB = 1 << 20


def test_free_bytes_matches_statvfs(tmp_path):
    stats = os.statvfs(tmp_path)
    assert abs(free_bytes(tmp_path) - stats.f_bavail * stats.f_frsize) < 1 << 30
    with pytest.raises(DiskFailed, match="cannot determine the free disk space"):
        free_bytes(tmp_path / "missing")


def test_ballast_allocates_blocks_and_release_deletes_it(tmp_path):
    """Deleting a sparse file would free nothing."""
    ballast = Ballast(tmp_path, 2 * MIB)
    for _ in range(2):
        ballast.allocate(0)
        stats = (tmp_path / "ballast").stat()
        assert stats.st_size == 2 * MIB <= stats.st_blocks * 512
    ballast.release()
    ballast.release()
    assert list(tmp_path.iterdir()) == []


def test_ballast_is_skipped_when_space_is_short(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_space, "free_bytes", lambda path: 10 * MIB)
    ballast = Ballast(tmp_path, 2 * MIB)
    ballast.allocate(8 * MIB + 1)
    assert list(tmp_path.iterdir()) == []
    ballast.allocate(8 * MIB)
    assert (tmp_path / "ballast").exists()


def test_ballast_size_of_zero_deletes_existing_ballast_file(tmp_path):
    Ballast(tmp_path, MIB).allocate(0)
    Ballast(tmp_path, 0).allocate(0)
    assert list(tmp_path.iterdir()) == []


def test_releasing_ballast_also_deletes_quarantined_files(tmp_path):
    (tmp_path / "log").write_text("damaged")
    set_aside(tmp_path, ["log"])
    assert (tmp_path / "set-aside" / "log").read_text() == "damaged"
    Ballast(tmp_path, MIB).release()
    assert list(tmp_path.iterdir()) == []

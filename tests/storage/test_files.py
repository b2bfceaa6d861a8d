"""A file that cannot be examined is never mistaken for a missing file, and no link diverts a new file."""

import errno
import os
import stat
from pathlib import Path

import pytest

from danube_raft.errors import ConfigInvalid, DiskFailed
from danube_raft.node.transport.socket_dir import redirect_local_socket
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.disk_space import Ballast
from danube_raft.storage.files import DISK, exists, file_type, is_directory
from danube_raft.storage.set_aside import set_aside
from danube_raft.storage.snapshot_file import TempSnapshotFile


def fail_stat(monkeypatch, error_number):
    def failing_stat(path, **_):
        raise OSError(error_number, os.strerror(error_number), str(path))

    monkeypatch.setattr(os, "stat", failing_stat)


def test_file_checks_follow_symlinks_and_treat_broken_paths_as_missing(tmp_path):
    file, link, loop = tmp_path / "file", tmp_path / "link", tmp_path / "loop"
    file.touch()
    link.symlink_to(tmp_path)
    loop.symlink_to(loop)
    assert (file_type(file), exists(file), is_directory(file)) == (stat.S_IFREG, True, False)
    assert (is_directory(link), file_type(link, follow_symlinks=False)) == (True, stat.S_IFLNK)
    assert not any(map(exists, (tmp_path / "missing", file / "below", loop)))


@pytest.mark.parametrize("error_number", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("predicate", [exists, is_directory])
def test_stat_errors_other_than_not_found_are_raised(tmp_path, monkeypatch, predicate, error_number):
    with monkeypatch.context() as patch:
        fail_stat(patch, error_number)
        with pytest.raises(OSError, match=os.strerror(error_number)):
            predicate(tmp_path)


def test_failing_disk_is_not_reported_as_empty_data_dir(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        fail_stat(patch, errno.EIO)
        with pytest.raises(DiskFailed, match=os.strerror(errno.EIO)):
            DataDir(tmp_path).check_has_data()


def plant_shared_file(path, _target):
    path.touch()
    path.chmod(0o666)


PLANTERS = {
    "link": Path.symlink_to,
    "dangling link": lambda path, target: path.symlink_to(target.with_name("missing")),
    "hard link": Path.hardlink_to,
    "pipe": lambda path, _: os.mkfifo(path, 0o600),
    "shared file": plant_shared_file,
}


def write_snapshot(directory):
    file = TempSnapshotFile(directory / "file", directory / "file.tmp", DISK, max_resume_bytes=100)
    file._append(b"data")
    file._publish()


WRITERS = {
    "atomic write": ("file.tmp", "file", lambda directory: DISK.write_atomically(directory / "file", (0, b"data"))),
    "snapshot": ("file.tmp", "file", write_snapshot),
    "ballast": ("ballast", "ballast", lambda directory: Ballast(directory, 100).allocate(0)),
    "socket path": ("clients", "clients", lambda directory: redirect_local_socket(directory, "elsewhere")),
}


@pytest.fixture
def outside_file(tmp_path):
    """A file beside the data directory `data`. Nothing outside that directory may change."""
    (tmp_path / "data").mkdir()
    (path := tmp_path / "outside/file").parent.mkdir()
    path.write_bytes(b"kept")
    path.chmod(0o600)
    yield path
    assert {file: file.read_bytes() for file in path.parent.iterdir()} == {path: b"kept"}


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize("planter", PLANTERS)
def test_new_file_replaces_whatever_has_its_name(tmp_path, outside_file, writer, planter):
    first_name, final_name, write = WRITERS[writer]
    PLANTERS[planter](tmp_path / "data" / first_name, outside_file)
    write(tmp_path / "data")
    status = (tmp_path / "data" / final_name).lstat()
    assert (status.st_mode, status.st_nlink, outside_file.read_bytes()) == (stat.S_IFREG | 0o600, 1, b"kept")


def test_files_are_not_set_aside_through_a_link(tmp_path, outside_file):
    (tmp_path / "data/set-aside.tmp").symlink_to(outside_file.parent)
    (tmp_path / "data/file").write_bytes(b"corrupt")
    set_aside(tmp_path / "data", ["file"])
    assert (tmp_path / "data/set-aside/file").read_bytes() == b"corrupt"
    assert outside_file.read_bytes() == b"kept"


def test_conversion_is_not_staged_through_a_link(tmp_path, outside_file):
    data_dir = ConvertedDir(tmp_path / "data")
    data_dir.member_dir.mkdir()
    data_dir.staging_dir.path.symlink_to(outside_file.parent)
    data_dir.open_staging_dir()
    data_dir.release()
    assert not data_dir.staging_dir.path.is_symlink()


def test_lock_may_be_a_link_of_the_same_user(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/lock").symlink_to(tmp_path / "elsewhere")
    data_dir = DataDir(tmp_path / "data")
    data_dir.acquire()
    assert os.path.samestat(os.fstat(data_dir.lock_fd), (tmp_path / "elsewhere").stat())
    data_dir.release()


def test_lock_that_is_a_link_of_another_user_is_rejected(tmp_path, outside_file, monkeypatch):
    (tmp_path / "data/lock").symlink_to(outside_file)
    if user_id := os.geteuid():
        monkeypatch.setattr(os, "geteuid", lambda: user_id + 1)
    else:
        os.lchown(tmp_path / "data/lock", 1, 1)
    data_dir = ConvertedDir(tmp_path / "data")
    for step in (
        DataDir(data_dir.path).acquire,
        lambda: data_dir.acquire_for_conversion(0),
        data_dir.check_is_writable,
    ):
        with pytest.raises(ConfigInvalid, match="lock is a symbolic link"):
            step()

"""A file that cannot be examined is never mistaken for a missing file."""

import errno
import os
import stat

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.files import exists, file_type, is_directory


def fail_stat(monkeypatch, number):
    def failing(path, **_):
        raise OSError(number, os.strerror(number), str(path))

    monkeypatch.setattr(os, "stat", failing)


def test_file_types(tmp_path):
    file, link, loop = tmp_path / "file", tmp_path / "link", tmp_path / "loop"
    file.touch()
    link.symlink_to(tmp_path)
    loop.symlink_to(loop)
    assert (file_type(file), exists(file), is_directory(file)) == (stat.S_IFREG, True, False)
    assert (is_directory(link), file_type(link, follow_symlinks=False)) == (True, stat.S_IFLNK)
    assert not any(map(exists, (tmp_path / "missing", file / "below", loop)))


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("examine", [exists, is_directory])
def test_other_errors_are_raised(tmp_path, monkeypatch, examine, number):
    with monkeypatch.context() as patch:
        fail_stat(patch, number)
        with pytest.raises(OSError, match=os.strerror(number)):
            examine(tmp_path)


def test_a_data_directory_on_a_failing_disk_is_not_reported_as_empty(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        fail_stat(patch, errno.EIO)
        with pytest.raises(DiskFailed, match=os.strerror(errno.EIO)):
            DataDir(tmp_path).check_has_data()

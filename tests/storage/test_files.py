"""A file that cannot be examined is never mistaken for a missing file."""

import errno
import os
import stat

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.files import exists, file_type, is_directory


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

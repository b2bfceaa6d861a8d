"""Pipes, devices, links and `-` in place of a file: they are written and read, and never replaced."""

import os
import stat
import sys
from pathlib import Path

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.storage.snapshot_file import read_meta
from danube_raft_cli import stream
from danube_raft_cli.commands import snapshot_download
from tests.support.storage.saved_snapshots import save_snapshot


def write_staged(file, data):
    """Write `data` through `staged_output`, and return the path that it yielded."""
    staged_path: Path
    with stream.staged_output(file) as staged_path:
        staged_path.write_bytes(data)
    return staged_path


def test_snapshot_save_keeps_symlink_and_writes_its_target(tmp_path):
    for name, target in (("new", "later"), ("old", "there")):
        (tmp_path / name).symlink_to(target)
    (tmp_path / "there").write_bytes(b"old")
    for name, target in (("new", "later"), ("old", "there")):
        assert write_staged(tmp_path / name, b"snapshot") == tmp_path / target
        assert (tmp_path / name).is_symlink()
        assert (tmp_path / target).read_bytes() == b"snapshot"


def test_named_pipe_receives_all_data_and_is_not_replaced(tmp_path, threads):
    pipe, data = tmp_path / "pipe", bytes(range(256)) * 1_000
    os.mkfifo(pipe)
    pipe_content = threads.submit(pipe.read_bytes)
    staged_path = write_staged(pipe, data)
    assert pipe_content.result(10) == data
    assert stat.S_ISFIFO(pipe.stat().st_mode)
    assert not staged_path.exists()


def test_failed_snapshot_sends_only_eof_to_the_pipe(tmp_path, threads):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    pipe_content = threads.submit(pipe.read_bytes)
    with pytest.raises(DiskFailed), stream.staged_output(pipe) as staged_path:
        staged_path.write_bytes(b"half")
        raise DiskFailed
    assert pipe_content.result(10) == b""


def test_broken_pipe_raises_disk_failed():
    """A backup that was not delivered must not be reported as saved."""
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with pytest.raises(DiskFailed, match="Broken pipe"):
        write_staged(Path(f"/dev/fd/{write_fd}"), b"snapshot")
    os.close(write_fd)


def test_snapshot_save_writes_to_device_file_without_replacing_it():
    write_staged(Path("/dev/null"), b"snapshot")
    assert stat.S_ISCHR(Path("/dev/null").stat().st_mode)


def test_snapshot_to_terminal_is_rejected(run):
    controller, terminal = os.openpty()
    try:
        result = run("snapshot", "save", os.ttyname(terminal), "--endpoints", "127.0.0.1:1")
    finally:
        os.close(controller)
        os.close(terminal)
    assert (result.code, result.out) == (2, "")
    assert "cannot write a snapshot to a terminal" in result.err


@pytest.mark.parametrize("name", ["-", "/dev/stdout"])
def test_stdout_receives_only_the_snapshot(run, tmp_path, monkeypatch, name):
    meta = read_meta(save_snapshot(tmp_path))

    def save(store, file, wait_ms, progress, consistency):
        file.write_bytes(b"snapshot")
        return meta

    monkeypatch.setattr(snapshot_download, "save", save)
    monkeypatch.chdir(tmp_path)
    result = run("snapshot", "save", name, "--endpoints", "127.0.0.1:1", "-o", "json")
    assert (result.code, result.out) == (0, "snapshot")
    assert f'"sha256":"{meta.sha256.hex()}"' in result.err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup.snap"]


def test_snapshot_is_read_from_pipe_and_stdin(run, tmp_path, monkeypatch, threads):
    file, pipe = save_snapshot(tmp_path), tmp_path / "pipe"
    expected = run("snapshot", "status", str(file))
    assert expected.code == 0
    os.mkfifo(pipe)
    threads.submit(pipe.write_bytes, file.read_bytes())
    assert run("snapshot", "status", str(pipe)) == expected
    with file.open() as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert run("snapshot", "status", "-") == expected

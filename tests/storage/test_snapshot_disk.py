"""Writing a snapshot to disk: the order of system calls, an error at each call, and partial writes."""

import errno
import os

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.storage import snapshot_file
from danube_raft.storage.snapshot_file import SnapshotWriter, read, verify
from tests.support.storage.disk_calls import DiskCalls
from tests.support.storage.snapshot_files import FRAME_BYTES, META, PAYLOAD, write_snapshot_file


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "MAX_FRAME_BYTES", FRAME_BYTES)
    monkeypatch.setattr(snapshot_file, "FSYNC_INTERVAL_BYTES", 60)


def test_snapshot_is_synced_before_rename_and_directory_after(tmp_path, monkeypatch):
    """A file that has its final name must be complete."""
    with monkeypatch.context() as patch:
        calls = DiskCalls(patch)
        write_snapshot_file(tmp_path)
    non_write_calls = [name for name in calls.calls if name != "pwrite"]
    assert non_write_calls == ["open", *["fdatasync"] * 7, "close", "replace", "open", "fsync", "close"]
    assert calls.calls[-6:-4] == ["fdatasync", "close"]


def test_snapshot_writer_continues_after_short_pwrite(tmp_path, monkeypatch):
    expected = write_snapshot_file(tmp_path).read_bytes()
    write = os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda descriptor, data, offset: write(descriptor, bytes(data)[:3], offset))
        assert write_snapshot_file(tmp_path).read_bytes() == expected


def count_disk_calls(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        calls = DiskCalls(patch)
        write_snapshot_file(tmp_path)
    return len(calls.calls)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_disk_error_at_any_call_leaves_no_partial_file(tmp_path, monkeypatch, code):
    old = write_snapshot_file(tmp_path, b"old", META._replace(index=1000))
    path = tmp_path / META.name
    (tmp_path / "other").mkdir()
    for failing_call in range(count_disk_calls(tmp_path / "other", monkeypatch)):
        with monkeypatch.context() as patch:
            calls = DiskCalls(patch, failing_call, OSError(code, os.strerror(code)))
            with pytest.raises(DiskFailed, match=os.strerror(code)):
                write_snapshot_file(tmp_path)
        assert calls.calls.count("unlink") <= 1
        assert not list(tmp_path.glob("*.tmp")), calls.calls
        assert b"".join(read(old)) == b"old"
        if path.exists():
            assert "replace" in calls.calls[:failing_call]
            assert b"".join(read(path)) == PAYLOAD
            path.unlink()


def test_failed_writer_rejects_further_use(tmp_path, monkeypatch):
    writer = SnapshotWriter(tmp_path, META)
    with monkeypatch.context() as patch:
        DiskCalls(patch, 0, OSError(errno.EIO, "Input/output error"))
        with pytest.raises(DiskFailed):
            writer.write(PAYLOAD)
    with pytest.raises(AssertionError):
        writer.write(PAYLOAD)
    with pytest.raises(AssertionError):
        writer.commit()
    writer.abort()
    assert list(tmp_path.iterdir()) == []


def test_abort_deletes_only_uncommitted_snapshot(tmp_path):
    writer = SnapshotWriter(tmp_path, META)
    writer.write(PAYLOAD)
    writer.abort()
    writer.abort()
    assert list(tmp_path.iterdir()) == []
    writer = SnapshotWriter(tmp_path, META)
    meta = writer.commit()
    writer.abort()
    assert verify(writer.path) == meta


def test_missing_snapshot_file_raises_disk_failed_not_corrupt(tmp_path):
    with pytest.raises(DiskFailed, match="No such file"):
        verify(tmp_path / META.name)
    with pytest.raises(DiskFailed):
        SnapshotWriter(tmp_path / "none", META)


def read_frames(frames, count):
    return b"".join(frame for _, frame in zip(range(count), frames, strict=False))


def test_closed_reader_yields_no_more_frames(tmp_path):
    frames = read(write_snapshot_file(tmp_path))
    assert read_frames(frames, 2) == PAYLOAD[: 2 * FRAME_BYTES]
    frames.close()  # it is a generator
    assert list(frames) == []

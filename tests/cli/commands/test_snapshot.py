"""Inspecting snapshot files: a summary of the contents, or a one-line error."""

import hashlib

import pytest

from danube_raft.kv.snapshot import encode
from danube_raft.storage.snapshot_file import SnapshotMeta, SnapshotWriter
from tests.support.storage.saved_snapshots import OLD_CLUSTER, OLD_MEMBERS, old_machine, save_snapshot


def test_status_shows_snapshot_contents_and_checksum(run, tmp_path):
    machine, path = old_machine(), save_snapshot(tmp_path)
    status = run("snapshot", "status", str(path), "-o", "json").json
    assert status["index"] == machine.applied_index
    assert (status["term"], status["cluster_id"]) == (2, OLD_CLUSTER)
    assert status["revision"] == machine.revision
    assert status["keys"] == len(machine.history.records) > 0
    assert (status["leases"], status["sessions"]) == (len(machine.leases), len(machine.sessions))
    assert status["members"] == [member.raft_addr for member in OLD_MEMBERS]
    assert status["size_bytes"] == path.stat().st_size
    # The checksum covers the file up to the checksum itself.
    assert status["sha256"] == hashlib.sha256(path.read_bytes()[:-32]).hexdigest()
    assert f"sha256: {status['sha256']}\n" in run("snapshot", "status", str(path)).out
    assert "FIELD" in run("snapshot", "status", str(path), "-o", "table").out


def test_corrupt_snapshot_prints_one_line_and_exits_11(run, tmp_path):
    """An operator must learn that a backup is corrupt before it is needed."""
    path = save_snapshot(tmp_path)
    intact_data = path.read_bytes()
    for corrupt_data in (
        b"",
        intact_data[:-1],
        intact_data[: len(intact_data) // 2],
        intact_data + b"\0",
        intact_data[:200] + bytes((intact_data[200] ^ 1,)) + intact_data[201:],
        intact_data[:-1] + bytes((intact_data[-1] ^ 1,)),
        b"\0" * len(intact_data),
    ):
        path.write_bytes(corrupt_data)
        result = run("snapshot", "status", str(path))
        assert (result.code, result.out) == (11, "")
        assert result.err.startswith(f"error: Corrupt: snapshot {path} ")
        assert result.err.count("\n") == 1


def test_snapshot_with_valid_checksums_but_invalid_state_is_corrupt(run, tmp_path):
    """The checksums cover the bytes that were written, but do not show that they form a valid state."""
    writer = SnapshotWriter(tmp_path, SnapshotMeta(5, 1, 3))
    writer.write(b"\1nonsense")
    writer.commit()
    result = run("snapshot", "status", str(writer.path))
    assert result.code == 11
    assert result.err.startswith(f"error: Corrupt: snapshot {writer.path}: the snapshot matches its checksums, but ")


def test_snapshot_whose_header_index_differs_from_state_is_corrupt(run, tmp_path):
    """The log would continue from the header's index, and the state from its own."""
    machine = old_machine()
    writer = SnapshotWriter(tmp_path, SnapshotMeta(machine.applied_index + 1, 2, OLD_CLUSTER))
    for chunk in encode(machine):
        writer.write(chunk)
    writer.commit()
    result = run("snapshot", "status", str(writer.path))
    assert result.code == 11
    assert f"its header says that the last entry is {machine.applied_index + 1}" in result.err


def test_directory_or_missing_file_is_usage_error(run, tmp_path):
    for path in (tmp_path, tmp_path / "none"):
        result = run("snapshot", "status", str(path))
        assert (result.code, result.out) == (2, "")
        assert result.err.count("\n") == 1


@pytest.mark.parametrize("name", ["backup.snap", "backup", "2026-11-25.snap"])
def test_status_accepts_any_file_name(run, tmp_path, name):
    """A snapshot in a data directory must be named after its content, but a backup may have any name."""
    assert run("snapshot", "status", str(save_snapshot(tmp_path, name=name))).code == 0

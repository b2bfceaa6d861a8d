"""`node verify` checks each part of a data directory without modifying it, and reports the result in its exit code."""

import hashlib
import shutil
import tempfile

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.offline import verify
from danube_raft.storage import inspection
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.snapshot_file import MAGIC, SnapshotMeta, SnapshotWriter, read
from danube_raft.wire import local
from danube_raft.wire.entry import HardState
from tests.support.storage.data_dirs import CLUSTER, ENTRIES, NODE, build_data_dir, sample_entries


@pytest.fixture(scope="module")
def intact_dir(tmp_path_factory):
    return build_data_dir(tmp_path_factory.mktemp("sound") / "data")


@pytest.fixture
def data(intact_dir, tmp_path):
    """A private copy of the intact data directory."""
    shutil.copytree(intact_dir, tmp_path / "data")
    return tmp_path / "data"


def fingerprint_files(path):
    """The modification time, size and SHA-256 of every file."""
    return {
        str(file.relative_to(path)): (
            file.stat().st_mtime_ns,
            file.stat().st_size,
            hashlib.sha256(file.read_bytes()).hexdigest(),
        )
        for file in sorted(path.rglob("*"))
        if file.is_file()
    }


def verify_parts(run, path, code):
    """Run `node verify`, assert that no file changed, and return the state and detail of each part."""
    files_before = fingerprint_files(path)
    result = run("node", "verify", "--data-dir", str(path), "-o", "json")
    assert fingerprint_files(path) == files_before
    assert (result.code, result.err) == (code, "")
    assert result.json["sound"] is (code == 0)
    return {part["part"]: (part["state"], part["said"]) for part in result.json["parts"]}


def snapshot_path(path, index):
    return next((path / "snapshots").glob(f"*-{index:020d}.snap"))


def flip_bit(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x10
    path.write_bytes(data)


def test_verify_uses_shared_memory_if_temp_directory_is_missing(run, data, monkeypatch):
    """A container may have a read-only file system. If memory is unavailable too, the error names the remedy."""
    missing_dir = str(data / "not-there")
    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", missing_dir)
        assert verify_parts(run, data, 0)["log"][0] == "ok"
        patch.setattr(inspection, "_SHARED_MEMORY_DIR", missing_dir)
        state, detail = verify_parts(run, data, DiskFailed.exit_code)["log"]
    assert state != "ok"
    assert "cannot create temporary files" in detail
    assert "Set TMPDIR" in detail


def test_intact_directory_is_reported_and_not_modified(run, data):
    parts = verify_parts(run, data, 0)
    assert {state for state, _ in parts.values()} == {"ok"}
    assert parts["identity"][1] == f"node {NODE} of cluster {CLUSTER}"
    assert parts["boot epoch"][1] == "starts so far: 1"
    assert parts["log"][1].startswith(f"entries 21 to {ENTRIES} after entry 20 of term 3, term 3, vote {NODE};")
    assert parts["mark"][1] == f"covers entries up to {ENTRIES} of term 3; records term 3 and vote {NODE}"
    assert parts["start"][1] == "from the snapshot at entry 30, replaying 10 log entries"
    assert sum(part.startswith("snapshots/") for part in parts) == 2
    result = run("node", "verify", "--data-dir", str(data))
    assert result.out.endswith("\nsound\n")


def test_verify_replays_write_ahead_log_without_writing(run, tmp_path):
    """A killed node leaves entries in the write-ahead log, and a normal open would flush them to a table."""
    path = build_data_dir(tmp_path / "data", (), 0, killed=True)
    assert any(file.stat().st_size > 4_000 for file in (path / "log").glob("*.log"))
    assert verify_parts(run, path, 0)["start"][1] == f"from an empty store, replaying {ENTRIES} log entries"


def test_corrupt_snapshot_is_reported_and_older_one_is_used(run, data):
    flip_bit(snapshot_path(data, 30), 150)
    parts = verify_parts(run, data, 11)
    state, detail = parts[f"snapshots/{snapshot_path(data, 30).name}"]
    assert state == "Corrupt"
    assert "checksum" in detail
    assert parts["start"] == ("ok", "from the snapshot at entry 20, replaying 20 log entries")
    result = run("node", "verify", "--data-dir", str(data))
    assert f"snapshots/{snapshot_path(data, 30).name}: CORRUPT: " in result.out
    assert result.out.endswith("\ndamaged: see above\n")


def test_verify_fails_for_purged_log_without_intact_snapshot(run, data):
    """The report names the remedy, so that the operator need not start the node to find it."""
    flip_bit(snapshot_path(data, 30), 150)
    snapshot_path(data, 20).unlink()
    state, detail = verify_parts(run, data, 11)["start"]
    assert state == "Corrupt"
    assert "is purged up to entry 20" in detail
    assert "start the node, and it will load the leader's snapshot" in detail


def test_newer_format_snapshot_exits_14_with_advice(run, data):
    """The operator should start the newer version instead of moving files away."""
    newest = snapshot_path(data, 30)
    content = bytearray(newest.read_bytes())
    content[len(MAGIC)] += 1
    newest.write_bytes(content)
    parts = verify_parts(run, data, 14)
    assert parts[f"snapshots/{newest.name}"][0] == "NewerFormat"
    assert parts["start"] == ("ok", "from the snapshot at entry 20, replaying 20 log entries")
    snapshot_path(data, 20).unlink()
    state, detail = verify_parts(run, data, 14)["start"]
    assert state == "NewerFormat"
    assert f"a newer version wrote {newest.name}: use the danube-raft version that wrote it" in detail
    result = run("node", "verify", "--data-dir", str(data))
    assert result.out.endswith("\nwritten by a newer version: see above\n")


def test_disk_read_error_is_not_reported_as_corruption(run, data, monkeypatch):
    """An operator who moved the log away would lose data that a retry may be able to read."""
    newest = snapshot_path(data, 30).name
    snapshot_path(data, 20).unlink()

    def load(path, cluster_id):
        raise DiskFailed(f"cannot read {path.name}")

    monkeypatch.setattr(verify, "load_native", load)
    state, detail = verify_parts(run, data, 12)["start"]
    assert state == "DiskFailed"
    assert f"reading {newest} failed" in detail
    result = run("node", "verify", "--data-dir", str(data))
    assert result.out.endswith("\nthe disk could not be read: see above\n")


@pytest.mark.parametrize("killed", [True, False])
@pytest.mark.parametrize("fraction", [0.1, 0.5, 0.9])
def test_log_corruption_is_detected_at_any_offset(run, tmp_path, fraction, killed):
    """Covers the write-ahead log and a table file."""
    data = build_data_dir(tmp_path / "data", killed=killed)
    log_files = (data / "log").glob("*.log" if killed else "*.sst")
    file = max(log_files, key=lambda file: file.stat().st_size)
    flip_bit(file, int(file.stat().st_size * fraction))
    parts = verify_parts(run, data, 11)
    assert parts["log"][0] == "Corrupt"
    assert "/danube-raft-" not in parts["log"][1]
    assert "start" not in parts
    assert parts["identity"][0] == "ok"


def test_log_database_with_missing_files_is_corrupt(run, data):
    (manifest,) = (data / "log").glob("MANIFEST-*")
    manifest.unlink()
    assert verify_parts(run, data, 11)["log"][0] == "Corrupt"
    (data / "log" / "CURRENT").unlink()
    assert verify_parts(run, data, 11)["log"][0] == "Corrupt"


def test_verify_reports_corruption_if_log_directory_is_missing(run, data):
    shutil.rmtree(data / "log")
    assert verify_parts(run, data, 11)["log"][0] == "Corrupt"
    shutil.rmtree(data / "snapshots")
    assert "the durable mark shows that it held entries" in verify_parts(run, data, 11)["log"][1]


def test_missing_log_and_durable_mark_are_not_mistaken_for_new_node(run, data):
    for name in ("log", "snapshots"):
        shutil.rmtree(data / name)
    (data / "mark").unlink()
    state, detail = verify_parts(run, data, 11)["mark"]
    assert state == "Corrupt"
    assert "is missing" in detail
    assert "it will rejoin its cluster under a new node ID" in detail


def test_durable_mark_detects_truncated_log(run, data, tmp_path):
    """RocksDB opens a truncated log without an error, so only the durable mark reveals the loss."""
    truncated_log = tmp_path / "shorter"
    log = RocksLogStore(truncated_log)
    log.open()
    log.write([local.Write(1, 0, tuple(sample_entries()[:35]), HardState(3, NODE))])
    log.close()
    shutil.rmtree(data / "log")
    truncated_log.rename(data / "log")
    parts = verify_parts(run, data, 11)
    assert parts["log"][0] == "ok"
    assert parts["mark"][0] == "Corrupt"
    assert f"the log ends at entry 35, but previously held entry {ENTRIES}" in parts["mark"][1]
    assert "it will rejoin its cluster under a new node ID" in parts["mark"][1]


def test_missing_or_unreadable_durable_mark_is_reported(run, data):
    (data / "mark").write_bytes(b"\0" * 8_192)
    assert "both copies" in verify_parts(run, data, 11)["mark"][1]
    (data / "mark").unlink()
    assert "is missing" in verify_parts(run, data, 11)["mark"][1]


@pytest.mark.parametrize("name", ["identity.json", "boot_epoch.json", "format.json"])
@pytest.mark.parametrize("is_missing", [True, False])
def test_missing_or_corrupt_metadata_file_is_reported(run, data, name, is_missing):
    if is_missing:
        (data / name).unlink()
    else:
        flip_bit(data / name, 12)
    parts = verify_parts(run, data, 11)
    corrupt_parts = [part for part, (state, _) in parts.items() if state == "Corrupt"]
    assert corrupt_parts == [name.removesuffix(".json").replace("_", " ")]
    assert parts["log"][0] == "ok"


@pytest.mark.parametrize("purged", [0, 20])
def test_stale_boot_epoch_file_is_detected(run, tmp_path, purged):
    """The log or a snapshot contains entries of a later boot epoch."""
    data = build_data_dir(tmp_path / "data", (20, 30) if purged else (), purged, boot_epoch=2)
    state, detail = verify_parts(run, data, 11)["boot epoch"]
    assert state == "Corrupt"
    assert "boot_epoch.json is stale: it has boot epoch 1, but the log was written in boot epoch 2" in detail


def test_snapshot_that_conflicts_with_log_is_detected(run, data):
    """A restored old snapshot is intact, but does not belong to this log."""
    old_snapshot = snapshot_path(data, 30)
    frames = list(read(old_snapshot))
    writer = SnapshotWriter(data / "snapshots", SnapshotMeta(30, 3, CLUSTER, b"x" * 16))
    for frame in frames:
        writer.write(frame)
    writer.commit()
    parts = verify_parts(run, data, 11)
    assert parts["start"][1].startswith("from the snapshot at entry 20")
    assert any("does not match the log" in detail for _, detail in parts.values())


def test_snapshot_of_another_cluster_is_corrupt(run, data):
    (data / "identity.json").unlink()
    directory = DataDir(data)
    shutil.rmtree(data / "log")
    (data / "boot_epoch.json").unlink()
    directory.acquire()
    directory.load_or_create_identity(lambda _: NODE - 1)
    directory.join_cluster(CLUSTER + 1)
    directory.release()
    parts = verify_parts(run, data, 11)
    assert [state for part, (state, _) in parts.items() if part.startswith("snapshots/")] == ["Corrupt"] * 2


def test_verify_lists_leftover_files_without_reporting_corruption(run, data):
    (data / "snapshots" / "x.snap.tmp").write_bytes(b"")
    (data / "snapshots" / "notes").write_bytes(b"")
    parts = verify_parts(run, data, 0)
    assert parts["snapshots/x.snap.tmp"][1].startswith("incomplete")
    assert parts["snapshots/notes"][1].startswith("not a snapshot file name")


def test_verify_rejects_directory_in_use(run, data):
    locked_dir = DataDir(data)
    locked_dir.acquire()
    try:
        result = run("node", "verify", "--data-dir", str(data))
    finally:
        locked_dir.release()
    assert (result.code, result.out) == (10, "")
    assert "is in use by process" in result.err


def test_path_without_data_directory_is_usage_error(run, tmp_path):
    (tmp_path / "file").write_bytes(b"")
    (tmp_path / "empty").mkdir()
    for name in ("none", "empty", "file"):
        result = run("node", "verify", "--data-dir", str(tmp_path / name))
        assert (result.code, result.out) == (2, "")
    assert list((tmp_path / "empty").iterdir()) == []


def test_newer_format_is_not_reported_as_corruption(run, data):
    path = snapshot_path(data, 30)
    content = bytearray(path.read_bytes())
    content[8] = 9
    path.write_bytes(content)
    assert verify_parts(run, data, 14)[f"snapshots/{path.name}"][0] == "NewerFormat"


def test_verify_reports_a_diverged_state(run, data):
    (data / "snapshots" / "diverged-35").touch()
    assert "has diverged" in verify_parts(run, data, 11)["snapshots/diverged-35"][1]

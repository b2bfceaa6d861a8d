"""`node recover` creates a new cluster from the best remaining state, and loses nothing after a mistake or a crash."""

import os
import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from danube_raft.errors import Corrupt
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode
from danube_raft.offline.recover import create_cluster, read_data_dir
from danube_raft.offline.saved_snapshot import load_native, read_configuration
from danube_raft.offline.verify import exit_code, verify_data_dir
from danube_raft.storage import inspection
from danube_raft.storage.data_dir import DataDir, SavedIdentity
from danube_raft.storage.inspection import InspectedLog
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.storage.recovery import LogPosition
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.entry import VOTER, Member, unpack_configuration
from danube_raft.wire.lineage import is_same_lineage
from danube_raft.wire.peer import NodeInfo
from tests.support.storage.data_dirs import CLUSTER, ENTRIES, NODE, build_data_dir, sample_entries
from tests.support.storage.disk_calls import DiskCalls
from tests.support.storage.recovery_clock import JUMP, WALL_MS
from tests.support.storage.saved_snapshots import CHAIN, old_machine, save_snapshot
from tests.support.storage.snapshot_store import flip_bit

pytestmark = pytest.mark.usefixtures("recovery_clock")

RAFT, CLIENT = "10.9.9.9:7650", "10.9.9.9:7750"
OLD_IDENTITY = SavedIdentity(NODE, CLUSTER)
ADDRESSES = ("--raft-advertise", RAFT, "--client-advertise", CLIENT)


@pytest.fixture
def backup(tmp_path):
    return save_snapshot(tmp_path)


def build_state(entries=ENTRIES):
    """The state after the first `entries` of `sample_entries`."""
    machine = Machine()
    for entry in sample_entries(entries):
        machine.apply(entry)
    return machine


def run_recover(run, path):
    """Recover `path`, and return the output of the command and the new state."""
    result = run("node", "recover", "--data-dir", str(path), "--yes", str(NODE), *ADDRESSES)
    assert (result.code, result.err) == (0, "")
    return result.out, load_verified_state(path)


def load_verified_state(path):
    """Verify the data directory `path`, and return the state that a node would load from it."""
    reports = verify_data_dir(path)
    assert exit_code(reports) == 0, reports
    (file,) = (path / "snapshots").iterdir()
    return load_native(file)[1]


def read_identity(path):
    data_dir = DataDir(path)
    data_dir.acquire()
    saved_identity = data_dir.read_identity()
    data_dir.release()
    return saved_identity


def assert_state(machine, expected):
    """Assert that the keys are equal and that the revision has jumped."""
    assert machine.history.records == expected.history.records
    assert machine.revision == machine.history.compaction_revision == JUMP.revision_floor
    assert machine.applied_index == expected.applied_index


@pytest.mark.parametrize("killed", [False, True], ids=["stopped", "killed"])
@pytest.mark.parametrize(
    "layout",
    [{"snapshots": (), "purged": 0}, {"snapshots": (20, 30), "purged": 20}],
    ids=["log only", "log and snapshots"],
)
def test_recover_applies_every_entry_of_the_data_directory(run, tmp_path, layout, killed):
    """The last entry is applied too, although it may not have been committed."""
    path = build_data_dir(tmp_path / "data", killed=killed, **layout)
    out, machine = run_recover(run, path)
    assert_state(machine, build_state())
    assert out.startswith("last entry: 40 of term 3\ntime of that entry: 1970-01-01 00:00:00 UTC\n")
    assert f"revision: {build_state().revision}\nkeys: 5\n" in out
    assert "left out" not in out
    new_identity = read_identity(path)
    assert new_identity.node_id != NODE
    assert new_identity.cluster_id != CLUSTER
    assert is_same_lineage(new_identity.cluster_id, CLUSTER)
    assert read_configuration(machine).members == (Member(new_identity.node_id, VOTER, RAFT, CLIENT, new_identity.key),)
    assert read_data_dir(path / "set-aside", OLD_IDENTITY).machine.revision == build_state().revision


def test_recovered_log_starts_after_the_snapshot(run, tmp_path):
    path = build_data_dir(tmp_path / "data")
    _, machine = run_recover(run, path)
    with closing(InspectedLog(path / "log")) as log:
        recovery = log.open()
    assert recovery.purged == recovery.last == recovery.snapshot
    assert (recovery.last.index, recovery.last.term) == (40, 3)
    assert (recovery.hard_state.term, recovery.hard_state.vote) == (3, 0)
    assert recovery.last_stamp_ms == machine.cluster_ms
    index, payload = recovery.configurations[-1]
    assert (index, unpack_configuration(payload)) == (40, read_configuration(machine))


def test_recover_skips_corrupt_snapshot(run, tmp_path):
    """The log is replayed from the older snapshot."""
    path = build_data_dir(tmp_path / "data")
    flip_bit(next((path / "snapshots").glob("*30.snap")), 150)
    out, machine = run_recover(run, path)
    assert_state(machine, build_state())
    assert re.search(r"left out: snapshot .*30\.snap", out)


def test_recover_skips_log_that_conflicts_with_snapshot(run, tmp_path):
    """The snapshot holds committed state, so the conflicting log entries were never committed."""
    path = build_data_dir(tmp_path / "data", snapshots=())
    store = SnapshotDir(path / "snapshots", CLUSTER)
    writer = store.writer(30, 3, CHAIN)
    for chunk in encode(build_state(30)):
        writer.write(chunk)
    writer.commit()
    out, machine = run_recover(run, path)
    assert_state(machine, build_state(30))
    assert "left out: log entry 31 does not follow entry 30 (hash chain broken)" in out


def test_recover_stops_before_corrupt_log_entry(run, tmp_path, monkeypatch):
    path = build_data_dir(tmp_path / "data")
    monkeypatch.setattr(inspection._CorruptDatabase, "scan", corrupting_scan(inspection._CorruptDatabase.scan, 35))
    out, machine = run_recover(run, path)
    assert_state(machine, build_state(34))
    assert "last entry: 34 of term 3\n" in out
    assert "left out: log entry 35 does not match its checksum; using the log up to entry 34\n" in out
    assert "left out: entries up to 40, which this node had stored but has lost" in out


def corrupting_scan(original_scan, corrupt_index):
    """Wrap `scan` so that one log entry has a flipped bit."""

    def scan(database, first):
        for key, data in original_scan(database, first):
            is_corrupt = int.from_bytes(key) == corrupt_index
            yield key, data[:-1] + bytes([data[-1] ^ 1]) if is_corrupt else data

    return scan


def test_recover_falls_back_to_snapshot_if_log_file_is_corrupt(run, tmp_path):
    """All entries share one record of RocksDB's write-ahead log, so only the snapshot survives."""
    path = build_data_dir(tmp_path / "data", killed=True)
    (file,) = (path / "log").glob("*.log")
    flip_bit(file, file.stat().st_size // 2)
    out, machine = run_recover(run, path)
    assert_state(machine, build_state(30))
    assert "left out: entries up to 40, which this node had stored" in out


def test_recover_without_usable_state_fails_and_changes_nothing(run, tmp_path):
    path = build_data_dir(tmp_path / "data")
    for file in (path / "snapshots").iterdir():
        flip_bit(file, 150)
    files_before = sorted(path.rglob("*"))
    result = run("node", "recover", "--data-dir", str(path), "--yes", str(NODE))
    assert result.code == 11
    assert "contains no recoverable state; snapshot " in result.err
    assert "log entry 1 is missing: the next entry is 21" in result.err
    assert sorted(path.rglob("*")) == files_before


@pytest.mark.parametrize("entered_id", ["", "8", str(CLUSTER)])
def test_recover_with_wrong_node_id_changes_nothing(run, tmp_path, entered_id):
    path = build_data_dir(tmp_path / "data")
    files_before = sorted(path.rglob("*"))
    result = run("node", "recover", "--data-dir", str(path), "--yes", entered_id)
    assert result.code == 2
    assert "last entry: 40 of term 3" in result.out, "an operator can compare nodes"
    assert "nothing was changed" in result.err
    assert sorted(path.rglob("*")) == files_before
    assert read_identity(path).node_id == NODE


# ---------------------------------------------------------------- from a backup


def test_recover_from_backup_creates_single_node_cluster(run, backup, tmp_path):
    path, old_state = tmp_path / "deep" / "data", old_machine()
    result = run("node", "recover", "--from", str(backup), "--data-dir", str(path), *ADDRESSES)
    assert (result.code, result.err) == (0, "")
    assert "set-aside" not in result.out
    machine = load_verified_state(path)
    # The rise from level 1 takes one revision, because it writes the store's own records.
    assert (old_state.feature_level, machine.feature_level) == (1, FEATURE_LEVEL)
    assert machine.revision == JUMP.revision_floor + 1
    new_identity = read_identity(path)
    assert read_configuration(machine).members == (Member(new_identity.node_id, VOTER, RAFT, CLIENT, new_identity.key),)
    with closing(InspectedLog(path / "log")) as log:
        assert log.open().last == LogPosition(old_state.applied_index, 2, CHAIN)
    second_result = run("node", "recover", "--from", str(backup), "--data-dir", str(path), *ADDRESSES)
    assert second_result.code == 2
    assert "is not empty" in second_result.err


def test_recover_from_backup_rejects_non_empty_directory(run, backup, tmp_path):
    other_dir = tmp_path / "other"
    other_dir.mkdir()
    (other_dir / "letter").write_text("dear")
    for path in (build_data_dir(tmp_path / "node"), other_dir):
        files_before = sorted(path.rglob("*"))
        assert run("node", "recover", "--from", str(backup), "--data-dir", str(path)).code == 2
        assert sorted(path.rglob("*")) == files_before
    assert run("node", "recover", "--data-dir", str(other_dir)).code == 2, "the directory belongs to no node"
    assert [file.name for file in other_dir.iterdir()] == ["letter"]


def test_directory_with_only_lost_and_found_counts_as_empty(run, backup, tmp_path):
    path = tmp_path / "volume"
    (path / "lost+found").mkdir(parents=True)
    assert run("node", "recover", "--from", str(backup), "--data-dir", str(path)).code == 0
    load_verified_state(path)
    assert (path / "lost+found").is_dir()


def test_corrupt_backup_creates_no_data_directory(run, backup, tmp_path):
    flip_bit(backup, backup.stat().st_size // 2)
    assert run("node", "recover", "--from", str(backup), "--data-dir", str(tmp_path / "data")).code == 11
    assert not (tmp_path / "data").exists()


def test_recover_rejects_directory_in_use(run, tmp_path):
    path = build_data_dir(tmp_path / "data")
    data_dir = DataDir(path)
    data_dir.acquire()
    try:
        assert run("node", "recover", "--data-dir", str(path), "--yes", str(NODE)).code == 10
    finally:
        data_dir.release()


# ---------------------------------------------------------------- seeds


@pytest.mark.parametrize(("initialised", "leader", "code"), [(True, 3, 2), (True, 0, 0), (False, 3, 0)])
def test_recover_is_rejected_if_a_seed_node_has_a_leader(run, tmp_path, monkeypatch, initialised, leader, code):
    info = NodeInfo(3, CLUSTER, "h:1", "h:2", (), initialised, leader, 1)
    monkeypatch.setattr(
        "danube_raft.node.transport.peer_query.query_seeds",
        lambda config, _cluster, _wait_ms: dict.fromkeys(config.seed_nodes, info),
    )
    path = build_data_dir(tmp_path / "data")
    result = run("node", "recover", "--data-dir", str(path), "--yes", str(NODE), "--seed-nodes", "h:1")
    assert result.code == code
    assert ("which logs the command that adds it" in result.err) == bool(code)
    assert (read_identity(path).node_id == NODE) == bool(code)


@pytest.mark.parametrize(
    ("listen", "advertise", "seeds", "code"),
    [
        ("0.0.0.0:1", "h4:1", "h1:1,h2:1,h3:1", 2),
        ("0.0.0.0:1", "h11:1", "h1:1,h2:1,h3:1,h4:1,h5:1", 2),
        ("0.0.0.0:1", "h1:2", "h1:1,h2:1", 2),
        ("0.0.0.0:1", "pod-3.svc:1", "pod-0.svc:1,pod-1.svc:1,pod-2.svc:1", 2),
        ("0.0.0.0:1", "H4:1", "h1:1,h4:1", 0),
        ("0.0.0.0:1", "pod-0.svc.namespace:1", "pod-0.svc:1,pod-1.svc:1", 0),
        ("0.0.0.0:1", "h4:1", "h1:1,alias:1", 0),
        ("0.0.0.0:1", "h4:1", "h1:1,interface:1", 0),
        ("127.0.0.1:1", "127.0.0.1:1", "h1:1,h2:1,h3:1", 0),
    ],
)
def test_recovered_node_must_be_a_seed_node(run, backup, tmp_path, monkeypatch, listen, advertise, seeds, code):
    records = {"h4:1": ["192.0.2.4:1"], "alias:1": ["192.0.2.4:1"], "interface:1": ["127.0.0.1:1"]}
    monkeypatch.setattr("danube_raft_cli.commands.recovery_seeds.lookup", lambda address: records.get(address, []))
    monkeypatch.setattr("danube_raft.node.transport.peer_query.query_seeds", lambda *_: {})
    addresses = "--raft-listen", listen, "--raft-advertise", advertise, "--seed-nodes", seeds, "--insecure"
    result = run("node", "recover", "--from", str(backup), "--data-dir", str(tmp_path / "data"), *addresses)
    assert result.code == code, result.err
    assert (f"add {advertise} to seed_nodes" in result.err) == bool(code)
    assert (tmp_path / "data").exists() != bool(code)


# ---------------------------------------------------------------- interrupted


class Interrupted(Exception):
    """Simulates a crash at a system call."""


def recover_unprompted(path):
    """Run the steps of `node recover` without the prompt."""
    directory = RecoveredDir(path)
    directory.acquire_for_recovery(expect_empty=False)
    try:
        create_cluster(directory, read_data_dir(path, OLD_IDENTITY), RAFT, CLIENT, lambda _: 100, WALL_MS)
    finally:
        directory.release()


@pytest.mark.slow
def test_interrupted_recovery_loses_nothing_and_can_be_rerun(run, tmp_path, monkeypatch):
    """Crashes at a sample of the system calls, and before each call that moves a file."""
    monkeypatch.setattr(os, "fsync", os.fstat)  # Nothing loses power here, and fsyncs would take most of the time.
    original = build_data_dir(tmp_path / "data")

    def copy(name):
        return Path(shutil.copytree(original, tmp_path / name))

    with pytest.MonkeyPatch.context() as patch:
        calls = DiskCalls(patch)
        recover_unprompted(copy("whole"))
    last_unlink = len(calls.calls) - 1 - calls.calls[::-1].index("unlink")
    rejected_starts = 0
    moves = [
        call_index
        for call_index, name in enumerate(calls.calls)
        if call_index >= last_unlink and name in ("unlink", "replace")
    ]
    for number in (*range(0, last_unlink, 30), *moves):
        path = copy(str(number))
        with pytest.MonkeyPatch.context() as patch:
            DiskCalls(patch, number, Interrupted(), keeps_failing=True)
            with pytest.raises(Interrupted):
                recover_unprompted(path)
        if (path / "recovered").exists() or (path / "recovered.tmp").exists():
            with pytest.raises(Corrupt, match="run it again"):
                DataDir(path).acquire()
            rejected_starts += 1
        if startup_node_id(path) != 101:
            assert "now holds node" in run_recover(run, path)[0]
        assert_state(load_verified_state(path), build_state())
        assert read_data_dir(path / "set-aside", OLD_IDENTITY).machine.revision == build_state().revision
    assert rejected_starts > 10


def startup_node_id(path):
    """The ID of the node that would start on `path`, or 0 if the start would fail."""
    try:
        return read_identity(path).node_id
    except Corrupt:
        return 0


def test_recover_suggests_chown_only_when_run_as_root(run, backup, tmp_path):
    result = run("node", "recover", "--from", str(backup), "--data-dir", str(tmp_path / "data"))
    assert (f"`chown -R USER {tmp_path / 'data'}`" in result.out) == (os.geteuid() == 0)


def test_recover_warns_of_diverged_state_and_clears_divergence_marker(run, tmp_path):
    path = build_data_dir(tmp_path / "data")
    SnapshotDir(path / "snapshots", CLUSTER).mark_diverged(35)
    out, _ = run_recover(run, path)
    assert "warning: the digest at entry 35 found that this state differs" in out
    assert SnapshotDir(path / "snapshots", CLUSTER).diverged_index() == 0

"""A data directory gets a new node ID after data loss, and no crash during the change reactivates the old ID.

Under the old ID, the node may have cast votes or acknowledged entries that the disk no longer holds.
"""

import secrets
from contextlib import suppress
from pathlib import Path

import pytest

from danube_raft.errors import ConfigInvalid, Corrupt, DiskFailed, RaftStateLost
from danube_raft.storage import set_aside
from danube_raft.storage.data_dir import ID_CHANGE_WINDOW_MS, MAX_PREVIOUS_IDS, DataDir, SavedIdentity
from danube_raft.storage.durable_mark import DurableMark, MarkFile
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.wire.entry import Configuration, unpack_configuration
from tests.support.storage.data_dirs import CLUSTER, MEMBER, NODE, build_data_dir

NOW_MS = 10 * ID_CHANGE_WINDOW_MS
OTHER_MEMBER = MEMBER._replace(node_id=9, raft_addr="127.0.0.1:3")
MEMBERS = Configuration((MEMBER, OTHER_MEMBER))


@pytest.fixture
def data_dir(tmp_path):
    """The directory of a node that has run."""
    directory = DataDir(build_data_dir(tmp_path / "data"))
    directory.acquire()
    yield directory
    directory.release()


def assign_new_id(data_dir, at_ms=NOW_MS, configuration=MEMBERS):
    old_identity = data_dir.last_known_identity()
    return data_dir.assign_new_id(old_identity, configuration, secrets.randbelow, at_ms)


def open_log(data_dir):
    """Open the log as the log-writer does."""
    identity = data_dir.read_identity()
    log, mark_file = RocksLogStore(data_dir.log_path), MarkFile(data_dir.path / "mark")
    try:
        return MarkKeeper(mark_file, log, 0, identity.node_id, identity.cluster_id).open(0, identity.replaces)
    finally:
        mark_file.close()
        log.close()


def test_node_id_change_records_previous_ids_and_keeps_log(data_dir):
    first = assign_new_id(data_dir)
    assert first == SavedIdentity(first.node_id, CLUSTER, (NODE,), (NOW_MS,), first.key)
    assert data_dir.read_identity() == first
    assert open_log(data_dir).last.index == 40
    summary = open_log(data_dir)
    assert MarkFile(data_dir.path / "mark").read_mark() == DurableMark(
        summary.last, summary.hard_state, first.node_id, CLUSTER
    )
    second = assign_new_id(data_dir, NOW_MS + 1)
    assert second.replaces == (first.node_id, NODE)
    assert len({first.node_id, second.node_id, NODE}) == 3
    assert data_dir.next_boot_epoch() == 2


def test_node_id_change_keeps_member_list_but_cannot_bootstrap_cluster(data_dir):
    """The log may be lost, and only the initialiser may create a new log."""
    assert data_dir.read_bootstrap_record() is None
    assign_new_id(data_dir)
    bootstrap_record = data_dir.read_bootstrap_record()
    assert (bootstrap_record.cluster_id, bootstrap_record.initialiser) == (CLUSTER, NODE)
    assert unpack_configuration(bootstrap_record.configuration) == MEMBERS
    (data_dir.path / "founding.json").unlink()
    with pytest.raises(Corrupt, match="is missing"):
        data_dir.read_bootstrap_record()


def test_node_id_change_preserves_learner_flag(data_dir):
    assign_new_id(data_dir)
    bootstrap_record = data_dir.read_bootstrap_record()
    assert not bootstrap_record.learner
    data_dir._write_bootstrap_record(bootstrap_record._replace(learner=True))
    assign_new_id(data_dir)
    bootstrap_record = data_dir.read_bootstrap_record()
    assert bootstrap_record.learner


@pytest.mark.parametrize("corruption", ["missing", "flipped"])
def test_lost_node_identity_is_recovered_from_durable_mark(data_dir, corruption):
    file = data_dir.path / "identity.json"
    if corruption == "missing":
        file.unlink()
    else:
        file.write_text(file.read_text().replace(str(CLUSTER), str(CLUSTER + 1)))
    assert data_dir.last_known_identity() == SavedIdentity(NODE, CLUSTER)
    assert assign_new_id(data_dir).replaces == (NODE,)
    assert open_log(data_dir).last.index == 40


def test_identity_is_unknown_without_identity_file_and_mark(data_dir):
    (data_dir.path / "identity.json").unlink()
    (data_dir.path / "mark").unlink()
    assert data_dir.last_known_identity() is None


def test_lost_boot_epoch_restarts_at_one(data_dir):
    (data_dir.path / "boot_epoch.json").unlink()
    assign_new_id(data_dir)
    assert data_dir.next_boot_epoch() == 1


def test_third_id_change_within_an_hour_raises_disk_failed(data_dir):
    for at_ms in (NOW_MS, NOW_MS + ID_CHANGE_WINDOW_MS - 2):
        last_identity = assign_new_id(data_dir, at_ms)
    with pytest.raises(DiskFailed, match="is faulty: it has lost this node's data 3 times within an hour"):
        assign_new_id(data_dir, NOW_MS + ID_CHANGE_WINDOW_MS - 1)
    assert data_dir.read_identity() == last_identity
    assert assign_new_id(data_dir, NOW_MS + ID_CHANGE_WINDOW_MS).replaces == (
        last_identity.node_id,
        *last_identity.replaces,
    )


def test_only_newest_previous_ids_are_retained(data_dir):
    ids = [
        assign_new_id(data_dir, NOW_MS + count * ID_CHANGE_WINDOW_MS, Configuration((OTHER_MEMBER,))).node_id
        for count in range(MAX_PREVIOUS_IDS + 2)
    ]
    identity = data_dir.read_identity()
    assert identity.replaces == tuple(reversed(ids[1:-1]))


@pytest.mark.parametrize("unwritable_file", ["founding.json", "mark"])
def test_id_change_succeeds_after_many_failed_attempts(data_dir, unwritable_file):
    """The attempts count as one data loss, and the node still names the member that it replaces."""
    (data_dir.path / "mark").unlink()
    obstacle = data_dir.path / f"{unwritable_file}.tmp"
    obstacle.mkdir()
    for _ in range(MAX_PREVIOUS_IDS + 2):
        with pytest.raises((ConfigInvalid, DiskFailed), match="Is a directory"):
            assign_new_id(data_dir)
        with pytest.raises(RaftStateLost):
            open_log(data_dir)
    obstacle.rmdir()
    identity = assign_new_id(data_dir)
    assert data_dir.read_identity() == identity
    assert (identity.renewed_at, len(identity.replaces), identity.replaces[-1]) == ((NOW_MS,), MAX_PREVIOUS_IDS, NODE)
    assert open_log(data_dir).last.index == 40


def start(data_dir):
    """Read what a starting node reads before it sends anything."""
    data_dir.read_boot_epoch()
    open_log(data_dir)


class SimulatedCrashError(Exception):
    """A simulated power failure."""


def crash_after_renames(monkeypatch, method, allowed_renames):
    """Allow only the first `allowed_renames` renames."""
    original_rename = getattr(Path, method)
    remaining = [allowed_renames]

    def rename(self, target):
        if not remaining[0]:
            raise SimulatedCrashError
        remaining[0] -= 1
        return original_rename(self, target)

    monkeypatch.setattr(Path, method, rename)


@pytest.mark.parametrize("lost_file", ["mark", "boot_epoch.json"])
def test_crash_during_id_change_never_reactivates_old_id(data_dir, monkeypatch, lost_file):
    """Whichever file was written last, the next start either detects the loss or has a new ID."""
    (data_dir.path / lost_file).unlink()
    for allowed_renames in range(3):
        with monkeypatch.context() as patch:
            crash_after_renames(patch, "replace", allowed_renames)
            with pytest.raises(SimulatedCrashError):
                assign_new_id(data_dir, NOW_MS + allowed_renames * ID_CHANGE_WINDOW_MS)
        with suppress(Corrupt):
            bootstrap_record, identity = data_dir.read_bootstrap_record(), data_dir.read_identity()
            assert not (bootstrap_record and identity and bootstrap_record.initialiser == identity.node_id), (
                "a joined node would bootstrap an empty log"
            )
        with pytest.raises((RaftStateLost, Corrupt)):
            start(data_dir)
    assign_new_id(data_dir, NOW_MS + 4 * ID_CHANGE_WINDOW_MS)
    assert data_dir.read_boot_epoch() == (0 if lost_file == "boot_epoch.json" else 1)
    assert open_log(data_dir).last.index == 40


def test_interrupted_move_to_quarantine_directory_is_resumed(data_dir, monkeypatch):
    """The directory is not mistaken for a new one until all files are moved."""
    (data_dir.path / "identity.json").write_text("damaged")
    names = {"snapshots", "mark", "node.key", "identity.json", "boot_epoch.json", "log"}
    for allowed_renames in (1, 1, 1, 1, 1, 1):
        with monkeypatch.context() as patch:
            crash_after_renames(patch, "rename", allowed_renames)
            with pytest.raises(SimulatedCrashError):
                data_dir.set_aside()
        if (data_dir.path / "log").exists():
            with pytest.raises(Corrupt):
                data_dir.read_identity()
    data_dir.set_aside()
    assert {file.name for file in (data_dir.path / set_aside.DIR_NAME).iterdir()} == names
    assert {file.name for file in data_dir.path.iterdir()} == {"lock", "format.json", set_aside.DIR_NAME}
    new_identity = data_dir.load_or_create_identity(secrets.randbelow)
    assert new_identity == SavedIdentity(new_identity.node_id, key=new_identity.key)


def test_new_id_replaces_a_removed_format_file(data_dir):
    (data_dir.path / "format.json").unlink()
    identity = assign_new_id(data_dir)
    data_dir.release()
    data_dir.acquire()
    assert data_dir.read_identity() == identity

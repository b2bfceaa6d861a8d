"""Permission errors name the wrong owner, and `node recover` as root leaves files that the node's user can open."""

import os
import secrets
from contextlib import closing

import pytest
from data_dirs import CLUSTER, NODE, build_data_dir
from other_user import USER, as_user, needs_root, public_directory

from danube_raft.errors import ConfigInvalid, DiskFailed
from danube_raft.offline.recover import create_cluster, read_data_dir
from danube_raft.storage import ownership
from danube_raft.storage.data_dir import DataDir, SavedIdentity
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.storage.snapshot_file import verify

pytestmark = needs_root


@pytest.fixture
def place():
    with public_directory() as directory:
        yield directory


@pytest.fixture
def path(place):
    """The data directory of a node that runs as USER."""
    path = build_data_dir(place / "data")
    for each in (path, *path.rglob("*")):
        os.chown(each, USER.pw_uid, USER.pw_gid)
    return path


def take_as_root(path, mode):
    os.chown(path, 0, 0)
    path.chmod(mode)
    return f"{path} is owned by user root (mode {mode:04o}), but this process runs as user nobody"


def error_of_start(path):
    data_dir = DataDir(path)
    with as_user(), pytest.raises(ConfigInvalid) as raised:
        data_dir.acquire()
        data_dir.read_identity()
    data_dir.release()
    return raised.value.message


@pytest.mark.parametrize(("name", "mode"), [("", 0o700), ("lock", 0o600), ("identity.json", 0o600)])
def test_a_start_names_the_owner_and_the_chown_command(path, name, mode):
    cause = take_as_root(path / name, mode)
    message = error_of_start(path)
    assert cause in message
    assert f"`chown -R nobody {path}`" in message
    assert "choose a directory" not in message


def test_a_directory_that_cannot_be_created_comes_with_the_command_that_creates_it(place):
    message = error_of_start(place / "new")
    assert f"{place} is owned by user root (mode 0755)" in message
    assert f"`install -d -o nobody -m 0700 {place / 'new'}`" in message


def test_chown_is_not_advised_for_a_parent_or_a_system_directory(place, path, monkeypatch):
    cause = take_as_root(place, 0o700)
    hidden = error_of_start(path)
    monkeypatch.setattr(ownership, "_SYSTEM_DIRS", {place})
    for message in (hidden, error_of_start(place)):
        assert cause in message
        assert "chown" not in message


@pytest.mark.parametrize(("name", "mode"), [("log", 0o700), ("log/CURRENT", 0o600), ("log/LOCK", 0o600)])
def test_the_log_names_the_owner(path, name, mode):
    cause = take_as_root(path / name, mode)
    with as_user(), closing(RocksLogStore(path / "log")) as log, pytest.raises(DiskFailed) as raised:
        log.open()
    assert cause in raised.value.message


def test_a_snapshot_names_the_owner(path):
    file = next((path / "snapshots").iterdir())
    cause = take_as_root(file, 0o600)
    with as_user(), pytest.raises(DiskFailed) as raised:
        verify(file)
    assert cause in raised.value.message


def test_the_owner_is_not_blamed_for_a_wrong_mode(path):
    (path / "lock").chmod(0)
    assert "is owned by" not in error_of_start(path)


def test_recovery_as_root_gives_all_files_to_the_owner_of_the_directory(path):
    (path / "lock").unlink()
    directory = RecoveredDir(path)
    directory.acquire_for_recovery(empty=False)
    try:
        left = read_data_dir(path, SavedIdentity(NODE, CLUSTER))
        create_cluster(directory, left, "127.0.0.1:1", "127.0.0.1:2", secrets.randbelow)
    finally:
        directory.release()
    assert (path / "set-aside").is_dir()
    assert {(each.stat().st_uid, each.stat().st_gid) for each in path.rglob("*")} == {(USER.pw_uid, USER.pw_gid)}


def test_the_target_of_a_symbolic_link_keeps_its_owner(place, path):
    outside = place / "outside"
    outside.mkdir()
    (outside / "file").touch()
    for link in (path / "link", path / "log" / "link"):
        link.symlink_to(outside)
    ownership.inherit_owner(path / "link")
    ownership.inherit_owner(path / "log")
    assert (outside.stat().st_uid, (outside / "file").stat().st_uid) == (0, 0)


def test_a_file_with_a_hard_link_outside_keeps_its_owner(place, path):
    (place / "outside").touch()
    (path / "log" / "link").hardlink_to(place / "outside")
    ownership.inherit_owner(path / "log")
    assert (place / "outside").stat().st_uid == 0


@pytest.mark.parametrize(
    ("name", "target"), [("lock", "file"), ("recovered", ""), ("recovered.tmp", ""), ("set-aside.tmp", "")]
)
def test_recovery_rejects_a_symbolic_link_and_leaves_its_target_unchanged(place, path, name, target):
    outside = place / "outside"
    outside.mkdir()
    (outside / "file").write_text("content")
    (path / name).unlink(missing_ok=True)
    (path / name).symlink_to(outside / target)
    with pytest.raises(ConfigInvalid, match=f"{name} is a symbolic link"):
        RecoveredDir(path).acquire_for_recovery(empty=False)
    assert (outside / "file").read_text() == "content"

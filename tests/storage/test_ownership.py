"""Permission errors name the wrong owner, and `node recover` as root leaves files that the node's user can open."""

import os
import secrets
from contextlib import closing

import pytest

from danube_raft.errors import ConfigInvalid, DiskFailed
from danube_raft.offline.recover import create_cluster, read_data_dir
from danube_raft.storage import ownership
from danube_raft.storage.data_dir import DataDir, SavedIdentity
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.storage.snapshot_file import verify
from tests.support.host.other_user import USER, as_user, needs_root, public_directory
from tests.support.storage.data_dirs import CLUSTER, NODE, build_data_dir

pytestmark = needs_root


@pytest.fixture
def public_dir():
    with public_directory() as directory:
        yield directory


@pytest.fixture
def path(public_dir):
    """The data directory of a node that runs as USER."""
    path = build_data_dir(public_dir / "data")
    for child in (path, *path.rglob("*")):
        os.chown(child, USER.pw_uid, USER.pw_gid)
    return path


def chown_to_root(path, mode):
    os.chown(path, 0, 0)
    path.chmod(mode)
    return f"{path} is owned by user root (mode {mode:04o}), but this process runs as user nobody"


def startup_error(path):
    data_dir = DataDir(path)
    with as_user(), pytest.raises(ConfigInvalid) as raised:
        data_dir.acquire()
        data_dir.read_identity()
    data_dir.release()
    return raised.value.message


@pytest.mark.parametrize(("name", "mode"), [("", 0o700), ("lock", 0o600), ("identity.json", 0o600)])
def test_startup_error_names_owner_and_chown_command(path, name, mode):
    cause = chown_to_root(path / name, mode)
    message = startup_error(path)
    assert cause in message
    assert f"`chown -R nobody {path}`" in message
    assert "choose a directory" not in message


def test_uncreatable_directory_error_suggests_install_command(public_dir):
    message = startup_error(public_dir / "new")
    assert f"{public_dir} is owned by user root (mode 0755)" in message
    assert f"`install -d -o nobody -m 0700 {public_dir / 'new'}`" in message


def test_chown_is_not_advised_for_parent_or_system_directory(public_dir, path, monkeypatch):
    cause = chown_to_root(public_dir, 0o700)
    parent_message = startup_error(path)
    monkeypatch.setattr(ownership, "_SYSTEM_DIRS", {public_dir})
    for message in (parent_message, startup_error(public_dir)):
        assert cause in message
        assert "chown" not in message


@pytest.mark.parametrize(("name", "mode"), [("log", 0o700), ("log/CURRENT", 0o600), ("log/LOCK", 0o600)])
def test_log_permission_error_names_owner(path, name, mode):
    cause = chown_to_root(path / name, mode)
    with as_user(), closing(RocksLogStore(path / "log")) as log, pytest.raises(DiskFailed) as raised:
        log.open()
    assert cause in raised.value.message


def test_snapshot_permission_error_names_owner(path):
    file = next((path / "snapshots").iterdir())
    cause = chown_to_root(file, 0o600)
    with as_user(), pytest.raises(DiskFailed) as raised:
        verify(file)
    assert cause in raised.value.message


def test_error_for_wrong_file_mode_does_not_blame_file_owner(path):
    (path / "lock").chmod(0)
    assert "is owned by" not in startup_error(path)


def test_recovery_as_root_gives_files_to_directory_owner(path):
    (path / "lock").unlink()
    directory = RecoveredDir(path)
    directory.acquire_for_recovery(expect_empty=False)
    try:
        state = read_data_dir(path, SavedIdentity(NODE, CLUSTER))
        create_cluster(directory, state, "127.0.0.1:1", "127.0.0.1:2", secrets.randbelow, wall_ms=0)
    finally:
        directory.release()
    assert (path / "set-aside").is_dir()
    assert {(child.stat().st_uid, child.stat().st_gid) for child in path.rglob("*")} == {(USER.pw_uid, USER.pw_gid)}


def test_chown_to_directory_owner_does_not_follow_symlinks(public_dir, path):
    outside_path = public_dir / "outside"
    outside_path.mkdir()
    (outside_path / "file").touch()
    for link in (path / "link", path / "log" / "link"):
        link.symlink_to(outside_path)
    ownership.inherit_owner(path / "link")
    ownership.inherit_owner(path / "log")
    assert (outside_path.stat().st_uid, (outside_path / "file").stat().st_uid) == (0, 0)


def test_chown_to_directory_owner_skips_hard_linked_file(public_dir, path):
    (public_dir / "outside").touch()
    (path / "log" / "link").hardlink_to(public_dir / "outside")
    ownership.inherit_owner(path / "log")
    assert (public_dir / "outside").stat().st_uid == 0


@pytest.mark.parametrize(
    ("name", "target"), [("lock", "file"), ("recovered", ""), ("recovered.tmp", ""), ("set-aside.tmp", "")]
)
def test_recovery_rejects_symlink_and_keeps_its_target(public_dir, path, name, target):
    outside_path = public_dir / "outside"
    outside_path.mkdir()
    (outside_path / "file").write_text("content")
    (path / name).unlink(missing_ok=True)
    (path / name).symlink_to(outside_path / target)
    with pytest.raises(ConfigInvalid, match=f"{name} is a symbolic link"):
        RecoveredDir(path).acquire_for_recovery(expect_empty=False)
    assert (outside_path / "file").read_text() == "content"

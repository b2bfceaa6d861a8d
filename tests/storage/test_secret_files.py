"""The repair of the secret files in a data directory that was opened to other users."""

import os
import stat
from contextlib import contextmanager
from pathlib import Path

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.launch.start import locked_data_dir
from danube_raft.node.boot import read_cluster_keys
from danube_raft.storage.cluster_key_file import read_delivered_keys, save_delivered_keys
from danube_raft.storage.secret_files import _restrict_file, repair_secret_files
from danube_raft.wire.credentials import ClusterKey

KEYS = (ClusterKey(bytes(range(32)), bytes(32)),)
SECRET_FILES = (
    "cluster.key", "cluster.key.1", "node.key", "member/danube-raft/node.key", "member/danube-raft.1/node.key",
    "fixtures/client/key.pem",
)  # fmt: skip
OTHER_FILES = ("admin.key", "cluster.key.bak", "fixtures/client/cert.pem", "member/snap/db")
OTHER_UID = 65_534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changing the user needs root")


def mode_of(path):
    return stat.S_IMODE(Path(path).stat().st_mode)


def create_files(mode):
    for name in map(Path, SECRET_FILES + OTHER_FILES):
        name.parent.mkdir(parents=True, exist_ok=True)
        name.write_text(str(name))
    for path in (Path(), *Path().rglob("*")):
        path.chmod(0o777 if path.is_dir() else mode)


@contextmanager
def as_user(uid):
    original_uid = os.geteuid()
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(original_uid)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    """Another user cannot reach `tmp_path` through its parents."""
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("mode", [0o777, 0o660])
@pytest.mark.parametrize("uid", [os.geteuid(), pytest.param(OTHER_UID, marks=needs_root)], ids=["owner", "other"])
def test_only_secret_files_are_repaired_with_one_warning_each(uid, mode):
    create_files(mode)
    with as_user(uid):
        warnings = repair_secret_files(Path(), ())
        assert repair_secret_files(Path(), ()) == []
    assert len(warnings) == len(SECRET_FILES)
    for name in SECRET_FILES:
        assert (mode_of(name), Path(name).stat().st_uid, Path(name).read_text()) == (0o600, uid, name)
        assert any(f" {name} was accessible to other users (mode {mode:04o})" in warning for warning in warnings)
    assert set(map(mode_of, OTHER_FILES)) == {mode}


@needs_root
def test_copy_does_not_inherit_the_mode_of_a_leftover():
    Path("cluster.key.tmp").touch()
    create_files(0o777)
    with as_user(OTHER_UID):
        repair_secret_files(Path(), ())
    assert mode_of("cluster.key") == 0o600


@needs_root
def test_failed_repair_warns_with_the_remedy():
    create_files(0o777)
    Path().chmod(0o755)
    with as_user(OTHER_UID):
        warnings = repair_secret_files(Path(), ())
    assert "cannot restrict secret file cluster.key to its owner: Permission denied; chmod 600 cluster.key" in warnings


def test_start_reads_and_repairs_delivered_key(tmp_path, caplog):
    save_delivered_keys(tmp_path, KEYS)
    Path("cluster.key").chmod(0o777)
    assert read_delivered_keys(tmp_path) == KEYS
    with locked_data_dir(Config(data_dir=str(tmp_path)), inheritable=False):
        assert mode_of("cluster.key") == 0o600
    assert "cluster.key was accessible to other users (mode 0777)" in caplog.text


def test_file_that_a_setting_names_keeps_its_mode_and_its_check(tmp_path):
    save_delivered_keys(tmp_path, KEYS)
    Path("cluster.key").chmod(0o640)
    config = Config(data_dir=str(tmp_path), cluster_key_file="cluster.key")
    with locked_data_dir(config, inheritable=False):
        assert mode_of("cluster.key") == 0o640
    Path("cluster.key").chmod(0o644)
    with pytest.raises(ConfigInvalid, match="accessible to all users"):
        read_cluster_keys(config)


def test_target_of_a_link_keeps_its_mode_and_its_check(tmp_path):
    save_delivered_keys(tmp_path, KEYS)
    Path("cluster.key").rename("supplied").chmod(0o644)
    Path("cluster.key").symlink_to("supplied")
    assert repair_secret_files(tmp_path, ()) == []
    assert mode_of("supplied") == 0o644
    with pytest.raises(ConfigInvalid, match="accessible to all users"):
        read_delivered_keys(tmp_path)


def test_file_in_a_linked_directory_keeps_its_mode():
    create_files(0o640)
    Path("fixtures").rename("supplied")
    Path("fixtures").symlink_to("supplied")
    assert len(repair_secret_files(Path(), ())) == len(SECRET_FILES) - 1
    assert mode_of("supplied/client/key.pem") == 0o640


def test_linked_data_directory_is_repaired():
    create_files(0o640)
    Path("link").symlink_to(".")
    assert len(repair_secret_files(Path("link"), ())) == len(SECRET_FILES)
    assert set(map(mode_of, SECRET_FILES)) == {0o600}


def test_file_that_was_replaced_after_its_inspection_keeps_its_mode(tmp_path):
    create_files(0o640)
    Path("link").symlink_to("fixtures")
    os.mkfifo("pipe")
    for name in ("link/client/key.pem", "pipe"):
        Path(name).chmod(0o640)
        with pytest.raises(OSError, match="was replaced"):
            _restrict_file(Path(name), tmp_path.resolve() / name)
        assert mode_of(name) == 0o640

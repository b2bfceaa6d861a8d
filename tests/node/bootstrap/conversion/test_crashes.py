"""A crash or a disk error at any step of one node's conversion is safe.

The steps on disk are real. A script replaces the protocol between the nodes, which `test_simulation.py` covers, and
small files stand in for etcd's data and for the store.
"""

import errno
import itertools
import os
import secrets
import shutil
from dataclasses import replace

import pytest
from directory_recorder import DirectoryRecorder, read_image, write_image
from disk_calls import DiskCalls

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid, Fatal
from danube_raft.node import start
from danube_raft.node.bootstrap.conversion import phase
from danube_raft.node.supervisor.systemd import Systemd
from danube_raft.storage import etcd_fence
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.files import DISK
from danube_raft.wire.entry import FoundingRecord

OLD_ETCD_FILES = {"snap": {"db": b"old"}, "wal": {"0.wal": b"old log"}}
ETCD_FILES = {"snap": {"db": b"current"}, "wal": {"0.wal": b"current log"}}
OTHER_NODE_ID = 7
SOURCE, FOLLOWER, FAILING_SOURCE, STOPPED_FOLLOWER = "source", "follower", "failing source", "stopped follower"


class Node:
    """Starts a node on `path`, up to the point where it would start its processes."""

    def __init__(self, path, monkeypatch):
        self.path = path
        self.on_agreement = lambda: None
        self._config = replace(Config(), data_dir=str(path), convert_etcd_data=True, health_listen="")
        self._role = None
        monkeypatch.setattr(phase, "inspect_member_dir", lambda member_dir: (member_dir / "snap/db").read_bytes())
        monkeypatch.setattr(phase, "_join_converted_cluster", self._run_protocol)

    def load(self, image):
        shutil.rmtree(self.path, ignore_errors=True)
        write_image(self.path, image)

    def convert(self, role):
        self._role = role
        return start._convert_etcd_data(self._config, (), (), Systemd(embedded=True))

    def read_served_data(self):
        """The data that a node without `convert_etcd_data` serves. A follower has none yet. None if it is rejected."""
        try:
            with start.locked_data_dir(self._config, inheritable=False) as data_dir:
                assert data_dir.read_identity().cluster_id
                assert data_dir.read_founding_record()
                assert data_dir.read_secret_key()
        except ConfigInvalid:
            return None
        image = read_image(self.path)
        assert image.get("log") == image.get("snapshots")
        return image.get("log", {}).get("data", b"")

    def return_to_etcd(self):
        (self.path / "member").unlink()
        (self.path / "member.etcd").rename(self.path / "member")

    def _run_protocol(self, _config, data_dir, database, _context):
        staging_dir = data_dir.staging_dir
        node_id = staging_dir.load_or_create_identity(secrets.randbelow).node_id
        is_source = self._role in (SOURCE, FAILING_SOURCE)
        staging_dir.discard_founding_record()
        # A follower has a store from a plan that it has abandoned.
        shutil.rmtree(staging_dir.store_path, ignore_errors=True)
        with staging_dir._convert_errors("write the store"):
            DISK.make_directory(staging_dir.store_path)
            for name in ("log", "snapshots"):
                DISK.make_directory(staging_dir.store_path / name)
                DISK.write_atomically(staging_dir.store_path / name / "data", (0, database if is_source else b"stale"))
        cluster_id = 1 + secrets.randbelow(1 << 50)
        staging_dir.save_founding_record(FoundingRecord(cluster_id, node_id if is_source else OTHER_NODE_ID, b"", 0))
        self.on_agreement()
        if self._role == FAILING_SOURCE:
            raise ConfigInvalid("a member has failed")
        if self._role == STOPPED_FOLLOWER:
            return False
        staging_dir.join_cluster(cluster_id)
        return True


@pytest.fixture
def node(tmp_path, monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _descriptor: None)
    return Node(tmp_path / "data", monkeypatch)


def prepare_first_conversion(node):
    node.load({"member": ETCD_FILES, "notes.txt": b"mine"})


def prepare_second_conversion(node):
    """The node has served a conversion, and the operator has then restored a snapshot."""
    node.load({"member": OLD_ETCD_FILES, "notes.txt": b"mine"})
    assert node.convert(SOURCE)
    node.load(read_image(node.path) | {"member": ETCD_FILES, "run": {}, "ballast": b""})


def disable_exchange(monkeypatch):
    monkeypatch.setattr(etcd_fence, "_exchange_names", lambda _data_dir: False)


def check_recovery(node, image, role, has_exchange):
    """Check a directory as a crash has left it, and that the next start completes the conversion."""
    expected_data = b"current" if role == SOURCE else b""
    can_etcd_start = not isinstance(image.get("member"), bytes)
    assert "member" in image or not has_exchange, "etcd would start empty"
    assert image["member" if isinstance(image.get("member"), dict) else "member.etcd"] == ETCD_FILES
    node.load(image)
    assert node.read_served_data() in ((None,) if can_etcd_start else (None, expected_data))

    assert node.convert(role)
    assert node.read_served_data() == expected_data
    result = read_image(node.path)
    assert isinstance(result["member"], bytes)
    assert (result["member.etcd"], result["notes.txt"]) == (ETCD_FILES, b"mine")
    assert not {"converting", "converted", "store"} & result.keys()
    return result


@pytest.mark.parametrize(
    ("prepare", "role", "has_exchange"),
    [
        (prepare_first_conversion, SOURCE, True),
        (prepare_first_conversion, FOLLOWER, True),
        (prepare_first_conversion, FAILING_SOURCE, True),
        (prepare_first_conversion, FAILING_SOURCE, False),
        (prepare_second_conversion, SOURCE, True),
        (prepare_second_conversion, FOLLOWER, False),
        (prepare_second_conversion, FAILING_SOURCE, True),
    ],
)
def test_next_start_converges_after_crash_at_any_step(node, monkeypatch, prepare, role, has_exchange):
    if not has_exchange:
        disable_exchange(monkeypatch)
    prepare(node)
    agreed_images = []
    with DirectoryRecorder(node.path) as recorder:
        node.on_agreement = lambda: agreed_images.append(recorder.read_durable_image())
        if role == FAILING_SOURCE:
            with pytest.raises(ConfigInvalid, match="Nothing was changed"):
                node.convert(role)
        else:
            assert node.convert(role)
    node.on_agreement = lambda: None
    (agreed_image,) = agreed_images
    assert isinstance(agreed_image["member"], bytes), "the fence is durable before the agreement is sent"
    assert "founding.json" in agreed_image["converting"]
    assert len(recorder.images) > 40
    for image in recorder.images:
        result = check_recovery(node, image, FOLLOWER if role == FOLLOWER else SOURCE, has_exchange)
        if prepare is prepare_second_conversion:
            (replaced_store,) = (files for name, files in result.items() if name.startswith("replaced."))
            assert replaced_store["log"] == replaced_store["snapshots"] == {"data": b"old"}
            assert result["member.etcd.1"] == OLD_ETCD_FILES


@pytest.mark.parametrize("prepare", [prepare_first_conversion, prepare_second_conversion])
def test_writes_to_etcd_after_crash_at_any_step_are_converted(node, prepare):
    prepare(node)
    with DirectoryRecorder(node.path) as recorder:
        assert node.convert(SOURCE)
    fenced_images = [image for image in recorder.images if isinstance(image["member"], bytes)]
    assert len(fenced_images) > 20
    for image in fenced_images:
        node.load(image)
        node.return_to_etcd()
        (node.path / "member/snap/db").write_bytes(b"newer")
        assert node.read_served_data() is None
        assert node.convert(SOURCE)
        assert node.read_served_data() == b"newer"


@pytest.mark.parametrize("has_exchange", [True, False])
def test_disk_error_at_any_step_is_reported_truthfully(node, monkeypatch, has_exchange):
    if not has_exchange:
        disable_exchange(monkeypatch)
    monkeypatch.setattr(DiskCalls, "NAMES", ("fsync", "replace", "mkdir"))
    for failing_call in itertools.count():
        prepare_first_conversion(node)
        message = ""
        with monkeypatch.context() as patch:
            disk = DiskCalls(patch, failing_call, OSError(errno.EIO, "I/O error"))
            try:
                node.convert(SOURCE)
            except Fatal as error:
                message = error.message
        if failing_call >= len(disk.calls):
            break
        image = read_image(node.path)
        if "Nothing was changed" in message:
            assert image == {"member": ETCD_FILES, "notes.txt": b"mine"}
        check_recovery(node, image, SOURCE, has_exchange)
    assert failing_call > 40


def test_stopped_node_keeps_fence_while_it_is_bound(node):
    prepare_first_conversion(node)
    assert not node.convert(STOPPED_FOLLOWER)
    assert etcd_fence.has_fence(node.path)
    check_recovery(node, read_image(node.path), FOLLOWER, has_exchange=True)


def test_new_store_does_not_resume_abandoned_conversion(node):
    prepare_first_conversion(node)
    assert not node.convert(STOPPED_FOLLOWER)
    node.return_to_etcd()
    shutil.rmtree(node.path / "member")
    data_dir = ConvertedDir(node.path)
    data_dir.fence_store()
    assert etcd_fence.has_fence(node.path)
    assert not data_dir.needs_conversion()


def test_second_process_does_not_repeat_finished_conversion(node, monkeypatch):
    prepare_first_conversion(node)
    acquire = ConvertedDir.acquire_for_conversion

    def acquire_after_other_process(data_dir, wait_ms):
        monkeypatch.setattr(ConvertedDir, "acquire_for_conversion", acquire)
        assert node.convert(SOURCE)
        for name in ("log", "snapshots"):
            (node.path / name / "data").write_bytes(b"written to the node")
        acquire(data_dir, wait_ms)

    monkeypatch.setattr(ConvertedDir, "acquire_for_conversion", acquire_after_other_process)
    assert node.convert(SOURCE)
    assert node.read_served_data() == b"written to the node"


@pytest.mark.parametrize("member", [{}, {"snap": {}, "wal": {}}])
def test_member_dir_without_files_is_removed(node, member):
    node.load({"member": member})
    assert node.convert(SOURCE)
    assert [path.name for path in node.path.iterdir()] == ["lock"]


@pytest.mark.parametrize("content", ["file", "link", "store"])
def test_member_dir_stays_if_data_may_exist(tmp_path, content):
    (tmp_path / "member" / "snap").mkdir(parents=True)
    if content == "link":
        (tmp_path / "volume").mkdir()
        (tmp_path / "member" / "wal").symlink_to(tmp_path / "volume")
    else:
        (tmp_path / ("member/snap/db" if content == "file" else "identity.json")).touch()
    data_dir = ConvertedDir(tmp_path)
    assert not data_dir.has_empty_member_dir()
    data_dir.remove_empty_member_dir()
    assert (tmp_path / "member" / "snap").is_dir()

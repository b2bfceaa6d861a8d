"""With `--wal-dir`, the fence spans two directories. A crash, or a change to only one of them, serves no old data."""

import random
import shutil
import subprocess
from contextlib import suppress

import pytest

from danube_raft.errors import ConfigInvalid, Corrupt
from danube_raft.etcd.files.member_dir import inspect_member_dir
from danube_raft.launch.stored_addresses import read_stored_addresses
from danube_raft.storage.etcd_fence import FENCE_SEGMENT
from tests.support.etcd.conversion_node import (
    ETCD_FILES,
    FAILING_SOURCE,
    SOURCE,
    STOPPED_FOLLOWER,
    ConversionNode,
    has_snap_fence,
)
from tests.support.etcd.etcd_raft_model import ClusterModel
from tests.support.storage.directory_recorder import DirectoryRecorder, read_image, write_image
from tests.support.suite.seeds import sample, series

ETCD_IMAGE = {"member": {"snap": ETCD_FILES["snap"]}, "disk": ETCD_FILES["wal"]}


@pytest.fixture
def node(tmp_path, monkeypatch):
    """The WAL is in `disk` beside `member`, so that one image holds both."""
    node = ConversionNode(tmp_path / "data", monkeypatch, str(tmp_path / "data/disk"))
    node.load(ETCD_IMAGE)
    return node


def can_etcd_start(image):
    return FENCE_SEGMENT not in image["disk"] and not has_snap_fence(image["member"])


def follow_remedy(node, cause):
    """Expect a rejection that changes nothing, and run its first command."""
    image = read_image(node.path)
    with pytest.raises(ConfigInvalid, match=cause) as raised:
        node.serve()
    assert read_image(node.path) == image
    subprocess.run(["sh", "-ec", raised.value.message.split("`")[1]], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("role", [SOURCE, FAILING_SOURCE])
def test_current_data_is_served_after_crash_at_any_step(node, role):
    agreed_images = []
    with DirectoryRecorder(node.path) as recorder, suppress(ConfigInvalid):
        node.on_agreement = lambda: agreed_images.append(recorder.read_durable_image())
        node.convert(role)
    node.on_agreement = lambda: None
    assert list(map(can_etcd_start, agreed_images)) == [False]
    assert (read_image(node.path) == ETCD_IMAGE) == (role == FAILING_SOURCE)
    half_fenced_images = [
        image
        for image in recorder.images
        if (FENCE_SEGMENT in image["disk"]) != (FENCE_SEGMENT in image["member"].get("wal", {}))
    ]
    assert half_fenced_images
    for image in (*half_fenced_images, *sample(recorder.images, 12)):
        node.load(image)
        data = b"current"
        if can_etcd_start(image):
            (node.member_dir / "snap/db").write_bytes(data := b"newer")
        assert node.serve() == data


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(2, long=50))
def test_random_operator_actions_match_the_model(node, seed):
    actions = ["lose the WAL", "return", "return only member", "return only the WAL", "restore", "wipe etcd"] * 2
    random.Random(seed).shuffle(actions)
    wal_dir, data = node.path / "disk", node.serve()
    for step, action in enumerate(actions):
        if action == "lose the WAL":
            shutil.rmtree(wal_dir)
        else:
            node.return_to_etcd()
            (node.member_dir / "snap/db").write_bytes(data := b"etcd %d" % step)
            (node.member_dir / "wal/0.wal").unlink(missing_ok=True)
            (wal_dir / "0.wal").touch()
            if action == "restore":
                shutil.rmtree(node.member_dir)
                write_image(node.member_dir, ETCD_FILES | {"snap": {"db": data}})
            if action in ("restore", "return only member"):
                follow_remedy(node, "was already converted")
            else:
                (wal_dir / FENCE_SEGMENT).rmdir()
        if action == "return only the WAL":
            assert not node.convert(STOPPED_FOLLOWER)
            (wal_dir / FENCE_SEGMENT).rmdir()
            (node.member_dir / "snap/db").write_bytes(data := b"later %d" % step)
            follow_remedy(node, "may be outdated")
        elif action == "wipe etcd":
            shutil.rmtree(node.member_dir)
            follow_remedy(node, "holds no data")
            data = b""
        assert node.serve() == data
        assert (wal_dir / FENCE_SEGMENT).is_dir()


def test_lost_data_volume_is_rejected_after_the_conversion(node):
    assert node.serve() == b"current"
    shutil.rmtree(node.member_dir)
    follow_remedy(node, "holds no data")
    assert node.serve() == b""


def test_wal_is_read_from_wal_dir_and_never_from_an_old_copy(tmp_path):
    model, member_dir, wal_dir = ClusterModel(1), tmp_path / "member", tmp_path / "disk"
    model.run(200)
    model.write_member_dir(1, member_dir)
    expected = inspect_member_dir(member_dir), read_stored_addresses(tmp_path)
    with pytest.raises(Corrupt, match="may be outdated"):
        inspect_member_dir(member_dir, wal_dir)
    shutil.copytree(member_dir / "wal", wal_dir)
    for path in (member_dir / "wal").iterdir():
        path.write_bytes(b"outdated")
    assert (inspect_member_dir(member_dir, wal_dir), read_stored_addresses(tmp_path, str(wal_dir))) == expected

"""Every state in which release 0.4.0 leaves a directory opens, even after a crash at any step of the migration."""

import errno
import os
from pathlib import Path

import pytest

from danube_raft.errors import ConfigInvalid
from danube_raft.storage import store_migration
from tests.support.etcd.conversion_node import (
    ETCD_FILES,
    OLD_ETCD_FILES,
    STOPPED_FOLLOWER,
    ConversionNode,
    can_etcd_start,
)
from tests.support.storage.directory_recorder import DirectoryRecorder, read_image
from tests.support.suite.seeds import sample

OLD_FENCE = b"This directory holds the data of danube-raft.\nThe data of etcd was converted at revision 42.\n"
EXCHANGE, NFS, OTHER_FILE_SYSTEM = "exchange", "no exchange", "other file system"


@pytest.fixture
def node(tmp_path, monkeypatch):
    return ConversionNode(tmp_path / "data", monkeypatch)


def create_store(node, data):
    node.load({"member": {"snap": {"db": data}}})
    assert node.convert()
    return read_image(node.member_dir / "danube-raft") | {"lock": b""}


def create_old_image(node, state):
    """A directory of 0.4.0, and the data that a node must serve from it."""
    store, outdated_store = create_store(node, b"written"), create_store(node, b"outdated") | {"fenced": b""}
    node.load({"member": ETCD_FILES})
    assert not node.convert(STOPPED_FOLLOWER)
    staging = {name: file for name, file in read_image(node.member_dir / "converting").items() if name != "fence"}
    staging |= {"fenced": b"", "lock": b""}
    fence, key = {"member": OLD_FENCE, "member.etcd": ETCD_FILES}, {"cluster.key": b"key"}
    unmoved_files = {name: store[name] for name in ("log", "node.key")} | key
    moved_files = {name: file for name, file in store.items() if name not in unmoved_files}
    returned = {"member": ETCD_FILES, "member.etcd": OLD_ETCD_FILES}
    return {
        "converted": (store | key | fence | {"fenced": b""}, b"written"),
        "started empty": (store | key | {"member": b"danube-raft", "fenced": b""}, b"written"),
        "never fenced": (store | key, b"written"),
        "moving files": (moved_files | fence | {"fenced": b"", "converted": unmoved_files}, b"written"),
        "converting": (outdated_store | fence | {"converting": staging}, b"current"),
        "between renames": ({"member.tmp": OLD_FENCE, "member.etcd": ETCD_FILES, "converting": staging}, b"current"),
        "before the fence": ({"member": ETCD_FILES, "member.etcd": OLD_FENCE, "converting": staging}, b"current"),
        "returned to etcd": (outdated_store | returned, b"current"),
    }[state]


def put_member_on_other_file_system(node, monkeypatch):
    replace = os.replace

    def is_in_member(path):
        return Path(path).parent.relative_to(node.path).parts[:1] in (("member",), ("member.etcd",))

    def replace_within_file_system(source, target):
        if is_in_member(source) != is_in_member(target):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        replace(source, target)

    monkeypatch.setattr(os, "replace", replace_within_file_system)


def list_contents(image):
    return [image] if isinstance(image, bytes) else [data for child in image.values() for data in list_contents(child)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "file_system"),
    [
        ("converted", EXCHANGE),
        ("converted", NFS),
        ("converted", OTHER_FILE_SYSTEM),
        ("started empty", EXCHANGE),
        ("never fenced", EXCHANGE),
        ("never fenced", OTHER_FILE_SYSTEM),
        ("moving files", EXCHANGE),
        ("converting", EXCHANGE),
        ("converting", OTHER_FILE_SYSTEM),
        ("between renames", NFS),
        ("before the fence", EXCHANGE),
        ("returned to etcd", EXCHANGE),
    ],
)
def test_old_directory_opens_after_crash_at_any_step(node, monkeypatch, state, file_system):
    old_image, data = create_old_image(node, state)
    if file_system == NFS:
        monkeypatch.setattr(store_migration, "_exchange_names", lambda *_: False)
    elif file_system == OTHER_FILE_SYSTEM:
        put_member_on_other_file_system(node, monkeypatch)
    node.load(old_image | {"notes.txt": b"mine"})
    with DirectoryRecorder(node.path) as recorder, pytest.MonkeyPatch.context() as patch:
        # The conversion that follows has its own crash tests.
        patch.setattr("danube_raft.launch.start._convert_etcd_data", lambda *_: True)
        assert node.convert()
    assert len(recorder.images) > 3
    for image in sample(recorder.images, 4):
        assert can_etcd_start(old_image) or not can_etcd_start(image) or (file_system == NFS and "member" not in image)
        node.load(image)
        assert node.read_served_data() in (None, data)
        assert node.serve() == data
        result = read_image(node.path)
        kept_names = {"replaced.1", "member.etcd.1"}
        assert result.keys() - kept_names == {"member", "lock", "cluster.key", "notes.txt"}
        assert result["member"].keys() == {"danube-raft", "snap", "wal"}
        assert result["cluster.key"] == (b"key" if data == b"written" else b"key for current")
        assert list_contents(result).count(b"outdated") == list_contents(old_image).count(b"outdated")
        if "member.etcd" in old_image:
            assert b"at revision 42" in result["member"]["snap"][".touch"]["README"]
            node.return_to_etcd()
            assert node.read_etcd_files() == ETCD_FILES


def test_store_moves_to_the_volume_that_the_old_link_names(node, tmp_path):
    image, data = create_old_image(node, "converted")
    node.load(image)
    (node.path / "member.etcd").rename(tmp_path / "volume")
    (node.path / "member.etcd").symlink_to("../volume")
    assert node.serve() == data
    node.load({})
    node.member_dir.symlink_to("../volume")
    assert node.serve() == data


def test_old_directory_stays_as_it_is_without_the_setting(node):
    image, data = create_old_image(node, "converted")
    node.load(image)
    assert node.read_served_data() == data
    assert read_image(node.path) | {"lock": b""} == image


@pytest.mark.parametrize(
    ("state", "select", "message"),
    [
        ("converted", lambda name: name == "member", "holds no data, so restore the whole data directory"),
        ("converted", lambda name: name.startswith("member"), "holds data of etcd in member.etcd"),
        ("converted", lambda name: name != "member", "may be outdated"),
        ("returned to etcd", lambda name: name != "fenced", "either may be the current one"),
    ],
)
def test_partial_old_directory_is_rejected_and_left_alone(node, state, select, message):
    image = {name: file for name, file in create_old_image(node, state)[0].items() if select(name)}
    node.load(image)
    with pytest.raises(ConfigInvalid, match=message):
        node.serve()
    assert read_image(node.path) | {"lock": b""} == image | {"lock": b""}


def test_link_that_was_recreated_over_the_old_fence_is_rejected(node):
    image, _ = create_old_image(node, "converted")
    node.load(image)
    node.member_dir.unlink()
    node.member_dir.symlink_to("member.etcd")
    with pytest.raises(ConfigInvalid, match="are the same directory"):
        node.serve()


@pytest.mark.parametrize("file_system", [EXCHANGE, OTHER_FILE_SYSTEM])
def test_outdated_store_at_the_target_is_moved_aside(node, monkeypatch, file_system):
    """The directory was returned to etcd from the current layout, and 0.4.0 then converted it."""
    image, data = create_old_image(node, "converted")
    outdated_store = create_store(node, b"outdated")
    node.load(image | {"member.etcd": ETCD_FILES | {"danube-raft": outdated_store, "converting": outdated_store}})
    if file_system == OTHER_FILE_SYSTEM:
        put_member_on_other_file_system(node, monkeypatch)
    assert node.serve() == data
    assert read_image(node.member_dir / "danube-raft.1") == outdated_store


def test_fenced_store_at_the_target_is_rejected(node, monkeypatch):
    """The data directory is a copy from before the migration, and the volume has the later writes."""
    image, _ = create_old_image(node, "converted")
    create_store(node, b"later")
    image["member.etcd"] = read_image(node.member_dir)
    node.load(image)
    put_member_on_other_file_system(node, monkeypatch)
    with pytest.raises(ConfigInvalid, match="either may be the current one"):
        node.serve()
    assert read_image(node.path) | {"lock": b""} == image


def test_restore_after_interrupted_migration_is_converted(node):
    create_store(node, b"outdated")
    node.load({"member": ETCD_FILES, "member.etcd": read_image(node.member_dir)})
    assert node.serve() == b"current"
    assert (node.path / "member.etcd.1/danube-raft/log/data").read_bytes() == b"outdated"

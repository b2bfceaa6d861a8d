"""A crash or a disk error at any step of one node's conversion is safe. `test_simulation.py` covers the protocol."""

import errno
import itertools
import shutil

import pytest

from danube_raft.errors import ConfigInvalid, Fatal
from danube_raft.storage.converted_dir import ConvertedDir
from tests.support.etcd.conversion_node import (
    ETCD_FILES,
    FAILING_SOURCE,
    FOLLOWER,
    OLD_ETCD_FILES,
    REVISION,
    SOURCE,
    STOPPED_FOLLOWER,
    ConversionNode,
    can_etcd_start,
)
from tests.support.storage.directory_recorder import DirectoryRecorder, read_image
from tests.support.storage.disk_calls import DiskCalls
from tests.support.suite.seeds import sample


@pytest.fixture
def node(tmp_path, monkeypatch):
    return ConversionNode(tmp_path / "data", monkeypatch)


def prepare_first_conversion(node):
    node.load({"member": ETCD_FILES, "notes.txt": b"mine"})


def prepare_second_conversion(node):
    """The node has served a conversion, and the operator has then restored a snapshot, but left `db.etcd`."""
    node.load({"member": OLD_ETCD_FILES, "notes.txt": b"mine"})
    assert node.convert(SOURCE)
    image = read_image(node.path)
    image["member"] |= ETCD_FILES | {"snap": ETCD_FILES["snap"] | {"db.etcd": b"old"}}
    node.load(image | {"run": {}})


def check_recovery(node, image, role):
    """Check a directory as a crash has left it, and that the next start completes the conversion."""
    expected_data = b"current" if role == SOURCE else b""
    if can_etcd_start(image):
        assert (image["member"]["snap"]["db"], image["member"]["wal"]) == (b"current", ETCD_FILES["wal"])
    node.load(image)
    assert node.read_served_data() in ((None,) if can_etcd_start(image) else (None, expected_data))

    assert node.convert(role)
    assert node.read_served_data() == expected_data
    result = read_image(node.path)
    member = result["member"]
    assert f"at revision {REVISION}".encode() in member["snap"][".touch"]["README"]
    assert "db" not in member["snap"]
    assert (member["snap"]["db.etcd"], member["wal"]["0.wal"]) == (b"current", b"current log")
    assert (result["notes.txt"], result["cluster.key"]) == (b"mine", b"key for current")
    assert not {"converting", "store", "fence", "cluster.key"} & {*member, *member["danube-raft"]}
    return result


@pytest.mark.slow
@pytest.mark.parametrize("role", [SOURCE, FOLLOWER, FAILING_SOURCE])
@pytest.mark.parametrize("prepare", [prepare_first_conversion, prepare_second_conversion])
def test_next_start_converges_after_crash_at_any_step(node, prepare, role):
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
    assert not can_etcd_start(agreed_image), "the fence is durable before the agreement is sent"
    assert "founding.json" in agreed_image["member"]["converting"]
    assert len(recorder.images) > 40
    for image in sample(recorder.images, 7):
        result = check_recovery(node, image, FOLLOWER if role == FOLLOWER else SOURCE)
        if prepare is prepare_second_conversion:
            replaced_store = result["member"]["danube-raft.1"]
            assert replaced_store["log"] == replaced_store["snapshots"] == {"data": b"old"}
            assert (result["member"]["snap"]["db.etcd.1"], result["cluster.key.1"]) == (b"old", b"key for old")


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [prepare_first_conversion, prepare_second_conversion])
def test_writes_to_etcd_after_crash_at_any_step_are_converted(node, prepare):
    prepare(node)
    with DirectoryRecorder(node.path) as recorder:
        assert node.convert(SOURCE)
    fenced_images = [image for image in recorder.images if not can_etcd_start(image)]
    assert len(fenced_images) > 20
    for image in sample(fenced_images, 3):
        node.load(image)
        node.return_to_etcd()
        assert (node.member_dir / "snap/db").read_bytes() == b"current"
        (node.member_dir / "snap/db").write_bytes(b"newer")
        assert node.read_served_data() is None
        assert node.serve() == b"newer"


@pytest.mark.slow
def test_new_member_starts_after_crash_at_any_step(node):
    node.load({})
    with DirectoryRecorder(node.path) as recorder:
        assert node.serve() == b""
    assert not can_etcd_start(recorder.read_durable_image())
    assert len(recorder.images) > 20
    for image in sample(recorder.images, 2):
        node.load(image)
        assert node.serve() == b""
        assert node.read_etcd_files() == {name: recorder.images[-1]["member"][name] for name in ("snap", "wal")}


@pytest.mark.slow
def test_disk_error_at_any_step_is_reported_truthfully(node, monkeypatch):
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
        check_recovery(node, image, SOURCE)
    assert failing_call > 40


def test_stopped_node_keeps_fence_while_it_is_bound(node):
    prepare_first_conversion(node)
    assert not node.convert(STOPPED_FOLLOWER)
    assert not can_etcd_start(read_image(node.path))
    check_recovery(node, read_image(node.path), FOLLOWER)


def test_new_store_does_not_resume_abandoned_conversion(node):
    prepare_first_conversion(node)
    assert not node.convert(STOPPED_FOLLOWER)
    for name in ("snap", "wal"):
        shutil.rmtree(node.member_dir / name)
    assert node.serve() == b""
    assert not ConvertedDir(node.path).needs_conversion()


def test_second_process_does_not_repeat_finished_conversion(node, monkeypatch):
    prepare_first_conversion(node)
    acquire = ConvertedDir.acquire_for_conversion

    def acquire_after_other_process(data_dir, wait_ms):
        monkeypatch.setattr(ConvertedDir, "acquire_for_conversion", acquire)
        assert node.convert(SOURCE)
        for name in ("log", "snapshots"):
            (data_dir.store.path / name / "data").write_bytes(b"written to the node")
        acquire(data_dir, wait_ms)

    monkeypatch.setattr(ConvertedDir, "acquire_for_conversion", acquire_after_other_process)
    assert node.serve() == b"written to the node"

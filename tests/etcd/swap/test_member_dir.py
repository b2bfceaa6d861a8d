"""`member` holds the member's data: what operators do to that directory works as with etcd, or is rejected."""

import random
import shutil
import subprocess

import pytest

from danube_raft.errors import ConfigInvalid, Corrupt, DataDirInUse
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.etcd_fence import WAL_FENCE
from tests.support.etcd.conversion_node import ETCD_FILES, ConversionNode, can_etcd_start
from tests.support.storage.directory_recorder import DirectoryRecorder, read_image, write_image


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node that has converted etcd's data and accepted a write."""
    node = ConversionNode(tmp_path / "data", monkeypatch)
    node.load({"member": ETCD_FILES, "run": {}})
    assert node.serve() == b"current"
    write(node, b"written")
    return node


def write(node, data):
    for name in ("log", "snapshots"):
        (node.member_dir / "danube-raft" / name / "data").write_bytes(data)


def run_shell(node, command):
    subprocess.run(["sh", "-ec", command], cwd=node.path, check=True)


def link_to_volume(node):
    """Recreate the data directory, with a link to a volume that holds `member`."""
    volume = node.path.with_name("volume")
    if not node.member_dir.is_symlink():
        node.member_dir.rename(volume)
    node.load({})
    node.member_dir.symlink_to(volume)


def restore_from_tar(node):
    run_shell(node, "tar -chf ../member.tar member")
    node.load({})
    shutil.rmtree(node.path.with_name("volume"), ignore_errors=True)
    run_shell(node, "tar -xf ../member.tar")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_operator_actions_match_the_model(node, seed):
    generator, data, outdated_data = random.Random(seed), b"written", []
    for step in range(20):
        action = generator.choice(("write", "link", "tar", "delete .touch", "delete WAL", "return to etcd"))
        if action == "write":
            write(node, data := b"write %d" % step)
        elif action == "link":
            link_to_volume(node)
        elif action == "tar":
            restore_from_tar(node)
        elif action == "return to etcd":
            node.return_to_etcd()
            outdated_data.append(data)
            (node.member_dir / "snap/db").write_bytes(data := b"etcd %d" % step)
        else:
            run_shell(node, "rm -r member/snap/.touch" if action == "delete .touch" else "rm -r member/wal")
        assert node.serve() == data
        run_shell(node, f"test ! -e member/snap/db && test -d member/snap/.touch && test -d member/{WAL_FENCE}")
        member = read_image(node.member_dir)
        assert [member[f"danube-raft.{n + 1}"]["log"]["data"] for n in range(len(outdated_data))] == outdated_data


@pytest.mark.parametrize("is_link", [False, True])
def test_emptied_member_dir_starts_a_new_member(node, is_link):
    if is_link:
        link_to_volume(node)
        run_shell(node, "mkdir run && touch cluster.key")
    run_shell(node, "rm -rf member/*")
    assert read_image(node.member_dir) == {}
    assert ConvertedDir(node.path).is_new_member()
    assert node.serve() == b""
    assert node.member_dir.is_symlink() == is_link
    assert not (node.path / "cluster.key").exists()


@pytest.mark.parametrize("member", [{}, {"snap": {}, "wal": {}}, {"lost+found": {}}])
def test_member_dir_without_data_starts_a_new_member(node, member):
    node.load({"member": member})
    assert node.serve() == b""
    assert not can_etcd_start(read_image(node.path))


def test_node_that_waited_for_its_seeds_is_still_a_new_member(node):
    node.load({})
    assert node.convert()
    data_dir = ConvertedDir(node.path)
    data_dir.store.acquire()
    data_dir.store.load_or_create_identity(random.randrange)
    data_dir.store.release()
    assert data_dir.is_new_member()
    assert can_etcd_start(read_image(node.path))


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("rm -r member/danube-raft", "is missing"),
        ("rm -r member/danube-raft/*", "is missing"),
        ("rm -r member/snap member/wal", "may be outdated"),
        ("echo another database > member/snap/db", "was created after the swap"),
        ("mv member/snap/db.etcd member/snap/db", "was created after the swap"),
        ("cp -r member/danube-raft/* .", "either may be the current one"),
    ],
)
def test_partial_member_dir_is_rejected_and_left_alone(node, command, message):
    run_shell(node, command)
    member = read_image(node.member_dir)
    with pytest.raises(ConfigInvalid, match=message):
        node.serve()
    assert node.read_served_data() is None
    assert read_image(node.member_dir) == member


def test_remedy_for_deleted_fence_works(node):
    run_shell(node, "rm -r member/snap member/wal")
    with pytest.raises(ConfigInvalid) as raised:
        node.serve()
    run_shell(node, raised.value.message.split("`")[1])
    assert node.serve() == b"written"


def test_link_to_missing_volume_is_rejected(node):
    link_to_volume(node)
    shutil.rmtree(node.member_dir.resolve())
    with pytest.raises(ConfigInvalid, match="which does not exist: mount the volume"):
        node.serve()


def test_restored_member_dir_replaces_the_store(node):
    shutil.rmtree(node.member_dir)
    write_image(node.member_dir, ETCD_FILES)
    assert node.serve() == b"current"


@pytest.mark.parametrize("command", ["cp {} ../copy", "cp -a {} ../copy", "tar -cf ../copy {}"])
def test_copy_of_the_database_file_fails(node, command):
    with pytest.raises(subprocess.CalledProcessError):
        run_shell(node, command.format("member/snap/db"))


def write_fence_of_0_12_0(node):
    run_shell(node, "mv member/snap/.touch/README member/snap/db && rmdir member/snap/.touch")


def test_text_file_of_0_12_0_is_replaced_despite_crashes(node):
    expected_files = node.read_etcd_files()
    write_fence_of_0_12_0(node)
    run_shell(node, "rm -r member/wal/f*")
    with DirectoryRecorder(node.path) as recorder:
        assert node.serve() == b"written"
    for image in recorder.images:
        assert not can_etcd_start(image)
        node.load(image)
        assert node.serve() == b"written"
        assert node.read_etcd_files() == expected_files


def test_touch_file_of_a_killed_etcd_is_no_fence(node):
    node.load({"member": ETCD_FILES | {"snap": {"db": b"current", ".touch": b""}}})
    assert node.serve() == b"current"
    assert (node.member_dir / "snap/.touch").is_dir()


def test_text_file_of_0_12_0_is_rejected_as_a_backup(node):
    write_fence_of_0_12_0(node)
    with pytest.raises(Corrupt, match="holds no data; take a backup with `etcdctl snapshot save`"):
        load_native_or_etcd_snapshot(node.member_dir / "snap/db")


@pytest.mark.parametrize("name", ["log", "snapshots", "auth"])
@pytest.mark.parametrize(("image", "data"), [({}, b""), ({"member": ETCD_FILES}, b"current")])
def test_operators_files_beside_member_dir_stay_in_place(node, name, image, data):
    node.load(image | {name: {"file": b"mine"}})
    assert ConvertedDir(node.path).is_new_member() == (not image)
    for _ in range(2):
        assert node.serve() == data
        assert read_image(node.path / name) == {"file": b"mine"}


def test_store_of_a_running_node_is_not_replaced(node):
    store = ConvertedDir(node.path).store
    store.acquire()
    try:
        node.return_to_etcd()
        member = read_image(node.member_dir)
        with pytest.raises(DataDirInUse):
            node.convert()
        assert read_image(node.member_dir) == member
    finally:
        store.release()


def test_second_data_dir_cannot_convert_the_same_member_dir(node, monkeypatch):
    node.return_to_etcd()
    second_node = ConversionNode(node.path.with_name("second"), monkeypatch)
    second_node.load({})
    second_node.member_dir.symlink_to(node.member_dir)
    data_dir = ConvertedDir(node.path)
    data_dir.acquire_for_conversion(0)
    try:
        assert data_dir.open_staging_dir()
        member = read_image(node.member_dir)
        with pytest.raises(DataDirInUse):
            second_node.convert()
        assert read_image(node.member_dir) == member
    finally:
        data_dir.release()
    assert second_node.serve() == b"current"

"""Files are removed under stepped nodes that have real directories."""

import random
import shutil
import subprocess
from contextlib import ExitStack, closing

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoSpace, RaftStateLost, Uncertain
from danube_raft.kv.restorer import restore
from danube_raft.node.condition import FAULTS, LOST_FILE, Condition
from danube_raft.node.handler import LOG
from danube_raft.storage import snapshot_file
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.durable_mark import MarkFile
from danube_raft.storage.log_options import WRITE_BUFFER_BYTES
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.storage.store_files import StoreFiles
from danube_raft.wire.client import STALE
from danube_raft.wire.local import FILE_CHECK_INTERVAL_MS
from tests.support.etcd.hosts import hash_files
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_node import CLUSTER_ID, SteppedNode
from tests.support.suite.seeds import series

REPLACEMENT = "mv data old && cp -a old data"
STORE_REMOVALS = (
    "rm -r data",
    "rm -r data/*",
    "mv data old",
    REPLACEMENT,
    "cp -a data a && rm -r data/* && mv a/* data",
)
WAL_REMOVALS = (*STORE_REMOVALS, "rm -r data/log", "rm data/log/*.log")
OTHER_REMOVALS = (
    "rm data/mark",
    "rm data/identity.json",
    "rm data/log/MANIFEST-*",
    "rm data/log/*.sst",
    "truncate -s 0 data/log/*.log",
)


class RealFiles:
    """Gives a stepped node the store `directory`/data."""

    def __init__(self, directory, *arguments):
        self.directory, self.path = directory, directory / "data"
        self.data_dir = DataDir(self.path)
        self.data_dir.acquire()
        self.data_dir.load_or_create_identity(random.Random(1).randrange)
        super().__init__(*arguments)

    def _open_disks(self):
        self.disk, self.mark = RocksLogStore(self.path / "log"), MarkFile(self.path / "mark")
        self.snapshots = SnapshotDir(self.path / "snapshots", CLUSTER_ID)

    def _watch_files(self):
        return StoreFiles(self.path, self.disk.database.find_lost_file, is_read_only=self.read_only).find_lost_file

    def close(self):
        super().close()
        self.data_dir.release()

    def run_shell(self, command):
        subprocess.run(["sh", "-ec", command], cwd=self.directory, check=True)

    def save_keys(self):
        """Download a snapshot as a client does, and return its keys."""
        for _ in range(100):
            _, _, _, row = self.call("snapshot_take", 0, consistency=STALE)
            if row is not None:
                break
            self.advance(10)
        index, term, size, _ = row
        _, _, content = self.call("snapshot_chunk", index, term, 0, size, consistency=STALE)
        (self.directory / "saved").write_bytes(content)
        return set(restore(snapshot_file.read(self.directory / "saved")).history.records)


class SingleNode(RealFiles, SteppedNode):
    pass


class MemberNode(RealFiles, MemoryNode):
    pass


@pytest.fixture
def node(tmp_path):
    with closing(SingleNode(tmp_path)) as node:
        assert node.call("put", "/old", b"1")[0] == 0
        node.save_keys()
        node.disk.database.compact_log(b"")
        assert node.call("put", "/new", b"1")[0] == 0
        yield node


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as stack:
        nodes = [stack.enter_context(closing(MemberNode(tmp_path / str(n), n, Config(), 1_000))) for n in (1, 2, 3)]
        cluster = SteppedCluster(nodes, 1_000)
        assert cluster.call(cluster.await_leader(), "put", "/old", b"1")[0] == 0
        cluster.advance(200)
        yield cluster


def assert_serves_from_memory(node):
    code, _, message, _ = node.call("delete", "/old")
    assert code == NoSpace.code
    assert "were removed or replaced" in message
    assert node.call("get", "/new")[0] == 0
    assert node.save_keys() == {"/old", "/new"}


@pytest.mark.parametrize("command", WAL_REMOVALS)
def test_first_write_after_removal_is_not_acknowledged(node, command):
    node.run_shell(command)
    assert node.call("put", "/lost", b"1")[0] == Uncertain.code
    assert node.data_dir.is_gone() == (command in STORE_REMOVALS)
    assert_serves_from_memory(node)


@pytest.mark.parametrize("command", ["rm -r data/*", *OTHER_REMOVALS])
def test_idle_node_notices_removal_and_keeps_its_state(node, command):
    node.save_keys()
    node.run_shell(command)
    node.advance(FILE_CHECK_INTERVAL_MS)
    status = node.status()
    assert status["lost_file"]
    assert status["read_only"]
    for condition in (Condition(node.consensus.faults()), node.kv.replica.condition, Condition.from_status(status)):
        assert list(filter(condition.has, FAULTS)) == [LOST_FILE]
    node.advance(20_000)
    assert_serves_from_memory(node)


def test_replacing_directory_is_never_written(node):
    node.run_shell(REPLACEMENT)
    files = hash_files(node.path)
    assert node.save_keys() == {"/old", "/new"}
    node.close()
    assert hash_files(node.path) == files


def test_switches_of_the_wal_are_no_loss(node):
    wal_files = set(node.path.glob("log/*.log"))
    for _ in range(20):
        assert node.call("put", "/large", bytes(WRITE_BUFFER_BYTES // 16))[0] == 0
    assert set(node.path.glob("log/*.log")) - wal_files
    node.run_shell("rm -f data/log/*.log")
    assert node.call("put", "/lost", b"1")[0] == Uncertain.code


@pytest.mark.parametrize("command", ["rm -r data/snapshots", "rm data/snapshots/*"])
def test_removed_snapshot_is_taken_again(node, command):
    node.run_shell(command)
    node.advance(2 * FILE_CHECK_INTERVAL_MS)
    (meta,) = node.snapshots.list_snapshots().candidates
    assert set(restore(node.snapshots.read(meta)).history.records) == {"/old", "/new"}
    assert node.call("put", "/later", b"1")[0] == 0


def test_removed_snapshot_on_full_disk_is_a_loss(node):
    node.close()
    node.read_only = True
    node.boot()
    shutil.rmtree(node.path / "snapshots")
    node.advance(FILE_CHECK_INTERVAL_MS)
    assert_serves_from_memory(node)


@pytest.mark.parametrize("is_leader", [True, False])
def test_member_with_healthy_peers_rejoins(cluster, is_leader):
    victim = next(node for node in cluster.running_nodes() if (node is cluster.leader()) == is_leader)
    victim.run_shell("rm -r data/log")
    with pytest.raises(RaftStateLost):
        cluster.advance(15_000)
    cluster.down.add(victim.node_id)
    assert cluster.call(cluster.leader(), "put", "/new", b"1")[0] == 0


def test_snapshot_from_memory_has_entries_that_were_never_stored(cluster):
    leader = cluster.leader()
    victim = cluster.nodes[leader.node_id % 3 + 1]
    victim.paused.add(LOG)
    assert cluster.call(victim, "put", "/new", b"1")[0] == 0
    cluster.advance(FILE_CHECK_INTERVAL_MS)
    victim.run_shell("rm -r data/log")
    victim.paused.clear()
    cluster.settle()
    assert victim.save_keys() == leader.save_keys() == {"/old", "/new"}
    assert (victim.directory / "saved").read_bytes() == (leader.directory / "saved").read_bytes()


def test_followers_keep_their_state_if_only_the_leader_has_files(cluster):
    followers = [node for node in cluster.running_nodes() if node is not cluster.leader()]
    for node in followers:
        node.run_shell("rm -r data/*")
    cluster.advance(20_000)
    assert [node.save_keys() for node in followers] == [{"/old"}] * 2


@pytest.mark.parametrize("seed", series(3, long=100))
def test_acknowledged_writes_survive_removal_on_all_nodes(cluster, seed):
    rng, nodes, requests = random.Random(seed), cluster.running_nodes(), []
    intact_nodes = rng.sample(nodes, len(nodes))
    while intact_nodes or rng.random() < 0.9:
        node, key = rng.choice(nodes), f"/{len(requests)}"
        requests.append((node, node.send("put", key, b"1"), key, len(intact_nodes)))
        for _ in range(rng.randrange(4)):
            cluster.step()
        if rng.random() < 0.1:
            cluster.advance(rng.randrange(300))
        if intact_nodes and rng.random() < 0.15:
            intact_nodes.pop().run_shell(rng.choice(WAL_REMOVALS))
    cluster.advance(20_000)
    saved_keys = max((node.save_keys() for node in nodes), key=len)
    for node, request_id, key, intact_count in requests:
        ((_, _, code, *_),) = node.pop_replies(request_id)
        assert code != 0 or (intact_count >= 2 and key in saved_keys)

"""A single real node whose disk has lost votes or acknowledged entries stops and reports the remedy.

RocksDB opens such a log without an error, as if the lost data had never existed. `scripts/corruption` tests nodes that
have peers, for every file.
"""

import shutil
from contextlib import ExitStack

import pytest

from danube_raft.storage.durable_mark import FILE_NAME, MarkFile
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

EXIT_LIMIT_S = 30


def wal_files(data_dir):
    paths = [path for path in (data_dir / "log").glob("*.log") if path.stat().st_size]
    assert paths, "a log that was killed has a WAL"
    return paths


def truncate_wal(data_dir):
    for path in wal_files(data_dir):
        with path.open("r+b") as file:
            file.truncate(path.stat().st_size // 2)


def delete_identity(data_dir):
    (data_dir / "identity.json").unlink()


def write_keys(node, count=30):
    """Write keys, and wait until the durable mark covers them."""
    with node.store() as store:
        for number in range(count):
            store.put(f"/k/{number}", number)
        index = store.status()["durable_index"]
    marks = MarkFile(node.data_dir / FILE_NAME)
    until(lambda: (mark := marks.read_mark()) and mark.position.index >= index, "the mark to follow")


@pytest.fixture(scope="module")
def killed_data_dir(tmp_path_factory):
    with RealNode(tmp_path_factory.mktemp("killed") / "data", ballast_bytes=0) as node:
        write_keys(node)
        node.kill_all()
    return node.data_dir


@pytest.mark.parametrize(
    ("damage", "reason"),
    [(truncate_wal, "the log ends at entry"), (delete_identity, "identity.json is missing")],
)
def test_single_node_with_data_loss_exits_and_suggests_node_recover(killed_data_dir, tmp_path, damage, reason):
    node = RealNode(shutil.copytree(killed_data_dir, tmp_path / "data", ignore=shutil.ignore_patterns("run")))
    with ExitStack() as stack:
        stack.push(node)
        damage(node.data_dir)
        assert node.spawn().wait(EXIT_LIMIT_S) == 11
        assert node.count_in_log(f"{reason}.*danube-raft node recover --data-dir {node.data_dir}")

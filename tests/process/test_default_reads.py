"""A read that names no consistency level is linearizable, through every interface."""

import sys
from contextlib import closing

import msgpack
import pytest
import zmq

from danube_raft import errors
from examples.req_client import Client
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import run_command

pytestmark = pytest.mark.process

ROUNDS = 30


def get_on_req_socket(node, key, timeout_ms=10_000):
    """Return the status and the first field of the result."""
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.rcvtimeo = 30_000
        socket.linger = 0
        socket.connect(f"tcp://{node.endpoint}")
        socket.send(msgpack.packb([1, "get", 1, timeout_ms, None, None, None, None, None, key]))
        reply = msgpack.unpackb(socket.recv())
    return reply[2], reply[7]


def run_cli(node, *arguments):
    return run_command(sys.executable, "-m", "danube_raft_cli", *arguments, "--endpoints", node.endpoint)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RealCluster(tmp_path_factory.mktemp("reads")) as real_cluster:
        yield real_cluster


def list_through_watch(store, key):
    records, _, watch = store.list_and_watch(key)
    watch.close()
    return records[0].raw


def load_mirror(store, key):
    with store.mirror(key) as mirror:
        return mirror[key].raw


@pytest.mark.basic
@pytest.mark.first
@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda store, key: store.get(key).raw, id="get"),
        pytest.param(lambda store, key: store.get_prefix(key)[0].raw, id="get_prefix"),
        pytest.param(lambda store, key: next(iter(store.get_many([key]))).raw, id="get_many"),
        list_through_watch,
        load_mirror,
    ],
)
def test_follower_shows_write_of_another_client(cluster, read):
    leader, follower = cluster.await_leader(), cluster.follower()
    with leader.store(raw=True) as writer, follower.store(raw=True) as reader:
        for number in range(ROUNDS):
            writer.put("/fresh", b"%d" % number)
            assert read(reader, "/fresh") == b"%d" % number


@pytest.mark.basic
@pytest.mark.first
def test_follower_shows_write_of_another_client_to_req_sockets(cluster):
    leader, follower = cluster.await_leader(), cluster.follower()
    with leader.store(raw=True) as writer, closing(Client([follower.endpoint])) as example:
        for number in range(ROUNDS):
            writer.put("/req", b"%d" % number)
            record = example.call("get", "/req")[0] if number % 2 else get_on_req_socket(follower, "/req")[1]
            assert record[1] == b"%d" % number


def test_without_quorum_reads_name_stale_and_diagnosis_works(cluster):
    node = cluster.follower()
    with node.store() as store:
        store.put("/lone/key", 1)
        store.get("/lone/key")
    with node.store() as store:
        assert store.get("/lone/key").value == 1
    for other in cluster.nodes:
        if other is not node:
            other.kill_all()

    status, message = get_on_req_socket(node, "/lone/key", timeout_ms=300)
    assert status == errors.NoLeader.code
    assert '"stale"' in message
    with node.store(timeout_ms=500) as store:
        for read in (store.get, store.count, store.lock_list, store.list_and_watch):
            with pytest.raises((errors.NoLeader, errors.Timeout), match='"stale"'):
                read("/lone/key")
    with node.store() as store:
        assert store.get("/lone/key", consistency="stale").value == 1
        assert store.get("/lone/key", consistency="session").value == 1

    for command in (["get", "/lone/key"], ["ls", "/lone"], ["user", "list"], ["role", "list"]):
        failed = run_cli(node, *command, "--timeout", "1s")
        assert (failed.returncode, failed.stdout) == (4, "")
        assert "pass --consistency stale" in failed.stderr
        assert run_cli(node, *command, "--consistency", "stale").returncode == 0
    assert "`danube-raft get --consistency stale`" in run_cli(node, "auth", "status", "--timeout", "1s").stderr
    for command in (["members"], ["node", "status"]):
        assert node.endpoint in run_cli(node, *command).stdout
    assert "quorum" in run_cli(node, "doctor").stdout

"""What clients of the port notice when the rest of its node is interrupted. Some of them never begin a watch again."""

import http.client
import json
import select
from contextlib import closing, contextmanager

import pytest
from real_node import RealNode, free_ports, until

from danube_raft.node.transport.client_port import HUNG_UP_MS
from tests.etcd.gateway import ask, leader_of

pytestmark = pytest.mark.process
KEY = "dw=="
ANSWER_S = 20


@pytest.fixture(params=[False, True], ids=["without keys", "with keys"])
def served(tmp_path, request):
    """A node, and the address of its port for etcd's clients."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    keys = {"cluster_key_file": tmp_path / "cluster.key"} if request.param else {}
    node = RealNode(tmp_path / "data", etcd_listen=address, **keys)
    if keys:
        node.run("key", "new", cwd=tmp_path, check=True)
    with node:
        until(lambda: leader_of(address), "the port")
        yield node, address


@contextmanager
def sent(address, path, **fields):
    with closing(http.client.HTTPConnection(address, timeout=ANSWER_S)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(fields))
        yield connection


@contextmanager
def watched(address):
    """Gives a function that returns the revisions of the next events."""
    with sent(address, "watch", create_request={"key": KEY}) as connection:
        answers = connection.getresponse()
        assert json.loads(answers.readline())["result"]["created"]
        yield lambda: [
            each["kv"]["mod_revision"] for each in json.loads(answers.readline())["result"]["events"]
        ]


def test_a_watch_and_a_request_outlive_a_pause_that_ends_all_other_connections(served):
    node, address = served
    server = node.child("kv-server")
    with watched(address) as revisions:
        server.suspend()
        try:
            with sent(address, "kv/put", key=KEY) as put:
                assert select.select([put.sock], [], [], HUNG_UP_MS / 1_000 + 1.1)[0] == []
                server.resume()
                answer = json.load(put.getresponse())
        finally:
            server.resume()
        until(lambda: node.logged("closed all connections"), "the node to notice its pause")
        assert revisions() == [answer["header"]["revision"]]


def test_a_watch_outlives_a_restart_of_the_other_processes(served):
    node, address = served
    port = node.child("etcd").pid
    with watched(address) as revisions:
        for _ in range(2):
            killed = node.kill_child("kv-server")
            until(
                lambda killed=killed: (server := node.child("kv-server")) and server.pid != killed,
                "a new kv-server",
            )
            until(lambda: "header" in ask(address, "kv/range", key=KEY), "the node to serve again")
            written = ask(address, "kv/put", key=KEY)["header"]["revision"]
            assert revisions() == [written]
    assert node.child("etcd").pid == port

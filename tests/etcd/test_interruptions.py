"""How interruptions of the node's other processes affect etcd clients. Some clients never reopen a watch."""

import http.client
import json
import select
from contextlib import closing, contextmanager, suppress

import psutil
import pytest
from ports import free_ports
from real_node import RealNode, until

from danube_raft.errors import NoLeader
from danube_raft.node.etcd import cluster
from danube_raft.node.etcd.front import LeaderPoll
from danube_raft.node.supervisor.etcd_process import WATCHDOG_TIMEOUT_MS
from danube_raft.node.transport.client_port import REBIND_AFTER_PAUSE_MS
from danube_raft.node.transport.node_link import LOST_REPLY
from tests.etcd.gateway import ask, leader_of
from tests.etcd.test_guards import failure
from tests.etcd.test_port import Call, FakeLink, reply

KEY = "dw=="
ANSWER_S = 20


@pytest.fixture(params=[False, True], ids=["without keys", "with keys"])
def served(tmp_path, request):
    """A node, and the address of its etcd port."""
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


def is_silent(connection, wait_ms):
    return not select.select([connection.sock], [], [], wait_ms / 1_000)[0]


@contextmanager
def watched(address):
    """Provides a function that returns the revisions of the next events."""
    with sent(address, "watch", create_request={"key": KEY}) as connection:
        answers = connection.getresponse()
        assert json.loads(answers.readline())["result"]["created"]
        yield lambda: [each["kv"]["mod_revision"] for each in json.loads(answers.readline())["result"]["events"]]


@pytest.mark.process
def test_a_watch_and_a_request_outlive_a_pause_that_ends_all_other_connections(served):
    node, address = served
    server = node.child("kv-server")
    with watched(address) as revisions:
        server.suspend()
        try:
            with sent(address, "kv/put", key=KEY) as put:
                assert is_silent(put, REBIND_AFTER_PAUSE_MS + 1_100)
                server.resume()
                answer = json.load(put.getresponse())
        finally:
            server.resume()
        until(lambda: node.count_in_log("closed all connections"), "the node to notice its pause")
        assert revisions() == [answer["header"]["revision"]]


async def test_a_poll_that_fails_does_not_mean_that_there_is_no_leader():
    """After a long pause the poll is overdue, and clients that reconnect at that moment would lose their watches."""
    link, told = FakeLink(), []
    LeaderPoll(link, told.append).check()
    for answer in (reply(7, 2, ""), LOST_REPLY, reply(7, 2, ""), LOST_REPLY, LOST_REPLY):
        link.asked[-1][2](answer)
    assert told == [True, True, False]


@pytest.mark.parametrize(("failures", "status"), [(1, "0"), (cluster.ATTEMPTS, "14")])
async def test_the_removal_of_the_leader_waits_for_the_next_one(failures, status):
    call = Call("/etcdserverpb.Cluster/MemberRemove")
    call.send(ID=7, end=True)
    answers = {
        "leadership_poll": reply(0, 2, ""),
        "change_members": reply({"done": True}),
        "members": reply(()),
    }
    while call.link.asked:
        op, _, done = call.link.asked.pop()
        failures -= op == "change_members"
        done(failure(NoLeader) if op == "change_members" and failures >= 0 else answers[op])
    call.client.step()
    assert call.client.response(call.number)[2]["grpc-status"] == status


@pytest.mark.process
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


@pytest.mark.process
def test_a_pause_of_the_whole_node_does_not_count_against_the_etcd_process(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with RealNode(tmp_path / "data", etcd_listen=address) as node:
        until(lambda: leader_of(address), "the port")
        port, (supervisor, *children) = node.child("etcd"), node.processes()
        try:
            with watched(address) as revisions:
                # The supervisor receives the port's last report, and then no further reports.
                port.suspend()
                with sent(address, "kv/put", key=KEY) as put:
                    assert is_silent(put, 1_500)
                    supervisor.suspend()
                    assert is_silent(put, WATCHDOG_TIMEOUT_MS)
                    supervisor.resume()
                    assert is_silent(put, 1_500)
                    port.resume()
                    assert revisions() == [json.load(put.getresponse())["header"]["revision"]]
        finally:
            for process in (supervisor, *children):
                with suppress(psutil.NoSuchProcess):
                    process.resume()

"""How interruptions of the node's other processes affect etcd clients. Some clients never reopen a watch."""

import http.client
import json
import select
from contextlib import closing, contextmanager, suppress

import psutil
import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader
from danube_raft.etcd.api import cluster
from danube_raft.etcd.api.flow.node_link import CONNECTION_LOST_REPLY
from danube_raft.etcd.api.front import LeaderPoll
from danube_raft.node.transport.client_port import REBIND_STALL_THRESHOLD_MS
from tests.etcd.api.fake_link import FakeLink, FakeNodeCall, error_reply, reply
from tests.etcd.api.gateway import post_json, reported_leader
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

KEY = "dw=="
RESPONSE_TIMEOUT_S = 20


@pytest.fixture(scope="module", params=[False, True], ids=["without cluster key", "with cluster key"])
def node_and_address(tmp_path_factory, request):
    """A node, and the address of its etcd port."""
    tmp_path = tmp_path_factory.mktemp("node")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    keys = {"cluster_key_file": tmp_path / "cluster.key", "etcd_access_rules": True} if request.param else {}
    node = RealNode(tmp_path / "data", etcd_listen=address, **keys)
    if keys:
        node.run("key", "new", cwd=tmp_path, check=True)
    with node:
        until(lambda: reported_leader(address), "the port")
        yield node, address


@contextmanager
def pending_request(address, path, **fields):
    with closing(http.client.HTTPConnection(address, timeout=RESPONSE_TIMEOUT_S)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(fields))
        yield connection


def is_silent(connection, wait_ms):
    return not select.select([connection.sock], [], [], wait_ms / 1_000)[0]


@contextmanager
def open_watch(address):
    """Provides a function that returns the revisions of the next events."""
    with pending_request(address, "watch", create_request={"key": KEY}) as connection:
        responses = connection.getresponse()
        assert json.loads(responses.readline())["result"]["created"]
        yield lambda: [each["kv"]["mod_revision"] for each in json.loads(responses.readline())["result"]["events"]]


@pytest.mark.process
def test_watch_and_request_survive_kv_server_pause(node_and_address):
    node, address = node_and_address
    server = node.child("kv-server")
    with open_watch(address) as next_revisions:
        server.suspend()
        try:
            with pending_request(address, "kv/put", key=KEY) as put:
                assert is_silent(put, REBIND_STALL_THRESHOLD_MS + 1_100)
                server.resume()
                response = json.load(put.getresponse())
        finally:
            server.resume()
        until(lambda: node.count_in_log("closed all connections"), "the node to notice its pause")
        assert next_revisions() == [response["header"]["revision"]]


async def test_single_failed_leadership_poll_does_not_report_leader_loss():
    """After a long pause the poll is overdue, and clients that reconnect at that moment would lose their watches."""
    link, leader_reports = FakeLink(), []
    LeaderPoll(link, leader_reports.append).query_leader()
    for response in (
        reply(7, 2, ""),
        CONNECTION_LOST_REPLY,
        reply(7, 2, ""),
        CONNECTION_LOST_REPLY,
        CONNECTION_LOST_REPLY,
    ):
        link.requests[-1][2](response)
    assert leader_reports == [7, 7, 0]


@pytest.mark.parametrize(("failures", "status"), [(1, "0"), (100, "14")])
async def test_member_remove_retries_through_election(monkeypatch, failures, status):
    monkeypatch.setattr(cluster, "monotonic", lambda: -failures / 10)
    call = FakeNodeCall("/etcdserverpb.Cluster/MemberRemove")
    call.send(ID=7, end=True)
    responses = {
        "leadership_poll": reply(0, 2, ""),
        "change_etcd_members": reply({"done": True}),
        "status": reply({"state_bytes": 0, "etcd_members": ()}),
    }
    while call.link.requests:
        op, _, on_reply = call.link.requests.pop()
        failures -= op == "change_etcd_members"
        on_reply(error_reply(NoLeader) if op == "change_etcd_members" and failures >= 0 else responses[op])
    call.client.step()
    assert call.client.response(call.stream_id)[2]["grpc-status"] == status


async def test_member_change_stops_polling_when_its_client_is_gone():
    call = FakeNodeCall("/etcdserverpb.Cluster/MemberRemove")
    call.send(ID=7, end=True)
    call.link.abandon = lambda _: call.link.requests.pop()[2](CONNECTION_LOST_REPLY)
    call.client.server.connection_lost()
    call.link.requests.pop()[2](error_reply(NoLeader))
    assert call.link.requests == []


@pytest.mark.process
def test_watch_survives_kv_server_restart(node_and_address):
    node, address = node_and_address
    port = node.child("etcd").pid
    with open_watch(address) as next_revisions:
        for _ in range(2):
            killed_pid = node.kill_child("kv-server")
            until(
                lambda killed_pid=killed_pid: (server := node.child("kv-server")) and server.pid != killed_pid,
                "a new kv-server",
            )
            until(lambda: "header" in post_json(address, "kv/range", key=KEY), "the node to serve again")
            put_revision = post_json(address, "kv/put", key=KEY)["header"]["revision"]
            assert next_revisions() == [put_revision]
    assert node.child("etcd").pid == port


@pytest.mark.process
def test_paused_supervisor_does_not_kill_etcd_process(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with RealNode(tmp_path / "data", etcd_listen=address) as node:
        until(lambda: reported_leader(address), "the port")
        port, (supervisor, *children) = node.child("etcd"), node.processes()
        try:
            with open_watch(address) as next_revisions:
                # The supervisor receives the port's last report, and then no further reports.
                port.suspend()
                with pending_request(address, "kv/put", key=KEY) as put:
                    assert is_silent(put, 1_500)
                    supervisor.suspend()
                    assert is_silent(put, Config().kv_stuck_ms)
                    supervisor.resume()
                    assert is_silent(put, 1_500)
                    port.resume()
                    assert next_revisions() == [json.load(put.getresponse())["header"]["revision"]]
        finally:
            for process in (supervisor, *children):
                with suppress(psutil.NoSuchProcess):
                    process.resume()

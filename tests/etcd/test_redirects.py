"""A port without a leader makes etcd's Go client retry elsewhere, but only a call that has had no effect."""

import json
import subprocess
from types import SimpleNamespace

import pytest
from real_cluster import RealCluster
from real_node import START_S, until

from danube_raft.errors import NoLeader
from danube_raft.node.etcd import front, redirects
from danube_raft.node.etcd.redirects import NOT_SENT_ERROR, choose_wait_ms
from tests.etcd.gateway import reported_leader
from tests.etcd.test_client_isolation import error_reply
from tests.etcd.test_port import FakeNodeCall, reply

GO_METADATA = {"client-api-version": "3.7", "user-agent": "grpc-go/1.70.0", "grpc-timeout": "5S"}
GO_ATTEMPTS = 100
KEY = {"key": b"a"}
SERIALIZABLE_KEY = KEY | {"serializable": True}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0)
    for module in (front, redirects):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


def start_call(method="KV/Put", fields=KEY, metadata=GO_METADATA, has_leader=False):
    call = FakeNodeCall(f"/etcdserverpb.{method}", metadata, has_leader)
    call.send(end=True, **fields)
    return call


def sent_operations(call):
    return [name for name, _, _ in call.link.requests]


def fail_last_request(call):
    """Returns the error text that the client receives."""
    call.link.requests[-1][2](error_reply(NoLeader))
    call.client.step()
    headers, _, trailers, _ = call.client.response(call.stream_id)
    return (trailers or headers)["grpc-message"]


@pytest.mark.parametrize(
    ("method", "fields"),
    [("KV/Put", KEY), ("KV/Range", KEY), ("KV/Txn", {"success": [{"request_put": KEY}]}), ("Lease/LeaseGrant", {})],
)
async def test_redirected_call_never_reaches_node(clock, method, fields):
    call = start_call(method, fields)
    clock.now += 3
    assert fail_last_request(call) == NOT_SENT_ERROR
    assert sent_operations(call) == ["range"]
    assert call.router._redirects._waiting_bytes == 0


async def test_write_is_not_redirected_once_sent(clock):
    call = start_call()
    call.link.requests[-1][2](reply())
    clock.now += 3
    assert sent_operations(call) == ["range", "put"]
    assert fail_last_request(call) == "etcdserver: no leader"


async def test_immediate_rejection_is_not_redirected():
    assert fail_last_request(start_call()) == "etcdserver: no leader"


async def test_call_is_not_redirected_during_election():
    assert sent_operations(start_call(metadata=GO_METADATA | {"grpc-timeout": "2S"})) == ["put"]


async def test_calls_that_need_no_leader_do_not_wait():
    assert sent_operations(start_call("KV/Range", SERIALIZABLE_KEY)) == ["get"]
    assert sent_operations(start_call("KV/Txn", {"success": [{"request_range": SERIALIZABLE_KEY}]})) == ["read_txn"]
    assert sent_operations(start_call("Maintenance/Status", {})) == ["status"]
    assert sent_operations(start_call("KV/Put", {"key": b""})) == []


async def test_call_does_not_wait_if_node_has_leader():
    assert sent_operations(start_call(has_leader=True)) == ["put"]


async def test_only_go_client_with_deadline_is_redirected():
    for missing_name in GO_METADATA:
        metadata = {name: value for name, value in GO_METADATA.items() if name != missing_name}
        assert sent_operations(start_call(metadata=metadata)) == ["put"]


async def test_call_does_not_wait_beyond_memory_limit(monkeypatch):
    monkeypatch.setattr(redirects, "MAX_WAITING_BYTES", 100)
    assert sent_operations(start_call(fields=KEY | {"value": bytes(100)})) == ["put"]


def test_redirects_never_use_up_attempts_of_go_client():
    for remaining_ms in range(1, 200_000, 499):
        for _ in range(GO_ATTEMPTS - 1):
            remaining_ms -= choose_wait_ms(remaining_ms, 0) or 0
        assert remaining_ms > 0
        assert choose_wait_ms(remaining_ms, 0) is None


@pytest.mark.process
def test_go_client_retries_put_at_partitioned_node_and_applies_it_once(tmp_path, find_executable):
    etcdctl = find_executable("bin/etcdctl")
    with RealCluster(tmp_path, proxied=True, etcd=True) as cluster:
        node = cluster.follower()
        address = node.environment["DANUBE_RAFT_ETCD_LISTEN"]
        command = [etcdctl, f"--endpoints={address}", "--command-timeout=50s", "--write-out=json"]
        until(lambda: reported_leader(address), "the port", START_S)
        cluster.isolate(node)
        until(lambda: not reported_leader(address), "the node to lose its leader", START_S)
        for arguments in (["endpoint", "status"], ["get", "a", "--consistency=s"]):
            subprocess.run([*command, *arguments], check=True)
        with subprocess.Popen([*command, "put", "a", "1"], stderr=subprocess.PIPE, text=True) as put:
            assert NOT_SENT_ERROR in put.stderr.readline()
            cluster.heal()
            put.communicate()
        assert put.returncode == 0
        assert json.loads(subprocess.check_output([*command, "get", "a"]))["kvs"][0]["version"] == 1

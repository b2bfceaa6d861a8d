"""Without a quorum, a node serves and fails the same calls as a real etcd.

All calls run concurrently, because many take 7 s.
"""

import http.client
import json
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest

from tests.etcd.api import differences
from tests.etcd.api.calls import call
from tests.etcd.api.etcd_cluster import NODES
from tests.etcd.api.gateway import reported_leader
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S, until

pytestmark = pytest.mark.process
KEY = {"key": b"a"}
SERIALIZABLE_KEY = KEY | {"serializable": True}
CALLS = {
    "get": ("KV/Range", KEY),
    "serializable get": ("KV/Range", SERIALIZABLE_KEY),
    "range": ("KV/Range", KEY | {"range_end": b"b"}),
    "serializable range": ("KV/Range", SERIALIZABLE_KEY | {"range_end": b"b"}),
    "put": ("KV/Put", KEY),
    "delete": ("KV/DeleteRange", KEY),
    "delete prefix": ("KV/DeleteRange", KEY | {"range_end": b"b"}),
    "txn": ("KV/Txn", {"success": [{"request_put": KEY}]}),
    "read-only txn": ("KV/Txn", {"success": [{"request_range": KEY}]}),
    "serializable txn": ("KV/Txn", {"compare": [KEY], "failure": [{"request_range": SERIALIZABLE_KEY}]}),
    "compact": ("KV/Compact", {"revision": 2}),
    "grant": ("Lease/LeaseGrant", {"TTL": 100}),
    "revoke": ("Lease/LeaseRevoke", {"ID": 1}),
    "keep-alive": ("Lease/LeaseKeepAlive", {"ID": 1}),
    "time to live": ("Lease/LeaseTimeToLive", {"ID": 1}),
    "leases": ("Lease/LeaseLeases", {}),
    "watch": ("Watch/Watch", {"create_request": KEY}),
    "status": ("Maintenance/Status", {}),
    "snapshot": ("Maintenance/Snapshot", {}),
    "alarms": ("Maintenance/Alarm", {}),
    "members": ("Cluster/MemberList", {}),
    "linearizable members": ("Cluster/MemberList", {"linearizable": True}),
    "health": ("Health/Check", {}),
    "health watch": ("Health/Watch", {}),
}
PROBES = (
    "/health",
    "/health?serializable=true",
    "/livez",
    "/livez?verbose",
    "/readyz",
    "/readyz?exclude=linearizable_read",
    "/readyz/serializable_read",
)


def probe(address, path):
    with closing(http.client.HTTPConnection(address, timeout=START_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return {"http": response.status, "lines": sorted(response.read().decode().strip().splitlines())}


def summarize_call(address, method, *arguments):
    """The response without the addresses and sizes of this cluster."""
    response = call(address, method, *arguments)
    if "blob" in response:
        return {"blob": True}
    if "members" in response:
        response["members"] = len(response["members"])
    if "version" in response:
        return {name: response.get(name) for name in ("header", "leader", "errors")}
    return response


def build_calls(address):
    """By name, transport and metadata: a function that makes the call."""
    calls = {(path, "http", ""): partial(probe, address, path) for path in PROBES}
    for name, (method, request) in CALLS.items():
        for transport in ("grpc",) if method.startswith("Health") else ("grpc", "json"):
            send = partial(summarize_call, address, method, request, transport)
            calls[name, transport, ""] = send
            calls[name, transport, "hasleader"] = partial(send, {"hasleader": "true"})
    return calls


def test_calls_without_quorum_match_etcd(cluster, tmp_path):
    with real_etcd(tmp_path, NODES) as etcd:
        addresses = cluster.addresses[0], etcd.addresses[0]
        for address in addresses:
            call(address, "Lease/LeaseGrant", {"ID": 1, "TTL": 1_000})
            assert "header" in call(address, "KV/Put", KEY | {"lease": 1})
        etcd.lose_quorum()
        for node in cluster.nodes[1:]:
            cluster.kill(node)
        until(lambda: not any(map(reported_leader, addresses)), "both to lose their leaders", START_S)
        scripts = [build_calls(address) for address in addresses]
        with ThreadPoolExecutor(sum(map(len, scripts))) as pool:
            ours, theirs = [{name: pool.submit(send) for name, send in each.items()} for each in scripts]
    explained_rows = set()
    for name, future in ours.items():
        actual, expected = future.result(), theirs[name].result()
        if actual != expected:
            rows = {row for row, applies in differences.NO_QUORUM.items() if applies(name[0], actual, expected)}
            assert rows, f"{name}\nnode: {actual}\netcd: {expected}"
            explained_rows |= rows
    assert explained_rows == set(differences.NO_QUORUM)


def put_during_quorum_loss(etcdctl, address, signal_others):
    """Start six puts with kube-apiserver's deadline, 10 s before the quorum returns. Returns the keys' versions."""
    command = [etcdctl, f"--endpoints={address}", "--command-timeout=34s", "--write-out=json"]
    until(lambda: reported_leader(address), "a leader", START_S)
    subprocess.run([*command, "put", "other", ""], check=True)
    signal_others(signal.SIGSTOP)
    until(lambda: not reported_leader(address), "the loss of the leader", START_S)
    with ExitStack() as stack:
        puts = [stack.enter_context(subprocess.Popen([*command, "put", f"k{number}", ""])) for number in range(6)]
        stack.callback(signal_others, signal.SIGCONT)
        with pytest.raises(subprocess.TimeoutExpired):
            puts[0].wait(10)
    assert [put.returncode for put in puts] == [0] * 6
    return [each["version"] for each in json.loads(subprocess.check_output([*command, "get", "--prefix", "k"]))["kvs"]]


@pytest.mark.nightly
def test_go_client_writes_when_quorum_returns_before_deadline(tmp_path):
    etcdctl = installed_program("bin/etcdctl")
    with real_etcd(tmp_path, NODES) as etcd:
        expected = put_during_quorum_loss(
            etcdctl, etcd.addresses[0], lambda number: [host.process.send_signal(number) for host in etcd[1:]]
        )
    with RealCluster(tmp_path, etcd=True) as cluster:
        first, *others = cluster.nodes
        address = first.environment["DANUBE_RAFT_ETCD_LISTEN"]
        actual = put_during_quorum_loss(etcdctl, address, lambda number: [node.signal(number) for node in others])
    assert actual == expected == [1] * 6

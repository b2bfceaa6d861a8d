"""Random requests, and requests at the limits, get the same responses from a node as from a real etcd.

DIFFERENTIAL_SEED and DIFFERENTIAL_REQUESTS set the seed and run length. `differences.py` lists tolerated differences.
"""

import os
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from ports import free_ports
from real_node import START_S, RealNode, until

from tests.etcd import differences
from tests.etcd.calls import call, start
from tests.etcd.gateway import leader_of
from tests.etcd.random_requests import EXTREMES, LARGE, LEASES, LONGEST, RandomRequests
from tests.etcd.real_etcd import RealEtcd

SEED = int(os.environ.get("DIFFERENTIAL_SEED", "1"))
REQUESTS = int(os.environ.get("DIFFERENTIAL_REQUESTS", "1000"))
pytestmark = [pytest.mark.process, pytest.mark.timeout(120 + REQUESTS // 10)]
TRANSPORTS = ("grpc", "gzip", "json")
MANY = {"key": LARGE + b"/", "range_end": LARGE + b"0"}
PROGRESS_S = 0.03
"""etcd drops a progress request during a replay, so the request is repeated at this interval."""


def replay(address, request, transport):
    """The responses to a watch until it has caught up.

    The events are one list, because servers group them differently.
    """
    with start(address, "Watch/Watch", {"create_request": request}, transport.replace("json", "grpc")) as watch:
        created = last = watch.receive()
        events = []
        is_future = request["start_revision"] > int(created["header"]["revision"])
        while not is_future and not last.get("canceled") and last.get("watch_id") != "-1":
            while not watch.is_readable(PROGRESS_S):
                watch.send({"progress_request": {}})
            last = watch.receive()
            events += last.get("events", ())
    if transport == "json":
        with start(address, "Watch/Watch", {"create_request": request}, transport) as watch:
            created, count, events = watch.receive(), len(events), []
            while len(events) < count:
                events += watch.receive()["events"]
    return {"created": created, "events": events, "last": last}


def merged(address, request, transport):
    """The responses to RangeStream as one response. The gateway lacks this method."""
    whole = {}
    with start(address, "KV/RangeStream", request, transport.replace("json", "grpc")) as stream:
        while part := stream.receive():
            if "code" in part:
                return part
            kvs = whole.get("kvs", []) + part["range_response"].get("kvs", [])
            whole |= part["range_response"] | ({"kvs": kvs} if kvs else {})
    return whole


def outcome(address, method, request, transport):
    """The result of a request, without what depends on time or on the order of a hash table."""
    if method == "Watch/Watch":
        return replay(address, request, transport)
    if method == "KV/RangeStream":
        return merged(address, request, transport)
    response = call(address, method, request, transport)
    if method == "Lease/LeaseTimeToLive" and "grantedTTL" in response:
        response["TTL"] = 0 <= int(response["grantedTTL"]) - int(response["TTL"]) < 5_000
    return response | {name: sorted(response[name], key=str) for name in ("keys", "leases") if name in response}


def short(value):
    return re.sub(r"(.{1,4}?)\1{20,}", lambda run: f"{run[1]}…({len(run[0])})", repr(value)[:200_000])[:3_000]


class Pair:
    """A node and an etcd that get the same requests."""

    def __init__(self, ours, theirs):
        self.addresses = ours, theirs
        self.sent = 0

    def same(self, method, request, transport="grpc"):
        """Assert that both respond alike, and return the node's response."""
        self.sent += 1
        ours = outcome(self.addresses[0], method, request, transport)
        if differences.is_rejected_only_here(method, request, ours):
            return ours
        theirs = outcome(self.addresses[1], method, differences.for_etcd(request), transport)
        if ours != theirs and not differences.is_tolerated(method, request, ours, theirs):
            pytest.fail(
                f"seed {SEED}, request {self.sent}: {method} over {transport}\n"
                f"{short(request)}\nnode: {short(ours)}\netcd: {short(theirs)}",
                pytrace=False,
            )
        return ours

    def served(self, method, request, transport="grpc"):
        """Compare the responses to a request that must succeed."""
        response = self.same(method, request, transport)
        assert "code" not in response
        return response

    def run(self, requests, count):
        for _ in range(count):
            response = self.same(*requests.next(), requests.choice(TRANSPORTS))
            requests.revision = int(response.get("header", {}).get("revision", requests.revision))

    def fill(self, prefix, count):
        for first in range(0, count, 128):
            keys = [b"%b/%04d" % (prefix, at) for at in range(first, min(first + 128, count))]
            self.served("KV/Txn", {"success": [{"request_put": {"key": key, "value": key[-2:]}} for key in keys]})


@contextmanager
def new_node(directory):
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    with RealNode(directory, etcd_listen=address):
        until(lambda: leader_of(address), "the port", START_S)
        yield address


@pytest.fixture
def pair(program, tmp_path):
    with RealEtcd(program("bin/server"), tmp_path, 1) as etcd, new_node(tmp_path / "node") as address:
        yield Pair(address, etcd.addresses[0])


def test_a_small_store(pair):
    pair.run(RandomRequests(SEED), REQUESTS)


def test_a_large_store(pair):
    pair.fill(LARGE, 1_100)
    pair.served("KV/Put", {"key": LARGE, "value": bytes(1_100_000)})
    requests = RandomRequests(SEED + 1)
    requests.keeps_large = True
    pair.run(requests, REQUESTS // 5)


@pytest.mark.parametrize("transport", ["gzip", "json"])
def test_requests_at_the_limits(pair, transport):
    def served(method, **request):
        return pair.served(method, request, transport)

    large = {"key": b"large", "value": bytes(1_100_000), "prev_kv": True}
    served("KV/Put", **large)
    for revision in (0, 0, 1, 1, 2, 2, 1):
        pair.same("KV/Compact", {"revision": revision}, transport)
    assert "compacted" in pair.same("KV/Range", {"key": b"large", "revision": 1}, transport)["message"]
    for revision in (1, 2):
        condition = {"key": b"large", "target": 2, "mod_revision": revision}
        read = {"request_range": {"key": b"large"}}
        served("KV/Txn", compare=[condition], success=[{"request_put": large}], failure=[read])
    assert "too large" in pair.same("KV/Put", {"key": b"a", "value": bytes(1_580_000)}, "gzip")["message"]
    pair.fill(LARGE, 1_001)
    longest = {"request_put": {"key": LONGEST}}
    served("KV/Txn", success=[longest, {"request_range": MANY | {"revision": 8}}])
    served("KV/Txn", compare=[{"key": LONGEST, "result": 1, "version": -1}], success=[longest])
    for width, depth in ((33, 1), (1, 30)):
        operations = [{"request_range": {"key": LONGEST}}] * 3
        for _ in range(depth):
            operations = [{"request_txn": {"success": operations}}] * width
        served("KV/Txn", success=[*operations, {"request_put": {"key": b"a"}}])
    assert len(served("KV/RangeStream", **MANY, limit=2**63 - 1)["kvs"]) == 1_001
    assert len(served("KV/DeleteRange", **MANY, prev_kv=True)["prev_kvs"]) == 1_001
    assert len(served("Watch/Watch", **MANY, start_revision=3, prev_kv=True)["events"]) == 2_002
    for ttl in (*EXTREMES, 0, 1):
        pair.same("Lease/LeaseGrant", {"ID": 7, "TTL": ttl}, transport)
        for address in pair.addresses:
            call(address, "Lease/LeaseRevoke", {"ID": 7})


def test_locks_and_elections(pair):
    choose = RandomRequests(SEED).choice
    for lease in LEASES:

        def same(method, **request):
            return pair.same(method, request, choose(TRANSPORTS))

        name = choose((b"job", b"\xff\0", b"", b"a/b"))
        key = b"%b/%x" % (name, lease)
        same("Lock/Lock", name=name, lease=lease)
        same("Election/Campaign", name=name, lease=lease)
        same("Election/Leader", name=name)
        same("Lease/LeaseGrant", ID=lease, TTL=10_000)
        assert "key" in same("Lock/Lock", name=name, lease=lease)
        for each in (key, key, b"", LONGEST + b"b"):
            same("Lock/Unlock", key=each)
        leader = same("Election/Campaign", name=name, lease=lease, value=b"first")["leader"]
        same("Election/Observe", name=name)
        for revision in (choose(EXTREMES), leader["rev"], leader["rev"]):
            same("Election/Proclaim", leader=leader | {"rev": revision}, value=b"second")
            same("Election/Leader", name=name)
            same("Election/Resign", leader=leader | {"rev": revision})
        same("Election/Proclaim")
        same("Election/Resign")


def test_etcdctl_locks_behind_1000_waiters(pair, program):
    pair.fill(b"job", 1_001)
    waiters = {"key": b"job/", "range_end": b"job0", "count_only": True}
    for address in pair.addresses:
        command = [program("bin/etcdctl"), f"--endpoints={address}", "lock", "job", "echo", "locked"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as locker:
            try:
                until(lambda at=address: call(at, "KV/Range", waiters)["count"] == "1002", "the lock's key")
                assert locker.poll() is None
                call(address, "KV/DeleteRange", {"key": b"job/0000", "range_end": b"job/1001"})
                assert locker.communicate(timeout=START_S)[0] == b"locked\n"
            finally:
                locker.kill()


def test_a_replaced_store_does_not_reuse_lease_ids(tmp_path):
    with new_node(tmp_path / "old") as address:
        old = call(address, "Lease/LeaseGrant", {"TTL": 100})["ID"]
    with new_node(tmp_path / "new") as address:
        new = call(address, "Lease/LeaseGrant", {"TTL": 100})["ID"]
        assert new != old
        assert 0 < int(new) < 2**53
        assert "TTL" not in call(address, "Lease/LeaseKeepAlive", {"ID": old})


def test_each_tolerated_difference_is_documented():
    page = (Path(__file__).parents[2] / "docs" / "etcd-compatibility.md").read_text()
    section = page.partition("\n## Differences in behavior\n")[2].partition("\n## ")[0]
    assert set(re.findall(r"^\| (.+?) \|", section, re.MULTILINE)) >= differences.NAMES

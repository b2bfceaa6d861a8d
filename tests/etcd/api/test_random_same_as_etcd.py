"""Random requests, large requests and bursts get the same responses from a node as from a real etcd.

`differences.py` lists tolerated differences.
"""

import re
import subprocess
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from tests.etcd.api import differences
from tests.etcd.api.bursts import call_all
from tests.etcd.api.calls import call, start_call
from tests.etcd.api.random_requests import (
    BULK_PREFIX,
    BULK_RANGE,
    EXTREMES,
    LEASES,
    LONGEST_KEY,
    REQUESTS,
    SEED,
    SEEDS,
    LargeRequests,
    RandomRequests,
    bulk_key,
    guarded_write,
)
from tests.etcd.api.single_servers import running_node
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.seeds import is_long_run

pytestmark = [pytest.mark.process, pytest.mark.timeout(600 + REQUESTS // 10)]
TRANSPORTS = ("grpc", "gzip", "json")
REQUEST_ERROR_CODES = (3, 5, 11)
"""INVALID_ARGUMENT, NOT_FOUND and OUT_OF_RANGE, which are no sign of overload."""
PROGRESS_S = 0.03
"""etcd drops a progress request during a replay, so the request is repeated at this interval."""


def replay_watch(address, request, transport):
    """The responses to a watch until it has caught up.

    The events are one list, because servers group them differently.
    """
    with start_call(address, "Watch/Watch", {"create_request": request}, transport.replace("json", "grpc")) as watch:
        created = last = watch.receive()
        events = []
        is_future = request["start_revision"] > int(created["header"]["revision"])
        while not is_future and not last.get("canceled") and last.get("watch_id") != "-1":
            while not watch.is_readable(PROGRESS_S):
                watch.send({"progress_request": {}})
            last = watch.receive()
            events += last.get("events", ())
    if transport == "json":
        with start_call(address, "Watch/Watch", {"create_request": request}, transport) as watch:
            created, count, events = watch.receive(), len(events), []
            while len(events) < count:
                events += watch.receive()["events"]
    return {"created": created, "events": events, "last": last}


def merge_range_stream(address, request, transport):
    """The responses to RangeStream as one response. The gateway lacks this method."""
    merged_response = {}
    with start_call(address, "KV/RangeStream", request, transport.replace("json", "grpc")) as stream:
        while part := stream.receive():
            if "code" in part:
                return part
            kvs = merged_response.get("kvs", []) + part["range_response"].get("kvs", [])
            merged_response |= part["range_response"] | ({"kvs": kvs} if kvs else {})
    return merged_response


def normalized_outcome(address, method, request, transport):
    """The result of a request, without what depends on time or on the order of a hash table."""
    if method == "Watch/Watch":
        return replay_watch(address, request, transport)
    if method == "KV/RangeStream":
        return merge_range_stream(address, request, transport)
    response = call(address, method, request, transport)
    if method == "Lease/LeaseTimeToLive" and "grantedTTL" in response:
        response["TTL"] = 0 <= int(response["grantedTTL"]) - int(response["TTL"]) < 5_000
    return response | {name: sorted(response[name], key=str) for name in ("keys", "leases") if name in response}


def abbreviate(value):
    return re.sub(r"(.{1,4}?)\1{20,}", lambda run: f"{run[1]}…({len(run[0])})", repr(value)[:200_000])[:3_000]


def has_changed_keys(response):
    """Whether the response to a deletion or a transaction shows a change."""
    return "deleted" in response or any(
        kind == "response_put" or has_changed_keys(result)
        for operation in response.get("responses", ())
        for kind, result in operation.items()
    )


class ServerPair:
    """A node and an etcd that get the same requests."""

    def __init__(self, ours, theirs):
        self.addresses = ours, theirs
        self.sent = 0

    def assert_same(self, method, request, transport="grpc"):
        """Assert that both respond alike, and return the node's response."""
        self.sent += 1
        ours = normalized_outcome(self.addresses[0], method, request, transport)
        if differences.is_rejected_only_by_port(method, request, ours):
            return ours
        theirs = normalized_outcome(self.addresses[1], method, differences.adapt_for_etcd(request), transport)
        self._compare(method, request, transport, ours, theirs)
        return ours

    def _compare(self, method, request, transport, ours, theirs):
        if ours != theirs and not differences.is_tolerated(method, request, ours, theirs):
            pytest.fail(
                f"seed {SEED}, request {self.sent}: {method} over {transport}\n"
                f"{abbreviate(request)}\nnode: {abbreviate(ours)}\netcd: {abbreviate(theirs)}",
                pytrace=False,
            )

    def assert_same_in_some_order(self, requests):
        """Send all requests to the node at once, and then to etcd one by one, in the order of the node's revisions.

        A failed request has no revision, and has changed nothing.
        """
        self.sent += len(requests)
        outcomes = []
        for (method, request), ours in zip(requests, call_all(self.addresses[0], requests), strict=True):
            if "code" in ours:
                assert ours["code"] in REQUEST_ERROR_CODES, ours
            else:
                is_read = not (method == "KV/Put" or has_changed_keys(ours))
                outcomes.append(((int(ours["header"]["revision"]), is_read), method, request, ours))
        outcomes.sort(key=lambda outcome: outcome[0])
        replay = [(method, differences.adapt_for_etcd(request)) for _, method, request, _ in outcomes]
        for (_, method, request, ours), theirs in zip(outcomes, call_all(self.addresses[1], replay, 1), strict=True):
            self._compare(method, request, "a burst", ours, theirs)

    def assert_burst_succeeds(self, requests):
        """Send all requests to each server at once. Their order must affect nothing but the revisions."""
        self.sent += len(requests)
        ours, theirs = (Counter(map(str, call_all(address, requests))) for address in self.addresses)
        assert not [response for response in ours if "'code'" in response]
        assert ours == theirs

    def assert_succeeds(self, method, request, transport="grpc"):
        """Compare the responses to a request that must succeed."""
        response = self.assert_same(method, request, transport)
        assert "code" not in response
        return response

    def run(self, requests, count):
        for _ in range(count):
            response = self.assert_same(*requests.next(), requests.choice(TRANSPORTS))
            requests.revision = int(response.get("header", {}).get("revision", requests.revision))

    def fill(self, prefix, count):
        for first in range(0, count, 128):
            keys = [bulk_key(item, prefix) for item in range(first, min(first + 128, count))]
            self.assert_succeeds(
                "KV/Txn", {"success": [{"request_put": {"key": key, "value": key[-2:]}} for key in keys]}
            )


@contextmanager
def new_pair(directory, flags=(), **settings):
    with real_etcd(directory, 1, flags) as etcd, running_node(directory, **settings) as (_, address):
        pair = ServerPair(address, etcd.addresses[0])
        yield pair
        print(f"compared {pair.sent} requests")


@pytest.fixture
def pair(tmp_path):
    with new_pair(tmp_path) as pair:
        yield pair


def test_random_requests_on_small_store_match_etcd(pair):
    pair.run(RandomRequests(SEED), REQUESTS)


def test_random_requests_on_large_store_match_etcd(pair):
    pair.fill(BULK_PREFIX, 1_100)
    pair.assert_succeeds("KV/Put", {"key": BULK_PREFIX, "value": bytes(1_100_000)})
    requests = RandomRequests(SEED + 1)
    requests.keeps_bulk_keys = True
    pair.run(requests, REQUESTS // 5)


@pytest.mark.parametrize(
    ("max_txn_ops", "max_request_bytes", "key_count", "request_count"),
    [
        (300, 2_200_000, 300, 30),
        pytest.param(128, 3 << 19, 12_000, 100, marks=pytest.mark.nightly),
        pytest.param(2_000, 10 << 20, 12_000, 50, marks=pytest.mark.nightly),
        pytest.param(4_900, 32 << 20, 1_000, 10, marks=pytest.mark.nightly),
    ],
)
def test_large_requests_and_bursts_match_etcd(tmp_path, max_txn_ops, max_request_bytes, key_count, request_count):
    """Conditions and operations together stay within `MAX_TXN_OPERATIONS`, which etcd does not have."""
    flags = [f"--max-txn-ops={max_txn_ops}", f"--max-request-bytes={max_request_bytes}"]
    settings = {"max_txn_ops": max_txn_ops, "max_request_bytes": max_request_bytes}
    settings |= {"history_max_events": 0, "history_max_bytes": 1 << 30, "page_max_records": min(key_count // 4, 5_000)}
    with new_pair(tmp_path, flags, **settings) as pair:
        pair.fill(BULK_PREFIX, key_count)
        requests = LargeRequests(SEED, key_count, max_txn_ops, max_request_bytes)
        for _ in range(max(1, len(SEEDS) // 5)):
            requests.revision = int(pair.assert_succeeds("KV/Range", {"key": b"a"})["header"]["revision"])
            pair.assert_same_in_some_order([requests.concurrent() for _ in range(3 * request_count)])
            pair.run(requests, request_count)
            pair.assert_succeeds("KV/Range", BULK_RANGE)
            pair.assert_succeeds("KV/Compact", {"revision": requests.revision})


def test_bursts_beyond_the_queues_of_the_node_match_etcd(tmp_path):
    """etcd itself rejects writes once it has 5,000 to apply."""
    small_queues = {"waiting_max_commands": 80, "waiting_max_bytes": 1 << 20}
    count, large_bytes, settings = (4_000, 1 << 20, {}) if is_long_run() else (100, 10_000, small_queues)
    with new_pair(tmp_path, **settings) as pair:
        keys = [bulk_key(number) for number in range(count)]
        pair.assert_burst_succeeds([("KV/Put", {"key": key, "value": b"small"}) for key in keys])
        pair.assert_burst_succeeds([("KV/Range", BULK_RANGE | {"count_only": True})] * 2 * count)
        pair.assert_burst_succeeds([("KV/Put", {"key": key, "value": bytes(large_bytes)}) for key in keys[:100]])
        delete = {"request_delete_range": {"key": b"absent", "range_end": b"absent0"}}
        pair.assert_burst_succeeds([("KV/Txn", {"success": [delete, {"request_put": {"key": key}}]}) for key in keys])
        leases = range(1, count + 1)
        pair.assert_burst_succeeds([("Lease/LeaseGrant", {"ID": lease, "TTL": 1_000}) for lease in leases])
        pair.assert_burst_succeeds([("Lease/LeaseRevoke", {"ID": lease}) for lease in leases])
        pair.assert_burst_succeeds([("KV/DeleteRange", {"key": key}) for key in keys])


def test_random_kubernetes_writes_match_etcd(pair):
    requests = RandomRequests(SEED + 2)
    for lease in LEASES[::2]:
        pair.assert_succeeds("Lease/LeaseGrant", {"ID": lease, "TTL": 10_000})
    for _ in range(REQUESTS // 3):
        key = requests.key()
        found = pair.assert_same("KV/Range", {"key": key})
        mod_revision = int(found["kvs"][0]["mod_revision"]) if "kvs" in found else 0
        requests.revision = int(found.get("header", {}).get("revision", requests.revision))
        pair.assert_same("KV/Txn", requests.kubernetes_txn(key, mod_revision), requests.choice(TRANSPORTS))
    pair.assert_succeeds("Watch/Watch", {"key": b"\0", "range_end": b"\0", "start_revision": 1, "prev_kv": True})
    for lease in LEASES[::2]:
        pair.assert_succeeds("Lease/LeaseTimeToLive", {"ID": lease, "keys": True})

    def put(key, mod_revision, **fields):
        return pair.assert_same("KV/Txn", guarded_write(key, mod_revision, {"request_put": {"key": key, **fields}}))

    assert "responses" in put(b"/danube-raft/users/absent", 1)
    assert put(b"large", 0, value=bytes(1_100_000))["succeeded"]
    assert "responses" in put(b"large", 0)
    assert "too large" in put(LONGEST_KEY, 0, value=bytes(DEFAULT_MAX_REQUEST_BYTES - 2 * len(LONGEST_KEY)))["message"]
    for address in pair.addresses:
        call(address, "Maintenance/Alarm", {"action": 1, "memberID": 1, "alarm": 1})
    assert "space exceeded" in put(b"new", 0)["message"]
    # "Transactions in a full store": etcd rejects this one too.
    failing = guarded_write(b"new", 1, {"request_put": {"key": b"new"}})
    assert "responses" in call(pair.addresses[0], "KV/Txn", failing)


@pytest.mark.parametrize("transport", ["gzip", "json"])
def test_responses_to_boundary_value_requests_match_etcd(pair, transport):
    def assert_succeeds(method, **request):
        return pair.assert_succeeds(method, request, transport)

    large = {"key": b"large", "value": bytes(1_100_000), "prev_kv": True}
    assert_succeeds("KV/Put", **large)
    for revision in (0, 0, 1, 1, 2, 2, 1):
        pair.assert_same("KV/Compact", {"revision": revision}, transport)
    assert "compacted" in pair.assert_same("KV/Range", {"key": b"large", "revision": 1}, transport)["message"]
    for revision in (1, 2):
        condition = {"key": b"large", "target": 2, "mod_revision": revision}
        read = {"request_range": {"key": b"large"}}
        assert_succeeds("KV/Txn", compare=[condition], success=[{"request_put": large}], failure=[read])
    assert "too large" in pair.assert_same("KV/Put", {"key": b"a", "value": bytes(1_580_000)}, "gzip")["message"]
    pair.fill(BULK_PREFIX, 1_001)
    longest = {"request_put": {"key": LONGEST_KEY}}
    assert_succeeds("KV/Txn", success=[longest, {"request_range": BULK_RANGE | {"revision": 8}}])
    assert_succeeds("KV/Txn", compare=[{"key": LONGEST_KEY, "result": 1, "version": -1}], success=[longest])
    for width, depth in ((33, 1), (1, 30)):
        operations = [{"request_range": {"key": LONGEST_KEY}}] * 3
        for _ in range(depth):
            operations = [{"request_txn": {"success": operations}}] * width
        assert_succeeds("KV/Txn", success=[*operations, {"request_put": {"key": b"a"}}])
    assert len(assert_succeeds("KV/RangeStream", **BULK_RANGE, limit=2**63 - 1)["kvs"]) == 1_001
    assert len(assert_succeeds("KV/DeleteRange", **BULK_RANGE, prev_kv=True)["prev_kvs"]) == 1_001
    assert len(assert_succeeds("Watch/Watch", **BULK_RANGE, start_revision=3, prev_kv=True)["events"]) == 2_002
    for ttl in (*EXTREMES, 0, 1):
        pair.assert_same("Lease/LeaseGrant", {"ID": 7, "TTL": ttl}, transport)
        for address in pair.addresses:
            call(address, "Lease/LeaseRevoke", {"ID": 7})


def test_locks_and_elections_match_etcd(pair):
    choose = RandomRequests(SEED).choice
    for lease in LEASES:

        def assert_same(method, **request):
            return pair.assert_same(method, request, choose(TRANSPORTS))

        name = choose((b"job", b"\xff\0", b"", b"a/b"))
        key = b"%b/%x" % (name, lease)
        assert_same("Lock/Lock", name=name, lease=lease)
        assert_same("Election/Campaign", name=name, lease=lease)
        assert_same("Election/Leader", name=name)
        assert_same("Lease/LeaseGrant", ID=lease, TTL=10_000)
        assert "key" in assert_same("Lock/Lock", name=name, lease=lease)
        for lock_key in (key, key, b"", LONGEST_KEY + b"b"):
            assert_same("Lock/Unlock", key=lock_key)
        leader = assert_same("Election/Campaign", name=name, lease=lease, value=b"first")["leader"]
        assert_same("Election/Observe", name=name)
        for revision in (choose(EXTREMES), leader["rev"], leader["rev"]):
            assert_same("Election/Proclaim", leader=leader | {"rev": revision}, value=b"second")
            assert_same("Election/Leader", name=name)
            assert_same("Election/Resign", leader=leader | {"rev": revision})
        assert_same("Election/Proclaim")
        assert_same("Election/Resign")


def test_etcdctl_acquires_lock_behind_1000_waiters(pair):
    pair.fill(b"job", 1_001)
    waiters = {"key": b"job/", "range_end": b"job0", "count_only": True}
    for address in pair.addresses:
        command = [installed_program("bin/etcdctl"), f"--endpoints={address}", "lock", "job", "echo", "locked"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as locker:
            try:
                until(lambda item=address: call(item, "KV/Range", waiters)["count"] == "1002", "the lock's key")
                assert locker.poll() is None
                call(address, "KV/DeleteRange", {"key": b"job/0000", "range_end": b"job/1001"})
                assert locker.communicate(timeout=START_S)[0] == b"locked\n"
            finally:
                locker.kill()


def test_new_cluster_does_not_reuse_lease_ids_of_previous_cluster(tmp_path):
    with running_node(tmp_path / "old") as (_, address):
        old_lease = call(address, "Lease/LeaseGrant", {"TTL": 100})["ID"]
    with running_node(tmp_path / "new") as (_, address):
        new_lease = call(address, "Lease/LeaseGrant", {"TTL": 100})["ID"]
        assert new_lease != old_lease
        assert 0 < int(new_lease) < 2**53
        assert "TTL" not in call(address, "Lease/LeaseKeepAlive", {"ID": old_lease})


def test_each_tolerated_difference_from_etcd_is_documented():
    page = (Path(__file__).parents[3] / "docs/from-etcd/differences.md").read_text()
    section = page.partition("\n## Differences in behavior\n")[2].partition("\n## ")[0]
    assert set(re.findall(r"^- \*\*(.+?)\.\*\*", section, re.MULTILINE)) >= differences.NAMES

"""`etcdctl snapshot save` against the port, and a store that moves from a real etcd to a node and back."""

import hashlib
import subprocess
from base64 import b64decode, b64encode
from contextlib import ExitStack, contextmanager

import pytest
from ports import free_ports
from real_cluster import Guard
from real_node import START_S, RealNode, until

from danube_raft.node.etcd.snapshot import CALLS_MAX
from danube_raft.offline.saved_snapshot import load_any
from tests.etcd.calls import call, start
from tests.etcd.gateway import ask

pytestmark = pytest.mark.process
EVERYTHING = {"key": b"\0", "range_end": b"\0"}
LEASES = (-5, 7, 8)


def run(*command):
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=60, check=False)


def await_port(address):
    """Wait until a linearizable read succeeds, or fails only because it has no token."""

    def is_serving():
        response = ask(address, "kv/range", key="YQ==")
        return "header" in response or response.get("code") == 3

    until(is_serving, "the port", START_S)


@contextmanager
def node_at(directory, snapshot=None):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node = RealNode(directory / "node", etcd_listen=address)
    if snapshot is not None:
        addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
        node.run("node", "recover", "--data-dir", node.data_dir, *addresses, "--from", snapshot, check=True)
    with node:
        await_port(address)
        yield node, address


@contextmanager
def etcd_at(program, directory, snapshot=None, options=()):
    address, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    member = f"--data-dir={directory}", f"--initial-cluster=default=http://{peer}", f"--initial-advertise-peer-urls=http://{peer}"  # fmt: skip
    if snapshot is not None:
        for command in (("status", snapshot), ("restore", snapshot, *member)):
            done = run(program("bin/etcdutl"), "snapshot", *command)
            assert done.returncode == 0, done.stderr
    urls = f"--listen-peer-urls=http://{peer}", f"--listen-client-urls=http://{address}", f"--advertise-client-urls=http://{address}"  # fmt: skip
    guard = Guard()
    with directory.with_suffix(".log").open("wb") as log:
        command = [program("bin/server"), *member, *urls, *options, "--unsafe-no-fsync", "--bcrypt-cost=4"]
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        guard.watch(process.pid)
        await_port(address)
        yield address
    finally:
        process.kill()
        process.wait()
        guard.close()


def succeed(address, method, request, metadata=None):
    response = call(address, method, request, metadata=metadata)
    assert "code" not in response, (method, response)
    return response


def login(address, name):
    return {"token": succeed(address, "Auth/Authenticate", {"name": name, "password": f"{name}pw"})["token"]}


def fill(address):
    for lease in LEASES:
        succeed(address, "Lease/LeaseGrant", {"ID": lease, "TTL": 900})
    for value in (b"1", b"2", b"3", b"x" * 10_000):
        succeed(address, "KV/Put", {"key": b"/app/a", "value": value})
    succeed(address, "KV/Compact", {"revision": 3})
    for batch in range(6):
        puts = [{"request_put": {"key": b"/many/%d/%d" % (batch, n), "value": bytes(n * 30)}} for n in range(100)]
        succeed(address, "KV/Txn", {"success": puts})
    succeed(address, "KV/DeleteRange", {"key": b"/many/2", "range_end": b"/many/3"})
    succeed(address, "KV/Put", {"key": b"\xff\0", "value": b"\0\xff", "lease": -5})
    # A holder and two waiters, as etcd's mutex queues them.
    for lease in (8, -5, 7):
        succeed(address, "KV/Put", {"key": b"lock/%x" % lease, "lease": lease})
    succeed(address, "Auth/RoleAdd", {"name": "app"})
    for perm in ({"permType": 2, "key": b"/app/", "range_end": b"/app0"}, {"key": b"\xff\0"}):
        succeed(address, "Auth/RoleGrantPermission", {"name": "app", "perm": perm})
    succeed(address, "Auth/UserAdd", {"name": "cert", "options": {"no_password": True}})
    for name, role in (("root", "root"), ("alice", "app")):
        succeed(address, "Auth/UserAdd", {"name": name, "password": f"{name}pw"})
        succeed(address, "Auth/UserGrantRole", {"user": name, "role": role})
    succeed(address, "Auth/AuthEnable", {})


def content(address):
    """Everything that clients can observe."""
    root, alice = login(address, "root"), login(address, "alice")
    requests = [
        *[("KV/Range", {**EVERYTHING, "revision": revision}) for revision in (0, 2, 3, 11)],
        *[("Auth/UserGet", {"name": name}) for name in ("root", "alice", "cert")],
        *[(f"Auth/{name}", {}) for name in ("UserList", "RoleList", "AuthStatus")],
        ("Auth/RoleGet", {"role": "app"}),
        ("Auth/Authenticate", {"name": "alice", "password": "wrong"}),
    ]
    found = [call(address, method, request, metadata=root) for method, request in requests]
    found += [call(address, "KV/Range", {"key": key}, metadata=alice) for key in (b"/app/a", b"/many/0/1")]
    for lease in LEASES:
        response = succeed(address, "Lease/LeaseTimeToLive", {"ID": lease, "keys": True}, root)
        found.append((response["grantedTTL"], sorted(response["keys"])))
    events, last = [], found[0]["header"]["revision"]
    with start(address, "Watch/Watch", {"create_request": {**EVERYTHING, "start_revision": 3, "prev_kv": True}}, metadata=root) as watch:  # fmt: skip
        while not events or events[-1]["kv"]["mod_revision"] != last:
            events += watch.receive().get("events", [])
    return [*found, events]


def test_a_store_moves_from_etcd_and_back(program, tmp_path):
    def save(address, name, user="root"):
        options = f"--endpoints={address}", f"--user={user}:{user}pw", "--dial-timeout=30s"
        return run(program("bin/etcdctl"), *options, "snapshot", "save", tmp_path / name)

    with etcd_at(program, tmp_path / "first") as address:
        fill(address)
        original = content(address)
        assert save(address, "1.db").returncode == 0
    with node_at(tmp_path, tmp_path / "1.db") as (_, address):
        assert content(address) == original
        assert "permission denied" in save(address, "2.db", "alice").stderr
        assert save(address, "2.db").returncode == 0
        check_lock_and_writes(address)
    with etcd_at(program, tmp_path / "second", tmp_path / "2.db") as address:
        assert content(address) == original
        check_lock_and_writes(address)
        # Compaction makes bbolt rebalance and free the pages that the node wrote.
        root = login(address, "root")
        revision = succeed(address, "KV/DeleteRange", {"key": b"/many/", "range_end": b"/many0"}, root)["header"]["revision"]  # fmt: skip
        succeed(address, "KV/Compact", {"revision": revision, "physical": True}, root)
        assert save(address, "3.db").returncode == 0
    assert run(program("bin/etcdutl"), "snapshot", "status", tmp_path / "3.db").returncode == 0
    again = load_any(tmp_path / "3.db")
    assert (again.is_from_etcd, again.machine.revision) == (True, int(revision))
    # Only the supplement has this, so etcd has kept that bucket.
    assert again.machine.leases.next_id > 1


def check_lock_and_writes(address):
    """The first waiter gets the lock when the holder's lease is revoked, at the next revision."""
    root = login(address, "root")
    assert succeed(address, "Lease/LeaseRevoke", {"ID": 8}, root)["header"]["revision"] == "17"
    held = succeed(address, "Lock/Lock", {"name": b"lock", "lease": -5}, root)
    assert held["key"] == b64encode(b"lock/-5").decode()


def download(opened):
    """The file, from a call whose responses have not been read yet."""
    parts = []
    while not parts or "remaining_bytes" in parts[-1]:
        parts.append(opened.receive())
    database = b"".join(b64decode(part["blob"]) for part in parts)
    digest = b64decode(opened.receive()["blob"])
    assert hashlib.sha256(database).digest() == digest
    return database + digest


@pytest.mark.parametrize("transport", ["grpc", "json"])
def test_a_snapshot_has_every_acknowledged_write(address, tmp_path, transport):
    succeed(address, "KV/Put", {"key": b"/last", "value": transport.encode()})
    with start(address, "Maintenance/Snapshot", {}, transport) as opened:
        (tmp_path / "db").write_bytes(download(opened))
    assert load_any(tmp_path / "db").machine.history.records["/last"][1] == transport.encode()


def has_ended(opened):
    return not opened.is_readable(0) and b"grpc-status" in opened._headers


def test_conversions_take_turns_and_end_with_their_calls(tmp_path):
    with node_at(tmp_path) as (node, address), ExitStack() as calls:
        # More than the flow-control window of the client, so that an unread call stays open.
        for number in range(24):
            succeed(address, "KV/Put", {"key": b"/%d" % number, "value": bytes(1 << 20)})
        children = node.child("etcd").children
        first = calls.enter_context(start(address, "Maintenance/Snapshot", {}))
        assert "blob" in first.receive()
        (converting,) = children()
        waiting = [calls.enter_context(start(address, "Maintenance/Snapshot", {})) for _ in range(CALLS_MAX)]
        succeed(address, "KV/Put", {"key": b"/served", "value": b"1"})
        (rejected,) = until(lambda: list(filter(has_ended, waiting)), "one call too many to be rejected", START_S)
        assert rejected.receive()["message"] == "etcdserver: too many requests"
        assert children() == [converting]
        for each in (*waiting, first):
            each.close()
        until(lambda: not children(), "the conversion to be killed")

        killed = calls.enter_context(start(address, "Maintenance/Snapshot", {}))
        assert "blob" in killed.receive()
        children()[0].kill()
        while "blob" in (response := killed.receive()):
            pass
        assert (response["code"], node.count_in_log("cannot convert snapshot")) == (14, 1)
        assert "blob" in call(address, "Maintenance/Snapshot", {})

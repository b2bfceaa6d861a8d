"""`etcdctl snapshot save` against the port, and a store that moves from a real etcd to a node and back."""

from base64 import b64encode
from contextlib import ExitStack

import pytest

from danube_raft.etcd.api.snapshot import MAX_SNAPSHOT_CALLS
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from tests.etcd.api.calls import ALL_KEYS, call, call_ok, download, login, start_call
from tests.etcd.api.single_servers import running_etcd, running_node
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.real_node import START_S, run_command, until

pytestmark = pytest.mark.process
LEASES = (-5, 7, 8)


def populate_store(address):
    for lease in LEASES:
        call_ok(address, "Lease/LeaseGrant", {"ID": lease, "TTL": 900})
    for value in (b"1", b"2", b"3", b"x" * 10_000):
        call_ok(address, "KV/Put", {"key": b"/app/a", "value": value})
    call_ok(address, "KV/Compact", {"revision": 3})
    for batch in range(6):
        puts = [{"request_put": {"key": b"/many/%d/%d" % (batch, n), "value": bytes(n * 30)}} for n in range(100)]
        call_ok(address, "KV/Txn", {"success": puts})
    call_ok(address, "KV/DeleteRange", {"key": b"/many/2", "range_end": b"/many/3"})
    call_ok(address, "KV/Put", {"key": b"\xff\0", "value": b"\0\xff", "lease": -5})
    # A holder and two waiters, as etcd's mutex queues them.
    for lease in (8, -5, 7):
        call_ok(address, "KV/Put", {"key": b"lock/%x" % lease, "lease": lease})
    call_ok(address, "Auth/RoleAdd", {"name": "app"})
    for perm in ({"permType": 2, "key": b"/app/", "range_end": b"/app0"}, {"key": b"\xff\0"}):
        call_ok(address, "Auth/RoleGrantPermission", {"name": "app", "perm": perm})
    call_ok(address, "Auth/UserAdd", {"name": "cert", "options": {"no_password": True}})
    for name, role in (("root", "root"), ("alice", "app")):
        call_ok(address, "Auth/UserAdd", {"name": name, "password": f"{name}pw"})
        call_ok(address, "Auth/UserGrantRole", {"user": name, "role": role})
    call_ok(address, "Auth/AuthEnable", {})


def observable_state(address):
    """Everything that clients can observe."""
    root, alice = login(address, "root"), login(address, "alice")
    requests = [
        *[("KV/Range", {**ALL_KEYS, "revision": revision}) for revision in (0, 2, 3, 11)],
        *[("Auth/UserGet", {"name": name}) for name in ("root", "alice", "cert")],
        *[(f"Auth/{name}", {}) for name in ("UserList", "RoleList", "AuthStatus")],
        ("Auth/RoleGet", {"role": "app"}),
        ("Auth/Authenticate", {"name": "alice", "password": "wrong"}),
    ]
    responses = [call(address, method, request, metadata=root) for method, request in requests]
    responses += [call(address, "KV/Range", {"key": key}, metadata=alice) for key in (b"/app/a", b"/many/0/1")]
    for lease in LEASES:
        response = call_ok(address, "Lease/LeaseTimeToLive", {"ID": lease, "keys": True}, root)
        responses.append((response["grantedTTL"], sorted(response["keys"])))
    events, last_revision = [], responses[0]["header"]["revision"]
    create = {**ALL_KEYS, "start_revision": 3, "prev_kv": True}
    with start_call(address, "Watch/Watch", {"create_request": create}, metadata=root) as watch:
        while not events or events[-1]["kv"]["mod_revision"] != last_revision:
            events += watch.receive().get("events", [])
    return [*responses, events]


def test_store_survives_migration_from_etcd_and_back(tmp_path):
    def save(address, name, user="root"):
        options = f"--endpoints={address}", f"--user={user}:{user}pw", "--dial-timeout=30s"
        return run_command(installed_program("bin/etcdctl"), *options, "snapshot", "save", tmp_path / name)

    with running_etcd(tmp_path / "first") as address:
        populate_store(address)
        original = observable_state(address)
        assert save(address, "1.db").returncode == 0
    with running_node(tmp_path, tmp_path / "1.db", ["--bump-revision=0"]) as (_, address):
        assert observable_state(address) == original
        assert "permission denied" in save(address, "2.db", "alice").stderr
        assert save(address, "2.db").returncode == 0
        check_lock_and_writes(address)
    with running_etcd(tmp_path / "second", tmp_path / "2.db") as address:
        assert observable_state(address) == original
        check_lock_and_writes(address)
        # Compaction makes bbolt rebalance and free the pages that the node wrote.
        root = login(address, "root")
        deleted = call_ok(address, "KV/DeleteRange", {"key": b"/many/", "range_end": b"/many0"}, root)
        revision = deleted["header"]["revision"]
        call_ok(address, "KV/Compact", {"revision": revision, "physical": True}, root)
        assert save(address, "3.db").returncode == 0
    assert run_command(installed_program("bin/etcdutl"), "snapshot", "status", tmp_path / "3.db").returncode == 0
    reloaded = load_native_or_etcd_snapshot(tmp_path / "3.db")
    assert (reloaded.is_from_etcd, reloaded.machine.revision) == (True, int(revision))
    # Only the supplement stores this value, so etcd has preserved that bucket.
    assert reloaded.machine.leases.next_id > 1


def check_lock_and_writes(address):
    """The first waiter gets the lock when the holder's lease is revoked, at the next revision."""
    root = login(address, "root")
    assert call_ok(address, "Lease/LeaseRevoke", {"ID": 8}, root)["header"]["revision"] == "17"
    lock_response = call_ok(address, "Lock/Lock", {"name": b"lock", "lease": -5}, root)
    assert lock_response["key"] == b64encode(b"lock/-5").decode()


@pytest.mark.parametrize("transport", ["grpc", "json"])
def test_snapshot_contains_every_acknowledged_write(address, tmp_path, transport):
    call_ok(address, "KV/Put", {"key": b"/last", "value": transport.encode()})
    with start_call(address, "Maintenance/Snapshot", {}, transport) as open_call:
        (tmp_path / "db").write_bytes(download(open_call))
    assert load_native_or_etcd_snapshot(tmp_path / "db").machine.history.records["/last"][1] == transport.encode()


def test_corrupt_small_snapshot_fails_only_the_call(tmp_path):
    with running_node(tmp_path) as (node, address):
        call_ok(address, "KV/Put", {"key": b"/a", "value": b"intact"})

        def corrupt_and_request():
            for file in tmp_path.rglob("*.snap"):
                file.write_bytes(file.read_bytes().replace(b"intact", b"broken"))
            return call(address, "Maintenance/Snapshot", {}).get("code")

        assert until(corrupt_and_request, "a call that reads the corrupt file") == 14
        assert node.count_in_log("cannot convert snapshot") == 1
        call_ok(address, "KV/Put", {"key": b"/a", "value": b"new"})
        assert "blob" in call(address, "Maintenance/Snapshot", {})


def has_ended(open_call):
    return not open_call.is_readable(0) and b"grpc-status" in open_call._headers


def test_unread_snapshot_delays_no_other_with_spare_memory(tmp_path):
    with running_node(tmp_path) as (node, address):
        for number in range(24):
            call_ok(address, "KV/Put", {"key": b"/%d" % number, "value": bytes(1 << 20)})
        with start_call(address, "Maintenance/Snapshot", {}) as unread_call:
            assert "blob" in unread_call.receive()
            (converter,) = node.child("etcd").children()
            assert "blob" in call(address, "Maintenance/Snapshot", {})
            assert converter.is_running()


def test_snapshot_conversions_run_serially_and_stop_with_their_rpc(tmp_path):
    """The node has no spare memory for a second conversion."""
    with running_node(tmp_path, memory_limit_bytes=450 << 20) as (node, address), ExitStack() as calls:
        # More than the flow-control window of the client, so that an unread call stays open.
        for number in range(24):
            call_ok(address, "KV/Put", {"key": b"/%d" % number, "value": bytes(1 << 20)})
        children = node.child("etcd").children
        first_call = calls.enter_context(start_call(address, "Maintenance/Snapshot", {}))
        assert "blob" in first_call.receive()
        (converter,) = children()
        queued_calls = [
            calls.enter_context(start_call(address, "Maintenance/Snapshot", {})) for _ in range(MAX_SNAPSHOT_CALLS)
        ]
        call_ok(address, "KV/Put", {"key": b"/served", "value": b"1"})
        (rejected_call,) = until(
            lambda: list(filter(has_ended, queued_calls)), "one call too many to be rejected", START_S
        )
        assert rejected_call.receive()["message"] == "etcdserver: too many requests"
        assert children() == [converter]
        for open_call in (*queued_calls, first_call):
            open_call.close()
        until(lambda: not children(), "the conversion to be killed")

        killed_call = calls.enter_context(start_call(address, "Maintenance/Snapshot", {}))
        assert "blob" in killed_call.receive()
        children()[0].kill()
        while "blob" in (response := killed_call.receive()):
            pass
        assert (response["code"], node.count_in_log("cannot convert snapshot")) == (14, 1)
        assert "blob" in call(address, "Maintenance/Snapshot", {})

"""`lock_list` returns the holder of each readable lock; `lease_list` returns only IDs that clients can page from."""

from dataclasses import replace

from danube_raft.config import Config
from danube_raft.errors import NoLeader, PermissionDenied
from danube_raft.kv import locks
from danube_raft.node.handler import pack_caller
from danube_raft.node.kv_server.data import locks as service
from danube_raft.wire.limits import MAX_INTEGER, MAX_LEASE_ID
from tests.support.stepped.authenticated_kv import AuthenticatedKv
from tests.support.stepped.stepped_kv import SteppedKv
from tests.support.stepped.stepped_node import SteppedNode


def node_with_leases(count, config=None):
    node = SteppedNode(config)
    for _ in range(count):
        node.call("lease_grant", 60_000)
    return node


def list_locks(node, prefix=""):
    """Return each lock's name, holder key and number of waiters, and whether the list is complete."""
    _, _, rows, is_complete = node.call("lock_list", prefix)
    return [(name, holder[0], waiter_count) for name, holder, _, waiter_count in rows], is_complete


def test_lock_list_returns_holders_and_waiter_counts():
    node = node_with_leases(11)
    for lease in (3, 1, 2):
        node.call("lock", "/locks/a", lease)
    node.call("put", "/etcd/b", b"", False, 11)
    node.call("put", "/brokers/x", b"", False, 1)
    node.call("put_with_ttl", "/private/12", b"", 60_000)
    lock_a = ("/locks/a", "/locks/a/3", 2)
    assert list_locks(node) == ([("/etcd", "/etcd/b", 0), lock_a], True)
    for number in range(20):
        node.call("put", f"/more/keys/than/leases{number}", b"")
    assert list_locks(node) == ([("/etcd", "/etcd/b", 0), lock_a], True)
    assert list_locks(node, "/locks/") == list_locks(node, "/locks/a") == ([lock_a], True)
    assert 59_000 < node.call("lock_list", "/locks/")[2][0][2] <= 60_000
    # The key holds the lock, with or without its lease.
    node.call("put", "/locks/a/3", b"")
    assert list_locks(node, "/locks/") == ([lock_a], True)


def test_lock_list_is_truncated_at_page_size():
    node = node_with_leases(1, replace(Config(), page_max_bytes=4_096))
    for name in "abc":
        node.call("lock", f"/{name}", 1, 0, bytes(3_000))
    assert list_locks(node) == ([("/a", "/a/1", 0), ("/b", "/b/1", 0)], False)
    assert list_locks(node, "/c") == ([("/c", "/c/1", 0)], True)


def test_lock_list_cut_off_by_scan_limit_reports_correct_holder(monkeypatch):
    for module in (locks, service):
        monkeypatch.setattr(module, "MAX_LOCK_LIST_WORK_UNITS", 5)
    node = node_with_leases(10)
    for lease in (10, 1):
        node.call("lock", "/a", lease)
    node.call("lock", "/b", 9)
    for number in range(20):
        node.call("put", f"/k{number}", b"")
    assert list_locks(node) == ([("/a", "/a/10", 1)], False)
    assert list_locks(node, "/b") == ([("/b", "/b/9", 0)], True)


def test_lock_list_shows_only_readable_locks(tmp_path):
    node = AuthenticatedKv(tmp_path)
    key = node.add_user("viewer", read=("/mine", "/theirs/2*"))
    for lease in (1, 2):
        node.write("lease_grant", 60_000)
        for name in ("/mine", "/theirs"):
            node.write("lock", name, lease, 0, b"secret", 0)
    for number, prefix in enumerate(("", "/mine/", "/theirs/2"), 1):
        node.send_and_run("lock_list", number, prefix, key=key)
    assert node.replies(1)[0][0] == PermissionDenied.code
    assert [row[0] for row in node.replies(2)[0][2]] == ["/mine"]
    assert node.replies(3)[0][2:] == ((), True)


def test_lock_list_is_rejected_before_catch_up(tmp_path):
    node = SteppedKv(tmp_path)
    node.send_and_run("lock_list", 1)
    assert node.replies(1)[0][0] == NoLeader.code


def test_lease_list_page_ends_before_the_next_range_of_ids():
    """A 0.1.0 client cannot request a page beyond that ID. Backups use lease 2^53, and etcd clients higher IDs."""
    node = node_with_leases(1)
    for lease in (MAX_INTEGER, 2**63 - 1, MAX_LEASE_ID):
        assert node.call("lease_grant", 60_000, lease)[0] == 0
    pages = [[row[0] for row in node.call("lease_list", first)[2]] for first in (0, 2, MAX_INTEGER, 2**63)]
    assert pages == [[1], [], [MAX_INTEGER, 2**63 - 1], [MAX_LEASE_ID]]
    etcd = b"etcd", pack_caller(b"", b"host"), b""
    number = node.send("lease_list", envelope=etcd)
    node.settle()
    assert len(node.pop_replies(number, etcd)[0][7]) == 4

"""Granted leases, and locks as queues of their keys."""

import pytest

from danube_raft import errors
from danube_raft.kv import limits, lock_index, machine, transaction
from danube_raft.kv.leases import Leases
from danube_raft.kv.lock_index import LockIndex
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES, MAX_LEASE_ID
from tests.support.kv.kv_driver import Driver, request


@pytest.fixture
def store():
    """A store with leases 1, 2 and 3, each with a TTL of ten seconds."""
    driver = Driver()
    for _ in range(3):
        driver.execute("lease_grant", 10_000)
    return driver


def test_lease_keys_expire_in_one_revision(store):
    for name in ("/a", "/b", "/c"):
        store.execute("put", name, b"", False, 1)
    store.execute("put", "/b", b"", False, 0)  # the lease 0 takes the key out of its lease
    store.watch("w", "/")
    revision = store.machine.revision
    store.tick(9_999)
    assert store.expire() == 0
    store.tick(1)
    assert store.expire() == 3
    assert [event[1][0] for event in store.events()["w"]] == ["/a", "/c"]
    assert store.machine.revision == revision + 1
    store.check_equal()


def test_keep_alive_extends_lease(store):
    store.tick(6_000)
    assert store.execute("lease_keep_alive", (1, 77, 3)) == ((10_000, 0, 10_000),)
    assert store.execute("lease_time_to_live", 2) == (10_000, 4_000, 0)
    store.tick(4_000)
    assert store.expire() == 1
    assert [row[0] for row in store.execute("lease_list")[0]] == [1, 3]
    with pytest.raises(errors.LeaseNotFound):
        store.execute("lease_time_to_live", 2)


def test_keys_attach_only_to_granted_leases(store):
    store.execute("put_with_ttl", "/ttl", b"", 1_000)
    for lease in (4, 5):
        with pytest.raises(errors.LeaseNotFound):
            store.execute("put", "/a", b"", False, lease)
        with pytest.raises(errors.LeaseNotFound):
            store.execute("lock", "/l", lease)
    assert store.value("/a") is None


def test_leases_are_listed_in_pages(store, monkeypatch):
    monkeypatch.setattr(limits, "LEASE_PAGE_SIZE", 2)
    assert [row[0] for row in store.execute("lease_list")[0]] == [1, 2]
    assert [row[0] for row in store.execute("lease_list", 3)[0]] == [3]
    assert store.execute("lease_list", 4) == ((),)


def test_leases_count_towards_state_size(store, monkeypatch):
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", store.machine.quota_used_bytes + 1)
    store.execute("lease_grant", 1_000)
    with pytest.raises(errors.NoSpace):
        store.execute("lease_grant", 1_000)


def lock(store, name, lease, value=b""):
    """Request a lock. Returns the fencing token and the number of entries ahead in the queue."""
    (token,) = store.execute("lock", name, lease, 0, value)
    return token, LockIndex().read_native_queue(store.machine.history, name).find_position(f"{name}/{lease}")


def test_lock_is_granted_in_request_order(store):
    token, queue_position = lock(store, "/locks/a", 2)
    assert queue_position == 0
    assert lock(store, "/locks/a", 1) == (token + 1, 1)
    assert lock(store, "/locks/a", 3, b"x") == (token + 2, 2)
    assert lock(store, "/locks/a", 2) == (token, 0)
    assert store.machine.revision == token + 2  # a repeated request changes nothing
    store.execute("delete", "/locks/a/2")
    assert lock(store, "/locks/a", 1) == (token + 1, 0)
    # A returning waiter joins the back of the queue.
    assert lock(store, "/locks/a", 2) == (token + 4, 2)
    assert store.execute("txn", (("create_revision", "/locks/a/2", token),), ()) == (False, ())
    store.check_equal()


def test_lock_request_with_new_value_keeps_queue_position(store):
    token, _ = lock(store, "/leader", 1, b"old")
    assert lock(store, "/leader", 1, b"new") == (token, 0)
    assert store.value("/leader/1") == b"new"


def test_other_keys_under_lock_name_are_not_waiters(store):
    store.execute("put", "/a/x", b"")
    store.execute("put", "/a/x/2", b"", False, 2)
    assert lock(store, "/a", 3)[1] == 0


def test_lock_waits_for_etcd_holder_whose_key_has_another_lease(store):
    """Go's `ResumeElection` attaches the leader's key to the lease of a new session."""
    store.execute("lease_grant", 10_000, 0x1000000000000A)
    for lease in (0x1000000000000A, 2, 0):
        store.execute("put", "/a/1000000000000a", b"", False, lease)
        assert lock(store, "/a", 1)[1] == 1


@pytest.mark.parametrize("level", [4, 5])
def test_lock_cannot_take_over_key_of_etcd_waiter_from_level_5(level):
    """Lease 10 in decimal and lease 16 in hexadecimal are the same key. Level 4 must apply as release 0.4.0 does."""
    store = Driver(level)
    for lease in (10, 16):
        store.execute("lease_grant", 10_000, lease)
    store.execute("put", "/a/10", b"", False, 16)
    if level == 5:
        with pytest.raises(errors.LeaseNotFound, match="retry with a new lease"):
            lock(store, "/a", 10)
    else:
        lock(store, "/a", 10)
    assert store.machine.history.records["/a/10"][5] == (16 if level == 5 else 10)
    store.check_equal()


def test_put_to_holder_key_does_not_release_lock(store):
    """If the lock passed on when the key lost its lease, the first holder could regain it with its old token."""
    token, _ = lock(store, "/a", 1)
    store.execute("put", "/a/1", b"detached", False, 0)
    assert lock(store, "/a", 2)[1] == 1
    assert lock(store, "/a", 1) == (token, 0)
    assert store.machine.history.records["/a/1"][5] == 1


@pytest.mark.parametrize("name", ["/danube-raft/users", "/danube-raft/counters"])
def test_lock_cannot_create_reserved_key(store, name):
    """The key of a queue entry is under the lock's name."""
    with pytest.raises(errors.InvalidArgument, match="the key is reserved"):
        store.execute("lock", name, 1, 0, b'{"admin": true}')


def test_full_lock_queue_rejects_new_waiters(store, monkeypatch):
    """Clients that are already in the queue stay in it."""
    monkeypatch.setattr(limits, "MAX_KEYS_PER_LOCK", 2)
    lock(store, "/a", 1)
    lock(store, "/a", 2)
    with pytest.raises(errors.InvalidArgument, match="choose a name"):
        lock(store, "/a", 3)
    assert lock(store, "/a", 2)[1] == 1
    store.execute("put", "/a/1000000000000a", b"")
    assert lock(store, "/a", 2)[1] == 1, "an etcd client has joined beyond the limit"
    monkeypatch.setattr(lock_index, "MAX_KEYS_PER_QUEUE", 2)
    with pytest.raises(errors.InvalidArgument, match="choose a name"):
        LockIndex().read_native_queue(store.machine.history, "/a")


def test_late_lock_request_does_not_restore_deleted_waiter(store):
    """The lease may stay alive for other keys, and its client would then hold the lock unknowingly."""
    start_revision = store.machine.revision
    token, _ = lock(store, "/a", 1)
    store.execute("delete", "/a/1")
    for seen_revision in (start_revision, token):
        with pytest.raises(errors.Timeout, match="retry the request"):
            store.execute("lock", "/a", 1, 0, b"", seen_revision)
    assert store.value("/a/1") is None
    assert store.execute("lock", "/a", 2, 0, b"", start_revision) == (token + 2,)
    assert store.execute("lock", "/a", 1, 0, b"", token + 1) == (token + 3,), "it has seen the delete"


def test_late_lock_request_does_not_undo_holders_new_value(store):
    start_revision = store.machine.revision
    (token,) = store.execute("lock", "/a", 1, 0, b"starting", start_revision)
    store.execute("put", "/a/1", b"ready", False, 1)
    for seen_revision in (start_revision, token):
        assert store.execute("lock", "/a", 1, 0, b"starting", seen_revision) == (token,)
    assert store.value("/a/1") == b"ready"
    store.execute("lock", "/a", 1, 0, b"next", token + 1)
    assert store.value("/a/1") == b"next", "it has seen the put"


def test_lock_request_from_before_compaction_times_out(store):
    """The history no longer shows whether the queue entry was deleted since the request was sent."""
    start_revision = store.machine.revision
    lock(store, "/a", 1)
    store.execute("delete", "/a/1")
    store.execute("compact", store.machine.revision)
    with pytest.raises(errors.Timeout):
        store.execute("lock", "/a", 1, 0, b"", start_revision)
    assert store.execute("lock", "/a", 1, 0, b"", store.machine.revision) == (store.machine.revision,)


def test_leases_are_indexed_by_owner():
    """Scanning a million leases of other users takes 160 ms on every replica."""
    leases = Leases()
    for owner in ("a", "b", ""):
        leases.grant(1_000, 0, owner)
    for table in (leases, Leases.restore(leases.next_id, leases.all())):
        assert [lease.id for lease in table.iter_from(0, "b")] == [2]
        assert [lease.id for lease in table.iter_from(3, "b")] == []
        owned_lease = table.get(2)
        assert owned_lease is not None
        table.drop(owned_lease)
        assert [lease.id for lease in table.iter_from(0, "b")] == []
        assert [lease.id for lease in table.iter_from(0, "")] == [1, 3]


def test_waiter_key_must_fit_key_size_limit(store):
    """No command could name such a key, so other replicas would reject a delete chunk that its proposer applies."""
    name = "n" * (MAX_KEY_BYTES - len(f"/{MAX_INTEGER}"))
    store.execute("lease_grant", 10_000, MAX_LEASE_ID)
    with pytest.raises(errors.RequestTooLarge):
        store.execute("lock", name, MAX_LEASE_ID)
    store.execute("lock", name[4:], MAX_LEASE_ID)


def test_lease_key_listing_stops_at_read_limit(store, monkeypatch):
    store.batch([request("put", f"/{number:03}", b"", False, 1) for number in range(100)])
    measured_keys = []
    monkeypatch.setattr(transaction, "MAX_READ_BYTES", 10)
    monkeypatch.setattr(machine, "key_size", lambda key: measured_keys.append(key) or len(key))
    with pytest.raises(errors.RequestTooLarge):
        store.execute("lease_time_to_live", 1, True)
    assert len(set(measured_keys)) == 3

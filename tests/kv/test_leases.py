"""Keys with a TTL: they expire in cluster time, renewals create no events, and a stale expiry never deletes them."""

import pytest

from danube_raft.kv.leases import Leases
from tests.support.kv.kv_driver import Driver


@pytest.fixture
def store():
    return Driver()


def _expired_leases(store):
    return tuple(store.machine.leases.find_expired(store.now, 1_000))


def test_key_expires_at_deadline_and_not_before(store):
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.now += 99
    assert _expired_leases(store) == ()
    assert store.execute("expire", ((1, 0),)) == (0,)
    assert store.value("/t") == b"1"
    store.now += 1
    assert _expired_leases(store) == ((1, 0),)
    store.watch("w", "/t")
    assert store.execute("expire", _expired_leases(store)) == (1,)
    assert store.value("/t") is None
    assert [(kind, record[0]) for kind, record, _ in store.events()["w"]] == [(1, "/t")]
    assert store.machine.leases.next_deadline() is None


def test_put_with_ttl_and_same_value_only_renews(store):
    first = store.result("put_with_ttl", "/t", b"1", 100)
    store.watch("w", "/t")
    store.now += 60
    assert first == (0, 2, (2, 1, None, False))
    assert store.result("put_with_ttl", "/t", b"1", 200) == (0, 2, (2, 1, None, True))
    assert store.events() == {}
    assert store.machine.leases.next_deadline() == 1_060 + 200
    assert store.machine.leases.get(1).ttl_ms == 200


def test_put_with_ttl_and_new_value_writes_and_renews(store):
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.now += 60
    assert store.execute("put_with_ttl", "/t", b"2", 100) == (3, 2, None, False)
    assert store.machine.leases.next_deadline() == 1_160
    assert len(store.machine.leases) == 1


def test_put_with_ttl_rewrites_unchanged_value_if_key_has_no_lease(store):
    store.execute("put", "/t", b"1")
    assert store.execute("put_with_ttl", "/t", b"1", 100) == (3, 2, None, False)


@pytest.mark.parametrize("write", ["put", "cas", "delete", "delete_prefix"])
def test_write_without_ttl_clears_ttl_of_key(store, write):
    """A TTL index that kept the old deadline would delete the key after it was recreated."""
    store.execute("put_with_ttl", "/t", b"1", 100)
    if write == "put":
        store.execute("put", "/t", b"1", False, 0)
    elif write == "cas":
        store.execute("compare_and_swap", "/t", b"1", b"2", None)
    else:
        store.execute(write, "/t")
        store.execute("put", "/t", b"1")
    stale_expiry = ((1, 0),)
    store.now += 1_000
    assert _expired_leases(store) == ()
    assert store.execute("expire", stale_expiry) == (0,)
    assert store.value("/t") is not None
    assert store.read("get", "/t")[0][5] == 0
    assert len(store.machine.leases) == 0
    store.check_equal()


def test_compare_and_swap_with_ttl_sets_one_lease(store):
    store.execute("compare_and_swap", "/t", None, b"1", 100)
    store.execute("compare_and_swap", "/t", b"1", b"2", 300)
    assert len(store.machine.leases) == 1
    store.now += 299
    assert store.expire() == 0
    store.now += 1
    assert store.expire() == 1
    assert store.value("/t") is None


def test_stale_expire_does_not_delete_renewed_key(store):
    """The renewal was committed first, so it wins."""
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.now += 100
    proposed_expiry = _expired_leases(store)
    assert store.execute("put_with_ttl", "/t", b"1", 1)[3] is True
    store.now += 50
    assert store.execute("expire", proposed_expiry) == (0,)
    assert store.value("/t") == b"1"
    assert store.expire() == 1


def test_stale_expire_does_not_delete_recreated_key(store):
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.now += 100
    proposed_expiry = _expired_leases(store)
    store.execute("delete", "/t")
    store.execute("put_with_ttl", "/t", b"1", 1)
    store.now += 50
    assert store.execute("expire", proposed_expiry) == (0,)
    assert store.value("/t") == b"1"


def test_duplicate_expire_deletes_once(store):
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.watch("w", "")
    store.now += 100
    proposed_expiry = _expired_leases(store)
    assert [store.execute("expire", proposed_expiry), store.execute("expire", proposed_expiry)] == [(1,), (0,)]
    assert len(store.events()["w"]) == 1


def test_premature_expire_is_ignored(store):
    """The leader's estimate may include a pause of its process. The timestamp of the entry is authoritative."""
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.now += 50
    assert store.execute("expire", ((1, 0),)) == (0,)
    assert store.value("/t") == b"1"


def test_leader_change_does_not_extend_leases(store):
    """If elections came often enough, nothing would ever expire (etcd#9395)."""
    store.execute("put_with_ttl", "/t", b"1", 100)
    store.tick(60)
    store.now += 40
    assert _expired_leases(store) == ((1, 0),)
    assert store.expire() == 1


def test_each_expired_lease_consumes_a_revision(store):
    for n in range(3):
        store.execute("put_with_ttl", f"/t{n}", b"1", 100)
    store.now += 100
    assert store.result("expire", _expired_leases(store)) == (0, 7, (3,))


def test_find_expired_is_limited_and_ordered_by_deadline(store):
    for n in range(5):
        store.execute("put_with_ttl", f"/t{n}", b"1", 100 - n)
    assert store.machine.leases.find_expired(10_000, 2) == [(5, 0), (4, 0)]
    assert store.machine.leases.find_expired(10_000, 9) == [(5, 0), (4, 0), (3, 0), (2, 0), (1, 0)]
    assert store.machine.leases.next_deadline() == 1_096


def test_find_expired_returns_lease_once_after_its_deadline_changed(store):
    """A duplicate would displace another lease from the `expire` command."""
    for ttl_ms in (100, 50, 100):
        store.execute("put_with_ttl", "/t", b"1", ttl_ms)
    store.now += 60
    assert _expired_leases(store) == ()
    store.now += 140
    assert _expired_leases(store) == ((1, 2),)
    assert _expired_leases(store) == ((1, 2),)


def test_deadline_heap_stays_bounded():
    """Renewals and removed leases must not fill the heap."""
    leases = Leases()
    renewed_id = leases.set_key_ttl("/kept", 0, 10**9, 0)
    for n in range(10_000):
        removed_id = leases.set_key_ttl("/ended", 0, 10**9, n)
        leases.detach(removed_id, "/ended")
        assert leases.set_key_ttl("/kept", renewed_id, 10**8 - 3 * n, n) == renewed_id
    assert len(leases._deadline_heap) < 2_000
    assert leases.next_deadline() == leases.get(renewed_id).deadline_ms
    assert len(leases) == 1


def test_lease_keys_expire_in_one_revision_in_key_order(store):
    """The order in which the keys were attached is irrelevant."""
    store.execute("put_with_ttl", "/b", b"1", 100)
    store.execute("put", "/a", b"1")
    for machine in (store.machine, store.twin):
        lease = machine.leases.get(1)
        assert lease is not None
        lease.private = False
        machine.leases.move_key_between_leases("/a", 0, 1)
    store.watch("w", "")
    store.now += 100
    assert store.execute("expire", _expired_leases(store)) == (1,)
    assert [(record[0], record[3]) for _, record, _ in store.events()["w"]] == [("/a", 4), ("/b", 4)]
    store.check_equal()


def test_find_expired_limits_total_keys(store):
    """One command expires up to a thousand leases, while all other writes wait."""
    for _ in range(4):
        lease = store.execute("lease_grant", 100)[0]
        for number in range(lease):
            store.execute("put", f"/{lease}/{number}", b"", False, lease)
    find_expired = store.machine.leases.find_expired
    assert find_expired(store.now + 100, 1_000, 5) == [(1, 0), (2, 0)]
    assert find_expired(store.now + 100, 1_000, 6) == [(1, 0), (2, 0), (3, 0)]
    assert find_expired(store.now + 100, 1_000, 0) == [(1, 0)], "the first lease expires regardless of the key limit"
    assert len(find_expired(store.now + 100, 1_000)) == 4, "listing removes no lease"

"""A user who fills the session table stops no other user's new clients, and every write is still applied once."""

import random
from collections import Counter

import pytest

from danube_raft.errors import Overloaded, Timeout
from danube_raft.kv import limits
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode
from danube_raft.wire import features
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.limits import MAX_WRITE_LIFETIME_MS
from danube_raft.wire.records import VERSION
from tests.support.kv.kv_driver import Driver, cached_serials
from tests.support.suite.seeds import series

LIMIT = 96
RESERVE = 12
HEAVY_KEYS = [f"a{number}".ljust(40, "x") for number in range(6)]
LIGHT_KEY = "b" * 40
ADMIN = ""


@pytest.fixture(autouse=True)
def small_table(monkeypatch):
    monkeypatch.setattr(limits, "MAX_SESSIONS", LIMIT)
    monkeypatch.setattr(limits, "MAX_SESSIONS_PER_ACCESS_KEY", LIMIT // 4)


def store_with_users(level=limits.FEATURE_LEVEL):
    store = Driver(level)
    for user, keys in (("a", HEAVY_KEYS), ("b", [LIGHT_KEY])):
        store.execute("user_set", user, (), ("/k*",))
        for number, key in enumerate(keys):
            store.execute("user_key_add", user, f"host{number}", key)
    return store


def write(store, key, client_id, **header):
    """Send the first write of a client, and return its status."""
    request = "put", f"/k/{key}/{client_id}", b""
    header |= {"client_id": client_id, "serial": 1}
    return (store.result_for(key, *request, **header) if key else store.result(*request, **header))[0]


def open_clients(store, keys, first_id=1):
    """Returns the number of new clients that could write."""
    statuses = [write(store, key, client_id) for key in keys for client_id in range(first_id, first_id + LIMIT // 2)]
    assert set(statuses) <= {STATUS_OK, Overloaded.code}
    return statuses.count(STATUS_OK)


@pytest.mark.parametrize(("level", "light_count"), [(features.SESSION_RESERVE - 1, 0), (features.SESSION_RESERVE, 4)])
def test_light_user_opens_clients_beside_a_full_table(level, light_count):
    store = store_with_users(level)
    assert open_clients(store, HEAVY_KEYS) == LIMIT
    assert open_clients(store, [LIGHT_KEY]) == light_count
    store.check_equal()


def test_admin_removes_the_user_whose_writes_are_still_deduplicated():
    store = store_with_users()
    open_clients(store, [*HEAVY_KEYS, LIGHT_KEY])
    assert store.execute("user_remove", "a", client_id=1, serial=1) == (1,)
    assert write(store, HEAVY_KEYS[0], 1) == STATUS_OK, "a retry gets its result"
    assert open_clients(store, HEAVY_KEYS, first_id=1_000) == 0


def test_heavy_user_does_not_inherit_the_reserve():
    store = store_with_users()
    open_clients(store, [*HEAVY_KEYS, LIGHT_KEY, ADMIN])
    store.tick(MAX_WRITE_LIFETIME_MS)
    assert open_clients(store, HEAVY_KEYS[::-1], first_id=1_000) == LIMIT
    assert len(store.machine.sessions) == LIMIT


def test_mass_expiry_costs_another_user_one_retry(monkeypatch):
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", LIMIT // 4)
    store = store_with_users()
    seen = store.machine.revision
    open_clients(store, HEAVY_KEYS)
    store.tick(limits.SESSION_IDLE_TIMEOUT_MS)
    assert write(store, LIGHT_KEY, 1, low_water=1, min_revision=(9, seen)) == Timeout.code
    assert write(store, LIGHT_KEY, 1, low_water=1, min_revision=(9, store.machine.revision)) == STATUS_OK


@pytest.mark.parametrize("seed", series(8, long=300))
def test_random_clients_are_admitted_as_in_the_model(seed):
    rng = random.Random(seed)
    store = store_with_users()
    used_at = {}
    """The model: the time of each session's last write, oldest first."""

    def user_of(key):
        return key[:1]

    def try_admit(key):
        if key and sum(each == key for each, _ in used_at) >= LIMIT // 4:
            return False
        while len(used_at) >= LIMIT and store.now - next(iter(used_at.values())) >= MAX_WRITE_LIFETIME_MS:
            del used_at[next(iter(used_at))]
        held = Counter(user_of(each) for each, _ in used_at)[user_of(key)]
        return len(used_at) < LIMIT or 2 * (held + 1) <= LIMIT + RESERVE - len(used_at) - 1

    for client_id in range(1, 600):
        if rng.random() < 0.015:
            store.tick(rng.choice((1, MAX_WRITE_LIFETIME_MS // 2)))
            store.twin = restore(encode(store.twin))
            used_at = {each: at for each, at in used_at.items() if store.now - at < limits.SESSION_IDLE_TIMEOUT_MS}

        key = rng.choice([*HEAVY_KEYS * 8, LIGHT_KEY, ADMIN])
        session = key, rng.randint(1, client_id) if rng.random() < 0.3 else client_id
        status = write(store, *session)
        if store.machine.sessions.expired.next_serial(session if key else session[1]):
            assert status != STATUS_OK
        elif session in used_at or try_admit(key):
            assert status == STATUS_OK
            used_at.pop(session, None)
            used_at[session] = store.now
        else:
            assert status == Overloaded.code
        assert list(cached_serials(store.machine)) == [each if each[0] else each[1] for each in used_at]
        assert len(used_at) <= LIMIT + RESERVE

    assert {record[VERSION] for key, record in store.machine.history.records.items() if key.startswith("/k/")} == {1}
    store.check_equal()

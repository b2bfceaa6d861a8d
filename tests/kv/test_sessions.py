"""A write is applied exactly once per (client ID, serial), using bounded memory."""

import random

import pytest

from danube_raft.errors import Overloaded, StaleSerial
from danube_raft.kv import limits
from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.kv.sessions import Sessions
from danube_raft.kv.snapshot import encode
from danube_raft.wire.entry import KIND_BATCH, Entry
from danube_raft.wire.limits import (
    MAX_REQUEST_DURATION_MS,
    MAX_WRITE_LIFETIME_MS,
    SESSION_SERIAL_WINDOW,
    WRITE_RETRY_WINDOW_MS,
)
from tests.support.kv.kv_driver import Driver, cached_serials, code, request
from tests.support.kv.payloads import payload


@pytest.fixture
def store():
    return Driver()


def _put(store, serial, low_water=None, client_id=1):
    return store.result("put", "/a", b"x", client_id=client_id, serial=serial, low_water=low_water)


@pytest.mark.parametrize(
    ("op", "args"),
    [
        ("put", ("/a", b"1", True)), ("put_with_ttl", ("/a", b"1", 50)), ("delete", ("/a", True)),
        ("delete_prefix", ("/a",)), ("compare_and_swap", ("/a", b"0", b"1")), ("allocate_id", ("c",)),
        ("compact", (99,)),
    ],
)  # fmt: skip
def test_retry_returns_first_result_and_changes_nothing(store, op, args):
    """The response was lost, and the client retried the write on another node."""
    store.execute("put", "/a", b"0")
    first = store.result(op, *args, client_id=5, serial=9, low_water=9)
    store.execute("put", "/b", b"0")
    revision = store.machine.revision
    assert store.result(op, *args, client_id=5, serial=9, low_water=9) == first
    assert store.machine.revision == revision
    store.check_equal()


def test_retry_in_same_batch_is_deduplicated(store):
    put = request("put", "/a", b"x", client_id=1, serial=1, low_water=1)
    assert store.batch([put, put]) == [(0, 2, (2, 1, None))] * 2


def test_session_accepts_write_sequence_numbers_in_any_order(store):
    assert _put(store, 3, 1)[1] == 2
    assert _put(store, 1, 1)[1] == 3
    assert _put(store, 3, 1)[1] == 2
    assert _put(store, 2, 1)[1] == 4


def test_write_below_session_low_water_mark_is_rejected_as_stale(store):
    for serial in range(1, 6):
        _put(store, serial, 1)
    _put(store, 6, 5)
    assert cached_serials(store.machine) == {1: [5, 6]}
    assert _put(store, 4, 1)[0] == code(StaleSerial)
    assert store.read("get", "/a")[0][4] == 6


def test_write_without_low_water_mark_discards_earlier_cached_results(store):
    for serial in range(1, 1_000):
        assert _put(store, serial)[0] == 0
    assert cached_serials(store.machine) == {1: [999]}
    assert _put(store, 999)[1] == 1_000
    assert _put(store, 998)[0] == code(StaleSerial)


@pytest.mark.basic
@pytest.mark.slow
def test_oldest_outstanding_write_is_accepted_at_session_serial_limit(store):
    """The write was lost, and all later writes of its client were applied. Only its completion raises the low-water
    mark, so a session that rejects it is stuck.
    """
    for serial in range(2, 1 + SESSION_SERIAL_WINDOW):
        assert _put(store, serial, 1)[0] == 0
    revision = store.machine.revision
    assert _put(store, 1 + SESSION_SERIAL_WINDOW, 1)[0] == code(Overloaded)
    assert store.machine.revision == revision
    assert _put(store, 1, 1)[:2] == (0, revision + 1)
    assert _put(store, 1 + SESSION_SERIAL_WINDOW, 2)[0] == 0
    store.check_equal()


@pytest.mark.slow
def test_results_above_low_water_are_never_dropped(store):
    for serial in range(1, 1 + SESSION_SERIAL_WINDOW):
        assert _put(store, serial, 1)[0] == 0
    for serial in (1, 2, SESSION_SERIAL_WINDOW):
        assert _put(store, serial, 1)[:2] == (0, 1 + serial)


def test_idle_session_expires_by_cluster_time(store):
    _put(store, 1, client_id=1)
    store.now += 1_000
    _put(store, 1, client_id=2)
    store.now += limits.SESSION_IDLE_TIMEOUT_MS - 1_000
    store.tick(0)
    assert list(cached_serials(store.machine)) == [2]
    _put(store, 2, client_id=2)
    store.now += limits.SESSION_IDLE_TIMEOUT_MS - 1
    store.tick(0)
    assert len(store.machine.sessions) == 1
    store.tick(1)
    assert len(store.machine.sessions) == 0
    store.check_equal()


def test_new_client_evicts_least_recently_used_session(store, monkeypatch):
    monkeypatch.setattr(limits, "MAX_SESSIONS", 3)
    for client_id in (1, 2, 3):
        store.now += 1
        _put(store, 1, client_id=client_id)
    store.now += MAX_WRITE_LIFETIME_MS
    _put(store, 2, client_id=1)
    _put(store, 1, client_id=4)
    assert list(cached_serials(store.machine)) == [3, 1, 4]
    store.check_equal()


def test_session_outlives_retry_window():
    assert WRITE_RETRY_WINDOW_MS + MAX_REQUEST_DURATION_MS < MAX_WRITE_LIFETIME_MS < limits.SESSION_IDLE_TIMEOUT_MS


def test_session_within_retry_window_is_not_evicted(store, monkeypatch):
    """A shell loop creates a session per call. Evicting a session whose write is being retried would apply it twice."""
    monkeypatch.setattr(limits, "MAX_SESSIONS", 3)
    for client_id in (1, 2, 3):
        _put(store, 1, client_id=client_id)
    store.now += MAX_WRITE_LIFETIME_MS - 1
    revision = store.machine.revision
    assert _put(store, 1, client_id=4)[0] == code(Overloaded)
    assert _put(store, 1, client_id=1)[:2] == (0, 2), "a retry gets the cached result"
    assert store.machine.revision == revision
    store.now += 1
    assert _put(store, 1, client_id=4)[0] == 0
    assert list(cached_serials(store.machine)) == [3, 1, 4]
    store.check_equal()


def test_retry_of_write_with_oversized_result_omits_previous_record(store):
    store.execute("put", "/a", b"x" * limits.MAX_CACHED_RESULT_BYTES)
    first = store.result("delete", "/a", True, client_id=1, serial=1, low_water=1)
    assert len(first[2][1][1]) == limits.MAX_CACHED_RESULT_BYTES
    retry_result = store.result("delete", "/a", True, client_id=1, serial=1, low_water=1)
    assert retry_result == (0, 3, (1, None))
    assert store.machine.sessions.cached_bytes == limits.CACHED_RESULT_OVERHEAD_BYTES


def test_nested_fields_count_towards_cached_result_size_limit(store, monkeypatch):
    large = ("/a", b"x" * (limits.MAX_CACHED_RESULT_BYTES // 2), 2, 2, 1, 0, 0)
    monkeypatch.setitem(Machine._handlers, "digest", lambda *_: (7, (large,), ((1, large),)))
    store.result("digest", client_id=1, serial=1)
    assert store.result("digest", client_id=1, serial=1) == (0, 1, (7, None, None))
    store.check_equal()


def test_cached_results_count_towards_state_size(store):
    store.execute("put", "/a", b"x" * 1_000)
    for serial in (1, 2, 3):
        store.result("put", "/a", b"x" * 1_000, True, client_id=1, serial=serial, low_water=1)
    cached_bytes = store.machine.sessions.cached_bytes
    assert cached_bytes > 3_000 + 3 * limits.CACHED_RESULT_OVERHEAD_BYTES
    assert store.machine.state_bytes == store.machine.history.state_bytes + cached_bytes
    _put(store, 4, 3)
    assert store.machine.sessions.cached_bytes == cached_bytes // 3 + limits.CACHED_RESULT_OVERHEAD_BYTES
    _put(store, 50, 50)
    assert store.machine.sessions.cached_bytes == limits.CACHED_RESULT_OVERHEAD_BYTES
    store.result("put", "/a", b"x", True, client_id=1, serial=51, low_water=51)
    store.tick(limits.SESSION_IDLE_TIMEOUT_MS)
    assert store.machine.sessions.cached_bytes == 0


def test_writes_without_session_are_not_deduplicated(store):
    assert [store.execute("put", "/a", b"x")[1] for _ in range(2)] == [1, 2]
    assert len(store.machine.sessions) == 0


def test_raising_low_water_mark_keeps_cached_result_of_that_serial(store):
    for serial in (1, 2, 900):
        _put(store, serial, 1)
    _put(store, 901, 900)
    assert cached_serials(store.machine) == {1: [900, 901]}
    _put(store, 2_000, 901)
    _put(store, 2_001, 2_000)
    assert cached_serials(store.machine) == {1: [2_000, 2_001]}


@pytest.mark.parametrize("seed", range(40))
def test_restored_replica_handles_sessions_identically(seed, monkeypatch):
    """Sessions have two forms in memory. The form must follow from the content, which is all that a snapshot has."""
    monkeypatch.setattr(limits, "MAX_SESSIONS", 4)
    rng = random.Random(seed)
    machine, restored = Machine(), Machine()
    serials = dict.fromkeys(range(1, 7), 1)
    stamp = 0
    for index in range(1, 80):
        if rng.random() < 0.1:
            restored = restore(encode(restored))
        client_id = rng.choice(list(serials))
        serial = max(1, serials[client_id] + rng.choice((0, 0, 1, 1, 1, -1, 2, SESSION_SERIAL_WINDOW)))
        serials[client_id] = max(serials[client_id], serial % SESSION_SERIAL_WINDOW)
        low_water = max(0, serial - rng.choice((0, 0, 0, 1, 2)))
        stamp += rng.choice((0, 0, 1, MAX_WRITE_LIFETIME_MS if rng.random() < 0.1 else 1))
        # The store would be full on one replica only, if the other freed a cached result earlier.
        monkeypatch.setattr(
            limits,
            "DEFAULT_QUOTA_BYTES",
            machine.state_bytes + rng.choice((0, limits.CACHED_RESULT_OVERHEAD_BYTES, 5_000)),
        )
        put = payload(
            "put",
            "/a",
            b"x" * rng.randrange(9),
            rng.random() < 0.4,
            client_id=client_id,
            serial=serial,
            low_water=low_water,
        )
        entry = Entry(index, 1, KIND_BATCH, stamp, 0, (1, 1, index), put)
        assert machine.apply(entry) == restored.apply(entry)
        assert list(encode(machine)) == list(encode(restored))


def test_rebuilding_session_table_in_memory_keeps_cached_results():
    sessions, record = Sessions(), ("/k", b"v", 2, 2, 1, 0, 0)
    writes = [
        (1, 1, 1, (0, 2, (2, 1, None))),
        (2, 1, 1, (0, 3, (3, 2, record))),
        (2, 2, 1, (0, 4, (True, ((7,), (8,))))),
        (("public key", 1), 5, 5, (0, 5, (1,))),
    ]
    for now_ms, (session_id, serial, low_water, result) in enumerate(writes):
        assert sessions.deduplicate(session_id, serial, low_water, now_ms) is None
        sessions.cache_result(session_id, serial, result, now_ms)
    before = list(sessions.export()), sessions.cached_bytes, dict(sessions._session_count_by_access_key)
    sessions.reallocate()
    assert (list(sessions.export()), sessions.cached_bytes, sessions._session_count_by_access_key) == before
    for session_id, serial, low_water, result in writes:
        cached_result = sessions.deduplicate(session_id, serial, low_water, 10)
        assert cached_result == result
        assert cached_result is not result

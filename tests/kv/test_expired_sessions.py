"""A write is applied at most once, however late its duplicates arrive, and idle clients can still write."""

import random
from collections import Counter

import pytest

from danube_raft.errors import Overloaded, StaleSerial, Timeout
from danube_raft.kv import limits
from danube_raft.kv.restorer import restore
from danube_raft.kv.results import BEHIND_HORIZON, error_message
from danube_raft.kv.snapshot import encode
from danube_raft.wire import codec, features
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import unpack_batch
from danube_raft.wire.records import VERSION
from tests.support.kv.kv_driver import Driver, dump
from tests.support.suite.seeds import series

CLUSTER_ID = 9
ACCESS_KEY = "k" * 40


def _put(store, client_id, serial=1, seen=1, low_water=1):
    """Returns the status."""
    min_revision = None if seen is None else (CLUSTER_ID, seen)
    header = {"client_id": client_id, "serial": serial, "low_water": low_water, "min_revision": min_revision}
    return store.result("put", f"/{client_id}/{serial}", b"", **header)[0]


def _expire_sessions(store):
    store.tick(limits.SESSION_IDLE_TIMEOUT_MS)


@pytest.fixture
def forgetful_store(monkeypatch):
    """A store that has forgotten client 1, whose only write has created revision 2."""
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", 0)
    store = Driver()
    assert _put(store, 1) == STATUS_OK
    _expire_sessions(store)
    return store


@pytest.mark.parametrize(("level", "status"), [(6, STATUS_OK), (features.EXPIRED_SESSIONS, StaleSerial.code)])
def test_duplicate_after_expiry_is_recognized_from_level_7(level, status):
    store = Driver(level)
    _put(store, 1)
    _expire_sessions(store)
    assert _put(store, 1) == status


def test_resumed_session_still_recognizes_its_old_serials():
    store = Driver()
    _put(store, 1)
    _expire_sessions(store)
    assert _put(store, 1, serial=2) == STATUS_OK
    assert _put(store, 1, serial=1) == StaleSerial.code


def test_retry_of_client_that_was_paused_twice_is_no_reused_id():
    store = Driver()
    _put(store, 1)
    _expire_sessions(store)
    assert _put(store, 1, serial=2, low_water=1) == STATUS_OK
    _expire_sessions(store)
    store.execute("put", "/other", b"")
    assert _put(store, 1, serial=1, seen=store.machine.revision) == StaleSerial.code


@pytest.mark.parametrize("has_low_water", [True, False])
@pytest.mark.parametrize(
    ("serial", "seen", "status"),
    [
        pytest.param(1, 4, STATUS_OK, id="restart"),
        pytest.param(1, 3, StaleSerial.code, id="sent before the expiry"),
        pytest.param(1, None, StaleSerial.code, id="no revision"),
        pytest.param(2, 4, StaleSerial.code, id="retry of a paused client"),
    ],
)
def test_reused_client_id_is_accepted_unless_it_may_be_a_duplicate(has_low_water, serial, seen, status):
    store = Driver()
    for old_serial in (1, 2):
        _put(store, 1, old_serial, low_water=old_serial if has_low_water else None)
    _expire_sessions(store)
    store.execute("put", "/other", b"")
    store.twin = restore(encode(store.twin))
    assert store.machine.revision == 4
    assert _put(store, 1, serial, seen, serial if has_low_water else None) == status
    assert _put(store, 1, 2, seen, 2 if has_low_water else None) == status
    store.check_equal()


def test_duplicate_of_user_is_recognized_after_a_snapshot():
    store = Driver()
    first_status, _, _ = store.result_for(ACCESS_KEY, "put", "/a", b"", client_id=1, serial=1)
    _expire_sessions(store)
    store.twin = restore(encode(store.twin))
    status, _, _ = store.result_for(ACCESS_KEY, "put", "/a", b"", client_id=1, serial=1)
    assert first_status != status == StaleSerial.code


@pytest.mark.parametrize("seen", [1, 2])
def test_write_behind_horizon_succeeds_only_with_a_newer_revision(forgetful_store, seen):
    forgetful_store.execute("put", "/other", b"")
    assert _put(forgetful_store, 1, seen=seen) == Timeout.code
    assert _put(forgetful_store, 2, seen=seen) == Timeout.code
    assert _put(forgetful_store, 2, seen=3) == STATUS_OK
    assert _put(forgetful_store, 2, seen=seen) == STATUS_OK, "a cached result needs no revision"


def test_idle_client_looks_like_a_duplicate_and_gets_a_remedy(monkeypatch):
    """The write is a duplicate in one store and new in the other, but the states of the stores are equal."""
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", 0)
    duplicate_store, idle_store = Driver(), Driver()
    for store, writer_id in (duplicate_store, 1), (idle_store, 2):
        _put(store, 1)
        store.execute("put", "/1/2", b"", client_id=writer_id, serial=2, low_water=2, min_revision=(CLUSTER_ID, 2))
        _expire_sessions(store)
        assert _put(store, 1, serial=2, seen=2, low_water=2) == Timeout.code
    assert dump(duplicate_store.machine) == dump(idle_store.machine)
    assert "read any key and then start a new write" in error_message(Timeout.code, BEHIND_HORIZON)
    assert _put(idle_store, 1, serial=3, seen=idle_store.machine.revision, low_water=3) == STATUS_OK


def test_write_with_current_revision_passes_the_horizon(forgetful_store):
    assert _put(forgetful_store, 2, seen=forgetful_store.machine.revision) == STATUS_OK


@pytest.mark.parametrize("header", [{"seen": None}, {"low_water": None}])
def test_write_of_simple_client_passes_the_horizon(forgetful_store, header):
    assert _put(forgetful_store, 2, **header) == STATUS_OK


@pytest.mark.parametrize("low_water", [(), (1,), (1, None), ("1", 1), ((1, 1), 1), (1, 1, 1)])
def test_command_with_malformed_revision_is_invalid(low_water):
    assert unpack_batch(codec.pack([("put", 1, 1, low_water, "/a", b"", False, 0)])) == [None]


class ModelClient:
    """Follows protocol.md, with several writes in flight and no limit on their duration."""

    def __init__(self, client_id):
        self.client_id, self.next_serial, self.seen = client_id, 1, 1
        self.unsettled_revisions = {}
        """By serial in flight: the `min_revision` of an attempt that may have been applied, or None."""

    def start_write(self):
        self.unsettled_revisions[self.next_serial] = None
        self.next_serial += 1
        return self.next_serial - 1

    def build_attempt(self, serial):
        return self.client_id, serial, self.unsettled_revisions[serial] or self.seen, min(self.unsettled_revisions)


@pytest.mark.parametrize("seed", series(20, long=1_000))
def test_random_duplicates_are_never_applied_twice(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", rng.choice((0, 1, 3, 100)))
    monkeypatch.setattr(limits, "MAX_SESSIONS", rng.choice((2, 100)))
    store, delayed_attempts, statuses = Driver(), [], Counter()
    clients = [ModelClient(client_id) for client_id in range(1, rng.randint(3, 9))]
    for _ in range(300):
        client, action = rng.choice(clients), rng.random()
        if action < 0.15:
            store.tick(rng.choice((1, 5, 10, 600)) * 60_000)
        elif action < 0.2:
            store.twin = restore(encode(store.twin))
        elif action < 0.5 and delayed_attempts:
            statuses[_put(store, *rng.choice(delayed_attempts))] += 1
        else:
            serial = rng.choice([*client.unsettled_revisions, None]) or client.start_write()
            _, _, seen, _ = attempt = client.build_attempt(serial)
            if rng.random() < 0.4:
                delayed_attempts.append(attempt)
                client.unsettled_revisions[serial] = seen
                continue
            if _put(store, *attempt) in (STATUS_OK, StaleSerial.code) or rng.random() < 0.3:
                del client.unsettled_revisions[serial]
            client.seen = store.machine.revision
        assert len(store.machine.sessions.expired) <= limits.MAX_EXPIRED_SESSIONS
    assert {record[VERSION] for record in store.machine.history.records.values()} == {1}
    assert statuses.keys() <= {STATUS_OK, StaleSerial.code, Timeout.code, Overloaded.code}
    for client in clients:
        _expire_sessions(store)
        serial = client.next_serial
        if _put(store, client.client_id, serial, client.seen, serial) != STATUS_OK:
            assert _put(store, client.client_id, serial, store.machine.revision, serial) == STATUS_OK
    store.check_equal()

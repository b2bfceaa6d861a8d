"""The feature level: it is cluster-wide replicated state, and a release that does not support it stops.

Two releases that apply an entry differently diverge, and a digest would blame a healthy minority. A new command,
argument or limit therefore takes effect only when every member can apply it.
"""

import pytest

from danube_raft.errors import InvalidArgument, NewerFormat
from danube_raft.kv import limits
from danube_raft.kv.digests import Digests, Report
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from tests.support.kv.kv_driver import Driver
from tests.support.kv.kv_snapshots import encode_snapshot

NEXT_LEVEL = limits.FEATURE_LEVEL + 1


@pytest.fixture
def later_version(monkeypatch):
    """Simulate a release that supports one more level."""
    monkeypatch.setattr(limits, "FEATURE_LEVEL", NEXT_LEVEL)


def store_at_level(level):
    """Return a store that was raised to this level."""
    driver = Driver(level=1)
    driver.execute("put", "/a", b"1")
    driver.execute("raise_feature_level", level)
    return driver


@pytest.mark.usefixtures("later_version")
def test_feature_level_is_persisted_and_never_decreases():
    driver = Driver(level=2)
    before = encode_snapshot(driver.machine)
    assert driver.machine.feature_level == 2
    for proposed, level in ((3, 3), (NEXT_LEVEL, NEXT_LEVEL), (3, NEXT_LEVEL)):
        driver.execute("raise_feature_level", proposed)
        assert driver.machine.feature_level == level
    driver.check_equal()
    assert encode_snapshot(driver.machine) != before
    assert restore([encode_snapshot(driver.machine)]).feature_level == NEXT_LEVEL
    relocate(driver.machine, b"", RecoveryJump())
    assert driver.machine.feature_level == NEXT_LEVEL


def test_unsupported_level_raises_newer_format():
    with pytest.raises(NewerFormat, match=f"level {NEXT_LEVEL}, but .* supports up to {NEXT_LEVEL - 1}"):
        store_at_level(NEXT_LEVEL)


def test_snapshot_of_unsupported_level_is_rejected(monkeypatch, later_version):
    snapshot = encode_snapshot(store_at_level(2).machine)
    assert restore([snapshot]).feature_level == 2
    monkeypatch.setattr(limits, "FEATURE_LEVEL", 1)
    with pytest.raises(NewerFormat, match="feature level 2, but this version supports up to 1"):
        restore([snapshot])


@pytest.mark.parametrize(
    ("levels", "supported_level"),
    [
        ({1: 2, 2: 2, 3: 2}, 2),
        ({1: 3, 2: 2, 3: 3}, 2),
        ({1: 2, 2: 2}, 1),
        ({}, 1),
        ({1: 2, 2: 2, 3: 2, 4: 1}, 2),
    ],
)
def test_supported_level_is_minimum_of_all_members(levels, supported_level):
    """A node that has not reported yet may have changed its release since the previous digest."""
    digests = Digests()
    for index, level_by_node in ((5, {1: 9, 2: 9, 3: 9}), (7, levels)):
        digests.record_request(index)
        for node_id, level in level_by_node.items():
            digests.record_report(index, node_id, Report(1, bytes(32)), level)
    assert digests.supported_level(7, (1, 2, 3)) == supported_level


# ---------------------------------------------------------------- from level 1 to 2

KEY = "k" * 40


def test_level_2_migrates_users_and_counters_in_one_revision():
    store = Driver(level=1)
    store.execute("user_set", "broker", ("/a",), ())
    store.execute("user_key_add", "broker", "h", KEY)
    store.execute("allocate_id", "shop", 5)
    revision = store.machine.revision
    store.watch("w", "")
    store.execute("raise_feature_level", 2)
    events = store.events()["w"]
    assert [(record[0], record[3]) for _, record, _ in events] == [
        ("/danube-raft/users/broker", revision + 1),
        ("/danube-raft/counters/shop", revision + 1),
    ]
    assert store.value("/danube-raft/users/broker") == store.value("/users/broker")
    assert store.result_for(KEY, "txn", (("exists", "/a", False),), ())[0] != 0, "it may read, and not write"
    store.execute("user_set", "broker", (), ("/a",))
    assert store.result_for(KEY, "put", "/a", b"")[0] == 0
    assert store.execute("allocate_id", "shop") == (6,)
    store.execute("raise_feature_level", 2)
    assert restore([encode_snapshot(store.machine)]).users.by_name == store.machine.users.by_name
    store.check_equal()


def test_user_records_are_copied_to_legacy_prefix_for_0_1_0_clients():
    """Old clients list `/users/`. No permissions depend on the copies there."""
    store = store_at_level(2)
    store.execute("user_set", "broker", ("/a",), ())
    assert store.value("/users/broker") == store.value("/danube-raft/users/broker")
    store.execute("user_set", "broker", ("/b",), ())
    assert store.value("/users/broker") == store.value("/danube-raft/users/broker")
    store.execute("put", "/users/broker", b'{"admin": true, "keys": {}, "read": [], "write": []}')
    store.execute("put", "/users/1", b"a customer")
    assert not restore([encode_snapshot(store.machine)]).users.by_name["broker"].admin
    assert store.execute("user_remove", "broker") == (1,)
    assert store.value("/users/broker") is not None, "the key now belongs to the application"
    store.execute("user_set", "1", (), ())
    assert store.value("/users/1") == b"a customer"
    store.execute("user_set", "other", (), ())
    store.execute("user_remove", "other")
    assert store.value("/users/other") is None
    store.check_equal()


def test_keys_in_reserved_prefixes_block_upgrade_to_level_2():
    """Release 0.1.0 lets clients write there, and such a record must not become a user."""
    store = Driver(level=1)
    store.execute("put", "/danube-raft/users/evil", b'{"admin": true, "keys": {"h": "k"}, "read": [], "write": []}')
    with pytest.raises(InvalidArgument):
        store.execute("raise_feature_level", 2)
    assert store.machine.feature_level == 1
    store.execute("delete", "/danube-raft/users/evil")
    store.execute("raise_feature_level", 2)
    assert store.machine.feature_level == 2


def test_danube_broker_keys_do_not_block_level_2():
    """The keys of a Danube broker are adjacent to the store's internal records."""
    store = Driver(level=1)
    store.execute("put", "/danube-raft/brokers/leader/1", b"7")
    store.execute("raise_feature_level", 2)
    store.execute("put", "/danube-raft/brokers/leader/2", b"8")
    assert (store.machine.feature_level, store.value("/danube-raft/brokers/leader/2")) == (2, b"8")


def test_ordinary_key_under_counters_prefix_can_be_written_and_deleted():
    store = store_at_level(2)
    store.execute("allocate_id", "shop")
    store.execute("put", "/counters/visits", b"7")
    store.execute("put", "/counters/shop/x", b"")
    assert store.execute("delete_prefix", "/counters/") == (2,)
    assert store.value("/counters/shop") == b"1"
    store.execute("put", "/counters/visits", b"7")
    with pytest.raises(InvalidArgument, match="an ordinary key already has this counter's name"):
        store.execute("allocate_id", "visits")


def test_recovery_advances_counters_but_not_other_keys_under_their_prefix():
    store = store_at_level(2)
    store.execute("allocate_id", "shop")
    store.execute("put", "/counters/name", b"not a number")
    relocate(store.machine, b"", RecoveryJump())
    assert store.machine.history.records["/counters/name"][1] == b"not a number"
    assert int(store.machine.history.records["/counters/shop"][1]) > 1 << 32


@pytest.mark.parametrize(
    "steps",
    [
        (("allocate_id", "new"), ("put", "/counters/new", b"abc")),
        (("allocate_id", "new"), ("delete", "/counters/new")),
        (("put", "/counters/new", b"abc"), ("allocate_id", "new")),
        (("allocate_id", "new"), ("txn", (), (("put", "/counters/new", b"abc"),), ())),
    ],
)
def test_counter_is_reserved_within_creating_transaction(steps):
    """Otherwise the counter would not hold a number, and the next ID could not be allocated."""
    driver = Driver()
    driver.execute("put", "/a", b"1")
    with pytest.raises(InvalidArgument):
        driver.execute("txn", (), steps)
    assert driver.execute("allocate_id", "new") == (1,)


def test_new_counter_survives_delete_in_same_transaction():
    driver = Driver()
    driver.execute("txn", (), (("allocate_id", "new"), ("delete_prefix", "/"), ("delete_range", "/counters/", "/d")))
    assert driver.execute("allocate_id", "new") == (2,)

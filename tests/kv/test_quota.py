"""The quota as replicated state: its changes, a quota below the size of the store, and every kind of snapshot."""

import random

import pytest

from danube_raft.errors import InvalidArgument, NoSpace
from danube_raft.etcd.files import buckets
from danube_raft.etcd.files.supplement import Supplement, read_supplement
from danube_raft.kv import limits
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.wire import codec
from danube_raft.wire.limits import MAX_QUOTA_BYTES, MIN_QUOTA_BYTES
from tests.support.etcd.etcd_files import EditableFile, write_snapshot_file
from tests.support.kv.kv_driver import Driver, dump, list_chains, request
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.suite.seeds import series

MIB = 1 << 20
VALUE = bytes(300_000)


def store_over_quota():
    """A store of about 3 MB, half of it history, whose quota was lowered to 1 MiB."""
    store = Driver()
    for number in range(10):
        store.execute("put", f"/k{number % 5}", b"%d" % number + VALUE)
    store.execute("quota_set", MIB)
    return store


@pytest.mark.parametrize(
    "quota_bytes", [0, -1, MIN_QUOTA_BYTES - 1, MAX_QUOTA_BYTES + 1, True, 2.0 * MIB, "1GiB", None]
)
def test_quota_outside_the_range_is_rejected(quota_bytes):
    with pytest.raises(InvalidArgument, match="from 1 MiB to 1024 GiB"):
        request("quota_set", quota_bytes)


def test_setting_is_stored_only_if_no_quota_was_stored_before():
    store = Driver()
    assert store.machine.quota_bytes == 2 << 30
    store.execute("quota_init", 2 * MIB)
    store.execute("quota_init", 3 * MIB)
    assert store.execute("quota_set", limits.DEFAULT_QUOTA_BYTES) == (2 * MIB, 0)
    store.execute("quota_init", 4 * MIB)
    assert store.machine.quota_bytes == limits.DEFAULT_QUOTA_BYTES
    store.check_equal()


def test_quota_change_affects_the_rest_of_its_entry():
    store, put = store_over_quota(), request("put", "/a", b"")
    results = store.batch([put, request("quota_set", MAX_QUOTA_BYTES), put, request("quota_set", MIB), put])
    assert [status for status, *_ in results] == [NoSpace.code, 0, 0, 0, NoSpace.code]


def test_quota_can_be_changed_during_alarms():
    store = store_over_quota()
    for alarm in ("nospace", "corrupt"):
        store.execute("alarm", 1, alarm, True)
    assert store.execute("quota_set", 2 * MIB)[0] == MIB


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(3, long=40))
def test_random_quota_changes_lose_no_key_and_no_revision(seed):
    rng, store = random.Random(seed), Driver()
    quota_bytes, values, values_by_revision, rejected_count = 2 << 30, {}, {}, 0
    keys = [f"/k{number}" for number in range(6)]
    for step in range(120):
        action, key = (
            rng.choices(("put", "delete", "quota", "compact", "restart"), (12, 3, 3, 1, 1))[0],
            rng.choice(keys),
        )
        if action == "put":
            value, is_full = b"%d" % step + VALUE, store.machine.quota_used_bytes >= quota_bytes
            assert store.result("put", key, value)[0] == (NoSpace.code if is_full else 0)
            values |= {} if is_full else {key: value}
            rejected_count += is_full
        elif action == "delete":
            assert store.execute("delete", key)[0] == (values.pop(key, None) is not None)
        elif action == "quota":
            quota_bytes = rng.randrange(MIB, 3 * MIB)
            store.execute("quota_set", quota_bytes)
        elif action == "compact":
            store.execute("compact", store.machine.revision)
            values_by_revision.clear()
        else:
            store.machine = restore([encode_snapshot(store.machine)])
        values_by_revision[store.machine.revision] = dict(values)
        for revision, past_values in values_by_revision.items():
            assert [store.value(name, revision) for name in keys] == list(map(past_values.get, keys))
    assert rejected_count
    store.check_equal()


def recount_used_bytes(machine):
    history = machine.history
    versions = [*history.records.values(), *(version for chain in list_chains(history).values() for version in chain)]
    return sum(32 + len(key) + len(value or b"") for key, value, *_ in versions) + 24 * len(machine.leases)


@pytest.mark.parametrize("seed", series([0, 1, 2, 1798813300], long=100))
def test_quota_counts_less_than_the_items_of_etcd(tmp_path, seed):
    rng, store = random.Random(seed), Driver()
    for serial in range(1, 150):
        key, machine = rng.choice("abcdef"), store.machine
        operations = (
            ("put", key, bytes(rng.choice((0, 0, 1, 200))), True),
            ("delete", key),
            ("lease_grant", 1_000),
            ("compact", rng.randint(machine.history.compaction_revision, machine.revision) or 1),
        )
        store.result(*rng.choices(operations, (8, 4, 1, 1))[0], client_id=1, serial=serial)
        assert machine.quota_used_bytes == recount_used_bytes(machine) <= machine.state_bytes
        if rng.random() < 0.1:
            store.machine = restore([encode_snapshot(machine)])
    store.check_equal()
    file = EditableFile(write_snapshot_file(tmp_path, store.machine))
    machine = load_native_or_etcd_snapshot(file.save()).machine
    assert machine.quota_used_bytes == recount_used_bytes(machine)
    items = [*file[buckets.KEYS].items(), *file[buckets.LEASES].items()]
    leaf_element_bytes = 16
    assert machine.quota_used_bytes < sum(leaf_element_bytes + len(key) + len(value) for key, value in items)


def test_level_4_counts_the_size_in_memory_until_the_level_rises():
    store = Driver(level=4)
    store.execute("quota_set", MIB)
    store.batch([request("put", f"/{number}", b"") for number in range(3_300)])
    assert store.result("put", "/a", b"")[0] == NoSpace.code
    store.execute("raise_feature_level", 5)
    assert store.result("put", "/a", b"")[0] == 0


@pytest.mark.parametrize(("quota_bytes", "expected_bytes"), [(MIB, 2 << 30), (4 << 30, 4 << 30)])
def test_file_that_etcd_has_opened_keeps_only_a_raised_quota(tmp_path, quota_bytes, expected_bytes):
    store = Driver()
    store.execute("put", "/a", b"")
    store.execute("quota_set", quota_bytes)
    path = EditableFile(write_snapshot_file(tmp_path, store.machine)).save()
    assert load_native_or_etcd_snapshot(path).machine.quota_bytes == expected_bytes


def test_states_that_differ_only_in_quota_encode_differently():
    """A digest is the hash of the encoded state."""
    stores = Driver(), Driver()
    for store, quota_bytes in zip(stores, (MIB, MIB + 1), strict=True):
        store.execute("quota_set", quota_bytes)
    assert len({encode_snapshot(store.machine) for store in stores}) == 2


def test_recovered_store_keeps_its_quota_and_all_keys():
    machine = restore([encode_snapshot(store_over_quota().machine)])
    relocate(machine, b"", RecoveryJump())
    assert (machine.quota_bytes, machine.is_full, len(machine.history.records)) == (MIB, True, 5)


def test_etcd_format_keeps_the_quota_and_history_of_a_full_store(tmp_path, monkeypatch):
    machine = store_over_quota().machine
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", MIB)
    for max_state_bytes in (MIB, 8 * MIB):
        loaded = load_native_or_etcd_snapshot(write_snapshot_file(tmp_path, machine), max_state_bytes=max_state_bytes)
        assert loaded.warnings == ()
        for part in ("quota", "records", "events", "revision"):
            assert dump(loaded.machine)[part] == dump(machine)[part]


@pytest.mark.parametrize(("quota_bytes", "header"), [(0, (1, 0, 0, 0, 0, 1)), (MIB, (2, 0, 0, 0, 0, 1, MIB))])
def test_supplement_has_format_2_only_with_a_stored_quota(quota_bytes, header):
    ((key, value),) = Supplement(stored_quota_bytes=quota_bytes).items()
    assert codec.unpack(value[4:]) == header
    assert read_supplement([(key, value)]).stored_quota_bytes == quota_bytes

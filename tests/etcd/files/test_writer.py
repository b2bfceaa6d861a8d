"""A state round-trips through etcd's format, and access that was revoked in etcd stays revoked."""

import pytest

from danube_raft.etcd.files import buckets, protobuf, writer
from danube_raft.etcd.files.auth import convert_paths_to_roles
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.bolt_writer import write_bolt
from danube_raft.kv.accounts import Account, Permission
from danube_raft.kv.restorer import restore
from danube_raft.kv.results import without_records
from danube_raft.kv.users import User, password_credential_id
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.wire.passwords import hash_password
from tests.support.etcd.etcd_files import CLUSTER_ID, EditableFile, write_snapshot_file
from tests.support.kv.kv_driver import Driver, dump
from tests.support.kv.kv_replica import random_entries
from tests.support.kv.kv_snapshots import encode_snapshot

HASH = hash_password(b"secret")
SECRET = bytes(range(100, 132))
ACCESS_KEY = "a" * 40
BROKER = User(False, {"host": ACCESS_KEY}, ("/topics",), ("/cluster*",))


@pytest.fixture
def machine():
    driver = Driver()
    driver.execute("user_set", "broker", BROKER.read, BROKER.write, False)
    driver.execute("user_key_add", "broker", "host", ACCESS_KEY)
    driver.execute("user_set", "operator", ("*",), (), True)
    driver.execute("user_create", "root", HASH, SECRET)
    driver.execute("user_grant_role", "root", "root")
    driver.execute("user_create", "cert", None, SECRET)
    driver.execute("role_add", "danube-raft:operator")
    driver.execute("auth_enable")
    driver.execute("allocate_id", "ids", 50, client_id=1, serial=1, low_water=1)
    driver.execute("put_with_ttl", "/private", b"1", 1_500)
    (lease,) = driver.result_for(ACCESS_KEY, "lease_grant", 2_500)[2]
    driver.tick(200)
    driver.execute("put", b"/\xff", b"", False, lease)
    login = password_credential_id("root", driver.machine.users.accounts.by_name["root"])
    driver.result_for(login, "put", "/by-token", b"1", client_id=2, serial=1, low_water=1)
    return driver.machine


def comparable_state(machine):
    """The state without the parts that belong to one cluster: origins, secrets, their sessions, and lease generations.

    Cached results are compared without their records, which the file omits. It omits the audit records too.
    """
    state = dump(machine)
    accounts = state["accounts"]
    accounts[0] = {name: account._replace(secret=b"") for name, account in accounts[0].items()}
    state["leases"] = [lease[:3] + lease[4:] for lease in state["leases"]]
    state["sessions"] = [
        (owner, used_ms, floor, [(serial, without_records(result)) for serial, result in results])
        for owner, used_ms, floor, results in state["sessions"]
        if type(owner) is int
    ]
    return state | {"origins": None, "audit": None, "kept_bytes": None, "users": machine.users.by_name}


def test_state_round_trips_exactly_through_etcd_file(tmp_path, machine):
    loaded = load_native_or_etcd_snapshot(write_snapshot_file(tmp_path, machine))
    assert (loaded.meta.cluster_id, loaded.is_from_etcd) == (CLUSTER_ID, False)
    assert loaded.warnings + loaded.unsupported == ()
    assert comparable_state(loaded.machine) == comparable_state(machine)


@pytest.mark.parametrize("seed", range(8))
def test_random_history_round_trips_exactly(tmp_path, seed):
    machine = Driver().machine
    for entry in random_entries(seed, 150):
        machine.apply(entry)
    assert comparable_state(
        load_native_or_etcd_snapshot(write_snapshot_file(tmp_path, machine)).machine
    ) == comparable_state(machine)


def test_empty_store_round_trips(tmp_path):
    machine = load_native_or_etcd_snapshot(write_snapshot_file(tmp_path, Driver().machine)).machine
    assert (machine.revision, machine.history.compaction_revision, machine.history.records) == (1, 0, {})


def test_file_contains_no_token_secret(tmp_path, machine):
    data = write_snapshot_file(tmp_path, machine).read_bytes()
    assert SECRET not in data
    assert password_credential_id("root", machine.users.accounts.by_name["root"]).encode() not in data


def test_retry_after_restore_is_deduplicated_but_omits_previous_value(tmp_path):
    driver = Driver()
    driver.execute("put", "/a", b"secret")
    put = "put", "/a", b"new", True
    session = {"client_id": 1, "serial": 1, "low_water": 1}
    assert driver.execute(*put, **session)[2][1] == b"secret"
    file = write_snapshot_file(tmp_path, driver.machine)
    driver.machine, driver.twin = load_native_or_etcd_snapshot(file).machine, load_native_or_etcd_snapshot(file).machine
    assert (driver.execute(*put, **session), driver.machine.revision) == ((3, 2, None), 3)


def test_private_lease_of_release_0_3_0_stays_private(tmp_path, machine, monkeypatch):
    monkeypatch.setattr(writer, "hash_key", bytes)
    assert load_native_or_etcd_snapshot(write_snapshot_file(tmp_path, machine)).machine.leases.get(1).private


def test_user_path_permissions_and_admin_flags_become_etcd_roles(machine):
    accounts, _ = convert_paths_to_roles(machine.users)
    assert accounts.by_name["broker"] == Account(b"", b"", ("danube-raft:broker",))
    assert accounts.roles["danube-raft:broker"] == (
        Permission(b"/cluster", b"/clustes", "readwrite"),
        Permission(b"/topics", b"", "read"),
        Permission(b"/topics/", b"/topics0", "read"),
    )
    assert accounts.by_name["operator"].roles == ("danube-raft:operator+", "root")
    assert accounts.roles["danube-raft:operator+"] == (Permission(b"\0", b"\0", "read"),)


@pytest.mark.parametrize("count", [0, 1, 2, 3, 9, 1_001])
@pytest.mark.parametrize("size", [8, 3_000])
def test_btrees_of_any_shape_round_trip(tmp_path, count, size):
    items = [(number.to_bytes(4) + bytes(size), bytes(number % 50)) for number in range(count)]
    database_bytes, parts = write_bolt({b"bucket": items.copy})
    with (tmp_path / "db").open("w+b", buffering=0) as file:
        assert file.write(b"".join(parts)) == database_bytes + 32
        assert list(BoltReader(file.fileno()).items(b"bucket")) == items


def load_after_etcd(file):
    loaded = load_native_or_etcd_snapshot(file.save())
    assert loaded.is_from_etcd
    assert dump(restore([encode_snapshot(loaded.machine)])) == dump(loaded.machine)
    return loaded.machine


def test_users_and_leases_survive_export_to_etcd_and_reimport(tmp_path, machine):
    restored = load_after_etcd(EditableFile(write_snapshot_file(tmp_path, machine)))
    assert (restored.users.by_name, restored.history.events) == (machine.users.by_name, machine.history.events)
    leases = [(x.ttl_ms, x.deadline_ms - restored.cluster_ms, x.private, x.owner) for x in restored.leases.all()]
    assert leases == [(1_500, 1_500, True, ""), (2_500, 2_500, False, "broker")]


def test_exported_private_lease_has_no_owner(tmp_path, machine):
    """An etcd client can attach more keys to it. It is then an ordinary lease, which an owner could revoke."""
    machine.leases.set_private_owner(1, "broker")
    assert load_after_etcd(EditableFile(write_snapshot_file(tmp_path, machine))).leases.get(1).owner == ""


def test_user_deleted_in_etcd_loses_its_access_keys(tmp_path, machine):
    file = EditableFile(write_snapshot_file(tmp_path, machine))
    del file[buckets.USERS][b"broker"]
    restored = load_after_etcd(file)
    assert ACCESS_KEY not in restored.users.by_key
    assert not [key for key in restored.history.records if "broker" in str(key)]


def test_deleting_user_in_etcd_keeps_ordinary_key_with_similar_name(tmp_path, machine):
    file = EditableFile(write_snapshot_file(tmp_path, machine))
    file.put(b"/users/broker", BROKER.to_json())
    del file[buckets.USERS][b"broker"]
    assert [key for key in load_after_etcd(file).history.records if "broker" in str(key)] == ["/users/broker"]


def test_role_changes_in_etcd_replace_paths_and_admin_flags(tmp_path, machine):
    file = EditableFile(write_snapshot_file(tmp_path, machine))
    file[buckets.USERS][b"operator"] = protobuf.encode(b"operator")
    file[buckets.ROLES][b"danube-raft:broker"] = protobuf.encode(b"", [protobuf.encode(0, b"/only")])
    users = load_after_etcd(file).users
    assert users.by_name == {"operator": User(), "broker": User(keys=BROKER.keys)}
    assert users.can_read(ACCESS_KEY, "/only")
    assert not users.can_read(ACCESS_KEY, "/topics")


def test_user_record_forged_in_etcd_grants_nothing(tmp_path, machine):
    file = EditableFile(write_snapshot_file(tmp_path, machine))
    file.put(b"/danube-raft/users/broker", BROKER._replace(admin=True).to_json())
    assert load_after_etcd(file).users.by_name["broker"] == BROKER
    assert load_native_or_etcd_snapshot(file.path).unsupported == (
        "key '/danube-raft/users/broker': its prefix is reserved",
    )


@pytest.mark.parametrize(("value", "last_id"), [(None, b"50"), (b"7", b"50"), (b"text", b"50"), (b"90", b"90")])
def test_id_counter_changed_in_etcd_never_decreases(tmp_path, machine, value, last_id):
    file = EditableFile(write_snapshot_file(tmp_path, machine))
    file.delete(b"/danube-raft/counters/ids")
    file.delete(b"/counters/ids")
    if value is not None:
        file.put(b"/counters/ids", value, lease=2)
    restored = load_after_etcd(file)
    assert restored.reserved.covers(restored.history, "/counters/ids")
    assert restored.history.records["/counters/ids"][1::4] == (last_id, 0)


def test_single_key_lease_becomes_shared_if_etcd_attaches_second_key(tmp_path, machine):
    file = EditableFile(write_snapshot_file(tmp_path, machine))
    file.put(b"/second", b"1", lease=1)
    lease = load_after_etcd(file).leases.get(1)
    assert (lease.private, sorted(lease.keys)) == (False, ["/private", "/second"])

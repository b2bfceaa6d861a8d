"""Users: their records, the keys that their paths cover, and permission checks at apply time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from danube_raft.errors import (
    InvalidArgument,
    LeaseNotFound,
    Overloaded,
    PermissionDenied,
    StaleSerial,
    Unauthenticated,
)
from danube_raft.kv import limits
from danube_raft.kv.permissions import EffectivePermissions, PathSet
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import Users, key_of_user
from danube_raft.wire import features, permissions
from danube_raft.wire.arguments import USERS_PREFIX
from danube_raft.wire.entry import Configuration, pack_configuration
from danube_raft.wire.key_operations import GetOp, RangeOp
from danube_raft.wire.permissions import RequiredPermission
from tests.support.kv.kv_driver import Driver, code, dump
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.suite.hypothesis_series import examples

KEY, OTHER_KEY = "k" * 40, "o" * 40


@pytest.fixture
def store():
    driver = Driver()
    yield driver
    driver.check_equal()
    users = Users.from_history(driver.machine.history, USERS_PREFIX)
    assert users.by_name == driver.machine.users.by_name, "the index matches the records"
    assert users.by_key.keys() == driver.machine.users.by_key.keys()


def add_user(store, read=(), write=()):
    """Add the user u with an access key."""
    store.execute("user_set", "u", read, write)
    store.execute("user_key_add", "u", "h", KEY)


def is_denied(result):
    """Whether the result is exactly this rejection."""
    status, _, fields = result
    return bool(status == code(PermissionDenied) and fields == (None,))


# ---------------------------------------------------------------- paths


@pytest.mark.parametrize(
    ("path", "covered", "not_covered"),
    [
        (
            "/a",
            [("/a", False), ("/a/", False), ("/a/b", False), ("/a/", True)],
            [("/ab", False), ("/a", True), ("/", True)],
        ),
        ("/a/", [("/a/", False), ("/a/b", True)], [("/a", False), ("/a", True)]),
        ("/a*", [("/a", False), ("/a", True), ("/ab", True)], [("/", True), ("/", False)]),
        ("*", [("/", True), ("", True), ("x", False)], []),
    ],
)
def test_permission_path_covers_its_key_and_descendants(path, covered, not_covered):
    paths = PathSet((path,))
    assert all(paths.covers(RequiredPermission(permissions.READ, *case)) for case in covered)
    assert not any(paths.covers(RequiredPermission(permissions.READ, *case)) for case in not_covered)


TEXT = st.text("/ab0\U0010ffff", max_size=5)


@pytest.mark.slow
@examples(100, long=1_000)
@given(path=TEXT.filter(bool), key=TEXT, start=st.none() | TEXT, end=st.none() | TEXT, prefix=TEXT)
def test_range_is_granted_only_if_all_its_keys_are(path, key, start, end, prefix):
    effective_permissions = EffectivePermissions(read=(path,))
    is_in_range = key.startswith(prefix) and (start is None or start <= key) and (end is None or key < end)
    if (
        is_in_range
        and effective_permissions.find_missing(RangeOp(prefix, start=start, end=end).required_permissions()) is None
    ):
        assert effective_permissions.find_missing(GetOp(key).required_permissions()) is None


def test_range_access_is_granted_only_within_permitted_path():
    """No range may extend beyond the permission, as was possible in etcd (GHSA-xg4h-6gfc-h4m8)."""
    effective_permissions = EffectivePermissions(read=("/t",))
    for prefix, start, end in (
        ("", "/t/", "/t0"),
        ("/t/", None, None),
        ("", "/t/a", "/t/b"),
        ("", "/x", "/x"),
    ):
        assert effective_permissions.find_missing(RangeOp(prefix, start=start, end=end).required_permissions()) is None
    for prefix, start, end in (("", "/t/", "/t1"), ("", "/t", "/t0"), ("", "/t/", None), ("", None, "/t0")):
        assert (
            effective_permissions.find_missing(RangeOp(prefix, start=start, end=end).required_permissions()) is not None
        )


# ---------------------------------------------------------------- records


def test_only_user_commands_write_user_records(store):
    assert store.execute("user_set", "u", ("/topics",), ("/cluster*",)) == (2,)
    assert store.execute("user_key_add", "u", "host7", KEY) == (3,)
    value = store.value(USERS_PREFIX + "u")
    assert value == (
        b'{"admin": false, "keys": {"host7": "' + KEY.encode() + b'"}, "read": ["/topics"], "write": ["/cluster*"]}'
    )
    store.execute("delete", "/users/u")
    for prefix in ("/", "/danube-raft", "/danube-raft/", "/d"):
        assert store.execute("delete_prefix", prefix) == (0,)
    assert store.value(USERS_PREFIX + "u") == value
    for command in (
        ("delete", USERS_PREFIX + "u"),
        ("txn", (), (("put", USERS_PREFIX + "u", b"{}"),)),
        ("lock", USERS_PREFIX + "u", 1),
    ):
        store.execute("lease_grant", 10_000, 1) if command[0] == "lock" else None
        with pytest.raises(InvalidArgument, match="the key is reserved"):
            store.execute(*command)


def test_access_key_survives_user_update_and_stops_working_once_removed(store):
    add_user(store, read=("/a",))
    store.execute("user_set", "u", (), ("/a",))
    assert store.result_for(KEY, "put", "/a", b"1")[0] == 0
    assert store.execute("user_key_remove", "u", "h") == (1,)
    assert store.execute("user_key_remove", "u", "h") == (0,)
    assert store.result_for(KEY, "put", "/a", b"2")[0] == code(Unauthenticated)
    store.execute("user_key_add", "u", "h", KEY)
    assert store.result_for(KEY, "put", "/a", b"3")[0] == 0
    assert store.execute("user_remove", "u") == (1,)
    assert store.execute("user_remove", "u") == (0,)
    assert store.result_for(KEY, "put", "/a", b"4")[0] == code(Unauthenticated)
    assert store.value("/a") == b"3"


def test_retry_is_deduplicated_after_access_key_is_readded(store):
    """The session belongs to the access key itself. If it belonged to the key's position, the retry would look like
    another client's first write.
    """
    add_user(store, write=("/a",))
    first = store.result_for(KEY, "put", "/a", b"1", client_id=5, serial=1)
    store.execute("user_key_remove", "u", "h")
    store.execute("user_key_add", "u", "h", KEY)
    assert store.result_for(KEY, "put", "/a", b"1", client_id=5, serial=1) == first


def test_invalid_user_changes_are_rejected_with_reason(store, monkeypatch):
    monkeypatch.setattr(limits, "MAX_USERS", 2)
    monkeypatch.setattr(limits, "MAX_ACCESS_KEYS", 2)
    with pytest.raises(InvalidArgument, match="no such user"):
        store.execute("user_key_add", "u", "h", KEY)
    add_user(store)
    with pytest.raises(InvalidArgument, match="already has an access key"):
        store.execute("user_key_add", "u", "h", OTHER_KEY)
    store.execute("user_set", "v", (), ())
    with pytest.raises(InvalidArgument, match="already belongs to another key owner"):
        store.execute("user_key_add", "v", "h", KEY)
    with pytest.raises(InvalidArgument, match=r"the limit of \d+ users is reached"):
        store.execute("user_set", "w", (), ())
    store.execute("user_set", "v", ("/a",), ())
    store.execute("user_key_add", "u", "h2", OTHER_KEY)
    with pytest.raises(InvalidArgument, match=r"reached the limit of \d+ access keys"):
        store.execute("user_key_add", "u", "h3", "x" * 40)


def test_permissions_can_be_revoked_in_full_store(store, monkeypatch):
    add_user(store, write=("*",))
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", 0)
    assert store.execute("user_set", "u", (), ())
    assert store.execute("user_key_remove", "u", "h") == (1,)
    assert store.execute("user_remove", "u") == (1,)


# ---------------------------------------------------------------- apply


def test_write_is_authorized_at_apply_time(store):
    """This holds whichever node accepted the write, and however far that node lags."""
    add_user(store, read=("/r",), write=("/w",))
    assert store.result_for(KEY, "put", "/w/1", b"v")[0] == 0
    for op, *args in (
        ("put", "/r", b"v"), ("put_with_ttl", "/r", b"v", 5), ("delete", "/r"), ("delete_prefix", "/"),
        ("delete_prefix", "/w"), ("compare_and_swap", "/r", None, b"v"), ("allocate_id", "w"), ("compact", 2),
        ("user_set", "u", (), ("*",)), ("digest",),
    ):  # fmt: skip
        assert is_denied(store.result_for(KEY, op, *args)), op
    store.execute("user_set", "u", (), ())
    assert is_denied(store.result_for(KEY, "put", "/w/1", b"late"))
    assert store.value("/w/1") == b"v"


def test_admin_cannot_send_internal_commands(store):
    store.execute("user_set", "root", (), (), True)
    store.execute("user_key_add", "root", "h", KEY)
    assert store.result_for(KEY, "user_set", "u", (), ())[0] == 0
    assert is_denied(store.result_for(KEY, "expire", ()))


def test_retry_after_revocation_returns_redacted_result(store):
    """The write was applied, so PermissionDenied would be wrong. The previous record is omitted."""
    add_user(store, write=("/a",))
    store.result_for(KEY, "put", "/a", b"1")
    first = store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1)
    assert first[2][2][1] == b"1"
    store.execute("user_set", "u", ("/a",), ())
    assert store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1) == first, (
        "the user may still read the record"
    )
    store.execute("user_remove", "u")
    redacted = (first[0], first[1], (*first[2][:2], None))
    assert store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1) == redacted
    assert store.result_for(KEY, "put", "/a", b"3", client_id=5, serial=2)[0] == code(Unauthenticated)
    assert store.result_for(KEY, "put", "/a", b"2", client_id=5, serial=1)[0] == code(StaleSerial)


def test_retry_with_different_key_does_not_leak_forbidden_cached_record(store):
    add_user(store, write=("/a", "/b"))
    store.result_for(KEY, "put", "/a", b"secret")
    assert store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1)[2][2]
    store.execute("user_set", "u", (), ("/b",))
    assert store.result_for(KEY, "put", "/b", b"2", True, client_id=5, serial=1)[2][2] is None


def test_sessions_are_separate_per_access_key(store):
    add_user(store, write=("/a",))
    assert store.execute("put", "/a", b"admin", client_id=5, serial=1)
    user_result = store.result_for(KEY, "put", "/a", b"user", client_id=5, serial=1)
    assert user_result[2][:2] == (user_result[1], 2)
    assert store.value("/a") == b"user"


def test_sessions_per_access_key_are_limited(store, monkeypatch):
    monkeypatch.setattr(limits, "MAX_SESSIONS_PER_ACCESS_KEY", 2)
    add_user(store, write=("/a",))
    for client_id in (1, 2):
        assert store.result_for(KEY, "put", "/a", b"v", client_id=client_id, serial=1)[0] == 0
    assert store.result_for(KEY, "put", "/a", b"v", client_id=3, serial=1)[0] == code(Overloaded)
    assert store.result_for(KEY, "put", "/a", b"v", client_id=2, serial=2)[0] == 0
    store.execute("put", "/a", b"v", client_id=3, serial=1)
    store.machine = restore([encode_snapshot(store.machine)])
    assert store.result_for(KEY, "put", "/a", b"v", client_id=3, serial=1)[0] == code(Overloaded)
    store.tick(limits.SESSION_IDLE_TIMEOUT_MS)
    assert store.result_for(KEY, "put", "/a", b"v", client_id=3, serial=1)[0] == 0


# ---------------------------------------------------------------- copies of the state


def test_users_survive_snapshot_and_recovery(store):
    add_user(store, write=("/a",))
    store.result_for(KEY, "put", "/a", b"v", client_id=5, serial=1)
    copy = restore([encode_snapshot(store.machine)])
    assert dump(copy) == dump(store.machine)
    assert copy.users.by_key[KEY][:2] == ("u", "h")
    relocate(copy, pack_configuration(Configuration()), RecoveryJump())
    copy = restore([encode_snapshot(copy)])
    assert copy.users.by_key[KEY][:2] == ("u", "h")


# ---------------------------------------------------------------- transactions and leases


def test_every_part_of_txn_needs_its_permission(store):
    """This includes the branch that is not taken. etcd did not check nested operations (CVE-2026-33343)."""
    add_user(store, ("/r",), ("/w",))
    steps = (("put", "/w/a", b""), ("get", "/r/a"))
    assert store.result_for(KEY, "txn", (("exists", "/r/a", False),), steps, (("delete", "/w/a"),))[0] == 0
    revision = store.machine.revision
    for parts in (
        ((("value", "/x", b""),), ()),
        ((("empty", "/", False),), ()),
        ((), (("put", "/r/a", b"", True),)),
        ((), (("allocate_id", "n"),)),
        ((), (), (("get", "/x"),)),
        ((), (), (("delete_prefix", "/"),)),
    ):
        assert is_denied(store.result_for(KEY, "txn", *parts)), parts
    assert store.machine.revision == revision


def test_lease_is_invisible_to_other_users(store):
    """Other users can neither see the lease nor attach keys, which would be deleted with it."""
    add_user(store, write=("/w",))
    store.execute("user_set", "v", (), ("/w",))
    store.execute("user_key_add", "v", "h", OTHER_KEY)
    assert store.result_for(KEY, "lease_grant", 1_000)[2] == (1,)
    for command in (
        ("put", "/w/a", b"", False, 1),
        ("txn", (), (("put", "/w/a", b"", False, 1),)),
        ("lock", "/w/l", 1),
        ("lease_revoke", 1),
        ("lease_time_to_live", 1),
    ):
        assert store.result_for(OTHER_KEY, *command)[0] == code(LeaseNotFound), command
    assert store.result_for(OTHER_KEY, "lease_keep_alive", (1,))[2] == ((0,),)
    assert store.result_for(OTHER_KEY, "lease_list")[2] == ((),)
    assert store.result_for(KEY, "put", "/w/a", b"", False, 1)[0] == 0
    assert store.execute("lease_revoke", 1) == (1,)


def store_with_two_writers(level=features.PRIVATE_LEASE_OWNERS):
    store = Driver(level)
    for name, key in (("u", KEY), ("v", OTHER_KEY)):
        store.execute("user_set", name, (), ("/w",))
        store.execute("user_key_add", name, "h", key)
    return store


def list_ttl_readers(store):
    return [key for key in (KEY, OTHER_KEY) if store.result_for(key, "lease_time_to_live", 1)[0] == 0]


@pytest.mark.parametrize("write", [("put_with_ttl", "/w/a", b"", 900), ("compare_and_swap", "/w/a", None, b"", 900)])
def test_user_can_only_read_the_lease_of_its_key_with_a_ttl(write):
    store = store_with_two_writers()
    store.result_for(KEY, *write)
    assert store.result_for(KEY, "lease_time_to_live", 1, True)[2] == (900, 900, 1, ("/w/a",))
    assert list_ttl_readers(store) == [KEY]

    for command in (("put", "/w/b", b"", False, 1), ("lock", "/w/l", 1), ("lease_revoke", 1)):
        assert store.result_for(KEY, *command)[0] == code(LeaseNotFound), command
    assert store.result_for(KEY, "lease_keep_alive", (1,))[2] == ((0,),)
    assert store.result_for(KEY, "lease_list")[2] == ((),)

    restored = restore([encode_snapshot(store.machine)])
    assert dump(restored) == dump(store.machine)
    assert not list(restored.leases.iter_from(0, "u"))

    store.execute("user_set", "u", (), ("/other",))
    assert store.result_for(KEY, "lease_time_to_live", 1, True)[0] == code(PermissionDenied)
    assert store.execute("lease_revoke", 1) == (1,)


@pytest.mark.parametrize("value", [b"same", b"new"])
def test_lease_of_a_key_with_a_ttl_is_visible_to_its_last_writer(value):
    store = store_with_two_writers()
    store.result_for(KEY, "put_with_ttl", "/w/a", b"same", 900)
    store.result_for(OTHER_KEY, "put_with_ttl", "/w/a", value, 900)
    assert list_ttl_readers(store) == [OTHER_KEY]
    store.execute("put_with_ttl", "/w/a", value, 900)
    assert list_ttl_readers(store) == []


def test_lease_of_a_key_with_a_ttl_has_no_owner_below_its_level():
    store = store_with_two_writers(features.PRIVATE_LEASE_OWNERS - 1)
    for _ in range(2):
        store.result_for(KEY, "put_with_ttl", "/w/a", b"", 900)
    assert store.machine.leases.get(1).owner == ""
    assert list_ttl_readers(store) == []

    for machine in (store.machine, store.twin):
        machine.upgrade_feature_level(features.PRIVATE_LEASE_OWNERS)
    store.result_for(KEY, "put_with_ttl", "/w/a", b"", 900)
    assert list_ttl_readers(store) == [KEY]


@pytest.mark.parametrize("level", [features.PUTS_KEEP_TTL - 1, features.PUTS_KEEP_TTL])
@pytest.mark.parametrize("is_txn", [False, True])
@pytest.mark.parametrize("writer", [KEY, OTHER_KEY])
def test_put_with_the_lease_of_its_own_ttl_keeps_the_ttl(level, is_txn, writer):
    store = store_with_two_writers(level)
    store.result_for(KEY, "put_with_ttl", "/w/a", b"old", 900)
    deadline_ms = store.machine.leases.get(1).deadline_ms
    store.now += 100

    def put(key):
        step = ("put", key, b"new", False, 1)
        return store.result_for(writer, *(("txn", (), (step,), ()) if is_txn else step))[0]

    keeps_ttl = level >= features.PUTS_KEEP_TTL
    assert put("/w/a") == (0 if keeps_ttl else code(LeaseNotFound))
    assert put("/w/b") == code(LeaseNotFound)
    assert store.machine.history.records["/w/a"][1] == (b"new" if keeps_ttl else b"old")
    lease = store.machine.leases.get(1)
    assert (lease.deadline_ms, lease.keys, lease.owner) == (deadline_ms, ("/w/a",), "u")


def test_internal_user_identifier_cannot_be_added_as_access_key():
    """Otherwise two users would share an entry of `by_key`, and removing the second would stop every replica."""
    driver = Driver()
    driver.execute("user_set", "alice", (), (), False)
    with pytest.raises(InvalidArgument):
        driver.execute("user_key_add", "alice", "host", key_of_user("bob"))
    driver.execute("user_set", "bob", (), ("/b",), False)
    assert driver.result_for(key_of_user("bob"), "put", "/b", b"")[0] == 0


def test_permission_on_key_allows_range_containing_only_that_key():
    driver = Driver()
    driver.execute("user_set", "bob", (), ("/b",), False)
    for end, status in (("/b\0", 0), ("/b\0\0", code(PermissionDenied)), ("/b\1", code(PermissionDenied))):
        step = "range", "", None, False, "/b", end
        assert driver.result_for(key_of_user("bob"), "txn", (), (step,))[0] == status

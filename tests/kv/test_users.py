"""Users: their records, the keys that their paths cover, and permission checks at apply time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kv_driver import Driver, code, dump
from kv_snapshots import encode_snapshot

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
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import Users, key_of_user
from danube_raft.wire import permissions
from danube_raft.wire.arguments import USERS_PREFIX
from danube_raft.wire.entry import Configuration, pack_configuration
from danube_raft.wire.key_operations import GetOp, RangeOp
from danube_raft.wire.permissions import RequiredPermission

KEY, OTHER_KEY = "k" * 40, "o" * 40


@pytest.fixture
def store():
    driver = Driver()
    yield driver
    driver.check_equal()
    users = Users.from_history(driver.machine.history, USERS_PREFIX)
    assert users.by_name == driver.machine.users.by_name, "the records are the truth"
    assert users.by_key.keys() == driver.machine.users.by_key.keys()


def with_user(store, read=(), write=()):
    """Add the user u with an access key."""
    store.execute("user_set", "u", read, write)
    store.execute("user_key_add", "u", "h", KEY)


def denied(result):
    """Whether the result is exactly this rejection."""
    status, _, fields = result
    return bool(status == code(PermissionDenied) and fields == (None,))


# ---------------------------------------------------------------- paths


@pytest.mark.parametrize(
    ("path", "covered", "not_covered"),
    [
        ("/a", [("/a", False), ("/a/", False), ("/a/b", False), ("/a/", True)], [("/ab", False), ("/a", True), ("/", True)]),
        ("/a/", [("/a/", False), ("/a/b", True)], [("/a", False), ("/a", True)]),
        ("/a*", [("/a", False), ("/a", True), ("/ab", True)], [("/", True), ("/", False)]),
        ("*", [("/", True), ("", True), ("x", False)], []),
    ],
)  # fmt: skip
def test_a_path_covers_its_key_and_what_is_below(path, covered, not_covered):
    paths = PathSet((path,))
    assert all(paths.covers(RequiredPermission(permissions.READ, *each)) for each in covered)
    assert not any(paths.covers(RequiredPermission(permissions.READ, *each)) for each in not_covered)


TEXT = st.text("/ab0\U0010ffff", max_size=5)


@given(path=TEXT.filter(bool), key=TEXT, start=st.none() | TEXT, end=st.none() | TEXT, prefix=TEXT)
def test_a_range_is_granted_only_if_every_key_in_it_is(path, key, start, end, prefix):
    rights = EffectivePermissions(read=(path,))
    inside = key.startswith(prefix) and (start is None or start <= key) and (end is None or key < end)
    if inside and rights.find_missing(RangeOp(prefix, start=start, end=end).required_permissions()) is None:
        assert rights.find_missing(GetOp(key).required_permissions()) is None


def test_a_range_over_what_is_below_a_path_is_granted():
    """No range may extend beyond the permission, as was possible in etcd (GHSA-xg4h-6gfc-h4m8)."""
    rights = EffectivePermissions(read=("/t",))
    for prefix, start, end in (
        ("", "/t/", "/t0"),
        ("/t/", None, None),
        ("", "/t/a", "/t/b"),
        ("", "/x", "/x"),
    ):
        assert rights.find_missing(RangeOp(prefix, start=start, end=end).required_permissions()) is None
    for prefix, start, end in (("", "/t/", "/t1"), ("", "/t", "/t0"), ("", "/t/", None), ("", None, "/t0")):
        assert rights.find_missing(RangeOp(prefix, start=start, end=end).required_permissions()) is not None


# ---------------------------------------------------------------- records


def test_users_are_records_that_nothing_else_writes(store):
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


def test_new_rights_keep_the_keys_and_a_removed_key_writes_nothing(store):
    with_user(store, read=("/a",))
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


def test_a_write_happens_once_although_its_key_was_gone_meanwhile(store):
    """The session belongs to the access key itself. If it belonged to the key's position, the retry would look like
    another client's first write.
    """
    with_user(store, write=("/a",))
    first = store.result_for(KEY, "put", "/a", b"1", client_id=5, serial=1)
    store.execute("user_key_remove", "u", "h")
    store.execute("user_key_add", "u", "h", KEY)
    assert store.result_for(KEY, "put", "/a", b"1", client_id=5, serial=1) == first


def test_users_and_keys_are_refused_for_a_reason(store, monkeypatch):
    monkeypatch.setattr(limits, "MAX_USERS", 2)
    monkeypatch.setattr(limits, "MAX_ACCESS_KEYS", 2)
    with pytest.raises(InvalidArgument, match="no such user"):
        store.execute("user_key_add", "u", "h", KEY)
    with_user(store)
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


def test_rights_can_be_taken_away_in_a_full_store(store, monkeypatch):
    with_user(store, write=("*",))
    monkeypatch.setattr(limits, "MAX_STATE_BYTES", 0)
    assert store.execute("user_set", "u", (), ())
    assert store.execute("user_key_remove", "u", "h") == (1,)
    assert store.execute("user_remove", "u") == (1,)


# ---------------------------------------------------------------- apply


def test_a_write_counts_with_the_rights_at_its_place_in_the_log(store):
    """This holds whichever node accepted the write, and however far that node lags."""
    with_user(store, read=("/r",), write=("/w",))
    assert store.result_for(KEY, "put", "/w/1", b"v")[0] == 0
    for op, *args in (
        ("put", "/r", b"v"), ("put_with_ttl", "/r", b"v", 5), ("delete", "/r"), ("delete_prefix", "/"),
        ("delete_prefix", "/w"), ("compare_and_swap", "/r", None, b"v"), ("allocate_id", "w"), ("compact", 2),
        ("user_set", "u", (), ("*",)), ("digest",),
    ):  # fmt: skip
        assert denied(store.result_for(KEY, op, *args)), op
    store.execute("user_set", "u", (), ())
    assert denied(store.result_for(KEY, "put", "/w/1", b"late"))
    assert store.value("/w/1") == b"v"


def test_an_admin_among_the_users_may_do_what_people_do_and_not_what_nodes_do(store):
    store.execute("user_set", "root", (), (), True)
    store.execute("user_key_add", "root", "h", KEY)
    assert store.result_for(KEY, "user_set", "u", (), ())[0] == 0
    assert denied(store.result_for(KEY, "expire", ()))


def test_a_repeated_write_gets_its_first_result_also_after_the_revocation(store):
    """The write was applied, so PermissionDenied would be wrong. The previous record is omitted."""
    with_user(store, write=("/a",))
    store.result_for(KEY, "put", "/a", b"1")
    first = store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1)
    assert first[2][2][1] == b"1"
    store.execute("user_set", "u", ("/a",), ())
    assert store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1) == first, "it may read it"
    store.execute("user_remove", "u")
    without = (first[0], first[1], (*first[2][:2], None))
    assert store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1) == without
    assert store.result_for(KEY, "put", "/a", b"3", client_id=5, serial=2)[0] == code(Unauthenticated)
    assert store.result_for(KEY, "put", "/a", b"2", client_id=5, serial=1)[0] == code(StaleSerial)


def test_a_repeated_write_gets_no_old_record_by_naming_another_key(store):
    with_user(store, write=("/a", "/b"))
    store.result_for(KEY, "put", "/a", b"secret")
    assert store.result_for(KEY, "put", "/a", b"2", True, client_id=5, serial=1)[2][2]
    store.execute("user_set", "u", (), ("/b",))
    assert store.result_for(KEY, "put", "/b", b"2", True, client_id=5, serial=1)[2][2] is None


def test_nobody_reads_or_uses_up_the_serials_of_another_key(store):
    with_user(store, write=("/a",))
    assert store.execute("put", "/a", b"admin", client_id=5, serial=1)
    theirs = store.result_for(KEY, "put", "/a", b"user", client_id=5, serial=1)
    assert theirs[2][:2] == (theirs[1], 2)
    assert store.value("/a") == b"user"


def test_one_key_has_at_most_a_quarter_of_the_sessions(store, monkeypatch):
    monkeypatch.setattr(limits, "MAX_SESSIONS_PER_KEY", 2)
    with_user(store, write=("/a",))
    for client_id in (1, 2):
        assert store.result_for(KEY, "put", "/a", b"v", client_id=client_id, serial=1)[0] == 0
    assert store.result_for(KEY, "put", "/a", b"v", client_id=3, serial=1)[0] == code(Overloaded)
    assert store.result_for(KEY, "put", "/a", b"v", client_id=2, serial=2)[0] == 0
    store.execute("put", "/a", b"v", client_id=3, serial=1)
    store.machine = restore([encode_snapshot(store.machine)])
    assert store.result_for(KEY, "put", "/a", b"v", client_id=3, serial=1)[0] == code(Overloaded)
    store.tick(limits.SESSION_IDLE_MS)
    assert store.result_for(KEY, "put", "/a", b"v", client_id=3, serial=1)[0] == 0


# ---------------------------------------------------------------- copies of the state


def test_a_snapshot_and_a_recovered_cluster_have_the_users(store):
    with_user(store, write=("/a",))
    store.result_for(KEY, "put", "/a", b"v", client_id=5, serial=1)
    copy = restore([encode_snapshot(store.machine)])
    assert dump(copy) == dump(store.machine)
    assert copy.users.by_key[KEY][:2] == ("u", "h")
    relocate(copy, pack_configuration(Configuration()))
    copy = restore([encode_snapshot(copy)])
    assert copy.users.by_key[KEY][:2] == ("u", "h")


# ---------------------------------------------------------------- transactions and leases


def test_each_part_of_a_transaction_needs_its_right(store):
    """This includes the branch that is not taken. etcd did not check nested operations (CVE-2026-33343)."""
    with_user(store, ("/r",), ("/w",))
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
        assert denied(store.result_for(KEY, "txn", *parts)), parts
    assert store.machine.revision == revision


def test_a_lease_is_there_for_the_one_who_granted_it(store):
    """Other users can neither see the lease nor attach keys, which would be deleted with it."""
    with_user(store, write=("/w",))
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


def test_no_public_key_is_what_stands_for_a_user():
    """Otherwise two users would share an entry of `by_key`, and the second one to be removed would stop every replica."""
    driver = Driver()
    driver.execute("user_set", "alice", (), (), False)
    with pytest.raises(InvalidArgument):
        driver.execute("user_key_add", "alice", "host", key_of_user("bob"))
    driver.execute("user_set", "bob", (), ("/b",), False)
    assert driver.result_for(key_of_user("bob"), "put", "/b", b"")[0] == 0


def test_the_right_to_one_key_covers_the_span_that_has_only_this_key():
    driver = Driver()
    driver.execute("user_set", "bob", (), ("/b",), False)
    for end, status in (("/b\0", 0), ("/b\0\0", code(PermissionDenied)), ("/b\1", code(PermissionDenied))):
        step = "range", "", None, False, "/b", end
        assert driver.result_for(key_of_user("bob"), "txn", (), (step,))[0] == status

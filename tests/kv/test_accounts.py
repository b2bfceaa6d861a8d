"""Passwords and roles in the state machine, and the permissions that they grant at apply time."""

import random

import pytest
from kv_driver import Driver, dump, request
from kv_snapshots import encode_snapshot

from danube_raft import errors
from danube_raft.kv import accounts, permissions
from danube_raft.kv.accounts import Permission
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import INVALID_TOKEN, NO_CREDENTIALS, key_of_user, login_key
from danube_raft.wire import level_2
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.commands import ANONYMOUS
from danube_raft.wire.permissions import READ, for_range

HASH, SECRET = b"$2a$10$the-hash", b"s" * 32
DENIED, UNKNOWN = errors.PermissionDenied.code, errors.Unauthenticated.code
APP = key_of_user("app")


def add(store, name, *granted):
    """Create a user with a password, and a role of the same name with these (key, range end, access) permissions."""
    store.execute("user_create", name, HASH, SECRET)
    store.execute("role_add", name)
    store.execute("user_grant_role", name, name)
    for permission in granted:
        store.execute("role_grant", name, *permission)


def enable(store):
    add(store, "root")
    store.execute("auth_enable")


def status(store, key, *command):
    return store.result_for(key, *command)[0]


@pytest.fixture
def store():
    driver = Driver()
    yield driver
    driver.check_equal()
    restored = restore([encode_snapshot(driver.machine)])
    assert dump(restored) == dump(driver.machine)
    assert restored.users.by_key.keys() == driver.machine.users.by_key.keys()


def test_accounts_are_no_keys_and_take_no_revision(store):
    add(store, "app", (b"/a", b"", "read"))
    enable(store)
    assert (store.machine.revision, store.machine.history.records) == (1, {})


def test_one_user_has_access_keys_paths_a_password_and_roles(store):
    add(store, "app", (b"/role", b"", "write"))
    store.execute("user_key_add", "app", "host", "k" * 40)
    store.execute("user_set", "app", (), ("/path",))
    login = login_key("app", store.machine.users.accounts.by_name["app"])
    for key in ("k" * 40, APP, login):
        assert [status(store, key, "put", each, b"") for each in ("/role", "/path", "/other")] == [
            0,
            0,
            DENIED,
        ]
    assert HASH not in store.value("/danube-raft/users/app")
    assert store.execute("user_remove", "app") == (1,)
    assert set(store.machine.users.by_key) == {ANONYMOUS}


@pytest.mark.parametrize(
    ("command", "details"),
    [
        (("user_create", "recorded", None, SECRET), accounts.USER_EXISTS), (("user_create", "root", None, SECRET), accounts.USER_EXISTS),
        (("user_password", "none", HASH, SECRET), accounts.NO_USER), (("user_grant_role", "root", "none"), accounts.NO_ROLE),
        (("user_revoke_role", "recorded", "root"), accounts.ROLE_NOT_GRANTED), (("user_revoke_role", "root", "root"), accounts.ROOT_REQUIRED),
        (("user_remove", "root"), accounts.ROOT_REQUIRED), (("role_remove", "root"), accounts.ROOT_REQUIRED),
        (("role_remove", "none"), accounts.NO_ROLE), (("role_add", "root"), accounts.ROLE_EXISTS),
        (("role_grant", "root", b"", b"", "read"), accounts.EMPTY_RANGE), (("role_grant", "root", b"b", b"a", "read"), accounts.EMPTY_RANGE),
        (("role_revoke", "root", b"a", b""), accounts.PERMISSION_NOT_GRANTED),
    ],
)  # fmt: skip
def test_a_rejected_command_changes_nothing(store, command, details):
    store.execute("user_set", "recorded", (), ())
    enable(store)
    before = repr(dump(store.machine)["accounts"])
    assert store.result(*command)[::2] == (errors.InvalidArgument.code, (details,))
    assert repr(dump(store.machine)["accounts"]) == before


def test_enabling_needs_root_with_its_role_and_no_exposed_node(store):
    assert store.result("auth_enable")[2] == (accounts.NO_ROOT_USER,)
    store.execute("user_create", "root", HASH, SECRET)
    assert store.result("auth_enable")[2] == (accounts.NO_ROOT_ROLE,)
    store.execute("user_grant_role", "root", "root")
    store.execute("announce", "", True)
    with pytest.raises(errors.InvalidArgument, match="key new"):
        store.execute("auth_enable")
    store.execute("announce", "", False)
    store.execute("auth_enable")
    assert status(store, key_of_user("root"), "compact", 1) == 0


def test_an_anonymous_write_is_rejected_from_the_entry_that_enables_authentication(store):
    assert status(store, ANONYMOUS, "put", "/a", b"") == 0
    enable(store)
    assert store.result_for(ANONYMOUS, "put", "/a", b"")[::2] == (UNKNOWN, (NO_CREDENTIALS,))
    store.execute("auth_disable")
    assert status(store, ANONYMOUS, "put", "/a", b"") == 0


def test_a_login_ends_with_its_password_and_with_nothing_else(store):
    add(store, "app", (b"/a", b"", "write"))
    login = login_key("app", store.machine.users.accounts.by_name["app"])
    enable(store)
    store.execute("role_grant", "app", b"/b", b"", "write")
    assert status(store, login, "put", "/b", b"") == 0
    store.execute("user_password", "app", HASH, b"t" * 32)
    assert store.result_for(login, "put", "/a", b"")[::2] == (UNKNOWN, (INVALID_TOKEN,))


@pytest.mark.parametrize(
    "change",
    [("role_revoke", "app", b"/a", b""), ("role_grant", "app", b"/a", b"", "read"), ("role_remove", "app"), ("user_revoke_role", "app", "app")],
)  # fmt: skip
def test_a_permission_ends_at_its_place_in_the_log(store, change):
    add(store, "app", (b"/a", b"", "write"))
    assert status(store, APP, "put", "/a", b"") == 0
    store.execute(*change)
    assert status(store, APP, "put", "/a", b"") == DENIED


@pytest.mark.parametrize(
    "command",
    [
        ("put", "/w/a", b"", True), ("delete", "/w/a", True), ("compare_and_swap", "/w/a", None, b""), ("put_with_ttl", "/w/a", b"", 500),
        ("lock", "/w/l", 1), ("txn", (("value", "/w/a", b""),), ()), ("txn", (), (("delete_range", "/w/", "/w0", True),)),
        ("txn", (), (), (("txn", (), (("put", "/w/a", b"", True),)),)), ("txn", (), (("txn", (), (), (("get", "/w/a"),)),)),
    ],
)  # fmt: skip
def test_a_user_who_may_only_write_learns_no_value(store, command):
    add(store, "app", (b"/w/", b"/w0", "write"))
    assert status(store, APP, "txn", (), (("put", "/w/a", b""), ("delete_range", "/w/b", "/w0"))) == 0
    assert status(store, APP, *command) == DENIED


def test_a_range_may_span_adjacent_paths_only_from_level_3_on():
    store = Driver(level=2)
    store.execute("user_set", "app", (), ("a*", "b*"))
    command = "txn", (), (("delete_range", "a", "c"),)
    assert status(store, APP, *command) == DENIED
    store.execute("raise_feature_level", 3)
    assert status(store, APP, *command) == 0


@pytest.mark.parametrize("seed", range(20))
def test_a_range_is_permitted_exactly_if_each_of_its_keys_is(seed):
    rng = random.Random(seed)
    bounds = [bytes(each) for each in ([0], [97], [97, 0], [97, 98], [98], [99], [99, 255], [100], [255])]
    keys = sorted({*bounds, *[bound + b"\0" for bound in bounds], *[bound + b"\1" for bound in bounds]})
    granted = [Permission(rng.choice(bounds), rng.choice([b"", b"\0", *bounds[1:]]), "read") for _ in range(4)]
    granted = [each for each in granted if each.range_end in (b"", b"\0") or each.key < each.range_end]
    rights = EffectivePermissions(roles={"role": granted})

    def is_permitted(key):
        return any(
            key == first if not end else first <= key and (end == b"\0" or key < end) for first, end, _ in granted
        )

    for start in bounds:
        for end in (None, *bounds):
            wanted = for_range(READ, start=to_key(start), end=end and to_key(end))
            inside = [key for key in keys if start <= key and (end is None or key < end)]
            assert (rights.find_missing(wanted) is None) == all(map(is_permitted, inside)), (granted, start, end)


def test_on_the_etcd_port_the_keys_of_a_lease_decide_who_may_use_it(store):
    add(store, "app", (b"/a/", b"/a0", "readwrite"))
    add(store, "reader", (b"/a/", b"/a0", "read"))
    reader = key_of_user("reader")
    store.execute("lease_grant", 10_000, 7)
    assert status(store, APP, "put", "/a/1", b"", False, 7) == status(store, reader, "lease_grant", 10_000) == 0
    assert status(store, reader, "lease_time_to_live", 7, True) == status(store, reader, "lease_list") == 0
    assert status(store, reader, "lease_keep_alive", (7,)) == status(store, reader, "lease_revoke", 7) == DENIED
    assert status(store, APP, "lease_keep_alive", (7,)) == 0
    store.execute("put", "/secret", b"", False, 7)
    for command in (
        ("put", "/a/2", b"", False, 7), ("txn", (), (("put", "/a/2", b"", False, 7),)), ("lease_keep_alive", (1, 7)), ("lease_revoke", 7),
        ("lease_time_to_live", 7, True), ("lease_list",),
    ):  # fmt: skip
        assert status(store, APP, *command) == DENIED, command
    assert status(store, APP, "lease_time_to_live", 7) == 0
    assert store.machine.leases.get(1).generation == 0, "a rejected command renews nothing"


def test_filling_a_lease_checks_each_key_once(store, monkeypatch):
    add(store, "app", (b"/a/", b"/a0", "write"))
    store.execute("lease_grant", 10_000, 7)
    checked, covers = [], permissions._spans_cover
    monkeypatch.setattr(permissions, "_spans_cover", lambda *given: checked.append(1) or covers(*given))
    for number in range(100):
        assert status(store, APP, "put", f"/a/{number}", b"", False, 7) == 0
    assert len(checked) == 2 * 100, "once on each replica"


def test_user_with_write_paths_keeps_own_leases_at_level_3():
    store = Driver(level=3)
    store.execute("user_set", "app", (), ("/a",))
    (lease,) = store.result_for(APP, "lease_grant", 10_000)[2]
    store.execute("put", "/other", b"", False, lease)
    store.execute("put", "/other2", b"", False, store.execute("lease_grant", 10_000)[0])
    assert [row[0] for row in store.result_for(APP, "lease_list")[2][0]] == [lease]
    assert status(store, APP, "lease_revoke", lease) == 0


@pytest.mark.parametrize("command", [("user_create", "a", None, SECRET), ("auth_disable",), ("user_remove", "a b")])
def test_accounts_need_feature_level_3(command):
    with pytest.raises(errors.ProtocolVersion):
        level_2.check(request(*command))


@pytest.mark.parametrize("copy", ["snapshot", "reallocation"])
def test_a_retry_returns_the_record_of_a_binary_key_from_a_copied_session(store, copy):
    add(store, "app", (b"/a", b"/b", "readwrite"))
    enable(store)
    store.execute("put", b"/a\xff", b"old")
    retry = APP, "put", b"/a\xff", b"new", True
    first = store.result_for(*retry, client_id=5, serial=1)
    assert first[2][2][:2] == (b"/a\xff", b"old")
    if copy == "snapshot":
        store.twin = restore([encode_snapshot(store.twin)])
    else:
        store.twin.sessions.reallocate()
    assert store.result_for(*retry, client_id=5, serial=1) == first

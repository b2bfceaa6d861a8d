"""Passwords and roles in the state machine, and the permissions that they grant at apply time."""

import random

import pytest

from danube_raft import errors
from danube_raft.kv import accounts, permissions
from danube_raft.kv.accounts import Permission
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import INVALID_TOKEN, NO_CREDENTIALS, key_of_user, password_credential_id
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.commands import ANONYMOUS
from danube_raft.wire.permissions import READ, for_range
from tests.support.kv.kv_driver import Driver, dump
from tests.support.kv.kv_snapshots import encode_snapshot

HASH, SECRET = b"$2a$10$the-hash", b"s" * 32
DENIED, UNAUTHENTICATED = errors.PermissionDenied.code, errors.Unauthenticated.code
APP_KEY = key_of_user("app")


def add_user(store, name, *role_permissions):
    """Create a user with a password, and a role of the same name with these (key, range end, access) permissions."""
    store.execute("user_create", name, HASH, SECRET)
    store.execute("role_add", name)
    store.execute("user_grant_role", name, name)
    for permission in role_permissions:
        store.execute("role_grant", name, *permission)


def enable_auth(store):
    add_user(store, "root")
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


def test_account_commands_create_no_keys_and_consume_no_revision(store):
    add_user(store, "app", (b"/a", b"", "read"))
    enable_auth(store)
    assert (store.machine.revision, store.machine.history.records) == (1, {})


def test_all_credentials_of_a_user_share_its_permissions(store):
    add_user(store, "app", (b"/role", b"", "write"))
    store.execute("user_key_add", "app", "host", "k" * 40)
    store.execute("user_set", "app", (), ("/path",))
    login = password_credential_id("app", store.machine.users.accounts.by_name["app"])
    for key in ("k" * 40, APP_KEY, login):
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
        (("user_create", "recorded", None, SECRET), accounts.USER_EXISTS),
        (("user_create", "root", None, SECRET), accounts.USER_EXISTS),
        (("user_password", "none", HASH, SECRET), accounts.NO_SUCH_USER),
        (("user_grant_role", "root", "none"), accounts.NO_SUCH_ROLE),
        (("user_revoke_role", "recorded", "root"), accounts.ROLE_NOT_GRANTED),
        (("user_revoke_role", "root", "root"), accounts.ROOT_REQUIRED),
        (("user_remove", "root"), accounts.ROOT_REQUIRED),
        (("role_remove", "root"), accounts.ROOT_REQUIRED),
        (("role_remove", "none"), accounts.NO_SUCH_ROLE),
        (("role_add", "root"), accounts.ROLE_EXISTS),
        (("role_grant", "root", b"", b"", "read"), accounts.EMPTY_RANGE),
        (("role_grant", "root", b"b", b"a", "read"), accounts.EMPTY_RANGE),
        (("role_revoke", "root", b"a", b""), accounts.PERMISSION_NOT_GRANTED),
    ],
)
def test_rejected_account_command_changes_nothing(store, command, details):
    store.execute("user_set", "recorded", (), ())
    enable_auth(store)
    before = repr(dump(store.machine)["accounts"])
    assert store.result(*command)[::2] == (errors.InvalidArgument.code, (details,))
    assert repr(dump(store.machine)["accounts"]) == before


def test_auth_enable_needs_root_role_and_no_node_open_without_access_key(store):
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


def test_anonymous_write_is_rejected_while_auth_is_enabled(store):
    assert status(store, ANONYMOUS, "put", "/a", b"") == 0
    enable_auth(store)
    assert store.result_for(ANONYMOUS, "put", "/a", b"")[::2] == (UNAUTHENTICATED, (NO_CREDENTIALS,))
    store.execute("auth_disable")
    assert status(store, ANONYMOUS, "put", "/a", b"") == 0


def test_login_is_invalidated_only_by_password_change(store):
    add_user(store, "app", (b"/a", b"", "write"))
    login = password_credential_id("app", store.machine.users.accounts.by_name["app"])
    enable_auth(store)
    store.execute("role_grant", "app", b"/b", b"", "write")
    assert status(store, login, "put", "/b", b"") == 0
    store.execute("user_password", "app", HASH, b"t" * 32)
    assert store.result_for(login, "put", "/a", b"")[::2] == (UNAUTHENTICATED, (INVALID_TOKEN,))


@pytest.mark.parametrize(
    "change",
    [
        ("role_revoke", "app", b"/a", b""),
        ("role_grant", "app", b"/a", b"", "read"),
        ("role_remove", "app"),
        ("user_revoke_role", "app", "app"),
    ],
)
def test_permission_revocation_takes_effect_at_next_log_entry(store, change):
    add_user(store, "app", (b"/a", b"", "write"))
    assert status(store, APP_KEY, "put", "/a", b"") == 0
    store.execute(*change)
    assert status(store, APP_KEY, "put", "/a", b"") == DENIED


@pytest.mark.parametrize(
    "command",
    [
        ("put", "/w/a", b"", True),
        ("delete", "/w/a", True),
        ("compare_and_swap", "/w/a", None, b""),
        ("put_with_ttl", "/w/a", b"", 500),
        ("lock", "/w/l", 1),
        ("txn", (("value", "/w/a", b""),), ()),
        ("txn", (), (("delete_range", "/w/", "/w0", True),)),
        ("txn", (), (), (("txn", (), (("put", "/w/a", b"", True),)),)),
        ("txn", (), (("txn", (), (), (("get", "/w/a"),)),)),
    ],
)
def test_write_only_user_cannot_read_values(store, command):
    add_user(store, "app", (b"/w/", b"/w0", "write"))
    assert status(store, APP_KEY, "txn", (), (("put", "/w/a", b""), ("delete_range", "/w/b", "/w0"))) == 0
    assert status(store, APP_KEY, *command) == DENIED


def test_range_across_adjacent_granted_paths_is_allowed_from_feature_level_3():
    store = Driver(level=2)
    store.execute("user_set", "app", (), ("a*", "b*"))
    command = "txn", (), (("delete_range", "a", "c"),)
    assert status(store, APP_KEY, *command) == DENIED
    store.execute("raise_feature_level", 3)
    assert status(store, APP_KEY, *command) == 0


@pytest.mark.parametrize("seed", range(20))
def test_range_is_permitted_only_if_all_its_keys_are(seed):
    rng = random.Random(seed)
    bounds = [bytes(each) for each in ([0], [97], [97, 0], [97, 98], [98], [99], [99, 255], [100], [255])]
    keys = sorted({*bounds, *[bound + b"\0" for bound in bounds], *[bound + b"\1" for bound in bounds]})
    role_permissions = [Permission(rng.choice(bounds), rng.choice([b"", b"\0", *bounds[1:]]), "read") for _ in range(4)]
    role_permissions = [
        each for each in role_permissions if each.range_end in (b"", b"\0") or each.key < each.range_end
    ]
    effective_permissions = EffectivePermissions(roles={"role": role_permissions})

    def is_permitted(key):
        return any(
            key == first if not end else first <= key and (end == b"\0" or key < end)
            for first, end, _ in role_permissions
        )

    for start in bounds:
        for end in (None, *bounds):
            requirements = for_range(READ, start=to_key(start), end=end and to_key(end))
            keys_in_range = [key for key in keys if start <= key and (end is None or key < end)]
            assert (effective_permissions.find_missing(requirements) is None) == all(
                map(is_permitted, keys_in_range)
            ), (role_permissions, start, end)


def test_certificate_user_needs_permission_on_lease_keys(store):
    add_user(store, "app", (b"/a/", b"/a0", "readwrite"))
    add_user(store, "reader", (b"/a/", b"/a0", "read"))
    reader = key_of_user("reader")
    store.execute("lease_grant", 10_000, 7)
    assert status(store, APP_KEY, "put", "/a/1", b"", False, 7) == status(store, reader, "lease_grant", 10_000) == 0
    assert status(store, reader, "lease_time_to_live", 7, True) == status(store, reader, "lease_list") == 0
    assert status(store, reader, "lease_keep_alive", (7,)) == status(store, reader, "lease_revoke", 7) == DENIED
    assert status(store, APP_KEY, "lease_keep_alive", (7,)) == 0
    store.execute("put", "/secret", b"", False, 7)
    for command in (
        ("put", "/a/2", b"", False, 7),
        ("txn", (), (("put", "/a/2", b"", False, 7),)),
        ("lease_keep_alive", (1, 7)),
        ("lease_revoke", 7),
        ("lease_time_to_live", 7, True),
        ("lease_list",),
    ):
        assert status(store, APP_KEY, *command) == DENIED, command
    assert status(store, APP_KEY, "lease_time_to_live", 7) == 0
    assert store.machine.leases.get(1).generation == 0, "a rejected command renews nothing"


def test_attaching_keys_to_lease_checks_permission_once_per_key(store, monkeypatch):
    add_user(store, "app", (b"/a/", b"/a0", "write"))
    store.execute("lease_grant", 10_000, 7)
    checks, covers = [], permissions._spans_cover
    monkeypatch.setattr(permissions, "_spans_cover", lambda *args: checks.append(1) or covers(*args))
    for number in range(100):
        assert status(store, APP_KEY, "put", f"/a/{number}", b"", False, 7) == 0
    assert len(checks) == 2 * 100, "once on each replica"


def test_user_with_write_paths_can_use_own_leases_at_feature_level_3():
    store = Driver(level=3)
    store.execute("user_set", "app", (), ("/a",))
    (lease,) = store.result_for(APP_KEY, "lease_grant", 10_000)[2]
    store.execute("put", "/other", b"", False, lease)
    store.execute("put", "/other2", b"", False, store.execute("lease_grant", 10_000)[0])
    assert [row[0] for row in store.result_for(APP_KEY, "lease_list")[2][0]] == [lease]
    assert status(store, APP_KEY, "lease_revoke", lease) == 0


@pytest.mark.parametrize("copy", ["snapshot", "reallocation"])
def test_cached_result_with_binary_key_survives_copy_of_session_table(store, copy):
    add_user(store, "app", (b"/a", b"/b", "readwrite"))
    enable_auth(store)
    store.execute("put", b"/a\xff", b"old")
    retry = APP_KEY, "put", b"/a\xff", b"new", True
    first = store.result_for(*retry, client_id=5, serial=1)
    assert first[2][2][:2] == (b"/a\xff", b"old")
    if copy == "snapshot":
        store.twin = restore([encode_snapshot(store.twin)])
    else:
        store.twin.sessions.reallocate()
    assert store.result_for(*retry, client_id=5, serial=1) == first

"""What feature level 4 adds to the state machine, and that released levels apply entries as their releases do."""

import os
import random
import subprocess
import sys

import pytest

from danube_raft import errors
from danube_raft.kv import limits
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import key_of_user
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from danube_raft.wire.records import LEASE, VALUE
from tests.support.compatibility.release import RELEASES, load_release
from tests.support.kv import seeded_log
from tests.support.kv.kv_driver import Driver, dump
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import batch, machine_after, members

ACCESS_KEY = "k" * 40
CERTIFICATE = key_of_user("app")
DENIED = errors.PermissionDenied.code
LEASE_ID = 1
WRITES = (
    ("lease_keep_alive", (LEASE_ID,)),
    ("put", "/b/key", b"", False, LEASE_ID),
    ("txn", (), (("put", "/b/key", b"", False, LEASE_ID),)),
    ("lock", "/b/lock", LEASE_ID),
    ("lease_revoke", LEASE_ID),
)
LIST_KEYS = "lease_time_to_live", LEASE_ID, True
credentials = pytest.mark.parametrize("sender", [ACCESS_KEY, CERTIFICATE], ids=["access key", "certificate"])


@pytest.mark.slow
@pytest.mark.parametrize("version", [pytest.param("0.3.0", marks=pytest.mark.nightly), list(RELEASES)[-1]])
def test_released_levels_apply_a_log_as_the_release_does(version):
    """The newest release covers every released level."""
    release = load_release(version)
    levels = range(1, release.feature_level + 1)
    output = subprocess.check_output(
        [sys.executable, seeded_log.__file__, *map(str, levels)],
        env=os.environ | release.variables,
        text=True,
        timeout=60,
    )
    assert output.split() == [seeded_log.hash_log(level) for level in levels]


# ---------------------------------------------------------------- leases


def lock_holder(sender, level=limits.FEATURE_LEVEL):
    """Return a store in which the user `app` holds the lock /a/lock with its own lease."""
    store = Driver(level)
    store.execute("user_set", "app", (), ("/a", "/b"))
    store.execute("user_key_add", "app", "host", ACCESS_KEY)
    for command in (("lease_grant", 1_000), ("lock", "/a/lock", LEASE_ID), ("lease_keep_alive", (LEASE_ID,))):
        assert store.result_for(sender, *command)[0] == 0
    return store


def statuses(store, sender, *commands):
    return [store.result_for(sender, *command)[0] for command in commands]


@credentials
@pytest.mark.parametrize("level", [4, limits.FEATURE_LEVEL])
def test_lock_expires_after_holder_loses_write_permission(sender, level):
    store = lock_holder(sender, level)
    store.execute("user_set", "app", (), ("/b",))
    store.tick(600)
    assert statuses(store, sender, *WRITES, LIST_KEYS) == [DENIED] * 6
    assert statuses(store, sender, ("lease_time_to_live", LEASE_ID), ("lease_list",)) == [0, 0]
    store.tick(600)
    assert (store.expire(), store.value("/a/lock/1")) == (1, None)
    store.check_equal()


@credentials
@pytest.mark.parametrize(
    ("access", "may_list", "may_write"), [("read", 0, DENIED), ("write", DENIED, 0), ("readwrite", 0, 0)]
)
def test_role_permissions_govern_lease_access(sender, access, may_list, may_write):
    store = lock_holder(sender)
    store.execute("user_set", "app", (), ("/b",))
    store.execute("role_add", "role")
    store.execute("role_grant", "role", b"/a/", b"/a0", access)
    store.execute("user_grant_role", "app", "role")
    assert statuses(store, sender, LIST_KEYS, *WRITES[:-1]) == [may_list] + [may_write] * 4
    store.execute("user_revoke_role", "app", "role")
    assert statuses(store, sender, LIST_KEYS, *WRITES) == [DENIED] * 6


@credentials
def test_new_user_of_the_same_name_cannot_renew_old_lock(sender):
    store = lock_holder(sender)
    store.execute("user_remove", "app")
    assert statuses(store, sender, WRITES[0]) == [errors.Unauthenticated.code]
    store.execute("user_set", "app", (), ("/b",))
    store.execute("user_key_add", "app", "host", ACCESS_KEY)
    assert statuses(store, sender, *WRITES) == [DENIED] * 5


@credentials
def test_user_cannot_use_lease_while_it_holds_key_user_may_not_access(sender):
    store = lock_holder(sender)
    store.execute("put", "/secret", b"", False, LEASE_ID)
    assert statuses(store, sender, *WRITES, LIST_KEYS) == [DENIED] * 6
    store.execute("delete", "/secret")
    assert statuses(store, sender, LIST_KEYS, *WRITES) == [0] * 6


def test_denied_keep_alive_renews_none_of_its_leases():
    store = lock_holder(ACCESS_KEY)
    (other,) = store.result_for(ACCESS_KEY, "lease_grant", 1_000)[2]
    store.execute("user_set", "app", (), ("/b",))
    before = dump(store.machine)["leases"]
    assert statuses(store, ACCESS_KEY, ("lease_keep_alive", (other, LEASE_ID))) == [DENIED]
    assert dump(store.machine)["leases"] == before


# ---------------------------------------------------------------- confirmation of the level


def test_feature_level_confirmation_is_pending_until_member_acks_or_leaves():
    machine = machine_after(members(1, 1, 2, 3), batch(2, payload("raise_feature_level", 4)), feature_level=1)
    machine.apply(batch(3, payload("confirm_feature_level"), (2, 1, 1)))
    assert machine.unconfirmed_members == restore([encode_snapshot(machine)]).unconfirmed_members == {1, 3}
    machine.apply(members(4, 1, 2, 4))
    assert machine.unconfirmed_members == {1}


@pytest.mark.parametrize("level", [1, 2, 3])
def test_raising_feature_level_to_4_needs_confirmation_from_every_member(level):
    rises = (batch(index, payload("raise_feature_level", new_level)) for index, new_level in ((2, level), (3, 4)))
    assert machine_after(members(1, 1, 2), *rises, feature_level=1).unconfirmed_members == {1, 2}


@pytest.mark.parametrize("level", [1, 2, 3])
@pytest.mark.parametrize("is_held", [False, True])
def test_recovery_raises_feature_level_to_latest_or_if_held_to_lowest(level, is_held):
    key = HOLD_FEATURE_LEVEL_KEY if is_held else "/a"
    writes = ("user_set", "app", (), ("/a",)), ("raise_feature_level", level), ("put", key, b"1")
    machine = machine_after(
        members(1, 1, 2), *(batch(index, payload(*write)) for index, write in enumerate(writes, 2)), feature_level=1
    )
    relocate(machine, members(1, 9).payload, RecoveryJump())
    recovered = restore([encode_snapshot(machine)])
    assert recovered.feature_level == (MIN_FEATURE_LEVEL if is_held else limits.FEATURE_LEVEL)
    assert (recovered.unconfirmed_members, recovered.users.by_name["app"].write) == (set(), ("/a",))


# ---------------------------------------------------------------- copies of user records


class CopiesModel:
    """Tracks who wrote each key under /users/, whereas the product infers it from the records."""

    def __init__(self):
        self.is_enabled = True
        self.users = set()
        self.copies = set()
        self.application_keys = {}
        """The application's (value, lease), by name."""

    def set_user(self, name):
        if self.is_enabled and name not in self.users | self.application_keys.keys():
            self.copies.add(name)
        self.users.add(name)

    def remove_user(self, name):
        self.users.discard(name)
        self.copies.discard(name)

    def write(self, name, content):
        self.copies.discard(name)
        self.application_keys.pop(name, None)
        if content is not None:
            self.application_keys[name] = content

    def switch(self, is_enabled):
        before, self.is_enabled = self.copies, is_enabled
        self.copies = self.users - self.application_keys.keys() if is_enabled else set()
        return len(before ^ self.copies)


@pytest.mark.parametrize("seed", range(10))
def test_legacy_user_record_copies_never_overwrite_application_keys(seed):
    rng, store, model = random.Random(seed), Driver(level=1), CopiesModel()
    store.execute("user_set", "ann", (), ())
    model.set_user("ann")
    store.execute("raise_feature_level", 4)
    (lease,) = store.execute("lease_grant", 1_000)
    for step in range(300):
        name = rng.choice(("ann", "bob", "eve"))
        action = rng.choice(("set", "set", "remove", "put", "imitate", "delete", "switch"))
        if action == "set":
            store.execute("user_set", name, (f"/{step}",), ())
            model.set_user(name)
        elif action == "remove":
            store.execute("user_remove", name)
            model.remove_user(name)
        elif action == "switch":
            is_enabled = rng.random() < 0.5
            assert store.execute("user_copies", is_enabled) == (model.switch(is_enabled),)
        elif action == "delete":
            store.execute("delete", f"/users/{name}")
            model.write(name, None)
        else:
            record = store.value(f"/danube-raft/users/{name}") if action == "imitate" else None
            content = record or b"own", rng.choice((0, 0, lease))
            name += rng.choice(("", "", "", "/profile"))
            store.execute("put", f"/users/{name}", content[0], False, content[1])
            model.write(name, content)
        expected = model.application_keys | {
            user: (store.value(f"/danube-raft/users/{user}"), 0) for user in model.copies
        }
        records = store.machine.history.records
        assert expected == {
            key[7:]: (records[key][VALUE], records[key][LEASE]) for key in records if key.startswith("/users/")
        }
        assert store.machine.users.by_name.keys() == model.users
        if not step % 20:
            store.twin = restore([encode_snapshot(store.machine)])
    store.check_equal()


def test_full_store_can_disable_but_not_enable_user_record_copies():
    store = Driver(level=4)
    store.execute("user_set", "ann", (), ())
    store.execute("alarm", 1, "nospace", True)
    assert store.execute("user_copies", False) == (1,)
    with pytest.raises(errors.NoSpace):
        store.execute("user_copies", True)
    assert not store.machine.has_user_copies


# ---------------------------------------------------------------- counter marks


@pytest.mark.parametrize(("level", "value"), [(3, b""), (4, b"{}")])
def test_txn_compares_counter_mark_as_json_only_from_level_4(level, value):
    store, mark_key = Driver(level), "/danube-raft/counters/ids"
    _, (_, (new_mark,)) = store.execute("txn", (), (("allocate_id", "ids"), ("get", mark_key)))
    assert new_mark[VALUE] == value
    for end in (None, mark_key + "0"):
        assert store.execute("txn", (("value", "=", mark_key, end, value),), ())[0] is True

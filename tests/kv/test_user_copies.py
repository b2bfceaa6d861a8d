"""Feature level 10 has no copies of user records under /users/, and keeps every key that an application wrote there."""

import random

import pytest

from danube_raft import errors
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import User
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.support.kv.kv_driver import WALL_MS, Driver
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.suite.seeds import series

NAMES = ("ann", "bob", "eve")
PATHS = (("/a",), ("/b",))


def access_key(name):
    return name[0] * 40


def read_users_prefix(machine):
    return {key: record for key, record in machine.history.records.items() if key.startswith("/users/")}


class Cluster:
    """Records who wrote each key under /users/, whereas the product infers it. Applications imitate user records."""

    def __init__(self, rng, level):
        self.rng = rng
        self.store = Driver(level)
        self.application_records = set()
        (self.lease,) = self.store.execute("lease_grant", 1_000)

    def step(self):
        rng, store = self.rng, self.store
        name, paths, level = rng.choice(NAMES), rng.choice(PATHS), store.machine.feature_level
        action = rng.choice(("set", "set", "key", "remove", "put", "put", "delete", "switch", "restart"))
        if action == "set":
            store.execute("user_set", name, paths, ())
        elif action == "key":
            store.result(*rng.choice((("user_key_add", name, "h", access_key(name)), ("user_key_remove", name, "h"))))
        elif action == "remove":
            store.execute("user_remove", name)
        elif action == "restart":
            store.twin = restore([encode_snapshot(store.machine)])
        elif action == "switch" and level >= 4:
            store.result("user_copies", rng.random() < 0.7)
        elif action == "delete" and level >= 2:
            store.execute("delete", f"/users/{name}")
        elif action == "put" and level >= 2:
            key = f"/users/{name}{rng.choice(('', '', '', '/profile'))}"
            user = User(keys=rng.choice(({}, {"h": access_key(name)})), read=paths)
            store.execute("put", key, user.to_json(), False, rng.choice((0, 0, self.lease)))
            self.application_records.add(store.machine.history.records[key])
        return action

    def add_missing_keys(self):
        """A user of level 1 without an access key leaves a copy that nothing tells from an application's key."""
        for name in list(self.store.machine.users.by_name):
            self.store.result("user_key_add", name, "h", access_key(name))

    def list_application_keys(self):
        records = read_users_prefix(self.store.machine)
        return {key: record for key, record in records.items() if record in self.application_records}


@pytest.mark.parametrize("seed", series(10, long=200))
def test_rise_deletes_all_copies_and_no_application_key(seed):
    rng = random.Random(seed)
    for _ in range(20):
        levels = sorted(rng.sample((1, 2, 4, 9), rng.randint(1, 3)))
        cluster = Cluster(rng, levels[0])
        store = cluster.store
        for level in levels:
            if store.machine.feature_level == 1 < level:
                cluster.add_missing_keys()
            store.execute("raise_feature_level", level)
            for _ in range(rng.randrange(20)):
                cluster.step()

        expected, users = cluster.list_application_keys(), dict(store.machine.users.by_name)
        copies, revision = read_users_prefix(store.machine).keys() - expected, store.machine.revision
        store.watch("w", "/users/")
        store.execute("raise_feature_level", 10)
        assert (read_users_prefix(store.machine), store.machine.users.by_name) == (expected, users)
        events = [(record[KEY], record[VALUE], record[MOD_REVISION]) for _, record, _ in store.events().get("w", ())]
        assert events == [(key, None, revision + 1) for key in sorted(copies)]
        assert store.machine.revision == revision + bool(copies)

        for _ in range(20):
            if cluster.step() in ("put", "delete"):
                expected = cluster.list_application_keys()
            store.execute("raise_feature_level", 10)
            assert read_users_prefix(store.machine) == expected
        store.check_equal()


def store_with_copy():
    store = Driver(level=9)
    store.execute("user_set", "ann", ("/a",), ())
    return store


def test_rise_has_an_audit_record_and_keeps_the_history():
    store = store_with_copy()
    store.execute("raise_feature_level", 10)
    assert (store.value("/users/ann"), store.value("/users/ann", 2)) == (None, User(read=("/a",)).to_json())
    (block,) = store.machine.audit.export()
    assert block.find_run(3)[1:3] == (3, WALL_MS + store.now)


def test_copies_can_be_turned_off_but_not_on():
    store = Driver()
    store.execute("user_set", "ann", (), ())
    assert store.execute("user_copies", False) == (0,)
    with pytest.raises(errors.InvalidArgument, match="read them under /danube-raft/users/"):
        store.execute("user_copies", True)
    assert not read_users_prefix(store.machine)


@pytest.mark.parametrize("is_level_held", [False, True])
def test_recovery_deletes_copies_unless_the_level_is_held(is_level_held):
    store = store_with_copy()
    if is_level_held:
        store.execute("put", HOLD_FEATURE_LEVEL_KEY, b"true")
    relocate(store.machine, b"", RecoveryJump())
    assert bool(read_users_prefix(store.machine)) == store.machine.has_user_copies == is_level_held

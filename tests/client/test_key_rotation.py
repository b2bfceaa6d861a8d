"""A planned rotation of an access key: a new key is added, the key file is replaced, and the old key is removed."""

import asyncio
import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, errors
from danube_raft.client.core.keyring import Keyring
from danube_raft.wire import credentials
from tests.support.client.blocking_store import BlockingStore, BlockingWrapper
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import embedded_node, until

LIMIT_MS = 20_000
_numbers = itertools.count(1)


class RotatingUser:
    """A user of a real node, with a key file."""

    def __init__(self, admin, endpoint, admin_key, path):
        self.admin = admin
        self.endpoint = endpoint
        self.path = path
        self.name = f"user{next(_numbers)}"
        self.prefix = f"/{self.name}/"
        self._admin_key = admin_key
        self._holders = []
        admin.set_user(self.name, write=[self.prefix])
        self.add_key(path)

    def add_key(self, path):
        number = next(_numbers)
        secret = number.to_bytes(4) * 8
        self._holders.append(f"host{number}")
        self.admin.add_user_key(self.name, self._holders[-1], credentials.public_key(secret))
        line = credentials.encode_key_line(self._admin_key._replace(secret=secret))
        new_path = path.with_suffix(".new")
        new_path.touch(0o600)
        new_path.write_text(line)
        new_path.replace(path)

    def remove_oldest_key(self):
        assert self.admin.remove_user_key(self.name, self._holders.pop(0)) == 1

    def rotate(self):
        self.add_key(self.path)
        self.remove_oldest_key()


@pytest.fixture(scope="module")
def secured_node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rotation")
    key_file = ClusterKeys(directory / "admin.cluster").write_admin(directory / "admin.key")
    with (
        embedded_node(directory / "data", cluster_key_file=str(directory / "admin.cluster")) as node,
        MetadataStore(node.endpoint, key_file=key_file, timeout_ms=LIMIT_MS) as admin,
    ):
        yield admin, node.endpoint, credentials.read_file(key_file, credentials.UserKey)[0]


@pytest.fixture
def user(secured_node, tmp_path):
    return RotatingUser(*secured_node, tmp_path / "user.key")


@pytest.fixture
def user_store(user, open_store):
    with open_store(user.endpoint, key_file=user.path, timeout_ms=LIMIT_MS) as store:
        store.put(user.prefix + "first", 0)
        yield store


@contextmanager
def opened(store, handle):
    """Open a mirror or lock of either kind of store."""
    if isinstance(store, BlockingStore):
        store._thread.run(handle.open())
        context = BlockingWrapper(store._thread, handle)
    else:
        context = handle
    with context:
        yield handle


def test_call_that_meets_the_rejection_succeeds(user, user_store):
    key = user.prefix + "a"
    user.rotate()
    assert user_store.put(key, 1).version == 1
    user.rotate()
    assert user_store.get(key).version == 1
    user.rotate()
    assert user_store.status(user.endpoint)["cluster_id"]


def test_first_connection_after_the_rotation_succeeds(user, open_store):
    with open_store(user.endpoint, key_file=user.path, timeout_ms=LIMIT_MS) as store:
        user.rotate()
        assert store.status(user.endpoint)["cluster_id"]


def test_watch_misses_no_event(user, user_store):
    with user_store.watch(user.prefix) as watch:
        for number in range(3):
            user.rotate()
            user.admin.put(user.prefix + "a", number)
            assert [event.record.value for event in watch.changes(LIMIT_MS)] == [number]


@pytest.mark.slow
def test_mirror_lease_and_lock_continue(user, user_store):
    name = user.prefix + "lock"
    with (
        opened(user_store, user_store.mirror(user.prefix)) as mirror,
        opened(user_store, user_store.lock(name, ttl_ms=3_000)),
    ):
        (entry,) = user.admin.get_prefix(name)
        user.rotate()
        user.admin.put(user.prefix + "a", 1)
        until(lambda: user.prefix + "a" in mirror, "the mirror")
        until(lambda: user.admin.lease_time_to_live(entry.lease).left_ms < 2_500, "an aged lease")
        until(lambda: user.admin.lease_time_to_live(entry.lease).left_ms > 2_500, "a renewal")
        assert list(user.admin.get_prefix(name)) == [entry]
    assert user.admin.count(name) == 0


def test_waiter_keeps_its_place_in_the_queue_of_a_lock(user, user_store):
    name = user.prefix + "lock"

    def acquire():
        with opened(user_store, user_store.lock(name, wait_ms=LIMIT_MS)):
            return list(user.admin.get_prefix(name))

    with ThreadPoolExecutor(1) as threads:
        with user.admin.lock(name):
            waiter = threads.submit(acquire)
            until(lambda: user.admin.count(name) == 2, "the waiter")
            place = max(record.create_revision for record in user.admin.get_prefix(name))
            user.rotate()
            user_store.get(name)
        assert [record.create_revision for record in waiter.result()] == [place]


def test_pipelined_writes_are_applied_once_and_in_order(user, user_store):
    keys, revisions = [f"{user.prefix}{number:04}" for number in range(3_000)], []

    def on_result(_, result):
        assert result.version == 1
        revisions.append(result.revision)
        if len(revisions) in (1, 1_500):
            user.rotate()

    user_store.put_many(((key, 0) for key in keys), on_result=on_result)
    assert len(revisions) == len(keys)
    assert revisions == sorted(revisions)


def test_concurrent_tasks_apply_each_write_once(user):
    async def write_during_rotations():
        async with AsyncMetadataStore(user.endpoint, key_file=user.path, timeout_ms=LIMIT_MS) as store:

            async def write(key, rotations):
                for version in itertools.count(1):
                    was_done = rotations.done()
                    assert (await store.put(key, 0)).version == version
                    if was_done:
                        return

            await store.put(user.prefix + "first", 0)
            rotations = asyncio.get_running_loop().run_in_executor(None, lambda: [user.rotate() for _ in range(5)])
            await asyncio.gather(rotations, *(write(f"{user.prefix}{number}", rotations) for number in range(20)))

    asyncio.run(write_during_rotations())


def test_relative_path_from_the_environment_follows_a_symlink_swap_after_chdir(user, open_store, tmp_path, monkeypatch):
    """Kubernetes updates a mounted secret in this way."""
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    user.path.rename(tmp_path / "old/user.key")
    (tmp_path / "data").symlink_to("old")
    user.path.symlink_to("data/user.key")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", "user.key")
    with open_store(user.endpoint, timeout_ms=LIMIT_MS) as store:
        store.put(user.prefix + "a", 1)
        monkeypatch.chdir(tmp_path / "old")
        monkeypatch.delenv("DANUBE_RAFT_KEY_FILE")
        user.add_key(tmp_path / "new/user.key")
        (tmp_path / "next").symlink_to("new")
        (tmp_path / "next").replace(tmp_path / "data")
        user.remove_oldest_key()
        assert store.put(user.prefix + "a", 2).version == 2


DAMAGES = {
    "unchanged": lambda _: None,
    "missing": lambda path: path.unlink(),
    "empty": lambda path: path.write_text(""),
    "half-written": lambda path: path.write_text(path.read_text()[:40]),
    "pipe": lambda path: (path.unlink(), os.mkfifo(path, 0o600)),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_file_without_a_new_key_fails_after_one_reload(user, user_store, damage, monkeypatch):
    reloads, reload = [], Keyring.reload
    monkeypatch.setattr(Keyring, "reload", lambda keyring: reloads.append(reload(keyring)))
    DAMAGES[damage](user.path)
    user.remove_oldest_key()
    with pytest.raises(errors.Unauthenticated, match="unknown access key: it was removed"):
        user_store.put(user.prefix + "a", 1)
    assert len(reloads) == 1

    user.add_key(user.path)
    assert user_store.put(user.prefix + "a", 1).version == 1

"""The index of lock queues equals a sorted read of the keys, and its memory is bounded."""

import random
import re

import pytest

from danube_raft.kv import lock_index, transaction
from danube_raft.kv.lock_index import LockIndex
from danube_raft.wire.byte_key import ByteKey, has_prefix, key_bytes
from danube_raft.wire.records import CREATE_REVISION, LEASE
from danube_raft.wire.transactions import RangeStep
from tests.support.kv.kv_driver import Driver
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import series

NAMES = ("/a", "/a/1", "/ab", "/é")
PREFIXES = (*[name + "/" for name in NAMES], "/", ByteKey(b"/\xff/"))
SUFFIXES = (*[b"%d" % number for number in range(12)], b"1f", b"", b"\xff", "٣".encode())


def read_sorted_keys(history, prefix):
    keys = [key for key in history.records if has_prefix(key, prefix)]
    return sorted(keys, key=lambda key: (history.records[key][CREATE_REVISION], key_bytes(key)))


def change_store(store, rng):
    keys = sorted({key_bytes(rng.choice(PREFIXES)) + rng.choice(SUFFIXES) for _ in range(4)})
    choice = rng.random()
    if choice < 0.4:
        store.execute("put", rng.choice(keys), b"", False, rng.choice((0, 0x1F)))
    elif choice < 0.6:
        store.execute("txn", (), tuple(("put", key, b"", False, 0) for key in keys))
    elif choice < 0.93:
        store.execute("delete", rng.choice(keys))
    elif choice < 0.96:
        store.execute("delete_prefix", key_bytes(rng.choice(PREFIXES)))
    else:
        store.execute("compact", store.machine.revision)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(6, long=60))
def test_indexed_queue_equals_sorted_read(monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(lock_index, "MAX_UNINDEXED_KEYS", rng.choice((0, 3)))
    monkeypatch.setattr(lock_index, "MAX_INDEX_SIZE", rng.choice((40, 10_000)))
    monkeypatch.setattr(lock_index, "MAX_FOLLOW_WORK_UNITS", rng.choice((12, 10_000)))
    store, index = Driver(), LockIndex()
    store.execute("lease_grant", 10_000, 0x1F)
    history, reused_count = store.machine.history, 0
    for _ in range(300):
        for _ in range(rng.randrange(4)):
            change_store(store, rng)
        if rng.random() < 0.03:
            index.drop_unused()
        sorted_key_count = index.sorted_key_count
        if rng.random() < 0.5:
            prefix = rng.choice(PREFIXES)
            queue, expected = index.read_etcd_queue(history, prefix), read_sorted_keys(history, prefix)
        else:
            name = rng.choice(NAMES)
            queue, pattern = index.read_native_queue(history, name), name.encode() + rb"/[0-9]+"
            expected = [
                key
                for key in read_sorted_keys(history, name)
                if re.fullmatch(pattern, key_bytes(key)) or (key == f"{name}/1f" and history.records[key][LEASE])
            ]
        assert [queue[position] for position in range(len(queue))] == expected
        assert {key: queue.find_position(key) for key in history.records} == dict.fromkeys(history.records) | {
            key: position for position, key in enumerate(expected)
        }
        reused_count += bool(expected) and index.sorted_key_count == sorted_key_count
    assert reused_count > 10


def put_waiters(store, prefix, numbers):
    for number in numbers:
        store.execute("put", f"{prefix}{number}", b"")


def test_longest_queue_is_dropped_when_index_outgrows_limit(monkeypatch):
    monkeypatch.setattr(lock_index, "MAX_INDEX_SIZE", 100)
    store, index = Driver(), LockIndex()
    history = store.machine.history
    for prefix in ("/a/", "/b/"):
        put_waiters(store, prefix, range(20))
        index.read_etcd_queue(history, prefix)
    assert len(index) == 2
    put_waiters(store, "/b/", range(20, 60))
    index.read_etcd_queue(history, "/a/")
    assert (len(index), index.sorted_key_count) == (1, 40)


def test_short_queue_is_not_indexed():
    store, index = Driver(), LockIndex()
    put_waiters(store, "/a/", range(lock_index.MAX_UNINDEXED_KEYS))
    assert len(index.read_etcd_queue(store.machine.history, "/a/")) == lock_index.MAX_UNINDEXED_KEYS
    assert len(index) == 0


def queue_end_step(prefix, **options):
    return RangeStep(prefix=prefix, limit=1, order="create_revision", total=True, **options).to_step()


@pytest.mark.parametrize("seed", series(4, long=100))
def test_transaction_has_the_same_result_and_limit_without_the_index(monkeypatch, seed):
    """The driver compares each result with that of its twin, which scans."""
    rng, store, statuses = random.Random(seed), Driver(), set()
    monkeypatch.setattr(lock_index, "MAX_UNINDEXED_KEYS", 0)
    store.twin.lock_index = None
    store.execute("lease_grant", 60_000, 0x1F)
    for _ in range(200):
        change_store(store, rng)
        prefix = rng.choice(PREFIXES)
        key_count = len(read_sorted_keys(store.machine.history, prefix))
        keys = [key_bytes(prefix) + suffix for suffix in rng.sample(SUFFIXES[2:12], rng.randrange(4))]
        writes = [rng.choice([("put", key, b"v", False, 0)] * 8 + [("delete", key)]) for key in keys]
        read = queue_end_step(
            key_bytes(prefix),
            descending=rng.random() < 0.5,
            max_create_revision=rng.choice((None, rng.randint(1, store.machine.revision + 1))),
            end=rng.choice([None] * 9 + [key_bytes(prefix) + b"5"]),
        )
        monkeypatch.setattr(transaction, "MAX_READ_RECORDS", max(0, key_count + rng.randint(-1, 5)))
        statuses.add(store.result("txn", (), (*writes, read))[0])
    assert len(statuses) == 2
    assert store.machine.lock_index.sorted_key_count


def test_joining_a_go_mutex_costs_the_same_in_a_long_queue():
    def measure(count):
        store = Driver()
        store.execute("txn", (), (*[("put", f"/q/{number}", b"") for number in range(count)],))

        def join(key):
            store.execute("txn", (), (("put", key, b""), queue_end_step("", start="/q/", end="/q0")))

        join("/q/a")
        return count_executed_lines(lambda: join("/q/b"))

    assert measure(900) <= 1.1 * measure(20)

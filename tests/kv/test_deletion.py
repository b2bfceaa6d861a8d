"""Splitting a large prefix delete: for any keys, the chunks are valid, bounded and together complete."""

import random

import pytest

from danube_raft.kv.deletion import MAX_CHUNK_STEPS, next_delete_chunk
from danube_raft.wire.byte_key import prefix_range
from tests.support.kv.kv_driver import Driver

ALPHABETS = ("01", "0123456789abcdef", "/a", "aé€😀\U0010ffff")


def remaining_keys(store, prefix):
    """The keys that `delete_prefix` would delete."""
    return store.machine.reserved.unreserved_keys(store.machine.history, *prefix_range(prefix))


def next_chunk(store, prefix, max_keys):
    """Return the next chunk of the delete."""
    return next_delete_chunk(store.machine.history, store.machine.reserved, prefix, max_keys)


def fill(store, rng, count):
    """Put keys, some of which are prefixes of others. Returns the keys under /p."""
    keys = {"/p", "/pp", "/o", "/q"}
    alphabet = rng.choice(ALPHABETS)
    while len(keys) < count:
        keys.add("/p" + "".join(rng.choices(alphabet, k=rng.randrange(1, 12))))
    for key in rng.sample(sorted(keys), len(keys)):
        store.execute("put", key, b"")
    return sorted(key for key in keys if key.startswith("/p"))


@pytest.mark.parametrize("seed", range(40))
def test_chunks_delete_exactly_the_keys_under_prefix(seed):
    rng, store = random.Random(seed), Driver()
    keys = fill(store, rng, 120)
    max_keys, deleted_total = rng.choice((1, 2, 7, 30)), 0
    while len(remaining_keys(store, "/p")) > max_keys:
        condition, steps = next_chunk(store, "/p", max_keys)
        succeeded, results = store.execute("txn", (condition,), steps, ())
        deleted_count = sum(count for count, *_ in results)
        assert succeeded
        assert 0 < deleted_count <= max_keys
        deleted_total += deleted_count
        # Chunks are in key order, so the first remaining key shows the progress.
        assert remaining_keys(store, "/p") == keys[deleted_total:]
    assert store.value("/o") == store.value("/q") == b""
    store.check_equal()


def test_chunked_delete_picks_shortest_prefix_within_key_count_limit():
    """Each chunk costs a round trip."""
    store = Driver()
    for number in range(1_000):
        store.execute("put", f"/many/{number:08}", b"")
    _, steps = next_chunk(store, "/many/", 100)
    assert steps == (("delete_prefix", "/many/000000"),)


def test_chunked_prefix_delete_stays_within_txn_step_limit():
    store = Driver()
    for number in range(2 * MAX_CHUNK_STEPS):
        store.execute("put", "/p" + chr(0x4E00 + number), b"")
        store.execute("put", "/p" + chr(0x4E00 + number) + "x", b"")
    _, steps = next_chunk(store, "/p", 3 * MAX_CHUNK_STEPS)
    assert len(steps) == MAX_CHUNK_STEPS


def test_chunked_prefix_delete_skips_reserved_keys():
    """A prefix delete skips reserved keys, and its chunks must skip them too."""
    store = Driver()
    store.execute("allocate_id", "shop")
    store.execute("user_set", "broker", (), (), False)
    for number in range(20):
        store.execute("put", f"/c{number}", b"")
        store.execute("put", f"/v{number}", b"")
    deleted_total = 0
    while remaining_keys(store, "/"):
        condition, steps = next_chunk(store, "/", 3)
        deleted_total += sum(count for count, *_ in store.execute("txn", (condition,), steps, ())[1])
    assert deleted_total == 40
    assert sorted(store.machine.history.records) == [
        "/counters/shop",
        "/danube-raft/counters/shop",
        "/danube-raft/users/broker",
    ]


def test_chunk_of_completed_delete_does_not_delete_recreated_keys():
    """Another node has completed the delete and responded. The current keys were written after that."""
    store = Driver()
    for number in range(9):
        store.execute("put", f"/p{number}", b"old")
    condition, steps = next_chunk(store, "/p", 3)
    store.execute("delete_prefix", "/p")
    for number in range(9):
        store.execute("put", f"/p{number}", b"new")
    assert store.execute("txn", (condition,), steps, ()) == (False, ())
    assert store.value("/p0") == b"new"


def test_chunked_prefix_delete_succeeds_despite_concurrent_writes():
    """Otherwise a constantly rewritten key, or a queue consumer, would block the delete forever."""
    store = Driver()
    for number in range(9):
        store.execute("put", f"/p{number}", b"")
    condition, steps = next_chunk(store, "/p", 3)
    store.execute("delete", "/p0")
    store.execute("put", "/p2", b"again")
    assert store.execute("txn", (condition,), steps, ())[0]

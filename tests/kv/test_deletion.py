"""Splitting a large prefix delete: for any keys, the chunks are valid, bounded and together complete."""

import random

import pytest
from kv_driver import Driver

from danube_raft.kv.deletion import next_delete_chunk
from danube_raft.wire.byte_key import prefix_range
from danube_raft.wire.limits import MAX_STEPS

ALPHABETS = ("01", "0123456789abcdef", "/a", "aé€😀\U0010ffff")


def left(store, prefix):
    """The keys that `delete_prefix` would delete."""
    return store.machine.reserved.unreserved_keys(store.machine.history, *prefix_range(prefix))


def piece(store, prefix, max_keys):
    """Return the next chunk of the delete."""
    return next_delete_chunk(store.machine.history, store.machine.reserved, prefix, max_keys)


def fill(store, source, count):
    """Put keys, some of which are prefixes of others. Returns the keys under /p."""
    keys = {"/p", "/pp", "/o", "/q"}
    alphabet = source.choice(ALPHABETS)
    while len(keys) < count:
        keys.add("/p" + "".join(source.choices(alphabet, k=source.randrange(1, 12))))
    for key in source.sample(sorted(keys), len(keys)):
        store.execute("put", key, b"")
    return sorted(key for key in keys if key.startswith("/p"))


@pytest.mark.parametrize("seed", range(40))
def test_pieces_delete_everything_below_the_prefix_and_nothing_else(seed):
    source, store = random.Random(seed), Driver()
    keys = fill(store, source, 120)
    max_keys, removed = source.choice((1, 2, 7, 30)), 0
    while len(left(store, "/p")) > max_keys:
        condition, steps = piece(store, "/p", max_keys)
        held, results = store.execute("txn", (condition,), steps, ())
        taken = sum(count for count, *_ in results)
        assert held
        assert 0 < taken <= max_keys
        removed += taken
        # Chunks are in key order, so the first remaining key shows the progress.
        assert left(store, "/p") == keys[removed:]
    assert store.value("/o") == store.value("/q") == b""
    store.check_equal()


def test_a_piece_is_as_large_as_it_may_be():
    """Each chunk costs a round trip."""
    store = Driver()
    for number in range(1_000):
        store.execute("put", f"/many/{number:08}", b"")
    _, steps = piece(store, "/many/", 100)
    assert steps == (("delete_prefix", "/many/000000"),)


def test_a_piece_has_no_more_steps_than_a_transaction_may_have():
    store = Driver()
    for number in range(2 * MAX_STEPS):
        store.execute("put", "/p" + chr(0x4E00 + number), b"")
        store.execute("put", "/p" + chr(0x4E00 + number) + "x", b"")
    _, steps = piece(store, "/p", 3 * MAX_STEPS)
    assert len(steps) == MAX_STEPS


def test_counters_and_users_are_no_part_of_any_piece():
    """A prefix delete skips reserved keys, and its chunks must skip them too."""
    store = Driver()
    store.execute("allocate_id", "shop")
    store.execute("user_set", "broker", (), (), False)
    for number in range(20):
        store.execute("put", f"/c{number}", b"")
        store.execute("put", f"/v{number}", b"")
    removed = 0
    while left(store, "/"):
        condition, steps = piece(store, "/", 3)
        removed += sum(count for count, *_ in store.execute("txn", (condition,), steps, ())[1])
    assert removed == 41, "with the copy of the user's record"
    assert sorted(store.machine.history.records) == [
        "/counters/shop",
        "/danube-raft/counters/shop",
        "/danube-raft/users/broker",
    ]


def test_a_piece_that_comes_too_late_deletes_nothing():
    """Another node has completed the delete and responded. The current keys were written after that."""
    store = Driver()
    for number in range(9):
        store.execute("put", f"/p{number}", b"old")
    condition, steps = piece(store, "/p", 3)
    store.execute("delete_prefix", "/p")
    for number in range(9):
        store.execute("put", f"/p{number}", b"new")
    assert store.execute("txn", (condition,), steps, ()) == (False, ())
    assert store.value("/p0") == b"new"


def test_a_piece_still_counts_if_its_keys_change_meanwhile():
    """Otherwise a constantly rewritten key, or a consumer that deletes the first key, would block the delete forever."""
    store = Driver()
    for number in range(9):
        store.execute("put", f"/p{number}", b"")
    condition, steps = piece(store, "/p", 3)
    store.execute("delete", "/p0")
    store.execute("put", "/p2", b"again")
    assert store.execute("txn", (condition,), steps, ())[0]

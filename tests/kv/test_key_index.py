"""The sorted index of keys: bulk changes against a plain set, and their cost."""

import random

import pytest

from danube_raft.kv import key_index
from danube_raft.kv.history import History
from danube_raft.kv.key_index import KeyIndex
from danube_raft.kv.record import next_version
from tests.support.kv.kv_driver import Driver, list_chains


@pytest.mark.parametrize("seed", range(10))
def test_bulk_add_and_remove_match_a_set_and_keep_sorted_list_valid(seed, monkeypatch):
    monkeypatch.setattr(key_index, "BULK_THRESHOLD_KEYS", 2)
    rng, index, model = random.Random(seed), KeyIndex(), set()
    index._reset(8)
    for _ in range(300):
        start, density = rng.randrange(-100, 300), rng.choice((0.1, 0.5, 1, 1))
        numbers = range(max(0, start), min(300, start + rng.choice((3, 30, 400))))
        keys = {f"{number:03}" for number in numbers if rng.random() < density}
        if rng.random() < 0.5:
            index.add_sorted(sorted(keys - model))
            model |= keys
        else:
            index.remove_sorted(sorted(keys & model))
            model -= keys
        index._check()
        assert list(index) == sorted(model)
        assert index.bisect_left("150") == sum(key < "150" for key in model)


@pytest.mark.parametrize("seed", range(5))
def test_retained_keys_are_those_with_current_or_past_versions(seed):
    rng, store = random.Random(seed), Driver()
    history = store.machine.history
    for _ in range(40):
        for number in rng.sample(range(300), rng.choice((1, 100))):
            store.execute("put", f"/{number:03}", b"")
        store.execute("delete_prefix", rng.choice(("/", "/0", "/1", "/15", "/2")))
        if rng.random() < 0.4:
            store.execute("compact", rng.randint(history.compaction_revision, history.revision))
        assert list(history.retained_keys("", None)) == sorted({*history.records, *list_chains(history)})


class CountedKey(str):
    """A key that counts how often it is compared or hashed."""

    __slots__ = ()
    uses = 0

    def __lt__(self, other):
        CountedKey.uses += 1
        return str.__lt__(self, other)

    def __hash__(self):
        CountedKey.uses += 1
        return str.__hash__(self)


def measure_delete_work(size):
    """Key operations to delete, read in the past and compact 200 keys, beside `size` live and `size` deleted keys."""
    history, keys = History(), [CountedKey(f"/{number:06}") for number in range(2 * size + 400)]
    for key in keys:
        history.put(None, next_version(None, key, b"", history.revision + 1, 0, 0))
    history.compact(history.revision)
    history.delete(keys[:200], oldest := history.revision + 1)
    history.delete(keys[200 : 200 + size], history.revision + 1)
    CountedKey.uses = 0
    history.delete(keys[-400:-200], history.revision + 1)
    assert next(history.retained_keys("", None)) == keys[0]
    history.compact(oldest)
    assert next(history.retained_keys("", None)) == keys[200]
    return CountedKey.uses


def test_delete_cpu_work_does_not_grow_with_history_size():
    assert measure_delete_work(10_000) < 1.2 * measure_delete_work(1_000)

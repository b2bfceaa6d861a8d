"""Revisions and IDs only ever increase, whichever backups are recovered, and in whichever order."""

import random

import pytest

from danube_raft.errors import Compacted, InvalidArgument
from danube_raft.kv.recovery_jump import IDS_PER_MS, RecoveryJump
from danube_raft.kv.relocation import list_numbers_ahead, relocate
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY
from danube_raft.wire.limits import MAX_ADVANCED_ID
from tests.support.kv.kv_driver import Driver
from tests.support.storage.recovery_clock import DAY_MS, JUMP, WALL_MS
from tests.support.suite.seeds import series


def recover(backup, jump):
    store = Driver()
    store.machine = restore(backup)
    relocate(store.machine, b"", jump)
    store.twin = restore(encode(store.machine))
    store.watches.attach(store.machine.history)
    store.now = store.machine.cluster_ms
    return store


def issue_numbers(rng, store):
    """Returns the name of a sequence, the first number that it has issued, and their count."""
    kind, counter, count = rng.randrange(4), f"counter {rng.randrange(8)}", rng.choice((1, 1, 1_000_000))
    if kind == 0:
        return "revision", store.execute("put", "/a", b"")[0], 1
    if kind == 1:
        return "lease", store.execute("lease_grant", 5_000)[0], 1
    if kind == 2:
        return counter, store.execute("allocate_id", counter, count)[0], count
    _, ((first_id,),) = store.execute("txn", (), (("allocate_id", counter, count),))
    return counter, first_id, count


@pytest.mark.parametrize("seed", series(6, long=500))
def test_no_sequence_of_recoveries_reuses_a_number(seed):
    rng, store, wall_ms, highest = random.Random(seed), Driver(), WALL_MS, {}
    # Releases up to 0.5.0 jumped without a clock.
    for _ in range(rng.randrange(3)):
        store = recover(encode(store.machine), RecoveryJump())
    backups = [list(encode(store.machine))]
    for _ in range(15):
        for _ in range(rng.randrange(12)):
            name, first, count = issue_numbers(rng, store)
            assert first > highest.get(name, 0), name
            highest[name] = first + count - 1
            wall_ms += 1 + count // IDS_PER_MS
            if rng.random() < 0.2:
                backups.append(list(encode(store.machine)))
        store.check_equal()
        wall_ms += rng.choice((1, 1_000, 60_000, DAY_MS))
        watched_revision, backup, jump = store.machine.revision, rng.choice(backups), RecoveryJump.at(wall_ms)
        assert not list_numbers_ahead(restore(backup), jump)
        store = recover(backup, jump)
        with pytest.raises(Compacted):
            store.watch("resumed", "/a", watched_revision + 1)


def test_floors_are_those_of_release_0_6_0():
    """With lower floors, a later release would reuse the numbers of a cluster that this release has recovered."""
    assert RecoveryJump.at(1_798_761_600_000) == (6_307_200_000_000, 63_072_000_000_000)


def test_recovery_from_a_low_held_level_advances_new_counters_too():
    old_store = Driver(5)
    old_store.execute("put", HOLD_FEATURE_LEVEL_KEY, b"")
    old_store.execute("allocate_id", "old")
    store = recover(encode(old_store.machine), JUMP)
    assert min(store.execute("allocate_id", name)[0] for name in ("old", "new")) > JUMP.id_floor
    store.check_equal()


@pytest.mark.parametrize("seed", series(4, long=100))
def test_advanced_counters_match_a_model(seed):
    rng, store, new_value, values = random.Random(seed), Driver(), 0, {}
    if seed % 2:
        store, new_value = recover(encode(store.machine), JUMP), JUMP.id_floor
    for _ in range(60):
        name = str(rng.randrange(12))
        value = values.get(name, new_value)
        if rng.random() < 0.3:
            values[name] = value + 1
            assert store.execute("allocate_id", name)[0] == values[name]
        else:
            last_id = min(MAX_ADVANCED_ID, max(1, value + rng.choice((-5, 0, 1, 1 << 40, 1 << 60))))
            values[name] = max(value, last_id)
            assert store.execute("advance_counter", name, last_id)[0] == values[name]
        assert int(store.value(f"/counters/{name}")) == values[name]
    store.check_equal()


def test_advance_counter_rejects_ordinary_keys_and_exhaustion():
    store = Driver()
    store.execute("put", "/counters/mine", b"text")
    for name, last_id in (("mine", 5), ("ids", MAX_ADVANCED_ID + 1), ("ids", 0)):
        with pytest.raises(InvalidArgument):
            store.execute("advance_counter", name, last_id)
    assert (store.value("/counters/mine"), store.value("/counters/ids")) == (b"text", None)

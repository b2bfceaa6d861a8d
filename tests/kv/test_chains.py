"""Keys that share a `Deletion` behave like keys with a chain of their own."""

import random

import pytest

from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import FrozenState, encode
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.records import VALUE
from tests.support.kv.kv_driver import Driver, dump
from tests.support.suite.seeds import series

PREFIXES = (b"/a", "/\N{KEY}".encode(), b"/\xff")
KEYS = [to_key(prefix + b"%d" % number) for prefix in PREFIXES for number in range(7)]


@pytest.mark.parametrize("seed", series(6, long=300))
def test_reads_and_snapshots_match_a_model_across_bulk_deletes(seed):
    rng, driver = random.Random(seed), Driver()
    history = driver.machine.history
    values, values_by_revision, frozen_states = {}, {1: {}}, []
    for step in range(40):
        match rng.choice(("put", "put", "delete", "delete", "compact", "snapshot")):
            case "put":
                new_values = dict.fromkeys(rng.sample(KEYS, rng.choice((1, 15))), b"%d" % step)
                driver.execute("txn", (), [("put", *item) for item in new_values.items()])
                values = values | new_values
            case "delete":
                folder = rng.randrange(len(PREFIXES))
                driver.execute("delete_prefix", PREFIXES[folder])
                values = {key: value for key, value in values.items() if KEYS.index(key) // 7 != folder}
            case "compact":
                driver.execute("compact", max(1, history.compaction_revision, history.revision - rng.randrange(3)))
            case "snapshot":
                frozen_states.append((FrozenState(driver.machine, 3), b"".join(encode(driver.twin))))
                driver.twin = restore(encode(driver.machine))
        values_by_revision[history.revision] = values
        assert dump(driver.machine) == dump(driver.twin)
        for revision in range(max(1, history.compaction_revision), history.revision + 1):
            records = {key: history.record_at(key, revision) for key in history.retained_keys("", None)}
            assert {key: record[VALUE] for key, record in records.items() if record} == values_by_revision[revision]
    for frozen_state, expected in frozen_states:
        assert b"".join(frozen_state) == expected

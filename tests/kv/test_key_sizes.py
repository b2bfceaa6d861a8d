"""The pages of `key_sizes` and their ranking, against a model that keeps every version."""

import re
from collections import defaultdict
from random import Random

import pytest

from danube_raft.client.core import prefix_ranking
from danube_raft.kv import key_sizes
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.machine import Machine
from danube_raft.wire.cluster_operations import KeySizesOp
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import batch
from tests.support.suite.seeds import series

PAGE_UNITS = 5


def write_randomly(rng, machine):
    """Return the values of each key since the last compaction, with None for a delete."""
    keys = ["".join(rng.choices("//ab!é", k=rng.randint(1, 7))) for _ in range(30)] + [b"/a/\xff/1", b"/a/\xff/2"]
    versions = defaultdict(list)
    for index in range(1, 300):
        key, draw = rng.choice(keys[: rng.choice((2, len(keys)))]), rng.random()
        if draw < 0.005:
            command = "compact", machine.revision
            for values in versions.values():
                values[:] = [value for value in values[-1:] if value is not None]
        elif draw < 0.05:
            command = "delete_prefix", "a"
            for deleted_key, values in versions.items():
                if deleted_key[0] == "a" and values and values[-1] is not None:
                    values.append(None)
        else:
            versions[key].append(bytes(rng.randrange(200)))
            command = "put", key, versions[key][-1]
        machine.apply(batch(index, payload(*command)))
    return {key: values for key, values in versions.items() if values}


@pytest.mark.parametrize(("level", "overhead_bytes"), [(4, 320), (FEATURE_LEVEL, 32)])
@pytest.mark.parametrize("seed", series(4, long=200))
def test_largest_prefixes_match_the_model(monkeypatch, seed, level, overhead_bytes):
    monkeypatch.setattr(key_sizes, "MAX_PAGE_WORK_UNITS", PAGE_UNITS)
    monkeypatch.setattr(prefix_ranking, "MAX_UNRANKED_PREFIXES", 1)
    machine = Machine()
    machine.set_feature_level(level)
    expected, bytes_by_key = defaultdict(lambda: (0, 0, 0)), {}
    for key, values in write_randomly(Random(seed), machine).items():
        sizes = [overhead_bytes + len(key) + len(value or b"") for value in values]
        text = key if isinstance(key, str) else key.decode(errors="backslashreplace")
        prefix = re.match(r".[^/]*/([^/]*/)?|.*", text)[0]
        live, history, largest = expected[prefix]
        live_bytes, bytes_by_key[text] = 0 if values[-1] is None else sizes[-1], sum(sizes)
        expected[prefix] = live + live_bytes, history + sum(sizes) - live_bytes, max(largest, sum(sizes))

    ranking, op = prefix_ranking.PrefixRanking(10), KeySizesOp()
    while op.start is not None:
        page, work_units = key_sizes.read_key_sizes(machine, op)
        assert len(page.rows) <= work_units <= PAGE_UNITS + 1
        ranking.add(page.rows)
        op = KeySizesOp(page.next_start, page.next_start_revision)

    rows = ranking.result()
    actual = [(row["prefix"], (row["live_bytes"], row["history_bytes"], row["largest_key_bytes"])) for row in rows]
    assert actual == sorted(expected.items(), key=lambda item: (-sum(item[1][:2]), item[0]))[:10]
    assert all(bytes_by_key[row["largest_key"]] == row["largest_key_bytes"] for row in rows)
    assert key_sizes.total_history_bytes(machine) == sum(history for _, history, _ in expected.values())
    assert machine.quota_used_bytes == sum(bytes_by_key.values())

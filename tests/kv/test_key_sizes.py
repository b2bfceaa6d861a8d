"""The pages of `key_sizes` and their ranking, against a model that keeps every version."""

import re
from collections import defaultdict
from random import Random
from uuid import UUID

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

    ranking, short_ranking = prefix_ranking.PrefixRanking(len(expected)), prefix_ranking.PrefixRanking(10)
    op = KeySizesOp()
    while op.start is not None:
        page, work_units = key_sizes.read_key_sizes(machine, op)
        assert len(page.rows) <= work_units <= PAGE_UNITS + 1
        ranking.add(page.rows)
        short_ranking.add(page.rows)
        op = KeySizesOp(page.next_start, page.next_start_revision)

    rows = ranking.result()
    actual = [(row["prefix"], (row["live_bytes"], row["history_bytes"], row["largest_key_bytes"])) for row in rows]
    assert actual == sorted(expected.items(), key=lambda item: (-sum(item[1][:2]), item[0]))
    assert short_ranking.result() == rows[:10]
    merged_rows = short_ranking.list_groups()
    assert len({row["prefix"] for row in merged_rows}) == len(merged_rows) <= 10
    for field in ("live_bytes", "history_bytes"):
        assert sum(row[field] for row in merged_rows) == sum(row[field] for row in rows)
        for merged in merged_rows:
            assert merged[field] <= sum(row[field] for row in rows if row["prefix"].startswith(merged["prefix"]))
    rows += merged_rows
    assert all(row["largest_key"].startswith(row["prefix"]) for row in rows)
    assert all(bytes_by_key[row["largest_key"]] == row["largest_key_bytes"] for row in rows)
    assert key_sizes.total_history_bytes(machine) == sum(history for _, history, _ in expected.values())
    assert machine.quota_used_bytes == sum(bytes_by_key.values())


@pytest.mark.parametrize("pattern", ["/jobs/{}/state", "session:{}", "/{}", "user{}", "/pod-{}/a/b", "a.b.{}.c"])
@pytest.mark.parametrize("make_id", [str, lambda number: UUID(bytes=Random(number).randbytes(16))], ids=["int", "uuid"])
def test_keys_with_ids_add_up_under_their_common_prefix(pattern, make_id):
    sizes = {pattern.format(make_id(number)): 100 for number in range(1_500)}
    sizes |= {f"config/{name}/a": 10 for name in "abcdefghijklmno"} | {pattern.format("large"): 50_000}
    ranking = prefix_ranking.PrefixRanking(2)
    ranking.add((key, size, 0) for key, size in sorted(sizes.items()))
    first, second, *_ = ranking.list_groups()
    assert (first["prefix"], first["live_bytes"]) == (pattern.partition("{")[0], 150_000)
    assert (second["largest_key"], second["live_bytes"]) == (pattern.format("large"), 50_000)


@pytest.mark.parametrize("pattern", ["/{}/job", "/apps/{}", "{}"])
def test_large_prefixes_that_end_in_a_word_keep_their_rows(pattern):
    prefixes = [pattern.format(name) for name in ("accounts", "alerts", "billing", "cache", "dns", "events")]
    sizes = {f"{prefix}{number}/state": 100 for prefix in prefixes for number in range(300)}
    sizes |= {f"{pattern.format(name)}/state": 1 for name in "ghijklmnopqrstuvwxyz"}
    ranking = prefix_ranking.PrefixRanking(6)
    ranking.add((key, size, 0) for key, size in sorted(sizes.items()))
    assert [(row["prefix"], row["live_bytes"]) for row in ranking.list_groups()[:6]] == [
        (each, 30_000) for each in prefixes
    ]

"""Early snapshots limit the log that a start replays, at a small share of the time."""

import json
import random

import pytest

from danube_raft.config import Config, load
from danube_raft.kv.machine import WORK_PER_ENTRY
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.kv_server.background import snapshot_replay_limit
from danube_raft.node.kv_server.background.snapshot_replay_limit import DOWNLOAD_IDLE_MS, MIN_PAUSE_MS, PAUSE_FACTOR
from danube_raft.wire import local
from danube_raft.wire.commands import pack_batch
from tests.support.kv.payloads import command, payload
from tests.support.stepped.stepped_kv import SteppedKv, batch, members, put, puts

MIN_WORK = 500
MIN_ENTRIES = MIN_WORK // (WORK_PER_ENTRY + 1)


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(snapshot_replay_limit, "MIN_WORK", MIN_WORK)


def start_node(directory, **settings):
    node = SteppedKv(directory, Config(digest_ms=0), **settings)
    node.serve()
    node.advance(MIN_PAUSE_MS)
    return node


def commit_puts(node, count):
    first_index = node.machine.applied_index + 1
    node.commit(*puts(first_index, first_index + count - 1))


@pytest.mark.parametrize("seed", range(3))
def test_replayed_work_is_limited_at_any_age(tmp_path, seed):
    rng = random.Random(seed)
    node = start_node(tmp_path)
    replayed_work = 0
    for index in range(1, 400):
        count = rng.choice((1, 1, 1, 5, 60))
        if rng.random() < 0.5:
            node.commit(batch(index, pack_batch([command("put", "/k", b"v")] * count)))
            replayed_work += WORK_PER_ENTRY + count
        else:
            steps = [("put", f"/k{number}", b"v") for number in range(count)]
            node.commit(batch(index, payload("txn", [], steps, [])))
            replayed_work += WORK_PER_ENTRY + 1 + count

        assert bool(node.peek(local.GetChain)) == (replayed_work >= MIN_WORK)
        if replayed_work >= MIN_WORK:
            assert node.complete_snapshot().is_early
            node.advance(MIN_PAUSE_MS)
            replayed_work = 0


def test_limit_grows_with_the_number_of_keys(tmp_path):
    node = start_node(tmp_path)
    node.commit(batch(1, pack_batch([command("put", f"/{number}", b"") for number in range(8 * MIN_WORK)])))
    node.receive_from_consensus(local.Chain(node.pop_sent(local.GetChain)[0].index, 1, bytes(16)))
    node.advance(60_000)

    commit_puts(node, 2 * MIN_ENTRIES - 1)
    assert not node.peek(local.GetChain)
    commit_puts(node, 1)
    assert node.peek(local.GetChain)


def test_slow_snapshot_defers_the_next_early_snapshot(tmp_path):
    node = start_node(tmp_path)
    commit_puts(node, MIN_ENTRIES)
    node.advance(1_000)
    node.complete_snapshot()

    commit_puts(node, MIN_ENTRIES)
    node.advance((PAUSE_FACTOR - 1) * 1_000)
    assert not node.peek(local.GetChain)
    node.advance(3_000)
    assert node.peek(local.GetChain), "the snapshot needs no further write"


def test_early_snapshots_are_staggered(tmp_path):
    node = start_node(tmp_path, node_id=2)
    node.commit(members(1, 1, 2, 3))
    commit_puts(node, MIN_ENTRIES)
    assert not node.peek(local.GetChain)
    node.advance(600)
    assert node.peek(local.GetChain)


def test_early_snapshot_does_not_delay_a_regular_one(tmp_path):
    node = start_node(tmp_path, snapshot_log_bytes=30_000)
    commit_puts(node, MIN_ENTRIES)
    assert node.complete_snapshot().is_early
    node.commit(put(MIN_ENTRIES + 1, "/k", bytes(30_000 - node.kv.replica.applied_bytes)))
    assert not node.complete_snapshot().is_early


@pytest.mark.parametrize("log_bytes", [None, "32MiB", Config().snapshot_log_bytes])
def test_specified_snapshot_log_bytes_disables_early_snapshots(tmp_path, log_bytes):
    config = load(flags={"digest_ms": 0, "snapshot_log_bytes": log_bytes})
    embedded_config = Config.from_json(json.dumps(config.to_arguments()))
    boot = Boot.from_request(Boot(embedded_config, Identity(1, 1, 1)).to_request())
    node = SteppedKv(tmp_path, boot.config)
    node.serve()
    commit_puts(node, 3 * MIN_ENTRIES)
    node.advance(60_000)
    assert bool(node.peek(local.GetChain)) == (log_bytes is None)


def test_announced_snapshot_defers_early_snapshots(tmp_path):
    """A backup opens the file itself, after a check of `backup_dir` that may stall."""
    node = start_node(tmp_path)
    commit_puts(node, MIN_ENTRIES)
    node.send_and_run("snapshot_take", 1, node.complete_snapshot().index)
    commit_puts(node, MIN_ENTRIES)
    node.advance(DOWNLOAD_IDLE_MS - 1_000)
    assert not node.peek(local.GetChain)
    node.advance(1_000)
    assert node.peek(local.GetChain)


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_download_defers_early_snapshots(tmp_path, is_abandoned):
    node = start_node(tmp_path)
    commit_puts(node, MIN_ENTRIES)
    snapshot = node.complete_snapshot()
    node.send_and_run("snapshot_chunk", 1, snapshot.index, 1, 0, 100)
    commit_puts(node, MIN_ENTRIES)
    node.advance(DOWNLOAD_IDLE_MS - 1_000)
    assert not node.peek(local.GetChain)

    if is_abandoned:
        node.advance(1_000)
    else:
        node.send_and_run("snapshot_chunk", 2, snapshot.index, 1, 100, snapshot.size_bytes)
    assert node.peek(local.GetChain)


def test_limit_grows_with_the_size_of_the_values(tmp_path):
    node = start_node(tmp_path)
    node.commit(*(put(index, f"/large{index}", bytes(MIN_WORK * 1_024)) for index in range(1, 9)))
    commit_puts(node, MIN_ENTRIES - 8)
    node.complete_snapshot()
    node.advance(60_000)

    commit_puts(node, 2 * MIN_ENTRIES - 1)
    assert not node.peek(local.GetChain)
    commit_puts(node, 10)
    assert node.peek(local.GetChain)


@pytest.mark.parametrize(("spare_bytes", "is_taken"), [(50_000, False), (200_000, True)])
def test_early_snapshot_leaves_the_disk_reserve_to_writes(tmp_path, spare_bytes, is_taken):
    node = start_node(tmp_path)
    node.receive_from_consensus(local.SpaceStatus(free_bytes=(256 << 20) + spare_bytes, spare_bytes=spare_bytes))
    node.commit(put(1, "/large", bytes(100_000)))
    commit_puts(node, MIN_ENTRIES)
    assert bool(node.peek(local.GetChain)) == is_taken

"""The backoff between snapshots is proportional to their duration, so that cheap snapshots keep the log short."""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.node.kv_server.background.jobs import Job
from danube_raft.node.kv_server.background.snapshot_scheduler import (
    BACKOFF_FACTOR,
    BACKOFF_MIN_MS,
    ESTIMATED_BASE_DURATION_MS,
    backoff_ms,
    estimate_duration_ms,
)
from danube_raft.wire import local
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import SteppedKv, batch, chain, members, put, puts

MAX_BACKOFF_MS = 30_000
CONFIG = replace(Config(), snapshot_log_bytes=1_000, snapshot_backoff_max_ms=MAX_BACKOFF_MS, snapshot_max_ms=30_000)
FIRST_BACKOFF_MS = max(BACKOFF_FACTOR * ESTIMATED_BASE_DURATION_MS, BACKOFF_MIN_MS)
"""The backoff after the start of a node with hardly any state."""


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, CONFIG, create_job=InstantJob)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    return node


class InstantJob(Job):
    def step(self):
        while super().step():
            pass
        return False


def finish_snapshot(node, duration_ms):
    """Take a snapshot that lasts this long. Returns the time at which it was due."""
    due_at = node.now
    (chain_request,) = node.pop_sent(local.GetChain)
    node.advance(duration_ms - 1)
    node.receive_from_consensus(local.Chain(chain_request.index, 1, chain(chain_request.index)))
    node.advance(1)
    assert len(node.pop_sent(local.SnapshotDone)) == 1
    return due_at


def advance_until_due(node):
    """Advance time until the node starts a snapshot."""
    while not node.peek(local.GetChain):
        timer = node.kv.next_timer()
        assert timer is not None, "no snapshot is scheduled"
        node.advance(timer - node.now)
    return node.now


@pytest.mark.parametrize(
    ("duration_ms", "expected_backoff_ms"),
    [(20, BACKOFF_MIN_MS), (3_000, 3_000 * BACKOFF_FACTOR), (20_000, MAX_BACKOFF_MS)],
    ids=["small", "medium", "large"],
)
def test_backoff_is_proportional_to_last_snapshot_duration(node, duration_ms, expected_backoff_ms):
    """At 10 MB/s of log each second of backoff takes 20 MB of disk, since two snapshots are kept."""
    node.commit(*puts(1, 20))
    advance_until_due(node)
    started_at = finish_snapshot(node, duration_ms)
    node.commit(*puts(21, 60))
    assert advance_until_due(node) == started_at + expected_backoff_ms


def test_first_backoff_is_estimated_from_state_size(node):
    """A small state need not wait for the maximum backoff."""
    started_at = node.now
    node.commit(*puts(1, 20))
    assert advance_until_due(node) == started_at + FIRST_BACKOFF_MS


def test_initial_snapshot_backoff_is_capped_at_maximum_for_large_state():
    assert backoff_ms(estimate_duration_ms(1 << 30), MAX_BACKOFF_MS) == MAX_BACKOFF_MS


def test_backoff_grows_after_slower_snapshot(node):
    node.commit(*puts(1, 20))
    advance_until_due(node)
    finish_snapshot(node, 20)
    node.commit(*puts(21, 60))
    advance_until_due(node)
    started_at = finish_snapshot(node, 1_500)
    node.commit(*puts(61, 140))
    assert advance_until_due(node) == started_at + 1_500 * BACKOFF_FACTOR


@pytest.mark.slow
def test_snapshot_timeout_grows_with_a_large_state(node, monkeypatch):
    node.commit(*puts(1, 20))
    monkeypatch.setattr("danube_raft.config.settings.SNAPSHOT_LIMIT_BASE_BYTES", node.machine.state_bytes // 4)
    advance_until_due(node)
    node.advance(3 * CONFIG.snapshot_max_ms)
    assert node.kv.snapshots.report()["snapshots_failed"] == 0
    node.advance(CONFIG.snapshot_max_ms + 100)
    assert node.kv.snapshots.report()["snapshots_failed"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_under_load", [False, True], ids=["quiet", "under load"])
def test_failed_snapshot_gets_maximum_backoff(node, is_under_load):
    """The maximum backoff follows, so that a snapshot that fails fast, as on a full disk, is not retried constantly."""
    node.commit(*puts(1, 20))
    advance_until_due(node)
    node.pop_sent(local.GetChain)
    node.advance(CONFIG.snapshot_max_ms)
    failed_at = node.now
    node.receive_from_consensus(local.Chain(20, 1, chain(20)))
    node.commit(*puts(21, 60 if is_under_load else 21))
    assert advance_until_due(node) == failed_at + MAX_BACKOFF_MS


@pytest.mark.parametrize("node_id", [1, 5, 9])
def test_members_stagger_snapshots_evenly_within_one_backoff_period(tmp_path, node_id):
    node = SteppedKv(tmp_path, CONFIG, node_id=node_id, create_job=InstantJob)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(members(1, *range(1, 10)), *puts(2, 20))
    node.advance(FIRST_BACKOFF_MS)
    all_due_at = node.now
    assert advance_until_due(node) == all_due_at + (node_id - 1) * (FIRST_BACKOFF_MS // 9)


@pytest.mark.parametrize(("prefix", "snapshots"), [("/", 1), ("/1", 0)], ids=["all keys", "half of the keys"])
def test_snapshot_is_due_after_most_keys_are_deleted(node, prefix, snapshots):
    """The delete takes few bytes in the log, but each restart would load the keys and delete them again."""
    node.commit(*(put(index, f"/{index % 2}/{index}") for index in range(1, 101)))
    advance_until_due(node)
    finish_snapshot(node, 20)
    node.commit(batch(101, payload("delete_prefix", prefix)))
    node.commit(batch(102, payload("compact", node.machine.revision)))
    assert not node.peek(local.GetChain), "the backoff has not elapsed"
    node.advance(MAX_BACKOFF_MS)
    assert len(node.peek(local.GetChain)) == snapshots

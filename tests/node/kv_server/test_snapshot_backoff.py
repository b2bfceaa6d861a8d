"""The backoff between snapshots is proportional to their duration, so that cheap snapshots keep the log short."""

from dataclasses import replace

import pytest
from payloads import payload
from stepped_kv import SteppedKv, batch, chain, members, put, puts

from danube_raft.config import Config
from danube_raft.node.kv_server.snapshot_scheduler import (
    BACKOFF_FACTOR,
    BACKOFF_MIN_MS,
    ESTIMATE_MIN_MS,
    backoff_ms,
    estimate_duration_ms,
)
from danube_raft.wire import local

MOST_MS = 30_000
FEW = replace(Config(), snapshot_log_bytes=1_000, snapshot_backoff_max_ms=MOST_MS, snapshot_max_ms=30_000)
FIRST_MS = max(BACKOFF_FACTOR * ESTIMATE_MIN_MS, BACKOFF_MIN_MS)
"""The backoff after the start of a node with hardly any state."""


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, FEW)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    return node


def taken(node, took_ms):
    """Take a snapshot that lasts this long. Returns the time at which it was due."""
    due_at = node.now
    (asked,) = node.pop_sent(local.GetChain)
    node.advance(took_ms - 1)
    node.receive_from_consensus(local.Chain(asked.index, 1, chain(asked.index)))
    node.advance(1)
    assert len(node.pop_sent(local.SnapshotDone)) == 1
    return due_at


def due_at(node):
    """Advance time until the node starts a snapshot."""
    while not node.peek(local.GetChain):
        timer = node.kv.next_timer()
        assert timer is not None, "it never will"
        node.advance(timer - node.now)
    return node.now


@pytest.mark.parametrize(
    ("took_ms", "rest_ms"),
    [(20, BACKOFF_MIN_MS), (3_000, 3_000 * BACKOFF_FACTOR), (20_000, MOST_MS)],
    ids=["small", "middling", "large"],
)
def test_the_rest_is_in_proportion_to_what_the_last_one_took(node, took_ms, rest_ms):
    """At 10 MB/s of log each second of pause takes 20 MB of disk, since two snapshots are kept."""
    node.commit(*puts(1, 20))
    due_at(node)
    began = taken(node, took_ms)
    node.commit(*puts(21, 60))
    assert due_at(node) == began + rest_ms


def test_before_the_first_the_rest_goes_by_the_size_of_the_state(node):
    """A small state need not wait for the longest pause."""
    began = node.now
    node.commit(*puts(1, 20))
    assert due_at(node) == began + FIRST_MS


def test_a_node_with_much_state_rests_as_long_as_it_may_before_its_first():
    assert backoff_ms(estimate_duration_ms(1 << 30), MOST_MS) == MOST_MS


def test_the_rest_grows_again_when_one_took_longer(node):
    node.commit(*puts(1, 20))
    due_at(node)
    taken(node, 20)
    node.commit(*puts(21, 60))
    due_at(node)
    began = taken(node, 1_500)
    node.commit(*puts(61, 140))
    assert due_at(node) == began + 1_500 * BACKOFF_FACTOR


@pytest.mark.parametrize("goes_on", [False, True], ids=["quiet", "under load"])
def test_a_failure_says_nothing_of_what_one_costs(node, goes_on):
    """The maximum backoff follows, so that a snapshot that fails fast, as on a full disk, is not retried constantly."""
    node.commit(*puts(1, 20))
    due_at(node)
    node.pop_sent(local.GetChain)
    node.advance(FEW.snapshot_max_ms)
    failed_at = node.now
    node.receive_from_consensus(local.Chain(20, 1, chain(20)))
    node.commit(*puts(21, 60 if goes_on else 21))
    assert due_at(node) == failed_at + MOST_MS


@pytest.mark.parametrize("node_id", [1, 5, 9])
def test_the_turns_of_all_nodes_fit_into_a_short_rest(tmp_path, node_id):
    node = SteppedKv(tmp_path, FEW, node_id=node_id)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(members(1, *range(1, 10)), *puts(2, 20))
    node.advance(FIRST_MS)
    all_due_at = node.now
    assert due_at(node) == all_due_at + (node_id - 1) * (FIRST_MS // 9)


@pytest.mark.parametrize(("prefix", "snapshots"), [("/", 1), ("/1", 0)], ids=["all keys", "half of the keys"])
def test_a_snapshot_is_due_after_most_of_the_state_was_deleted(node, prefix, snapshots):
    """The delete takes few bytes in the log, but each restart would load the keys and delete them again."""
    node.commit(*(put(index, f"/{index % 2}/{index}") for index in range(1, 101)))
    due_at(node)
    taken(node, 20)
    node.commit(batch(101, payload("delete_prefix", prefix)))
    node.commit(batch(102, payload("compact", node.machine.revision)))
    assert not node.peek(local.GetChain), "the pause after the last snapshot is not over"
    node.advance(MOST_MS)
    assert len(node.peek(local.GetChain)) == snapshots

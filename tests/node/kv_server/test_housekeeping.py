"""The commands that the leader's kv-server proposes automatically."""

from dataclasses import replace
from sys import getsizeof

import pytest

from danube_raft.config import Config
from danube_raft.kv import history
from danube_raft.node.kv_server.background import memory
from danube_raft.node.kv_server.cleanup.housekeeping import HOUSEKEEPING_DELAY_MS
from danube_raft.wire import local
from danube_raft.wire.codec import unpack
from danube_raft.wire.commands import NAME
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import SteppedKv, batch
from tests.support.stepped.stepped_node import SteppedNode

TTL_MS = 100


def take_proposals(node):
    """Return the seq and first command of each batch since the last call."""
    return {(each.seq, first[NAME]) for each in node.pop_sent(local.Propose) for first in unpack(each.payload)[:1]}


@pytest.mark.slow
def test_lost_expiry_proposal_for_renewed_lease_causes_no_busy_loop(tmp_path):
    """A timer in the past without anything due would keep the process busy."""
    node = SteppedKv(tmp_path)
    node.serve()
    node.receive_from_consensus(local.Role("leader", 1, 1, 0, node.now, 0))
    start = node.now

    def renew(index, ttl_ms):
        entry = batch(index, payload("put_with_ttl", "/a", b"", ttl_ms))
        node.commit(entry._replace(stamp_ms=node.now - start))

    renew(1, TTL_MS)
    node.advance(2 * TTL_MS)
    assert take_proposals(node) == {(1, "expire")}
    for index in range(2, 80):
        renew(index, 5_000)
        node.advance(1_000)
    assert node.now - start > MAX_REQUEST_DURATION_MS


def test_lost_lease_expiry_proposal_is_retried(tmp_path):
    """The batch is abandoned after `MAX_REQUEST_DURATION_MS`, although the leader has not changed."""
    node = SteppedKv(tmp_path)
    node.serve()
    node.commit(batch(1, payload("put_with_ttl", "/a", b"x", TTL_MS)))
    node.receive_from_consensus(local.Role("leader", 1, 1, 10, node.now, 1))
    node.advance(TTL_MS)
    assert take_proposals(node) == {(1, "expire")}
    node.advance(MAX_REQUEST_DURATION_MS - 1)
    assert not take_proposals(node), "only loss checks are sent"
    node.advance(1)
    assert take_proposals(node) == {(3, "expire")}


def test_compaction_repeats_until_history_fits_limit(monkeypatch):
    """Otherwise a large delete would fill the store with its own events."""
    monkeypatch.setattr(history, "MAX_EVENTS_PER_COMPACTION", 3)
    node = SteppedNode(replace(Config(), history_max_events=10))
    for number in range(40):
        node.call("put", f"/k{number}", b"")
    node.advance(HOUSEKEEPING_DELAY_MS)
    assert len(node.machine.history.events) <= 12


def test_follower_releases_memory_once_after_state_shrinks(tmp_path, monkeypatch):
    trims = []
    monkeypatch.setattr(memory, "MIN_SHRINK_BYTES_FOR_RELEASE", 10_000)
    monkeypatch.setattr(memory, "trim_heap", lambda: trims.append(True))
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*(batch(index, payload("put", f"/k{index}", b"")) for index in range(1, 201)))
    records = node.machine.history.records
    full_bytes = getsizeof(records)
    node.commit(batch(201, payload("delete_prefix", "/k")))
    node.advance(HOUSEKEEPING_DELAY_MS)
    assert not trims, "the history still holds the records"
    node.commit(batch(202, payload("compact", node.machine.revision)))
    node.advance(HOUSEKEEPING_DELAY_MS)
    assert getsizeof(records) < full_bytes / 10
    node.commit(batch(203, payload("put", "/k", b"")))
    node.advance(HOUSEKEEPING_DELAY_MS)
    assert len(trims) == 1


def test_large_state_releases_memory_at_each_eighth_without_copying(tmp_path, monkeypatch):
    trims = []
    monkeypatch.setattr(memory, "MIN_SHRINK_BYTES_FOR_RELEASE", 1)
    monkeypatch.setattr(memory, "MAX_REALLOCATED_STATE_BYTES", 10_000)
    monkeypatch.setattr(memory, "trim_heap", lambda: trims.append(True))
    monkeypatch.setattr(history.History, "shrink_hash_tables", pytest.fail)
    node = SteppedKv(tmp_path)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*(batch(index, payload("put", f"/k{index}", bytes(50_000))) for index in range(1, 21)))
    trim_counts = []
    for number in range(1, 7):
        node.commit(batch(19 + 2 * number, payload("delete", f"/k{number}")))
        node.commit(batch(20 + 2 * number, payload("compact", node.machine.revision)))
        node.advance(HOUSEKEEPING_DELAY_MS)
        trim_counts.append(len(trims))
    assert trim_counts == [0, 0, 1, 1, 1, 2]

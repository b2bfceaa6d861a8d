"""Snapshots for clients: which entries they cover, how they are downloaded, and what a replaced snapshot returns."""

import itertools
from dataclasses import replace
from pathlib import Path

import pytest

from danube_raft.config import MIB
from danube_raft.errors import DiskFailed, NoLeader, NoSpace
from danube_raft.node.condition import Condition
from danube_raft.node.kv_server.background.memory_snapshot import IDLE_TIMEOUT_MS
from danube_raft.storage.snapshot_file import SnapshotMeta, read_meta
from danube_raft.wire import local
from tests.support.stepped.stepped_kv import FOLLOWER, NO_AUTOMATIC_SNAPSHOTS, SteppedKv, chain, put, puts

REQUEST_IDS = itertools.count(100)


def send_request(node, op, *args):
    """Return the only response as (status, revision, result…)."""
    request_id = next(REQUEST_IDS)
    node.send_and_run(op, request_id, *args)
    (reply,) = node.replies(request_id)
    return reply


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.serve()
    node.commit(*puts(1, 10))
    return node


def test_requested_snapshot_includes_all_applied_entries(node):
    assert send_request(node, "snapshot_take")[0::2] == (0, 10)
    assert send_request(node, "snapshot_take", 10)[2:] == (10, None)
    snapshot = node.complete_snapshot()
    index, snapshot_row = send_request(node, "snapshot_take", 10)[2:]
    assert (index, snapshot_row) == (10, (10, 1, snapshot.size_bytes, snapshot.sha256))
    assert send_request(node, "snapshot_take")[3] == snapshot_row, "nothing was applied since"


def test_repeated_snapshot_request_starts_no_second_snapshot(node):
    """Under load, a snapshot in progress always lacks the newest entries."""
    send_request(node, "snapshot_take")
    node.commit(*puts(11, 12))
    for _ in range(3):
        assert send_request(node, "snapshot_take", 10)[3] is None
    node.complete_snapshot()
    assert send_request(node, "snapshot_take", 10)[3][0] == 10
    node.advance(5_000)
    assert node.pop_sent(local.GetChain) == []


def complete_in_memory(node):
    """Complete a requested snapshot, of which consensus must not learn: it would purge the log."""
    stored_snapshots = node.stored_snapshots()
    node.pop_sent(local.SnapshotDone)
    (chain_request,) = node.pop_sent(local.GetChain)
    node.receive_from_consensus(local.Chain(chain_request.index, 1, chain(chain_request.index)))
    node.advance(20)
    assert node.pop_sent(local.SnapshotDone) == []
    assert node.stored_snapshots() == stored_snapshots


def test_failed_snapshot_is_retried_in_memory(node, monkeypatch):
    """A waiting client polls five times per second, and each poll would fill the disk."""

    def fail_write(*_):
        raise DiskFailed("no space left on device")

    monkeypatch.setattr(node.store, "writer", fail_write)
    send_request(node, "snapshot_take")
    (chain_request,) = node.pop_sent(local.GetChain)
    node.receive_from_consensus(local.Chain(chain_request.index, 1, chain(chain_request.index)))
    node.advance(20)
    assert node.kv.report(node.now)["snapshots_failed"] == 1
    monkeypatch.undo()
    for _ in range(3):
        assert send_request(node, "snapshot_take", 10)[3] is None
        node.advance(200)
    complete_in_memory(node)
    snapshot_row = send_request(node, "snapshot_take", 10)[3]
    data = send_request(node, "snapshot_chunk", 10, 1, 0)[2]
    node.advance(NO_AUTOMATIC_SNAPSHOTS.snapshot_backoff_max_ms)
    snapshot = node.complete_snapshot()
    assert snapshot_row == (10, 1, snapshot.size_bytes, snapshot.sha256)
    assert data == node.store.path(SnapshotMeta(10, 1, 0)).read_bytes()


def test_snapshot_that_would_fill_the_disk_is_held_in_memory_until_idle(node):
    node.receive_from_consensus(Condition.from_status({"low_space": True}).message)
    node.receive_from_consensus(local.SpaceStatus(free_bytes=1_000, spare_bytes=0))
    send_request(node, "snapshot_take")
    complete_in_memory(node)
    for _ in range(2):
        node.advance(IDLE_TIMEOUT_MS - 100)
        assert send_request(node, "snapshot_chunk", 10, 1, 0)[2]
    assert read_meta(Path(node.kv.report(node.now)["memory_snapshot_path"])).index == 10
    node.advance(IDLE_TIMEOUT_MS)
    assert send_request(node, "snapshot_chunk", 10, 1, 0)[2] is None


def test_snapshot_that_fits_neither_disk_nor_memory_fails_at_once(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, read_only=True, memory_limit_bytes=1_000)
    node.serve()
    node.commit(*puts(1, 10))
    send_request(node, "snapshot_take")
    complete_in_memory(node)
    reply = send_request(node, "snapshot_take", 10)
    assert reply[0] == NoSpace.code
    assert "neither the disk nor the memory" in reply[2]


def test_short_disk_space_triggers_snapshot_without_backoff(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, snapshot_log_bytes=8 * MIB)
    node.serve()
    node.commit(put(1, "/k", bytes(MIB)))
    node.receive_from_consensus(local.SpaceStatus(free_bytes=99 * MIB, spare_bytes=5 * MIB))
    assert node.pop_sent(local.GetChain) == []
    node.receive_from_consensus(local.SpaceStatus(free_bytes=99 * MIB, spare_bytes=3 * MIB))
    assert node.complete_snapshot().index == 1
    node.receive_from_consensus(Condition.from_status({"low_space": True}).message)
    node.receive_from_consensus(local.SpaceStatus(free_bytes=99 * MIB, spare_bytes=0))
    node.commit(put(2, "/small"))
    node.advance(60_000)
    assert node.pop_sent(local.GetChain) == [], "another snapshot would free nothing"


def test_read_only_node_takes_snapshot_in_memory(node, tmp_path):
    send_request(node, "snapshot_take")
    snapshot = node.complete_snapshot()
    node.kv.close()
    read_only_node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2, read_only=True)
    read_only_node.serve(snapshot.index, snapshot.term)
    assert send_request(read_only_node, "snapshot_take")[3][0] == snapshot.index
    read_only_node.commit(*puts(11, 12))
    assert send_request(read_only_node, "snapshot_take")[3] is None
    complete_in_memory(read_only_node)
    assert send_request(read_only_node, "snapshot_take")[3][0] == 12


def test_snapshot_request_is_not_served_by_older_snapshot_in_progress(node):
    """The earlier snapshot lacks the writes that were acknowledged since."""
    send_request(node, "snapshot_take")
    node.commit(*puts(11, 12))
    assert send_request(node, "snapshot_take")[2:] == (12, None)
    assert node.complete_snapshot().index == 10
    assert send_request(node, "snapshot_take", 10)[3][0] == 10
    assert send_request(node, "snapshot_take", 12)[2:] == (12, None)
    assert node.complete_snapshot().index == 12
    assert send_request(node, "snapshot_take", 12)[3][0] == 12


def test_snapshot_request_for_unapplied_index_starts_no_snapshot(node):
    """The node may have restarted between two requests."""
    assert send_request(node, "snapshot_take", 99)[2:] == (99, None)
    node.advance(100)
    assert node.pop_sent(local.GetChain) == []


def test_request_to_take_snapshot_is_rejected_until_node_catches_up(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.receive_from_consensus(local.LoadSnapshot(0, 0), FOLLOWER)
    node.commit(*puts(1, 3))
    assert send_request(node, "snapshot_take")[0] == NoLeader.code


def test_snapshot_chunks_concatenate_to_file(node, tmp_path):
    send_request(node, "snapshot_take")
    snapshot = node.complete_snapshot()
    data, chunk = b"", b"-"
    while chunk:
        status, _, chunk = send_request(node, "snapshot_chunk", snapshot.index, snapshot.term, len(data), 100)
        assert status == 0
        assert len(chunk) <= 100
        data += chunk
    path = tmp_path / SnapshotMeta(snapshot.index, snapshot.term, 0).name
    assert data == path.read_bytes()
    assert len(data) == snapshot.size_bytes


def test_snapshot_chunk_is_limited_to_page_size(tmp_path):
    node = SteppedKv(tmp_path, replace(NO_AUTOMATIC_SNAPSHOTS, page_max_bytes=1_024))
    node.serve()
    node.commit(*puts(1, 30))
    send_request(node, "snapshot_take")
    snapshot = node.complete_snapshot()
    assert len(send_request(node, "snapshot_chunk", snapshot.index, snapshot.term, 0)[2]) == 1_024


def test_replaced_or_unknown_snapshot_returns_no_chunk(node):
    """The client restarts the download with a newer snapshot."""
    assert send_request(node, "snapshot_chunk", 20, 1, 0)[2] is None
    for last_index in (10, 20, 30):
        node.commit(*puts(last_index + 1, last_index + 10))
        send_request(node, "snapshot_take")
        node.complete_snapshot()
    assert send_request(node, "snapshot_chunk", 20, 1, 0)[2] is None
    assert send_request(node, "snapshot_chunk", 30, 1, 0)[2], "the previous snapshot is retained"


def test_unreadable_snapshot_fails_only_chunk_request(node, tmp_path):
    send_request(node, "snapshot_take")
    snapshot = node.complete_snapshot()
    (tmp_path / SnapshotMeta(snapshot.index, snapshot.term, 0).name).unlink()
    assert send_request(node, "snapshot_chunk", snapshot.index, snapshot.term, 0)[0] == DiskFailed.code
    assert send_request(node, "get", "/k1")[0] == 0

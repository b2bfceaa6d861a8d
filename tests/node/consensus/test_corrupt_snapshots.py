"""A snapshot that may have become corrupt while its node runs is verified once, and replaced if it is corrupt."""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.errors import DiskFailed
from danube_raft.node.handler import KV
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.wire import local, peer
from tests.simulator.memory_files import MemoryDirectory, MemorySnapshots
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_consensus import (
    BOOTSTRAP_RECORD,
    SMALL_LIMITS,
    SteppedConsensus,
    complete_chunk_reads,
    leader_with_purged_log,
    recovered,
    snapshot_done,
    take_snapshots,
)
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv, kv_with_snapshots, puts
from tests.support.storage.snapshot_store import CLUSTER, add_snapshot, flip_bit, open_store

BACKOFF_MS = SMALL_LIMITS.snapshot_backoff_max_ms


def take_sent_chunks(node):
    """Take the chunks that were sent, as (index, offset) pairs."""
    chunks = [(message.index, message.offset) for _, message in complete_chunk_reads(node, b"x" * 250)]
    node.sent.clear()
    return chunks


def reject_snapshot(node, index):
    """Node 3 receives the whole snapshot and requests it again from the start."""
    assert take_sent_chunks(node)[-1:] == [(index, 0)]
    term = 1 if index == 9 else 2
    node.receive_from_peer(3, peer.SnapshotChunkReply(index, term, 100, False))
    assert take_sent_chunks(node) == [(index, 100), (index, 200)]
    for offset in (200, 0):
        node.receive_from_peer(3, peer.SnapshotChunkReply(index, term, offset, False))


def leader_with_one_snapshot():
    """Node 2 leads, and its log starts after its only snapshot. Node 3 is empty."""
    node = SteppedConsensus(config=SMALL_LIMITS, recovered=recovered(purged=9, last=9), points=((9, 1),), load=False)
    node.receive(KV, snapshot_done(9, 1))
    node.receive(KV, local.Applied(9))
    node.win_election()
    node.receive_from_peer(1, peer.AppendReply(True, 10, 0, 0, True))
    node.receive_from_peer(3, peer.AppendReply(False, 9, 0, 0, True))
    return node


# ---------------------------------------------------------------- consensus


def test_snapshot_rejected_by_follower_is_verified_before_resending(caplog):
    node = leader_with_purged_log()
    reject_snapshot(node, 15)
    assert node.pop_sent(local.CheckSnapshot) == [local.CheckSnapshot(15, 2)]
    assert "127.0.0.1:3 (node 3) rejected the snapshot at index 15 after receiving all of it" in caplog.text
    assert take_sent_chunks(node) == []


def test_leader_requests_verification_of_unreadable_snapshot():
    node = leader_with_purged_log()
    assert complete_chunk_reads(node, b"") == []
    assert node.pop_sent(local.CheckSnapshot) == [local.CheckSnapshot(15, 2)]


def test_rejected_single_chunk_snapshot_is_verified():
    """The last byte travels alone, so that a rejection differs from the loss of the only chunk."""
    node = leader_with_purged_log(size=90)
    assert take_sent_chunks(node) == [(15, 0)]
    node.receive_from_peer(3, peer.SnapshotChunkReply(15, 2, 89, False))
    assert take_sent_chunks(node) == [(15, 89)]
    node.receive_from_peer(3, peer.SnapshotChunkReply(15, 2, 0, False))
    assert node.pop_sent(local.CheckSnapshot) == [local.CheckSnapshot(15, 2)]


def test_older_snapshot_is_sent_if_newest_is_deleted():
    node = leader_with_purged_log()
    reject_snapshot(node, 15)
    node.receive(KV, local.SnapshotUnusable(15, 2))
    assert take_sent_chunks(node) == [(10, 0)]
    node.receive(KV, snapshot_done(20))
    node.receive_from_peer(3, peer.SnapshotChunkReply(10, 2, 100, False))
    assert take_sent_chunks(node) == [(10, 100), (10, 200)], "a transfer in progress continues"


def test_new_snapshot_is_sent_if_the_only_snapshot_is_deleted():
    """Nothing more may be applied for days, so the replacement ends with the same entry."""
    node = leader_with_one_snapshot()
    reject_snapshot(node, 9)
    node.receive(KV, local.SnapshotUnusable(9, 1))
    node.advance_as_leader(BACKOFF_MS + 1, 10)
    assert take_sent_chunks(node) == []
    node.receive(KV, snapshot_done(9, 1))
    assert take_sent_chunks(node) == [(9, 0)]


def test_newer_snapshot_replaces_unreadable_one_in_transfer():
    node = leader_with_purged_log()
    assert complete_chunk_reads(node, b"") == []
    node.advance_as_leader(200)
    node.receive(KV, snapshot_done(20))
    assert take_sent_chunks(node) == [(20, 0)]


@pytest.mark.slow
def test_leader_without_snapshots_sends_nothing_and_idles():
    """This holds even though a snapshot that two newer ones had replaced was being transferred."""
    node = leader_with_purged_log(snapshots=(5, 10))
    assert take_sent_chunks(node) == [(10, 0)]
    take_snapshots(node, 15, 20)
    for index in (15, 20):
        node.receive(KV, local.SnapshotUnusable(index, 2))
    node.advance_as_leader(2 * BACKOFF_MS)
    assert node.handler.next_timer() > node.now
    assert take_sent_chunks(node) == []


@pytest.mark.slow
def test_intact_snapshot_is_resent_after_backoff():
    """The peer's disk may be faulty, which must not keep this node busy."""
    node = leader_with_one_snapshot()
    for _ in range(3):
        reject_snapshot(node, 9)
        assert node.pop_sent(local.CheckSnapshot) == [local.CheckSnapshot(9, 1)]
        node.sent.clear()
        node.advance_as_leader(BACKOFF_MS - 1, 10)
        assert node.pop_sent(local.ReadChunk) == []
        node.advance_as_leader(2, 10)


def test_log_is_not_purged_until_two_usable_snapshots_exist():
    """The log must reach back to two snapshots, because the remaining one may be corrupt too."""
    node = leader_with_purged_log()
    reject_snapshot(node, 15)
    node.receive(KV, local.SnapshotUnusable(15, 2))
    assert take_snapshots(node, 20) == []
    node.receive_from_peer(3, peer.HeartbeatReply(0, 20, 2, True))
    for index in (21, 22):
        node.receive(KV, local.Propose(index, b"batch"))
    node.receive_from_peer(1, peer.AppendReply(True, 22, 0, 0, True))
    node.receive(KV, local.Applied(22))
    assert take_snapshots(node, 22) == [local.Purge(20, 200, BOOTSTRAP_RECORD.configuration)]


# ---------------------------------------------------------------- kv-server


def request_verification(node, index):
    """Consensus requests verification of a snapshot."""
    node.receive_from_consensus(local.CheckSnapshot(index, 1))
    node.advance(20)
    return node.pop_sent(local.SnapshotUnusable)


def test_corrupt_snapshot_is_retaken_identical_to_original(tmp_path, caplog):
    node = kv_with_snapshots(tmp_path, 10, 20)
    (newest,) = tmp_path.glob("*-*20.snap")
    original = newest.read_bytes()
    flip_bit(newest, len(original) // 2)
    assert request_verification(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert "deleted the corrupt snapshot, taking a new one; check the disk" in caplog.text
    assert node.stored_snapshots() == [(10, 1)]
    snapshot = node.complete_snapshot()
    assert (snapshot.index, snapshot.size_bytes) == (20, len(original))
    assert newest.read_bytes() == original
    assert node.stored_snapshots() == [(20, 1), (10, 1)]


def test_replacement_snapshot_includes_later_entries(tmp_path):
    node = kv_with_snapshots(tmp_path, 10, 20)
    node.commit(*puts(21, 25))
    flip_bit(next(tmp_path.glob("*-*20.snap")))
    assert request_verification(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert node.complete_snapshot().index == 25
    assert node.stored_snapshots() == [(25, 1), (10, 1)]


def test_intact_snapshot_survives_verification(tmp_path, caplog):
    node = kv_with_snapshots(tmp_path, 10, 20)
    assert request_verification(node, 20) == request_verification(node, 10) == []
    assert "is intact, although" in caplog.text
    assert node.pop_sent(local.GetChain) == [], "no new snapshot is taken"
    assert node.stored_snapshots() == [(20, 1), (10, 1)]


def test_unreadable_snapshot_is_not_deleted(tmp_path, monkeypatch, caplog):
    """The disk may recover, and the log starts after the older snapshot. A newer snapshot is useful immediately."""

    def fail(_):
        raise DiskFailed("input/output error")
        yield

    node = kv_with_snapshots(tmp_path, 10, 20)
    node.commit(*puts(21, 25))
    monkeypatch.setattr(node.store, "read", fail)
    assert request_verification(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert "failed to verify the snapshot at index 20: input/output error" in caplog.text
    assert node.stored_snapshots() == [(20, 1), (10, 1)]
    assert node.complete_snapshot().index == 25
    assert node.stored_snapshots() == [(25, 1), (20, 1), (10, 1)]


def test_idle_node_replaces_unreadable_snapshot(tmp_path, monkeypatch):
    """Nothing was applied since, so the replacement has the same name. Regression: a member waited ten minutes."""

    def fail(_):
        raise DiskFailed("input/output error")
        yield

    node = kv_with_snapshots(tmp_path, 10, 20)
    monkeypatch.setattr(node.store, "read", fail)
    assert request_verification(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert node.complete_snapshot().index == 20


def test_older_snapshot_is_kept_until_two_new_ones_exist(tmp_path):
    """After a start the node tracks only the snapshot that it loaded. It becomes corrupt, and the next may too."""
    kv_with_snapshots(tmp_path, 10, 20)
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(20, 1))
    node.commit(*puts(21, 25))
    flip_bit(next(tmp_path.glob("*-*20.snap")))
    assert request_verification(node, 20) == [local.SnapshotUnusable(20, 1)]
    node.complete_snapshot()
    assert node.stored_snapshots() == [(25, 1), (10, 1)]
    node.commit(*puts(26, 30))
    node.take_snapshot()
    assert node.stored_snapshots() == [(30, 1), (25, 1)]


def test_superseded_snapshot_is_reported_unusable(tmp_path):
    node = kv_with_snapshots(tmp_path, 10, 20, 30)
    assert request_verification(node, 10) == [local.SnapshotUnusable(10, 1)]
    assert node.pop_sent(local.GetChain) == []


def test_snapshot_verification_is_skipped_while_taking_a_snapshot(tmp_path):
    """The child that takes a snapshot deletes older ones based on what was known when it started."""
    node = kv_with_snapshots(tmp_path, 10, 20)
    node.commit(*puts(21, 25))
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    flip_bit(next(tmp_path.glob("*-*20.snap")))
    assert request_verification(node, 20) == []
    node.complete_snapshot()
    assert len(list(tmp_path.iterdir())) == 2


# ---------------------------------------------------------------- log-writer


def test_truncated_snapshot_yields_empty_chunk(tmp_path, caplog):
    store = open_store(tmp_path)
    meta = add_snapshot(store, 9)
    with store.path(meta).open("r+b") as file:
        file.truncate(80)
    snapshot_io = SnapshotIo(store, CLUSTER)
    chunks = [snapshot_io.read(local.ReadChunk(9, 1, offset, 50), 1_000).data for offset in (0, 50, 80)]
    snapshot_io.close()
    assert list(map(len, chunks)) == [50, 30, 0]
    assert "cannot be sent: the file ends before byte 80" in caplog.text


@pytest.mark.parametrize("in_memory", [False, True])
def test_read_at_offset_zero_reopens_rewritten_snapshot_file(tmp_path, in_memory):
    store = MemorySnapshots(directory := MemoryDirectory(), CLUSTER) if in_memory else open_store(tmp_path)
    meta = add_snapshot(store, 9)
    original = store.read_chunk(meta, 0, 1 << 20)
    if in_memory:
        directory.flip_bit(meta.name, 70)
    else:
        flip_bit(store.path(meta), 70)
    snapshot_io = SnapshotIo(store, CLUSTER)
    request = local.ReadChunk(9, 1, 0, 1 << 20)
    assert snapshot_io.read(request, 1_000).data != original
    assert add_snapshot(store, 9) == meta
    assert snapshot_io.read(request, 1_000).data == original
    store.delete_before(meta._replace(term=2))
    assert snapshot_io.read(request, 1_000).data == original, "the file stays open for the next transfer"
    snapshot_io.close()


# ---------------------------------------------------------------- three nodes

SMALL_SNAPSHOTS = replace(
    Config(), snapshot_log_bytes=2_000, snapshot_tail_entries=2, snapshot_chunk_bytes=400, digest_ms=0
)


def corrupt_snapshots(node, corruption):
    """Damage all snapshots of a running node."""
    directory = node.surviving_disk().directory
    assert len(directory.snapshot_names) == 2
    for name in directory.snapshot_names:
        if corruption == "flip":
            directory.flip_bit(name, len(directory.files[name]) // 2)
        else:
            directory.truncate(name, len(directory.files[name]) // 2)


@pytest.mark.slow
@pytest.mark.parametrize("corruption", ["flip", "cut"])
def test_follower_catches_up_despite_corrupt_leader_snapshots(corruption, caplog):
    cluster = SteppedCluster([MemoryNode(number, SMALL_SNAPSHOTS, 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    lagging_node = next(node for number, node in sorted(cluster.nodes.items()) if node is not leader)
    cluster.partitioned.add(lagging_node.node_id)
    for number in range(60):
        assert cluster.call(leader, "put", f"/k{number % 7}", b"%300d" % number)[0] == 0
        cluster.advance(150)
    commit_index = leader.status()["commit_index"]
    assert leader.status()["purged_index"] > lagging_node.status()["last_index"]
    corrupt_snapshots(leader, corruption)
    caplog.clear()
    cluster.partitioned.clear()
    deadline = cluster.now + 60_000
    while lagging_node.machine.applied_index < commit_index:
        assert cluster.now < deadline, "the lagging node never caught up"
        cluster.advance(200)
    assert cluster.leader() is leader
    assert lagging_node.machine.applied_index >= commit_index
    assert encode_snapshot(lagging_node.machine) == encode_snapshot(leader.machine)
    assert 1 <= caplog.text.count("deleted the corrupt snapshot") <= 2

"""A snapshot that may have become corrupt while its node runs is verified once, and replaced if it is corrupt."""

from dataclasses import replace

import pytest
from kv_snapshots import whole
from snapshot_store import CLUSTER, add, opened, spoil
from stepped_cluster import ClusterNode, SteppedCluster
from stepped_consensus import FOUNDING, TINY, SteppedConsensus, done, leading, read, recovered, take_snapshots
from stepped_kv import NEVER_DUE, SteppedKv, grown, puts

from danube_raft.config import Config
from danube_raft.errors import DiskFailed
from danube_raft.node.handler import KV
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.wire import local, peer
from tests.simulator.memory_files import MemoryFolder, MemorySnapshots

PAUSE_MS = TINY.snapshot_backoff_max_ms


def sent(node):
    """Take the chunks that were sent, as (index, offset) pairs."""
    found = [(message.index, message.offset) for _, message in read(node, b"x" * 250)]
    node.sent.clear()
    return found


def reject(node, index):
    """Node 3 receives the whole snapshot and requests it again from the start."""
    assert sent(node)[-1:] == [(index, 0)]
    term = 1 if index == 9 else 2
    node.hear(3, peer.SnapshotChunkReply(index, term, 100, False))
    assert sent(node) == [(index, 100), (index, 200)]
    for offset in (200, 0):
        node.hear(3, peer.SnapshotChunkReply(index, term, offset, False))


def with_one():
    """Node 2 leads, and its log starts after its only snapshot. Node 3 is empty."""
    node = SteppedConsensus(config=TINY, recovered=recovered(purged=9, last=9), points=((9, 1),), load=False)
    node.receive(KV, done(9, 1))
    node.receive(KV, local.Applied(9))
    node.lead()
    node.hear(1, peer.AppendReply(True, 10, 0, 0, True))
    node.hear(3, peer.AppendReply(False, 9, 0, 0, True))
    return node


# ---------------------------------------------------------------- consensus


def test_a_rejected_snapshot_is_checked_and_nothing_is_sent_meanwhile(caplog):
    node = leading()
    reject(node, 15)
    assert node.take(local.CheckSnapshot) == [local.CheckSnapshot(15, 2)]
    assert "127.0.0.1:3 (node 3) rejected the snapshot at index 15 after receiving all of it" in caplog.text
    assert sent(node) == []


def test_a_snapshot_that_cannot_be_read_is_checked():
    node = leading()
    assert read(node, b"") == []
    assert node.take(local.CheckSnapshot) == [local.CheckSnapshot(15, 2)]


def test_a_rejected_snapshot_of_one_chunk_is_checked():
    """The peer requests offset 0 both before and after receiving the chunk."""
    node = leading(size=90)
    assert sent(node) == [(15, 0)]
    node.hear(3, peer.SnapshotChunkReply(15, 2, 0, False))
    assert node.take(local.CheckSnapshot) == [local.CheckSnapshot(15, 2)]


def test_if_the_snapshot_is_deleted_the_other_one_is_sent_at_once():
    node = leading()
    reject(node, 15)
    node.receive(KV, local.SnapshotUnusable(15, 2))
    assert sent(node) == [(10, 0)]
    node.receive(KV, done(20))
    node.hear(3, peer.SnapshotChunkReply(10, 2, 100, False))
    assert sent(node) == [(10, 100), (10, 200)], "a transfer in progress continues"


def test_if_the_only_snapshot_is_deleted_its_replacement_is_sent():
    """Nothing more may be applied for days, so the replacement ends with the same entry."""
    node = with_one()
    reject(node, 9)
    node.receive(KV, local.SnapshotUnusable(9, 1))
    node.wait(PAUSE_MS + 1, 10)
    assert sent(node) == []
    node.receive(KV, done(9, 1))
    assert sent(node) == [(9, 0)]


def test_a_newer_snapshot_is_sent_at_once_in_place_of_one_that_cannot_be_read():
    node = leading()
    assert read(node, b"") == []
    node.wait(200)
    node.receive(KV, done(20))
    assert sent(node) == [(20, 0)]


def test_without_any_snapshot_left_nothing_is_sent_and_the_process_sleeps():
    """This holds even though a snapshot that two newer ones had replaced was being transferred."""
    node = leading(snapshots=(5, 10))
    assert sent(node) == [(10, 0)]
    take_snapshots(node, 15, 20)
    for index in (15, 20):
        node.receive(KV, local.SnapshotUnusable(index, 2))
    node.wait(2 * PAUSE_MS)
    assert node.handler.next_timer() > node.now
    assert sent(node) == []


def test_an_undamaged_snapshot_is_sent_again_after_a_pause():
    """The peer's disk may be faulty, which must not keep this node busy."""
    node = with_one()
    for _ in range(3):
        reject(node, 9)
        assert node.take(local.CheckSnapshot) == [local.CheckSnapshot(9, 1)]
        node.sent.clear()
        node.wait(PAUSE_MS - 1, 10)
        assert node.take(local.ReadChunk) == []
        node.wait(2, 10)


def test_with_one_snapshot_left_nothing_is_purged():
    """The log must reach back to two snapshots, because the remaining one may be corrupt too."""
    node = leading()
    reject(node, 15)
    node.receive(KV, local.SnapshotUnusable(15, 2))
    assert take_snapshots(node, 20) == []
    node.hear(3, peer.HeartbeatReply(0, 20, 2, True))
    for index in (21, 22):
        node.receive(KV, local.Propose(index, b"batch"))
    node.hear(1, peer.AppendReply(True, 22, 0, 0, True))
    node.receive(KV, local.Applied(22))
    assert take_snapshots(node, 22) == [local.Purge(20, 200, FOUNDING.configuration)]


# ---------------------------------------------------------------- kv-server


def check(node, index):
    """Consensus requests verification of a snapshot."""
    node.hear(local.CheckSnapshot(index, 1))
    node.advance(20)
    return node.take(local.SnapshotUnusable)


def test_a_damaged_snapshot_is_replaced_byte_for_byte(tmp_path, caplog):
    node = grown(tmp_path, 10, 20)
    (newest,) = tmp_path.glob("*-*20.snap")
    before = newest.read_bytes()
    spoil(newest, len(before) // 2)
    assert check(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert "deleted the corrupt snapshot, taking a new one; check the disk" in caplog.text
    assert node.held() == [(10, 1)]
    made = node.snapshot()
    assert (made.index, made.size_bytes) == (20, len(before))
    assert newest.read_bytes() == before
    assert node.held() == [(20, 1), (10, 1)]


def test_the_replacement_holds_what_was_applied_since(tmp_path):
    node = grown(tmp_path, 10, 20)
    node.commit(*puts(21, 25))
    spoil(next(tmp_path.glob("*-*20.snap")))
    assert check(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert node.snapshot().index == 25
    assert node.held() == [(25, 1), (10, 1)]


def test_an_undamaged_snapshot_stays_whatever_a_peer_reports(tmp_path, caplog):
    node = grown(tmp_path, 10, 20)
    assert check(node, 20) == check(node, 10) == []
    assert "is intact, although" in caplog.text
    assert node.take(local.GetChain) == [], "no other one is made"
    assert node.held() == [(20, 1), (10, 1)]


def test_a_snapshot_that_the_disk_cannot_read_stays(tmp_path, monkeypatch, caplog):
    """The disk may recover, and the log starts after the older snapshot. A newer snapshot is useful immediately."""

    def fail(_):
        raise DiskFailed("input/output error")
        yield

    node = grown(tmp_path, 10, 20)
    node.commit(*puts(21, 25))
    monkeypatch.setattr(node.store, "read", fail)
    assert check(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert "failed to verify the snapshot at index 20: input/output error" in caplog.text
    assert node.held() == [(20, 1), (10, 1)]
    assert node.snapshot().index == 25
    assert node.held() == [(25, 1), (20, 1), (10, 1)]


def test_an_idle_node_replaces_a_snapshot_that_the_disk_cannot_read(tmp_path, monkeypatch):
    """Nothing was applied since, so the replacement has the same name. Regression: a member waited ten minutes."""

    def fail(_):
        raise DiskFailed("input/output error")
        yield

    node = grown(tmp_path, 10, 20)
    monkeypatch.setattr(node.store, "read", fail)
    assert check(node, 20) == [local.SnapshotUnusable(20, 1)]
    assert node.snapshot().index == 20


def test_the_older_good_snapshot_stays_until_there_are_two_new_ones(tmp_path):
    """After a start the node tracks only the snapshot that it loaded. It becomes corrupt, and the next may too."""
    grown(tmp_path, 10, 20)
    node = SteppedKv(tmp_path, NEVER_DUE, boot_epoch=2)
    node.hear(local.LoadSnapshot(20, 1))
    node.commit(*puts(21, 25))
    spoil(next(tmp_path.glob("*-*20.snap")))
    assert check(node, 20) == [local.SnapshotUnusable(20, 1)]
    node.snapshot()
    assert node.held() == [(25, 1), (10, 1)]
    node.commit(*puts(26, 30))
    node.make()
    assert node.held() == [(30, 1), (25, 1)]


def test_a_snapshot_that_was_replaced_counts_as_deleted(tmp_path):
    node = grown(tmp_path, 10, 20, 30)
    assert check(node, 10) == [local.SnapshotUnusable(10, 1)]
    assert node.take(local.GetChain) == []


def test_while_a_snapshot_is_being_made_none_is_checked(tmp_path):
    """The child that takes a snapshot deletes older ones based on what was known when it started."""
    node = grown(tmp_path, 10, 20)
    node.commit(*puts(21, 25))
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    spoil(next(tmp_path.glob("*-*20.snap")))
    assert check(node, 20) == []
    node.snapshot()
    assert len(list(tmp_path.iterdir())) == 2


# ---------------------------------------------------------------- log-writer


def test_one_that_has_been_cut_short_cannot_be_sent(tmp_path, caplog):
    store = opened(tmp_path)
    meta = add(store, 9)
    with store.path(meta).open("r+b") as file:
        file.truncate(80)
    stage = SnapshotIo(store, CLUSTER)
    found = [stage.read(local.ReadChunk(9, 1, offset, 50), 1_000).data for offset in (0, 50, 80)]
    stage.close()
    assert list(map(len, found)) == [50, 30, 0]
    assert "cannot be sent: the file ends before byte 80" in caplog.text


@pytest.mark.parametrize("memory", [False, True])
def test_who_begins_gets_the_one_that_was_made_in_place_of_another(tmp_path, memory):
    store = MemorySnapshots(folder := MemoryFolder(), CLUSTER) if memory else opened(tmp_path)
    meta = add(store, 9)
    good = store.read_chunk(meta, 0, 1 << 20)
    if memory:
        folder.flip(meta.name, 70)
    else:
        spoil(store.path(meta), 70)
    stage = SnapshotIo(store, CLUSTER)
    ask = local.ReadChunk(9, 1, 0, 1 << 20)
    assert stage.read(ask, 1_000).data != good
    assert add(store, 9) == meta
    assert stage.read(ask, 1_000).data == good
    store.delete_before(meta._replace(term=2))
    assert stage.read(ask, 1_000).data == good, "it is held open, and the next transfer may begin with it"
    stage.close()


# ---------------------------------------------------------------- three nodes

SMALL = replace(Config(), snapshot_log_bytes=2_000, snapshot_tail_entries=2, snapshot_chunk_bytes=400, digest_ms=0)


def spoilt(node, how):
    """Damage all snapshots of a running node."""
    folder = node.left().folder
    assert len(folder.whole) == 2
    for name in folder.whole:
        if how == "flip":
            folder.flip(name, len(folder.files[name]) // 2)
        else:
            folder.cut(name, len(folder.files[name]) // 2)


@pytest.mark.parametrize("how", ["flip", "cut"])
def test_a_node_is_brought_up_though_all_snapshots_of_an_idle_leader_have_rotted(how, caplog):
    cluster = SteppedCluster([ClusterNode(number, SMALL, 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    behind = next(node for number, node in sorted(cluster.nodes.items()) if node is not leader)
    cluster.cut.add(behind.node_id)
    for number in range(60):
        assert cluster.ask(leader, "put", f"/k{number % 7}", b"%300d" % number)[0] == 0
        cluster.advance(150)
    last = leader.status()["commit_index"]
    assert leader.status()["purged_index"] > behind.status()["last_index"]
    spoilt(leader, how)
    caplog.clear()
    cluster.cut.clear()
    end = cluster.now + 60_000
    while behind.machine.applied_index < last:
        assert cluster.now < end, "it is never brought up"
        cluster.advance(200)
    assert cluster.leader() is leader
    assert behind.machine.applied_index >= last
    assert whole(behind.machine) == whole(leader.machine)
    assert 1 <= caplog.text.count("deleted the corrupt snapshot") <= 2

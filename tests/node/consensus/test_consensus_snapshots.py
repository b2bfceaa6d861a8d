"""Snapshots in consensus: choosing one at startup, purging the log, and transfer to another node.

Only the handler is stepped; the test acts as its kv-server, log-writer and peers.
"""

import logging
import random
from collections import Counter
from dataclasses import replace

import pytest

from danube_raft.config import NEVER
from danube_raft.errors import DiskFailed, NewerFormat
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import MAX_APPLY_DELAY_MS, Consensus
from danube_raft.node.handler import KV, LINKS, LOG, SendFailed, ToPeer
from danube_raft.wire import local, peer
from danube_raft.wire.entry import NO_ORIGIN, Entry
from tests.support.stepped.stepped_consensus import (
    BOOTSTRAP_RECORD,
    CHAIN,
    CLUSTER,
    LARGER_CONFIGURATION,
    SHA,
    SILENCE_MS,
    SMALL_LIMITS,
    SteppedConsensus,
    chunk,
    complete_chunk_reads,
    entries,
    leader_with_purged_log,
    make_follower,
    recovered,
    report_staged,
    snapshot_done,
    take_snapshots,
)

# ---------------------------------------------------------------- the start


@pytest.mark.parametrize(
    ("points", "expected_point"),
    [
        ((), (0, 0)),
        (((8, 1), (4, 1)), (8, 1)),
        (((12, 1), (8, 1)), (8, 1)),
        (((8, 2), (4, 1)), (4, 1)),
        (((12, 1),), (0, 0)),
    ],
    ids=["no snapshot", "newest matches", "newest is ahead of the log", "newest conflicts", "no snapshot matches"],
)
def test_startup_loads_newest_snapshot_matching_the_log(points, expected_point):
    """A snapshot whose installation was prevented by a crash may be ahead of the log."""
    node = SteppedConsensus(recovered=recovered(), points=points, load=False)
    assert node.pop_sent(local.LoadSnapshot) == [local.LoadSnapshot(*expected_point)]


def test_startup_snapshot_is_chosen_only_after_log_recovery():
    boot = Boot(SMALL_LIMITS, Identity(2, CLUSTER, 4), BOOTSTRAP_RECORD)
    handler = Consensus(boot, random.Random(1), lambda: 5, Counter())
    handler.receive(KV, local.SnapshotsFound(((8, 1),)), 1)
    handler.tick(1)
    assert handler.outbox == []
    handler.receive(LOG, recovered(), 2)
    handler.tick(2)
    assert (KV, local.LoadSnapshot(8, 1)) in handler.outbox


def test_corrupt_snapshot_falls_back_to_older_with_warning(caplog):
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    node.sent.clear()
    with caplog.at_level(logging.WARNING):
        node.receive(KV, local.SnapshotsFound(((4, 1),)))
    assert node.pop_sent(local.LoadSnapshot) == [local.LoadSnapshot(4, 1)]
    assert "snapshot at index 8 cannot be used" in caplog.text
    assert "older snapshot at index 4" in caplog.text
    node.receive(KV, snapshot_done(4, 1))
    node.receive(KV, local.Applied(4))
    node.follow(1)
    node.receive_from_peer(1, peer.AppendEntries(9, 1, 9, 0, ()))
    node.receive(LOG, local.LogChunk(5, entries(5, 9, 1)))
    node.advance(MAX_APPLY_DELAY_MS)
    committed = [entry.index for message in node.pop_sent(local.Committed) for entry in message.entries]
    assert committed == [5, 6, 7, 8, 9]


@pytest.mark.parametrize("points", [(), ((8, 2),), ((3, 1),)])
def test_startup_loads_no_state_if_no_snapshot_covers_purged_log(points):
    """A node never starts with a gap or with an empty state."""
    node = SteppedConsensus(recovered=recovered(purged=4), points=points, load=False)
    assert node.pop_sent(local.LoadSnapshot) == []


@pytest.mark.parametrize("points", [(), ((8, 2),)])
def test_newer_format_snapshot_is_not_treated_as_corrupt(points):
    """Advice to move the log away would lose data that the later version could still use."""
    snapshots = local.SnapshotsFound(points, newer_format_name="newer.snap")
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    with pytest.raises(
        NewerFormat,
        match=r"a newer version wrote newer\.snap: use the danube-raft version that wrote it",
    ):
        node.receive(KV, snapshots)
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    with pytest.raises(DiskFailed, match=r"reading bad\.snap failed"):
        node.receive(KV, snapshots._replace(unreadable_name="bad.snap"))  # The next start may read it.
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    node.sent.clear()
    node.receive(KV, snapshots._replace(points=((4, 1),)))
    assert node.pop_sent(local.LoadSnapshot) == [local.LoadSnapshot(4, 1)]


def test_startup_loads_snapshot_that_ends_exactly_at_log_purge_index():
    node = SteppedConsensus(recovered=recovered(purged=9), points=((9, 1), (4, 1)), load=False)
    assert node.pop_sent(local.LoadSnapshot) == [local.LoadSnapshot(9, 1)]


# ---------------------------------------------------------------- purging


def test_log_is_not_purged_while_only_one_snapshot_exists():
    assert take_snapshots(make_follower(), 10) == []


def test_log_is_purged_up_to_older_snapshot():
    """If the newest snapshot turns out to be corrupt, the previous one is loaded and needs the entries after it."""
    node = make_follower()
    assert take_snapshots(node, 10, 15) == [local.Purge(10, 100, BOOTSTRAP_RECORD.configuration)]
    assert node.handler.report(node.now)["purged_index"] == 10
    assert node.handler.report(node.now)["snapshot_index"] == 15
    assert take_snapshots(node, 20) == [local.Purge(15, 150, BOOTSTRAP_RECORD.configuration)]


def test_log_purge_keeps_tail_entries_before_newest_snapshot():
    node = make_follower(replace(SMALL_LIMITS, snapshot_tail_entries=7))
    assert take_snapshots(node, 10, 15) == [local.Purge(8, 0, BOOTSTRAP_RECORD.configuration)]


def test_log_tail_kept_after_purge_is_limited_in_bytes():
    node = make_follower(replace(SMALL_LIMITS, snapshot_tail_entries=100, snapshot_tail_bytes=3_000), size=10)
    assert take_snapshots(node, 10, 15) == [], "the entry count applies where sizes are unknown"
    for first in range(21, 31):
        node.receive_from_peer(1, peer.AppendEntries(first - 1, 2, first, 0, entries(first, first, size=1_000)))
    node.receive(KV, local.Applied(30))
    assert [purge.index for purge in take_snapshots(node, 26, 30)] == [15, 26]
    for first in range(31, 41):
        node.receive_from_peer(1, peer.AppendEntries(first - 1, 2, first, 0, entries(first, first, size=1_000)))
    node.receive(KV, local.Applied(40))
    assert [purge.index for purge in take_snapshots(node, 39, 40)] == [30, 37]


def test_log_is_not_purged_beyond_applied_index():
    """The kv-server may report a snapshot before it reports the matching applied index."""
    node = make_follower()
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 30, 0, entries(21, 30)))
    assert [purge.index for purge in take_snapshots(node, 25, 30)] == [20]
    node.receive(KV, local.Applied(30))
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [25]


def test_purge_records_configuration_at_purged_index():
    """The newest configuration would be wrong, because it may be uncommitted or follow the purged index."""
    node = make_follower()
    newer_entry = Entry(21, 2, 2, 210, 0, NO_ORIGIN, LARGER_CONFIGURATION)
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 25, 0, (newer_entry, *entries(22, 25))))
    node.receive(KV, local.Applied(25))
    assert take_snapshots(node, 18, 25) == [local.Purge(18, 180, BOOTSTRAP_RECORD.configuration)]
    node.receive_from_peer(1, peer.AppendEntries(25, 2, 30, 0, entries(26, 30)))
    node.receive(KV, local.Applied(30))
    assert take_snapshots(node, 30) == [local.Purge(25, 250, LARGER_CONFIGURATION)]


def test_hash_chain_request_is_relayed_to_log_writer():
    node = make_follower()
    node.receive(KV, local.GetChain(20))
    assert node.pop_sent(local.GetChain) == [local.GetChain(20)]
    node.receive(LOG, local.Chain(20, 2, CHAIN))
    assert node.pop_sent(local.Chain) == [local.Chain(20, 2, CHAIN)]


# ---------------------------------------------------------------- sending


def take_chunk_offsets(node):
    return [message.offset for _, message in complete_chunk_reads(node, b"x" * 250) if message.data]


def take_probe_offsets(node):
    messages = [message for _, message in complete_chunk_reads(node, b"x" * 250)]
    assert not any(message.data for message in messages)
    return [message.offset for message in messages]


def deliver_chunk_reply(node, offset, *, installed=False, index=15, boot_epoch=1):
    node.receive_from_peer(3, peer.SnapshotChunkReply(index, 2, offset, installed), boot_epoch=boot_epoch)


def test_peer_needing_purged_entries_gets_newest_snapshot():
    node = leader_with_purged_log()
    assert node.peek(local.ReadChunk) == [local.ReadChunk(15, 2, 0, 100)]
    ((to, message),) = complete_chunk_reads(node, b"x" * 250)
    assert to == 3
    assert message == peer.SnapshotChunk(15, 2, CHAIN, 250, SHA, 150, BOOTSTRAP_RECORD.configuration, 0, b"x" * 100)
    (row,) = [row for row in node.handler.report(node.now)["members"] if row["node_id"] == 3]
    assert row["progress"] == "snapshot"


def test_snapshot_chunks_are_sent_within_window_after_acked_offset():
    node = leader_with_purged_log()
    assert take_chunk_offsets(node) == [0], "only one chunk is sent before the first reply"
    deliver_chunk_reply(node, 100)
    assert take_chunk_offsets(node) == [100, 200]
    deliver_chunk_reply(node, 200)
    assert take_chunk_offsets(node) == []
    deliver_chunk_reply(node, 250)
    assert take_chunk_offsets(node) == []


def test_snapshot_transfer_resumes_at_receiver_offset():
    """The first part may have come from another leader."""
    node = leader_with_purged_log()
    assert take_chunk_offsets(node) == [0]
    deliver_chunk_reply(node, 200)
    assert take_chunk_offsets(node) == [200]


def test_chunk_is_resent_once_a_probe_proves_its_loss():
    node = leader_with_purged_log()
    assert take_chunk_offsets(node) == [0]
    deliver_chunk_reply(node, 100)
    assert take_chunk_offsets(node) == [100, 200]
    node.advance_as_leader(SILENCE_MS - 1)
    assert take_probe_offsets(node) == []
    node.advance_as_leader(2)
    assert take_probe_offsets(node) == [250]
    deliver_chunk_reply(node, 100)
    assert take_chunk_offsets(node) == [100], "a resend starts with one chunk"
    deliver_chunk_reply(node, 100)
    assert take_chunk_offsets(node) == [], "a second report of the same loss resends nothing"


def test_unsendable_chunk_is_resent_only_after_a_reply():
    """A link that is down rejects every message, which must not put the leader in a busy loop."""
    node = leader_with_purged_log()
    (item,) = [ToPeer(peer.Header(7, 2, 3, 2, 4), message) for _, message in complete_chunk_reads(node, b"x" * 250)]
    node.sent.clear()
    node.receive(LINKS, SendFailed(*item))
    assert take_chunk_offsets(node) == []
    node.advance_as_leader(SILENCE_MS + 1)
    assert take_probe_offsets(node) == [100]
    deliver_chunk_reply(node, 0)
    assert take_chunk_offsets(node) == [0]


@pytest.mark.parametrize("offset", [100, 250])
def test_restarted_receiver_gets_whole_snapshot_again(offset, caplog):
    """The receiver restarted, either with the last chunks in flight or after all of them were verified."""
    node = leader_with_purged_log()
    take_chunk_offsets(node)
    deliver_chunk_reply(node, offset)
    take_chunk_offsets(node)
    deliver_chunk_reply(node, 0, boot_epoch=2)
    assert take_chunk_offsets(node) == []
    node.advance_as_leader(SILENCE_MS + 1)
    assert [(message.index, message.offset) for _, message in complete_chunk_reads(node)] == [(15, 0)]
    assert caplog.text == ""


def test_leader_probes_if_install_is_unconfirmed():
    node = leader_with_purged_log()
    take_chunk_offsets(node)
    deliver_chunk_reply(node, 250)
    assert take_chunk_offsets(node) == []
    node.advance_as_leader(SILENCE_MS + 1)
    assert take_probe_offsets(node) == [250]
    deliver_chunk_reply(node, 250, installed=True)
    node.advance_as_leader(50)
    assert take_chunk_offsets(node) == []


def test_peer_gets_entries_after_installing_snapshot():
    """This holds even if the log has only later proposals after the snapshot."""
    node = leader_with_purged_log()
    take_chunk_offsets(node)
    deliver_chunk_reply(node, 250, installed=True)
    node.sent.clear()
    node.receive_from_peer(3, peer.HeartbeatReply(0, 15, 2, True))
    appends = [message for to, message in node.pop_peer_messages(peer.AppendEntries) if to == 3]
    assert [message.prev_index for message in appends] == [15]
    assert node.handler.next_timer() != NEVER
    node.advance_as_leader(3 * SILENCE_MS)
    assert take_chunk_offsets(node) == []


def test_transfer_of_deleted_snapshot_restarts_with_newest():
    node = leader_with_purged_log()
    take_chunk_offsets(node)
    deliver_chunk_reply(node, 100)
    node.receive(KV, snapshot_done(20))
    assert complete_chunk_reads(node, b"") == [], "it was deleted"
    node.receive(KV, local.SnapshotUnusable(15, 2))
    assert [message.index for _, message in complete_chunk_reads(node)] == [20]


def leader_with_pinned_log(config=SMALL_LIMITS):
    """Two more snapshots were taken while one was being sent. The receiver has that snapshot and no later entries."""
    node = leader_with_purged_log(snapshots=(5, 10), config=config)
    take_chunk_offsets(node)
    node.sent.clear()
    assert take_snapshots(node, 15, 20) == [local.Purge(10, 100, BOOTSTRAP_RECORD.configuration)]
    deliver_chunk_reply(node, 250, installed=True, index=10)
    node.receive_from_peer(3, peer.HeartbeatReply(0, 10, 2, True))
    return node


def test_log_is_retained_until_snapshot_receiver_catches_up():
    """Otherwise the receiver would need the next snapshot as soon as it has this one, indefinitely."""
    node = leader_with_pinned_log()
    node.advance_as_leader(3 * SILENCE_MS)
    assert [append.prev_index for to, append in node.pop_peer_messages(peer.AppendEntries) if to == 3][:1] == [10]
    assert node.pop_sent(local.ReadChunk) == []
    assert node.pop_sent(local.Purge) == []
    for match in (12, 19):
        node.receive_from_peer(3, peer.AppendReply(True, match, 0, 0, True))
        assert node.pop_sent(local.Purge) == [], "the receiver has not reached the newest snapshot"
    node.receive_from_peer(3, peer.AppendReply(True, 20, 0, 0, True))
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [15]


def test_log_retention_expires_if_snapshot_receiver_never_catches_up():
    node = leader_with_pinned_log(replace(SMALL_LIMITS, snapshot_pin_ms=2_000))
    node.advance_as_leader(1_900)
    assert node.pop_sent(local.Purge) == []
    node.advance_as_leader(200)
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [15]


def test_log_retention_lasts_while_snapshot_receiver_makes_progress():
    node = leader_with_pinned_log(replace(SMALL_LIMITS, snapshot_pin_ms=2_000))
    for match_index in (12, 14, 16):
        node.receive_from_peer(3, peer.AppendReply(True, match_index, 0, 0, True))
        node.advance_as_leader(1_500)
    assert node.pop_sent(local.Purge) == []


def test_log_retention_lasts_longer_for_a_large_snapshot(monkeypatch):
    monkeypatch.setattr("danube_raft.config.settings.SNAPSHOT_LIMIT_BASE_BYTES", 1)
    node = leader_with_pinned_log(replace(SMALL_LIMITS, snapshot_pin_ms=2_000))
    node.advance_as_leader(3_000)
    assert node.pop_sent(local.Purge) == []


def test_log_retention_ends_if_receiver_loses_snapshot():
    node = leader_with_pinned_log()
    node.receive_from_peer(3, peer.AppendReply(False, 10, 0, 0, True))
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [15]
    assert [message.index for _, message in complete_chunk_reads(node)] == [20]


def test_log_retention_for_snapshot_receiver_ends_with_leadership():
    node = leader_with_pinned_log()
    node.term = 3
    node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [15]


def test_log_retention_expires_if_snapshot_transfer_never_completes():
    node = leader_with_purged_log(snapshots=(5, 10), config=replace(SMALL_LIMITS, snapshot_pin_ms=2_000))
    take_snapshots(node, 15, 20)
    node.advance_as_leader(1_900)
    assert node.pop_sent(local.Purge) == []
    node.advance_as_leader(200)
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [15]
    assert [message.index for _, message in complete_chunk_reads(node)] == [20], (
        "the transfer restarts with the newest snapshot"
    )


def test_unresponsive_follower_blocks_log_purge_for_one_period_only():
    """Otherwise each newer snapshot for the absent peer would pin the log for another full period."""
    node = leader_with_purged_log(config=replace(SMALL_LIMITS, snapshot_pin_ms=2_000))
    last = 20

    def snapshot():
        nonlocal last
        last += 10
        for index in range(last - 9, last + 1):
            node.receive(KV, local.Propose(index, b"b"))
        node.receive_from_peer(1, peer.AppendReply(True, last, 0, 0, True))
        node.receive(KV, local.Applied(last))
        return [purge.index for purge in take_snapshots(node, last)]

    assert snapshot() == [15], "the log after the snapshot in transfer is pinned"
    node.advance_as_leader(1_900, last)
    assert snapshot() == []
    node.advance_as_leader(200, last)
    assert [purge.index for purge in node.pop_sent(local.Purge)] == [30]
    assert [snapshot() for _ in range(3)] == [[40], [50], [60]]
    assert node.handler._snapshot_coordinator._sender._transfers[3].snapshot.index == 60
    deliver_chunk_reply(node, 10, index=60)
    assert [snapshot() for _ in range(2)] == [[], []]


def test_log_retained_for_snapshot_receiver_is_limited_in_bytes():
    node = leader_with_purged_log(
        snapshots=(5, 10), config=replace(SMALL_LIMITS, snapshot_pin_bytes=1_024, snapshot_tail_bytes=64)
    )
    for number in range(30, 40):
        node.receive(KV, local.Propose(number, bytes(500)))
    node.receive_from_peer(1, peer.AppendReply(True, 30, 0, 0, True))
    node.receive(KV, local.Applied(30))
    assert [purge.index for purge in take_snapshots(node, 15, 30)] == [10, 15]


def test_former_leader_sends_no_chunks():
    node = leader_with_purged_log()
    take_chunk_offsets(node)
    node.term = 3
    node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
    deliver_chunk_reply(node, 100)
    assert take_chunk_offsets(node) == []


# ---------------------------------------------------------------- receiving


def take_chunk_replies(node):
    return node.pop_peer_messages(peer.SnapshotChunkReply)


def test_received_chunk_is_staged_and_acknowledged():
    node = make_follower()
    node.receive_from_peer(1, chunk())
    assert node.pop_sent(local.StageChunk) == [local.StageChunk(30, 2, CHAIN, 100, SHA, 0, b"p" * 50)]
    assert take_chunk_replies(node) == []
    report_staged(node, 50)
    assert take_chunk_replies(node) == [(1, peer.SnapshotChunkReply(30, 2, 50, False))]
    assert node.handler.report(node.now)["arriving_snapshot_index"] == 30


def receive_full_snapshot(node, index=30, term=2):
    node.receive_from_peer(1, chunk(index, term=term))
    node.sent.clear()
    report_staged(node, 100, complete=True, index=index, term=term)
    (point,) = node.pop_sent(local.InstallPoint)
    return point


def test_kv_server_gets_snapshot_and_committed_entries_in_log_order():
    """The kv-server sees a single history, and the leader is notified once the snapshot is installed."""
    node = make_follower()
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 22, 0, entries(21, 22)))
    node.advance(MAX_APPLY_DELAY_MS)
    point = receive_full_snapshot(node)
    assert point[1:6] == (30, 2, CHAIN, 300, LARGER_CONFIGURATION)
    assert (node.pop_sent(local.SnapshotInstalled), take_chunk_replies(node)) == (
        [],
        [(1, peer.SnapshotChunkReply(30, 2, 100, False))],
    )
    node.sent.clear()
    node.receive(LOG, local.Durable(point.seq))
    assert take_chunk_replies(node) == [(1, peer.SnapshotChunkReply(30, 2, 100, True))]
    node.receive_from_peer(1, peer.AppendEntries(30, 2, 31, 0, entries(31, 31)))
    node.advance(MAX_APPLY_DELAY_MS)
    kv_messages = [message for edge, message in node.sent if edge == KV]
    kinds = [type(message) for message in kv_messages]
    assert kinds == [local.SnapshotInstalled, local.Committed]
    assert [entry.index for entry in kv_messages[1].entries] == [31]
    node.receive(KV, snapshot_done(30))
    node.receive(KV, local.Applied(31))
    status = node.handler.report(node.now)
    assert (status["snapshot_index"], status["purged_index"], status["commit_index"]) == (30, 30, 31)
    assert len(status["members"]) == 4, "the snapshot carries the configuration"


def test_committed_entries_are_withheld_during_snapshot_install():
    """The purge must not overtake what the kv-server applies."""
    node = make_follower()
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 20, 0, entries(21, 40)))
    point = receive_full_snapshot(node)
    node.receive_from_peer(1, peer.Heartbeat(0, 35, 0))
    assert node.pop_sent(local.Committed) == []
    node.receive(LOG, local.Durable(point.seq))
    node.advance(MAX_APPLY_DELAY_MS)
    kv_messages = [message for edge, message in node.sent if edge == KV]
    assert [type(message) for message in kv_messages] == [local.SnapshotInstalled, local.Committed]
    assert [entry.index for entry in kv_messages[1].entries] == [31, 32, 33, 34, 35]


def test_snapshot_install_waits_until_kv_server_has_loaded_state():
    node = SteppedConsensus(recovered=recovered(purged=4), points=((4, 1),), load=False, config=SMALL_LIMITS)
    node.follow(1)
    node.receive_from_peer(1, chunk())
    report_staged(node, 100, complete=True)
    assert node.pop_sent(local.InstallPoint) == []
    node.receive(KV, snapshot_done(4, 1))
    node.receive(KV, local.Applied(4))
    assert len(node.pop_sent(local.InstallPoint)) == 1


def test_chunks_are_ignored_until_kv_server_has_listed_its_snapshots():
    """The kv-server deletes the previous boot's unfinished files by name."""
    node = SteppedConsensus(recovered=recovered(), load=False)
    node.handler._snapshot_coordinator._has_received_snapshot_list = False
    node.follow(1)
    node.receive_from_peer(1, chunk())
    assert node.pop_sent(local.StageChunk) == []


@pytest.mark.parametrize("index", [15, 20])
def test_follower_acks_snapshot_within_its_commit_index_without_storing_it(index):
    """A stale snapshot is no longer needed."""
    node = make_follower()
    node.receive_from_peer(1, chunk(index))
    assert node.pop_sent(local.StageChunk) == []
    assert take_chunk_replies(node) == [(1, peer.SnapshotChunkReply(index, 2, 100, True))]


def test_snapshot_is_not_installed_if_log_commits_past_it_during_transfer():
    node = make_follower()
    node.receive_from_peer(1, chunk())
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 32, 0, entries(21, 32)))
    report_staged(node, 100, complete=True)
    assert node.pop_sent(local.InstallPoint) == []
    node.sent.clear()
    node.receive_from_peer(1, chunk())
    assert take_chunk_replies(node) == [(1, peer.SnapshotChunkReply(30, 2, 100, True))]


def test_invalid_or_non_leader_chunks_are_rejected():
    node = make_follower()
    node.receive_from_peer(3, chunk())
    node.receive_from_peer(1, chunk(), term=1)
    node.receive_from_peer(1, chunk(), term=3)
    node.receive_from_peer(1, chunk(chain=b"short"))
    node.receive_from_peer(1, chunk(configuration=b"\xc1"))
    node.receive_from_peer(1, chunk(offset=-1))
    assert node.pop_sent(local.StageChunk) == []
    assert node.rejected_messages == 6


def test_chunk_does_not_reset_election_timer():
    """Chunks use a separate connection and may be queued for minutes, so they do not show that the leader is alive."""
    node = make_follower()
    previous_timer = node.election_at
    node.now += 300
    node.receive_from_peer(1, chunk())
    assert node.election_at == previous_timer


def test_candidate_skips_snapshot_install_and_next_leader_resumes_it():
    node = make_follower()
    node.receive_from_peer(1, chunk())
    node.now = node.election_at
    node.tick()
    assert node.handler.report(node.now)["role"] == "pre-candidate"
    node.sent.clear()
    report_staged(node, 100, complete=True)
    assert node.pop_sent(local.InstallPoint) == []
    node.follow(3, 3)
    node.receive_from_peer(3, chunk())
    assert len(node.pop_sent(local.StageChunk)) == 1
    report_staged(node, 100, complete=True)
    assert len(node.pop_sent(local.InstallPoint)) == 1


def test_second_snapshot_waits_for_first_install():
    """Two snapshots arrive in quick succession."""
    node = make_follower()
    point = receive_full_snapshot(node)
    node.receive_from_peer(1, chunk(40))
    assert node.pop_sent(local.StageChunk) == []
    node.receive(LOG, local.Durable(point.seq))
    second = receive_full_snapshot(node, 40)
    assert second.seq == point.seq + 1
    node.receive(LOG, local.Durable(second.seq))
    assert node.pop_sent(local.SnapshotInstalled) == [local.SnapshotInstalled(40, 2)]


def test_local_snapshots_older_than_installed_snapshot_are_ignored():
    """The log does not reach back to them, so they cannot serve as a fallback."""
    node = make_follower()
    node.receive(KV, snapshot_done(15))
    point = receive_full_snapshot(node)
    take_snapshots(node, 20)
    node.receive(LOG, local.Durable(point.seq))
    take_snapshots(node, 22)
    assert node.handler.report(node.now)["snapshot_index"] == 0
    node.receive_from_peer(1, peer.AppendEntries(30, 2, 40, 0, entries(31, 40)))
    node.receive(KV, local.Applied(40))
    assert take_snapshots(node, 30, 36) == []
    assert [purge.index for purge in take_snapshots(node, 40)] == [36]


def test_hash_chain_request_is_dropped_during_snapshot_install():
    node = make_follower()
    receive_full_snapshot(node)
    node.receive(KV, local.GetChain(20))
    assert node.pop_sent(local.GetChain) == []


# ---------------------------------------------------------------- a disk that was full at startup


def test_read_only_node_rejects_chunks():
    """The snapshot cannot be written, and a reply would imply that it is durable."""
    node = SteppedConsensus(recovered=recovered(), read_only=True)
    node.follow(1)
    for message in (chunk(), chunk(offset=50), chunk(index=1)):
        node.receive_from_peer(1, message)
    assert node.pop_sent(local.StageChunk) == []
    assert take_chunk_replies(node) == []
    assert node.rejected_messages == 3


def test_read_only_node_does_not_purge():
    node = SteppedConsensus(config=SMALL_LIMITS, recovered=recovered(), points=((8, 1),), read_only=True)
    for index in (4, 8):
        node.receive(KV, snapshot_done(index, term=1))
    assert node.pop_sent(local.Purge) == []

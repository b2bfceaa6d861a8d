"""Snapshots in consensus: choosing one at startup, purging the log, and transfer to another node.

Only the handler is stepped; the test acts as its kv-server, log-writer and peers.
"""

import logging
import random
from collections import Counter
from dataclasses import replace

import pytest
from stepped_consensus import (
    CHAIN,
    CLUSTER,
    FOUNDING,
    OTHERS,
    SHA,
    SILENCE_MS,
    TINY,
    SteppedConsensus,
    chunk,
    done,
    entries,
    leading,
    led,
    read,
    recovered,
    stage,
    take_snapshots,
)

from danube_raft.config import NEVER
from danube_raft.errors import DiskFailed, NewerFormat
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import APPLY_DELAY_MS, Consensus
from danube_raft.node.handler import KV, LINKS, LOG, SendFailed, ToPeer
from danube_raft.wire import local, peer
from danube_raft.wire.entry import NO_ORIGIN, Entry

# ---------------------------------------------------------------- the start


@pytest.mark.parametrize(
    ("points", "chosen"),
    [
        ((), (0, 0)),
        (((8, 1), (4, 1)), (8, 1)),
        (((12, 1), (8, 1)), (8, 1)),
        (((8, 2), (4, 1)), (4, 1)),
        (((12, 1),), (0, 0)),
    ],
    ids=["none", "newest", "ahead of the log", "of another history", "none of the log"],
)
def test_a_node_begins_with_the_newest_snapshot_from_which_its_log_goes_on(points, chosen):
    """A snapshot whose installation was prevented by a crash may be ahead of the log."""
    node = SteppedConsensus(recovered=recovered(), points=points, load=False)
    assert node.take(local.LoadSnapshot) == [local.LoadSnapshot(*chosen)]


def test_the_kv_server_that_is_first_waits_for_the_log():
    boot = Boot(TINY, Identity(2, CLUSTER, 4), FOUNDING)
    handler = Consensus(boot, random.Random(1), lambda: 5, Counter())
    handler.receive(KV, local.SnapshotsFound(((8, 1),)), 1)
    handler.tick(1)
    assert handler.outbox == []
    handler.receive(LOG, recovered(), 2)
    handler.tick(2)
    assert (KV, local.LoadSnapshot(8, 1)) in handler.outbox


def test_a_damaged_snapshot_is_passed_over_with_a_warning(caplog):
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    node.sent.clear()
    with caplog.at_level(logging.WARNING):
        node.receive(KV, local.SnapshotsFound(((4, 1),)))
    assert node.take(local.LoadSnapshot) == [local.LoadSnapshot(4, 1)]
    assert "snapshot at index 8 cannot be used" in caplog.text
    assert "older snapshot at index 4" in caplog.text
    node.receive(KV, done(4, 1))
    node.receive(KV, local.Applied(4))
    node.follow(1)
    node.hear(1, peer.AppendEntries(9, 1, 9, 0, ()))
    node.receive(LOG, local.LogChunk(5, entries(5, 9, 1)))
    node.advance(APPLY_DELAY_MS)
    committed = [entry.index for message in node.take(local.Committed) for entry in message.entries]
    assert committed == [5, 6, 7, 8, 9]


@pytest.mark.parametrize("points", [(), ((8, 2),), ((3, 1),)])
def test_without_a_snapshot_a_purged_log_is_nothing_to_begin_with(points):
    """A node never starts with a gap or with an empty state."""
    node = SteppedConsensus(recovered=recovered(purged=4), points=points, load=False)
    assert node.take(local.LoadSnapshot) == []


@pytest.mark.parametrize("points", [(), ((8, 2),)])
def test_what_a_later_version_has_written_is_no_damage(points):
    """Advice to move the log away would lose data that the later version could still use."""
    found = local.SnapshotsFound(points, newer="newer.snap")
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    with pytest.raises(
        NewerFormat,
        match=r"a newer version wrote newer\.snap: use the danube-raft version that wrote it",
    ):
        node.receive(KV, found)
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    with pytest.raises(DiskFailed, match=r"reading bad\.snap failed"):
        node.receive(KV, found._replace(unreadable="bad.snap"))  # The next start may read it.
    node = SteppedConsensus(recovered=recovered(purged=4), points=((8, 1), (4, 1)), load=False)
    node.sent.clear()
    node.receive(KV, found._replace(points=((4, 1),)))
    assert node.take(local.LoadSnapshot) == [local.LoadSnapshot(4, 1)]


def test_an_installed_snapshot_alone_is_enough():
    node = SteppedConsensus(recovered=recovered(purged=9), points=((9, 1), (4, 1)), load=False)
    assert node.take(local.LoadSnapshot) == [local.LoadSnapshot(9, 1)]


# ---------------------------------------------------------------- purging


def test_nothing_is_forgotten_with_one_snapshot():
    assert take_snapshots(led(), 10) == []


def test_the_log_goes_back_to_the_older_snapshot():
    """If the newest snapshot turns out to be corrupt, the previous one is loaded and needs the entries after it."""
    node = led()
    assert take_snapshots(node, 10, 15) == [local.Purge(10, 100, FOUNDING.configuration)]
    assert node.handler.report(node.now)["purged_index"] == 10
    assert node.handler.report(node.now)["snapshot_index"] == 15
    assert take_snapshots(node, 20) == [local.Purge(15, 150, FOUNDING.configuration)]


def test_a_tail_is_kept_before_the_newest_snapshot():
    node = led(replace(TINY, snapshot_tail_entries=7))
    assert take_snapshots(node, 10, 15) == [local.Purge(8, 0, FOUNDING.configuration)]


def test_a_tail_of_large_entries_is_a_short_one():
    node = led(replace(TINY, snapshot_tail_entries=100, snapshot_tail_bytes=3_000), size=10)
    assert take_snapshots(node, 10, 15) == [], "where sizes are not known entries count"
    for first in range(21, 31):
        node.hear(1, peer.AppendEntries(first - 1, 2, first, 0, entries(first, first, size=1_000)))
    node.receive(KV, local.Applied(30))
    assert [purge.index for purge in take_snapshots(node, 26, 30)] == [15, 26]
    for first in range(31, 41):
        node.hear(1, peer.AppendEntries(first - 1, 2, first, 0, entries(first, first, size=1_000)))
    node.receive(KV, local.Applied(40))
    assert [purge.index for purge in take_snapshots(node, 39, 40)] == [30, 37]


def test_what_is_not_known_to_be_applied_is_purged_later():
    """The kv-server may report a snapshot before it reports the matching applied index."""
    node = led()
    node.hear(1, peer.AppendEntries(20, 2, 30, 0, entries(21, 30)))
    assert [purge.index for purge in take_snapshots(node, 25, 30)] == [20]
    node.receive(KV, local.Applied(30))
    assert [purge.index for purge in node.take(local.Purge)] == [25]


def test_the_configuration_of_the_place_is_purged_with_it():
    """The newest configuration would be wrong, because it may be uncommitted or follow the purged index."""
    node = led()
    newer = Entry(21, 2, 2, 210, 0, NO_ORIGIN, OTHERS)
    node.hear(1, peer.AppendEntries(20, 2, 25, 0, (newer, *entries(22, 25))))
    node.receive(KV, local.Applied(25))
    assert take_snapshots(node, 18, 25) == [local.Purge(18, 180, FOUNDING.configuration)]
    node.hear(1, peer.AppendEntries(25, 2, 30, 0, entries(26, 30)))
    node.receive(KV, local.Applied(30))
    assert take_snapshots(node, 30) == [local.Purge(25, 250, OTHERS)]


def test_a_point_of_the_log_is_asked_and_told():
    node = led()
    node.receive(KV, local.GetChain(20))
    assert node.take(local.GetChain) == [local.GetChain(20)]
    node.receive(LOG, local.Chain(20, 2, CHAIN))
    assert node.take(local.Chain) == [local.Chain(20, 2, CHAIN)]


# ---------------------------------------------------------------- sending


def offsets(node):
    return [message.offset for _, message in read(node, b"x" * 250)]


def reply(node, offset, *, installed=False, index=15, boot_epoch=1):
    node.hear(3, peer.SnapshotChunkReply(index, 2, offset, installed), boot_epoch=boot_epoch)


def test_a_peer_that_needs_what_was_purged_gets_the_newest_snapshot():
    node = leading()
    assert node.peek(local.ReadChunk) == [local.ReadChunk(15, 2, 0, 100)]
    ((to, message),) = read(node, b"x" * 250)
    assert to == 3
    assert message == peer.SnapshotChunk(15, 2, CHAIN, 250, SHA, 150, FOUNDING.configuration, 0, b"x" * 100)
    (row,) = [row for row in node.handler.report(node.now)["members"] if row["node_id"] == 3]
    assert row["progress"] == "snapshot"


def test_chunks_follow_what_the_receiver_wants_within_the_window():
    node = leading()
    assert offsets(node) == [0], "one chunk until it has spoken"
    reply(node, 100)
    assert offsets(node) == [100, 200]
    reply(node, 200)
    assert offsets(node) == []
    reply(node, 250)
    assert offsets(node) == []


def test_a_receiver_that_has_a_part_already_gets_the_rest():
    """The first part may have come from another leader."""
    node = leading()
    assert offsets(node) == [0]
    reply(node, 200)
    assert offsets(node) == [200]


def test_silence_means_that_something_was_lost():
    node = leading()
    assert offsets(node) == [0]
    reply(node, 100)
    assert offsets(node) == [100, 200]
    node.wait(SILENCE_MS - 1)
    assert offsets(node) == []
    node.wait(2)
    assert offsets(node) == [100], "one chunk again"


def test_a_chunk_that_did_not_leave_is_not_repeated_before_the_silence_is_over():
    """A link that is down rejects every message, which must not put the leader in a busy loop."""
    node = leading()
    (item,) = [ToPeer(peer.Header(7, 2, 3, 2, 4), message) for _, message in read(node, b"x" * 250)]
    node.sent.clear()
    node.receive(LINKS, SendFailed(*item))
    assert offsets(node) == []
    node.wait(SILENCE_MS + 1)
    assert offsets(node) == [0]


@pytest.mark.parametrize("offset", [100, 250])
def test_a_receiver_that_begins_anew_gets_all_of_it_again(offset, caplog):
    """The receiver restarted, either with the last chunks in flight or after all of them were verified."""
    node = leading()
    offsets(node)
    reply(node, offset)
    offsets(node)
    reply(node, 0, boot_epoch=2)
    assert offsets(node) == []
    node.wait(SILENCE_MS + 1)
    assert [(message.index, message.offset) for _, message in read(node)] == [(15, 0)]
    assert caplog.text == ""


def test_a_whole_snapshot_that_is_not_said_to_be_installed_is_asked_about():
    node = leading()
    offsets(node)
    reply(node, 250)
    assert offsets(node) == []
    node.wait(SILENCE_MS + 1)
    assert offsets(node) == [249]
    reply(node, 250, installed=True)
    node.wait(50)
    assert offsets(node) == []


def test_a_peer_that_has_installed_it_gets_entries_again():
    """This holds even if the log has only later proposals after the snapshot."""
    node = leading()
    offsets(node)
    reply(node, 250, installed=True)
    node.sent.clear()
    node.hear(3, peer.HeartbeatReply(0, 15, 2, True))
    appends = [message for to, message in node.to_peers(peer.AppendEntries) if to == 3]
    assert [message.prev_index for message in appends] == [15]
    assert node.handler.next_timer() != NEVER
    node.wait(3 * SILENCE_MS)
    assert offsets(node) == []


def test_a_snapshot_that_is_gone_is_begun_again_with_the_newest():
    node = leading()
    offsets(node)
    reply(node, 100)
    node.receive(KV, done(20))
    assert read(node, b"") == [], "it was deleted"
    node.receive(KV, local.SnapshotUnusable(15, 2))
    assert [message.index for _, message in read(node)] == [20]


def overtaken(config=TINY):
    """Two more snapshots were taken while one was being sent. The receiver has that snapshot and no later entries."""
    node = leading(snapshots=(5, 10), config=config)
    offsets(node)
    node.sent.clear()
    assert take_snapshots(node, 15, 20) == [local.Purge(10, 100, FOUNDING.configuration)]
    reply(node, 250, installed=True, index=10)
    node.hear(3, peer.HeartbeatReply(0, 10, 2, True))
    return node


def test_the_log_behind_a_snapshot_that_was_sent_is_kept_until_its_receiver_has_caught_up():
    """Otherwise the receiver would need the next snapshot as soon as it has this one, indefinitely."""
    node = overtaken()
    node.wait(3 * SILENCE_MS)
    assert [append.prev_index for to, append in node.to_peers(peer.AppendEntries) if to == 3][:1] == [10]
    assert node.take(local.ReadChunk) == []
    assert node.take(local.Purge) == []
    for match in (12, 19):
        node.hear(3, peer.AppendReply(True, match, 0, 0, True))
        assert node.take(local.Purge) == [], "the newest snapshot ends behind that"
    node.hear(3, peer.AppendReply(True, 20, 0, 0, True))
    assert [purge.index for purge in node.take(local.Purge)] == [15]


def test_a_log_is_not_kept_for_ever_for_one_that_never_catches_up():
    node = overtaken(replace(TINY, snapshot_pin_ms=2_000))
    node.wait(1_900)
    assert node.take(local.Purge) == []
    node.wait(200)
    assert [purge.index for purge in node.take(local.Purge)] == [15]


def test_nothing_is_kept_for_what_it_has_lost_again():
    node = overtaken()
    node.hear(3, peer.AppendReply(False, 10, 0, 0, True))
    assert [purge.index for purge in node.take(local.Purge)] == [15]
    assert [message.index for _, message in read(node)] == [20]


def test_nothing_is_kept_for_one_that_does_not_belong_to_this_leader_any_more():
    node = overtaken()
    node.term = 3
    node.hear(1, peer.Heartbeat(0, 0, 0))
    assert [purge.index for purge in node.take(local.Purge)] == [15]


def test_a_log_is_not_kept_for_ever_for_one_that_never_gets_through():
    node = leading(snapshots=(5, 10), config=replace(TINY, snapshot_pin_ms=2_000))
    take_snapshots(node, 15, 20)
    node.wait(1_900)
    assert node.take(local.Purge) == []
    node.wait(200)
    assert [purge.index for purge in node.take(local.Purge)] == [15]
    assert [message.index for _, message in read(node)] == [20], "it begins with one that can be of use"


def test_a_log_is_kept_once_for_one_that_is_away_and_again_when_it_is_back():
    """Otherwise each newer snapshot for the absent peer would pin the log for another full period."""
    node = leading(config=replace(TINY, snapshot_pin_ms=2_000))
    last = 20

    def snapshot():
        nonlocal last
        last += 10
        for index in range(last - 9, last + 1):
            node.receive(KV, local.Propose(index, b"b"))
        node.hear(1, peer.AppendReply(True, last, 0, 0, True))
        node.receive(KV, local.Applied(last))
        return [purge.index for purge in take_snapshots(node, last)]

    assert snapshot() == [15], "what is behind the one that is sent is kept"
    node.wait(1_900, last)
    assert snapshot() == []
    node.wait(200, last)
    assert [purge.index for purge in node.take(local.Purge)] == [30]
    assert [snapshot() for _ in range(3)] == [[40], [50], [60]]
    assert node.handler._snapshots._sender._transfers[3].snapshot.index == 60
    reply(node, 10, index=60)
    assert [snapshot() for _ in range(2)] == [[], []]


def test_a_log_is_kept_up_to_so_many_bytes():
    node = leading(snapshots=(5, 10), config=replace(TINY, snapshot_pin_bytes=1_024, snapshot_tail_bytes=64))
    for number in range(30, 40):
        node.receive(KV, local.Propose(number, bytes(500)))
    node.hear(1, peer.AppendReply(True, 30, 0, 0, True))
    node.receive(KV, local.Applied(30))
    assert [purge.index for purge in take_snapshots(node, 15, 30)] == [10, 15]


def test_a_leader_that_is_none_any_more_sends_nothing():
    node = leading()
    offsets(node)
    node.term = 3
    node.hear(1, peer.Heartbeat(0, 0, 0))
    reply(node, 100)
    assert offsets(node) == []


# ---------------------------------------------------------------- receiving


def replies(node):
    return node.to_peers(peer.SnapshotChunkReply)


def test_chunks_go_to_the_log_writer_and_what_it_wants_to_the_leader():
    node = led()
    node.hear(1, chunk())
    assert node.take(local.StageChunk) == [local.StageChunk(30, 2, CHAIN, 100, SHA, 0, b"p" * 50)]
    assert replies(node) == []
    stage(node, 50)
    assert replies(node) == [(1, peer.SnapshotChunkReply(30, 2, 50, False))]
    assert node.handler.report(node.now)["arriving_snapshot_index"] == 30


def whole(node, index=30, term=2):
    node.hear(1, chunk(index, term=term))
    node.sent.clear()
    stage(node, 100, complete=True, index=index, term=term)
    (point,) = node.take(local.InstallPoint)
    return point


def test_a_whole_snapshot_is_installed_between_what_came_before_and_what_comes_after():
    """The kv-server sees a single history, and the leader is notified once the snapshot is installed."""
    node = led()
    node.hear(1, peer.AppendEntries(20, 2, 22, 0, entries(21, 22)))
    node.advance(APPLY_DELAY_MS)
    point = whole(node)
    assert point[1:6] == (30, 2, CHAIN, 300, OTHERS)
    assert (node.take(local.SnapshotInstalled), replies(node)) == (
        [],
        [(1, peer.SnapshotChunkReply(30, 2, 100, False))],
    )
    node.sent.clear()
    node.receive(LOG, local.Durable(point.seq))
    assert replies(node) == [(1, peer.SnapshotChunkReply(30, 2, 100, True))]
    node.hear(1, peer.AppendEntries(30, 2, 31, 0, entries(31, 31)))
    node.advance(APPLY_DELAY_MS)
    told = [message for edge, message in node.sent if edge == KV]
    kinds = [type(message) for message in told]
    assert kinds == [local.SnapshotInstalled, local.Committed]
    assert [entry.index for entry in told[1].entries] == [31]
    node.receive(KV, done(30))
    node.receive(KV, local.Applied(31))
    status = node.handler.report(node.now)
    assert (status["snapshot_index"], status["purged_index"], status["commit_index"]) == (30, 30, 31)
    assert len(status["members"]) == 4, "the configuration came with it"


def test_nothing_is_handed_over_of_a_log_that_is_about_to_be_replaced():
    """The purge must not overtake what the kv-server applies."""
    node = led()
    node.hear(1, peer.AppendEntries(20, 2, 20, 0, entries(21, 40)))
    point = whole(node)
    node.hear(1, peer.Heartbeat(0, 35, 0))
    assert node.take(local.Committed) == []
    node.receive(LOG, local.Durable(point.seq))
    node.advance(APPLY_DELAY_MS)
    told = [message for edge, message in node.sent if edge == KV]
    assert [type(message) for message in told] == [local.SnapshotInstalled, local.Committed]
    assert [entry.index for entry in told[1].entries] == [31, 32, 33, 34, 35]


def test_the_log_begins_anew_only_when_the_kv_server_has_loaded_its_own_snapshot():
    node = SteppedConsensus(recovered=recovered(purged=4), points=((4, 1),), load=False, config=TINY)
    node.follow(1)
    node.hear(1, chunk())
    stage(node, 100, complete=True)
    assert node.take(local.InstallPoint) == []
    node.receive(KV, done(4, 1))
    node.receive(KV, local.Applied(4))
    assert len(node.take(local.InstallPoint)) == 1


def test_chunks_wait_until_the_kv_server_has_tidied_up():
    """The kv-server deletes the previous boot's unfinished files by name."""
    node = SteppedConsensus(recovered=recovered(), load=False)
    node.handler._snapshots._has_kv_reported = False
    node.follow(1)
    node.hear(1, chunk())
    assert node.take(local.StageChunk) == []


@pytest.mark.parametrize("index", [15, 20])
def test_what_is_committed_here_is_said_to_be_installed(index):
    """A stale snapshot is no longer needed."""
    node = led()
    node.hear(1, chunk(index))
    assert node.take(local.StageChunk) == []
    assert replies(node) == [(1, peer.SnapshotChunkReply(index, 2, 100, True))]


def test_a_snapshot_that_was_overtaken_while_it_arrived_is_not_installed():
    node = led()
    node.hear(1, chunk())
    node.hear(1, peer.AppendEntries(20, 2, 32, 0, entries(21, 32)))
    stage(node, 100, complete=True)
    assert node.take(local.InstallPoint) == []
    node.sent.clear()
    node.hear(1, chunk())
    assert replies(node) == [(1, peer.SnapshotChunkReply(30, 2, 100, True))]


def test_chunks_of_others_than_the_leader_are_refused():
    node = led()
    node.hear(3, chunk())
    node.hear(1, chunk(), term=1)
    node.hear(1, chunk(), term=3)
    node.hear(1, chunk(chain=b"short"))
    node.hear(1, chunk(configuration=b"\xc1"))
    node.hear(1, chunk(offset=-1))
    assert node.take(local.StageChunk) == []
    assert node.refused == 6


def test_a_chunk_is_no_sign_of_life():
    """Chunks use a separate connection and may be queued for minutes, so they do not show that the leader is alive."""
    node = led()
    before = node.handler.next_timer()
    node.now += 300
    node.hear(1, chunk())
    assert node.handler.next_timer() == before


def test_a_candidate_installs_nothing_and_the_next_leader_goes_on():
    node = led()
    node.hear(1, chunk())
    node.now = node.handler.next_timer()
    node.tick()
    assert node.handler.report(node.now)["role"] == "pre-candidate"
    node.sent.clear()
    stage(node, 100, complete=True)
    assert node.take(local.InstallPoint) == []
    node.follow(3, 3)
    node.hear(3, chunk())
    assert len(node.take(local.StageChunk)) == 1
    stage(node, 100, complete=True)
    assert len(node.take(local.InstallPoint)) == 1


def test_a_second_snapshot_waits_until_the_first_one_is_in_the_log():
    """Two snapshots arrive in quick succession."""
    node = led()
    point = whole(node)
    node.hear(1, chunk(40))
    assert node.take(local.StageChunk) == []
    node.receive(LOG, local.Durable(point.seq))
    second = whole(node, 40)
    assert second.seq == point.seq + 1
    node.receive(LOG, local.Durable(second.seq))
    assert node.take(local.SnapshotInstalled) == [local.SnapshotInstalled(40, 2)]


def test_snapshots_from_before_an_installation_count_for_nothing():
    """The log does not reach back to them, so they cannot serve as a fallback."""
    node = led()
    node.receive(KV, done(15))
    point = whole(node)
    take_snapshots(node, 20)
    node.receive(LOG, local.Durable(point.seq))
    take_snapshots(node, 22)
    assert node.handler.report(node.now)["snapshot_index"] == 0
    node.hear(1, peer.AppendEntries(30, 2, 40, 0, entries(31, 40)))
    node.receive(KV, local.Applied(40))
    assert take_snapshots(node, 30, 36) == []
    assert [purge.index for purge in take_snapshots(node, 40)] == [36]


def test_a_point_that_is_about_to_go_is_not_asked_for():
    node = led()
    whole(node)
    node.receive(KV, local.GetChain(20))
    assert node.take(local.GetChain) == []


# ---------------------------------------------------------------- a disk that was full at startup


def test_where_the_disk_was_found_full_nothing_is_staged_or_said_to_be_there():
    """The snapshot cannot be written, and a reply would imply that it is durable."""
    node = SteppedConsensus(recovered=recovered(), read_only=True)
    node.follow(1)
    for each in (chunk(), chunk(offset=50), chunk(index=1)):
        node.hear(1, each)
    assert node.take(local.StageChunk) == []
    assert replies(node) == []
    assert node.refused == 3


def test_where_the_disk_was_found_full_nothing_is_purged():
    node = SteppedConsensus(config=TINY, recovered=recovered(), points=((8, 1),), read_only=True)
    for index in (4, 8):
        node.receive(KV, done(index, term=1))
    assert node.take(local.Purge) == []

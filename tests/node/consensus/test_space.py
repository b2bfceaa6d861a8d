"""A nearly full disk: detection, reporting, the commands that are rejected, and leadership transfer."""

from dataclasses import replace

import pytest
from stepped import SteppedNode
from stepped_consensus import FOUNDING, SteppedConsensus

from danube_raft.config import MIB, Config
from danube_raft.errors import NoSpace
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.disk_space import TRANSFER_INTERVAL_MS, TRANSFER_RETRY_MS, DiskSpace
from danube_raft.node.handler import CONSENSUS, KV, LOG
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.wire import local, peer
from tests.simulator.memory_files import MemoryFolder, MemoryMark, MemorySnapshots
from tests.simulator.memory_log import MemoryLog

LOW = local.FreeSpace(511 * MIB)
ROOM = local.FreeSpace(10_000 * MIB)


# ---------------------------------------------------------------- measuring


def test_the_log_writer_looks_now_and_then_and_sleeps_in_between():
    free = [3 * MIB, 2 * MIB, 1 * MIB]
    stage = SnapshotIo(MemorySnapshots(MemoryFolder(), 7), 7)
    writer = LogWriter(Boot(Config(), Identity(1, 7, 1)), MemoryLog(), MemoryMark(), stage, free_bytes=lambda: free[0])
    writer.start(1_000)
    writer.tick(1_000)
    assert writer.outbox[1:] == [(CONSENSUS, local.FreeSpace(3 * MIB))]
    assert writer.next_timer() == 6_000
    free.pop(0)
    writer.tick(5_999)
    assert len(writer.outbox) == 2
    writer.tick(6_000)
    assert writer.outbox[2:] == [(CONSENSUS, local.FreeSpace(2 * MIB))]


def space(low_space_bytes=800):
    return DiskSpace(replace(Config(), low_space_bytes=low_space_bytes), lambda why, now: None)


def test_low_begins_at_the_limit_and_ends_an_eighth_above():
    """A disk that hovers around the limit must not flap."""
    seen = space()
    states = []
    for free in (800, 799, 800, 899, 900, 800):
        seen.record_free_space(free)
        states.append(seen.is_low)
    assert states == [False, True, True, True, False, False]


def test_room_for_two_more_snapshots_is_wanted():
    """The next snapshot is written before the oldest is deleted."""
    seen = space()
    seen.snapshot_bytes = 500
    seen.record_free_space(999)
    assert seen.is_low
    seen.record_free_space(1_125)
    assert not seen.is_low


def test_consensus_knows_how_large_the_last_snapshot_is():
    node = SteppedConsensus()
    room = local.FreeSpace(3_000 * MIB)
    node.receive(LOG, room)
    node.receive(KV, local.SnapshotDone(1, 1, bytes(16), 1_501 * MIB, bytes(32), 10, FOUNDING.configuration))
    node.receive(LOG, room)
    assert told(node) == [True]


def test_the_limit_is_a_setting_and_zero_is_none():
    seen = space(0)
    seen.record_free_space(0)
    assert not seen.is_low


# ---------------------------------------------------------------- consensus


def told(node):
    return [message.low for edge, message in node.sent if edge == KV and isinstance(message, local.DiskSpaceStatus)]


def handed_to(node):
    return [to for to, _ in node.to_peers(peer.TimeoutNow)]


def leading():
    """Node 2 leads; nodes 1 and 3 have everything."""
    node = SteppedConsensus()
    node.lead()
    for other in (1, 3):
        node.hear(other, peer.AppendReply(True, 2, 0, 0, True))
    node.sent.clear()
    return node


def test_the_kv_server_hears_of_each_change_once():
    node = SteppedConsensus()
    for message in (ROOM, LOW, LOW, ROOM, ROOM):
        node.receive(LOG, message)
    assert told(node) == [True, False]


def beat(node, times):
    """Run `times` heartbeats, to which node 1 (with free space) and node 3 (without) reply."""
    for _ in range(times):
        node.now += 100
        node.tick()
        node.hear(1, peer.HeartbeatReply(0, 2, 2, True))
        node.hear(3, peer.HeartbeatReply(0, 2, 2, True, low_space=True))


def test_a_leader_hands_over_to_a_member_with_room_and_once_a_minute():
    """Two nodes that are low on space must not pass leadership back and forth with no writes in between."""
    node = leading()
    beat(node, 1)
    node.receive(LOG, LOW)
    assert handed_to(node) == [1]
    beat(node, 11)
    node.sent.clear()
    beat(node, TRANSFER_INTERVAL_MS // 100 - 12)
    assert handed_to(node) == []
    beat(node, 2)
    assert set(handed_to(node)) == {1}


def test_a_fresh_leader_waits_for_what_the_others_say_of_their_disks():
    """It has only their acks so far. Reporting low space on a guess would reject client writes needlessly."""
    node = leading()
    node.receive(LOG, LOW)
    assert handed_to(node) == []
    node.now += Config().heartbeat_ms
    node.tick()
    assert [message.low_space for _, message in node.to_peers(peer.Heartbeat)] == [False, False]
    beat(node, TRANSFER_RETRY_MS // 100)
    assert set(handed_to(node)) == {1}


def test_a_leader_that_finds_nobody_keeps_leading_and_says_so_in_its_heartbeats():
    """Otherwise the other nodes would keep accepting writes that fill the leader's disk."""
    node = leading()
    for other in (1, 3):
        node.hear(other, peer.HeartbeatReply(0, 2, 2, True, low_space=True))
    node.receive(LOG, LOW)
    assert handed_to(node) == []
    node.now += Config().heartbeat_ms
    node.tick()
    assert [message.low_space for _, message in node.to_peers(peer.Heartbeat)] == [True, True]
    node.sent.clear()
    node.hear(1, peer.HeartbeatReply(0, 2, 2, True))
    node.now += TRANSFER_RETRY_MS
    node.hear(1, peer.HeartbeatReply(0, 2, 2, True))
    assert handed_to(node) == [1]


def test_a_follower_refuses_too_while_its_leader_has_no_room_and_nobody_to_hand_over_to():
    node = SteppedConsensus()
    node.follow(1)
    for low in (True, False, True):
        node.hear(1, peer.Heartbeat(0, 0, 0, low))
        node.advance(node.handler._config.heartbeat_ms)
    assert told(node) == [True, False, True]
    assert node.handler.report(node.now)["low_space"] is False, "its own disk is fine"
    node.follow(3, term=3)
    node.receive(KV, local.StatusRequest(1))
    assert not node.handler._core.leader_low_space, "another leader says it for itself"


def test_a_follower_says_in_its_answers_that_it_is_low():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(LOG, LOW)
    node.hear(1, peer.Heartbeat(0, 0, 0))
    assert [message.low_space for _, message in node.to_peers(peer.HeartbeatReply)] == [True]


def test_a_node_that_is_low_goes_on_acknowledging():
    """Entries that are already in the log still need a quorum."""
    node = SteppedConsensus()
    node.follow(1)
    node.receive(LOG, LOW)
    node.hear(1, peer.AppendEntries(1, 1, 0, 0, ()))
    assert [message.success for _, message in node.to_peers(peer.AppendReply)] == [True]


# ---------------------------------------------------------------- clients


@pytest.fixture
def full():
    """A single node with a few records and a nearly full disk."""
    node = SteppedNode()
    node.ask("put", "/old", b"v")
    node.ask("put_with_ttl", "/lease", b"v", 60_000)
    node.consensus.receive(LOG, LOW, node.now)
    node.settle()
    return node


@pytest.mark.parametrize(
    ("op", "arguments"),
    [
        ("put", ("/new", b"v")),
        ("put_with_ttl", ("/lease", b"other", 60_000)),
        ("put_with_ttl", ("/old", b"v", 60_000)),
        ("compare_and_swap", ("/new", None, b"v")),
        ("allocate_id", ("counter",)),
    ],
)
def test_commands_that_grow_the_state_are_refused_before_they_are_proposed(full, op, arguments):
    """Rejecting them at apply time would make the replicas diverge."""
    last = full.machine.applied_index
    assert full.ask(op, *arguments)[0] == NoSpace.code
    assert full.machine.applied_index == last


def test_what_frees_room_or_keeps_leases_alive_is_taken(full):
    assert full.ask("put_with_ttl", "/lease", b"v", 90_000)[0] == 0
    assert full.ask("get", "/old")[0] == 0
    assert full.ask("delete", "/old")[0] == 0
    assert full.ask("delete_prefix", "/none")[0] == 0
    assert full.ask("compact", 3)[0] == 0
    full.advance(95_000)
    assert full.ask("get", "/lease")[2] is None, "leases expire all the same"


def test_writes_are_taken_again_when_there_is_room(full):
    full.consensus.receive(LOG, ROOM, full.now)
    full.settle()
    assert full.ask("put", "/new", b"v")[0] == 0


def test_a_read_only_node_serves_what_it_has_and_refuses_every_write():
    """A single node's whole log is known to be committed. There is no leader, so linearizable reads get no response."""
    node = SteppedNode()
    node.ask("put", "/old", b"v")
    last = node.machine.applied_index
    node.read_only = True
    node.power_loss()
    assert node.ask("get", "/old", consistency="stale")[2][1] == b"v"
    assert node.ask("get", "/old", consistency="session")[2][1] == b"v"
    for op, arguments in (("put", ("/new", b"v")), ("delete", ("/old",)), ("compact", (1,))):
        assert node.ask(op, *arguments)[0] == NoSpace.code
    unanswered = node.send("get", "/old", timeout_ms=1_000, consistency="linearizable")
    node.advance(2_000)
    assert [reply[2] == 0 for reply in node.take(unanswered)] == [False]
    assert node.machine.applied_index == last
    assert node.status()["read_only"] is True
    node.read_only = False
    node.power_loss()
    assert node.ask("put", "/new", b"v")[0] == 0

"""A nearly full disk: detection, reporting, the commands that are rejected, and leadership transfer."""

from collections import Counter
from dataclasses import replace

import pytest

from danube_raft.config import MIB, Config
from danube_raft.errors import NoSpace
from danube_raft.node.alarms import find_alarms
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.condition import Condition
from danube_raft.node.consensus.collaborator import ConsensusState
from danube_raft.node.consensus.faults.disk_space import (
    DiskSpace,
)
from danube_raft.node.consensus.leadership.succession import LOW_SPACE_TRANSFER_INTERVAL_MS
from danube_raft.node.handler import CONSENSUS, KV, LOG
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.wire import local, peer
from tests.simulator.memory_files import MemoryDirectory, MemoryMark, MemorySnapshots
from tests.simulator.memory_log import MemoryLog
from tests.support.stepped.stepped_cluster import MemoryNode
from tests.support.stepped.stepped_consensus import BOOTSTRAP_RECORD, SteppedConsensus
from tests.support.stepped.stepped_node import SteppedNode

LOW_SPACE = local.FreeSpace(511 * MIB)
AMPLE_SPACE = local.FreeSpace(10_000 * MIB)


# ---------------------------------------------------------------- measuring


def test_log_writer_measures_free_space_periodically():
    free_bytes = [3 * MIB, 2 * MIB, 1 * MIB]
    snapshot_io = SnapshotIo(MemorySnapshots(MemoryDirectory(), 7), 7)
    writer = LogWriter(
        Boot(Config(), Identity(1, 7, 1)), MemoryLog(), MemoryMark(), snapshot_io, free_bytes=lambda: free_bytes[0]
    )
    writer.start(1_000)
    writer.tick(1_000)
    assert writer.outbox[1:] == [(CONSENSUS, local.FreeSpace(3 * MIB))]
    assert writer.next_timer() == 6_000
    free_bytes.pop(0)
    writer.tick(5_999)
    assert len(writer.outbox) == 2
    writer.tick(6_000)
    assert writer.outbox[2:] == [(CONSENSUS, local.FreeSpace(2 * MIB))]


def make_disk_space(low_space_bytes=800):
    boot = Boot(replace(Config(), low_space_bytes=low_space_bytes), Identity(1, 1, 1))
    return DiskSpace(ConsensusState(boot, lambda: 0, Counter()))


def test_low_space_threshold_has_hysteresis():
    """A disk that hovers around the limit must not flap."""
    disk_space = make_disk_space()
    states = []
    for free_bytes in (800, 799, 800, 899, 900, 800):
        disk_space.record_free_space(free_bytes)
        states.append(disk_space.is_low)
    assert states == [False, True, True, True, False, False]


def test_disk_space_is_low_below_twice_the_last_snapshot_size():
    """The next snapshot is written before the oldest is deleted."""
    disk_space = make_disk_space()
    disk_space.last_snapshot_bytes = 500
    disk_space.record_free_space(999)
    assert disk_space.is_low
    disk_space.record_free_space(1_125)
    assert not disk_space.is_low


def test_last_snapshot_size_raises_low_space_threshold():
    node = SteppedConsensus()
    free_space = local.FreeSpace(3_000 * MIB)
    node.receive(LOG, free_space)
    assert low_space_updates(node) == []
    node.receive(KV, local.SnapshotDone(1, 1, bytes(16), 1_501 * MIB, bytes(32), 10, BOOTSTRAP_RECORD.configuration))
    node.receive(LOG, free_space)
    assert low_space_updates(node) == [True]


def test_zero_threshold_disables_low_space():
    disk_space = make_disk_space(0)
    disk_space.record_free_space(0)
    assert not disk_space.is_low


# ---------------------------------------------------------------- consensus


def low_space_updates(node):
    return [not Condition(each).can_grow for edge, each in node.sent if edge == KV and isinstance(each, local.Faults)]


def transfer_targets(node):
    return [to for to, _ in node.pop_peer_messages(peer.TimeoutNow)]


def make_leader():
    """Node 2 leads; nodes 1 and 3 have everything."""
    node = SteppedConsensus()
    node.win_election()
    for other in (1, 3):
        node.receive_from_peer(other, peer.AppendReply(True, 2, 0, 0, True))
    node.sent.clear()
    return node


def test_kv_server_is_notified_once_per_low_space_transition():
    node = SteppedConsensus()
    for message in (AMPLE_SPACE, LOW_SPACE, LOW_SPACE, AMPLE_SPACE, AMPLE_SPACE):
        node.receive(LOG, message)
    assert low_space_updates(node) == [True, False]


def run_heartbeats(node, times):
    """Run `times` heartbeats, to which node 1 (with free space) and node 3 (without) reply."""
    for _ in range(times):
        node.now += 100
        node.tick()
        node.receive_from_peer(1, peer.HeartbeatReply(0, 2, 2, True))
        node.receive_from_peer(3, peer.HeartbeatReply(0, 2, 2, True, low_space=True))


@pytest.mark.slow
def test_low_space_leader_transfers_leadership_at_most_once_per_minute():
    """Two nodes that are low on space must not pass leadership back and forth with no writes in between."""
    node = make_leader()
    run_heartbeats(node, 1)
    node.receive(LOG, LOW_SPACE)
    assert transfer_targets(node) == [1]
    run_heartbeats(node, 11)
    node.sent.clear()
    run_heartbeats(node, LOW_SPACE_TRANSFER_INTERVAL_MS // 100 - 12)
    assert transfer_targets(node) == []
    run_heartbeats(node, 2)
    assert set(transfer_targets(node)) == {1}


def test_new_leader_awaits_peer_disk_reports_before_leadership_transfer():
    """The leader has only acks so far. Reporting low space on a guess would reject client writes needlessly."""
    node = make_leader()
    node.receive(LOG, LOW_SPACE)
    assert transfer_targets(node) == []
    node.now += Config().heartbeat_ms
    node.tick()
    assert [message.low_space for _, message in node.pop_peer_messages(peer.Heartbeat)] == [False, False]
    run_heartbeats(node, 10)
    assert set(transfer_targets(node)) == {1}


def test_leader_without_transfer_target_sends_low_space_in_heartbeats():
    """Otherwise the other nodes would keep accepting writes that fill the leader's disk."""
    node = make_leader()
    for other in (1, 3):
        node.receive_from_peer(other, peer.HeartbeatReply(0, 2, 2, True, low_space=True))
    node.receive(LOG, LOW_SPACE)
    assert transfer_targets(node) == []
    node.now += Config().heartbeat_ms
    node.tick()
    assert [message.low_space for _, message in node.pop_peer_messages(peer.Heartbeat)] == [True, True]
    node.sent.clear()
    node.receive_from_peer(1, peer.HeartbeatReply(0, 2, 2, True))
    node.now += 1_000
    node.receive_from_peer(1, peer.HeartbeatReply(0, 2, 2, True))
    assert transfer_targets(node) == [1]


def test_leader_lists_running_members_that_are_low_on_space():
    node = make_leader()
    run_heartbeats(node, 2)
    assert node.pop_peer_messages(peer.Heartbeat)[-1][1].low_space_node_ids == (3,)
    assert find_alarms(node.handler.report(node.now), 2) == [(3, "nospace")]
    for _ in range(Config().election_max_ms // 100 + 1):
        node.now += 100
        node.receive_from_peer(1, peer.HeartbeatReply(0, 2, 2, True))
    assert find_alarms(node.handler.report(node.now), 2) == []


@pytest.mark.parametrize(
    ("heartbeat", "node_ids"),
    [
        (peer.Heartbeat(0, 0, 0, low_space_node_ids=(3,)), [3]),
        (peer.Heartbeat(0, 0, 0, low_space_node_ids=(2,)), []),
    ],
    ids=["other member", "outdated report of itself"],
)
def test_follower_learns_which_members_are_low_on_space(heartbeat, node_ids):
    node = SteppedConsensus()
    node.follow(1)
    node.receive_from_peer(1, heartbeat)
    assert node.handler.report(node.now)["low_space_node_ids"] == node_ids


def test_lack_of_memory_is_an_alarm_of_the_limiting_member():
    status = {"low_memory": True, "memory_node_id": 3, "etcd_members": [{"node_id": 3, "member_id": 33}]}
    assert find_alarms(status, 2) == [(33, "nospace")]
    assert find_alarms(status | {"low_memory": False}, 2) == []


def test_full_store_is_the_same_alarm_on_every_member():
    members = [{"node_id": node_id, "member_id": 11 * node_id} for node_id in (3, 1, 2)]
    status = {"full": True, "members": members, "etcd_members": members}
    assert [find_alarms(status, node_id) for node_id in (1, 2, 3)] == [[(11, "nospace")]] * 3


def test_follower_reports_leaders_low_space_to_kv_server():
    node = SteppedConsensus()
    node.follow(1)
    for low in (True, False, True):
        node.receive_from_peer(1, peer.Heartbeat(0, 0, 0, low))
        node.advance(node.handler._state.config.heartbeat_ms)
    assert [each.leader_low_space for _, each in node.sent if isinstance(each, local.SpaceStatus)] == [
        True,
        False,
        True,
    ]
    assert node.handler.report(node.now)["low_space"] is False, "its own disk is fine"
    node.follow(3, term=3)
    node.receive(KV, local.StatusRequest(1))
    assert not node.handler._state.heartbeats.leader_low_space, "a new leader reports its own disk space"


def test_follower_reports_low_space_in_heartbeat_replies():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(LOG, LOW_SPACE)
    node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
    assert [message.low_space for _, message in node.pop_peer_messages(peer.HeartbeatReply)] == [True]


def test_low_space_follower_still_acknowledges_entries():
    """Entries that are already in the log still need a quorum."""
    node = SteppedConsensus()
    node.follow(1)
    node.receive(LOG, LOW_SPACE)
    node.receive_from_peer(1, peer.AppendEntries(1, 1, 0, 0, ()))
    assert [message.success for _, message in node.pop_peer_messages(peer.AppendReply)] == [True]


# ---------------------------------------------------------------- clients


@pytest.fixture
def low_space_node():
    """A single node with a few records and a nearly full disk."""
    node = SteppedNode()
    node.call("put", "/old", b"v")
    node.call("put_with_ttl", "/lease", b"v", 60_000)
    node.consensus.receive(LOG, LOW_SPACE, node.now)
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
def test_low_space_rejects_writes_that_need_space_before_proposal(low_space_node, op, arguments):
    """Rejecting them at apply time would make the replicas diverge."""
    applied_index = low_space_node.machine.applied_index
    assert low_space_node.call(op, *arguments)[0] == NoSpace.code
    assert low_space_node.machine.applied_index == applied_index


def test_low_space_accepts_deletes_and_lease_renewals(low_space_node):
    assert low_space_node.call("put_with_ttl", "/lease", b"v", 90_000)[0] == 0
    assert low_space_node.call("get", "/old")[0] == 0
    assert low_space_node.call("delete", "/old")[0] == 0
    assert low_space_node.call("delete_prefix", "/none")[0] == 0
    assert low_space_node.call("compact", 3)[0] == 0
    low_space_node.advance(95_000)
    assert low_space_node.call("get", "/lease")[2] is None, "leases still expire"


def test_compaction_frees_deleted_values_and_triggers_snapshot():
    node = SteppedNode()
    for key in ("/big/a", "/big/b"):
        node.call("put", key, bytes(MIB))
    node.consensus.receive(LOG, LOW_SPACE, node.now)
    node.kv.snapshots.request_snapshot(node.now)
    node.advance(1_000)
    revision = node.call("delete_prefix", "/big/")[1]
    node.advance(1_000)
    assert node.kv.snapshots.files.newest.size > 2 * MIB, "the history is kept until a client compacts it"
    node.call("compact", revision)
    node.advance(1_000)
    assert node.kv.snapshots.files.newest.size < MIB


def test_writes_resume_when_space_is_available(low_space_node):
    low_space_node.consensus.receive(LOG, AMPLE_SPACE, low_space_node.now)
    low_space_node.settle()
    assert low_space_node.call("put", "/new", b"v")[0] == 0


def test_read_only_node_serves_reads_and_rejects_writes():
    """A single node's whole log is known to be committed. No other node can lead, so all reads are served."""
    node = SteppedNode()
    node.call("put", "/old", b"v")
    applied_index = node.machine.applied_index
    node.read_only = True
    node.power_loss()
    assert node.call("get", "/old", consistency="stale")[2][1] == b"v"
    assert node.call("get", "/old", consistency="session")[2][1] == b"v"
    for op, arguments in (("put", ("/new", b"v")), ("delete", ("/old",)), ("compact", (1,))):
        assert node.call(op, *arguments)[0] == NoSpace.code
    assert node.call("get", "/old", consistency="linearizable")[2][1] == b"v"
    assert node.machine.applied_index == applied_index
    assert node.status()["read_only"] is True
    node.read_only = False
    node.power_loss()
    assert node.call("put", "/new", b"v")[0] == 0


def test_full_disk_without_a_leader_is_not_called_nearly_full():
    node = MemoryNode(2, Config(), 1_000)
    node.read_only = True
    node.power_loss()
    assert [fault.code for fault in node.kv.replica.condition.faults] == ["read_only"]

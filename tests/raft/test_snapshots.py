"""Logs that start after a snapshot: purging, snapshot installation, and crashes."""

import random

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.raft.core import Core
from danube_raft.raft.delivery import Delivery
from danube_raft.raft.log import Log
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, Configuration, HardState, Member, pack_configuration

from .cluster import Cluster, entry
from .world import InstallWrite, Snapshot

HEARTBEAT_MS = 100


def cluster_with_leader(size=3, batches=4):
    """Node 1 leads; entries 1 (configuration) to 2 + `batches` are committed and applied everywhere."""
    cluster = Cluster(size)
    cluster.elect(1)
    for _ in range(batches):
        cluster.propose(1)
    cluster.run(2 * HEARTBEAT_MS)
    return cluster


def cluster_with_lagging_follower():
    """Like `cluster_with_leader`, but node 3 was down and the leader has purged the entries that it lacks."""
    cluster = cluster_with_leader()
    cluster.isolate(3)
    for _ in range(5):
        cluster.propose(1)
    cluster.run(2 * HEARTBEAT_MS)
    leader = cluster.world.nodes[1]
    leader.disk.snapshots.append(leader.snapshot_at(cluster[1].log.applied_index))
    leader.purge(cluster[1].log.applied_index)
    cluster.cut_links.clear()
    cluster.run(5 * HEARTBEAT_MS)
    return cluster


def newest_snapshot(node):
    return node.disk.snapshots[-1]


# ---------------------------------------------------------------- the log


def build_log(*terms):
    runs = []
    for index, term in enumerate(terms, 1):
        if not runs or runs[-1][1] != term:
            runs.append((index, term))
    recovered = local.Recovered(HardState(9, 0), 0, 0, len(terms), 0, tuple(runs), (), 1)
    return Log(recovered, 1_000)


@pytest.mark.parametrize("purge_index", range(7))
def test_log_purge_keeps_terms_of_remaining_entries(purge_index):
    terms = (1, 1, 2, 2, 4, 4)
    raft_log = build_log(*terms)
    raft_log.purge(purge_index)
    assert [raft_log.term(index) for index in range(max(purge_index, 1), 7)] == list(terms[max(purge_index, 1) - 1 :])
    assert raft_log.purged_index == purge_index
    assert raft_log.last_term == 4
    assert not any(raft_log.matches(index, terms[index - 1]) for index in range(1, purge_index))


def test_purge_evicts_cached_payloads():
    raft_log = build_log(1)
    for index in range(2, 8):
        raft_log.append(entry(index, 1, b"x" * 50))
    raft_log.purge(4)
    assert [raft_log.get(index) is None for index in range(1, 8)] == [True] * 4 + [False] * 3
    assert [log_entry.index for log_entry in raft_log.slice(5, 10_000)] == [5, 6, 7]
    raft_log.evict(7)
    raft_log.purge(7)
    raft_log.append(entry(8, 1))
    assert raft_log.get(8) is not None


def test_log_reset_to_snapshot_accepts_entry_at_next_index():
    raft_log = build_log(1, 1, 2)
    raft_log.append(entry(4, 2, b"x"))
    raft_log.reset(9, 5)
    assert (raft_log.purged_index, raft_log.last_index, raft_log.last_term, raft_log.term(9)) == (9, 9, 5, 5)
    raft_log.append(entry(10, 5))
    assert [log_entry.index for log_entry in raft_log.slice(10, 1_000)] == [10]


def test_entry_delivery_resumes_after_snapshot_covers_unapplied_entries():
    """Entries are delivered before the snapshot that contains them is loaded.

    The state machine skips them without reporting them as applied. Their credit must still be returned, or delivery
    would stop.
    """
    raft_log = build_log(1)
    for index in range(2, 6):
        raft_log.append(entry(index, 1, b"x" * 50))
    delivery = Delivery(1, 100, 1_000)
    assert [log_entry.index for log_entry in delivery.next_entries(5, raft_log)] == [2]
    delivery.skip_to(2)
    assert delivery.applied_index == 2
    assert [log_entry.index for log_entry in delivery.next_entries(5, raft_log)] == [3]


def test_snapshot_install_drops_configurations_of_discarded_entries():
    """Otherwise the voters of a lost entry would decide elections."""
    snapshot_configuration, discarded_configuration = (
        Configuration(tuple(Member(n, VOTER, "", "") for n in ids)) for ids in ((1, 2, 3), (1, 8, 9))
    )
    configurations = (
        (1, pack_configuration(snapshot_configuration)),
        (12, pack_configuration(discarded_configuration)),
    )
    recovered = local.Recovered(HardState(2, 0), 0, 0, 12, 0, ((1, 2),), configurations, 1)
    core = Core(1, Config(), recovered, random.Random(1), 0)
    core.step(peer.Header(7, 2, 1, 3, 1), peer.Heartbeat(0, 0, 0), 1)
    core.take_output()
    assert core.configuration == discarded_configuration
    seq = core.install_snapshot(10, 3, snapshot_configuration, 0, 2)
    assert seq is not None
    core.take_output()
    core.on_durable(seq, 3)
    assert (core.log.last_index, core.configuration) == (10, snapshot_configuration)


def test_stamps_of_discarded_entries_do_not_advance_cluster_time():
    """A former leader's stamps may be ahead of the cluster, and resuming from them would expire leases early."""
    configuration = Configuration(tuple(Member(n, VOTER, "", "") for n in (1, 2, 3)))
    recovered = local.Recovered(
        HardState(2, 0), 0, 0, 12, 5_000, ((1, 2),), ((1, pack_configuration(configuration)),), 1
    )
    core = Core(1, Config(), recovered, random.Random(1), 0)
    core.on_state_loaded(0, 0)
    core.step(peer.Header(7, 2, 1, 3, 1), peer.Heartbeat(0, 0, 4_100), 1)
    core.take_output()
    core.on_durable(core.install_snapshot(10, 3, configuration, 4_000, 1), 1)
    core.step(peer.Header(7, 2, 1, 3, 1), peer.TimeoutNow(), 1)
    core.on_durable(core.take_output().write.seq, 1)
    core.step(peer.Header(7, 2, 1, 4, 1), peer.VoteReply(True), 1)
    assert (core.role, core.cluster_time(1)) == ("leader", 4_100)


# ---------------------------------------------------------------- a leader that has purged


def test_follower_behind_purged_index_needs_snapshot():
    cluster = cluster_with_lagging_follower()
    assert cluster[1].leadership.progress_states == {2: "replicate", 3: "snapshot"}
    assert cluster[3].log.last_index < cluster[1].log.purged_index


def test_purge_of_unapplied_entries_raises_assertion():
    cluster = cluster_with_leader()
    cluster.stalled_disks = {2, 3}
    cluster.propose(1)
    with pytest.raises(AssertionError, match="only applied entries"):
        cluster[1].purge(cluster[1].log.last_index, cluster.now)


def test_leader_survives_purge_with_appends_in_flight():
    """The entries that it needs are purged while others are in flight to it."""
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].leadership.progress_states[3] == "replicate"
    for _ in range(3):
        cluster.propose(1)
        cluster.settle()
    leader = cluster.world.nodes[1]
    leader.purge(cluster[1].log.applied_index)
    cluster.inject(1, 3, cluster[1].term, peer.HeartbeatReply(0, 0, 0, True))
    cluster.inject(1, 3, cluster[1].term, peer.AppendReply(False, cluster[1].log.last_index, 3, 1, True))
    cluster.run(5 * HEARTBEAT_MS)
    assert cluster[1].role == "leader"


def test_purge_with_full_inflight_window_switches_peer_to_snapshot():
    """The leader no longer has the terms before the purged index, and must not look them up."""
    cluster = Cluster(3, inflight_max_messages=1)
    cluster.elect(1)
    cluster.run(2 * HEARTBEAT_MS)
    cluster.isolate(3)
    for _ in range(4):
        cluster.propose(1)
        cluster.settle()
    cluster.world.nodes[1].purge(cluster[1].log.applied_index)
    cluster.run(HEARTBEAT_MS)
    assert cluster[1].leadership.progress_states[3] == "replicate"
    cluster.inject(1, 3, cluster[1].term, peer.HeartbeatReply(0, 2, 1, True))
    assert cluster[1].leadership.progress_states[3] == "snapshot"


# ---------------------------------------------------------------- a follower that installs


def test_replication_resumes_after_installed_snapshot():
    cluster = cluster_with_lagging_follower()
    snapshot, node = newest_snapshot(cluster.world.nodes[1]), cluster.world.nodes[3]
    assert node.install(snapshot)
    assert cluster[3].log.is_installing_snapshot
    cluster.settle()
    assert not cluster[3].log.is_installing_snapshot
    assert cluster[3].log.applied_index >= snapshot.index
    cluster.propose(1)
    cluster.run(3 * HEARTBEAT_MS)
    assert cluster[1].leadership.progress_states[3] == "replicate"
    assert cluster[3].commit_index == cluster[1].commit_index == cluster[3].log.applied_index
    assert cluster[3].configuration == cluster[1].configuration
    assert node.delivered[0].index == snapshot.index + 1


def test_node_neither_appends_nor_campaigns_during_snapshot_install():
    cluster = cluster_with_lagging_follower()
    node = cluster.world.nodes[3]
    cluster.stalled_disks = {3}
    assert node.install(newest_snapshot(cluster.world.nodes[1]))
    before = cluster[3].log.last_index
    prev, term = before, cluster[3]._state.log.last_term
    append = peer.AppendEntries(prev, term, 0, 0, (entry(prev + 1, cluster[3].term),))
    assert cluster.inject(3, 1, cluster[3].term, append) == []
    assert cluster[3].log.last_index == before
    cluster.isolate(3)
    cluster.run(10_000)
    assert (cluster[3].role, cluster[3].term) == ("follower", cluster[1].term)
    cluster.stalled_disks.clear()
    cluster.cut_links.clear()
    cluster.run(1_000)
    assert cluster[3].commit_index == cluster[1].commit_index


def test_node_campaigns_after_snapshot_install_if_leader_was_lost():
    """The election timer expired during the install, and there may be no other node to start an election."""
    cluster = cluster_with_lagging_follower()
    node = cluster.world.nodes[3]
    cluster.stalled_disks = {3}
    assert node.install(newest_snapshot(cluster.world.nodes[1]))
    cluster.isolate(3)
    cluster.run(10_000)
    assert cluster[3].next_tick_at() == NEVER
    cluster.stalled_disks.clear()
    cluster.run(3_000)
    assert cluster[3].role == "pre-candidate"


def test_obsolete_or_concurrent_snapshot_is_rejected():
    """An old snapshot must not replace a newer state."""
    cluster = cluster_with_lagging_follower()
    snapshot, node = newest_snapshot(cluster.world.nodes[1]), cluster.world.nodes[3]
    assert node.install(snapshot)
    assert not node.install(snapshot), "one at a time"
    cluster.run(1_000)
    assert not node.install(snapshot)
    assert not cluster.world.nodes[1].install(snapshot), "a leader installs no snapshot"


@pytest.mark.parametrize("matches", [True, False])
def test_snapshot_install_keeps_log_suffix_only_if_last_entry_matches(matches):
    """Otherwise a crash would bring back the entries that conflict with the snapshot."""
    cluster = Cluster(3, logs={1: [1, 1, 1, 1, 1], 2: [1], 3: [1]})
    node = cluster.world.nodes[1]
    snapshot = node.snapshot_at(3)._replace(term=1 if matches else 2)
    cluster.inject(1, 2, 2, peer.Heartbeat(0, 0, 0))
    assert node.install(snapshot)
    cluster.sync(1)
    assert (cluster[1].log.purged_index, cluster[1].log.last_index) == ((3, 5) if matches else (3, 3))
    assert sorted(node.disk.log) == ([4, 5] if matches else [])
    assert (cluster[1].log.durable_index, cluster[1].commit_index) == (cluster[1].log.last_index, 3)


def test_empty_node_gets_configuration_from_snapshot():
    cluster = Cluster(3, logs={1: [1, 1, 1], 2: [1], 3: []})
    node = cluster.world.nodes[3]
    assert cluster[3].configuration.voters == ()
    cluster.inject(3, 1, 1, peer.Heartbeat(0, 0, 0))
    assert node.install(cluster.world.nodes[1].snapshot_at(3))
    cluster.sync(3)
    assert cluster[3].configuration == cluster[1].configuration
    cluster.boot(3)
    assert cluster[3].configuration == cluster[1].configuration


def test_snapshot_install_resets_uncommitted_byte_count():
    """Dropped entries must not use up the limit for new ones."""
    cluster = Cluster(3, logs={1: [1], 2: [1], 3: [1]})
    node = cluster.world.nodes[1]
    tail = tuple(entry(index, 2, b"x" * 500) for index in (2, 3, 4))
    cluster.inject(1, 2, 2, peer.AppendEntries(1, 1, 0, 0, tail))
    cluster.inject(1, 3, 3, peer.Heartbeat(0, 0, 0))
    assert cluster[1]._state.uncommitted.size_bytes > 1_500
    assert node.install(Snapshot(3, 3, node.snapshot_at(1).configuration, 0))
    cluster.sync(1)
    assert cluster[1]._state.uncommitted.size_bytes == 0


def test_vote_during_snapshot_install_is_persisted():
    cluster = Cluster(3, logs={1: [1, 1, 1], 2: [1], 3: [1]})
    node = cluster.world.nodes[1]
    cluster.stalled_disks = {1}
    cluster.inject(1, 2, 2, peer.Heartbeat(0, 0, 0))
    assert node.install(Snapshot(9, 2, node.snapshot_at(1).configuration, 50))
    node.core.step(peer.Header(77, 3, 1, 3, 1), peer.RequestVote(9, 2, True), cluster.now)
    cluster.process_output(node)
    cluster.stalled_disks.clear()
    cluster.sync(1)
    assert (cluster[1].log.last_index, cluster[1].log.durable_index, cluster[1]._state.vote) == (9, 9, 3)
    assert cluster[1].cluster_time(cluster.now) >= 50, "cluster time never goes back"


# ---------------------------------------------------------------- crashes and restarts


@pytest.mark.parametrize("synced", [False, True])
def test_crash_during_snapshot_install_leaves_old_or_new_log(synced):
    """The old log, until the log-writer has written the installation; then the new one."""
    cluster = cluster_with_lagging_follower()
    snapshot, node = newest_snapshot(cluster.world.nodes[1]), cluster.world.nodes[3]
    cluster.stalled_disks = {3}
    before = cluster[3].log.last_index
    assert node.install(snapshot)
    if synced:
        while node.disk.pending:
            node.disk.sync()
    cluster.stalled_disks.clear()
    cluster.boot(3)
    assert cluster[3].log.last_index == (snapshot.index if synced else before)
    assert cluster[3].log.applied_index == (snapshot.index if synced else 0)
    cluster.run(1_000)
    node.install(snapshot)
    cluster.run(1_000)
    assert cluster[3].commit_index == cluster[1].commit_index


def test_snapshot_of_interrupted_install_is_not_loaded():
    """The log may hold different, uncommitted entries at that index, which the snapshot would not match."""
    cluster = Cluster(3, logs={1: [1, 1, 2, 2, 2], 2: [1], 3: [1]})
    node = cluster.world.nodes[1]
    node.disk.snapshots.append(node.snapshot_at(4)._replace(term=3))
    cluster.boot(1)
    assert cluster[1].log.applied_index == 0
    assert not cluster[1].log.has_durable_entry(4, 3)
    assert cluster[1].log.has_durable_entry(4, 2)
    assert not cluster[1].log.has_durable_entry(6, 2)


def test_restart_delivers_only_entries_after_snapshot():
    cluster = cluster_with_leader()
    node = cluster.world.nodes[2]
    index = cluster[2].log.applied_index
    node.disk.snapshots.append(node.snapshot_at(index))
    node.purge(index - 2)
    cluster.boot(2)
    assert (cluster[2].log.purged_index, cluster[2].log.applied_index) == (index - 2, index)
    cluster.propose(1)
    cluster.run(3 * HEARTBEAT_MS)
    assert [log_entry.index for log_entry in node.delivered] == [index + 1]


def test_gap_between_snapshot_and_log_raises_assertion():
    """A gap between the snapshot and the log would lose entries."""
    cluster = cluster_with_leader()
    node = cluster.world.nodes[2]
    index = cluster[2].log.applied_index
    node.disk.snapshots.append(node.snapshot_at(index))
    node.purge(index)
    node.start()
    with pytest.raises(AssertionError, match="gap between the snapshot and the log"):
        node.core.on_state_loaded(index - 1, cluster.now)


def test_snapshot_install_is_ordered_after_pending_log_write():
    cluster = cluster_with_lagging_follower()
    node = cluster.world.nodes[3]
    cluster.stalled_disks = {3}
    cluster.inject(3, 2, cluster[3].term + 1, peer.Heartbeat(0, 0, 0))
    assert node.install(newest_snapshot(cluster.world.nodes[1]))
    first, second = node.disk.pending
    assert isinstance(first, local.Write)
    assert isinstance(second, InstallWrite)
    assert second.seq == first.seq + 1

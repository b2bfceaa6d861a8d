"""No timeout of an election has to cover an fsync, and a slow leader is replaced without a timeout."""

import pytest

from danube_raft.config import Config
from danube_raft.raft.disk import Disk
from danube_raft.wire import peer
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry

from .cluster import Cluster, cluster_with_leader

LONG_FSYNC_MS = 10_000


@pytest.mark.parametrize("slow_node_id", [1, 2], ids=["candidate", "voter"])
def test_election_takes_one_term_however_slow_a_vote_is(slow_node_id):
    cluster = Cluster()
    cluster.down_nodes, cluster.stalled_disks = {3}, {slow_node_id}
    cluster.fire_timer(1)
    cluster.settle()
    cluster.run(LONG_FSYNC_MS)
    cluster.stalled_disks.clear()
    cluster.settle()
    assert cluster.leaders == {2: 1}


def test_voter_does_not_campaign_while_it_persists_its_vote():
    cluster = Cluster()
    cluster.down_nodes, cluster.stalled_disks = {1, 3}, {2}
    # The vote waits behind a large entry, so the disk does not count as frozen.
    cluster.inject(2, 3, 1, peer.AppendEntries(1, 1, 0, 0, (Entry(2, 1, KIND_BATCH, 0, 0, NO_ORIGIN, bytes(5 << 20)),)))
    cluster.inject(2, 1, 2, peer.RequestVote(2, 1, True))
    cluster.run(1_500)
    assert cluster[2].role == "follower"


def test_voter_starts_its_timeout_when_its_vote_is_durable():
    cluster = Cluster()
    cluster.down_nodes, cluster.stalled_disks = {1, 3}, {2}
    cluster.inject(2, 1, 2, peer.RequestVote(1, 1, False))
    cluster.run(400)
    cluster.stalled_disks.clear()
    cluster.run(900)
    assert cluster[2].role == "follower"
    cluster.run(200)
    assert cluster[2].role == "pre-candidate"


def test_crossing_pre_votes_yield_one_candidate():
    cluster = Cluster()
    cluster.down_nodes, cluster.stalled_disks = {3}, {1, 2}
    cluster.fire_timer(1)
    cluster.fire_timer(2)
    cluster.settle()
    assert [cluster[node_id].role for node_id in (1, 2)] == ["candidate", "pre-candidate"]


def test_pre_candidate_yields_only_once_per_term():
    cluster = Cluster()
    for role in ("pre-candidate", "candidate"):
        cluster.fire_timer(2)
        cluster.inject(2, 1, 1, peer.RequestPreVote(2, 1, 1))
        for voter in (1, 3):
            cluster.inject(2, voter, 1, peer.PreVoteReply(2, True))
        assert cluster[2].role == role


def test_pre_candidate_that_has_yielded_still_counts_late_votes():
    cluster = Cluster()
    cluster.down_nodes, cluster.stalled_disks = {1}, {3}
    cluster.fire_timer(2)
    cluster.settle()
    cluster.fire_timer(2)
    cluster.inject(2, 1, 2, peer.RequestPreVote(3, 1, 1))
    cluster.stalled_disks.clear()
    cluster.settle()
    assert cluster.leaders == {2: 2}


def test_persisting_candidate_does_not_reveal_its_term():
    cluster = Cluster()
    cluster.stalled_disks = {1}
    cluster.fire_timer(1)
    cluster.settle()
    assert cluster[1].role == "candidate"
    assert cluster.inject(1, 2, 1, peer.RequestPreVote(2, 1, 1)) == []


@pytest.mark.parametrize(("fsync_ms", "wait_ms"), [(400, 800), (LONG_FSYNC_MS, 2_000)])
def test_voter_waits_for_other_slow_voters_within_a_limit(fsync_ms, wait_ms):
    cluster = Cluster()
    cluster.down_nodes, cluster.stalled_disks = {1, 3}, {2}
    cluster.inject(2, 1, 2, peer.RequestVote(1, 1, False))
    cluster.run(fsync_ms)
    cluster.stalled_disks.clear()
    cluster.settle()
    for duration_ms, is_granted in ((wait_ms - 50, False), (100, True)):
        cluster.run(duration_ms)
        assert cluster.inject(2, 3, 2, peer.RequestPreVote(3, 1, 1)) == [(2, peer.PreVoteReply(3, is_granted))]


def test_pre_candidate_that_votes_ignores_its_late_pre_votes():
    cluster = Cluster()
    cluster.fire_timer(2)
    assert cluster.inject(2, 1, 1, peer.RequestVote(1, 1, False)) == [(1, peer.VoteReply(True))]
    cluster.inject(2, 3, 1, peer.PreVoteReply(2, True))
    assert (cluster[2].role, cluster[2].term) == ("follower", 1)


@pytest.mark.parametrize("has_restarted", [False, True])
def test_duplicate_votes_do_not_elect_a_former_leader_again(has_restarted):
    cluster = cluster_with_leader()
    cluster.down_nodes = {2, 3}
    if has_restarted:
        cluster.boot(1)
    cluster.run(4_000)
    for voter in (2, 3):
        cluster.inject(1, voter, 2, peer.VoteReply(True))
    assert (cluster[1].role, cluster[1].term) == ("pre-candidate", 2)


@pytest.mark.parametrize(("stalled_disks", "down_nodes"), [({1, 2, 3}, set()), ({1, 2}, set()), ({1}, {3})])
def test_leader_keeps_its_term_and_its_leases_while_a_quorum_stalls(stalled_disks, down_nodes):
    cluster = cluster_with_leader()
    cluster.stalled_disks, cluster.down_nodes = stalled_disks, down_nodes
    cluster.propose(1)
    cluster.run(LONG_FSYNC_MS)
    assert (cluster[1].role, cluster[1].term) == ("leader", 2)
    assert cluster[1].cluster_time(cluster.now) < 1_500, "leases expire although they cannot be renewed"


@pytest.mark.parametrize(("stalled_disks", "is_paused"), [({2, 3}, True), ({1}, False), ({2}, False)])
def test_cluster_time_pauses_only_while_nothing_commits(stalled_disks, is_paused):
    cluster = cluster_with_leader()
    cluster.stalled_disks = stalled_disks
    cluster.propose(1)
    cluster.run(800)
    time_ms = cluster[1].cluster_time(cluster.now)
    cluster.run(1_000)
    assert cluster[1].cluster_time(cluster.now) - time_ms == (0 if is_paused else 1_000)
    cluster.stalled_disks = set()
    cluster.run(200)
    time_ms = cluster[1].cluster_time(cluster.now)
    cluster.run(1_000)
    assert cluster[1].cluster_time(cluster.now) - time_ms == 1_000


def test_voter_with_more_entries_replaces_the_target_of_a_slow_leader():
    cluster = cluster_with_leader()
    cluster.cut_links = {(1, 2)}
    cluster.propose(1)
    cluster.settle()
    cluster.cut_links.clear()
    assert cluster[1].transfer_leadership(2, cluster.now, peer.SLOW_NETWORK) is None
    cluster.process_output(cluster.world.nodes[1])
    cluster.run(300)
    assert cluster.leaders == {2: 1, 4: 3}


@pytest.mark.parametrize(
    ("latencies_ms", "voter_count", "expected_ms"),
    [([900, 2], 3, 2), ([900], 3, 900), ([900, 2, 700], 5, 700), ([], 1, 0)],
)
def test_quorum_latency_counts_only_the_disks_that_a_quorum_needs(latencies_ms, voter_count, expected_ms):
    disk = Disk(Config(), writes=None)
    disk.record_peer_latencies(latencies_ms, voter_count)
    assert disk.quorum_latency_ms == expected_ms

"""Claims about who leads and for how long, one test each.

They cover configurations (§6 of the Raft paper, extended version), Pre-Vote (thesis §9.6), CheckQuorum (thesis §6.2),
and stalled disks, which the paper does not discuss.

Membership changes are tested in test_membership_change.py, leadership transfer in test_transfer.py, and joint quorums
in test_quorum.py.
"""

import itertools

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.wire import peer
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    LEARNER,
    VOTER,
    Configuration,
    HardState,
    Member,
    pack_configuration,
)

from .cluster import Cluster, entry
from .world import voters

# ---------------------------------------------------------------- §6, without a change


def test_uncommitted_configuration_takes_effect():
    """§6: a node uses the latest configuration in its log. Two votes are no majority of the five that it names."""
    five_voters = entry(2, 1)._replace(kind=KIND_CONFIGURATION, payload=pack_configuration(voters((1, 2, 3, 4, 5))))
    cluster = Cluster(3)
    cluster.inject(1, 2, 1, peer.AppendEntries(1, 1, 0, 0, (five_voters,)))
    cluster.fire_timer(1)
    receivers = [header.receiver for header, message in cluster.sent if isinstance(message, peer.RequestPreVote)]
    assert receivers == [2, 3, 4, 5]
    cluster.inject(1, 2, 1, peer.PreVoteReply(2, True))
    assert cluster[1].role == "pre-candidate"
    cluster.inject(1, 3, 1, peer.PreVoteReply(2, True))
    assert cluster[1].role == "candidate"


def test_learner_receives_entries_but_never_counts_for_quorum():
    """§6 "non-voting members", thesis §4.2.1: its vote, its ack and its ReadIndex reply do not count."""
    members = [Member(node, VOTER, "r", "c") for node in (1, 2, 3)] + [
        Member(node, LEARNER, "r", "c") for node in (4, 5)
    ]
    cluster = Cluster(5, configuration=Configuration(tuple(members)))
    cluster.elect(1)
    cluster.isolate(2, 3)
    cluster.propose(1)
    cluster.read(1, 1)
    cluster.settle()
    assert cluster[4].log.last_index == cluster[5].log.last_index == 3
    assert cluster[1].leadership.match_indexes[4] == 3
    assert (cluster[1].commit_index, cluster.read_result(1, 1)) == (2, None)
    cluster.run(Config().election_max_ms + 200)
    assert cluster[1].role == "follower", "check-quorum does not count them either"
    cluster.fire_timer(1)
    cluster.settle()
    for learner in (4, 5):
        cluster.inject(1, learner, 2, peer.PreVoteReply(3, True))
    assert cluster[1].role == "pre-candidate"


def test_removed_leader_does_not_count_itself_for_quorum():
    """§6: it "does not include itself in majorities", and leads on until the configuration is committed."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(3)
    assert cluster[1].change_membership(voters((2, 3)), 0, cluster.now) is None
    cluster.process_output(cluster.world.nodes[1])
    before = cluster[1].commit_index
    cluster.read(1, 1)
    cluster.settle()
    assert cluster[2].log.last_index == cluster[1].log.last_index > before
    assert (cluster[1].commit_index, cluster.read_result(1, 1)) == (before, None), (
        "only one of the new voters has the entry"
    )
    cluster.run(Config().election_max_ms + 200)
    assert cluster[1].role != "leader"


# ---------------------------------------------------------------- thesis §9.6, §6.2


def test_pre_vote_changes_no_term_or_vote():
    """Thesis §9.6: neither the requester nor the voter changes its term or vote, and nothing is written."""
    cluster = Cluster(3)
    cluster.fire_timer(1)
    cluster.deliver()
    for node in (1, 2, 3):
        assert (cluster[node].term, cluster[node]._state.vote) == (1, 0)
        assert not cluster.world.nodes[node].disk.pending
    assert cluster[2].role == cluster[3].role == "follower"


def test_partitioned_node_rejoins_without_disruption():
    """Thesis §9.6: its term has not increased, so no leader steps down when it reconnects."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(3)
    cluster.run(20_000)
    assert (cluster[3].role, cluster[3].term) == ("pre-candidate", 2)
    cluster.cut_links.clear()
    cluster.run(2_000)
    assert (cluster[1].role, cluster[1].term, cluster[3].leader_id) == ("leader", 2, 1)


def test_pre_vote_is_rejected_while_leader_is_active():
    """Thesis §9.6, §4.2.3: "within the minimum election timeout of hearing from a current leader"; then again."""
    cluster = Cluster(3)
    cluster.inject(1, 2, 1, peer.Heartbeat(0, 0, 0))
    request = peer.RequestPreVote(2, 9, 9)
    cluster.world.now = 999
    assert cluster.inject(1, 3, 1, request) == [(1, peer.PreVoteReply(2, False))]
    assert cluster.inject(1, 3, 2, peer.RequestVote(9, 9, False)) == [], "nor a vote, which would depose the leader"
    cluster.world.now = 1_000
    assert cluster.inject(1, 3, 1, request) == [(1, peer.PreVoteReply(2, True))]
    cluster = Cluster(3)
    cluster.elect(1)
    assert cluster.inject(1, 3, 2, peer.RequestPreVote(3, 9, 9)) == [(2, peer.PreVoteReply(3, False))]


def test_pre_candidate_with_lower_term_catches_up_and_wins():
    """Thesis §9.6: rejections carry the voter's term. Otherwise a node with a good log and a low term could
    never win.
    """
    cluster = Cluster(3, logs={1: [1, 1], 2: [1], 3: [1]}, hard_states={2: HardState(7, 0), 3: HardState(7, 0)})
    cluster.elect(1)
    assert (cluster[1].role, cluster[1].term) == ("leader", 8)


def run_until_step_down(cluster, has_reads):
    """Node 1 stops leading within an election timeout. If `has_reads`, reads keep arriving in the meantime."""
    started_at = cluster.now
    read_counters = itertools.count(1)
    while cluster[1].role == "leader":
        if has_reads:
            cluster.read(1, next(read_counters))
        cluster.run(50)
        assert cluster.now - started_at <= Config().election_max_ms + 200


@pytest.mark.parametrize("has_reads", [False, True], ids=["idle", "reading"])
@pytest.mark.parametrize("direction", ["inbound only", "both ways"])
def test_leader_without_quorum_steps_down(direction, has_reads):
    """Thesis §6.2: within an election timeout, even if it can still send, and however many reads are waiting.

    Otherwise its clients would never get an error, and its heartbeats would prevent an election.
    """
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(1)
    if direction == "inbound only":
        cluster.cut_links -= {(1, 2), (1, 3)}
    run_until_step_down(cluster, has_reads)
    if has_reads:
        assert cluster.read_result(1, 1) == -1
    cluster.run(4_000)
    assert "leader" in (cluster[2].role, cluster[3].role)


def test_pre_candidate_with_stalled_disk_stops_campaigning():
    """Not in the paper: its vote could never become durable, and it would only drive its term up."""
    cluster = Cluster(3)
    cluster.stalled_disks = {1}
    cluster.down_nodes = {2, 3}
    cluster.world.now = 500
    # The time allowed for a large entry lets the campaign start.
    cluster.inject(1, 2, 1, peer.AppendEntries(1, 1, 0, 0, (entry(2, 1)._replace(payload=bytes(5 << 20)),)))
    cluster.run(1_200)
    assert cluster[1].role == "pre-candidate"
    cluster.run(Config().election_max_ms)
    cluster.pop_sent()
    cluster.run(1_000)
    assert not any(isinstance(message, peer.RequestPreVote) for message in cluster.pop_sent())
    cluster.stalled_disks = set()
    cluster.run(1_000)
    assert any(isinstance(message, peer.RequestPreVote) for message in cluster.pop_sent())


def test_stalled_follower_disk_does_not_depose_leader():
    """Not in the paper: a follower with slow acks is still responsive, and the other two nodes commit without it."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.stalled_disks = {3}
    for _ in range(20):
        cluster.propose(1)
        cluster.run(300)
    assert (cluster[1].role, cluster[1].commit_index, cluster[3].log.durable_index) == ("leader", 22, 2)
    cluster.stalled_disks = set()
    cluster.run(200)
    assert cluster[3].commit_index == 22


@pytest.mark.parametrize(
    "cut_links",
    [{(1, 2)}, {(2, 1)}, {(1, 2), (2, 1)}, {(1, 2), (1, 3)}, {(2, 1), (3, 1)}, {(1, 2), (2, 3), (3, 1)}],
    ids=str,
)
def test_one_way_partitions_converge_on_stable_leader(cut_links):
    """Thesis §9.6 and §6.2 together (the six-hour outage that either alone allows): wherever a node exists that can
    talk both ways with a quorum, it leads after a while, and stays."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.cut_links = cut_links
    cluster.run(12_000)
    leaders = [node for node in (1, 2, 3) if cluster[node].role == "leader"]
    working_links = {frozenset(pair) for pair in ((1, 2), (1, 3), (2, 3)) if not cut_links & {pair, pair[::-1]}}
    if not working_links:
        assert not leaders or max(cluster[node].term for node in leaders) < 10
        return
    leader = max(leaders, key=lambda node: cluster[node].term)
    before = cluster[leader].commit_index
    cluster.propose(leader)
    cluster.run(1_000)
    assert cluster[leader].commit_index == before + 1
    term = cluster[leader].term
    cluster.run(10_000)
    assert (cluster[leader].role, cluster[leader].term) == ("leader", term)


def test_election_succeeds_with_slow_voter_disk():
    """Not in the paper: a vote counts only once it is durable.

    A candidate that no voter rejects backs off, because each new term would otherwise invalidate the vote that is being
    written.
    """
    cluster = Cluster(3)
    cluster.down_nodes = {3}
    cluster.stalled_disks = {2}
    node = cluster.world.nodes[2]
    syncing_count = 0
    cluster.fire_timer(1)
    cluster.settle()
    for _ in range(30):
        cluster.run(400)
        # A sync covers what was there when it began, 400 ms ago.
        for _ in range(syncing_count):
            node.sync()
            cluster.process_output(node)
        syncing_count = len(node.disk.pending)
        cluster.settle()
    assert [cluster[n].leader_id for n in (1, 2)] == [1, 1]
    assert cluster[1].commit_index > 1


def test_candidate_with_stalled_disk_does_not_block_election():
    """Not in the paper: its disk has stalled, so its requests are never sent.

    The other nodes elect a leader, which it follows. When its disk recovers, the old requests are dropped.
    """
    cluster = Cluster(3)
    cluster.stalled_disks = {1}
    cluster.fire_timer(1)
    cluster.settle()
    assert (cluster[1].role, len(cluster[1]._state.writes.held_messages), cluster[1].next_tick_at()) == (
        "candidate",
        2,
        NEVER,
    )
    cluster.run(4_000)
    assert sorted(cluster[node].role for node in (1, 2, 3)) == ["follower", "follower", "leader"]
    assert cluster[2].transfer_leadership(3, cluster.now) is None, "a later term must discard the held requests"
    cluster.run(200)
    leader = cluster[1].leader_id
    cluster.pop_sent()
    cluster.stalled_disks = set()
    cluster.run(1_000)
    assert not any(isinstance(message, peer.RequestVote) for message in cluster.pop_sent())
    assert (cluster[leader].role, cluster[1].commit_index) == ("leader", cluster[leader].commit_index)

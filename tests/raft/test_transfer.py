"""Leadership transfer (§3.10 of the Raft dissertation): the cases that scripts/three_transfer.txt does not cover."""

import pytest

from danube_raft.node.consensus.peers.heartbeat_fields import HeartbeatFields
from danube_raft.raft.output import Rejection
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, Member

from .cluster import Cluster, cluster_with_leader

UNFIT = Rejection("unfit", 0)


def transfer(cluster, to, leader_id=1):
    rejection = cluster[leader_id].transfer_leadership(to, cluster.now)
    cluster.process_output(cluster.world.nodes[leader_id])
    return rejection


def count_timeout_now(cluster):
    return sum(isinstance(message, peer.TimeoutNow) for message in cluster.pop_sent())


def test_leadership_transfer_skips_pre_vote():
    """Pre-votes would be rejected, because all nodes are in contact with the leader."""
    cluster = cluster_with_leader()
    assert transfer(cluster, 2) is None
    cluster.settle()
    assert cluster[2].role == "leader"
    sent = cluster.pop_sent()
    assert not [message for message in sent if isinstance(message, peer.RequestPreVote)]
    assert {sent_message.transfer for sent_message in sent if isinstance(sent_message, peer.RequestVote)} == {True}


def test_vote_request_deposes_active_leader_only_with_transfer_flag():
    """Only the flag lets a request through. Otherwise a partitioned node could depose leaders (raft-rs #165)."""
    for is_transfer, role in ((False, "leader"), (True, "follower")):
        cluster = cluster_with_leader()
        cluster.inject(1, 3, cluster[1].term + 1, peer.RequestVote(99, 99, is_transfer))
        assert cluster[1].role == role


def test_failed_transfer_election_is_retried_with_pre_vote():
    """The transfer flag is valid for one election only."""
    cluster = cluster_with_leader()
    assert transfer(cluster, 2) is None
    cluster.deliver()
    assert cluster[2].role == "candidate"
    cluster.sync(2)
    cluster.world.inflight.clear()
    cluster.isolate(2)
    cluster.pop_sent()
    cluster.fire_timer(2)
    requests = [
        sent_message
        for sent_message in cluster.pop_sent()
        if isinstance(sent_message, peer.RequestPreVote | peer.RequestVote)
    ]
    assert requests
    assert all(isinstance(message, peer.RequestPreVote) for message in requests)


def test_leadership_transfer_to_learner_is_rejected():
    """The learner would win the election without being a voter (hashicorp GH-570)."""
    members = (Member(1, VOTER, "a", "a"), Member(2, VOTER, "b", "b"), Member(3, LEARNER, "c", "c"))
    cluster = cluster_with_leader(configuration=Configuration(members))
    assert transfer(cluster, 3) == UNFIT
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[2].role == "leader"


def test_leadership_transfer_to_passive_peer_is_rejected():
    """A passive peer would not campaign, because its disk is full."""
    cluster = cluster_with_leader()
    term, last = cluster[1].term, cluster[1].log.last_index
    cluster.inject(1, 2, term, peer.HeartbeatReply(1, last, 2, counted=False))
    assert transfer(cluster, 2) == UNFIT
    cluster.inject(1, 3, term, peer.HeartbeatReply(1, last, 2, counted=False))
    assert transfer(cluster, 0) == UNFIT


def test_leadership_transfer_to_unresponsive_peer_is_rejected():
    """The transfer would block writes needlessly."""
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster.run(1_100)
    assert transfer(cluster, 3) == UNFIT
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[2].role == "leader"


def test_transfer_target_that_becomes_passive_gets_no_timeout_now():
    cluster = cluster_with_leader()
    cluster.stalled_disks.add(2)
    cluster.propose(1)
    assert transfer(cluster, 2) is None
    cluster.settle()
    cluster.inject(1, 2, cluster[1].term, peer.AppendReply(True, cluster[1].log.last_index, 0, 0, counted=False))
    cluster.isolate(2)
    cluster.run(1_200)
    assert count_timeout_now(cluster) == 0
    assert cluster[1].role == "leader"


def test_lagging_transfer_target_catches_up_before_timeout_now():
    """A target that campaigns too early would lose, leaving the cluster without a leader (hashicorp GH-581)."""
    cluster = cluster_with_leader()
    cluster.stalled_disks.add(2)
    for _ in range(5):
        cluster.propose(1)
    cluster.settle()
    assert transfer(cluster, 2) is None
    cluster.run(300)
    assert count_timeout_now(cluster) == 0
    cluster.stalled_disks.clear()
    cluster.settle()
    assert cluster[2].role == "leader"
    assert cluster.terms(2)[:-1] == cluster.terms(3)[:-1]


def test_transfer_to_dead_target_aborts_after_election_timeout():
    cluster = cluster_with_leader()
    cluster.down_nodes.add(2)
    assert transfer(cluster, 2) is None
    expected_rejection = Rejection("transferring", 2)
    assert cluster[1].propose((1, 1, 1), b"x", 0, cluster.now) == expected_rejection
    cluster.run(900)
    assert cluster[1].propose((1, 1, 1), b"x", 0, cluster.now) == expected_rejection
    cluster.run(200)
    assert cluster[1].propose((1, 1, 1), b"x", 0, cluster.now) is None
    assert cluster[1].role == "leader"


def test_aborted_leadership_transfer_allows_another_target():
    """The first target must receive no further TimeoutNow, because two concurrent elections would compete."""
    cluster = cluster_with_leader()
    cluster.cut_links.add((1, 2))
    assert transfer(cluster, 2) is None
    cluster.run(1_100)
    cluster.pop_sent()
    cluster.cut_links.clear()
    cluster.run(200)
    assert (count_timeout_now(cluster), cluster[1].role) == (0, "leader")
    assert transfer(cluster, 3) is None
    cluster.settle()
    assert cluster[3].role == "leader"


def test_lost_timeout_now_is_resent():
    cluster = cluster_with_leader()
    cluster.cut_links.add((1, 2))
    assert transfer(cluster, 2) is None
    cluster.settle()
    assert cluster[2].role == "follower"
    cluster.cut_links.clear()
    cluster.run(150)
    assert cluster[2].role == "leader"


def test_timeout_now_with_older_term_is_ignored():
    cluster = cluster_with_leader()
    old_term = cluster[1].term
    cluster.elect(3)
    assert cluster.inject(2, 1, old_term, peer.TimeoutNow()) == []
    assert (cluster[2].role, cluster[2].leader_id) == ("follower", 3)


def test_duplicate_timeout_now_starts_one_election():
    """Otherwise the second would abort the election that the first started (hashicorp GH-413)."""
    cluster = cluster_with_leader()
    term = cluster[1].term
    for _ in range(2):
        cluster.inject(2, 1, term, peer.TimeoutNow())
    assert (cluster[2].role, cluster[2].term) == ("candidate", term + 1)


@pytest.mark.parametrize("state", ["not loaded", "passive", "learner"])
def test_node_that_cannot_campaign_ignores_timeout_now(state):
    kind = LEARNER if state == "learner" else VOTER
    members = (Member(1, VOTER, "a", "a"), Member(2, kind, "b", "b"), Member(3, VOTER, "c", "c"))
    cluster = cluster_with_leader(configuration=Configuration(members))
    raft_state = cluster[2]._state
    if state == "passive":
        raft_state.passive = True
    elif state == "not loaded":
        raft_state.is_state_loaded = False
    cluster.inject(2, 1, cluster[1].term, peer.TimeoutNow())
    assert cluster[2].role == "follower"


def test_leader_confirms_reads_during_leadership_transfer_but_not_after():
    """A node that confirms a round of this term has not voted in a newer term."""
    cluster = cluster_with_leader()
    cluster.down_nodes.add(2)
    assert transfer(cluster, 2) is None
    cluster.read(1, 1)
    cluster.settle()
    assert cluster.read_result(1, 1) == cluster[1].commit_index
    cluster.down_nodes.clear()
    cluster.deliver()
    cluster.read(1, 2)
    cluster.cut_links |= {(1, 3), (1, 2)}
    cluster.run(1_200)
    assert cluster.read_result(1, 2) == -1


def test_repeated_leadership_transfers_lose_no_entries():
    cluster = cluster_with_leader(size=5)
    leader = 1
    for to in (2, 3, 4, 5, 1, 3):
        cluster.propose(leader, b"%d" % to)
        assert transfer(cluster, to, leader_id=leader) is None
        assert transfer(cluster, to, leader_id=leader) is None
        cluster.settle()
        assert cluster[to].role == "leader"
        cluster.run(200)
        leader = to
    assert len({tuple(cluster.terms(node_id)) for node_id in cluster.world.nodes}) == 1
    assert cluster[3].commit_index == cluster[3].log.last_index


def test_peer_low_on_disk_space_is_transfer_target_only_if_requested():
    """Leadership would only move on again, but an administrator's explicit choice is respected."""
    cluster = cluster_with_leader()
    cluster[2].low_space = True
    cluster.run(200)
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[3].role == "leader"
    cluster.run(200)
    assert transfer(cluster, 2, leader_id=3) is None
    cluster.settle()
    assert cluster[2].role == "leader"


@pytest.mark.parametrize(("stopped", "expected_leader"), [(2, 3), (3, 2)])
def test_unreachable_peer_is_not_chosen_as_transfer_target(stopped, expected_leader):
    """The peer has the whole log, and has not timed out yet.

    The cluster would be without a leader until an election.
    """
    cluster = cluster_with_leader()
    cluster.isolate(stopped)
    cluster[1].report_unreachable(stopped, cluster.now)
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[expected_leader].role == "leader"


def test_leadership_is_not_transferred_if_all_nodes_are_low_on_disk_space():
    """A new leader has no disk reports from its peers. If it transferred immediately, leadership could circulate
    forever.
    """
    cluster = Cluster(3)
    for node_id in cluster.world.nodes:
        cluster[node_id].low_space = True
    cluster.elect(1)
    cluster.settle()
    assert transfer(cluster, 0) == UNFIT, "the peers have not reported their disk space yet"
    cluster.run(300)
    assert transfer(cluster, 0) == UNFIT
    cluster[3].low_space = False
    cluster.run(200)
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[3].role == "leader"


def test_requested_transfer_does_not_wait_for_disk_space_reports():
    """An administrator requests the transfer, and no peer is known to be low on space."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.settle()
    assert transfer(cluster, 0) is None


def test_leader_reports_low_space_only_if_no_peer_has_space():
    """Otherwise the other nodes would reject their clients' writes for the duration of the transfer."""
    cluster = cluster_with_leader()
    fields = {}
    for node in (1, 2, 3):
        state = cluster[node]._state
        fields[node] = state.piggyback = HeartbeatFields(node, state.config, lambda node=node: cluster[node])
    cluster[1].low_space = True
    cluster.run(200)
    assert [fields[node].leader_low_space for node in (2, 3)] == [False, False]
    cluster[2].low_space = cluster[3].low_space = True
    cluster.run(300)
    assert [fields[node].leader_low_space for node in (2, 3)] == [True, True]
    cluster[1].low_space = False
    cluster.run(200)
    assert [fields[node].leader_low_space for node in (2, 3)] == [False, False]
    cluster[1].low_space = True
    cluster.run(200)
    cluster.elect(2)
    assert not fields[3].leader_low_space
    assert not fields[2].leader_low_space, "the previous leader's report no longer applies"

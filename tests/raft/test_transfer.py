"""Leadership transfer (§3.10 of the Raft dissertation): the cases that scripts/three_transfer.txt does not cover."""

import pytest

from danube_raft.raft.output import Rejection
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, Member

from .cluster import Cluster, led

UNFIT = Rejection("unfit", 0)


def transfer(cluster, to, by=1):
    refusal = cluster[by].transfer_leadership(to, cluster.now)
    cluster.look(cluster.world.nodes[by])
    return refusal


def told(cluster):
    return sum(isinstance(message, peer.TimeoutNow) for message in cluster.take_sent())


def test_it_takes_a_round_trip_and_no_pre_votes():
    """Pre-votes would be rejected, because all nodes are in contact with the leader."""
    cluster = led()
    assert transfer(cluster, 2) is None
    cluster.settle()
    assert cluster[2].role == "leader"
    sent = cluster.take_sent()
    assert not [message for message in sent if isinstance(message, peer.RequestPreVote)]
    assert {m.transfer for m in sent if isinstance(m, peer.RequestVote)} == {True}


def test_a_candidate_that_nobody_asked_gets_no_vote_from_those_who_hear_a_leader():
    """Only the flag lets a request through. Otherwise a partitioned node could depose leaders (raft-rs #165)."""
    for flag, role in ((False, "leader"), (True, "follower")):
        cluster = led()
        cluster.hear(1, 3, cluster[1].term + 1, peer.RequestVote(99, 99, flag))
        assert cluster[1].role == role


def test_an_election_that_fails_is_repeated_with_pre_votes_and_without_the_flag():
    """The transfer flag is valid for one election only."""
    cluster = led()
    assert transfer(cluster, 2) is None
    cluster.deliver()
    assert cluster[2].role == "candidate"
    cluster.sync(2)
    cluster.world.flight.clear()
    cluster.isolate(2)
    cluster.take_sent()
    cluster.timer(2)
    asked = [m for m in cluster.take_sent() if isinstance(m, peer.RequestPreVote | peer.RequestVote)]
    assert asked
    assert all(isinstance(message, peer.RequestPreVote) for message in asked)


def test_never_to_a_learner():
    """It would win without being a voter (hashicorp GH-570)."""
    members = (Member(1, VOTER, "a", "a"), Member(2, VOTER, "b", "b"), Member(3, LEARNER, "c", "c"))
    cluster = led(configuration=Configuration(members))
    assert transfer(cluster, 3) == UNFIT
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[2].role == "leader"


def test_never_to_a_peer_whose_promises_do_not_count():
    """Its disk is full: it would not campaign."""
    cluster = led()
    term, last = cluster[1].term, cluster[1].last_index
    cluster.hear(1, 2, term, peer.HeartbeatReply(1, last, 2, counted=False))
    assert transfer(cluster, 2) == UNFIT
    cluster.hear(1, 3, term, peer.HeartbeatReply(1, last, 2, counted=False))
    assert transfer(cluster, 0) == UNFIT


def test_never_to_a_peer_that_is_silent():
    """Writes would stop for nothing."""
    cluster = led()
    cluster.isolate(3)
    cluster.run(1_100)
    assert transfer(cluster, 3) == UNFIT
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[2].role == "leader"


def test_a_target_whose_disk_fills_up_meanwhile_is_not_told():
    cluster = led()
    cluster.silent.add(2)
    cluster.propose(1)
    assert transfer(cluster, 2) is None
    cluster.settle()
    cluster.hear(1, 2, cluster[1].term, peer.AppendReply(True, cluster[1].last_index, 0, 0, counted=False))
    cluster.isolate(2)
    cluster.run(1_200)
    assert told(cluster) == 0
    assert cluster[1].role == "leader"


def test_a_target_that_lags_is_brought_up_to_date_first():
    """A target that campaigns too early would lose, leaving the cluster without a leader (hashicorp GH-581)."""
    cluster = led()
    cluster.silent.add(2)
    for _ in range(5):
        cluster.propose(1)
    cluster.settle()
    assert transfer(cluster, 2) is None
    cluster.run(300)
    assert told(cluster) == 0
    cluster.silent.clear()
    cluster.settle()
    assert cluster[2].role == "leader"
    assert cluster.terms(2)[:-1] == cluster.terms(3)[:-1]


def test_a_target_that_dies_costs_an_election_timeout_and_no_leadership():
    cluster = led()
    cluster.down.add(2)
    assert transfer(cluster, 2) is None
    refused = Rejection("transferring", 2)
    assert cluster[1].propose((1, 1, 1), b"x", 0, cluster.now) == refused
    cluster.run(900)
    assert cluster[1].propose((1, 1, 1), b"x", 0, cluster.now) == refused
    cluster.run(200)
    assert cluster[1].propose((1, 1, 1), b"x", 0, cluster.now) is None
    assert cluster[1].role == "leader"


def test_after_it_was_given_up_another_one_may_be_chosen():
    """The first target must receive no further TimeoutNow, because two concurrent elections would compete."""
    cluster = led()
    cluster.cut.add((1, 2))
    assert transfer(cluster, 2) is None
    cluster.run(1_100)
    cluster.take_sent()
    cluster.cut.clear()
    cluster.run(200)
    assert (told(cluster), cluster[1].role) == (0, "leader")
    assert transfer(cluster, 3) is None
    cluster.settle()
    assert cluster[3].role == "leader"


def test_a_lost_timeout_now_is_repeated():
    cluster = led()
    cluster.cut.add((1, 2))
    assert transfer(cluster, 2) is None
    cluster.settle()
    assert cluster[2].role == "follower"
    cluster.cut.clear()
    cluster.run(150)
    assert cluster[2].role == "leader"


def test_a_late_timeout_now_of_an_older_term_is_inert():
    cluster = led()
    old = cluster[1].term
    cluster.elect(3)
    assert cluster.hear(2, 1, old, peer.TimeoutNow()) == []
    assert (cluster[2].role, cluster[2].leader_id) == ("follower", 3)


def test_a_doubled_timeout_now_makes_one_election():
    """Otherwise the second would abort the election that the first started (hashicorp GH-413)."""
    cluster = led()
    term = cluster[1].term
    for _ in range(2):
        cluster.hear(2, 1, term, peer.TimeoutNow())
    assert (cluster[2].role, cluster[2].term) == ("candidate", term + 1)


@pytest.mark.parametrize("state", ["not loaded", "passive", "learner"])
def test_who_may_not_campaign_does_not_because_it_is_told_to(state):
    kind = LEARNER if state == "learner" else VOTER
    members = (Member(1, VOTER, "a", "a"), Member(2, kind, "b", "b"), Member(3, VOTER, "c", "c"))
    cluster = led(configuration=Configuration(members))
    inner = cluster[2]._state
    if state == "passive":
        inner.passive = True
    elif state == "not loaded":
        inner.is_state_loaded = False
    cluster.hear(2, 1, cluster[1].term, peer.TimeoutNow())
    assert cluster[2].role == "follower"


def test_reads_are_confirmed_while_it_runs_and_never_after_it():
    """A node that confirms a round of this term has not voted in a newer term."""
    cluster = led()
    cluster.down.add(2)
    assert transfer(cluster, 2) is None
    cluster.read(1, 1)
    cluster.settle()
    assert cluster.answer(1, 1) == cluster[1].commit_index
    cluster.down.clear()
    cluster.deliver()
    cluster.read(1, 2)
    cluster.cut |= {(1, 3), (1, 2)}
    cluster.run(1_200)
    assert cluster.answer(1, 2) == -1


def test_it_goes_round_and_nothing_is_lost():
    cluster = led(size=5)
    leader = 1
    for to in (2, 3, 4, 5, 1, 3):
        cluster.propose(leader, b"%d" % to)
        assert transfer(cluster, to, by=leader) is None
        assert transfer(cluster, to, by=leader) is None
        cluster.settle()
        assert cluster[to].role == "leader"
        cluster.run(200)
        leader = to
    assert len({tuple(cluster.terms(node_id)) for node_id in cluster.world.nodes}) == 1
    assert cluster[3].commit_index == cluster[3].last_index


def test_whoever_is_low_on_space_is_not_chosen_and_may_be_named():
    """Leadership would only move on again, but an administrator's explicit choice is respected."""
    cluster = led()
    cluster[2].low_space = True
    cluster.run(200)
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[3].role == "leader"
    cluster.run(200)
    assert transfer(cluster, 2, by=3) is None
    cluster.settle()
    assert cluster[2].role == "leader"


@pytest.mark.parametrize(("gone", "chosen"), [(2, 3), (3, 2)])
def test_a_node_that_has_just_stopped_is_not_chosen(gone, chosen):
    """It has the whole log, and is not silent yet. The cluster would be without a leader until an election."""
    cluster = led()
    cluster.isolate(gone)
    cluster[1].report_unreachable(gone, cluster.now)
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[chosen].role == "leader"


def test_among_nodes_that_are_all_low_leadership_stays_where_it_is():
    """A new leader has no disk reports from its peers. If it transferred immediately, leadership could circulate
    forever.
    """
    cluster = Cluster(3)
    for node_id in cluster.world.nodes:
        cluster[node_id].low_space = True
    cluster.elect(1)
    cluster.settle()
    assert transfer(cluster, 0) == UNFIT, "they have acknowledged, and not said that they have room"
    cluster.run(300)
    assert transfer(cluster, 0) == UNFIT
    cluster[3].low_space = False
    cluster.run(200)
    assert transfer(cluster, 0) is None
    cluster.settle()
    assert cluster[3].role == "leader"


def test_a_fresh_leader_with_room_hands_over_to_whom_it_has_not_heard_of_its_disk():
    """An administrator requests the transfer, and no peer is known to be low on space."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.settle()
    assert transfer(cluster, 0) is None


def test_a_leader_that_is_low_says_so_only_while_nobody_else_has_room():
    """Otherwise the other nodes would reject their clients' writes for the duration of the transfer."""
    cluster = led()
    cluster[1].low_space = True
    cluster.run(200)
    assert [cluster[node].leader_low_space for node in (2, 3)] == [False, False]
    cluster[2].low_space = cluster[3].low_space = True
    cluster.run(300)
    assert [cluster[node].leader_low_space for node in (2, 3)] == [True, True]
    cluster[1].low_space = False
    cluster.run(200)
    assert [cluster[node].leader_low_space for node in (2, 3)] == [False, False]
    cluster[1].low_space = True
    cluster.run(200)
    cluster.elect(2)
    assert not cluster[3].leader_low_space
    assert not cluster[2].leader_low_space, "what an earlier leader said is not about this one"

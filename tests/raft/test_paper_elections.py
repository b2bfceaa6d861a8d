"""Claims of the Raft paper (extended version) about terms, votes and elections, one test each.

Leadership is tested in test_paper_leadership.py, the log in test_paper_log.py, snapshots (§7) in test_snapshots.py, and
membership changes (§6) in test_membership_change.py.

§5.2 says that a follower increments its term when its election timer expires. Here it first runs Pre-Vote in its
current term (thesis §9.6), so in the timer tests an election starts with a RequestPreVote.
"""

import random

import pytest

from danube_raft.config import Config
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer
from danube_raft.wire.entry import HardState, pack_configuration

from .cluster import Cluster, entry
from .world import voters

GRANTED, REJECTED = peer.VoteReply(True), peer.VoteReply(False)
ROLES = ("follower", "pre-candidate", "candidate", "leader")


def cluster_in_role(role):
    """Three nodes of which node 1 has this role, in term 2 or, before its own term, in term 1."""
    cluster = Cluster(3)
    if role == "follower":
        cluster.elect(2)
    elif role == "leader":
        cluster.elect(1)
    else:
        cluster.fire_timer(1)
        cluster.world.inflight.clear()
        if role == "candidate":
            cluster.inject(1, 2, 1, peer.PreVoteReply(2, True))
    assert cluster[1].role == role
    return cluster


def vote_request(last_index=99, last_term=99):
    return peer.RequestVote(last_index, last_term, False)


# ---------------------------------------------------------------- §5.1 terms


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize(
    "message",
    [
        peer.AppendEntries(0, 0, 0, 0, ()),
        peer.AppendReply(False, 0, 0, 0, True),
        peer.Heartbeat(0, 0, 0),
        peer.HeartbeatReply(0, 0, 0, True),
        peer.VoteReply(False),
        peer.PreVoteReply(2, False),
    ],
    ids=lambda message: type(message).__name__,
)
def test_newer_term_makes_every_role_a_follower(role, message):
    """§5.1, Figure 2 "All Servers": a candidate or leader whose term is out of date reverts to follower at once."""
    cluster = cluster_in_role(role)
    cluster.inject(1, 3, 9, message)
    core = cluster[1]
    assert (core.role, core.term, core._state.vote) == ("follower", 9, 0)
    assert cluster.world.nodes[1].disk.hard_state == HardState(9, 0)


@pytest.mark.parametrize("role", ROLES)
def test_request_with_older_term_is_rejected_with_current_term(role):
    """§5.1, Figure 2: "reply false if term < currentTerm"; the reply carries the newer term."""
    cluster = cluster_in_role(role)
    core = cluster[1]
    before = (core.role, core.term, core._state.vote, core.leader_id, core.log.last_index, core.next_tick_at())
    older_term = core.term - 1
    assert cluster.inject(1, 3, older_term, vote_request()) == [(core.term, REJECTED)]
    [(term, reply)] = cluster.inject(1, 3, older_term, peer.AppendEntries(1, 1, 9, 0, (entry(2, older_term),)))
    assert (term, isinstance(reply, peer.AppendReply) and reply.success) == (core.term, False)
    [(term, heartbeat_reply)] = cluster.inject(1, 3, older_term, peer.Heartbeat(0, 9, 0))
    assert (term, isinstance(heartbeat_reply, peer.HeartbeatReply) and heartbeat_reply.counted) == (core.term, False)
    assert before == (
        core.role,
        core.term,
        core._state.vote,
        core.leader_id,
        core.log.last_index,
        core.next_tick_at(),
    )


def test_reply_with_older_term_is_ignored():
    """§5.1: votes and acks of an earlier term must not elect or commit in this one."""
    cluster = cluster_in_role("candidate")
    cluster.inject(1, 2, 1, GRANTED)
    assert cluster[1].role == "candidate"
    cluster = cluster_in_role("leader")
    cluster.isolate(1)
    cluster.propose(1)
    cluster.sync(1)
    cluster.inject(1, 2, 1, peer.AppendReply(True, 3, 0, 0, True))
    cluster.inject(1, 2, 1, peer.HeartbeatReply(0, 3, 2, True))
    assert cluster[1].commit_index == 2


def test_vote_messages_wait_for_durable_hard_state():
    """§5.1, Figure 2 "updated on stable storage before responding": a vote waits, and so does a campaign."""
    cluster = Cluster(3)
    cluster.stalled_disks = {1, 2}
    cluster.fire_timer(1)
    cluster.settle()
    assert cluster[1].role == "candidate"
    assert not any(isinstance(message, peer.RequestVote) for message in cluster.pop_sent())
    cluster.stalled_disks = {2}
    cluster.settle()
    sent = cluster.pop_sent()
    assert sum(isinstance(message, peer.RequestVote) for message in sent) == 2
    assert sent.count(GRANTED) == 1, "only node 3 replies, because node 2's disk is stalled"
    cluster.stalled_disks = set()
    cluster.settle()
    assert cluster.pop_sent().count(GRANTED) == 1


# ---------------------------------------------------------------- §5.2 elections


def test_followers_do_not_campaign_while_leader_is_active():
    """§5.2: "A server remains in follower state as long as it receives valid RPCs from a leader or candidate"."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.run(10_000)
    assert [cluster[node].role for node in (1, 2, 3)] == ["leader", "follower", "follower"]
    assert cluster[1].term == 2


def test_only_granted_vote_resets_election_timer():
    """§5.2, Figure 2 "Followers": only granting a vote, or a leader, keeps a follower from campaigning."""
    for request, is_later in ((vote_request(), True), (vote_request(0, 0), False)):
        cluster = Cluster(3)
        before = cluster[1].next_tick_at()
        assert before is not None
        cluster.world.now = 500
        cluster.inject(1, 2, 5, request)
        after = cluster[1].next_tick_at()
        assert after is not None
        assert (after > before) == is_later


def test_candidate_increments_term_and_requests_votes():
    """§5.2, Figure 2 "Candidates"."""
    cluster = cluster_in_role("candidate")
    core = cluster[1]
    assert (core.term, core._state.vote, core.leader_id) == (2, 1, 0)
    requests = [(header.receiver, header.term) for header, sent in cluster.sent if isinstance(sent, peer.RequestVote)]
    assert requests == [(2, 2), (3, 2)]


def test_majority_elects_leader_and_minority_does_not():
    """§5.2: two of three, three of five; a leader's first messages keep the others from campaigning."""
    cluster = Cluster(5)
    cluster.isolate(4, 5)
    cluster.fire_timer(1)
    cluster.settle()
    assert cluster[1].role == "leader"
    assert [cluster[node].leader_id for node in (2, 3, 4, 5)] == [1, 1, 0, 0]
    minority = Cluster(5)
    minority.isolate(1, 2)
    minority.run(10_000)
    assert {minority[1].role, minority[2].role}.isdisjoint({"leader", "candidate"})
    assert minority[1].term == minority[2].term == 1


@pytest.mark.parametrize("crash", [False, True], ids=["running", "restarted"])
def test_node_votes_once_per_term(crash):
    """§5.2, Figure 2 "votedFor": also across a restart between the two requests. The same candidate may retry."""
    cluster = Cluster(3)
    assert cluster.inject(1, 2, 5, vote_request()) == [(5, GRANTED)]
    if crash:
        cluster.boot(1)
    assert cluster.inject(1, 3, 5, vote_request()) == [(5, REJECTED)]
    assert cluster.inject(1, 2, 5, vote_request()) == [(5, GRANTED)]
    assert cluster.inject(1, 3, 6, vote_request()) == [(6, GRANTED)], "a new term is a new vote"


def test_vote_is_rejected_in_term_with_known_leader():
    """§5.2: a term that has a leader needs no further votes, even if this node has not voted in it."""
    cluster = Cluster(3)
    cluster.inject(1, 2, 5, peer.Heartbeat(0, 0, 0))
    assert cluster.inject(1, 3, 5, vote_request()) == [(5, REJECTED)]


def test_candidate_and_leader_reject_votes_in_own_term():
    """§5.2: they have voted for themselves."""
    for role in ("candidate", "leader"):
        assert cluster_in_role(role).inject(1, 3, 2, vote_request()) == [(2, REJECTED)]


@pytest.mark.parametrize("message", [peer.AppendEntries(1, 1, 0, 0, ()), peer.Heartbeat(0, 0, 0)], ids=str)
def test_candidate_follows_leader_only_of_current_term(message):
    """§5.2, Figure 2 "Candidates": "If the leader's term is at least as large as the candidate's current term"."""
    cluster = cluster_in_role("candidate")
    cluster.inject(1, 3, 1, message)
    assert (cluster[1].role, cluster[1].leader_id) == ("candidate", 0)
    cluster.inject(1, 3, 2, message)
    assert (cluster[1].role, cluster[1].leader_id, cluster[1]._state.vote) == ("follower", 3, 1)


def test_split_vote_is_resolved_within_election_timeout():
    """§5.2: after a split vote, candidates retry at different times; here after 50 to 300 ms."""
    cluster = Cluster(4)
    for node, supporter in ((1, 3), (2, 4)):
        cluster.fire_timer(node)
        for voter in (3, 4):
            cluster.inject(node, voter, 1, peer.PreVoteReply(2, True))
        cluster.inject(node, supporter, 2, GRANTED)
    assert [cluster[node].role for node in (1, 2)] == ["candidate", "candidate"]
    started_at = cluster.now
    while "leader" not in (cluster[1].role, cluster[2].role):
        cluster.run(10)
        assert cluster.now - started_at < 1_000, "no longer than an election timeout"
    assert cluster[1].term > 2


def test_election_timeouts_spread_over_whole_range():
    """§5.2: each node draws its own, so that split votes are rare; a thousand nodes spread out over the range."""
    recovered = local.Recovered(
        HardState(1, 0), 0, 0, 1, 0, ((1, 1),), ((1, pack_configuration(voters((1, 2, 3)))),), 1
    )
    config = Config()
    first_timeouts, later_timeouts = [], []
    for seed in range(1_000):
        core = Core(1, config, recovered, random.Random(seed), 0)
        first_timeouts.append(core.next_tick_at())
        core.step(peer.Header(1, 2, 1, 1, 1), peer.Heartbeat(0, 0, 0), 0)
        later_timeouts.append(core.next_tick_at())
    # A node that has just started campaigns sooner, which Pre-Vote makes harmless, but never before a leader has had
    # time to contact it.
    _assert_spread(first_timeouts, config.election_min_ms * 3 // 5, config.election_min_ms)
    _assert_spread(later_timeouts, config.election_min_ms, config.election_max_ms)


def _assert_spread(timers, low, high):
    assert min(timers) >= low
    assert max(timers) <= high
    assert len(set(timers)) > 300
    tenth = (high - low) // 10
    for start in range(low, high, tenth):
        assert any(start <= timeout <= start + tenth for timeout in timers), start


def test_idle_leader_sends_periodic_heartbeats():
    """§5.2, Figure 2 "Leaders": repeated during idle periods."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.pop_sent()
    cluster.run(10 * Config().heartbeat_ms)
    heartbeats = [sent for sent in cluster.pop_sent() if isinstance(sent, peer.Heartbeat)]
    assert len(heartbeats) == 2 * 10


# ---------------------------------------------------------------- §5.4.1 election restriction

LOGS = [((1, 1, 3), (1, 2, 2, 2)), ((1, 2, 2), (1, 2)), ((1, 2), (1, 2)), ((1, 4), (1, 3, 3, 3, 3))]


@pytest.mark.parametrize(("voter_log", "candidate_log"), [*LOGS, *[(b, a) for a, b in LOGS]], ids=str)
def test_vote_requires_up_to_date_log(voter_log, candidate_log):
    """§5.4.1: the later last term wins; with equal last terms the longer log. Pre-votes by the same rule."""
    is_granted = (candidate_log[-1], len(candidate_log)) >= (voter_log[-1], len(voter_log))
    cluster = Cluster(3, logs={1: voter_log})
    request = peer.RequestPreVote(9, len(candidate_log), candidate_log[-1])
    assert cluster.inject(1, 2, voter_log[-1], request) == [(voter_log[-1], peer.PreVoteReply(9, is_granted))]
    assert cluster.inject(1, 2, 9, vote_request(len(candidate_log), candidate_log[-1])) == [
        (9, peer.VoteReply(is_granted))
    ]


# ---------------------------------------------------------------- §5.5, §5.6


def test_pre_votes_are_retried_until_a_voter_returns():
    """§5.5: "Raft handles these failures by retrying indefinitely"; a duplicate request is harmless."""
    cluster = Cluster(3)
    cluster.down_nodes = {2, 3}
    cluster.run(30_000)
    assert cluster[1].term == 1, "unanswered pre-votes do not increase the term"
    cluster.boot(3)
    cluster.run(1_000)
    assert "leader" in (cluster[1].role, cluster[3].role)


def test_crashed_candidate_does_not_block_election():
    """§5.5: it has requested and perhaps won votes. The others elect a leader without it, and it returns as a
    follower.
    """
    cluster = Cluster(3)
    cluster.fire_timer(1)
    cluster.deliver()
    cluster.deliver()
    cluster.sync(1)
    assert cluster[1].role == "candidate"
    cluster.deliver()
    cluster.sync(2)
    cluster.sync(3)
    cluster.down_nodes = {1}
    cluster.world.inflight.clear()
    cluster.run(4_000)
    assert sorted(cluster[node].role for node in (2, 3)) == ["follower", "leader"]
    cluster.boot(1)
    cluster.run(500)
    assert (cluster[1].role, cluster[1].term) == ("follower", cluster[2].term)


def test_failed_leader_is_replaced_within_two_election_timeouts():
    """§5.6: "broadcastTime ≪ electionTimeout": detection takes at most one, and an election a few round trips."""
    config = Config()
    assert 3 * config.heartbeat_ms <= config.election_min_ms, "two lost heartbeats are no reason to campaign"
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.down_nodes = {1}
    failed_at = cluster.now
    while "leader" not in (cluster[2].role, cluster[3].role):
        cluster.run(10)
        assert cluster.now - failed_at < 2 * config.election_max_ms

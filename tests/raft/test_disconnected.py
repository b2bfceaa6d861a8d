"""When the connection to a leader closes, its followers do not wait for an election timeout.

A follower cannot distinguish a crashed leader from a broken connection. Pre-Vote handles both cases safely.
"""

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, Member

from .cluster import led
from .script import Drawn

SOON_MS = 600
"""Two rounds with the longest pause, in steps of 10 ms; the shortest election timeout is 1,000 ms."""


def disconnect(cluster, node_id, from_id=1):
    cluster[node_id].report_disconnected(from_id, cluster.now)
    cluster.look(cluster.world.nodes[node_id])


def kill(cluster, node_id):
    """The node exits, and all other nodes detect the disconnect."""
    cluster.down.add(node_id)
    for other in set(cluster.world.nodes) - cluster.down:
        disconnect(cluster, other, node_id)


def pre_votes(cluster):
    return sum(isinstance(message, peer.RequestPreVote) for message in cluster.take_sent())


@pytest.mark.parametrize("size", [3, 5])
def test_a_leader_that_ended_is_followed_long_before_an_election_timeout(size):
    cluster = led(size)
    kill(cluster, 1)
    cluster.run(SOON_MS)
    assert [cluster[node].role for node in range(2, size + 1)].count("leader") == 1
    assert cluster[2].term == 3, "one election was enough"


def test_the_pause_before_the_campaign_is_random_and_leaves_time_for_a_heartbeat():
    """The followers must not all campaign at once, nor before a leader that still lives can restore the contact."""
    cluster = led()
    before = [cluster[node].next_tick_at() for node in (2, 3)]
    kill(cluster, 1)
    pauses = [cluster[node].next_tick_at() - cluster.now for node in (2, 3)]
    config = Config()
    shortest = config.heartbeat_ms + config.retry_min_ms
    assert pauses == [shortest + 20, shortest + 30]
    assert min(before) - cluster.now > config.heartbeat_ms + config.retry_max_ms
    assert [cluster[node].leader_id for node in (2, 3)] == [1, 1], "it may be heard again"


def test_another_report_of_the_same_loss_changes_nothing():
    """Every refused connection attempt is reported. If each report drew a new delay, the shortest delay would always
    win.
    """
    cluster = led()
    disconnect(cluster, 2)
    due = cluster[2].next_tick_at()
    cluster[2]._state.random = Drawn(0)
    cluster.world.now += 10
    disconnect(cluster, 2)
    assert cluster[2].next_tick_at() == due


def test_a_message_that_was_under_way_delays_the_campaign_until_the_next_report():
    """A message of the leader may be received after the report that its connection is closed."""
    cluster = led()
    kill(cluster, 1)
    late = peer.AppendEntries(2, 2, 2, 0, ())
    for node in (2, 3):
        cluster.hear(node, 1, 2, late)
        assert cluster[node].next_tick_at() - cluster.now >= Config().election_min_ms
    cluster.world.now += 20
    kill(cluster, 1)
    cluster.run(SOON_MS)
    assert "leader" in {cluster[2].role, cluster[3].role}


def test_a_follower_that_alone_lost_its_connection_disturbs_nobody():
    """A link breaks every second. The other nodes are in contact with the leader and reject the pre-votes."""
    cluster = led()
    for _ in range(10):
        disconnect(cluster, 3)
        cluster.isolate(3)
        cluster.run(400)
        assert cluster[3].role == "pre-candidate"
        cluster.cut.clear()
        cluster.run(600)
        assert cluster[3].leader_id == 1
    assert [cluster[node].term for node in (1, 2, 3)] == [2, 2, 2]
    assert pre_votes(cluster) > 10


def test_a_heartbeat_within_the_pause_restores_the_contact():
    cluster = led()
    disconnect(cluster, 2)
    cluster.hear(2, 1, 2, peer.Heartbeat(0, 2, 0))
    disconnect(cluster, 3)
    assert cluster.hear(2, 3, 2, peer.RequestPreVote(3, 2, 2)) == [(2, peer.PreVoteReply(3, False))]
    assert cluster[2].next_tick_at() - cluster.now >= Config().election_min_ms


def test_a_follower_without_connection_grants_pre_votes_and_votes():
    cluster = led()
    request = peer.RequestPreVote(3, 2, 2)
    assert cluster.hear(2, 3, 2, request) == [(2, peer.PreVoteReply(3, False))]
    disconnect(cluster, 2)
    assert cluster.hear(2, 3, 2, request) == [(2, peer.PreVoteReply(3, True))]
    assert cluster.hear(2, 3, 3, peer.RequestVote(2, 2, False)) == [(3, peer.VoteReply(True))]


def test_only_the_connection_to_the_leader_counts():
    cluster = led()
    timers = {node: cluster[node].next_tick_at() for node in (1, 2)}
    kill(cluster, 3)
    assert {node: cluster[node].next_tick_at() for node in (1, 2)} == timers
    cluster.run(3_000)
    assert (cluster[1].role, cluster[1].term, pre_votes(cluster)) == ("leader", 2, 0)


def test_the_old_leader_comes_back_as_a_follower():
    """Its processes start again within 100 ms, before the others have campaigned."""
    cluster = led()
    kill(cluster, 1)
    cluster.tick()
    cluster.boot(1)
    cluster.run(SOON_MS)
    assert {cluster[node].leader_id for node in (1, 2, 3)} <= {2, 3}


def test_a_leader_that_hands_over_may_lose_its_connections_meanwhile():
    cluster = led()
    assert cluster[1].transfer_leadership(2, cluster.now) is None
    cluster.look(cluster.world.nodes[1])
    for node in (2, 3):
        disconnect(cluster, node)
    cluster.run(SOON_MS)
    assert cluster[2].role == "leader"
    assert {cluster[node].leader_id for node in (1, 2, 3)} == {2}


def test_a_learner_does_not_campaign():
    members = (*(Member(i, VOTER, f"r{i}", f"c{i}") for i in (1, 2)), Member(3, LEARNER, "r3", "c3"))
    cluster = led(configuration=Configuration(members))
    kill(cluster, 1)
    cluster.down.add(2)
    cluster.run(3_000)
    assert (cluster[3].role, cluster[3].next_tick_at()) == ("follower", NEVER)
    assert pre_votes(cluster) == 0

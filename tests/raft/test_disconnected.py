"""When the connection to a leader closes, its followers do not wait for an election timeout.

A follower cannot distinguish a crashed leader from a broken connection. Pre-Vote handles both cases safely.
"""

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, Member

from .cluster import cluster_with_leader
from .script import FixedRandom

FAST_FAILOVER_MS = 600
"""Two rounds with the longest pause, in steps of 10 ms; the shortest election timeout is 1,000 ms."""


def disconnect(cluster, node_id, from_id=1):
    cluster[node_id].report_disconnected(from_id, cluster.now)
    cluster.process_output(cluster.world.nodes[node_id])


def kill(cluster, node_id):
    """The node exits, and all other nodes detect the disconnect."""
    cluster.down_nodes.add(node_id)
    for other in set(cluster.world.nodes) - cluster.down_nodes:
        disconnect(cluster, other, node_id)


def count_pre_votes(cluster):
    return sum(isinstance(message, peer.RequestPreVote) for message in cluster.pop_sent())


@pytest.mark.parametrize("size", [3, 5])
def test_leader_exit_triggers_failover_before_election_timeout(size):
    cluster = cluster_with_leader(size)
    kill(cluster, 1)
    cluster.run(FAST_FAILOVER_MS)
    assert [cluster[node].role for node in range(2, size + 1)].count("leader") == 1
    assert cluster[2].term == 3, "one election was enough"


def test_campaign_delay_after_disconnect_is_random_and_exceeds_heartbeat():
    """The followers must not all campaign at once, nor before a leader that still lives can restore the contact."""
    cluster = cluster_with_leader()
    before = [cluster[node].next_tick_at() for node in (2, 3)]
    kill(cluster, 1)
    delays = [cluster[node].next_tick_at() - cluster.now for node in (2, 3)]
    config = Config()
    min_delay_ms = config.heartbeat_ms + config.retry_min_ms
    assert delays == [min_delay_ms + 20, min_delay_ms + 30]
    assert min(before) - cluster.now > config.heartbeat_ms + config.retry_max_ms
    assert [cluster[node].leader_id for node in (2, 3)] == [1, 1], "the leader may still be alive"


def test_repeated_disconnect_does_not_reset_election_timer():
    """Every refused connection attempt is reported. If each report drew a new delay, the shortest delay would always
    win.
    """
    cluster = cluster_with_leader()
    disconnect(cluster, 2)
    tick_at = cluster[2].next_tick_at()
    cluster[2]._state.random = FixedRandom(0)
    cluster.world.now += 10
    disconnect(cluster, 2)
    assert cluster[2].next_tick_at() == tick_at


def test_late_message_from_dead_leader_defers_failover_to_next_disconnect():
    """A message of the leader may be received after the report that its connection is closed."""
    cluster = cluster_with_leader()
    kill(cluster, 1)
    late_append = peer.AppendEntries(2, 2, 2, 0, ())
    for node in (2, 3):
        cluster.inject(node, 1, 2, late_append)
        assert cluster[node].next_tick_at() - cluster.now >= Config().election_min_ms
    cluster.world.now += 20
    kill(cluster, 1)
    cluster.run(FAST_FAILOVER_MS)
    assert "leader" in {cluster[2].role, cluster[3].role}


def test_single_disconnected_follower_does_not_disrupt_leader():
    """A link breaks every second. The other nodes are in contact with the leader and reject the pre-votes."""
    cluster = cluster_with_leader()
    for _ in range(10):
        disconnect(cluster, 3)
        cluster.isolate(3)
        cluster.run(400)
        assert cluster[3].role == "pre-candidate"
        cluster.cut_links.clear()
        cluster.run(600)
        assert cluster[3].leader_id == 1
    assert [cluster[node].term for node in (1, 2, 3)] == [2, 2, 2]
    assert count_pre_votes(cluster) > 10


def test_heartbeat_after_disconnect_restores_leader_contact():
    cluster = cluster_with_leader()
    disconnect(cluster, 2)
    cluster.inject(2, 1, 2, peer.Heartbeat(0, 2, 0))
    disconnect(cluster, 3)
    assert cluster.inject(2, 3, 2, peer.RequestPreVote(3, 2, 2)) == [(2, peer.PreVoteReply(3, False))]
    assert cluster[2].next_tick_at() - cluster.now >= Config().election_min_ms


def test_disconnected_follower_grants_pre_votes_and_votes():
    cluster = cluster_with_leader()
    request = peer.RequestPreVote(3, 2, 2)
    assert cluster.inject(2, 3, 2, request) == [(2, peer.PreVoteReply(3, False))]
    disconnect(cluster, 2)
    assert cluster.inject(2, 3, 2, request) == [(2, peer.PreVoteReply(3, True))]
    assert cluster.inject(2, 3, 3, peer.RequestVote(2, 2, False)) == [(3, peer.VoteReply(True))]


def test_disconnect_from_another_follower_is_ignored():
    cluster = cluster_with_leader()
    timers = {node: cluster[node].next_tick_at() for node in (1, 2)}
    kill(cluster, 3)
    assert {node: cluster[node].next_tick_at() for node in (1, 2)} == timers
    cluster.run(3_000)
    assert (cluster[1].role, cluster[1].term, count_pre_votes(cluster)) == ("leader", 2, 0)


def test_quickly_restarted_leader_returns_as_follower():
    """The leader restarts within 100 ms, before any follower has campaigned."""
    cluster = cluster_with_leader()
    kill(cluster, 1)
    cluster.tick()
    cluster.boot(1)
    cluster.run(FAST_FAILOVER_MS)
    assert {cluster[node].leader_id for node in (1, 2, 3)} <= {2, 3}


def test_leadership_transfer_completes_despite_leader_disconnect():
    cluster = cluster_with_leader()
    assert cluster[1].transfer_leadership(2, cluster.now) is None
    cluster.process_output(cluster.world.nodes[1])
    for node in (2, 3):
        disconnect(cluster, node)
    cluster.run(FAST_FAILOVER_MS)
    assert cluster[2].role == "leader"
    assert {cluster[node].leader_id for node in (1, 2, 3)} == {2}


def test_disconnected_learner_does_not_campaign():
    members = (*(Member(i, VOTER, f"r{i}", f"c{i}") for i in (1, 2)), Member(3, LEARNER, "r3", "c3"))
    cluster = cluster_with_leader(configuration=Configuration(members))
    kill(cluster, 1)
    cluster.down_nodes.add(2)
    cluster.run(3_000)
    assert (cluster[3].role, cluster[3].next_tick_at()) == ("follower", NEVER)
    assert count_pre_votes(cluster) == 0

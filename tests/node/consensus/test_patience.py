"""How long leader 1 waits before it transfers to node 2 for the sake of node 3."""

import random

import pytest

from danube_raft.config import Config
from danube_raft.node.consensus.leadership.leader_ranking import MIN_GAIN_MS, Latencies, LeaderRanking
from danube_raft.node.consensus.leadership.patience import Patience
from danube_raft.node.consensus.leadership.response_times import ResponseTimes
from tests.raft.world import voters
from tests.support.suite.seeds import series

CONFIG = Config()
CUT_MS = 4_000
DAY_MS = 86_400_000
RETRANSMISSION_MS = 200


class Leader:
    """With five voters, nodes 4 and 5 do not reach node 3, which therefore belongs to no healthy quorum."""

    def __init__(self, voter_count=3):
        self.patience, self.now = Patience(CONFIG), DAY_MS
        self._configuration = voters(range(1, voter_count + 1))

    def elect(self, after_ms=0):
        self.now += after_ms
        self.patience.start_over(self.now)

    def run_round(self, leader_link_ms, rival_link_ms=1, rival_distance_ms=1):
        self.now += CONFIG.heartbeat_ms
        reports = {2: Latencies(1, 0, 0, {}, {1: 1, 3: rival_link_ms, 4: 1, 5: 1}, {3: rival_distance_ms})}
        reports[1] = Latencies(1, 0, 0, {}, {2: 1, 3: leader_link_ms, 4: 1, 5: 1})
        ranking = LeaderRanking(self._configuration, reports, reports[1].worst_ms, MIN_GAIN_MS)
        return self.patience.choose_successors(ranking, [2], self.now)

    def wait_for_transfer(self):
        """Return the seconds until the transfer, while the link to node 3 is cut."""
        started_at = self.now
        while not self.run_round(CUT_MS):
            assert self.now - started_at < 100_000
        return (self.now - started_at) // 1_000


def test_wait_doubles_while_transfers_fail_or_circle_and_is_forgotten():
    leader = Leader()
    leader.elect()
    assert [leader.wait_for_transfer() for _ in range(3)] == [3, 6, 12]
    leader.elect(after_ms=DAY_MS)
    assert leader.wait_for_transfer() == 3


@pytest.mark.parametrize(("voter_count", "waits_s"), [(3, [3, 3, 3]), (5, [3, 6, 12])])
def test_new_fault_is_repaired_at_once_only_for_a_healthy_quorum(voter_count, waits_s):
    leader = Leader(voter_count)
    for wait_s in waits_s:
        leader.elect()
        leader.now += 5_000
        assert leader.wait_for_transfer() == wait_s


@pytest.mark.parametrize(("distance_ms", "is_transferred"), [(150, True), (1, False)], ids=["distant", "lossy"])
def test_long_stall_of_a_link_counts_only_if_the_rivals_link_is_steady(distance_ms, is_transferred):
    """TCP's backoff stalls a busy connection for seconds, while the next ping repairs the loss of a ping."""
    leader = Leader()
    leader.elect()
    assert any(leader.run_round(CUT_MS, 150, distance_ms) for _ in range(100)) == is_transferred


def run_with_loss(seed, leader_loss, rival_loss, duration_ms):
    """Return whether the leader transfers, while each packet to and from node 3 is lost with these probabilities."""
    rng, leader = random.Random(seed), Leader()
    leader.elect()
    links = [(ResponseTimes([3], CONFIG, leader.now), loss) for loss in (leader_loss, leader_loss, rival_loss)]
    for _ in range(duration_ms // CONFIG.heartbeat_ms):
        for times, loss in links:
            loss_count = 0
            while rng.random() < 1 - (1 - loss) ** 2:
                loss_count += 1
            times.advance(leader.now)
            times.record_echo(3, leader.now - ((1 << loss_count) - 1) * RETRANSMISSION_MS, leader.now)
            times.record_echo(3, leader.now, leader.now)
        heartbeats, pings, rivals_pings = (times for times, _ in links)
        if leader.run_round(max(heartbeats.lasting_ms()[3], pings.lasting_ms()[3]), rivals_pings.worst_ms()[3]):
            return True
    return False


@pytest.mark.parametrize("seed", series(1, long=30))
@pytest.mark.parametrize("loss", [0.02, 0.05, 0.1, 0.3])
def test_follower_that_loses_packets_on_all_links_never_moves_the_leader(loss, seed):
    assert not run_with_loss(seed, loss, loss, 300_000)


@pytest.mark.parametrize("seed", series(3, long=100))
def test_one_lossy_link_of_the_leader_moves_it_within_seconds(seed):
    assert run_with_loss(seed, 0.3, 0, 9_000)

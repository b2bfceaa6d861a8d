"""A healthy quorum serves under mixed lasting faults. The long series runs the whole enumeration for three nodes.

On links of limited bandwidth, an overload ends with its cause.
"""

import random
from collections import Counter
from statistics import median_high

import pytest

from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking
from danube_raft.node.handler import PEER_RECEIVED_BYTES, PEER_SENT_BYTES
from tests.simulator.overload.cases import COLLAPSES, CURRENT, Case, Overload
from tests.simulator.overload.simulation import OverloadSimulation
from tests.simulator.promise.campaign import (
    ENUMERATED_COUNTS,
    MEDIAN_RECOVERY_LIMIT_MS,
    MIN_RECOVERIES_FOR_MEDIAN,
    run_combination,
)
from tests.simulator.promise.combinations import KNOWN_EPISODES, choose_combination
from tests.simulator.promise.faults import LEADER
from tests.simulator.schedule import SECOND
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow


def _assert_passes(series_name, seed):
    outcome = run_combination(series_name, seed)
    if outcome.failure:
        pytest.fail(f"{outcome.failure}\n{outcome.figures}", pytrace=False)
    return outcome


@pytest.mark.parametrize("round_number", series([3], long=10))
@pytest.mark.parametrize("name", KNOWN_EPISODES)
def test_healthy_nodes_serve_despite_known_faults_of_the_leader(name, round_number):
    _assert_passes("known", round_number * len(KNOWN_EPISODES) + list(KNOWN_EPISODES).index(name))


@pytest.mark.parametrize("seed", series([0, 10, 91, 140], long=ENUMERATED_COUNTS["three"]))
def test_two_of_three_nodes_serve_despite_any_faults_of_the_third(seed):
    _assert_passes("three", seed)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", series(1, long=5))
def test_median_recovery_from_faults_of_the_leader_is_within_its_limit(seed):
    """Consecutive seeds of the enumeration have similar faults, so the combinations are drawn."""
    rng, times_ms = random.Random(seed), []
    while len(times_ms) < MIN_RECOVERIES_FOR_MEDIAN:
        combination_seed = rng.randrange(1 << 30)
        (episode,) = choose_combination("three", combination_seed).episodes
        if any(fault.position == LEADER for fault in episode.faults):
            (recovery,) = _assert_passes("three", combination_seed).recoveries
            times_ms.append(recovery.milliseconds)
    assert median_high(times_ms) <= MEDIAN_RECOVERY_LIMIT_MS, sorted(times_ms)


@pytest.mark.parametrize("seed", series([3, 16, 39], long=200))
def test_three_of_five_voters_serve_despite_any_faults_of_two(seed):
    _assert_passes("five", seed)


@pytest.mark.parametrize("seed", series([5], long=50))
def test_healthy_nodes_serve_when_faults_heal_and_hit_the_next_leader(seed):
    _assert_passes("repeated", seed)


@pytest.mark.parametrize("seed", series([0, 6], long=60 * ENUMERATED_COUNTS["sequences"]))
def test_healthy_nodes_serve_whatever_the_load_and_the_earlier_faults(seed):
    """With 60 seeds per sequence, the long series finds a failure of one run in 20 with a probability of 95 %."""
    _assert_passes("sequences", seed)


@pytest.mark.parametrize("seed", series([9, 14, 26, 206, 638, 1808], long=90))
def test_leader_stays_if_no_other_voter_would_do_better(seed):
    _assert_passes("stalemate", seed)


@pytest.mark.parametrize("seed", series([1, 3, 4], long=len(COLLAPSES)))
def test_cluster_survives_known_causes_of_collapse(seed):
    _assert_passes("collapses", seed)


@pytest.mark.parametrize("seed", series([5, 12], long=48))
def test_normal_load_is_served_again_after_a_disturbance(seed):
    _assert_passes("disturbed", seed)


@pytest.mark.parametrize("seed", series([0], long=18))
def test_overload_does_not_lower_the_rate_of_successes(seed):
    _assert_passes("overloaded", seed)


@pytest.mark.nightly
def test_overload_below_the_promised_bandwidth_ends_with_its_cause():
    """With 0.75 Mbit/s per follower, the rate of successes halves, but the cluster must still recover in time."""
    case = Case(3, 5_000, 0.2, CURRENT, is_egress_shared=True, voter_count=5, overload=Overload(1.4))
    OverloadSimulation(10, case).run()


def test_byte_counters_of_the_nodes_match_the_network():
    simulation = OverloadSimulation(0, COLLAPSES["stall_on_fast_links"])
    simulation._set_up()
    for _ in range(3):
        simulation._writers.put()
    simulation._run_for(SECOND)
    counters = sum((node.peer_counters for node in simulation._nodes), Counter())
    sent_bytes = pytest.approx(simulation._network.sent_bytes.total(), rel=0.02)
    assert (counters[PEER_SENT_BYTES], counters[PEER_RECEIVED_BYTES]) == (sent_bytes, sent_bytes)


def test_check_detects_a_leader_that_ignores_an_unreached_voter(monkeypatch):
    monkeypatch.setattr(LeaderRanking, "serves_more_voters", lambda _ranking, _rival_id: False)
    assert "a healthy voter does not serve" in run_combination("known", list(KNOWN_EPISODES).index("cut_link")).failure

"""The rule by which a voter outranks a leader, on every graph of working links and on drawn latencies."""

import random
from itertools import combinations, product

import pytest

from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking
from danube_raft.node.consensus.pings.commit_latency import commit_latency_ms
from danube_raft.wire.peer import VoterState
from tests.raft.world import voters
from tests.support.suite.seeds import series

UNREACHABLE_MS = 4_000
LEADER = 1


def make_state(commit_ms, disk_ms, link_ms):
    times = tuple(link_ms.values())
    return VoterState(0, True, disk_ms, tuple(link_ms), (), (), commit_ms, times, times)


def find_successors(leader, link_ms, disk_ms):
    """The voters to which `leader` may transfer. `link_ms` is by pair, and a cut link carries no report."""
    configuration, reports = voters(disk_ms), {}
    for node in disk_ms:
        row = {other: link_ms.get(frozenset((node, other)), 0) for other in disk_ms}
        if row.get(leader, 0) < UNREACHABLE_MS:
            commit_ms = max(disk_ms[node], commit_latency_ms(configuration, row, disk_ms))
            reports[node] = make_state(commit_ms, disk_ms[node], row)
    ranking = LeaderRanking(configuration, leader, reports, dict(zip(disk_ms, reports[leader].worst_ms, strict=True)))
    rivals = reports.keys() - {leader}
    return set(filter(ranking.commits_faster, rivals)) or set(filter(ranking.serves_more_voters, rivals))


def find_final_leaders(leader, link_ms, disk_ms, earlier_leaders=()):
    """Follow every sequence of transfers to its end, or return the leaders among which it circulates."""
    if leader in earlier_leaders:
        is_graph = {*link_ms.values(), *disk_ms.values()} <= {0, 1, UNREACHABLE_MS}
        assert len(disk_ms) > 3 and not is_graph, f"leadership circulates: {link_ms}, {disk_ms}"  # noqa: PT018
        return set(earlier_leaders[earlier_leaders.index(leader) :])
    successors = find_successors(leader, link_ms, disk_ms)
    sequences = [find_final_leaders(each, link_ms, disk_ms, (*earlier_leaders, leader)) for each in successors]
    return set().union(*sequences) or {leader}


def list_pairs(nodes):
    return list(map(frozenset, combinations(nodes, 2)))


@pytest.mark.parametrize("voter_count", [3, 4, pytest.param(5, marks=pytest.mark.slow)])
def test_final_leader_reaches_every_healthy_quorum_in_any_graph(voter_count):
    nodes = range(1, voter_count + 1)
    for latencies in product((1, UNREACHABLE_MS), repeat=len(list_pairs(nodes))):
        link_ms = dict(zip(list_pairs(nodes), latencies, strict=True))
        reach = {a: {b for b in nodes if link_ms.get(frozenset((a, b)), 1) == 1} for a in nodes}
        if 2 * len(reach[LEADER]) <= voter_count:
            continue  # CheckQuorum removes this leader
        quorums = [set(each) for each in combinations(nodes, voter_count // 2 + 1)]
        healthy_voters = set().union(*[quorum for quorum in quorums if all(quorum <= reach[a] for a in quorum)])
        for leader in find_final_leaders(LEADER, link_ms, dict.fromkeys(nodes, 0)):
            assert healthy_voters <= reach[leader], link_ms
            assert not any(reach[leader] < reach[other] for other in nodes), link_ms


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(2, long=200))
def test_leadership_settles_on_a_node_that_serves_the_healthy_quorum(seed):
    rng = random.Random(seed)
    for _ in range(500):
        nodes = range(1, rng.choice((3, 5, 5)) + 1)
        healthy = set(rng.sample(nodes, len(nodes) // 2 + 1))
        link_ms, disk_ms = dict.fromkeys(list_pairs(nodes), 1), dict.fromkeys(nodes, 0)
        for pair in [pair for pair in link_ms if not pair <= healthy]:
            link_ms[pair] = rng.choice((1, 1, rng.randrange(400), rng.randrange(2_000), UNREACHABLE_MS))
        for node in set(nodes) - healthy:
            disk_ms[node] = rng.choice((0, 0, rng.randrange(1_000), 10_000))
        if all(link_ms.get(frozenset((LEADER, node))) == UNREACHABLE_MS for node in healthy):
            continue  # CheckQuorum removes this leader
        for leader in find_final_leaders(LEADER, link_ms, disk_ms):
            assert max(link_ms.get(frozenset((leader, node)), 0) for node in healthy) < 1_000, (link_ms, disk_ms)


@pytest.mark.parametrize("seed", series(2, long=200))
def test_follower_cannot_remove_a_healthy_leader_whatever_it_reports(seed):
    rng = random.Random(seed)
    for _ in range(300):
        nodes = range(1, rng.choice((3, 5)) + 1)
        reports = {node: make_state(1, 0, dict.fromkeys(nodes, 1)) for node in nodes}
        figures = [rng.choice((0, rng.randrange(10_000))) for _ in range(2 + len(nodes))]
        reports[2] = make_state(*figures[:2], dict(zip(nodes, figures[2:], strict=True)))
        assert not LeaderRanking(voters(nodes), LEADER, reports, dict.fromkeys(nodes, 1)).better_ids


def test_lagging_voter_is_only_the_last_resort():
    states = dict.fromkeys((2, 3), make_state(1, 0, {1: UNREACHABLE_MS, 2: 1, 3: 1}))
    link_ms = dict.fromkeys((2, 3), UNREACHABLE_MS)
    assert LeaderRanking(voters((1, 2, 3)), LEADER, states, link_ms, lagging_ids=[2]).better_ids == [3]
    assert LeaderRanking(voters((1, 2, 3)), LEADER, {2: states[2]}, link_ms, lagging_ids=[2]).better_ids == [2]


def test_distant_voter_does_not_move_the_leader():
    link_ms = dict(zip(list_pairs((1, 2, 3)), (80, 280, 150), strict=True))
    assert not find_successors(LEADER, link_ms, {1: 0, 2: 0, 3: 0})


def test_outdated_report_of_fast_disks_does_not_move_the_leader():
    """A third voter is down, and the leader's fsync has started since the follower's report."""
    reports = {1: make_state(0, 900, {}), 2: make_state(1, 0, {1: 1, 3: UNREACHABLE_MS})}
    assert not LeaderRanking(voters((1, 2, 3)), LEADER, reports, {2: 1, 3: UNREACHABLE_MS}).commits_faster(2)


def test_rival_commits_faster_if_the_leaders_quorum_needs_a_slow_disk():
    reports = {1: make_state(0, 700, {}), 2: make_state(1, 0, {1: 1, 3: 1})}
    assert LeaderRanking(voters((1, 2, 3)), LEADER, reports, {2: 1, 3: UNREACHABLE_MS}).commits_faster(2)


def rank(voter_count, slow_links, default_ms=1, **options):
    """`slow_links` is by ascending pair of voters."""
    nodes = range(1, voter_count + 1)
    rows = {a: {b: slow_links.get((min(a, b), max(a, b)), default_ms) for b in nodes} | {a: 0} for a in nodes}
    states = {
        node: make_state(commit_latency_ms(voters(nodes), row, {}), 0, row)
        for node, row in rows.items()
        if row[LEADER] < UNREACHABLE_MS
    }
    return LeaderRanking(voters(nodes), LEADER, states, rows[LEADER], **options)


def test_overdue_writes_count_only_if_a_rival_can_commit_without_the_leader():
    assert rank(3, {}, measured_commit_ms=1_500).better_ids == [2, 3]
    assert not rank(3, {(2, 3): UNREACHABLE_MS}, measured_commit_ms=1_500).better_ids


def test_lagging_voter_is_no_successor_for_a_moderate_gain():
    links = {(1, other): 400 for other in (2, 3, 4, 5)} | {(2, other): 60 for other in (3, 4, 5)}
    assert rank(5, links, default_ms=120).better_ids == [2]
    assert not rank(5, links, default_ms=120, lagging_ids=[2]).better_ids


@pytest.mark.parametrize(("link_ms", "better_ids"), [(800, [2]), (1_200, [])])
def test_link_to_an_unreached_voter_counts_only_if_it_would_serve(link_ms, better_ids):
    assert rank(3, {(1, 3): UNREACHABLE_MS, (2, 3): link_ms}).better_ids == better_ids


def test_voter_behind_the_leaders_slow_link_is_no_successor():
    """The transfer would block the writes until its deadline, and fail."""
    assert rank(5, {(1, 4): 1_500, (1, 5): 1_500}).better_ids == [2, 3]


def test_stopped_voter_is_no_outage():
    links = {(1, other): 300 for other in (2, 3, 4)} | {(other, 5): UNREACHABLE_MS for other in (1, 2, 3, 4)}
    assert rank(5, links).better_ids
    assert not rank(5, links).has_outage(1_000)


def test_better_connected_rival_with_slow_commits_does_not_outrank():
    link_ms = {}
    for pair in map(frozenset, combinations(range(1, 8), 2)):
        is_fast = pair <= {4, 5, 6, 7} or (LEADER in pair and pair <= {1, 2, 3, 4})
        link_ms[pair] = 1 if is_fast else 50 if 5 in pair else 2_000
    assert find_successors(LEADER, link_ms, dict.fromkeys(range(1, 8), 2) | {5: 200}) == {4}

"""Which recoveries replace the old cluster, and which members prevent a recovery. No test opens a connection."""

import random
from graphlib import TopologicalSorter
from itertools import permutations

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.node.key_delivery.listeners import ListenerKind
from danube_raft.node.siblings import is_replaced
from danube_raft.wire.entry import VOTER, Configuration, EtcdMember, Member, pack_configuration
from danube_raft.wire.peer import NodeInfo
from danube_raft_cli.commands import recovery_seeds
from tests.support.suite.seeds import series

CLUSTER, EARLIER_CLUSTER = 7, 6
MEMBERS = tuple(Member(number, VOTER, f"h{number}:1", "") for number in (1, 2, 3))
ROW = EtcdMember(1, 1, "a", ("http://h1:1", "http://alias:1"))
CONFIGURATION = Configuration(MEMBERS, etcd_members=(ROW,), replaced_cluster_ids=(EARLIER_CLUSTER,))


@pytest.fixture
def plan(tmp_path, monkeypatch):
    def plan_replacement(address="h1:1", seeds=(), reply=None, listener=None, state=(CLUSTER, CONFIGURATION), now=1):
        monkeypatch.setattr(recovery_seeds.peer_query, "query_seeds", lambda *_: {"h2:1": reply} if reply else {})
        monkeypatch.setattr(recovery_seeds, "identify_listener", lambda *_: listener)
        config = Config(data_dir=str(tmp_path), raft_advertise=address, seed_nodes=seeds)
        return recovery_seeds.plan_replacement(config, *state, now)

    return plan_replacement


@pytest.fixture
def recover(plan):
    return lambda *arguments, **options: plan(*arguments, **options).cluster_ids


def node_info(cluster_id=CLUSTER, configuration=CONFIGURATION, leader_id=2):
    return NodeInfo(2, cluster_id, "h2:1", "", (), True, leader_id, 1, pack_configuration(configuration), 5)


@pytest.mark.parametrize(("address", "seeds"), [("H1:1", ()), ("alias:1", ()), ("h4:1", ("h2:1", "h4:1"))])
def test_recovery_among_the_members_replaces_their_cluster(recover, address, seeds):
    for reply in (None, node_info(leader_id=0), node_info(99, Configuration(MEMBERS))):
        assert recover(address, seeds, reply) == (CLUSTER, EARLIER_CLUSTER)


@pytest.mark.parametrize(("address", "seeds"), [("h1:2", ()), ("s1:1", ("s1:1", "s2:1")), ("127.0.0.1:1", ("h1:1",))])
def test_trial_or_staging_copy_replaces_nothing(recover, address, seeds):
    assert recover(address, seeds) == recover(address, seeds, node_info(), ListenerKind.NODE_WITH_KEY) == ()


def test_removed_member_becomes_a_separate_cluster(recover):
    assert recover(reply=node_info(configuration=Configuration(MEMBERS[1:]))) == ()


def test_live_leader_prevents_recovery_without_seeds(recover):
    for reply in (node_info(), node_info(8, Configuration(MEMBERS[1:2], replaced_cluster_ids=(CLUSTER,)))):
        with pytest.raises(ConfigInvalid, match=f"h2:1 belongs to cluster {reply.cluster_id}, which has a leader"):
            recover(reply=reply)


def test_member_that_cannot_be_queried_prevents_recovery(recover):
    with pytest.raises(ConfigInvalid, match="is running, and its cluster may have a leader"):
        recover(listener=ListenerKind.NODE_WITH_KEY)


@pytest.mark.parametrize("members", [MEMBERS, MEMBERS[1:]])
def test_state_of_an_undone_recovery_cannot_replace_the_running_cluster(recover, members):
    with pytest.raises(ConfigInvalid, match=f"h2:1 belongs to cluster {EARLIER_CLUSTER}, which has a leader"):
        recover(reply=node_info(EARLIER_CLUSTER, Configuration(members)))


def test_other_recovery_of_an_earlier_cluster_prevents_recovery(recover):
    with pytest.raises(ConfigInvalid, match="h2:1 belongs to cluster 8, which has a leader"):
        recover(reply=node_info(8))


def test_summary_names_a_trial_and_silent_members(plan):
    assert "replaces NOTHING" in plan("h1:2").summary[1]
    assert "replaces NOTHING" in plan(state=(0, Configuration())).summary[1]
    for reply in (None, node_info(99, Configuration(MEMBERS))):
        assert "no other member has responded" in plan(reply=reply).summary[1]
    assert len(plan(reply=node_info(leader_id=0)).summary) == 1
    assert len(plan(state=(CLUSTER, Configuration(MEMBERS[:1]))).summary) == 1


@pytest.mark.parametrize("has_correct_clocks", [True, False])
@pytest.mark.parametrize("seed", series(10, long=300))
def test_drawn_recoveries_leave_one_cluster(plan, seed, has_correct_clocks):
    """Each step recovers a drawn cluster, at its own address or as a trial, which starts another family."""
    rng = random.Random(seed)
    clusters, families = {1: Configuration(MEMBERS)}, {1: 1}
    for new_id in range(2, 14):
        source_id, responder_id, is_trial = rng.randrange(1, new_id), rng.randrange(new_id), rng.random() < 0.2
        reply = responder_id and node_info(responder_id, clusters[responder_id], leader_id=0)
        now = new_id * 100 if has_correct_clocks else rng.randrange(-2, 12)
        ids, ms, *_ = plan("s1:1" if is_trial else "h1:1", reply=reply, state=(source_id, clusters[source_id]), now=now)
        clusters[new_id] = Configuration(MEMBERS, replaced_cluster_ids=ids, recovery_ms=ms)
        families[new_id] = new_id if is_trial else families[source_id]
        for known_id in {source_id, responder_id} - {0}:
            is_related = families[known_id] == families[new_id]
            assert is_replaced(known_id, clusters[known_id], new_id, clusters[new_id]) == is_related
    order = TopologicalSorter()
    for old_id, new_id in permutations(clusters, 2):
        is_related = families[old_id] == families[new_id]
        if is_replaced(old_id, clusters[old_id], new_id, clusters[new_id]):
            assert is_related
            order.add(new_id, old_id)
        elif has_correct_clocks:
            assert not (is_related and old_id < new_id)
    order.prepare()  # raises CycleError if clusters can stop each other


def test_recovery_without_a_time_is_ordered_only_by_descent():
    """Release 0.8.0 records no time, and erases it in a membership change."""
    timed = CONFIGURATION._replace(recovery_ms=5)
    assert not is_replaced(7, CONFIGURATION, 8, timed)
    assert not is_replaced(8, timed, 7, CONFIGURATION)
    grandchild = Configuration(replaced_cluster_ids=(9, 8, EARLIER_CLUSTER), recovery_ms=1)
    assert is_replaced(8, timed, 10, grandchild)
    assert not is_replaced(10, grandchild, 8, timed)

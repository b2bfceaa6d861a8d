"""Which recoveries replace the old cluster, and which members prevent a recovery. No test opens a connection."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.node.key_delivery.listeners import ListenerKind
from danube_raft.wire.entry import VOTER, Configuration, EtcdMember, Member, pack_configuration
from danube_raft.wire.peer import NodeInfo
from danube_raft_cli.commands import recovery_seeds

CLUSTER, EARLIER_CLUSTER = 7, 6
MEMBERS = tuple(Member(number, VOTER, f"h{number}:1", "") for number in (1, 2, 3))
ROW = EtcdMember(1, 1, "a", ("http://h1:1", "http://alias:1"))
CONFIGURATION = Configuration(MEMBERS, etcd_members=(ROW,), replaced_cluster_ids=(EARLIER_CLUSTER,))


@pytest.fixture
def recover(tmp_path, monkeypatch):
    def find_replaced_clusters(address="h1:1", seeds=(), reply=None, listener=None):
        monkeypatch.setattr(recovery_seeds.peer_probe, "probe_seeds", lambda *_: {"h2:1": reply} if reply else {})
        monkeypatch.setattr(recovery_seeds, "identify_listener", lambda *_: listener)
        config = Config(data_dir=str(tmp_path), raft_advertise=address, seed_nodes=seeds)
        return recovery_seeds.find_replaced_clusters(config, CLUSTER, CONFIGURATION)

    return find_replaced_clusters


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

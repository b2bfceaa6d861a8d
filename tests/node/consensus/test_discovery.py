"""How a node determines whether it is a member of the cluster."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import RemovedFromCluster
from danube_raft.node.handler import QUERIES, FromPeer
from danube_raft.wire import peer
from danube_raft.wire.entry import MAX_MEMBER_HISTORY, Configuration, MemberChangeRecord, pack_configuration
from tests.support.stepped.stepped_consensus import CLUSTER, FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus, recovered


def test_removed_node_exits_after_restart_before_learning_commit_index():
    """The node's log has a configuration that includes the node, and no leader sends it the next configuration."""
    node = SteppedConsensus(recovered=recovered(last=9))
    member_1, member_2, member_3, _ = MEMBERS
    removal = MemberChangeRecord(1, "removed", member_2.node_id, member_2.raft_addr, "by an operator")
    members = pack_configuration(Configuration((member_1, member_3), (), (removal,)))
    info = peer.NodeInfo(1, CLUSTER, member_1.raft_addr, member_1.client_addr, (), True, 1, 1, members, 20)
    with pytest.raises(RemovedFromCluster, match=r"127\.0\.0\.1:2 \(node 2\) was removed"):
        node.receive(QUERIES, FromPeer((member_1.raft_addr.encode(),), peer.Header(CLUSTER, 1, 2, 1, 1), info))


SEED = "127.0.0.1:99"
SEED_MEMBER = MEMBERS[0]._replace(node_id=9, raft_addr=SEED)


def lead(configuration, seeds):
    recovered = FIRST_ENTRY_ONLY._replace(configurations=((1, configuration),))
    node = SteppedConsensus(config=Config(seed_nodes=seeds), recovered=recovered)
    node.win_election()
    node.advance_as_leader(1_000, match=2)
    return node


@pytest.mark.parametrize(
    ("address", "backup_id", "is_admitted"),
    [(SEED, 7, True), (SEED, 8, False), (SEED, 0, False), ("127.0.0.1:50", 7, False), ("127.0.0.1:8", 7, False)],
)
def test_only_a_seed_with_the_same_backup_needs_no_admin(address, backup_id, is_admitted):
    removal = MemberChangeRecord(1, "removed", 8, "127.0.0.1:8", "by an operator")
    configuration = Configuration(tuple(MEMBERS[:3]), (), (removal,), backup_id=7)
    node = lead(pack_configuration(configuration), seeds=(removal.raft_addr, SEED))
    info = peer.NodeInfo(9, CLUSTER, address, "127.0.0.1:98", (), False, 0, 1, backup_id=backup_id)
    node.receive(QUERIES, FromPeer((address.encode(),), peer.Header(CLUSTER, 9, 2, 1, 1), info))
    assert (9 in node.handler._discovery._member_changes.invited_addresses) == is_admitted


def test_removed_seed_is_not_reported_as_another_cluster():
    """The removed node is still a seed of the other nodes, which does not indicate a problem with their cluster."""
    *members, removed_member = MEMBERS
    removal = MemberChangeRecord(1, "removed", removed_member.node_id, removed_member.raft_addr, "by an operator")
    configuration = pack_configuration(Configuration(tuple(members), (), (removal,)))
    node = lead(configuration, seeds=(removed_member.raft_addr, SEED))
    for address, is_rival in ((removed_member.raft_addr, False), (SEED, True)):
        info = peer.NodeInfo(9, CLUSTER + 1, address, "127.0.0.1:98", (), True, 9, 1)
        node.receive(QUERIES, FromPeer((address.encode(),), peer.Header(CLUSTER + 1, 9, 2, 1, 1), info))
        assert (address in node.handler.report(node.now)["other_cluster"]) == is_rival


@pytest.mark.parametrize(
    ("own_backup_id", "other_backup_id", "replaced_ids", "is_rival"),
    [
        pytest.param(7, 7, (), False, id="same-backup"),
        pytest.param(7, 8, (), False, id="other-backup"),
        pytest.param(0, 7, (), True, id="this-cluster-may-be-empty"),
        pytest.param(7, 0, (), True, id="other-cluster-accepts-writes"),
        pytest.param(7, 7, (CLUSTER,), True, id="this-cluster-was-replaced"),
    ],
)
def test_smaller_cluster_is_a_rival_unless_it_gives_way(own_backup_id, other_backup_id, replaced_ids, is_rival):
    seeds = (MEMBERS[1].raft_addr, SEED)
    node = lead(pack_configuration(Configuration(tuple(MEMBERS[:3]), backup_id=own_backup_id)), seeds)
    other = Configuration((SEED_MEMBER,), replaced_cluster_ids=replaced_ids, backup_id=other_backup_id)
    info = peer.NodeInfo(9, CLUSTER + 1, SEED, "127.0.0.1:98", seeds, True, 9, 1, pack_configuration(other), 1)
    node.receive(QUERIES, FromPeer((SEED.encode(),), peer.Header(CLUSTER + 1, 9, 2, 1, 1), info))
    assert (SEED in node.handler.report(node.now)["other_cluster"]) == is_rival


@pytest.mark.parametrize("address", ["127.0.0.1:50", MEMBERS[2].raft_addr], ids=["new-host", "member"])
def test_cluster_at_an_added_address_is_no_fault_of_the_leader(address):
    """`members add` queries the address, and rejects the host."""
    node = lead(pack_configuration(Configuration(tuple(MEMBERS[:3]))), seeds=(MEMBERS[2].raft_addr, SEED))
    info = peer.NodeInfo(9, CLUSTER + 1, address, "127.0.0.1:98", (), True, 9, 1)
    node.receive(QUERIES, FromPeer((address.encode(),), peer.Header(CLUSTER + 1, 9, 2, 1, 1), info))
    assert not node.handler.report(node.now)["other_cluster"]


@pytest.mark.parametrize(
    ("other_seeds", "other_configuration", "is_rival"),
    [
        ((), Configuration((SEED_MEMBER,)), False),
        ((SEED, "127.0.0.1:97"), Configuration((SEED_MEMBER,)), False),
        ((SEED, MEMBERS[0].raft_addr), Configuration((SEED_MEMBER,)), True),
        ((), Configuration((MEMBERS[0], SEED_MEMBER)), True),
        ((), Configuration((SEED_MEMBER,), replaced_cluster_ids=(CLUSTER,)), True),
    ],
)
def test_seed_older_than_the_history_is_a_rival_only_if_related(other_seeds, other_configuration, is_rival):
    history = (MemberChangeRecord(1, "removed", 8, "127.0.0.1:8", "by an operator"),) * MAX_MEMBER_HISTORY
    configuration = pack_configuration(Configuration(tuple(MEMBERS[:3]), (), history))
    node = lead(configuration, seeds=(SEED,))
    packed = pack_configuration(other_configuration)
    info = peer.NodeInfo(9, CLUSTER + 1, SEED, "127.0.0.1:98", other_seeds, True, 9, 1, packed, 1)
    node.receive(QUERIES, FromPeer((SEED.encode(),), peer.Header(CLUSTER + 1, 9, 2, 1, 1), info))
    assert (SEED in node.handler.report(node.now)["other_cluster"]) == is_rival

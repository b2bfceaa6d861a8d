"""How a node determines whether it is a member of the cluster."""

import pytest

from danube_raft.errors import RemovedFromCluster
from danube_raft.node.handler import QUERIES, FromPeer
from danube_raft.wire import peer
from danube_raft.wire.entry import Configuration, MemberChangeRecord, pack_configuration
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


def test_removed_seed_is_not_reported_as_another_cluster():
    """The removed node is still a seed of the other nodes, which does not indicate a problem with their cluster."""
    *members, removed_member = MEMBERS
    removal = MemberChangeRecord(1, "removed", removed_member.node_id, removed_member.raft_addr, "by an operator")
    configuration = pack_configuration(Configuration(tuple(members), (), (removal,)))
    node = SteppedConsensus(recovered=FIRST_ENTRY_ONLY._replace(configurations=((1, configuration),)))
    node.win_election()
    node.advance_as_leader(1_000, match=2)
    for address, is_rival in ((removed_member.raft_addr, False), ("127.0.0.1:99", True)):
        info = peer.NodeInfo(9, CLUSTER + 1, address, "127.0.0.1:98", (), True, 9, 1)
        node.receive(QUERIES, FromPeer((address.encode(),), peer.Header(CLUSTER + 1, 9, 2, 1, 1), info))
        assert (address in node.handler.report(node.now)["other_cluster"]) == is_rival

"""The interaction between the leader and a node that joins, has moved, or was removed."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import RemovedFromCluster
from danube_raft.node.consensus.membership.discovery import JOIN_INTERVAL_MS, QUERY_INTERVAL_MS
from danube_raft.node.handler import QUERIES, FromPeer, PeerQuery, SetPeers
from danube_raft.wire import local, peer
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    MemberChangeRecord,
    pack_configuration,
    unpack_configuration,
)
from tests.support.stepped.stepped_consensus import CLUSTER, FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus

NEW_ADDRESS = "127.0.0.1:99"


def appended_configurations(node):
    """The members of each configuration that the node has appended."""
    entries = [entry for write in node.pop_sent(local.Write) for entry in write.entries]
    return [unpack_configuration(entry.payload).members for entry in entries if entry.kind == KIND_CONFIGURATION]


def test_joining_node_finds_leader_at_its_new_address():
    """Only the leader can admit the node, and only the other members have the leader's new address."""
    node = SteppedConsensus(4)
    member_1, member_2, member_3, _ = MEMBERS
    members = pack_configuration(Configuration((member_1, member_2, member_3._replace(raft_addr=NEW_ADDRESS))))
    for queried_address, sender, member in (
        (member_1.raft_addr, 1, member_1),
        (NEW_ADDRESS, 3, member_3._replace(raft_addr=NEW_ADDRESS)),
    ):
        node.advance(QUERY_INTERVAL_MS)
        assert queried_address in {query.address for query in node.pop_sent(PeerQuery)}
        info = peer.NodeInfo(sender, CLUSTER, member.raft_addr, member.client_addr, (), True, 3, 1, members, 20)
        header = peer.Header(CLUSTER, sender, 4, 1, 1)
        node.receive(QUERIES, FromPeer((queried_address.encode(),), header, info))
    node.pop_sent(PeerQuery)
    node.advance(JOIN_INTERVAL_MS)
    joins = {query.address for query in node.pop_sent(PeerQuery) if isinstance(query.message, peer.Join)}
    assert NEW_ADDRESS in joins


def test_address_change_waits_for_first_commit_of_term():
    node = SteppedConsensus()
    node.follow(1, term=1)
    node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, ()))
    node.win_election()
    join = peer.Join(VOTER, NEW_ADDRESS, MEMBERS[2].client_addr, ())
    node.receive_from_peer(3, join)
    assert appended_configurations(node) == []
    node.advance_as_leader(100, match=2)
    node.receive_from_peer(3, join)
    (members,) = appended_configurations(node)
    assert {member.node_id: member.raft_addr for member in members}[3] == NEW_ADDRESS


def test_member_changing_address_repeatedly_is_not_logged_as_cloned_node(caplog):
    node = SteppedConsensus()
    node.win_election()
    for boot_epoch, address in (
        (5, NEW_ADDRESS),
        (6, MEMBERS[2].raft_addr),
        (6, MEMBERS[2].raft_addr),
        (7, NEW_ADDRESS),
    ):
        node.receive_from_peer(3, peer.Join(VOTER, address, MEMBERS[2].client_addr, ()), boot_epoch=boot_epoch)
    assert "copies" not in caplog.text


def without_node_4():
    removal = MemberChangeRecord(5, "removed", 4, MEMBERS[3].raft_addr, "by an operator")
    return pack_configuration(Configuration(MEMBERS[:3], (), (removal,)))


def test_join_from_removed_node_is_ignored():
    """The node may have seen its removal without having learned that it is committed."""
    node = SteppedConsensus(recovered=FIRST_ENTRY_ONLY._replace(configurations=((1, without_node_4()),)))
    node.win_election()
    node.receive_from_peer(4, peer.Join(VOTER, *MEMBERS[3][2:4], ()))
    assert all(4 not in dict(peers.addresses) for peers in node.pop_sent(SetPeers))
    node.advance_as_leader(1_000, match=2)
    assert appended_configurations(node) == []


def test_join_with_node_id_0_is_rejected():
    """ID 0 means no node, as in a vote that has not been cast."""
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(0, peer.Join(VOTER, *MEMBERS[3][2:4], ()))
    assert node.rejected_messages == 1
    assert node.pop_sent(SetPeers) == []


def test_node_removed_while_down_exits_when_peer_reports_its_removal():
    """After a start, the node does not know any entry to be committed."""
    full_configuration = pack_configuration(Configuration(MEMBERS))
    node = SteppedConsensus(4, recovered=FIRST_ENTRY_ONLY._replace(configurations=((1, full_configuration),)))
    address = MEMBERS[0].raft_addr.encode()
    info = peer.NodeInfo(1, CLUSTER, *MEMBERS[0][2:4], (), True, 1, 1, without_node_4(), 9)
    header = peer.Header(CLUSTER, 1, 4, 1, 1)
    with pytest.raises(RemovedFromCluster, match=r"127\.0\.0\.1:4 \(node 4\) was removed"):
        node.receive(QUERIES, FromPeer((address,), header, info))


def test_node_repeats_join_until_membership_is_committed():
    """The leader may lose that entry with its disk before it is committed."""
    node = SteppedConsensus(4)
    node.follow(1)
    full_configuration = pack_configuration(Configuration(MEMBERS))
    entry = Entry(2, 2, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, full_configuration)
    node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, (entry,)))
    node.advance_as_leader(2 * JOIN_INTERVAL_MS)
    joins = [query for query in node.pop_sent(PeerQuery) if isinstance(query.message, peer.Join)]
    assert {join.header.receiver for join in joins} == {1, 2, 3}
    node.receive_from_peer(1, peer.AppendEntries(2, 2, 2, 0, ()))
    node.sent.clear()
    node.advance_as_leader(2 * JOIN_INTERVAL_MS)
    assert not node.pop_peer_messages(peer.Join)


def test_reelected_leader_keeps_replicating_to_joining_node():
    """Regression (seed 1798225393): the leader still listed the node as joining but never sent it anything."""
    node = SteppedConsensus()
    node.win_election()
    join = peer.Join(VOTER, "127.0.0.1:98", "127.0.0.1:99", ())
    node.receive_from_peer(9, join)
    node.advance_as_leader(1)
    node.follow(1, node.term + 1)
    node.receive_from_peer(1, peer.TimeoutNow())
    node.term += 1
    node.receive_from_peer(3, peer.VoteReply(True))
    node.sent.clear()
    node.receive_from_peer(9, join)
    node.advance_as_leader(Config().heartbeat_ms)
    assert 9 in [to for to, _ in node.pop_peer_messages(peer.AppendEntries | peer.Heartbeat)]

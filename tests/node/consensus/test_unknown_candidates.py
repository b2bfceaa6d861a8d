"""Elections in which a voter's log lacks the entry that adds the candidate (§4.1 of the Raft dissertation).

Invariant: a leaderless node processes the messages of every node that a reachable member's log has added after the
newest committed configuration. Such a report never readmits a removed node, replaces a node key or changes a quorum.
"""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import QUERIES, FromPeer
from danube_raft.wire import peer
from danube_raft.wire.codec import Malformed
from danube_raft.wire.credentials import NodeKeys, public_key
from danube_raft.wire.entry import Configuration, MemberChangeRecord, pack_configuration
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.stepped.stepped_cluster import BOOTSTRAP_RECORD, CONFIG_WITH_SEEDS, MemoryNode, SteppedCluster
from tests.support.stepped.stepped_consensus import CLUSTER, MEMBERS, SteppedConsensus, recovered
from tests.support.stepped.stepped_node import SteppedNode

SECRETS = {member.node_id: bytes([member.node_id]) * 32 for member in MEMBERS}
KEYED_MEMBERS = tuple(member._replace(key=public_key(SECRETS[member.node_id])) for member in MEMBERS)
OLD_CONFIGURATION = Configuration(KEYED_MEMBERS[:3])
JOINT_CONFIGURATION = Configuration(KEYED_MEMBERS, (1, 2, 3))
AFTER_REMOVAL = OLD_CONFIGURATION._replace(history=(MemberChangeRecord(1, "removed", 4, MEMBERS[3].raft_addr, ""),))
HEARTBEAT = peer.Heartbeat(0, 0, 0)


def step_until(cluster, condition):
    for _ in range(10_000):
        if condition():
            return
        cluster.now += not cluster.step()
    raise AssertionError("the condition never holds")


def test_new_voter_with_longest_log_is_elected():
    """The informed follower needs the newcomer's vote, and the lagging follower needs the informed follower's."""
    cluster = SteppedCluster([MemoryNode(node_id, Config(), 1_000) for node_id in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    cluster.advance(500)
    informed, lagging = (node for node in cluster.running_nodes() if node is not leader)
    config = replace(CONFIG_WITH_SEEDS, client_advertise="127.0.0.1:19")
    newcomer = cluster.nodes[4] = SteppedNode(config, 4, node_id=4, bootstrap_record=BOOTSTRAP_RECORD, now=cluster.now)
    cluster.partitioned = {lagging.node_id}
    step_until(cluster, lambda: len(informed.status()["members"]) == 4)
    cluster.partitioned.add(informed.node_id)
    leader.send("put", b"key", b"value")
    step_until(cluster, lambda: newcomer.status()["durable_index"] > informed.status()["last_index"])
    cluster.down, cluster.partitioned = {leader.node_id}, set()
    assert len(lagging.status()["members"]) == 3

    assert cluster.await_leader(timeout_ms=10_000) is newcomer
    cluster.advance(1_000)
    assert len(lagging.status()["members"]) == 4
    assert lagging.status()["commit_index"] == newcomer.status()["last_index"]


@pytest.fixture
def start_node(tmp_path):
    """Return a function that starts node 2 with a cluster key. Its log has `configuration` at index 5, committed."""

    def start(configuration=OLD_CONFIGURATION):
        log = recovered(last=9)._replace(configurations=((5, pack_configuration(configuration)),))
        keys = NodeKeys((ClusterKeys(tmp_path / "cluster.key").cluster,), SECRETS[2])
        node = SteppedConsensus(recovered=log, keys=keys, members=KEYED_MEMBERS)
        node.receive_from_peer(1, peer.AppendEntries(9, 1, 9, 0, ()))
        assert node.handler.report(node.now)["commit_index"] == 9
        node.advance(2 * Config().election_max_ms)
        return node

    return start


def report(node, latest=JOINT_CONFIGURATION, address=MEMBERS[0].raft_addr, **fields):
    """Deliver a query reply of node 1, whose log has `latest` at index 10."""
    info = peer.NodeInfo(1, CLUSTER, MEMBERS[0].raft_addr, "", (), True, 0, 1)
    info = info._replace(latest_configuration=pack_configuration(latest), latest_configuration_index=10)
    info = info._replace(**fields)
    node.receive(QUERIES, FromPeer((address.encode(),), peer.Header(info.cluster_id, 1, 2, 1, 1), info))


def is_pre_vote_processed(node, sender=4):
    node.receive_from_peer(sender, peer.RequestPreVote(node.term + 1, 11, 1))
    return bool(node.pop_peer_messages(peer.PreVoteReply))


def test_reported_candidate_is_voted_for_and_followed(start_node):
    node = start_node()
    assert not is_pre_vote_processed(node)
    report(node)
    assert node.handler.is_known_key(KEYED_MEMBERS[3].key)
    node.receive_from_peer(4, peer.RequestVote(11, 1, False), term=2)
    assert [(receiver, reply.granted) for receiver, reply in node.pop_peer_messages(peer.VoteReply)] == [(4, True)]
    node.follow(4)
    node.advance(Config().heartbeat_ms)
    node.receive_from_peer(4, HEARTBEAT)
    assert node.pop_peer_messages(peer.HeartbeatReply)


def test_vote_of_reported_node_does_not_count(start_node):
    node = start_node()
    report(node)
    node.receive_from_peer(4, peer.PreVoteReply(2, True))
    assert node.handler.report(node.now)["role"] == "pre-candidate"


def test_reported_node_is_rejected_under_another_leader(start_node):
    node = start_node()
    report(node)
    node.follow(3)
    assert not is_pre_vote_processed(node)


@pytest.mark.parametrize(
    "fields",
    [
        {"address": "127.0.0.1:98"},
        {"cluster_id": CLUSTER + 1},
        {"latest_configuration_index": 4},
        {"configuration": pack_configuration(OLD_CONFIGURATION), "configuration_index": 11},
        {"latest_configuration": b"", "latest_configuration_index": 0},
    ],
    ids=["non-member", "other cluster", "older than own commit", "older than remote commit", "older release"],
)
def test_untrusted_or_outdated_report_admits_no_node(start_node, fields):
    node = start_node()
    report(node, **fields)
    assert not is_pre_vote_processed(node)
    assert not node.handler.is_known_key(KEYED_MEMBERS[3].key)


def test_report_is_dropped_once_a_commit_overtakes_it(start_node):
    node = start_node()
    report(node, latest_configuration_index=5)
    node.advance(Config().heartbeat_ms)
    assert not node.handler._known_nodes._reported_entries


@pytest.mark.parametrize("is_removal_in_own_log", [True, False])
def test_report_does_not_readmit_removed_node(start_node, is_removal_in_own_log):
    """The reporter's entry is from an old term, so its index may exceed the index of the removal."""
    node = start_node(AFTER_REMOVAL if is_removal_in_own_log else OLD_CONFIGURATION)
    if not is_removal_in_own_log:
        report(node, AFTER_REMOVAL, configuration=pack_configuration(AFTER_REMOVAL), configuration_index=8)
    report(node)
    assert not is_pre_vote_processed(node)


def test_report_does_not_replace_key_of_member(start_node):
    node = start_node()
    report(node, Configuration((*KEYED_MEMBERS[:2], KEYED_MEMBERS[2]._replace(key=KEYED_MEMBERS[3].key))))
    assert not node.handler.is_known_key(KEYED_MEMBERS[3].key)
    assert is_pre_vote_processed(node, 3)


def test_uncommitted_removal_does_not_stop_node(start_node):
    node = start_node()
    removal = MemberChangeRecord(1, "removed", 2, MEMBERS[1].raft_addr, "")
    report(node, Configuration((KEYED_MEMBERS[0], *KEYED_MEMBERS[2:]), (), (removal,)))
    node.advance(2_000)
    assert is_pre_vote_processed(node)


@pytest.mark.parametrize("packed", [b"", b"corrupt"])
def test_report_with_corrupt_configuration_is_malformed(packed):
    info = peer.NodeInfo(1, CLUSTER, "a:1", "", (), True, 0, 1, latest_configuration=packed)
    with pytest.raises(Malformed):
        peer.unpack(peer.pack(peer.Header(CLUSTER, 1, 2, 1, 1), info._replace(latest_configuration_index=1)))

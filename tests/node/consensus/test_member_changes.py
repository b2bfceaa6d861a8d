"""The leader's side of membership changes: admitting nodes and updating their addresses."""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.errors import InvalidArgument, MemberNotFound, MembersChanging, NoLeader, Rejected
from danube_raft.node.consensus.membership.discovery import JOIN_INTERVAL_MS
from danube_raft.node.consensus.membership.member_changes import CATCH_UP_CHECK_INTERVAL_MS, MAX_JOINING_NODES
from danube_raft.node.consensus.peers.address_queries import MAX_REPLY_AGE_MS
from danube_raft.node.handler import KV, LINKS, QUERIES, FromPeer, LinkDown, SetPeers
from danube_raft.wire import local, peer
from danube_raft.wire.codec import pack, unpack
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, pack_configuration
from tests.support.stepped.etcd_member_cluster import EtcdMemberCluster
from tests.support.stepped.stepped_consensus import CLUSTER, FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus


def complete_change(node, action, address, *, learner=False):
    """Request a change, let the other nodes store everything, and return the last reply to the repeated request."""
    for request in (1, 2, 3):
        node.receive(KV, local.LeaderRequest(request, ("change_members", action, address, learner, "", True)))
        for _ in range(2):  # a change of voters takes two entries
            for other in (1, 3):
                node.receive_from_peer(
                    other, peer.AppendReply(True, node.handler.report(node.now)["last_index"], 0, 0, True)
                )
    reply = node.pop_sent(local.LeaderResult)[-1]
    code, response = reply.response
    assert code == 0, response
    assert response["done"], response
    return response


def test_adding_existing_learner_promotes_it():
    """Without --learner, `members add` means a voter, whatever the node was before."""
    node = SteppedConsensus()
    node.win_election()
    complete_change(node, "demote", "127.0.0.1:3")
    assert complete_change(node, "add", "127.0.0.1:3", learner=True)["kind"] == "learner"
    assert complete_change(node, "add", "127.0.0.1:3")["kind"] == "voter"


def test_adding_voter_as_learner_is_rejected():
    node = SteppedConsensus()
    node.win_election()
    assert "members demote 127.0.0.1:3" in rejection_reason(node, "add", "127.0.0.1:3", True)


def test_removed_node_sending_join_is_not_readmitted():
    """Regression: it rejoined before learning of its removal, then exited and left the cluster without a quorum."""
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(1, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.LeaderRequest(1, ("change_members", "remove", MEMBERS[2].raft_addr, False, "", False)))
    (reply,) = node.pop_sent(local.LeaderResult)
    assert reply.response[0] == 0, reply
    node.receive_from_peer(1, peer.AppendReply(True, 3, 0, 0, True))
    node.receive_from_peer(1, peer.AppendReply(True, 4, 0, 0, True))
    node.advance_as_leader(6_000)
    (*_, links) = node.pop_sent(SetPeers)
    assert dict(links.addresses).keys() == {1}
    for sender in (3, 4):
        member = MEMBERS[sender - 1]
        node.receive_from_peer(sender, peer.Join(VOTER, member.raft_addr, member.client_addr, ()))
    node.tick()
    (links,) = node.pop_sent(SetPeers)
    assert dict(links.addresses).keys() == {1, 4}


def test_member_add_still_returns_node_id_after_new_node_stops_responding():
    """A reply without a node ID tells the client that nothing has started."""
    node, new_member = SteppedConsensus(config=replace(Config(), seed_nodes=("a:1",))), MEMBERS[3]
    node.win_election()

    def add():
        node.receive(KV, local.LeaderRequest(1, ("change_members", "add", new_member.raft_addr)))
        code, response = node.pop_sent(local.LeaderResult)[-1].response
        assert code == 0, response
        return response["node_id"]

    assert add() == 0
    info = peer.NodeInfo(4, 0, new_member.raft_addr, new_member.client_addr, ("a:1",), False, 0, 1)
    node.receive(QUERIES, FromPeer((new_member.raft_addr.encode(),), peer.Header(0, 4, 2, 0, 0), info))
    assert add() == 4
    node.advance_as_leader(MAX_REPLY_AGE_MS + 1, match=2)
    assert add() == 4


def member_addresses(node):
    return [row["raft_addr"] for row in node.handler.report(node.now)["members"]]


def test_leader_with_new_address_updates_configuration():
    """Regression: the other nodes already followed it, but a node that came back later could not find it."""
    node = SteppedConsensus(config=replace(Config(), raft_advertise="moved:2"))
    node.win_election()
    node.receive_from_peer(1, peer.AppendReply(True, 2, 0, 0, True))
    node.advance_as_leader(JOIN_INTERVAL_MS)
    assert member_addresses(node) == [MEMBERS[0].raft_addr, "moved:2", MEMBERS[2].raft_addr]


def test_member_address_changes_once_new_leader_commits():
    node = SteppedConsensus()
    node.follow(1)
    node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, ()))
    node.win_election()
    join = peer.Join(VOTER, "moved:3", MEMBERS[2].client_addr, ())
    node.receive_from_peer(3, join)
    assert "moved:3" not in member_addresses(node)
    node.receive_from_peer(1, peer.AppendReply(True, 2, 0, 0, True))
    node.receive_from_peer(3, join)
    assert "moved:3" in member_addresses(node)


def test_membership_request_in_other_release_format_gets_error_response():
    """Regression: such a request crashed the leader's consensus process."""
    node = SteppedConsensus()
    node.win_election()
    requests = {
        (
            "change_members",
            "remove",
            "nobody:1",
        ): MemberNotFound.code,  # an older version knows fewer arguments
        ("change_members", "remove", "nobody:1", False, "", False, "new"): MemberNotFound.code,
        ("change_members", 7): InvalidArgument.code,
        ("change_members",): InvalidArgument.code,
        ("a later question", 1): InvalidArgument.code,
    }
    for request, code in requests.items():
        node.receive_from_peer(3, peer.AskLeader((3, 1, 1), pack(request)))
        ((_, reply),) = node.pop_peer_messages(peer.LeaderReply)
        assert unpack(reply.answer)[0] == code


def test_leader_caps_number_of_nodes_joining_at_once():
    node = SteppedConsensus()
    node.win_election()
    for sender in range(10, 10 + 2 * MAX_JOINING_NODES):
        node.receive_from_peer(sender, peer.Join(VOTER, f"new:{sender}", f"new:{sender + 100}", ()))
    node.tick()
    *_, links = node.pop_sent(SetPeers)
    assert len(links.addresses) == 2 + MAX_JOINING_NODES


@pytest.mark.parametrize(("level", "should_join"), [(9, False), (10, True)])
def test_node_below_feature_level_cannot_join(level, should_join, caplog):
    """Regression: it became a voter, exited at the first entry that it could not apply, and was missing from the
    quorum.
    """
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(1, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.Applied(0, feature_level=10))
    new_member = MEMBERS[3]
    node.receive_from_peer(4, peer.Join(VOTER, new_member.raft_addr, new_member.client_addr, (), feature_level=level))
    node.receive_from_peer(4, peer.AppendReply(True, 2, 0, 0, True))
    node.advance_as_leader(CATCH_UP_CHECK_INTERVAL_MS)
    assert (new_member.raft_addr in member_addresses(node)) == should_join
    assert ("install the version that the other nodes run" in caplog.text) != should_join


def test_empty_node_at_member_address_is_reported_as_data_loss():
    node = SteppedConsensus()
    info = peer.NodeInfo(9, CLUSTER, MEMBERS[2].raft_addr, MEMBERS[2].client_addr, (), False, 0, 1)
    header = peer.Header(CLUSTER, 9, 2, 0, 1)
    node.receive(QUERIES, FromPeer((MEMBERS[2].raft_addr.encode(),), header, info))
    assert f"The data of {MEMBERS[2].raft_addr} is lost" in node.handler.report(node.now)["lost"]


def rejection_reason(node, *request):
    """The reason why the leader rejects a change."""
    node.receive(KV, local.LeaderRequest(1, ("change_members", *request)))
    (reply,) = node.pop_sent(local.LeaderResult)
    code, reason = reply.response
    assert code
    return str(reason)


def test_rejected_membership_change_names_unreachable_member():
    node = SteppedConsensus()
    node.win_election()
    node.advance_as_leader(Config().election_min_ms + 1)
    reason = rejection_reason(node, "remove", MEMBERS[0].raft_addr, False, "", False)
    assert reason.startswith(
        "after this change, 2 of 2 voters must be reachable, but 127.0.0.1:3 (node 3) is not. Start it, "
        "or remove it first."
    )


def test_last_voter_cannot_be_removed_even_with_force():
    configurations = ((1, pack_configuration(Configuration(MEMBERS[1:2]))),)
    node = SteppedConsensus(recovered=FIRST_ENTRY_ONLY._replace(configurations=configurations))
    node.win_election()
    for force in (False, True):
        reason = rejection_reason(node, "remove", MEMBERS[1].raft_addr, False, "", force)
        assert reason.startswith(
            "the last voter cannot be removed or demoted: add another voter or promote a learner first"
        )


def test_rejected_leadership_transfer_states_the_reason():
    node = SteppedConsensus()
    node.win_election()
    node.advance_as_leader(Config().election_min_ms, match=0)
    requirement = "become leader now: the target must be a voter that is reachable and nearly caught up"
    assert rejection_reason(node, "transfer", "", False, "", False) == f"no other member can {requirement}"
    assert rejection_reason(node, "transfer", "1", False, "", False) == f"1 cannot {requirement}"
    node.receive_from_peer(1, peer.AppendReply(True, 2, 0, 0, True))
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.LeaderRequest(1, ("change_members", "transfer", "1", False, "", False)))
    node.pop_sent(local.LeaderResult)
    reason = rejection_reason(node, "transfer", "3", False, "", False)
    assert reason == "a leadership transfer to 127.0.0.1:1 (node 1) is in progress; try again when it has finished"


def request_change(node, action, member, force=False):
    """Send one request to the leader. Returns the error code of its reply, or 0."""
    node.receive(KV, local.LeaderRequest(1, ("change_members", action, member, False, "", force)))
    (reply,) = node.pop_sent(local.LeaderResult)
    return reply.response[0]


def acknowledge_log(node, *followers):
    for follower in followers:
        node.receive_from_peer(
            follower, peer.AppendReply(True, node.handler.report(node.now)["last_index"], 0, 0, True)
        )


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("action", ["remove", "demote"])
def test_membership_change_before_first_commit_of_term_is_retryable(action, force):
    node = SteppedConsensus()
    node.win_election()
    assert request_change(node, action, "1", force) == NoLeader.code
    acknowledge_log(node, 1, 3)
    assert request_change(node, action, "1", force) == 0


@pytest.mark.parametrize(("action", "member"), [("remove", "3"), ("demote", "3"), ("transfer", "1")])
def test_membership_request_is_retryable_until_slow_voter_acks_new_leader(action, member):
    """Each request depends on node 1, which responds later than node 3."""
    node = SteppedConsensus()
    node.win_election()
    acknowledge_log(node, 3)
    assert request_change(node, action, member) == NoLeader.code
    acknowledge_log(node, 1)
    assert request_change(node, action, member) == 0


@pytest.mark.parametrize(("action", "member"), [("remove", "1"), ("transfer", "3")])
def test_membership_request_that_needs_a_silent_voter_is_rejected(action, member):
    node = SteppedConsensus()
    node.win_election()
    acknowledge_log(node, 1)
    node.advance_as_leader(Config().election_min_ms + 1, match=2)
    assert request_change(node, action, member) == Rejected.code


def test_leadership_transfer_to_learner_is_rejected():
    node = SteppedConsensus()
    node.win_election()
    acknowledge_log(node, 1, 3)
    complete_change(node, "demote", "3")
    assert request_change(node, "transfer", "3") == Rejected.code


def test_membership_request_to_removed_leader_is_retryable():
    """The removal is reported as complete while that leader still transfers leadership."""
    node = SteppedConsensus()
    node.win_election()
    acknowledge_log(node, 1, 3)
    complete_change(node, "remove", "2")
    successor = node.pop_peer_messages(peer.TimeoutNow)[0][0]
    other = "3" if successor == 1 else "1"
    assert request_change(node, "remove", other) == NoLeader.code
    assert request_change(node, "transfer", other) == NoLeader.code


def test_concurrent_membership_change_is_rejected():
    node = SteppedConsensus()
    node.win_election()
    acknowledge_log(node, 1, 3)
    assert request_change(node, "demote", "1") == 0
    assert request_change(node, "demote", "3") == MembersChanging.code


def test_new_leader_defers_join_until_first_commit_without_warning(caplog):
    node, new_member = SteppedConsensus(), MEMBERS[3]
    node.win_election()
    node.receive_from_peer(4, peer.Join(VOTER, new_member.raft_addr, new_member.client_addr, ()))
    acknowledge_log(node, 4)
    node.advance_as_leader(CATCH_UP_CHECK_INTERVAL_MS, match=0)
    assert new_member.raft_addr not in member_addresses(node)
    assert "cannot join" not in caplog.text
    acknowledge_log(node, 1)
    node.advance_as_leader(CATCH_UP_CHECK_INTERVAL_MS, match=2)
    assert new_member.raft_addr in member_addresses(node)


def test_new_leader_does_not_count_crashed_leader_as_healthy():
    """Without node 3, a quorum would need node 1, which sent a message less than an election timeout ago."""
    node = SteppedConsensus()
    node.follow(1)
    crashed_at = node.now
    node.receive(LINKS, LinkDown(1))
    node.win_election()
    acknowledge_log(node, 3)
    assert node.now - crashed_at < Config().election_min_ms
    assert request_change(node, "remove", "3") == NoLeader.code
    assert request_change(node, "remove", "1") == 0


def test_new_leader_does_not_replace_member_before_its_first_ack():
    node, new_member = SteppedConsensus(), MEMBERS[3]
    node.win_election()
    acknowledge_log(node, 3)
    node.receive_from_peer(4, peer.Join(VOTER, new_member.raft_addr, new_member.client_addr, (1,)))
    acknowledge_log(node, 4)
    node.advance(CATCH_UP_CHECK_INTERVAL_MS)
    assert new_member.raft_addr not in member_addresses(node)


def test_promotion_before_first_ack_of_learner_is_retryable():
    members = (MEMBERS[1], MEMBERS[2]._replace(kind=LEARNER))
    recovered = FIRST_ENTRY_ONLY._replace(configurations=((1, pack_configuration(Configuration(members))),))
    node = SteppedConsensus(recovered=recovered, members=members)
    node.tick()
    node.term += 1  # the only voter has elected itself
    assert request_change(node, "promote", "3") == NoLeader.code
    acknowledge_log(node, 3)
    assert request_change(node, "promote", "3") == 0


def test_leader_keeps_its_boot_nonce_in_final_heartbeat_to_removed_member():
    """With another nonce, the member would restart its history check, and not learn that its removal is committed."""
    node = SteppedConsensus()
    node.win_election()
    acknowledge_log(node, 1, 3)
    complete_change(node, "remove", "3")
    (nonce,) = {message.boot_nonce for _, message in node.pop_peer_messages(peer.AppendEntries)}
    last = [message for receiver, message in node.pop_peer_messages(peer.Heartbeat) if receiver == 3][-1]
    assert last.commit_index == node.handler.report(node.now)["last_index"]
    assert last.boot_nonce == nonce != 0


def test_replacement_keeps_old_member_while_new_member_is_down():
    cluster = EtcdMemberCluster()
    new_node_id = cluster.start(4).node_id
    cluster.until(lambda: new_node_id in cluster.configuration.voters)
    cluster.down.add(new_node_id)
    cluster.advance(5_000)
    code, _, response = cluster.call(cluster.await_leader(), "change_members", "add", "host4:2380", False, "3")
    cluster.advance(1_000)
    assert (code, response["done"], len(cluster.configuration.voters)) == (0, False, 4)

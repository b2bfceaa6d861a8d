"""How a member treats a second node with another member's ID, and how a node finds that it is the copy."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import DataDirCopied
from danube_raft.node.handler import QUERIES, FromPeer, PeerQuery, SetPeers
from danube_raft.node.readiness import missing_member_reasons
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, Configuration, MemberChangeRecord, pack_configuration
from tests.support.stepped.stepped_consensus import CLUSTER, FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus

_, OWN_ADDRESS, ADDRESS_3, OTHER_ADDRESS = (member.raft_addr for member in MEMBERS)
ORIGINAL = {"boot_epoch": 5, "boot_nonce": 1}
COPY = {"boot_epoch": 50, "boot_nonce": 2}
JOIN = peer.Join(VOTER, OTHER_ADDRESS, "", ())
PRE_VOTE = peer.RequestPreVote(9, 9, 1)
MOVE_DELAY_MS = Config().election_min_ms + Config().election_max_ms


def respond(node, address, node_id, boot, cluster_id=CLUSTER, **fields):
    """Respond to the pending queries of `address`."""
    info = peer.NodeInfo(node_id, cluster_id, address, "", (), True, 0, 0)._replace(**fields)
    header = peer.Header(cluster_id, node_id, 2, 1, **boot)
    for query in [
        query for query in node.peek(PeerQuery) if query.address == address and type(query.message) is peer.GetNodeInfo
    ]:
        node.sent.remove((QUERIES, query))
        node.receive(QUERIES, FromPeer((address.encode(),), header, info._replace(nonce=query.message.nonce)))


def link_address(node):
    return node.handler._known_nodes.addresses[3]


def send_joins(node, duration_ms, between=lambda: None):
    for _ in range(duration_ms // 100):
        node.receive_from_peer(3, JOIN, **COPY)
        between()
        node.advance(100)


def is_admitted(node, address, boot):
    """Node 3 requests a pre-vote, and responds at `address`."""
    node.receive_from_peer(3, PRE_VOTE, **boot)
    respond(node, address, 3, boot)
    return bool(node.pop_peer_messages(peer.PreVoteReply))


@pytest.fixture
def node():
    node = SteppedConsensus()
    node.are_senders_at_their_addresses = False
    return node


@pytest.mark.parametrize("boot_epoch", [4, 5, 50])
@pytest.mark.parametrize("is_original_known", [False, True])
def test_copy_is_ignored_whatever_its_epoch(node, caplog, boot_epoch, is_original_known):
    assert not is_original_known or is_admitted(node, ADDRESS_3, ORIGINAL)
    for _ in range(2):
        node.receive_from_peer(3, peer.RequestVote(9, 8, True), term=9, boot_epoch=boot_epoch, boot_nonce=2)
        respond(node, ADDRESS_3, 3, ORIGINAL)
    assert (node.pop_sent(local.Write), node.rejected_messages) == ([], 2)
    assert is_admitted(node, ADDRESS_3, ORIGINAL)
    assert not node.pop_peer_messages(peer.LaterBoot)
    assert caplog.text.count(f"{ADDRESS_3} (node 3) and another node run on copies") == (boot_epoch >= 5)


def test_member_moves_only_after_its_address_has_been_unresponsive(node):
    send_joins(node, 2 * MOVE_DELAY_MS, lambda: respond(node, ADDRESS_3, 3, ORIGINAL))
    send_joins(node, MOVE_DELAY_MS)
    assert link_address(node) == ADDRESS_3
    send_joins(node, 100)
    assert is_admitted(node, OTHER_ADDRESS, COPY)


def test_leader_stores_nothing_from_a_copy_with_the_stored_address():
    node = SteppedConsensus()
    node.win_election()
    node.advance_as_leader(100, match=2)
    node.are_senders_at_their_addresses = False
    node.receive_from_peer(3, peer.Join(VOTER, ADDRESS_3, "copy:1", ()), **COPY)
    respond(node, ADDRESS_3, 3, ORIGINAL)
    assert not node.pop_sent(local.Write)


def test_pause_does_not_count_as_unresponsive_time(node):
    send_joins(node, 100)
    node.now += MOVE_DELAY_MS
    send_joins(node, 200)
    assert link_address(node) == ADDRESS_3


def test_follower_leaves_a_move_to_its_leader(node):
    respond(node, MEMBERS[0].raft_addr, 1, {"boot_epoch": 1})
    send_joins(node, 2 * MOVE_DELAY_MS, lambda: node.follow(1))
    assert link_address(node) == ADDRESS_3


def test_boot_from_before_a_move_is_never_admitted_again(node):
    assert is_admitted(node, ADDRESS_3, ORIGINAL)
    send_joins(node, 2 * MOVE_DELAY_MS)
    assert is_admitted(node, OTHER_ADDRESS, COPY)
    for _ in range(6):
        assert not is_admitted(node, ADDRESS_3, ORIGINAL)
        node.advance(1_000)
    assert link_address(node) == ADDRESS_3
    assert not node.pop_peer_messages(peer.LaterBoot), "a leaderless node cannot tell which of the two is the copy"


@pytest.mark.parametrize(("boot_epoch", "later_epoch"), [(4, 5), (5, 6)])
def test_old_copy_at_the_members_address_must_take_a_new_id(node, boot_epoch, later_epoch):
    assert is_admitted(node, ADDRESS_3, ORIGINAL)
    assert not is_admitted(node, ADDRESS_3, {"boot_epoch": boot_epoch, "boot_nonce": 2})
    assert node.pop_peer_messages(peer.LaterBoot) == [(3, peer.LaterBoot(later_epoch))]


def test_copy_exits_if_the_original_responds(node):
    node.advance(Config().election_min_ms)
    with pytest.raises(DataDirCopied, match=f"the member at {OWN_ADDRESS} run on copies of one data directory"):
        respond(node, OWN_ADDRESS, 2, {"boot_epoch": 4, "boot_nonce": 1})


def test_copy_with_a_new_id_exits_if_its_old_id_responds():
    """A copy of a running node's files may be torn, and then rejoins in place of the original."""
    node = SteppedConsensus(4, replaces=(3,))
    with pytest.raises(DataDirCopied):
        respond(node, ADDRESS_3, 3, ORIGINAL)


def test_node_at_a_reported_address_prevails_only_with_a_leader(node):
    members = (MEMBERS[0], MEMBERS[1]._replace(raft_addr=OTHER_ADDRESS), MEMBERS[2])

    def find_duplicate(leader_id):
        node.advance(1_000)
        respond(node, ADDRESS_3, 3, ORIGINAL, configuration=pack_configuration(Configuration(members)))
        respond(node, OTHER_ADDRESS, 2, ORIGINAL, leader_id=leader_id)

    find_duplicate(0)
    with pytest.raises(DataDirCopied):
        find_duplicate(3)


def test_leader_of_copies_finds_its_original_through_a_silent_member():
    move = MemberChangeRecord(5, "moved", 2, OWN_ADDRESS, f"it was {OTHER_ADDRESS}")
    configuration = pack_configuration(Configuration(MEMBERS[:3], history=(move,)))
    node = SteppedConsensus(recovered=FIRST_ENTRY_ONLY._replace(configurations=((1, configuration),)))
    node.win_election()
    node.advance_as_leader(3_000, match=2)
    originals = (MEMBERS[0], MEMBERS[1]._replace(raft_addr=OTHER_ADDRESS), MEMBERS[2])
    respond(node, ADDRESS_3, 3, ORIGINAL, configuration=pack_configuration(Configuration(originals)))
    with pytest.raises(DataDirCopied):
        respond(node, OTHER_ADDRESS, 2, ORIGINAL, leader_id=3)


def test_node_that_is_too_old_is_ignored_until_it_is_upgraded(node, caplog):
    for _ in range(2):
        node.receive_from_peer(3, PRE_VOTE, **ORIGINAL)
        respond(node, ADDRESS_3, 3, ORIGINAL, feature_level=peer.TOO_OLD)
        node.advance(1_000)
    assert not node.pop_peer_messages(peer.PreVoteReply)
    assert 3 not in dict(node.pop_sent(SetPeers)[-1].addresses)
    (reason,) = missing_member_reasons(node.handler.report(node.now))
    assert f"{ADDRESS_3} (node 3) is too old" in reason.text
    assert caplog.text.count(reason.text) == 1

    assert is_admitted(node, ADDRESS_3, {"boot_epoch": 6, "boot_nonce": 2})
    assert 3 in dict(node.pop_sent(SetPeers)[-1].addresses)
    assert "too_old" not in node.handler.report(node.now)

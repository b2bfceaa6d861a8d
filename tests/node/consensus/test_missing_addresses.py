"""Members without a client address, and a node whose Raft address no other node can connect to.

- A missing client address identifies no member.
- A cluster with several members contains no member that advertises a wildcard or port 0.
"""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid, Rejected
from danube_raft.node.consensus.membership.member_changes import CATCH_UP_CHECK_INTERVAL_MS
from danube_raft.node.handler import KV, PeerQuery, SetPeers
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, Configuration, pack_configuration
from tests.support.stepped.stepped_consensus import FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus

UNREACHABLE_ADDRESSES = ["0.0.0.0:2380", "localhost:0"]


def start(members, **settings):
    log = FIRST_ENTRY_ONLY._replace(configurations=((1, pack_configuration(Configuration(members))),))
    return SteppedConsensus(config=replace(Config(), **settings), members=members, recovered=log)


def status(node):
    return node.handler.report(node.now)


def test_joining_node_without_client_address_replaces_no_member():
    members = [member._replace(client_addr="") for member in MEMBERS]
    node = start((members[0], MEMBERS[1], members[2]))
    node.win_election()
    for _ in range(4):
        node.receive_from_peer(4, peer.Join(VOTER, members[3].raft_addr, "", ()))
        for sender in (1, 3, 4):
            node.receive_from_peer(sender, peer.AppendReply(True, status(node)["last_index"], 0, 0, True))
        node.advance(CATCH_UP_CHECK_INTERVAL_MS)
    assert sorted(row["node_id"] for row in status(node)["members"]) == [1, 2, 3, 4]


@pytest.mark.parametrize("address", UNREACHABLE_ADDRESSES)
def test_only_member_may_move_to_any_address_but_cannot_grow(address):
    node = start((MEMBERS[1],), raft_advertise=address)
    node.advance(5_000)
    assert [row["raft_addr"] for row in status(node)["members"]] == [address]
    assert not node.pop_sent(PeerQuery), "an unrelated node may have taken the previous port"
    node.receive(KV, local.LeaderRequest(1, ("change_members", "add", MEMBERS[3].raft_addr)))
    code, message = node.pop_sent(local.LeaderResult)[-1].response
    assert (code, f"advertises {address}" in message) == (Rejected.code, True)
    node.receive_from_peer(4, peer.Join(VOTER, MEMBERS[3].raft_addr, "", ()))
    node.tick()
    assert not any(links.addresses for links in node.pop_sent(SetPeers))


@pytest.mark.parametrize("address", UNREACHABLE_ADDRESSES)
def test_member_with_peers_exits_if_they_cannot_connect(address):
    with pytest.raises(ConfigInvalid, match=f"advertises {address}"):
        start(MEMBERS[:3], raft_advertise=address).advance(1_000)

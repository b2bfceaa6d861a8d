"""Authorization on the Raft port with a cluster key, tested with real sockets and every kind of message."""

import secrets
from collections import Counter
from contextlib import closing
from time import monotonic

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.node.consensus.membership.address_claims import has_stored_refutation
from danube_raft.node.consensus.membership.discovery import QUERY_INTERVAL_MS
from danube_raft.node.consensus.peers.known_nodes import MAX_TERM_INCREASE
from danube_raft.node.handler import KV, LINKS, PEERS, QUERIES, FromPeer, PeerQuery, SetPeers, ToPeer
from danube_raft.node.transport.authenticator import Authenticator
from danube_raft.node.transport.peers import PeerPort
from danube_raft.wire import local, peer
from danube_raft.wire.credentials import (
    CLIENT_PORT_LABEL,
    JOINING_NODE_KEY_LABEL,
    PEER_PORT_LABEL,
    NodeKeys,
    derive_secret,
    public_key,
)
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    pack_configuration,
    unpack_configuration,
)
from tests.support.compatibility.wire_samples import PEER
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.stepped.stepped_consensus import CLUSTER, FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus

WAIT_S = 5.0
REJECTION_WAIT_S = 0.5
"""Long enough for a connection on one machine."""

SECRETS = {member.node_id: bytes([member.node_id]) * 32 for member in MEMBERS}
KEYED_MEMBERS = tuple(member._replace(key=public_key(SECRETS[member.node_id])) for member in MEMBERS)
NODE_INFO_REQUEST = peer.GetNodeInfo(1)
HEARTBEAT = peer.Heartbeat(0, 0, 0)


@pytest.fixture
def keys(tmp_path):
    return ClusterKeys(tmp_path / "cluster.key")


@pytest.fixture
def node(keys):
    """Node 2 of three."""
    first = FIRST_ENTRY_ONLY._replace(configurations=((1, pack_configuration(Configuration(KEYED_MEMBERS[:3]))),))
    node_keys = NodeKeys((keys.cluster,), SECRETS[2])
    config = Config(seed_nodes=("127.0.0.1:1",))
    return SteppedConsensus(config=config, recovered=first, keys=node_keys, members=KEYED_MEMBERS[:3])


def rejection_count(node):
    return int(node.handler.report(node.now)["counters"].get("peer_messages_refused", 0))


def remove_node_3(node):
    """Node 1, the leader, has committed the removal."""
    remaining_configuration = pack_configuration(Configuration(KEYED_MEMBERS[:2]))
    node.term = 2
    node.receive_from_peer(
        1, peer.AppendEntries(1, 1, 1, 0, (Entry(2, 2, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, remaining_configuration),))
    )
    node.receive_from_peer(1, peer.AppendEntries(2, 2, 2, 0, ()))


class RaftPort:
    """The Raft port of a stepped node."""

    def __init__(self, node, keys):
        self.node, self._keys = node, keys
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        self._context = zmq.Context()
        counters = Counter()
        self._authenticator = Authenticator(self._context, counters, node.handler.is_known_key)
        node_keys = NodeKeys((keys.cluster,), SECRETS[2])
        self._port = PeerPort(self._context, Config(raft_listen=self._address), counters, node_keys)
        self._clients = []

    def connect(self, secret, keys=None):
        """Connect with this secret key; None connects without a key."""
        client = self._context.socket(zmq.DEALER)
        self._clients.append(client)
        client.linger = 0
        if secret is not None:
            (keys or self._keys).authenticate(client, secret, PEER_PORT_LABEL)
        client.connect(f"tcp://{self._address}")
        return client

    def send(self, client, sender, message):
        """Send a message that claims to come from `sender`."""
        client.send(peer.pack(peer.Header(CLUSTER, sender, 2, 2, 1), message))

    def pump(self, until, wait_s=WAIT_S):
        """Pass messages in both directions until the condition holds."""
        deadline = monotonic() + wait_s
        poller = zmq.Poller()
        for endpoint in (self._authenticator, self._port):
            poller.register(endpoint.socket, zmq.POLLIN)
        while not until() and monotonic() < deadline:
            poller.poll(20)
            while self._authenticator.receive() is not None:
                pass
            while (messages := self._port.receive()) is not None:
                self.node.receive(PEERS, *messages)
            self._port.send([message for edge, message in self.node.sent if edge == PEERS])
            self.node.sent = [item for item in self.node.sent if item[0] != PEERS]

    def close(self):
        for client in self._clients:
            client.close()
        self._authenticator.close()
        self._port.close()
        self._context.term()


@pytest.fixture
def port(node, keys):
    with closing(RaftPort(node, keys)) as port:
        yield port


def test_raft_port_rejects_unknown_keys_and_access_keys(port, keys, tmp_path):
    other_keys = ClusterKeys(tmp_path / "other.key")
    clients = [
        port.connect(None),
        port.connect(secrets.token_bytes(32)),
        port.connect(keys.admin),
        port.connect(derive_secret(keys.cluster.secret, CLIENT_PORT_LABEL)),
        port.connect(derive_secret(other_keys.cluster.secret, JOINING_NODE_KEY_LABEL)),
        port.connect(derive_secret(other_keys.cluster.secret, JOINING_NODE_KEY_LABEL), other_keys),
        port.connect(SECRETS[4]),
    ]
    for client in clients:
        port.send(client, 3, NODE_INFO_REQUEST)
    port.pump(lambda: any(client.poll(0) for client in clients), REJECTION_WAIT_S)
    assert not any(client.poll(0) for client in clients)
    assert rejection_count(port.node) == 0


def test_cluster_key_without_node_key_permits_only_discovery_queries(port, keys):
    client = port.connect(derive_secret(keys.cluster.secret, JOINING_NODE_KEY_LABEL))
    port.send(client, 3, NODE_INFO_REQUEST)
    port.pump(lambda: client.poll(0))
    _, info = peer.unpack(client.recv())
    assert info.key == public_key(SECRETS[2])
    port.send(client, 3, HEARTBEAT)
    port.pump(lambda: rejection_count(port.node))
    assert rejection_count(port.node) == 1


def test_member_key_is_accepted_until_removal(port):
    client = port.connect(SECRETS[3])
    port.send(client, 3, peer.RequestPreVote(3, 9, 2))
    port.pump(lambda: port.node.pop_peer_messages(peer.PreVoteReply))
    remove_node_3(port.node)
    port.node.sent.clear()
    messages = [HEARTBEAT, NODE_INFO_REQUEST]
    for number, message in enumerate(messages, start=1):
        port.send(client, 3, message)
        port.pump(lambda number=number: rejection_count(port.node) == number)
        assert rejection_count(port.node) == number
    assert port.node.pop_sent(ToPeer) == []
    reconnected = port.connect(SECRETS[3])
    port.send(reconnected, 3, NODE_INFO_REQUEST)
    port.pump(lambda: reconnected.poll(0), REJECTION_WAIT_S)
    assert not reconnected.poll(0)


@pytest.mark.parametrize("message", PEER, ids=lambda message: type(message).__name__)
def test_message_with_forged_sender_is_rejected(node, message):
    """Requests that non-members may send get the same reply whatever sender they claim."""
    node.sent.clear()
    header = peer.Header(CLUSTER, 1, 2, 2, 1)
    node.receive(PEERS, FromPeer((b"p",), header, message, KEYED_MEMBERS[2].key))
    is_allowed = isinstance(message, peer.GetNodeInfo | peer.PrepareInit | peer.Invite)
    assert rejection_count(node) == (not is_allowed)
    assert {edge for edge, _ in node.sent} <= ({PEERS} if is_allowed else set())


def test_huge_term_jump_is_rejected(node):
    """A term near the limit would be persisted, and no later term would be available."""
    node.receive_from_peer(3, peer.RequestVote(9, 2, False), term=1 + MAX_TERM_INCREASE + 1)
    assert rejection_count(node) == 1
    assert node.handler.report(node.now)["term"] == 1


def test_removed_leader_can_still_transfer_leadership(node):
    """It leads until its removal is committed.

    Without its last message the others would wait for an election timeout.
    """
    node.follow(3)
    remaining_configuration = pack_configuration(Configuration(KEYED_MEMBERS[:2]))
    entry = Entry(2, 2, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, remaining_configuration)
    node.receive_from_peer(3, peer.AppendEntries(1, 1, 1, 0, (entry,)))
    node.receive_from_peer(3, peer.Heartbeat(1, 2, 0))
    assert rejection_count(node) == 0
    node.receive_from_peer(3, peer.Heartbeat(2, 2, 0))
    assert rejection_count(node) == 1
    node.sent.clear()
    node.receive_from_peer(3, peer.TimeoutNow())
    assert rejection_count(node) == 1
    assert any(isinstance(item.message, peer.RequestVote) for item in node.peek(ToPeer))


def deliver_query_reply(node, node_id, key, address):
    """Deliver the reply to the leader's query of this address."""
    info = peer.NodeInfo(node_id, CLUSTER, address, "127.0.0.1:99", ("h:1",), False, 1, 1, key=key)
    header = peer.Header(CLUSTER, node_id, 2, 1, 1)
    node.receive(QUERIES, FromPeer((address.encode(),), header, info))


def try_join(node, keys, address, replaces=(3,), client_address="127.0.0.1:99"):
    """Node 4 requests to join from this address. Returns whether the leader connects to it."""
    join = peer.Join(VOTER, address, client_address, replaces, KEYED_MEMBERS[3].key)
    joining_key = public_key(derive_secret(keys.cluster.secret, JOINING_NODE_KEY_LABEL))
    node.receive(PEERS, FromPeer((b"p",), peer.Header(CLUSTER, 4, 2, 0, 1), join, joining_key))
    peers = [message for edge, message in node.sent if edge == LINKS and hasattr(message, "addresses")]
    return any(4 in dict(update.addresses) for update in peers)


def test_cluster_key_alone_does_not_permit_join(node, keys):
    """A removed node still has the cluster key."""
    node.win_election()
    assert not try_join(node, keys, "127.0.0.1:98")
    deliver_query_reply(node, 4, KEYED_MEMBERS[3].key, "127.0.0.1:98")
    assert not try_join(node, keys, "127.0.0.1:98")


def test_join_is_accepted_only_after_node_answers_query_at_claimed_address(node, keys):
    node.win_election()
    address = KEYED_MEMBERS[2].raft_addr
    assert not try_join(node, keys, address)
    assert address in [query.address for query in node.pop_sent(PeerQuery)]
    deliver_query_reply(node, 3, KEYED_MEMBERS[2].key, address)
    assert not try_join(node, keys, address), "another node responds at that address"
    deliver_query_reply(node, 4, KEYED_MEMBERS[3].key, address)
    assert try_join(node, keys, address)


def test_joining_node_replaces_only_member_at_its_address(node, keys):
    """The joining node claims to replace node 1, which responds, and has the address of node 3, which does not."""
    node.win_election()
    address = KEYED_MEMBERS[2].raft_addr
    deliver_query_reply(node, 4, KEYED_MEMBERS[3].key, address)
    voter_ids = set()
    for _ in range(40):
        try_join(node, keys, address, replaces=(1,))
        header = peer.Header(CLUSTER, 4, 2, 2, 1)
        last_index = node.handler.report(node.now)["last_index"]
        ack = peer.AppendReply(True, last_index, 0, 0, True)
        node.receive(PEERS, FromPeer((b"p",), header, ack, KEYED_MEMBERS[3].key))
        deliver_query_reply(node, 4, KEYED_MEMBERS[3].key, address)
        node.advance_as_leader(100, match=last_index)
        entries = [entry for write in node.pop_sent(local.Write) for entry in write.entries]
        voter_ids.update(
            member.node_id
            for entry in entries
            if entry.kind == KIND_CONFIGURATION
            for member in unpack_configuration(entry.payload).members
            if member.kind == VOTER
        )
    assert voter_ids == {1, 2, 4}


@pytest.mark.parametrize("is_invited", [False, True])
def test_node_replaces_no_owner_of_its_client_address(node, keys, is_invited):
    """The joining node has the Raft address of node 3 and the client address of node 1. Neither responds."""
    node.win_election()
    core = node.handler._state.core
    member_changes = node.handler._discovery._member_changes
    address = KEYED_MEMBERS[2].raft_addr
    if is_invited:
        member_changes.invited_addresses[4] = address
    try_join(node, keys, address, (), KEYED_MEMBERS[0].client_addr)
    deliver_query_reply(node, 4, KEYED_MEMBERS[3].key, address)
    assert try_join(node, keys, address, (), KEYED_MEMBERS[0].client_addr)
    replaced_members = member_changes._list_replaced_members(core, member_changes.joining_nodes[4])
    assert [member.node_id for member in replaced_members] == [3]


def test_refutation_is_stored_although_invited_node_cannot_be_reached(node, keys):
    """`members add` then times out. A later leader must not replace the owner, which is this node."""
    node.win_election()
    for sender in (1, 3):
        last_index = node.handler.report(node.now)["last_index"]
        node.receive_from_peer(sender, peer.AppendReply(True, last_index, 0, 0, True))
    node.advance(100)
    node.handler._discovery._member_changes.invited_addresses[4] = "127.0.0.1:98"
    assert not try_join(node, keys, "127.0.0.1:98", (), KEYED_MEMBERS[1].client_addr)
    assert has_stored_refutation(node.handler._state.core.configuration, 4)


def test_node_added_by_admin_can_join(node, keys):
    node.win_election()
    address = "127.0.0.1:98"
    request = local.LeaderRequest(1, ("change_members", "add", address, False, "", False))
    node.receive(KV, request)
    deliver_query_reply(node, 4, KEYED_MEMBERS[3].key, address)
    node.receive(KV, request)
    assert try_join(node, keys, address)


def test_join_from_unlisted_address_is_rejected_without_probing_it(node, keys):
    node.win_election()
    assert not try_join(node, keys, "127.0.0.1:98")
    assert "127.0.0.1:98" not in [query.address for query in node.pop_sent(PeerQuery)]


def link_address(node, node_id):
    """The address for this member that the node last passed to its links."""
    updates = [message for _, message in node.sent if isinstance(message, SetPeers)]
    return dict(updates[-1].addresses)[node_id]


def find_node_3_at(node, address):
    """Node 3 responds at `address`, and not at its configured address."""
    for _ in range(5):
        node.advance(QUERY_INTERVAL_MS)
        deliver_query_reply(node, 3, KEYED_MEMBERS[2].key, address)
    assert link_address(node, 3) == address


def test_peer_address_learned_from_query_is_used_only_while_leaderless(node):
    """A removed node that is still listed as a seed could pose as any member."""
    configured_address, new_address = KEYED_MEMBERS[2].raft_addr, "127.0.0.1:98"
    find_node_3_at(node, new_address)
    assert link_address(node, 3) == new_address, "all members may have moved at the same time"
    node.term = 2
    node.receive_from_peer(1, HEARTBEAT)
    node.advance(200)
    assert link_address(node, 3) == configured_address
    deliver_query_reply(node, 3, KEYED_MEMBERS[2].key, new_address)
    node.advance(200)
    assert link_address(node, 3) == configured_address
    node.win_election()
    node.receive_from_peer(3, peer.Join(VOTER, new_address, "127.0.0.1:99", (), KEYED_MEMBERS[2].key))
    node.advance(200)
    assert link_address(node, 3) == new_address, "the member has reported the address itself"


def test_reply_from_configured_address_reverts_unconfirmed_address_change(node):
    """The member requests votes, so it is not silent, but that does not validate the address used for it."""
    configured_address, new_address = KEYED_MEMBERS[2].raft_addr, "127.0.0.1:98"
    find_node_3_at(node, new_address)
    node.receive_from_peer(3, peer.RequestPreVote(2, 1, 1))
    deliver_query_reply(node, 3, KEYED_MEMBERS[2].key, configured_address)
    node.advance(200)
    assert link_address(node, 3) == configured_address, "the member responds at its configured address"


def test_follower_restores_configured_peer_addresses_once_leader_is_known(node):
    find_node_3_at(node, "127.0.0.1:98")
    node.receive_from_peer(3, peer.RequestPreVote(2, 1, 1))
    node.term = 2
    node.receive_from_peer(1, HEARTBEAT)
    node.advance(200)
    assert link_address(node, 3) == KEYED_MEMBERS[2].raft_addr


def test_follower_returns_to_leaders_old_address_if_it_still_responds(node):
    """If the leader has moved, this node receives the entry with the new address only by replying to that address."""
    configured_address, new_address = KEYED_MEMBERS[2].raft_addr, "127.0.0.1:98"
    find_node_3_at(node, new_address)
    node.term = 2
    node.receive_from_peer(3, HEARTBEAT)
    node.pop_sent(PeerQuery)
    node.advance(200)
    assert link_address(node, 3) == new_address
    # The first reply is lost. In the meantime, client requests go to the wrong address.
    for _ in range(2):
        for _ in range(QUERY_INTERVAL_MS // 200):
            node.receive_from_peer(3, HEARTBEAT)
            node.advance(200)
        assert configured_address in [query.address for query in node.pop_sent(PeerQuery)]
    deliver_query_reply(node, 3, KEYED_MEMBERS[2].key, configured_address)
    node.advance(200)
    assert link_address(node, 3) == configured_address


def test_configuration_in_query_reply_is_trusted_only_from_members(node):
    full_configuration = pack_configuration(Configuration(KEYED_MEMBERS))
    for address in ("127.0.0.1:98", KEYED_MEMBERS[0].raft_addr):
        info = peer.NodeInfo(
            1,
            CLUSTER,
            KEYED_MEMBERS[0].raft_addr,
            "127.0.0.1:99",
            (),
            True,
            1,
            1,
            full_configuration,
            9,
            KEYED_MEMBERS[0].key,
        )
        header = peer.Header(CLUSTER, 1, 2, 1, 1)
        node.receive(QUERIES, FromPeer((address.encode(),), header, info))
        assert node.handler.is_known_key(KEYED_MEMBERS[3].key) == (address == KEYED_MEMBERS[0].raft_addr)

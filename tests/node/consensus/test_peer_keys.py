"""Authorization on the Raft port with a cluster key, tested with real sockets and every kind of message."""

import secrets
from collections import Counter
from contextlib import closing
from time import monotonic

import pytest
import zmq
from cluster_keys import ClusterKeys
from ports import free_ports
from stepped_consensus import CLUSTER, FIRST, MEMBERS, SteppedConsensus
from wire_samples import PEER

from danube_raft.config import Config
from danube_raft.node.consensus.discovery import PROBE_INTERVAL_MS
from danube_raft.node.consensus.known_nodes import TERM_STEP_MAX
from danube_raft.node.handler import KV, LINKS, PEERS, PROBES, FromPeer, PeerProbe, SetPeers, ToPeer
from danube_raft.node.transport.authenticator import Authenticator
from danube_raft.node.transport.peers import PeerPort
from danube_raft.wire import local, peer
from danube_raft.wire.credentials import (
    CLIENT_PORT_LABEL,
    JOINING_LABEL,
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

WAIT_S = 5.0
REFUSED_S = 0.5
"""Long enough for a connection on one machine."""

SECRETS = {member.node_id: bytes([member.node_id]) * 32 for member in MEMBERS}
KEYED = tuple(member._replace(key=public_key(SECRETS[member.node_id])) for member in MEMBERS)
HELLO = peer.GetNodeInfo(1)
BEAT = peer.Heartbeat(0, 0, 0)


@pytest.fixture
def keys(tmp_path):
    return ClusterKeys(tmp_path / "cluster.key")


@pytest.fixture
def node(keys):
    """Node 2 of three."""
    first = FIRST._replace(configurations=((1, pack_configuration(Configuration(KEYED[:3]))),))
    own = NodeKeys((keys.cluster,), SECRETS[2])
    config = Config(seed_nodes=("127.0.0.1:1",))
    return SteppedConsensus(config=config, recovered=first, keys=own, members=KEYED[:3])


def refused(node):
    return int(node.handler.report(node.now)["counters"].get("peer_messages_refused", 0))


def remove_node_3(node):
    """Node 1, the leader, has committed the removal."""
    left = pack_configuration(Configuration(KEYED[:2]))
    node.term = 2
    node.hear(1, peer.AppendEntries(1, 1, 1, 0, (Entry(2, 2, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, left),)))
    node.hear(1, peer.AppendEntries(2, 2, 2, 0, ()))


class Port:
    """The Raft port of a stepped node."""

    def __init__(self, node, keys):
        self.node, self._keys = node, keys
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        self._context = zmq.Context()
        counters = Counter()
        self._authenticator = Authenticator(self._context, counters, node.handler.is_known_key)
        own = NodeKeys((keys.cluster,), SECRETS[2])
        self._port = PeerPort(self._context, Config(raft_listen=self._address), counters, own)
        self._clients = []

    def connect(self, secret, keys=None):
        """Connect with this secret key; None connects without a key."""
        client = self._context.socket(zmq.DEALER)
        self._clients.append(client)
        client.linger = 0
        if secret is not None:
            (keys or self._keys).prove(client, secret, PEER_PORT_LABEL)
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
    with closing(Port(node, keys)) as made:
        yield made


def test_strangers_and_users_get_no_connection(port, keys, tmp_path):
    other = ClusterKeys(tmp_path / "other.key")
    clients = [
        port.connect(None),
        port.connect(secrets.token_bytes(32)),
        port.connect(keys.admin),
        port.connect(derive_secret(keys.cluster.secret, CLIENT_PORT_LABEL)),
        port.connect(derive_secret(other.cluster.secret, JOINING_LABEL)),
        port.connect(derive_secret(other.cluster.secret, JOINING_LABEL), other),
        port.connect(SECRETS[4]),
    ]
    for client in clients:
        port.send(client, 3, HELLO)
    port.pump(lambda: any(client.poll(0) for client in clients), REFUSED_S)
    assert not any(client.poll(0) for client in clients)
    assert refused(port.node) == 0


def test_the_clusters_key_lets_ask_and_no_more(port, keys):
    client = port.connect(derive_secret(keys.cluster.secret, JOINING_LABEL))
    port.send(client, 3, HELLO)
    port.pump(lambda: client.poll(0))
    _, info = peer.unpack(client.recv())
    assert info.key == public_key(SECRETS[2])
    port.send(client, 3, BEAT)
    port.pump(lambda: refused(port.node))
    assert refused(port.node) == 1


def test_a_member_speaks_for_itself_until_it_is_removed(port):
    client = port.connect(SECRETS[3])
    port.send(client, 3, peer.RequestPreVote(3, 9, 2))
    port.pump(lambda: port.node.peek(ToPeer))
    assert [type(item.message) for item in port.node.take(ToPeer)] == [peer.PreVoteReply]
    remove_node_3(port.node)
    port.node.sent.clear()
    messages = [BEAT, HELLO]
    for number, message in enumerate(messages, start=1):
        port.send(client, 3, message)
        port.pump(lambda number=number: refused(port.node) == number)
        assert refused(port.node) == number
    assert port.node.take(ToPeer) == []
    again = port.connect(SECRETS[3])
    port.send(again, 3, HELLO)
    port.pump(lambda: again.poll(0), REFUSED_S)
    assert not again.poll(0)


@pytest.mark.parametrize("message", PEER, ids=lambda message: type(message).__name__)
def test_nobody_speaks_for_another_member(node, message):
    """Requests that non-members may send get the same reply whatever sender they claim."""
    node.sent.clear()
    header = peer.Header(CLUSTER, 1, 2, 2, 1)
    node.receive(PEERS, FromPeer((b"p",), header, message, KEYED[2].key))
    harmless = isinstance(message, peer.GetNodeInfo | peer.PrepareInit | peer.Invite)
    assert refused(node) == (not harmless)
    assert {edge for edge, _ in node.sent} <= ({PEERS} if harmless else set())


def test_a_leap_of_terms_is_refused(node):
    """A term near the limit would be persisted, and no later term would be available."""
    node.hear(3, peer.RequestVote(9, 2, False), term=1 + TERM_STEP_MAX + 1)
    assert refused(node) == 1
    assert node.handler.report(node.now)["term"] == 1


def test_a_removed_leader_still_hands_leadership_over(node):
    """It leads until its removal is committed.

    Without its last message the others would wait for an election timeout.
    """
    node.follow(3)
    left = pack_configuration(Configuration(KEYED[:2]))
    entry = Entry(2, 2, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, left)
    node.hear(3, peer.AppendEntries(1, 1, 1, 0, (entry,)))
    node.hear(3, peer.Heartbeat(1, 2, 0))
    assert refused(node) == 0
    node.hear(3, peer.Heartbeat(2, 2, 0))
    assert refused(node) == 1
    node.sent.clear()
    node.hear(3, peer.TimeoutNow())
    assert refused(node) == 1
    assert any(isinstance(item.message, peer.RequestVote) for item in node.peek(ToPeer))


def answer(node, node_id, key, address):
    """Deliver the reply to the leader's probe of this address."""
    info = peer.NodeInfo(node_id, CLUSTER, address, "127.0.0.1:99", ("h:1",), False, 1, 1, key=key)
    header = peer.Header(CLUSTER, node_id, 2, 1, 1)
    node.receive(PROBES, FromPeer((address.encode(),), header, info))


def joins(node, keys, address, replaces=(3,)):
    """Node 4 requests to join from this address. Returns whether the leader connects to it."""
    join = peer.Join(VOTER, address, "127.0.0.1:99", replaces, KEYED[3].key)
    joining = public_key(derive_secret(keys.cluster.secret, JOINING_LABEL))
    node.receive(PEERS, FromPeer((b"p",), peer.Header(CLUSTER, 4, 2, 0, 1), join, joining))
    peers = [message for edge, message in node.sent if edge == LINKS and hasattr(message, "addresses")]
    return any(4 in dict(each.addresses) for each in peers)


def test_the_clusters_key_alone_makes_no_member(node, keys):
    """A removed node still has the cluster key."""
    node.lead()
    assert not joins(node, keys, "127.0.0.1:98")
    answer(node, 4, KEYED[3].key, "127.0.0.1:98")
    assert not joins(node, keys, "127.0.0.1:98")


def test_a_node_takes_the_place_at_its_own_address(node, keys):
    node.lead()
    address = KEYED[2].raft_addr
    assert not joins(node, keys, address)
    assert address in [question.address for question in node.take(PeerProbe)]
    answer(node, 3, KEYED[2].key, address)
    assert not joins(node, keys, address), "another node answers there"
    answer(node, 4, KEYED[3].key, address)
    assert joins(node, keys, address)


def test_a_joining_node_replaces_nobody_elsewhere(node, keys):
    """It claims to have been node 1, which responds, and has the address of node 3, which does not."""
    node.lead()
    address = KEYED[2].raft_addr
    answer(node, 4, KEYED[3].key, address)
    added = set()
    for _ in range(40):
        joins(node, keys, address, replaces=(1,))
        header = peer.Header(CLUSTER, 4, 2, 2, 1)
        last = node.handler.report(node.now)["last_index"]
        level = peer.AppendReply(True, last, 0, 0, True)
        node.receive(PEERS, FromPeer((b"p",), header, level, KEYED[3].key))
        answer(node, 4, KEYED[3].key, address)
        node.wait(100, match=last)
        entries = [entry for write in node.take(local.Write) for entry in write.entries]
        added.update(
            member.node_id
            for entry in entries
            if entry.kind == KIND_CONFIGURATION
            for member in unpack_configuration(entry.payload).members
            if member.kind == VOTER
        )
    assert added == {1, 2, 4}


def test_an_admin_adds_a_node(node, keys):
    node.lead()
    address = "127.0.0.1:98"
    ask = local.LeaderRequest(1, ("change_members", "add", address, False, "", False))
    node.receive(KV, ask)
    answer(node, 4, KEYED[3].key, address)
    node.receive(KV, ask)
    assert joins(node, keys, address)


def test_a_stranger_does_not_send_the_leader_to_other_addresses(node, keys):
    node.lead()
    assert not joins(node, keys, "127.0.0.1:98")
    assert "127.0.0.1:98" not in [question.address for question in node.take(PeerProbe)]


def link(node, node_id):
    """The address for this member that the node last passed to its links."""
    told = [message for _, message in node.sent if isinstance(message, SetPeers)]
    return dict(told[-1].addresses)[node_id]


def test_an_address_is_believed_only_until_there_is_a_leader(node):
    """A removed node that is still listed as a seed could pose as any member."""
    home, elsewhere = KEYED[2].raft_addr, "127.0.0.1:98"
    answer(node, 3, KEYED[2].key, elsewhere)
    assert link(node, 3) == elsewhere, "all members may have moved at the same time"
    node.term = 2
    node.hear(1, BEAT)
    node.advance(200)
    assert link(node, 3) == home
    answer(node, 3, KEYED[2].key, elsewhere)
    node.advance(200)
    assert link(node, 3) == home
    node.hear(3, peer.Join(VOTER, elsewhere, "127.0.0.1:99", (), KEYED[2].key))
    node.advance(200)
    assert link(node, 3) == elsewhere, "the member says so itself"


def test_a_member_that_is_back_home_is_not_cut_off_by_a_false_address(node):
    """The member requests votes, so it is not silent, but that does not validate the address used for it."""
    home, elsewhere = KEYED[2].raft_addr, "127.0.0.1:98"
    answer(node, 3, KEYED[2].key, elsewhere)
    node.hear(3, peer.RequestPreVote(2, 1, 1))
    answer(node, 3, KEYED[2].key, home)
    node.advance(200)
    assert link(node, 3) == home, "it answers there"


def test_a_leader_ends_the_guesses_about_others(node):
    answer(node, 3, KEYED[2].key, "127.0.0.1:98")
    node.hear(3, peer.RequestPreVote(2, 1, 1))
    node.term = 2
    node.hear(1, BEAT)
    node.advance(200)
    assert link(node, 3) == KEYED[2].raft_addr


def test_a_leader_seems_to_have_moved_until_it_answers_at_home(node):
    """If the leader has moved, this node receives the entry with the new address only by replying to that address."""
    home, elsewhere = KEYED[2].raft_addr, "127.0.0.1:98"
    answer(node, 3, KEYED[2].key, elsewhere)
    node.term = 2
    node.hear(3, BEAT)
    node.take(PeerProbe)
    node.advance(200)
    assert link(node, 3) == elsewhere
    # The first reply is lost. In the meantime, client requests go to the wrong address.
    for _ in range(2):
        for _ in range(PROBE_INTERVAL_MS // 200):
            node.hear(3, BEAT)
            node.advance(200)
        assert home in [question.address for question in node.take(PeerProbe)]
    answer(node, 3, KEYED[2].key, home)
    node.advance(200)
    assert link(node, 3) == home


def test_only_members_tell_who_the_members_are(node):
    everyone = pack_configuration(Configuration(KEYED))
    for address in ("127.0.0.1:98", KEYED[0].raft_addr):
        info = peer.NodeInfo(1, CLUSTER, address, "127.0.0.1:99", (), True, 1, 1, everyone, 9, KEYED[0].key)
        header = peer.Header(CLUSTER, 1, 2, 1, 1)
        node.receive(PROBES, FromPeer((address.encode(),), header, info))
        assert node.handler.is_known_key(KEYED[3].key) == (address == KEYED[0].raft_addr)

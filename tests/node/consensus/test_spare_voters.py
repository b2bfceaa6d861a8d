"""The count of spare voters, against the faults that the test has injected."""

import random
from itertools import combinations

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import CONSENSUS, LINKS, LOG, LinkDown
from danube_raft.raft.quorum import count_spare_voters
from danube_raft.wire import local, peer
from danube_raft.wire.entry import LEARNER, VOTER, BootstrapRecord, Configuration, Member, pack_configuration
from tests.support.stepped.stepped_cluster import SteppedCluster
from tests.support.stepped.stepped_node import CLUSTER_ID, SteppedNode
from tests.support.suite.seeds import series

DETECTION_MS = 8_000
"""Every fault is detected within this time at the default timeouts."""


class Cluster(SteppedCluster):
    """`cut` has the directed links that drop everything, and `starved` the nodes that receive no entries."""

    def __init__(self, voter_count=3, learner_count=0):
        kinds = [VOTER] * voter_count + [LEARNER] * learner_count
        members = tuple(Member(n, kind, f"127.0.0.1:{n}", f"127.0.0.1:{n + 10}") for n, kind in enumerate(kinds, 1))
        record = BootstrapRecord(CLUSTER_ID, 2, pack_configuration(Configuration(members)), 1_700_000_000_000)
        configs = [Config(raft_advertise=each.raft_addr, client_advertise=each.client_addr) for each in members]
        nodes = [SteppedNode(config, n, node_id=n, bootstrap_record=record) for n, config in enumerate(configs, 1)]
        super().__init__(nodes, 1_000)
        self.voter_ids = set(range(1, voter_count + 1))
        self.cut, self.starved = set(), set()
        self.first_leader = self.await_leader()
        self.followers = [node for node in nodes[:voter_count] if node is not self.first_leader]
        self.advance(3_000)

    def _deliver(self, sender, item):
        receiver, kind = item.header.receiver, type(item.message)
        if (sender.node_id, receiver) not in self.cut and not (kind is peer.AppendEntries and receiver in self.starved):
            super()._deliver(sender, item)

    def put(self, node=None):
        return self.call(node or self.first_leader, "put", "/a", b"1")[0]

    def field(self, name):
        return [node.status().get(name) for node in self.running_nodes()]

    def nodes_with(self, name, value):
        return [node for node in self.running_nodes() if node.status().get(name) == value]

    def has_quorum_without(self, node_ids):
        """Whether a majority of working voters all reach each other."""
        working_ids = [n for n in self.voter_ids - self.down - {*node_ids} if not self.nodes[n].paused]
        majorities = combinations(working_ids, len(self.voter_ids) // 2 + 1)
        return any(not any({*link} <= {*majority} for link in self.cut) for majority in majorities)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(8, long=200))
def test_no_node_overstates_the_spare_voters(seed):
    rng = random.Random(seed)
    cluster = Cluster(rng.choice((3, 3, 4, 5)), rng.randrange(2))
    for _ in range(rng.randint(1, 3)):
        node_id, other_id = rng.sample(sorted(cluster.nodes), 2)
        faults = [(cluster.down, node_id), (cluster.nodes[node_id].paused, LOG), (cluster.cut, (node_id, other_id))]
        set.add(*rng.choice(faults))
        if rng.randrange(2):
            cluster.nodes[other_id].send("put", "/a", b"1")
        cluster.advance(rng.randrange(1_500))
    cluster.advance(DETECTION_MS)
    for _ in range(5):
        for status in [node.status() for node in cluster.running_nodes()]:
            if status["spare_voters"] >= 0:
                assert all(map(cluster.has_quorum_without, combinations(cluster.voter_ids, status["spare_voters"])))
            assert all(cluster.has_quorum_without({node_id}) for node_id in status["stoppable_node_ids"])
        cluster.advance(230)
    if stoppable_ids := [node_id for node_ids in cluster.field("stoppable_node_ids") for node_id in node_ids]:
        cluster.down.add(rng.choice(stoppable_ids))
        cluster.advance(DETECTION_MS)
        assert any(cluster.put(node) == 0 for node in 2 * cluster.running_nodes())
    for faults in (cluster.down, cluster.cut, *[node.paused for node in cluster.nodes.values()]):
        faults.clear()
    cluster.advance(DETECTION_MS)
    assert set(cluster.field("spare_voters")) == {(len(cluster.voter_ids) - 1) // 2}
    assert all(cluster.field("is_replicating"))


@pytest.mark.parametrize("is_idle", [True, False])
def test_only_the_frozen_follower_is_named_and_may_stop(is_idle):
    cluster = Cluster()
    sick = cluster.followers[0]
    sick.paused.add(LOG)
    assert is_idle or cluster.put() == 0
    cluster.advance(DETECTION_MS if is_idle else 3_000)
    assert cluster.field("spare_voters") == [0] * 3
    assert cluster.field("stoppable_node_ids") == [[sick.node_id]] * 3
    assert cluster.nodes_with("disk_stalled", True) == cluster.nodes_with("is_replicating", False) == [sick]


def test_cut_link_between_followers_protects_the_leader():
    cluster = Cluster()
    follower_ids = [node.node_id for node in cluster.followers]
    cluster.cut.add(tuple(follower_ids))
    cluster.advance(4_000)
    assert cluster.field("spare_voters") == [0] * 3
    assert cluster.first_leader.status()["stoppable_node_ids"] == follower_ids
    assert cluster.nodes_with("is_replicating", False) == cluster.followers[:1]


def test_restarted_voter_counts_only_after_catching_up():
    cluster = Cluster()
    node, leader = cluster.followers[0], cluster.first_leader
    cluster.starved.add(node.node_id)
    assert cluster.put() == 0
    assert leader.status()["spare_voters"] == 1
    leader.consensus.receive(LINKS, LinkDown(node.node_id), cluster.now)
    node.power_loss()
    for _ in range(30):
        assert leader.status()["spare_voters"] == 0
        cluster.advance(100)
    cluster.starved.clear()
    cluster.advance(4_000)
    assert cluster.field("spare_voters") == [1] * 3


def test_replies_that_waited_for_a_paused_node_do_not_count():
    cluster = Cluster()
    node = cluster.followers[0]
    while not any(type(getattr(item, "message", None)) is peer.VoterState for _, item in node._queues[CONSENSUS]):
        cluster.now += 10
        assert cluster.now < 60_000
        cluster.step()
    node.now += 5_000
    node.step(CONSENSUS)
    assert node.status()["spare_voters"] == -1


@pytest.mark.slow
def test_equally_slow_disks_count_and_frozen_disks_do_not():
    cluster = Cluster()
    for node in cluster.nodes.values():
        node.paused.add(LOG)
    started_at = {}
    for step in range(100):
        cluster.advance(250)
        for node in cluster.nodes.values():
            if node._queues[LOG] and cluster.now - started_at.setdefault(node, cluster.now) >= 3_000:
                del started_at[node]
                node.step(LOG)
        assert step < 60 or (cluster.field("spare_voters"), cluster.field("is_replicating")) == ([1] * 3, [True] * 3)
    cluster.advance(20_000)
    assert cluster.field("spare_voters") == [-1] * 3


def test_node_that_writes_does_not_check_its_disk():
    cluster = Cluster()
    for _ in range(10):
        assert cluster.put() == 0
        cluster.advance(1_000)
    assert not any(node.sent[local.DiskTest] for node in cluster.nodes.values())


@pytest.mark.parametrize(("healthy_ids", "count"), [({1, 2, 3, 4}, 1), ({2, 3, 4}, 0), ({1, 2, 3}, 0), ({3, 4}, -1)])
def test_joint_configuration_needs_both_majorities(healthy_ids, count):
    assert count_spare_voters([(2, 3, 4), (1, 2, 3), ()], healthy_ids) == count


@pytest.mark.slow
def test_voter_behind_an_mtu_black_hole_does_not_count_after_a_reconnect(monkeypatch):
    cluster = Cluster()
    deliver, sick_id, blocked_links = cluster._deliver, cluster.followers[0].node_id, set()

    def block_behind_large_ping(sender, item):
        link, is_ping = (sender.node_id, item.header.receiver), type(item.message) is peer.Ping
        if is_ping and item.message.padding and sick_id in link:
            blocked_links.add(link)
        if not (is_ping and link in blocked_links):
            deliver(sender, item)

    monkeypatch.setattr(cluster, "_deliver", block_behind_large_ping)
    cluster.advance(15_000)
    blocked_links.clear()  # TCP gives up, and the links reconnect
    for _ in range(4):
        cluster.advance(1_000)
        assert cluster.first_leader.status()["stoppable_node_ids"] == [sick_id]

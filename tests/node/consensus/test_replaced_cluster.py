"""A recovery stops the nodes of the cluster that it replaces, and nothing else, in any start order and partition."""

import random
from itertools import permutations

import pytest

from danube_raft.config import Config
from danube_raft.errors import ClusterReplaced, DataDirCopied, HistoryConflict
from danube_raft.node.condition import OTHER_CLUSTER, REPLACED_CLUSTER, Condition
from danube_raft.node.consensus.membership.discovery import MAX_SEED_REPLY_AGE_MS
from danube_raft.node.rejoin import ensure_identity
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire.entry import VOTER, BootstrapRecord, Configuration, Member, pack_configuration
from tests.support.stepped.stepped_cluster import BOOTSTRAP_RECORD, MEMBERS, SteppedCluster
from tests.support.stepped.stepped_node import CLUSTER_ID, SteppedNode
from tests.support.suite.seeds import series

RECOVERED_ID, OLD_IDS = 9, (2, 3)
MEMBER_ADDRESS, OTHER_ADDRESS = MEMBERS[0].raft_addr, "127.0.0.1:9"
SEEDS = (*(member.raft_addr for member in MEMBERS), OTHER_ADDRESS)
DETECTION_MS = 2_500
ORIGIN_IDS = (CLUSTER_ID + 3,)
REPLACEMENTS = {"recovery": (), "later-restore": (MEMBER_ADDRESS, MEMBER_ADDRESS, ORIGIN_IDS, 2, 1)}
COPIES = {
    "seed": (OTHER_ADDRESS, OTHER_ADDRESS, (CLUSTER_ID,)),
    "reused-ip": (OTHER_ADDRESS, MEMBER_ADDRESS, (CLUSTER_ID,)),
    "cloned-settings": (MEMBER_ADDRESS, OTHER_ADDRESS, (CLUSTER_ID,)),
    "moved-trial": (MEMBER_ADDRESS, MEMBER_ADDRESS, ()),
    "other-recovery": (MEMBER_ADDRESS, MEMBER_ADDRESS, (CLUSTER_ID + 2,)),
    "later-restore-elsewhere": (OTHER_ADDRESS, OTHER_ADDRESS, ORIGIN_IDS, 2, 1),
    "later-trial": (MEMBER_ADDRESS, MEMBER_ADDRESS, (), 2, 1),
    "earlier-restore": (MEMBER_ADDRESS, MEMBER_ADDRESS, ORIGIN_IDS, 1, 2),
}
"""The arguments of `TwoClusters` for clusters that each lack one condition of a replacement."""


class Node(SteppedNode):
    def __init__(self, world, member, record):
        self.world, self.cluster_id = world, record.cluster_id
        config = Config(raft_advertise=member.raft_addr, client_advertise=member.client_addr, seed_nodes=SEEDS)
        super().__init__(config, member.node_id, node_id=member.node_id, bootstrap_record=record)

    def step(self, name):
        try:
            return super().step(name)
        except ClusterReplaced:
            self.world.exited.add(self.node_id)
            self.world.down.add(self.node_id)
            return False


class TwoClusters(SteppedCluster):
    """Nodes 2 and 3 of the old cluster, and a recovered node. All are stopped at first.

    With `old_ms`, the old cluster is itself a recovery of `ORIGIN_IDS`.
    """

    def __init__(
        self, advertised=MEMBER_ADDRESS, listen=MEMBER_ADDRESS, replaced_ids=(CLUSTER_ID,), new_ms=0, old_ms=0
    ):
        self.exited, self.cut_links = set(), set()
        member = Member(RECOVERED_ID, VOTER, advertised, "127.0.0.1:19")
        configuration = pack_configuration(
            Configuration((member,), replaced_cluster_ids=replaced_ids, recovery_ms=new_ms)
        )
        old = Configuration(MEMBERS, replaced_cluster_ids=ORIGIN_IDS if old_ms else (), recovery_ms=old_ms)
        old_record = BOOTSTRAP_RECORD._replace(configuration=pack_configuration(old))
        self.recovered = Node(self, member, BootstrapRecord(CLUSTER_ID + 1, RECOVERED_ID, configuration, 1))
        super().__init__([self.recovered, *(Node(self, each, old_record) for each in MEMBERS[1:])], 1_000)
        self.listen_addresses[RECOVERED_ID] = listen
        self.down = {RECOVERED_ID}
        assert self.put(self.await_leader())
        self.down = set(self.nodes)

    def can_reach(self, sender_id, receiver_id):
        return (sender_id, receiver_id) not in self.cut_links

    def start(self, *node_ids):
        for node_id in node_ids:
            self.down.discard(node_id)
            self.nodes[node_id].now = self.now
            self.nodes[node_id].power_loss()

    def put(self, node):
        return self.call(node, "put", "/key", b"1")[0] == 0

    def run_drawn_phases(self, rng):
        """Start the nodes in a drawn order, restart one, and cut drawn links. Yields the duration of each phase."""
        node_ids = sorted(self.nodes)
        for node_id in (*rng.sample(node_ids, 3), rng.choice(node_ids)):
            self.cut_links = {
                link for link in permutations(node_ids, 2) if rng.random() < (0.6 if RECOVERED_ID in link else 0.1)
            }
            self.start(*{node_id} - self.exited)
            self.advance(duration_ms := rng.choice((1, 300, DETECTION_MS, DETECTION_MS)))
            yield duration_ms
        self.cut_links = set()
        self.advance(DETECTION_MS)

    def list_faults(self):
        return Condition.from_status(self.recovered.status()).faults


@pytest.mark.parametrize("kind", REPLACEMENTS)
@pytest.mark.parametrize("seed", series(4, long=100))
def test_old_node_exits_exactly_if_it_reaches_the_recovery(kind, seed):
    world, informed_ids = TwoClusters(*REPLACEMENTS[kind]), set()
    for duration_ms in world.run_drawn_phases(random.Random(seed)):
        if RECOVERED_ID not in world.down:
            connected_ids = {node_id for node_id in OLD_IDS if world.can_reach(node_id, RECOVERED_ID)}
            informed_ids |= connected_ids
            assert duration_ms < DETECTION_MS or connected_ids <= world.down
        assert world.exited <= informed_ids
        assert OTHER_CLUSTER not in world.list_faults()
    assert world.exited == set(OLD_IDS)
    assert world.put(world.recovered)

    world.down.add(RECOVERED_ID)
    world.start(*OLD_IDS)
    assert world.put(leader := world.await_leader())
    assert leader.machine.revision == world.recovered.machine.revision + 1, "the old cluster has kept its first put"


@pytest.mark.basic
@pytest.mark.slow
@pytest.mark.parametrize("kind", COPIES)
@pytest.mark.parametrize("seed", series(1, long=20))
def test_copy_never_stops_production(kind, seed):
    world = TwoClusters(*COPIES[kind])
    list(world.run_drawn_phases(random.Random(f"{kind}{seed}")))
    world.start(*OLD_IDS)
    world.advance(100)
    assert not world.exited
    world.down.add(RECOVERED_ID)
    assert world.put(world.await_leader())


def test_old_nodes_exit_before_any_election():
    world = TwoClusters()
    world.start(RECOVERED_ID, *OLD_IDS)
    world.settle()
    assert world.exited == set(OLD_IDS)


@pytest.mark.parametrize("kind", REPLACEMENTS)
def test_old_leader_exits_and_recovered_node_stays_ready(kind):
    world = TwoClusters(*REPLACEMENTS[kind])
    world.start(*OLD_IDS)
    world.await_leader()
    world.start(RECOVERED_ID)
    world.advance(DETECTION_MS)
    assert world.exited == set(OLD_IDS)
    assert world.list_faults() == [REPLACED_CLUSTER]
    assert REPLACED_CLUSTER.is_masked
    assert CLUSTER_ID in world.recovered.status()["replaced_cluster_ids"]
    world.advance(MAX_SEED_REPLY_AGE_MS)
    assert not world.list_faults()


@pytest.mark.slow
def test_other_cluster_fault_ends_when_that_cluster_stops():
    world = TwoClusters(replaced_ids=())
    world.start(*OLD_IDS)
    leader = world.await_leader()
    world.start(RECOVERED_ID)
    world.advance(MAX_SEED_REPLY_AGE_MS + 1_000)
    assert world.list_faults() == [OTHER_CLUSTER]
    assert not leader.status()["other_cluster"]
    world.down.update(OLD_IDS)
    world.advance(MAX_SEED_REPLY_AGE_MS)
    assert not world.list_faults()


MARKERS = {"copy.json": DataDirCopied, "conflict.json": HistoryConflict, "replaced.json": ClusterReplaced}


@pytest.mark.parametrize("file_name", MARKERS)
def test_exit_marker_keeps_node_down_until_deleted(tmp_path, request, file_name):
    data_dir = DataDir(tmp_path)
    data_dir.acquire()
    request.addfinalizer(data_dir.release)
    ensure_identity(Config(), data_dir)
    identity = data_dir.join_cluster(CLUSTER_ID)
    data_dir.write_exit_marker(MARKERS[file_name]("the cause"))
    with pytest.raises(MARKERS[file_name], match=f"^the cause.*delete .*{file_name}$"):
        ensure_identity(Config(), data_dir)
    (tmp_path / file_name).unlink()
    ensure_identity(Config(), data_dir)
    assert data_dir.read_identity() == identity

"""Bootstrapping from seeds in virtual time: every start order, crashes at every point, wiped and lost nodes.

The simulated world checks the invariant on every write to a data directory: two completed clusters never share a
member that still has its data. `tests/simulator/test_first_starts.py` continues until the cluster serves.
"""

import contextlib
import itertools
import logging
import random
from dataclasses import replace

import pytest

from danube_raft import net
from danube_raft.config import Config
from danube_raft.node.boot import Identity, reply_to_prepare_init
from danube_raft.node.bootstrap.handler import Bootstrap
from danube_raft.node.bootstrap.seeds import Seeds
from danube_raft.node.handler import PEERS, FromPeer
from danube_raft.wire import peer
from danube_raft.wire.entry import (
    LEARNER,
    VOTER,
    BootstrapRecord,
    Configuration,
    Member,
    pack_configuration,
    unpack_configuration,
)
from tests.simulator.memory_data_dir import MemoryDataDir
from tests.support.stepped.bootstrap_world import BootstrapWorld, CrashError
from tests.support.suite.seeds import sample, series

BOOTSTRAP_TIMEOUT_MS = 3_000
MINUTE_MS = 60_000


def await_single_cluster(world):
    """The members of the one cluster that all hosts have joined."""
    assert world.run(world.have_all_joined, BOOTSTRAP_TIMEOUT_MS), [host.waiting for host in world.hosts]
    assert len({host.cluster_id for host in world.hosts}) == 1
    (members,) = world.completed_clusters.values()
    assert not any(host.false_reservations for host in world.hosts)
    return members


def start_all(world):
    for host in world.hosts:
        host.start()


# ---------------------------------------------------------------- the normal case


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 7])
def test_nodes_started_together_bootstrap_one_cluster(size):
    world = BootstrapWorld(size, size)
    start_all(world)
    assert await_single_cluster(world) == {host.node_id for host in world.hosts}
    bootstrap_record = world.hosts[0].data_dir.read_bootstrap_record()
    assert world.initialiser_ids == {bootstrap_record.cluster_id: min(host.node_id for host in world.hosts)}
    assert all(host.data_dir.read_bootstrap_record() == bootstrap_record for host in world.hosts)
    members = unpack_configuration(bootstrap_record.configuration).members
    assert [member.node_id for member in members] == sorted(host.node_id for host in world.hosts)
    assert {(member.kind, member.raft_addr, member.client_addr) for member in members} == {
        (VOTER, host.address, host.config.client_address) for host in world.hosts
    }
    assert 1_700_000_000_000 <= bootstrap_record.wall_ms <= 1_700_000_000_000 + world.now


def test_wait_reason_for_silent_seed_mentions_cluster_key():
    """Such a node cannot be sent the reason for its rejection, so the operator's log line mentions this possibility."""
    seeds = Seeds(("h1:1", "h2:1"), Member(1, VOTER, "h1:1", "h1:2"), has_cluster_key=True)
    assert seeds.obstacles(0) == ["waiting for h2:1 to respond, with the same cluster key as this node"]


def test_unresolvable_seed_is_named_with_dns_error():
    seeds = Seeds(("h1:1", "no-such-host:1"), Member(1, VOTER, "h1:1", "h1:2"))
    assert net.resolve("no-such-host:1") == ""
    (reason,) = seeds.obstacles(0)
    assert reason.startswith("waiting for no-such-host:1 to respond: cannot resolve 'no-such-host' (")


@pytest.mark.slow
@pytest.mark.parametrize("order", sample(list(itertools.permutations(range(3))), 3))
def test_nodes_started_minutes_apart_wait_for_each_other(order):
    world = BootstrapWorld(1, node_ids=[30, 10, 20])
    first, second, third = (world.hosts[index] for index in order)
    first.start()
    world.run_for(2 * MINUTE_MS)
    absent_addresses = [host.address for host in world.hosts if host is not first]
    assert first.waiting == f"waiting for {absent_addresses[0]} and {absent_addresses[1]} to respond"
    second.start()
    world.run_for(2 * MINUTE_MS)
    assert first.waiting == second.waiting == f"waiting for {third.address} to respond"
    assert not world.completed_clusters
    third.start()
    assert await_single_cluster(world) == {10, 20, 30}


@pytest.mark.slow
def test_unreachable_seed_is_logged_repeatedly(caplog):
    world = BootstrapWorld(2)
    host_1, host_2, host_3 = world.hosts
    caplog.set_level(logging.INFO, "danube_raft.forming")
    host_1.start()
    world.run_for(1_000)
    caplog.clear()
    world.run_for(10 * MINUTE_MS)
    messages = [record.getMessage() for record in caplog.records]
    assert set(messages) == {"waiting for h2:1 and h3:1 to respond"}
    # Every 5 s for a minute, then every 10 s.
    assert 60 <= len(messages) <= 70
    caplog.clear()
    host_2.start()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert "waiting for h3:1 to respond" in [record.getMessage() for record in caplog.records]
    host_3.start()
    await_single_cluster(world)
    assert host_1.waiting == ""


# ---------------------------------------------------------------- lists


@pytest.mark.slow
def test_seed_list_mismatch_is_reported_with_both_lists():
    world = BootstrapWorld(3)
    host_1, host_2, host_3 = world.hosts
    host_1.start()
    host_2.start()
    host_3.start(("h2:1", "h3:1"))
    world.run_for(MINUTE_MS)
    assert not world.completed_clusters
    assert (
        f"h3:1 (node {host_3.node_id}) has the seed nodes h2:1,h3:1, but this node has h1:1,h2:1,h3:1" in host_1.waiting
    )
    assert (
        f"h2:1 (node {host_2.node_id}) has the seed nodes h1:1,h2:1,h3:1, but this node has h2:1,h3:1" in host_3.waiting
    )
    host_3.crash()
    host_3.start(("h3:1", "h2:1", "h1:1"))
    await_single_cluster(world)


def test_node_missing_from_own_seed_list_never_joins():
    world = BootstrapWorld(5)
    host_1, host_2, host_3 = world.hosts
    for host in (host_1, host_2, host_3):
        host.start(("h2:1", "h3:1"))
    assert world.run(lambda: bool(host_2.cluster_id and host_3.cluster_id), BOOTSTRAP_TIMEOUT_MS)
    assert world.completed_clusters[host_2.cluster_id] == {host_2.node_id, host_3.node_id}
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert not host_1.cluster_id
    assert f"cluster {host_2.cluster_id} is already running at" in host_1.waiting
    assert "danube-raft members add h1:1 --endpoints" in host_1.waiting


def test_node_missing_from_own_seed_list_reports_it():
    world = BootstrapWorld(5)
    host_1, host_2, host_3 = world.hosts
    host_1.start(("h2:1", "h3:1"))
    host_2.start(("h2:1", "h3:1", "h9:1"))
    host_3.start(("h2:1", "h3:1", "h9:1"))
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert "this node, h1:1, is not among its own seed nodes h2:1,h3:1" in host_1.waiting


class HostAlias:
    """A second name of a host."""

    def __init__(self, world, name, host):
        world._by_address[name] = host


def test_seed_alias_of_own_node_is_recognized():
    world = BootstrapWorld(6, 2, [10, 20])
    HostAlias(world, "name1:1", world.hosts[0])
    for host in world.hosts:
        host.start(("name1:1", "h2:1"))
    assert await_single_cluster(world) == {host.node_id for host in world.hosts}


@pytest.mark.slow
def test_two_seeds_for_one_node_block_bootstrap():
    world = BootstrapWorld(7, 2)
    host_1, host_2 = world.hosts
    HostAlias(world, "name1:1", host_1)
    seeds = ("name1:1", "h1:1", "h2:1")
    host_1.start(seeds)
    host_2.start(seeds)
    world.run_for(MINUTE_MS)
    assert not world.completed_clusters
    for host in world.hosts:
        assert f"the seed nodes name1:1 and h1:1 are the same node ({host_1.node_id})" in host.waiting


def test_duplicate_raft_address_blocks_bootstrap():
    world = BootstrapWorld(8)
    _, host_2, host_3 = world.hosts
    HostAlias(world, "name2:1", host_2)
    host_2.config = replace(host_2.config, raft_advertise="h1:1")
    for host in world.hosts:
        host.start()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert not world.completed_clusters
    assert "all advertise h1:1" in host_3.waiting
    host_2.crash()
    host_2.config = replace(host_2.config, raft_advertise="")
    host_2.start()
    await_single_cluster(world)


def test_nodes_that_share_a_client_address_bootstrap():
    world = BootstrapWorld(8)
    for host in world.hosts:
        host.config = replace(host.config, client_advertise="balancer:7750")
        host.start()
    await_single_cluster(world)


# ---------------------------------------------------------------- restarts, crashes


CRASH_POINTS = ["before promise", "after promise", "before join", "after join"]
SEND_CRASH_POINTS = 8


@pytest.mark.parametrize(
    ("point", "occurrence"),
    [*((point, 0) for point in CRASH_POINTS), *(("before sending", number) for number in range(SEND_CRASH_POINTS))],
)
@pytest.mark.parametrize("index", [0, 1, 2])
def test_bootstrap_survives_one_crash_at_every_point(point, index, occurrence):
    """`occurrence` is how often the point is passed before the crash, because there are many sends."""
    world = BootstrapWorld(occurrence, node_ids=[10, 20, 30])
    host = world.hosts[index]
    pass_counter = itertools.count()
    crash_times = []

    def should_crash(change):
        if change == point and not crash_times and next(pass_counter) == occurrence:
            crash_times.append(world.now)
            return True
        return False

    host.should_crash_at = should_crash
    start_all(world)
    world.run(lambda: not host.up, BOOTSTRAP_TIMEOUT_MS)
    assert crash_times, "the crash point was never reached"
    assert not host.up
    world.run_for(700)
    host.start()
    await_single_cluster(world)


def start_with_partition(seed, partitioned_index):
    """Nodes 10, 20 and 30 have started.

    Once node 10 has a plan, its messages to node index `partitioned_index` are dropped.
    """
    world = BootstrapWorld(seed, node_ids=[10, 20, 30])
    initialiser, target = world.hosts[0], world.hosts[partitioned_index]

    def partition_after_agreement(change):
        if change == "after promise":
            world.cut_links.add((initialiser.address, target.address))
        return False

    initialiser.should_crash_at = partition_after_agreement
    start_all(world)
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    return world


def heal(world):
    """Stop dropping messages."""
    world.hosts[0].should_crash_at = lambda _change: False
    world.cut_links.clear()


def test_restarted_initialiser_resumes_its_bootstrap():
    world = start_with_partition(9, partitioned_index=2)
    host_1, host_2, host_3 = world.hosts
    bootstrap_record = host_1.data_dir.read_bootstrap_record()
    assert bootstrap_record is not None
    assert host_2.data_dir.read_bootstrap_record() == bootstrap_record
    assert host_3.data_dir.read_bootstrap_record() is None
    assert not world.completed_clusters
    assert host_1.waiting == "waiting for h3:1 (node 30) to respond"
    host_1.crash()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert host_2.waiting == (
        "waiting for h1:1 (node 10) to bootstrap the cluster; it is not responding. "
        "Start it, with an empty data directory if its data is lost"
    )
    host_1.start()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert host_1.data_dir.read_bootstrap_record() == bootstrap_record
    world.cut_links = set()
    await_single_cluster(world)
    assert host_1.cluster_id == bootstrap_record.cluster_id


def test_member_down_during_bootstrap_joins_later():
    world = BootstrapWorld(10, node_ids=[10, 20, 30])
    host_3 = world.hosts[2]
    start_all(world)
    assert world.run(lambda: bool(world.completed_clusters), BOOTSTRAP_TIMEOUT_MS)
    assert not host_3.cluster_id
    host_3.crash()
    world.run_for(MINUTE_MS)
    host_3.start()
    assert await_single_cluster(world) == {10, 20, 30}


def test_member_joins_without_reaching_the_initialiser():
    world = BootstrapWorld(11, node_ids=[10, 20, 30])
    start_all(world)
    assert world.run(lambda: bool(world.completed_clusters), BOOTSTRAP_TIMEOUT_MS)
    world.cut_links = {("h3:1", "h1:1"), ("h1:1", "h3:1")}
    assert await_single_cluster(world) == {10, 20, 30}


# ---------------------------------------------------------------- replaced, racing


def test_member_wiped_before_prepare_init_restarts_bootstrap():
    world = BootstrapWorld(12, node_ids=[10, 20, 30])
    host_1, host_2, host_3 = world.hosts
    start_all(world)
    assert world.run(lambda: host_1.data_dir.read_bootstrap_record() is not None, BOOTSTRAP_TIMEOUT_MS)
    first = host_1.data_dir.read_bootstrap_record()
    assert host_3.data_dir.read_bootstrap_record() is None
    host_3.crash()
    host_3.wipe(25)
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert host_2.data_dir.read_bootstrap_record() == first
    assert not world.completed_clusters
    host_3.start()
    assert await_single_cluster(world) == {10, 20, 25}
    assert host_1.cluster_id != first.cluster_id


def test_member_wiped_after_prepare_init_restarts_bootstrap():
    world = start_with_partition(13, partitioned_index=1)
    host_1, host_2, host_3 = world.hosts
    first = host_1.data_dir.read_bootstrap_record()
    assert first is not None
    assert host_3.data_dir.read_bootstrap_record() == first
    assert host_2.data_dir.read_bootstrap_record() is None
    host_3.crash()
    host_3.wipe(5)
    host_3.start()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    # The newcomer has the lowest ID, but the plan in progress continues once it can.
    assert host_3.waiting == "waiting for h1:1 (node 10) to bootstrap the cluster"
    assert host_1.waiting == "waiting for h2:1 to respond"
    heal(world)
    assert await_single_cluster(world) == {5, 10, 20}
    bootstrap_record = host_1.data_dir.read_bootstrap_record()
    assert bootstrap_record.cluster_id != first.cluster_id
    assert world.initialiser_ids[bootstrap_record.cluster_id] == 10


def test_restarted_initialiser_detects_replaced_member():
    world = start_with_partition(16, partitioned_index=1)
    host_1, host_2, host_3 = world.hosts
    for host in world.hosts:
        host.crash()
    host_3.wipe(35)
    host_1.start()
    host_3.start()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert host_1.waiting == "waiting for h2:1 to respond"
    heal(world)
    host_2.start()
    assert await_single_cluster(world) == {10, 20, 35}


def test_initialiser_with_shorter_seed_list_omits_unlisted_nodes():
    world = start_with_partition(17, partitioned_index=2)
    host_1, host_2, host_3 = world.hosts
    assert host_2.data_dir.read_bootstrap_record() == host_1.data_dir.read_bootstrap_record() is not None
    host_3.crash()
    for host in (host_1, host_2):
        host.crash()
        host.should_crash_at = lambda _change: False
        host.start(("h1:1", "h2:1"))
    assert world.run(lambda: bool(host_1.cluster_id and host_2.cluster_id), BOOTSTRAP_TIMEOUT_MS)
    assert world.completed_clusters == {host_1.cluster_id: {10, 20}}
    host_3.start()
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert "danube-raft members add h3:1" in host_3.waiting


def replace_disk(host, node_id):
    host.crash()
    host.wipe(node_id)
    host.start()


def test_members_complete_the_plan_of_a_lost_initialiser():
    world = start_with_partition(14, partitioned_index=2)
    host_1, host_2, host_3 = world.hosts
    plan = host_2.data_dir.read_bootstrap_record()
    assert host_3.data_dir.read_bootstrap_record() is None
    heal(world)
    replace_disk(host_1, 5)
    assert await_single_cluster(world) == {10, 20, 30}
    assert host_1.cluster_id == plan.cluster_id


def test_member_stays_bound_if_a_majority_is_lost():
    """Those members may have served, and their volumes may only be unmounted."""
    world = start_with_partition(14, partitioned_index=2)
    host_1, host_2, host_3 = world.hosts
    heal(world)
    replace_disk(host_1, 40)
    replace_disk(host_3, 60)
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert not world.completed_clusters
    assert host_2.waiting.startswith("the data of h1:1 (node 10) and h3:1 (node 30) is lost or not mounted")
    assert "empty this node's data directory" in host_2.waiting
    replace_disk(host_2, 50)
    assert await_single_cluster(world) == {40, 50, 60}


def test_plan_is_not_completed_beside_another_cluster():
    world = start_with_partition(14, partitioned_index=2)
    host_1, host_2, _ = world.hosts
    heal(world)
    host_1.crash()
    host_1.wipe(40)
    host_1.start(("h1:1",))
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    host_1.crash()
    host_1.start(world.addresses)
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    assert list(world.completed_clusters) == [host_1.cluster_id]
    assert f"h1:1 belongs to another cluster ({host_1.cluster_id})" in host_2.waiting


@pytest.mark.parametrize("index", [0, 1])
def test_plan_of_two_is_dropped_if_one_is_lost(index):
    world = BootstrapWorld(14, 2, [10, 20])
    start_all(world)
    assert world.run(lambda: bool(world.completed_clusters), BOOTSTRAP_TIMEOUT_MS)
    replace_disk(world.hosts[index], 40)
    assert world.run(world.have_all_joined, BOOTSTRAP_TIMEOUT_MS)
    (cluster_id,) = {host.cluster_id for host in world.hosts}
    assert world.completed_clusters[cluster_id] == {40, world.hosts[1 - index].node_id}


def test_member_without_its_agreement_joins_without_a_plan():
    """Its record would otherwise become a first entry that differs from the cluster's."""
    world = BootstrapWorld(15, node_ids=[10, 20, 30])
    start_all(world)
    await_single_cluster(world)
    world.run_for(BOOTSTRAP_TIMEOUT_MS)
    host_3 = world.hosts[2]
    host_3.should_crash_at = lambda change: change == "after promise"
    replace_disk(host_3, 30)
    assert world.run(lambda: not host_3.up, BOOTSTRAP_TIMEOUT_MS)
    host_3.start()
    await_single_cluster(world)
    assert not host_3.data_dir.read_bootstrap_record().is_complete


def bind_to_own_plan(world, host, cluster_id):
    """Simulate a host that created its plan while the other hosts were unreachable."""
    members = sorted(Member(other.node_id, VOTER, other.address, other.config.client_address) for other in world.hosts)
    packed = pack_configuration(Configuration(tuple(members)))
    host.data_dir.save_bootstrap_record(BootstrapRecord(cluster_id, host.node_id, packed, 1))


@pytest.mark.parametrize("seed", range(40))
def test_lowest_id_wins_among_racing_initialisers(seed):
    rng = random.Random(seed)
    world = BootstrapWorld(seed, node_ids=rng.sample([10, 20, 30], 3))
    world.delay_ms = (1, rng.choice([3, 100, 900]))
    initialisers = rng.sample(world.hosts, rng.choice([2, 3]))
    for number, host in enumerate(initialisers):
        bind_to_own_plan(world, host, 100 + number)
    for host in world.hosts:
        host.start()
    assert world.run(world.have_all_joined, 10 * MINUTE_MS)
    assert len({host.cluster_id for host in world.hosts}) == 1
    assert world.initialiser_ids[world.hosts[0].cluster_id] == min(host.node_id for host in initialisers)


def test_wiped_member_rejoins_its_running_cluster():
    world = BootstrapWorld(15, node_ids=[10, 20, 30])
    start_all(world)
    await_single_cluster(world)
    host_3 = world.hosts[2]
    host_3.crash()
    host_3.wipe(5)
    host_3.start()
    assert world.run(lambda: host_3.cluster_id == world.hosts[0].cluster_id, BOOTSTRAP_TIMEOUT_MS)
    assert host_3.node_id == 5
    assert not host_3.initialised, "a joining node must not write the first entry"


# ---------------------------------------------------------------- anything, in any order


def inject_faults(world, steps):
    """Inject random faults. Returns whether any node temporarily had a different seed list."""
    had_other_seed_lists = False
    rng = world.random
    for _ in range(steps):
        host = rng.choice(world.hosts)
        kind = rng.choices(["start", "crash", "wipe", "list", "plan", "cut", "heal"], [20, 8, 2, 1, 4, 4, 6])[0]
        if kind == "start" and not host.up:
            host.start()
        elif kind == "crash" and host.up:
            host.crash()
        elif kind == "wipe" and not host.cluster_id:
            host.crash()
            host.wipe(world.new_id())
        elif kind == "list" and not host.up:
            had_other_seed_lists = True
            host.start(tuple(rng.sample(world.addresses, rng.randint(1, len(world.addresses)))))
        elif kind == "plan" and not host.up and not host.cluster_id:
            bootstrap_record = host.data_dir.read_bootstrap_record()
            if bootstrap_record is None or bootstrap_record.initialiser == host.node_id:
                with contextlib.suppress(CrashError):
                    bind_to_own_plan(world, host, world.new_id())
        elif kind == "cut":
            world.cut_links.add((host.address, rng.choice(world.hosts).address))
        elif kind == "heal":
            world.cut_links.clear()
        world.run_for(rng.choice([1, 3, 20, 100, 250, 700]))
    return had_other_seed_lists


@pytest.mark.slow
@pytest.mark.parametrize("block", series(1, long=40))
def test_random_faults_never_put_a_member_in_two_clusters(block):
    for seed in range(block * 40, block * 40 + 40):
        rng = random.Random(seed)
        world = BootstrapWorld(seed, rng.choice([2, 3, 3, 3, 5]))
        world.loss = rng.choice([0, 0.05, 0.3])
        world.duplication = rng.choice([0, 0.2])
        world.delay_ms = (1, rng.choice([3, 100, 1_500]))
        for host in world.hosts:
            crash_rate = rng.choice([0, 0.02, 0.2])
            host.should_crash_at = lambda change, crash_rate=crash_rate, crash_rng=world.random: (
                crash_rng.random() < crash_rate
            )
        had_other_seed_lists = inject_faults(world, rng.choice([10, 40]))
        heal_and_converge(world, seed, had_other_seed_lists)
        # With different seed lists in between, nodes may have bootstrapped separate clusters.
        assert had_other_seed_lists or len({host.cluster_id for host in world.hosts if host.cluster_id}) == 1, seed


def heal_and_converge(world, seed, had_other_seed_lists):
    """End the faults. A node that is bound to a lost node is wiped manually, as its log line advises."""
    world.loss, world.duplication, world.delay_ms = 0, 0, (1, 20)
    world.cut_links.clear()
    for host in world.hosts:
        host.should_crash_at = lambda _change: False
        host.crash()
    for host in world.hosts:
        host.start(world.addresses)
    for _ in range(3):
        if world.run(world.have_all_joined, 10_000):
            break
        for host in world.hosts:
            if "is lost" in host.waiting:
                host.crash()
                host.wipe(world.new_id())
                host.start()
    for host in world.hosts:
        # A node with a different list may have split off permanently, in which case the others can only report it.
        is_split_off = (
            "danube-raft members add" in host.waiting
            or " already)" in host.waiting
            or (had_other_seed_lists and host.waiting)
        )
        assert host.cluster_id or is_split_off, (seed, host.waiting)
        assert not host.false_reservations


# ---------------------------------------------------------------- one node, request by request


CONFIG = Config(raft_listen="h1:1", client_listen="h1:2", seed_nodes=("h1:1", "h2:1"))
OWN_MEMBER = Member(10, VOTER, "h1:1", "h1:2")
OTHER_MEMBER = Member(20, VOTER, "h2:1", "h2:2")
VALID_CONFIGURATION = pack_configuration(Configuration((OWN_MEMBER, OTHER_MEMBER)))


def start_bootstrap(data_dir):
    node = Bootstrap(CONFIG, data_dir, random.Random(1).randrange, lambda: 5)
    node.start(0)
    node.tick(0)
    node.outbox.clear()
    return node


def send_prepare_init(node, sender, message):
    node.receive(PEERS, FromPeer((b"x",), peer.Header(0, sender, 10, 0, 0), message), 1)
    ((edge, (envelope, frame)),) = node.outbox
    node.outbox.clear()
    assert (edge, envelope) == (PEERS, (b"x",))
    header, reply = peer.unpack(frame)
    assert (header.sender, header.receiver) == (10, sender)
    assert reply.cluster_id == message.cluster_id
    return reply


@pytest.mark.parametrize(
    ("sender", "configuration", "expected_text"),
    [
        (20, b"\xc1", "cannot be read"),
        (20, b"x" * 9_000, "bootstrap request is invalid"),
        (20, pack_configuration(Configuration((OTHER_MEMBER,))), "does not include h1:1 (node 10)"),
        (
            20,
            pack_configuration(Configuration((OWN_MEMBER._replace(raft_addr="h9:1"), OTHER_MEMBER))),
            "does not include h1:1 (node 10)",
        ),
        (
            20,
            pack_configuration(Configuration((OWN_MEMBER._replace(client_addr="h9:1"), OTHER_MEMBER))),
            "does not include h1:1 (node 10)",
        ),
        (30, VALID_CONFIGURATION, "node 30, is not another member"),
        (10, VALID_CONFIGURATION, "node 10, is not another member"),
        (
            20,
            pack_configuration(Configuration((OWN_MEMBER, OTHER_MEMBER._replace(kind=LEARNER)))),
            "must contain only voters",
        ),
        (20, pack_configuration(Configuration((OWN_MEMBER, OTHER_MEMBER, OTHER_MEMBER))), "must contain only voters"),
        (20, pack_configuration(Configuration((OWN_MEMBER, OTHER_MEMBER), (10,))), "must contain only voters"),
        (
            20,
            pack_configuration(
                Configuration((OWN_MEMBER, OTHER_MEMBER, *[Member(n, VOTER, f"h{n}:1", "") for n in range(21, 27)]))
            ),
            "must contain only voters",
        ),
    ],
)
def test_invalid_prepare_init_is_rejected(sender, configuration, expected_text):
    data_dir = MemoryDataDir(10)
    reply = send_prepare_init(start_bootstrap(data_dir), sender, peer.PrepareInit(77, configuration, 1))
    assert not reply.promised
    assert expected_text in reply.reason
    assert data_dir.read_bootstrap_record() is None


def test_node_accepts_repeated_prepare_init_but_rejects_conflicting_one():
    data_dir = MemoryDataDir(10)
    node = start_bootstrap(data_dir)
    for _ in range(2):
        assert send_prepare_init(node, 20, peer.PrepareInit(77, VALID_CONFIGURATION, 1)) == peer.PrepareInitReply(
            True, "", 77
        )
    assert data_dir.read_bootstrap_record() == BootstrapRecord(77, 20, VALID_CONFIGURATION, 1)
    for message in (peer.PrepareInit(78, VALID_CONFIGURATION, 1), peer.PrepareInit(77, VALID_CONFIGURATION, 2)):
        reply = send_prepare_init(node, 20, message)
        assert not reply.promised
        assert "node 10 has already agreed to join cluster 77, which node 20 is bootstrapping" in reply.reason
    restarted = start_bootstrap(data_dir)
    assert not send_prepare_init(restarted, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised
    assert send_prepare_init(restarted, 20, peer.PrepareInit(77, VALID_CONFIGURATION, 1)).promised
    assert not send_prepare_init(
        start_bootstrap(MemoryDataDir(10)), 20, peer.PrepareInit(0, VALID_CONFIGURATION, 1)
    ).promised


@pytest.mark.parametrize(("receiver", "is_accepted"), [(10, True), (11, False)])
def test_node_accepts_only_an_invitation_with_its_own_id(receiver, is_accepted):
    """Another ID is that of a node which had this address earlier."""
    data_dir = MemoryDataDir(10)
    node = start_bootstrap(data_dir)
    invitation = peer.Invite(77, pack_configuration(Configuration((OTHER_MEMBER,))), VOTER)
    node.receive(PEERS, FromPeer((b"x",), peer.Header(77, 20, receiver, 0, 1), invitation), 1)
    ((_, (_, frame)),) = node.outbox
    _, reply = peer.unpack(frame)
    assert reply.promised == is_accepted
    assert (data_dir.read_bootstrap_record() is not None) == is_accepted


def test_node_rejects_invitation_that_lists_it():
    node = start_bootstrap(data_dir := MemoryDataDir(10))
    node.receive(
        PEERS, FromPeer((b"x",), peer.Header(77, 20, 10, 0, 1), peer.Invite(77, VALID_CONFIGURATION, VOTER)), 1
    )
    assert data_dir.read_bootstrap_record() is None


def test_stale_node_info_does_not_cancel_bootstrap_agreement():
    """The initialiser may have been bound to another cluster at that time, and to this one since."""
    node = Bootstrap(CONFIG, MemoryDataDir(10), random.Random(1).randrange, lambda: 5)
    node.tick(0)
    ((edge, request),) = node.outbox
    node.outbox.clear()
    assert send_prepare_init(node, 20, peer.PrepareInit(77, VALID_CONFIGURATION, 1)).promised

    def deliver_reply(nonce, cluster_id, now):
        info = peer.NodeInfo(20, cluster_id, "h2:1", "h2:2", CONFIG.seed_nodes, False, 20, nonce)
        node.receive(edge, FromPeer((), peer.Header(0, 20, 10, 0, 0), info), now)

    deliver_reply(request.message.nonce, 66, 2)
    assert not send_prepare_init(node, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised
    node.tick(300)
    ((_, later_request),) = node.outbox
    node.outbox.clear()
    deliver_reply(later_request.message.nonce + 1, 78, 301)
    assert not send_prepare_init(node, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised
    deliver_reply(later_request.message.nonce, 78, 302)
    assert send_prepare_init(node, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised


def take_query_nonce(node, now):
    """The nonce of the node's current request."""
    node.tick(now)
    ((_, request),) = node.outbox
    node.outbox.clear()
    return request.message.nonce


def test_reply_to_pre_restart_query_does_not_cancel_bootstrap_agreement():
    data_dir = MemoryDataDir(10)
    data_dir.save_bootstrap_record(BootstrapRecord(77, 20, VALID_CONFIGURATION, 1))
    rng = random.Random(1)
    earlier_start, later_start = (Bootstrap(CONFIG, data_dir, rng.randrange, lambda: 5) for _ in range(2))
    old_nonce, new_nonce = take_query_nonce(earlier_start, 0), take_query_nonce(later_start, 0)
    for nonce, is_released in ((old_nonce, False), (new_nonce, True)):
        info = peer.NodeInfo(20, 66, "h2:1", "h2:2", CONFIG.seed_nodes, False, 20, nonce)
        later_start.receive("seed:h2:1", FromPeer((), peer.Header(0, 20, 10, 0, 0), info), 1)
        assert send_prepare_init(later_start, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised == is_released


SEED_EDGE = "seed:h2:1"


def deliver_node_info(node, nonce, cluster_id, *, initialised=False, node_id=20):
    info = peer.NodeInfo(node_id, cluster_id, "h2:1", "h2:2", CONFIG.seed_nodes, initialised, 0, nonce)
    node.receive(SEED_EDGE, FromPeer((), peer.Header(0, node_id, 10, 0, 0), info), node._now)
    node.tick(node._now)


@pytest.mark.parametrize("cluster_id", [0, 66])
def test_node_may_join_other_cluster_after_initialiser_abandons_bootstrap(cluster_id):
    data_dir = MemoryDataDir(10)
    data_dir.save_bootstrap_record(BootstrapRecord(77, 20, VALID_CONFIGURATION, 1))
    node = Bootstrap(CONFIG, data_dir, random.Random(1).randrange, lambda: 5)
    deliver_node_info(node, take_query_nonce(node, 0), 77)
    assert not send_prepare_init(node, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised
    deliver_node_info(node, take_query_nonce(node, 300), cluster_id)
    node.outbox.clear()
    if cluster_id:
        assert send_prepare_init(node, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised
    else:
        # No node is bound, and this one has the lowest ID.
        bootstrap_record = data_dir.read_bootstrap_record()
        assert bootstrap_record.initialiser == 10


def test_node_waits_for_cluster_it_agreed_to_join_and_ignores_others():
    data_dir = MemoryDataDir(10)
    data_dir.save_bootstrap_record(BootstrapRecord(77, 20, VALID_CONFIGURATION, 1))
    node = Bootstrap(CONFIG, data_dir, random.Random(1).randrange, lambda: 5)
    for step, (cluster_id, initialised, node_id) in enumerate([(66, True, 30), (77, False, 20)]):
        deliver_node_info(
            node, take_query_nonce(node, 300 * step), cluster_id, initialised=initialised, node_id=node_id
        )
        assert not node.done
        assert "h2:1 (node 20)" in node.wait_reason
        assert not send_prepare_init(node, 20, peer.PrepareInit(78, VALID_CONFIGURATION, 1)).promised
    deliver_node_info(node, take_query_nonce(node, 900), 77, initialised=True)
    assert node.done
    assert data_dir.read_identity().cluster_id == 77


def test_initialiser_ignores_prepare_acks_from_other_cluster_or_non_member():
    data_dir = MemoryDataDir(10)
    node = Bootstrap(CONFIG, data_dir, random.Random(1).randrange, lambda: 5)
    deliver_node_info(node, take_query_nonce(node, 0), 0)
    bootstrap_record = data_dir.read_bootstrap_record()
    ((edge, request),) = node.outbox
    assert (edge, request.header.receiver) == (SEED_EDGE, 20)
    assert request.message == peer.PrepareInit(
        bootstrap_record.cluster_id, bootstrap_record.configuration, bootstrap_record.wall_ms
    )

    def deliver_prepare_reply(sender, promised, cluster_id):
        reply = peer.PrepareInitReply(promised, "" if promised else "not today", cluster_id)
        node.receive(SEED_EDGE, FromPeer((), peer.Header(0, sender, 10, 0, 0), reply), node._now)
        node.tick(node._now)

    deliver_prepare_reply(20, True, bootstrap_record.cluster_id + 1)
    deliver_prepare_reply(30, True, bootstrap_record.cluster_id)
    assert (node.done, node.wait_reason) == (False, "waiting for h2:1 (node 20) to agree to join")
    deliver_prepare_reply(20, False, bootstrap_record.cluster_id)
    assert (node.done, node.wait_reason) == (False, "waiting for h2:1 (node 20) to agree to join (not today)")
    deliver_prepare_reply(20, True, bootstrap_record.cluster_id)
    assert data_dir.read_bootstrap_record().is_complete
    assert not node.done, "a majority must be complete first"
    node.outbox.clear()
    deliver_node_info(node, take_query_nonce(node, 300), bootstrap_record.cluster_id, initialised=True)
    assert node.done
    assert data_dir.read_identity().cluster_id == bootstrap_record.cluster_id


def test_running_member_accepts_only_request_that_bootstrapped_it():
    bootstrap_record = BootstrapRecord(77, 20, VALID_CONFIGURATION, 1)
    identity = Identity(10, 77, 3)
    message, header = peer.PrepareInit(77, VALID_CONFIGURATION, 1), peer.Header(0, 20, 10, 0, 0)
    assert reply_to_prepare_init(identity, bootstrap_record, header, message) == peer.PrepareInitReply(True, "", 77)
    for rejection in (
        reply_to_prepare_init(identity, None, header, message),
        reply_to_prepare_init(identity, bootstrap_record, header._replace(sender=30), message),
        reply_to_prepare_init(identity, bootstrap_record, header, message._replace(cluster_id=78)),
        reply_to_prepare_init(identity, bootstrap_record, header, message._replace(configuration=b"")),
        reply_to_prepare_init(identity._replace(cluster_id=5), bootstrap_record, header, message),
    ):
        assert not rejection.promised
        assert "node 10 already belongs to cluster" in rejection.reason

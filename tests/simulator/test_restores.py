"""Restores of one backup form one cluster, in drawn start orders, and with partitions and crashes."""

from itertools import permutations

import pytest

from danube_raft.node.bootstrap.restored import ELECTION_WAIT_MS, REPLY_WAIT_MS, SIBLING_SILENCE_MS
from danube_raft.node.consensus.membership.discovery import SEED_QUERY_INTERVAL_MS
from tests.simulator.restores import BACKUP_ID, MAX_CLOSED_PORT_MS, SOURCE_CLUSTER_ID, RestoreWorld
from tests.support.suite.seeds import series

SEEDS = (1, 2, 3)
MEETING_MS = 2_500


def restore_all(seed, sizes=(2, 3, 3, 5), has_refusals=False):
    world = RestoreWorld(seed, has_refusals)
    numbers = range(1, 1 + world.random.choice(sizes))
    return world, [world.restore(number, numbers) for number in numbers]


def serve_alone(world, host):
    host.start()
    world.run_until(lambda: world.is_one_cluster([host]), REPLY_WAIT_MS + MAX_CLOSED_PORT_MS + 500)


@pytest.mark.parametrize("seed", series(12, long=600))
@pytest.mark.parametrize("has_refusals", [False, True], ids=["silent", "refusing"])
def test_exactly_one_recovery_serves_in_any_start_order(seed, has_refusals):
    world, hosts = restore_all(seed, has_refusals=has_refusals)
    for host in hosts:
        host.start()
        world.run_for(world.random.choice((0, 0, world.random.randrange(4_500), REPLY_WAIT_MS)))
    world.run_until(lambda: world.is_one_cluster(hosts))
    assert sum(host.has_served_own_recovery for host in hosts) == 1


def test_node_does_not_wait_for_seeds_that_are_down():
    world, (host, *_) = restore_all(1, has_refusals=True)
    host.start()
    world.settle()
    assert host.boot_at is not None


@pytest.mark.parametrize("delay_ms", range(REPLY_WAIT_MS - 100, REPLY_WAIT_MS + 50, 25))
@pytest.mark.parametrize("seed", range(2))
def test_node_that_starts_as_another_decides_does_not_serve_too(seed, delay_ms):
    world, hosts = restore_all(seed, sizes=(2,))
    for host in sorted(hosts, key=lambda each: -each.node_id):
        host.start()
        world.run_for(delay_ms)
    world.run_until(lambda: world.is_one_cluster(hosts))


@pytest.mark.parametrize("seed", series([*range(8), 2047, 2144, 2293], long=400))
@pytest.mark.parametrize("has_refusals", [False, True], ids=["silent", "refusing"])
def test_one_recovery_goes_on_after_partitions_and_crashes(seed, has_refusals):
    world, hosts = restore_all(seed, has_refusals=has_refusals)
    rng = world.random
    links = list(permutations([host.node_id for host in hosts], 2))
    for _ in range(3 * len(hosts)):
        cut_probability = rng.choice((0, 0, 0.3, 1))
        world.cut_links = {link for link in links if rng.random() < cut_probability}
        host = rng.choice(hosts)
        host.crash_probability = rng.choice((0, 0.5))
        host.stop() if host.is_up and rng.random() < 0.5 else host.start()
        world.run_for(rng.randrange(2_500))

    world.cut_links = set()
    for host in hosts:
        host.crash_probability = 0
        host.start()

    def has_one_survivor():
        # A node whose join was under way may stay up, without a quorum, after the first node of its cluster has exited.
        stopped_ids = {host.cluster_id for host in hosts if host.exit_message}
        remnants = [host for host in hosts if host.cluster_id in stopped_ids and host.is_up]
        survivors = [host for host in hosts if host.cluster_id not in stopped_ids]
        has_remnant_leader = any(not host.serving_node or host.serving_node.status()["leader_id"] for host in remnants)
        return survivors and world.is_one_cluster(survivors) and not has_remnant_leader

    world.run_until(has_one_survivor)
    if sum(host.has_served_own_recovery for host in hosts) == 1:
        assert world.is_one_cluster(hosts)


@pytest.mark.parametrize("backup_id", [BACKUP_ID, BACKUP_ID + 1], ids=["same", "other"])
@pytest.mark.parametrize("later_ms", [5, 6])
def test_earlier_recovery_exits_when_two_have_served(backup_id, later_ms):
    world = RestoreWorld(1)
    hosts = [world.restore(1, SEEDS, recovery_ms=5), world.restore(2, SEEDS, recovery_ms=later_ms, backup_id=backup_id)]
    world.cut_links = set(permutations([host.node_id for host in hosts]))
    for host in hosts:
        serve_alone(world, host)
    world.cut_links = set()
    world.run_for(MEETING_MS)
    ((message, survivor),) = [(one.exit_message, other) for one, other in permutations(hosts) if one.exit_message]
    assert f"another recovery that runs at the seed node {survivor.address}" in message
    assert not survivor.serving_node.status()["other_cluster"]


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_seeds_may_advertise_aliases(is_partitioned):
    world = RestoreWorld(1)
    hosts = [world.restore(number, SEEDS, 10 + number, recovery_ms=number) for number in (1, 2)]
    world.cut_links = set(permutations([host.node_id for host in hosts])) if is_partitioned else set()
    serve_alone(world, hosts[0])
    hosts[1].start()
    world.run_until(lambda: hosts[1].serving_node)
    world.cut_links = set()
    world.run_for(MEETING_MS)
    assert (hosts[1].has_served_own_recovery, bool(hosts[0].exit_message)) == (is_partitioned, is_partitioned)


COPIES = {
    "own-seeds": ((9, (9,)), {}),
    "production-seeds": ((9, SEEDS), {}),
    "production-and-own-seeds": ((9, (*SEEDS, 9)), {}),
    "seed-without-production-seeds": ((3, (3, 9)), {}),
    "other-cluster": ((3, SEEDS), {"backup_id": BACKUP_ID + 1, "source_cluster_id": 7}),
    "snapshot-of-other-etcd": ((3, SEEDS), {"backup_id": BACKUP_ID + 1, "source_cluster_id": 0}),
    "reused-ip": ((3, (*SEEDS, 9), 9), {}),
}


@pytest.mark.parametrize("kind", COPIES)
def test_copy_stops_nothing_and_joins_nothing(kind):
    world = RestoreWorld(kind)
    arguments, origin = COPIES[kind]
    source = {"source_cluster_id": 0} if kind == "snapshot-of-other-etcd" else {}
    production = world.restore(1, SEEDS, **source)
    copy = world.restore(*arguments, recovery_ms=9, **origin)
    serve_alone(world, production)
    copy.boot() if len(copy.config.seed_nodes) == 1 else copy.start()
    world.run_until(lambda: world.is_one_cluster([copy]))
    world.run_for(MEETING_MS)
    assert world.is_one_cluster([production])
    assert world.is_one_cluster([copy])


def test_copy_with_the_address_of_a_seed_keeps_its_files():
    world = RestoreWorld(1)
    production, copy = world.restore(1, SEEDS), world.restore(9, SEEDS, 3, recovery_ms=9)
    serve_alone(world, production)
    copy.start()
    world.run_for(SIBLING_SILENCE_MS + MEETING_MS)
    assert "For a trial restore, remove seed_nodes" in world.nodes[copy.node_id].handler.wait_reason
    assert copy.cluster_id == copy.own_cluster_id
    assert world.is_one_cluster([production])


def form_cluster():
    world, hosts = restore_all(1, sizes=(3,))
    for host in hosts:
        host.start()
    world.run_until(lambda: world.is_one_cluster(hosts))
    return world, hosts


def test_removed_host_neither_rejoins_nor_stops_the_cluster():
    world, (*hosts, removed) = form_cluster()
    removed.stop()
    leader = world.await_leader()
    world.run_until(
        lambda: world.call(leader, "change_members", "remove", str(removed.node_id)) and world.is_one_cluster(hosts)
    )
    copy = world.restore(3, SEEDS, recovery_ms=9)
    serve_alone(world, copy)
    world.run_for(SEED_QUERY_INTERVAL_MS + MEETING_MS)
    assert world.is_one_cluster(hosts)


def test_restored_member_rejoins_a_cluster_that_has_a_leader():
    world, (*hosts, lost) = form_cluster()
    lost.stop()
    world.await_leader()
    hosts.append(world.restore(3, SEEDS, recovery_ms=9))
    hosts[-1].start()
    world.run_until(lambda: world.is_one_cluster(hosts))


def test_restored_member_replaces_a_cluster_without_quorum():
    world, (survivor, *lost_hosts) = form_cluster()
    for host in lost_hosts:
        host.stop()
    world.run_for(5_000)
    world.restore(3, SEEDS, recovery_ms=9).start()
    world.run_until(lambda: survivor.exit_message and world.is_one_cluster(world.hosts[-1:]), 2 * ELECTION_WAIT_MS)


def test_restore_that_replaces_a_stopped_cluster_does_not_join_it():
    world = RestoreWorld(1)
    hosts = [world.restore(number, SEEDS, replaced_cluster_ids=(SOURCE_CLUSTER_ID,)) for number in SEEDS]
    for host in hosts:
        host.start()
    world.run_until(lambda: world.is_one_cluster(hosts))
    hosts.pop().stop()
    world.await_leader()
    serve_alone(world, world.restore(3, SEEDS, recovery_ms=9, replaced_cluster_ids=(SOURCE_CLUSTER_ID,)))
    world.run_until(lambda: all(host.exit_message for host in hosts), MEETING_MS)


def form_cluster_of_two():
    world, hosts = RestoreWorld(1), []
    for number in (1, 2):
        hosts.append(world.restore(number, SEEDS))
        hosts[-1].start()
    world.run_until(lambda: world.is_one_cluster(hosts))
    return world, hosts


@pytest.mark.parametrize("recovery_ms", [0, 9], ids=["earlier", "later"])
def test_latecomer_exits_only_once_the_grown_cluster_has_a_leader(recovery_ms):
    world, hosts = form_cluster_of_two()
    for host in hosts:
        host.stop()
    serve_alone(world, latecomer := world.restore(3, SEEDS, recovery_ms=recovery_ms))
    hosts[0].start()
    world.run_for(2 * MEETING_MS)
    assert not latecomer.exit_message
    hosts[1].start()
    world.run_until(lambda: latecomer.exit_message and world.is_one_cluster(hosts))


def test_new_host_waits_for_an_election():
    world, hosts = form_cluster_of_two()
    hosts[0].stop()
    world.run_for(5_000)
    hosts.append(world.restore(3, SEEDS, recovery_ms=9))
    hosts[2].start()
    world.run_for(ELECTION_WAIT_MS // 2)
    hosts[0].start()
    world.run_until(lambda: world.is_one_cluster(hosts))

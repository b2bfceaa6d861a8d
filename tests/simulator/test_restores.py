"""Restores of one backup form one cluster, in drawn start orders, and with partitions and crashes."""

from itertools import permutations

import pytest

from danube_raft.errors import NoLeader
from danube_raft.node.bootstrap.restored import REPLY_WAIT_MS
from danube_raft.node.consensus.membership.discovery import MAX_SEED_REPLY_AGE_MS, SEED_QUERY_INTERVAL_MS
from danube_raft.wire.entry import MemberChangeRecord
from tests.simulator.restores import BACKUP_ID, MAX_CLOSED_PORT_MS, SOURCE_CLUSTER_ID, RestoreWorld, address_of
from tests.support.suite.seeds import series

SEEDS = (1, 2, 3)
MEETING_MS = 2_500
LONG_WAIT_MS = 15_000
REPLACING = {"replaced_cluster_ids": (SOURCE_CLUSTER_ID,)}
WITHOUT_HOST_3 = {"history": (MemberChangeRecord(1, "removed", 3, address_of(3), ""),)}


def restore_all(seed, sizes=(2, 3, 3, 5), has_refusals=False):
    world = RestoreWorld(seed, has_refusals)
    numbers = range(1, 1 + world.random.choice(sizes))
    return world, [world.restore(number, numbers) for number in numbers]


def serve_alone(world, host):
    host.start()
    world.run_until(lambda: world.is_one_cluster([host]), REPLY_WAIT_MS + MAX_CLOSED_PORT_MS + 500)


def serve_apart(world, host):
    """Let the host decide while it reaches no other host."""
    world.cut_links = {(host.node_id, other.node_id) for other in world.hosts if other is not host}
    serve_alone(world, host)
    world.cut_links = set()


def assert_keeps_waiting(world, host, cause):
    host.start()
    world.run_for(LONG_WAIT_MS)
    assert cause in host.wait_reason
    assert host.cluster_id == host.own_cluster_id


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
@pytest.mark.slow
def test_at_most_one_recovery_goes_on_after_partitions_and_crashes(seed, has_refusals):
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

    world.run_until(lambda: all(host.serving_node or "not serving" in host.wait_reason for host in hosts))
    served_hosts = [host for host in hosts if host.has_served_own_recovery]
    if len(served_hosts) == 1:
        world.run_until(lambda: world.is_one_cluster(hosts))
    world.run_for(2 * SEED_QUERY_INTERVAL_MS)
    assert not any(host.exit_message for host in hosts)
    assert sum(host.put("/a") for host in served_hosts) <= 1


@pytest.mark.parametrize("backup_id", [BACKUP_ID, BACKUP_ID + 1], ids=["same", "other"])
@pytest.mark.parametrize("origin", [{}, REPLACING], ids=["from-etcd", "native"])
def test_two_restores_that_have_served_wait_for_the_operator(backup_id, origin):
    world = RestoreWorld(1)
    first = world.restore(1, SEEDS, recovery_ms=5, **origin)
    serve_alone(world, first)
    assert first.put("/a")
    serve_apart(world, second := world.restore(2, SEEDS, recovery_ms=6, backup_id=backup_id, **origin))
    world.run_for(MEETING_MS)
    for host, other in permutations((first, second)):
        assert host.serving_node.status()["blocked_by_other_cluster"] == other.address
        assert not host.put("/b")

    second.stop()
    world.run_for(MAX_SEED_REPLY_AGE_MS)
    assert first.put("/b")
    assert "/a" in first.serving_node.machine.history.records


@pytest.mark.parametrize("origin", [{}, REPLACING], ids=["from-etcd", "native"])
def test_cluster_has_no_fault_beside_a_smaller_restore_that_rejects_requests(origin):
    world, hosts = form_cluster_of_two(**origin)
    serve_apart(world, latecomer := world.restore(3, SEEDS, **origin))
    world.run_for(SEED_QUERY_INTERVAL_MS + MEETING_MS)
    assert not latecomer.put("/a")
    for host in hosts:
        assert host.put("/a")
        assert not host.serving_node.status()["other_cluster"], "a load balancer would drop the node"


def test_third_host_does_not_choose_between_two_restores():
    world = RestoreWorld(1)
    for number in (1, 2):
        serve_apart(world, world.restore(number, SEEDS))
    assert_keeps_waiting(world, world.restore(3, SEEDS), "two clusters at the seed nodes")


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
    assert (hosts[1].has_served_own_recovery, not hosts[0].put("/a")) == (is_partitioned, is_partitioned)


COPIES = {
    "own-seeds": (9, (9,)),
    "production-seeds": (9, SEEDS),
    "production-and-own-seeds": (9, (*SEEDS, 9)),
    "seed-without-production-seeds": (3, (3, 9)),
    "reused-ip": (3, (*SEEDS, 9), 9),
}


@pytest.mark.parametrize("kind", COPIES)
def test_copy_stops_nothing_and_joins_nothing(kind):
    world = RestoreWorld(kind)
    production = world.restore(1, SEEDS)
    copy = world.restore(*COPIES[kind], recovery_ms=9)
    serve_alone(world, production)
    copy.boot() if len(copy.config.seed_nodes) == 1 else copy.start()
    world.run_until(lambda: world.is_one_cluster([copy]))
    world.run_for(MEETING_MS)
    assert world.is_one_cluster([production])
    assert world.is_one_cluster([copy])
    assert production.put("/a")
    assert copy.put("/a")


def test_copy_with_the_address_of_a_seed_keeps_its_files():
    world = RestoreWorld(1)
    production, copy = world.restore(1, SEEDS), world.restore(9, SEEDS, 3, recovery_ms=9)
    serve_alone(world, production)
    assert_keeps_waiting(world, copy, "For a trial restore, remove seed_nodes")
    assert world.is_one_cluster([production])


def form_cluster(**origin):
    world = RestoreWorld(1)
    hosts = [world.restore(number, SEEDS, **origin) for number in SEEDS]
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
    assert_keeps_waiting(world, copy, "needs an admin to join")
    copy.stop()
    serve_apart(world, copy)
    world.run_for(SEED_QUERY_INTERVAL_MS + MEETING_MS)
    assert world.is_one_cluster(hosts)
    assert not hosts[0].serving_node.status()["other_cluster"]
    assert not copy.put("/a")


@pytest.mark.parametrize("production_origin", [WITHOUT_HOST_3, {}], ids=["recorded", "restored-by-0.11.0"])
def test_host_that_the_backup_has_removed_does_not_join(production_origin):
    world, hosts = form_cluster_of_two(**production_origin)
    assert_keeps_waiting(world, world.restore(3, SEEDS, **WITHOUT_HOST_3), "needs an admin to join")
    assert world.is_one_cluster(hosts)


@pytest.mark.parametrize("seed", range(4))
def test_host_that_the_backup_has_removed_founds_no_cluster_for_others(seed):
    world = RestoreWorld(seed)
    *hosts, removed = (world.restore(number, SEEDS, **WITHOUT_HOST_3) for number in SEEDS)
    for host in world.hosts:
        host.start()
    world.run_until(lambda: world.is_one_cluster(hosts))
    assert "needs an admin to join" in removed.wait_reason


def test_removed_host_that_serves_is_not_joined():
    world = RestoreWorld(1)
    serve_alone(world, world.restore(3, SEEDS, **WITHOUT_HOST_3))
    assert_keeps_waiting(world, world.restore(1, SEEDS, **WITHOUT_HOST_3), "the backup records as removed")


def test_restored_member_rejoins_a_cluster_that_has_a_leader():
    world, (*hosts, lost) = form_cluster()
    lost.stop()
    world.await_leader()
    hosts.append(world.restore(3, SEEDS, recovery_ms=9))
    hosts[-1].start()
    world.run_until(lambda: world.is_one_cluster(hosts))


def test_restored_member_replaces_a_cluster_without_quorum():
    world, (survivor, *lost_hosts) = form_cluster(**REPLACING)
    for host in lost_hosts:
        host.stop()
    world.run_for(5_000)
    serve_alone(world, world.restore(3, SEEDS, recovery_ms=9, **REPLACING))
    world.run_until(lambda: survivor.exit_message, MEETING_MS)


def test_restore_that_replaces_nothing_waits_for_a_cluster_without_quorum():
    world, (survivor, *lost_hosts) = form_cluster()
    for host in lost_hosts:
        host.stop()
    world.run_for(5_000)
    assert_keeps_waiting(world, rebuilt := world.restore(3, SEEDS, recovery_ms=9), "to have a leader")
    survivor.stop()
    rebuilt.stop()
    serve_alone(world, rebuilt)


@pytest.mark.parametrize("backup_id", [BACKUP_ID, BACKUP_ID + 1], ids=["same", "other"])
def test_rebuilt_host_that_replaces_nothing_stops_no_node(backup_id):
    world, (*hosts, lost) = form_cluster()
    lost.stop()
    serve_apart(world, rebuilt := world.restore(3, SEEDS, recovery_ms=9, backup_id=backup_id))
    for host in hosts:
        host.restart()
    world.run_for(LONG_WAIT_MS)
    assert all(host.put("/a") for host in hosts)
    assert not hosts[0].serving_node.status()["other_cluster"]
    assert not rebuilt.put("/a")
    assert world.call(rebuilt.serving_node, "get", "/a")[0] == NoLeader.code

    hosts[0].stop()
    world.run_for(LONG_WAIT_MS)
    assert not rebuilt.put("/a"), "the other cluster only lacks a leader"


@pytest.mark.parametrize("has_served", [True, False])
def test_restore_of_another_backup_does_not_serve(has_served):
    world = RestoreWorld(1)
    first, second = world.restore(1, SEEDS), world.restore(2, SEEDS, recovery_ms=9, backup_id=BACKUP_ID + 1)
    serve_alone(world, first) if has_served else first.start()
    assert_keeps_waiting(world, second, "which was not restored from this backup")
    assert first.has_served_own_recovery == has_served


def test_restore_with_another_key_waits_until_the_key_is_corrected():
    world = RestoreWorld(1, has_refusals=True)
    first, second = (world.restore(number, SEEDS, recovery_ms=number, **REPLACING) for number in (1, 2))
    serve_alone(world, first)
    second.cluster_key = "wrong"
    assert_keeps_waiting(world, second, "with another cluster key")
    first.stop()
    assert_keeps_waiting(world, second, "with another cluster key")

    first.start()
    second.cluster_key = first.cluster_key
    second.restart()
    world.run_until(lambda: world.is_one_cluster([first, second]))
    assert not second.has_served_own_recovery


def test_restore_that_replaces_a_stopped_cluster_does_not_join_it():
    world, hosts = form_cluster(**REPLACING)
    hosts.pop().stop()
    world.await_leader()
    serve_alone(world, world.restore(3, SEEDS, recovery_ms=9, **REPLACING))
    world.run_until(lambda: all(host.exit_message for host in hosts), MEETING_MS)


def form_cluster_of_two(**origin):
    world, hosts = RestoreWorld(1), []
    for number in (1, 2):
        hosts.append(world.restore(number, SEEDS, **origin))
        hosts[-1].start()
    world.run_until(lambda: world.is_one_cluster(hosts))
    return world, hosts


@pytest.mark.parametrize("recovery_ms", [0, 9], ids=["earlier", "later"])
def test_latecomer_serves_only_until_the_grown_cluster_has_a_leader(recovery_ms):
    world, hosts = form_cluster_of_two(**REPLACING)
    for host in hosts:
        host.stop()
    serve_alone(world, latecomer := world.restore(3, SEEDS, recovery_ms=recovery_ms, **REPLACING))
    hosts[0].start()
    world.run_for(2 * MEETING_MS)
    assert latecomer.put("/a")

    hosts[1].start()
    world.run_until(lambda: world.is_one_cluster(hosts))
    world.run_for(MEETING_MS)
    assert not latecomer.put("/a")
    assert hosts[0].put("/a")
    assert hosts[0].cluster_id not in latecomer.serving_node.status()["replaced_cluster_ids"]


def test_new_host_waits_for_an_election():
    world, hosts = form_cluster_of_two()
    hosts[0].stop()
    world.run_for(5_000)
    hosts.append(world.restore(3, SEEDS, recovery_ms=9))
    hosts[2].start()
    world.run_for(LONG_WAIT_MS)
    hosts[0].start()
    world.run_until(lambda: world.is_one_cluster(hosts))

"""A first start forms one cluster despite a kill or a lost disk at any step, or else the log names the way out."""

import logging
import random
from itertools import permutations

import pytest

from tests.simulator.first_starts import EmptyHost, EmptyNode, FirstStartWorld, SteppingHost
from tests.simulator.restores import UndecidedNode
from tests.support.suite.seeds import sample, series

STUCK_MS = 5_000
"""How long a cluster that needs an operator is watched for a second cluster."""
RECOVERY_ADVICE = "restore a backup on all hosts"
WAYS_OUT = (RECOVERY_ADVICE, "empty this node's data directory")
MAX_STEPS = {EmptyHost: 100, SteppingHost: 35}
"""A start of three hosts without faults rarely has more steps. Retries make their number depend on the seed."""


def start_in_id_order(seed, host_class=EmptyHost):
    """Return the world, and the indexes of its three hosts, of which the first becomes the initialiser."""
    world = FirstStartWorld(seed, 3, host_class)
    return world, sorted(range(3), key=lambda index: world.current[index].node_id)


def await_one_cluster(world):
    world.start_all()
    world.run_until(lambda: world.is_one_cluster(world.current))
    world.run_until(world.can_write)


def run_to_fault(world, step, fault):
    """Returns False if the cluster has formed in fewer steps."""
    world.faults[step] = fault
    world.start_all()
    world.run_until(lambda: not world.faults or world.is_one_cluster(world.current))
    return not world.faults.pop(step, None)


def list_cases(host_class, stride):
    return sample([(step, rank) for step in range(1, MAX_STEPS[host_class] + 1) for rank in range(3)], stride)


@pytest.mark.parametrize("host_class", [EmptyHost, SteppingHost], ids=["empty", "restored"])
@pytest.mark.parametrize("seed", [0, 1799575608])
def test_cases_cover_every_step(seed, host_class):
    world, _ = start_in_id_order(seed, host_class)
    assert not run_to_fault(world, MAX_STEPS[host_class] + 1, lambda: None)


@pytest.mark.parametrize(("step", "rank"), list_cases(EmptyHost, 10))
@pytest.mark.parametrize("seed", series(1, long=2))
def test_majority_serves_without_killed_host_once_any_has_joined(seed, step, rank):
    world, indexes = start_in_id_order(seed)
    joined_hosts = []

    def kill():
        joined_hosts.extend(host for host in world.current if host.cluster_id)
        world.current[indexes[rank]].stop()

    run_to_fault(world, step, kill)
    if joined_hosts:
        world.run_until(world.can_write)
    await_one_cluster(world)


@pytest.mark.parametrize(("step", "rank"), list_cases(EmptyHost, 10))
@pytest.mark.parametrize("seed", series(1, long=2))
def test_lost_disk_of_one_seed_needs_no_operator(seed, step, rank):
    world, indexes = start_in_id_order(seed)
    run_to_fault(world, step, lambda: world.lose_disk(indexes[rank]))
    await_one_cluster(world)


@pytest.mark.parametrize(("step", "rank"), list_cases(SteppingHost, 10))
@pytest.mark.parametrize("seed", series(1, long=2))
def test_restore_completes_when_killed_host_returns(seed, step, rank):
    world, indexes = start_in_id_order(seed, SteppingHost)
    run_to_fault(world, step, world.current[indexes[rank]].restart)
    await_one_cluster(world)


@pytest.mark.parametrize(("step", "rank"), list_cases(SteppingHost, 10))
@pytest.mark.parametrize("seed", series(1, long=2))
def test_restore_with_lost_disk_serves_or_names_the_way_out(seed, step, rank, caplog):
    """The first node serves alone at once, so no other node can prove that its writes are gone."""
    caplog.set_level(logging.INFO)
    world, indexes = start_in_id_order(seed, SteppingHost)
    run_to_fault(world, step, lambda: world.lose_disk(indexes[rank]))
    world.start_all()
    world.run_until(lambda: RECOVERY_ADVICE in caplog.text or world.can_write())


@pytest.mark.parametrize("seed", series(2, long=20))
def test_restored_node_at_the_lost_initialisers_address_completes_no_plan(seed, monkeypatch):
    queue_query_reply = UndecidedNode.queue_query_reply
    world, (first, *others) = start_in_id_order(seed)
    initialiser = world.current[first]

    def stop_once_the_others_have_agreed():
        if all(world.current[index].data_dir.read_bootstrap_record() for index in others):
            initialiser.stop()
        else:
            world.faults[world.step_count + 1] = stop_once_the_others_have_agreed

    world.faults[1] = stop_once_the_others_have_agreed
    world.start_all()
    world.run_until(lambda: not initialiser.is_up)
    # The restored node replies, but stays undecided, because the replies to its own queries are late.
    monkeypatch.setattr(UndecidedNode, "queue_query_reply", lambda *_: None)
    monkeypatch.setattr(EmptyNode, "queue_query_reply", queue_query_reply, raising=False)
    world.current[first] = world.add(SteppingHost(world, first + 1, range(1, 4)))
    world.current[first].start()
    world.run_for(STUCK_MS)
    assert not any(world.current[index].cluster_id for index in others)


def test_empty_node_is_no_longer_reported_once_the_volume_returns():
    world = FirstStartWorld(1, 2)
    await_one_cluster(world)
    read_status = world.current[0].serving_node.status
    old_host = world.lose_disk(1)
    world.run_until(lambda: not read_status()["leader_id"])
    world.start_all()
    world.run_until(lambda: read_status()["lost"])
    world.return_disk(1, old_host)
    await_one_cluster(world)
    old_host.stop()
    world.run_until(lambda: not read_status()["leader_id"])
    assert not read_status()["lost"]


def draw_faults(world, rng):
    """Schedule faults at drawn steps. Returns a list that receives each lost host. One address keeps its disk."""
    size = len(world.current)
    lost_hosts = []
    losable_indexes = rng.sample(range(size), size - 1)

    def lose_disk():
        index = rng.choice(losable_indexes)
        lost_hosts.append((index, world.lose_disk(index)))

    def return_disk():
        if lost_hosts:
            index, host = lost_hosts[-1]
            lost_hosts.append((index, world.current[index]))
            world.return_disk(index, host)

    def cut_links():
        links = permutations([host.node_id for host in world.current], 2)
        world.cut_links = {link for link in links if rng.random() < 0.3}

    def kill():
        rng.choice(world.current).stop()

    step = rng.randrange(4 * size)
    for _ in range(rng.randint(1, 4)):
        step += rng.randint(1, 2 * size)
        (world.faults[step],) = rng.choices((kill, lose_disk, return_disk, cut_links), (3, 3, 1, 1))
    return lost_hosts


@pytest.mark.parametrize("seed", series(20, long=2_000))
def test_drawn_faults_never_form_two_clusters(seed, caplog):
    caplog.set_level(logging.INFO)
    rng = random.Random(seed)
    size = rng.choice((2, 3, 3, 3, 4, 5))
    world = FirstStartWorld(seed, size)
    lost_hosts = draw_faults(world, rng)
    for _ in range(4 * size):
        rng.choice(world.current).start()
        world.run_for(rng.choice((1, 50, 300, 1_000)))
    world.faults, world.cut_links = {}, set()
    world.start_all()

    if 2 * len(lost_hosts) >= size:
        caplog.clear()
        world.run_until(lambda: world.is_one_cluster(world.current) or any(each in caplog.text for each in WAYS_OUT))
        world.run_for(STUCK_MS)
    else:
        await_one_cluster(world)

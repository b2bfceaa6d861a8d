"""Restores of etcd's snapshots on a part of the members, in the simulation and on real nodes."""

import secrets
import shutil
import subprocess
from contextlib import suppress

import pytest

from danube_raft.etcd.swap.handler import RESTORE_GRACE_MS
from danube_raft.etcd.swap.restores import has_lost_quorum
from danube_raft.node.key_delivery.agreement import ATTEMPTS_BEFORE_SKIPPING_NODES, KeyAgreement
from danube_raft.wire.entry import VOTER, Configuration, Member, pack_configuration
from danube_raft.wire.peer import NodeInfo
from tests.support.etcd.conversion_world import ConversionWorld
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.seeds import series

MONDAY, TUESDAY = b"monday", b"tuesday"
LIMIT_MS = 60_000


@pytest.fixture
def world(tmp_path, monkeypatch):
    with ConversionWorld(1, tmp_path, monkeypatch) as world:
        yield world


def restore_and_start(hosts, snapshot_hash):
    for host in hosts:
        host.crash()
        if snapshot_hash:
            host.restore(snapshot_hash)
        host.start()


def await_cluster(world, hosts):
    has_formed = world.run(lambda: all(host.initialised for host in hosts), LIMIT_MS)
    assert has_formed, [(host.waiting, host.error) for host in hosts]


@pytest.mark.parametrize("is_late", [True, False])
@pytest.mark.parametrize("snapshot_hash", [TUESDAY, MONDAY, None])
def test_majority_serves_whatever_the_third_member_holds(world, snapshot_hash, is_late):
    third, *majority = world.hosts
    restore_and_start(majority, TUESDAY)
    if is_late:
        await_cluster(world, majority)
    restore_and_start([third], snapshot_hash)
    await_cluster(world, majority if snapshot_hash == MONDAY else world.hosts)
    if snapshot_hash == MONDAY:
        assert world.run(lambda: not third.up, LIMIT_MS)
        assert "a cluster already runs" in third.error.message
        assert not third.is_fenced


def test_different_restores_are_no_majority(world):
    restore_and_start(world.hosts[:1], MONDAY)
    restore_and_start(world.hosts[1:2], TUESDAY)
    world.run_for(2 * RESTORE_GRACE_MS)
    assert all("waiting for a majority" in host.waiting for host in world.hosts[:2])
    world.hosts[2].start()
    assert world.run(lambda: not any(host.up for host in world.hosts), LIMIT_MS)
    assert not any(host.is_fenced for host in world.hosts)


def test_survivor_without_quorum_does_not_block_a_restore(world, monkeypatch):
    world.start_stopped_hosts()
    await_cluster(world, world.hosts)
    world.cluster_id = 0
    restore_and_start(world.hosts[1:], TUESDAY)
    with monkeypatch.context() as patch:
        # The survivor has yet to notice.
        patch.setattr(world, "find_leader_id", lambda _cluster_id: 1)
        world.run_for(2_000)
    await_cluster(world, world.hosts[1:])


def test_cluster_that_can_still_elect_a_leader_blocks_a_restore():
    members = tuple(Member(number, VOTER, f"host{number}:1", "") for number in range(1, 6))
    info = NodeInfo(5, 1, "host5:1", "", (), True, 0, 0, pack_configuration(Configuration(members)), 1)
    assert not has_lost_quorum(info, ["host1:1", "host2:1"])
    assert has_lost_quorum(info, ["host1:1", "host2:1", "host3:1"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(3, long=100))
def test_one_cluster_forms_under_random_faults(tmp_path, monkeypatch, seed):
    with ConversionWorld(seed, tmp_path, monkeypatch, size=(3, 5, 4)[seed % 3]) as world:
        random = world.random
        majority = random.sample(world.hosts, len(world.hosts) // 2 + 1)
        snapshots = {host: random.choice((TUESDAY, TUESDAY, MONDAY, None)) for host in world.hosts}
        snapshots |= dict.fromkeys(majority, TUESDAY)
        world.loss, world.duplication, world.delay_ms = random.choice((0, 0.1)), 0.1, (1, random.choice((3, 300)))
        for host, snapshot_hash in snapshots.items():
            if snapshot_hash:
                host.restore(snapshot_hash)
            host.should_crash_at = lambda step: step == "fsync" and random.random() < 0.03
        for _ in range(12):
            host = random.choice(world.hosts)
            random.choice((host.crash, host.stop))() if host.up else host.start()
            world.run_for(random.randrange(RESTORE_GRACE_MS))
        world.loss = 0
        for host in world.hosts:
            host.should_crash_at = lambda _step: False
        deadline = world.now + LIMIT_MS
        while not all(host.initialised for host in world.hosts if snapshots[host] != MONDAY):
            assert world.now < deadline, [(host.waiting, host.error) for host in world.hosts]
            world.start_stopped_hosts()
            world.run_for(500)
        assert not any(host.is_fenced for host in world.hosts if snapshots[host] == MONDAY)


@pytest.mark.parametrize(("running", "optional_count", "generators"), [("bc", 1, "b"), ("a", 1, ""), ("ab", 0, "")])
def test_only_a_restored_majority_generates_a_key(running, optional_count, generators):
    addresses, random_bytes = ("a:1", "b:1", "c:1"), secrets.token_bytes
    nodes = {
        f"{name}:1": KeyAgreement(f"{name}:1", addresses, True, random_bytes, optional_node_count=optional_count)
        for name in reversed(running)
    }
    for _ in range(ATTEMPTS_BEFORE_SKIPPING_NODES + 1):
        assert not any(node.keys for node in nodes.values())
        for node in nodes.values():
            attempt, response = node.attempt_generation(), None
            with suppress(StopIteration):
                while True:
                    address, request = attempt.send(response)
                    other = nodes.get(address)
                    response = "down" if not other else other.handle_request(request) if request else other.greeting
    assert "".join(address[0] for address, node in nodes.items() if node.keys) == generators


@pytest.mark.process
@pytest.mark.nightly
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("third_holds", ["restore", "nothing", "etcd", "store"])
def test_two_real_restores_serve_and_the_third_member_joins(tmp_path, third_holds, scheme):
    """With `etcd` and `store`, the third member keeps running on its earlier data during the restore."""
    etcd, file = etcd_program(ETCD_VERSIONS[-1]), tmp_path / "saved.db"
    etcdctl, etcdutl = (etcd_program(ETCD_VERSIONS[-1], name) for name in ("etcdctl", "etcdutl"))
    with Hosts(tmp_path, 3, scheme) as hosts:
        third, first, second = hosts
        for host in hosts:
            host.flags["peer-auto-tls"] = str(scheme == "https").lower()
        hosts.run(*(DANUBE_RAFT if third_holds == "store" else [etcd]))
        first.put("key", "saved")
        subprocess.run([etcdctl, "--endpoints", first.address, "snapshot", "save", file], check=True, timeout=START_S)
        data = first.read_state()[2:]
        third.put("key", "later")
        for host in hosts[third_holds in ("etcd", "store") :]:
            host.stop()
            shutil.rmtree(host.data_dir)
        for host in (first, second):
            host.restore(etcdutl, file)
            host.start(*DANUBE_RAFT)
        first.await_serving()
        assert second.read_state()[2:] == data
        first.put("key", "with two")
        member_ids = [member["ID"] for member in first.list_members()]
        third.stop()
        if third_holds in ("restore", "store"):
            shutil.rmtree(third.data_dir, ignore_errors=True)
            third.restore(etcdutl, file)
        third.start(*DANUBE_RAFT)
        third.await_serving()
        until(lambda: third.name in [member.get("name") for member in second.list_members()], "the third member")
        assert third.read_state()[2:] == first.read_state()[2:]
        first.stop()
        third.put("key", "without the first")
        assert [member["ID"] for member in third.list_members()] == member_ids

"""The protocol of the conversion in virtual time. `conversion_world.py` checks the invariants at every step."""

import pytest

from danube_raft.etcd.swap.handler import LOST_MEMBER_ADVICE_DELAY_MS, ConversionBootstrap
from tests.support.etcd.conversion_world import ConversionWorld
from tests.support.suite.seeds import series

SEEDS = series(8, long=200)
FAULT_COUNT = 30
LIMIT_MS = 60_000


@pytest.fixture
def world(tmp_path, monkeypatch):
    with ConversionWorld(1, tmp_path, monkeypatch) as world:
        yield world


def converge(world):
    """Restart nodes as a service manager does, and follow the remedy if they reject etcd's data."""
    deadline = world.now + LIMIT_MS
    while not world.have_all_joined():
        assert world.now < deadline, [(host.waiting, host.error) for host in world.hosts]
        if any(host.error and "provably" in host.error.message for host in world.hosts):
            assert not world.cluster_id
            world.return_to_etcd()
            world.run_etcd(world.hosts)
        world.start_stopped_hosts()
        world.run(world.have_all_joined, 500)
    assert world.run(lambda: all(host.initialised for host in world.hosts), LIMIT_MS)
    assert not any(host.false_reservations for host in world.hosts)
    for host in world.hosts:
        host.stop()
    assert not world.run_etcd(world.hosts)


def inject_fault(world):
    random = world.random
    hosts = random.sample(world.hosts, random.randint(1, len(world.hosts)))
    fault = random.choices(("none", "crash", "stop", "etcd"), (5, 1, 1, 1))[0]
    if world.have_all_joined() or random.random() < 0.02:
        world.return_to_etcd()
        fault = "etcd"
    if fault != "none":
        for host in hosts:
            host.crash() if fault == "crash" or random.random() < 0.5 else host.stop()
    if fault == "etcd":
        world.run_etcd(hosts, is_killed=random.random() < 0.2)
    for host in world.hosts:
        if not host.up and random.random() < 0.8:
            host.start()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold_under_random_faults(tmp_path, monkeypatch, seed):
    with ConversionWorld(seed, tmp_path, monkeypatch, size=(3, 3, 2, 3, 1, 3, 4, 3)[seed % 8]) as world:
        random = world.random
        world.loss, world.duplication = random.choice((0, 0.03, 0.1)), 0.1
        world.delay_ms = (1, random.choice((3, 50, 300)))
        world.converter_failure_rate = 0.1
        for host in world.hosts:
            host.should_crash_at = lambda step: random.random() < (0.015 if step == "fsync" else 0.002)
        for _ in range(FAULT_COUNT):
            inject_fault(world)
            world.run_for(random.randrange(500))
        world.loss = world.converter_failure_rate = 0
        for host in world.hosts:
            host.should_crash_at = lambda _step: False
        converge(world)


def test_report_does_not_outlive_run_of_etcd(world):
    source, *others = world.hosts
    world.start_stopped_hosts()
    assert world.run(lambda: "converting" in source.waiting or source.is_fenced, LIMIT_MS)
    for host in others:
        host.crash()
    assert world.run_etcd(others)
    converge(world)
    assert source.bootstrap_record.initialiser != source.identity.node_id


def test_stopped_members_stay_fenced_after_agreeing(world):
    _, *others = world.hosts
    world.start_stopped_hosts()
    assert world.run(lambda: all(host.is_fenced for host in others), LIMIT_MS)
    for host in others:
        host.stop()
    assert not world.run_etcd(others)
    converge(world)


def test_member_is_released_when_source_returns_with_new_id(world):
    source, follower, other = world.hosts
    world.start_stopped_hosts()
    assert world.run(lambda: source.is_fenced, LIMIT_MS)
    other.crash()
    assert world.run(lambda: follower.is_fenced, LIMIT_MS)
    source.stop()
    assert world.run_etcd([source, other])
    converge(world)


def test_advice_for_lost_member_appears_only_after_long_wait(world):
    first, second, _ = world.hosts
    first.start()
    world.run_for(LOST_MEMBER_ADVICE_DELAY_MS - 1_000)
    assert "missing: " in first.waiting
    assert "member remove" not in first.waiting
    world.run_for(2_000)
    assert "member remove" in first.waiting
    second.start()
    assert world.run(lambda: second.address not in first.waiting, LIMIT_MS)
    assert "member remove" not in first.waiting


def test_lagging_member_is_not_the_source(world):
    lagging, *others = world.hosts
    assert world.run_etcd(others)
    converge(world)
    assert lagging.bootstrap_record.initialiser != lagging.identity.node_id


@pytest.mark.parametrize("cause", ["provably", "out of memory"])
def test_all_nodes_exit_and_leave_only_files_of_etcd(world, cause):
    world.run_etcd(world.hosts, is_killed=cause == "provably")
    world.converter_failure_rate = 1
    world.start_stopped_hosts()
    assert world.run(lambda: not any(host.up for host in world.hosts), LIMIT_MS)
    for host in world.hosts:
        assert cause in host.error.message
        assert sorted(path.name for path in host.path.rglob("*")) == ["db", "member", "snap", "wal"]


@pytest.mark.parametrize("content", [b"corrupt", None])
@pytest.mark.parametrize("member_id", [1, 3])
def test_corrupt_member_is_named_by_all_and_nothing_changes(world, member_id, content):
    world.hosts[member_id - 1].content = content
    world.start_stopped_hosts()
    assert world.run(lambda: not any(host.up for host in world.hosts), LIMIT_MS)
    for host in world.hosts:
        assert f"out of the data directory of m ({member_id})" in host.error.message
        assert [path.name for path in host.path.iterdir()] == ["member"]


def test_converted_state_has_lowest_feature_level_of_members(world, monkeypatch):
    create_node_info = ConversionBootstrap._node_info

    def create_node_info_with_one_old_member(handler, nonce):
        info = create_node_info(handler, nonce)
        return info._replace(feature_level=9) if handler is world.hosts[2].node else info

    monkeypatch.setattr(ConversionBootstrap, "_node_info", create_node_info_with_one_old_member)
    converge(world)
    task, _ = world.conversions[world.cluster_id]
    assert task.feature_level == 9


def test_member_that_alone_returned_to_etcd_rejoins(world):
    converge(world)
    host = world.hosts[0]
    host.return_to_etcd()
    converge(world)
    assert "whose revision it does not know" in (host.member_dir / "snap/.touch/README").read_text()


def test_outdated_store_blocks_members_with_newer_data(world):
    converge(world)
    outdated, *others = world.hosts
    for host in others:
        host.return_to_etcd()
    world.start_stopped_hosts()
    world.run_for(3_000)
    for host in others:
        assert not host.is_fenced
        assert f"already runs at {outdated.address}" in host.waiting

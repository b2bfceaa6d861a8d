"""The pytest fixtures for applications: each test gets its own real store, which starts quickly."""

import os
import random
import socket
import subprocess
import sys
import threading
from contextlib import closing

import psutil
import pytest

from danube_raft import MetadataStore, errors, pytest_plugin
from danube_raft.pytest_plugin import HOST, PORT_COUNT, reserve_ports
from danube_raft.testing.processes import list_process_tree
from tests.support.nodes.ports import WORKER_PORTS
from tests.support.nodes.real_node import is_running, until

USER_TEST_FILE = """
import gc
import time

from danube_raft import pytest_plugin

gc.callbacks.append(lambda phase, info: None)  # as hypothesis does

def test_first_test_gets_a_store(danube_store):
    assert danube_store.put("/a", 1).revision == 2

def test_next_test_gets_an_empty_store(danube_store):
    assert danube_store.revision() == 1

def test_first_request_to_fixture_can_use_newest_feature_level(danube_store):
    danube_store.create_user("app")
    assert danube_store.disable_user_copies() == 0

def test_node_fixture_starts_quickly():
    durations_s = []
    for _ in range(50):
        started_at = time.monotonic()
        node = pytest_plugin.danube_node.__wrapped__()
        next(node)
        durations_s.append(time.monotonic() - started_at)
        assert next(node, None) is None
        if durations_s[-1] < 0.25:
            break
    assert min(durations_s) < 0.25
"""
"""The time limit allows for a busy machine. An idle machine takes 40 ms."""
REGISTERING_PROGRAM = """
import sys

from danube_raft import MetadataStore

with MetadataStore(sys.argv[1], key_file="", timeout_ms=30_000) as store:
    store.put("/service", "up", lease=store.lease(2_000).open())
    sys.stdin.read()
"""


@pytest.mark.slow
def test_store_fixture_needs_no_setup_and_isolates_each_test(tmp_path):
    """As in an application's project, nothing is imported or configured, and the environment is for another node."""
    (tmp_path / "test_program.py").write_text(USER_TEST_FILE)
    process = subprocess.run(
        # pytest rewrites the assertions of every package that has a plug-in, unless it is installed as in this
        # checkout. So does `-p`.
        [
            sys.executable,
            "-B",
            "-m",
            "pytest",
            "-q",
            "-p",
            "danube_raft",
            "-p",
            "no:cacheprovider",
            str(tmp_path),
        ],
        cwd=tmp_path,
        env={**os.environ, "DANUBE_RAFT_SEED_NODES": "127.0.0.1:1", "DANUBE_RAFT_CLIENT_ADVERTISE": "h:1"},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert "4 passed" in process.stdout, process.stdout + process.stderr


def test_reserve_ports_binds_ports_without_using_global_rng():
    """All xdist workers seed the global generator identically."""
    random.seed(1)
    random_state = random.getstate()
    with reserve_ports(PORT_COUNT) as base_port:
        assert random.getstate() == random_state
        for port in range(base_port, base_port + PORT_COUNT):
            with socket.socket() as probe, pytest.raises(OSError, match="in use"):
                probe.bind((HOST, port))


def test_fixtures_in_this_suite_use_only_the_workers_ports():
    for _ in range(20):
        with reserve_ports(PORT_COUNT) as base_port:
            assert {base_port, base_port + PORT_COUNT - 1} <= set(WORKER_PORTS)


@pytest.mark.process
def test_danube_cluster_survives_leader_kill(danube_cluster):
    with danube_cluster.store() as store:
        store.put("/a", 1)
        leader = danube_cluster.leader()
        danube_cluster.kill(leader)
        store.put("/a", 2)
        assert danube_cluster.leader() is not leader
        danube_cluster.start(leader)
        with MetadataStore(leader.config.client_address, key_file="") as node_store:
            record = node_store.get("/a", consistency="linearizable")
            assert record.value == 2


def is_served(node, **settings):
    """Whether a new client gets a linearizable read from this node."""
    try:
        with MetadataStore(node.config.client_address, key_file="", **settings) as store:
            return store.revision(consistency="linearizable") > 0
    except (errors.NoLeader, errors.NoConnection, errors.Timeout):
        return False


@pytest.mark.process
def test_danube_cluster_replaces_frozen_or_partitioned_leader(danube_cluster):
    cluster = danube_cluster
    for inject, repair in ((cluster.freeze, cluster.thaw), (cluster.partition, cluster.heal)):
        leader = cluster.leader()
        inject(leader)
        assert cluster.leader() is not leader
        assert not is_served(leader, timeout_ms=300)
        if inject == cluster.partition:
            with MetadataStore(leader.config.client_address, key_file="", timeout_ms=30_000) as store:
                assert store.status()["node_id"], "clients still reach the node"
        repair()
        assert is_served(leader, timeout_ms=30_000)


@pytest.mark.process
def test_partition_cuts_off_old_and_new_connections_of_one_process(danube_cluster):
    command = [sys.executable, "-c", REGISTERING_PROGRAM, danube_cluster.endpoints]
    with (
        danube_cluster.store(timeout_ms=30_000) as store,
        store.watch("/service") as events,
        subprocess.Popen(command, stdin=subprocess.PIPE) as service,
    ):
        assert next(events).kind == "put"
        danube_cluster.partition(service.pid)
        assert next(events).kind == "delete"
        danube_cluster.heal()

        danube_cluster.partition(os.getpid())
        leader = danube_cluster.leader()
        assert not is_served(leader, timeout_ms=300)
        danube_cluster.heal()
        assert is_served(leader, timeout_ms=30_000)


@pytest.mark.process
def test_cluster_fixture_rejects_bad_targets_and_leaves_nothing_behind(tmp_path):
    threads = set(threading.enumerate())
    fixture = pytest_plugin.danube_cluster.__wrapped__(tmp_path)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as service, closing(fixture):
        cluster = next(fixture)
        processes = [process for node in cluster.nodes for process in list_process_tree(node.pid)]
        killed, frozen, partitioned = cluster.nodes
        cluster.freeze(killed, frozen, service.pid)
        stopped = [*list_process_tree(frozen.pid), psutil.Process(service.pid)]
        until(lambda: {process.status() for process in stopped} == {psutil.STATUS_STOPPED}, "the processes to stop")
        cluster.partition(partitioned)
        cluster.kill(killed)

        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(killed.config.client_address.split(":"))
        with pytest.raises(ValueError, match="node 1 is not running"):
            cluster.freeze(killed)
        with pytest.raises(ValueError, match="runs the test"):
            cluster.freeze(os.getpid())
        with pytest.raises(ValueError, match="danube_secure_cluster"):
            cluster.add_user("app")

    assert service.returncode == 0
    with pytest.raises(ValueError, match="is not running"):
        cluster.partition(service.pid)
    until(lambda: not any(map(is_running, processes)), "the nodes to exit")
    assert not [thread for thread in set(threading.enumerate()) - threads if thread.name.startswith("proxy")]


@pytest.mark.process
def test_secure_cluster_enforces_permissions_through_failover(danube_secure_cluster):
    cluster = danube_secure_cluster
    with cluster.store(key_file="") as stranger, pytest.raises(errors.Unauthenticated):
        stranger.get("/app/a")
    with cluster.store(key_file=cluster.add_user("app", write="/app"), timeout_ms=30_000) as store:
        store.put("/app/a", 1)
        leader = cluster.leader()
        cluster.kill(leader)
        store.put("/app/a", 2)
        cluster.start(leader)
        with pytest.raises(errors.PermissionDenied):
            store.put("/other", 1)
    with MetadataStore(leader.config.client_address, key_file=cluster.key_file, timeout_ms=30_000) as admin:
        assert admin.whoami()["admin"]
        assert admin.get("/app/a", consistency="linearizable").value == 2

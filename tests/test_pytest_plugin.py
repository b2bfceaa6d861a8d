"""The pytest fixtures for applications: each test gets its own real store, which starts quickly."""

import os
import random
import socket
import subprocess
import sys

import pytest

from danube_raft import MetadataStore
from danube_raft.pytest_plugin import HOST, PORT_COUNT, reserve_ports
from tests.support.nodes.ports import WORKER_PORTS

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

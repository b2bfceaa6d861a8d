"""A write that its client repeats is applied once, and its value is replicated once."""

import random

import pytest

from danube_raft.config import Config
from danube_raft.errors import Overloaded, StaleSerial
from danube_raft.node.handler import LOG
from danube_raft.wire.limits import SESSION_SERIAL_WINDOW
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.suite.seeds import series

VALUE = bytes(20_000)


@pytest.fixture
def cluster():
    cluster = SteppedCluster([MemoryNode(node_id, Config(), 1_000) for node_id in (1, 2, 3)], 1_000)
    cluster.await_leader()
    cluster.advance(1_000)
    return cluster


def count_replicated_values(cluster):
    return sum(len(entry.payload) // len(VALUE) for entry in cluster.leader().committed.values())


@pytest.mark.parametrize("seed", series(3, long=100))
def test_duplicates_during_a_stall_share_one_value_and_one_result(cluster, seed):
    rng, nodes, attempts = random.Random(seed), cluster.running_nodes(), []
    for node in nodes:
        node.paused.add(LOG)
    for client_id in rng.sample([7, 8, 9] * 5, 15):
        node = rng.choice(nodes)
        attempts.append((client_id, node, node.send("put", "/k", VALUE, client_id=client_id, serial=1)))
        cluster.advance(rng.randint(1, 100))
    for node in nodes:
        node.paused.clear()
    cluster.advance(100)
    results = set()
    for client_id, node, request_id in attempts:
        (reply,) = node.pop_replies(request_id)
        assert reply[2] == 0
        results.add((client_id, reply[6:]))
    assert len(results) == len({result for _, result in results}) == count_replicated_values(cluster) == 3


def test_duplicate_of_acknowledged_write_is_not_replicated(cluster):
    statuses = [
        cluster.call(node, "put", "/k", VALUE, client_id=7, serial=serial)[0]
        for node, serial in zip(cluster.running_nodes(), (1, 2, 1), strict=True)
    ]
    assert statuses == [0, 0, StaleSerial.code]
    assert count_replicated_values(cluster) == 2


def test_retry_is_applied_if_its_first_attempt_left_no_result(cluster):
    serial = SESSION_SERIAL_WINDOW + 1
    for low_water, status in ((1, Overloaded.code), (2, 0)):
        reply = cluster.call(cluster.nodes[1], "put", "/k", VALUE, client_id=7, serial=serial, low_water=low_water)
        assert reply[0] == status
    cluster.advance(200)
    assert all("/k" in node.kv.replica.machine.history.records for node in cluster.running_nodes())

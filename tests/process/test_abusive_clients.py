"""An abusive client has little effect on a node or on other clients.

The figures in the docstrings were measured on two busy cores, without and with the limits.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.faults.attackers import attack, max_cpu_wait_ms, pack_requests, peak_mib
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

RECORDS = 2_000


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node with two thousand records of 1 kB. The test with the lowest memory limit runs first."""
    with RealNode(tmp_path_factory.mktemp("attacked") / "data") as node:
        with node.store() as store, ThreadPoolExecutor(32) as pool:
            list(pool.map(lambda number: store.put(f"/t/{number:06}", "x" * 1_000), range(RECORDS)))
        yield node


@pytest.mark.first
def test_flood_of_large_bodies_keeps_memory_bounded(node):
    """Peak memory is 1,280 MiB without the limits, and 70 MiB with them."""
    with attack(node, pack_requests("get", "/t/000001" + "x" * 180, count=9_000)) as (attacker,):
        until(lambda: attacker.sent > 40, "the node to serve a few bodies")
    assert peak_mib(node) < 200


@pytest.mark.parametrize(
    "body",
    [
        pack_requests("range", "/t/", count=1_000),
        pack_requests("status", count=1_000),
        # Polls keep waiting after their clients have disconnected.
        pack_requests("watch_poll", "/none", 1, 30_000, count=1_000),
    ],
    ids=["ranges", "status", "polls"],
)
def test_greedy_client_does_not_starve_others(node, body):
    """Without the limits, requests fail after 5 s. With them, the slowest take 0.5, 0.3 and 1.1 s.

    On a busy machine the attackers read late, so the memory limit is the one for a client that never reads.
    """
    with attack(node, body, connections=2), node.store(timeout_ms=60_000) as store:
        assert max_cpu_wait_ms(node, lambda: store.get("/t/000001"), 1) < 4_000
        assert max_cpu_wait_ms(node, lambda: store.put("/honest", 1), 1) < 4_000
    assert peak_mib(node) < 400


def test_client_that_never_reads_keeps_memory_bounded(node):
    """Peak memory is 580 MiB without the limits, and 200 MiB with them."""
    with attack(node, pack_requests("range", "/t/"), reads=False) as (attacker,):
        until(lambda: attacker.sent > 2_000, "the node to serve many requests")
    assert peak_mib(node) < 400

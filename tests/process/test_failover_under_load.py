"""Hundreds of tasks share one store while the node that they use is killed.

A single lost write must not block the store's later writes in a healthy cluster.
"""

import asyncio
import threading
import time

import pytest

from danube_raft import AsyncMetadataStore
from tests.support.nodes.real_cluster import RealCluster

pytestmark = pytest.mark.process

PUTS = 60
"""Puts per writer after the kill. A stuck store completes only about 300 puts in total in five seconds."""
LIMIT_S = 90.0
"""A stuck store would need 200 s."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RealCluster(tmp_path_factory.mktemp("busy")) as cluster:
        yield cluster


class KillScenario:
    """Kills a follower once every writer has started, and ends when every writer has written `PUTS` times since."""

    def __init__(self, cluster, writers):
        cluster.await_converged()
        self._victim = cluster.follower()
        others = [node.endpoint for node in cluster.nodes if node is not self._victim]
        self.endpoints = [self._victim.endpoint, *others]
        self._put_counts = [0] * writers
        self._killed_at = 0.0
        self._kill_lock = threading.Lock()

    def record_put(self, writer):
        """Count one put. Returns False when the scenario is over."""
        self._put_counts[writer] += 1
        if min(self._put_counts) >= 5 and self._kill_lock.acquire(blocking=False):
            self._victim.kill_all()
            self._put_counts = [0] * len(self._put_counts)
            self._killed_at = time.monotonic()
        if self._killed_at:
            is_late = time.monotonic() - self._killed_at > LIMIT_S
            assert not is_late, f"{sum(self._put_counts)} puts in the {LIMIT_S:g} s after the kill"
        return not self._killed_at or min(self._put_counts) < PUTS

    def restart_victim(self, cluster):
        """Start the victim again."""
        assert self._killed_at
        cluster.restart(self._victim)


def test_concurrent_tasks_continue_after_their_node_dies(cluster):
    scenario = KillScenario(cluster, 200)

    async def work():
        async with AsyncMetadataStore(scenario.endpoints) as store:

            async def write(task):
                while scenario.record_put(task):
                    await store.put(f"/tasks/{task}", task)

            await asyncio.gather(*(write(task) for task in range(200)))

    asyncio.run(work())
    scenario.restart_victim(cluster)

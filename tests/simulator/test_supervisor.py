"""Simulated nodes under the real watchdog and restart policy."""

import random
from dataclasses import replace

import pytest

from danube_raft.node.handler import KV, PROCESSES
from danube_raft.node.supervisor.restarts import MAX_STARTUP_FAILURES
from danube_raft.node.supervisor.watchdog import DISK_SLEEP, watchdog_timeouts_ms
from tests.simulator.scenario import Scenario
from tests.simulator.schedule import MS, SECOND
from tests.simulator.supervisor import SLEEPING


class SupervisedCluster(Scenario):
    name = "supervised"
    is_supervised = True

    def __init__(self, seed):
        super().__init__(seed)
        self.nodes = list(self._fleet.nodes.values())
        self._start_nodes(self.nodes)
        self.converge()
        self.idle(300 * MS)

    def _choose_config(self, node_count):
        """The timeouts are short, and a follower with a hung disk soon reaches the limit of unsynced entries."""
        timeouts = {"progress_ms": 200, "consensus_stuck_ms": 600, "kv_stuck_ms": 1_000, "log_stuck_ms": 1_500}
        return replace(super()._choose_config(node_count), unacked_write_max_bytes=1_024, **timeouts)

    def converge(self):
        self._wait_for("all nodes to serve", lambda: all(node.is_ready for node in self.nodes))

    def idle(self, duration_us):
        self.schedule.run_until(self.schedule.now + duration_us)

    @property
    def boot_epochs(self):
        return [node.boot_epoch for node in self.nodes]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victims", "disk_wait_state"),
    [("all", DISK_SLEEP), ("follower", DISK_SLEEP), ("follower", SLEEPING), ("starting", DISK_SLEEP)],
)
def test_hung_disk_restarts_no_node(victims, disk_wait_state):
    seed = f"{victims}/{disk_wait_state}"
    cluster, hang_us = SupervisedCluster(seed), random.Random(seed).randrange(4 * SECOND, 6 * SECOND)
    follower = next(node for node in cluster.nodes if node.role.role == "follower")
    hung_nodes = cluster.nodes if victims == "all" else [follower]
    if victims == "starting":
        follower.crash()
        follower.boot()
    boot_epochs = cluster.boot_epochs
    for node in hung_nodes:
        node.supervisor.disk_wait_state = disk_wait_state
        node.disk.sync_hangs_until = cluster.schedule.now + hang_us
    cluster._run_for(2 * SECOND)
    cluster.idle(hang_us - 2_100 * MS)
    assert victims != "follower" or not follower.condition.can_write
    cluster.idle(SECOND)
    cluster.converge()
    assert cluster.boot_epochs == boot_epochs
    assert all(node.counts["disk_waits_tolerated"] for node in hung_nodes)


@pytest.mark.parametrize(("process_name", "is_disk_hung"), [*((name, False) for name in PROCESSES), (KV, True)])
@pytest.mark.slow
def test_paused_process_is_killed_after_its_timeout(process_name, is_disk_hung):
    cluster = SupervisedCluster(process_name)
    node, timeout_us = cluster.nodes[0], watchdog_timeouts_ms(cluster._config)[process_name] * MS
    node.disk.sync_hangs_until = is_disk_hung * (cluster.schedule.now + timeout_us + SECOND)
    node.pause(process_name)
    cluster.idle(timeout_us - 200 * MS)
    assert not node.counts["watchdog_restarts"]
    cluster.idle(600 * MS)
    assert node.counts["watchdog_restarts"] == 1
    cluster.converge()


@pytest.mark.slow
def test_paused_host_is_not_restarted():
    cluster = SupervisedCluster(0)
    node = cluster.nodes[0]
    for process_name in PROCESSES:
        node.pause(process_name)
    cluster.idle(3 * SECOND)
    node.resume()
    cluster.idle(500 * MS)
    assert node.boot_epoch == 1


@pytest.mark.slow
def test_crash_loop_backs_off_until_the_supervisor_exits():
    cluster = SupervisedCluster(0)
    node, *others = cluster.nodes
    for other in others:
        other.crash()
    for _ in range(250):
        node.kill(KV)
        cluster.idle(100 * MS)
    assert node.counts["supervisor_exits"] == 1
    assert node.boot_epoch <= MAX_STARTUP_FAILURES + 5
    cluster._start_nodes(others)
    cluster.converge()

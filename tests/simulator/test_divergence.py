"""Simulations that deliberately corrupt one node's state. A digest must expose the divergence, and the node must
discard its state and load another. This must also work if the node is the leader, if it crashes at any step, and across
leader changes.
"""

from dataclasses import replace

import pytest

from danube_raft.config import Config
from tests.simulator.history import OK
from tests.simulator.memory_files import MemorySnapshots
from tests.simulator.schedule import MS, SECOND
from tests.simulator.settings import Options, choose_settings
from tests.simulator.simulation import CLUSTER_ID, Simulation
from tests.simulator.snapshot_steps import DIVERGENCE_RECOVERY_STEPS
from tests.support.storage.falsified_snapshots import TRUE_VALUE, falsify
from tests.support.suite.seeds import sample

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FAULT_PHASE_DURATION_S = 6.0
POLL_INTERVAL_US = 5 * MS
DOWNTIME_US = 300 * MS
WRITER_CLIENT_NUMBER, DIGEST_CLIENT_NUMBER = 5_000, 5_001


def divergence_settings(seed, nodes):
    """Return settings with frequent snapshots, which the scenario corrupts, and with digests only on request."""
    config = replace(
        Config(slow_request_ms=0),
        digest_ms=0,
        snapshot_log_bytes=1_000,
        snapshot_backoff_max_ms=100,
        snapshot_tail_entries=20,
        # Use many chunks, so that a crash can interrupt the transfer.
        snapshot_chunk_bytes=100,
        snapshot_window_chunks=1,
    )
    settings = choose_settings(Options(seed, nodes))
    return settings._replace(
        config=config,
        snapshots=True,
        operations_per_s=20.0,
        padding_bytes=0,
        watchers=0,
        concurrent_tasks=0,
        brokers=0,
        rolling_upgrade=False,
        logins=False,
        async_stores=0,
        quota_changes=False,
        clients=2,
    )


class DivergenceScenario:
    """Corrupts one node's state, requests a digest that exposes it, and follows the recovery.

    Only a past version of one key is corrupted, which no client reads.
    """

    def __init__(self, simulation, *, victim_is_leader, crash_step, leader_crashes):
        self.simulation = simulation
        self.victim_is_leader = victim_is_leader
        self.crash_step = crash_step
        self.leader_crashes = leader_crashes
        self.victim = None
        self.was_victim_leader = False
        self.writer, self.digest_client = (
            simulation._new_client(WRITER_CLIENT_NUMBER),
            simulation._new_client(DIGEST_CLIENT_NUMBER),
        )
        self._is_corrupted = self._is_digest_requested = False
        self._boot_epoch = 0
        simulation.schedule.at(SECOND, self.poll)

    def poll(self):
        self._run_next_scenario_phase()
        self.simulation.schedule.after(POLL_INTERVAL_US, self.poll)

    def _run_next_scenario_phase(self):
        writes = self.writer.operations
        if len(writes) < 2 or writes[-1].outcome != OK:
            if not self.writer.is_busy:
                value = TRUE_VALUE if not any(write.outcome == OK for write in writes) else b"later"
                self.writer.invoke("put", ("/truth", value), None, 5_000)
        elif not self._is_corrupted:
            self._is_corrupted = self._corrupt_follower()
        elif not self._is_digest_requested:
            self._request_digest()
        else:
            self._monitor_recovery()

    def _corrupt_follower(self):
        if not self._are_all_nodes_ready():
            # A lagging node might otherwise receive a snapshot of the corrupt state.
            return False
        followers = [node for node in self.simulation.nodes.values() if node.is_up and node.role.role == "follower"]
        for node in followers:
            snapshot_contents = [bytes(node.disk.directory.files[name]) for name in node.disk.directory.snapshot_names]
            # A node with its whole log would immediately rebuild the correct state.
            is_log_purged = node.disk.log_bounds[0] and not node.disk.unsynced
            if (
                is_log_purged
                and snapshot_contents
                and all(TRUE_VALUE in file and b"later" in file for file in snapshot_contents)
            ):
                node.crash()
                assert falsify(MemorySnapshots(node.disk.directory, CLUSTER_ID)) == len(snapshot_contents)
                self.victim = node
                self.simulation.checks.view.corrupted_nodes.add(node.node_id)
                node.boot()
                return True
        return False

    def _request_digest(self):
        victim = self.victim
        if not self._are_all_nodes_ready():
            return
        if self.victim_is_leader and victim.role.role != "leader":
            leader = victim.role.leader_id
            if leader:
                self.simulation.nodes[leader].transfer_leadership(victim.node_id)
            return
        self.was_victim_leader = victim.role.role == "leader"
        if self.crash_step == "discard":
            self._arm_crash_at_step(victim)
        self.digest_client.invoke("digest", (), None, 5_000, recorded_args=("",))
        self._is_digest_requested, self._boot_epoch = True, victim.boot_epoch

    def _are_all_nodes_ready(self):
        """Whether all nodes have caught up. A lagging node would skip the digest."""
        return all(
            node.is_up and node._kv_server is not None and node._kv_server.ready
            for node in self.simulation.nodes.values()
        )

    def _arm_crash_at_step(self, victim):
        # Crash after one microsecond, before the step's message can arrive.
        victim.snapshot_steps.call_at_step(
            self.crash_step, lambda: self.simulation.schedule.after(1, self._crash_and_restart, victim)
        )
        self.crash_step = ""

    def _crash_and_restart(self, node):
        node.crash()
        self.simulation.schedule.after(DOWNTIME_US, node.boot_if_down, node.boot_epoch)

    def _monitor_recovery(self):
        victim, digest_checker = self.victim, self.simulation.checks.digests
        if victim.node_id in digest_checker.nodes_awaiting_snapshot:
            has_restarted = victim.is_up and victim.boot_epoch > self._boot_epoch
            if has_restarted and self.crash_step:
                self._arm_crash_at_step(victim)
            leader = next((node for node in self.simulation.nodes.values() if node.role.role == "leader"), None)
            if self.leader_crashes and has_restarted and leader is not None and leader.is_up:
                self.leader_crashes -= 1
                self._crash_and_restart(leader)
        elif (
            digest_checker.divergence_recovery_count
            and len(self.digest_client.operations) == 1
            and self._are_all_nodes_ready()
        ):
            self.digest_client.invoke("digest", (), None, 5_000, recorded_args=("",))


def run_scenario(monkeypatch, seed, nodes=3, *, victim_is_leader=False, crash_step="", leader_crashes=0):
    """Run the scenario. Asserts that the first digest exposes one diverged node, and that the second is unanimous."""
    monkeypatch.setattr(
        "tests.simulator.simulation.choose_settings", lambda options: divergence_settings(options.seed, nodes)
    )
    simulation = Simulation(Options(seed, nodes, FAULT_PHASE_DURATION_S, ()))
    scenario = DivergenceScenario(
        simulation, victim_is_leader=victim_is_leader, crash_step=crash_step, leader_crashes=leader_crashes
    )
    simulation.run()
    digests = simulation.checks.digests
    assert scenario.victim is not None, "no node's state was corrupted"
    assert digests.divergence_recovery_count == 1
    assert scenario.victim.counts["snapshots_requested"] > 0
    assert not simulation.checks.view.corrupted_nodes
    assert [operation.outcome for operation in scenario.digest_client.operations] == [OK, OK]
    first_index, last_index = (operation.result[0] for operation in scenario.digest_client.operations)
    assert len(digests.reports_at(first_index)) == nodes
    assert len(set(digests.reports_at(first_index).values())) == 2
    assert len(digests.reports_at(last_index)) == nodes
    assert len(set(digests.reports_at(last_index).values())) == 1
    return scenario


@pytest.mark.parametrize("seed", sample(range(2), 2))
def test_diverged_follower_replaces_its_state(seed, monkeypatch):
    run_scenario(monkeypatch, seed, 3 if seed else 5)


def test_diverged_leader_replaces_its_state(monkeypatch):
    scenario = run_scenario(monkeypatch, 0, victim_is_leader=True)
    assert scenario.was_victim_leader


def test_diverged_node_recovers_despite_leader_crashes(monkeypatch):
    scenario = run_scenario(monkeypatch, 0, leader_crashes=3)
    assert scenario.leader_crashes == 0


@pytest.mark.parametrize("step", sample([*DIVERGENCE_RECOVERY_STEPS, "stage", "staged", "load"], 2))
def test_diverged_node_survives_a_crash_at_each_recovery_step(step, monkeypatch):
    scenario = run_scenario(monkeypatch, 1, crash_step=step)
    assert scenario.victim.counts[f"stopped at {step}"] == 1

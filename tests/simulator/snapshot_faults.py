"""Faults that target snapshots: isolating a node until it needs a snapshot, and crashing a node or one of its processes
at a specific step of taking, sending or installing a snapshot.
"""

from danube_raft.node.handler import CONSENSUS, KV, LINKS, LOG
from tests.simulator.schedule import MS, SECOND
from tests.simulator.snapshot_steps import SNAPSHOT_STEPS

NO_TARGET = "no target"
"""The description of a fault that found no target."""

PURGE_WAIT_TIMEOUT_US = 6 * SECOND
PURGE_POLL_INTERVAL_US = 20 * MS
"""The time limit and the polling interval for the wait until the other nodes have purged past a lagging node."""
MAX_DOWNTIME_US = 2 * SECOND
CORRUPTION_VARIANT_COUNT = 3
"""The number of variants of `corrupt_snapshot`, which are equally likely."""
LAGGING_FOLLOWER_MIN_NODES = 3
SNAPSHOT_RECEIVE_STEPS = ("stage", "staged", "install", "load")
"""The steps of a node that receives a snapshot."""


class SnapshotFaults:
    """Injects snapshot faults until `stop_all` is called."""

    def __init__(self, scheduler, nodes, network):
        self._schedule = scheduler
        self._nodes = nodes
        self._network = network
        self._running = True

    def stop_all(self):
        self._running = False

    def force_snapshot_transfer(self, rng):
        """Take a follower offline until the other nodes have purged the entries that it lacks."""
        node = self._choose_non_leader(rng)
        if node is None:
            return NO_TARGET
        should_crash = rng.random() < 0.5
        self._take_offline(node, should_crash)
        return f"node {node.node_id} is {'down' if should_crash else 'isolated'} until it needs a snapshot"

    def crash_at_step(self, rng):
        """Crash a node, kill one of its processes or isolate it, when or shortly after it reaches a snapshot step."""
        running_nodes = [node for node in self._nodes if node.is_up]
        if not running_nodes:
            return NO_TARGET
        # The receiver's steps get more weight, because they are the rarest.
        snapshot_step = rng.choice((*SNAPSHOT_STEPS, *SNAPSHOT_RECEIVE_STEPS, *SNAPSHOT_RECEIVE_STEPS))
        target_component = rng.choice((KV, LOG, CONSENSUS, "", LINKS, LINKS))
        delay_us = rng.choice((0, 0, 100, 500, 3 * MS, 20 * MS))
        downtime_us = rng.randrange(MAX_DOWNTIME_US)
        lagging_node = self._choose_non_leader(rng) if snapshot_step in (*SNAPSHOT_RECEIVE_STEPS, "send") else None
        if lagging_node is not None:
            # Crash the node instead of isolating it, because a partition may heal at any time.
            self._take_offline(lagging_node, should_crash=True)
        node = lagging_node if lagging_node is not None and snapshot_step != "send" else rng.choice(running_nodes)
        leaders = [other for other in self._nodes if other.is_up and other.role.role == "leader"]
        if snapshot_step == "send" and leaders:
            node = leaders[-1]
        if snapshot_step == "start":
            # Only a restart reaches this step.
            node.crash()
            self._schedule.after(MS, node.boot_if_down, node.boot_epoch)
        boot_epoch = node.boot_epoch + (not node.is_up)
        fault_callback_and_args = (self._crash_kill_or_isolate, node, boot_epoch, target_component, downtime_us)
        node.snapshot_steps.call_at_step(
            snapshot_step, lambda: self._schedule.after(delay_us, *fault_callback_and_args)
        )
        return (
            f"{target_component or 'all'} of node {node.node_id}, {delay_us / MS} "
            f"ms after it reaches the step {snapshot_step}"
        )

    def corrupt_snapshot(self, node, downtime_us, may_lose_all_snapshots):
        """Corrupt a node's newest snapshot, provided that an intact snapshot remains, or lose all of its snapshots.

        The newest snapshot is corrupted while the node is down, or while the leader sends it to a lagging follower.
        """
        leaders = [other for other in self._nodes if other.is_up and other.role.role == "leader"]
        running_non_leaders = [other for other in self._nodes if other.is_up and other not in leaders]
        if (
            downtime_us % CORRUPTION_VARIANT_COUNT == 0
            and leaders
            and len(running_non_leaders) >= LAGGING_FOLLOWER_MIN_NODES - 1
        ):
            self._take_offline(running_non_leaders[0], should_crash=True)
            leader = leaders[-1]
            leader.snapshot_steps.call_at_step("send", leader.disk.corrupt_newest_snapshot_silently)
            return f"node {running_non_leaders[0].node_id} lags, and node {leader.node_id} sends it a corrupt snapshot"
        node.crash()
        self._schedule.after(downtime_us, node.boot_if_down, node.boot_epoch)
        if downtime_us % CORRUPTION_VARIANT_COUNT == 1 and may_lose_all_snapshots:
            node.disk.lose_snapshots(corrupt=downtime_us % 2 == 0)
            return f"node {node.node_id} is down, and loses all its snapshots"
        description = (
            "its newest snapshot is corrupt" if node.disk.corrupt_newest_snapshot() else "it has no spare snapshot"
        )
        return f"node {node.node_id} is down, {description}"

    def _crash_kill_or_isolate(self, node, boot_epoch, target_component, downtime_us):
        if not self._running or not node.is_up or node.boot_epoch != boot_epoch:
            return
        if target_component == LINKS:
            self._network.isolate(node.node_id, inward=True, outward=True, reset=False)
            self._schedule.after(downtime_us, self._network.rejoin, node.node_id)
        elif target_component:
            node.kill(target_component)
        else:
            node.crash()
            self._schedule.after(downtime_us, node.boot_if_down, node.boot_epoch)

    def _choose_non_leader(self, rng):
        others = [node for node in self._nodes if node.is_up and node.role.role != "leader"]
        return rng.choice(others) if others and len(self._nodes) >= LAGGING_FOLLOWER_MIN_NODES else None

    def _take_offline(self, node, should_crash):
        if should_crash:
            node.crash()
        else:
            self._network.isolate(node.node_id, inward=True, outward=True, reset=False)
        self._rejoin_after_peers_purge_log(node, node.boot_epoch, self._schedule.now + PURGE_WAIT_TIMEOUT_US)

    def _rejoin_after_peers_purge_log(self, node, boot_epoch, deadline):
        last_index = node.disk.log_bounds[1]
        purged_index = max(other.disk.log_bounds[0] for other in self._nodes if other is not node)
        if purged_index > last_index or self._schedule.now >= deadline or not self._running:
            self._network.rejoin(node.node_id)
            node.boot_if_down(boot_epoch)
        else:
            self._schedule.after(PURGE_POLL_INTERVAL_US, self._rejoin_after_peers_purge_log, node, boot_epoch, deadline)

"""The fault injector. It executes the plan from `faults.py` until the fault phase ends.

It often targets the leader, where faults do the most harm. `counts` counts the faults that started and found a target,
and `injected_faults` describes them. Their effects appear in the counters of the network, the disks and the nodes.
"""

from collections import Counter

from danube_raft.node.handler import CONSENSUS, KV, LOG
from tests.simulator.faults import (
    CHANGE_MEMBERS,
    DISK_FULL,
    FAIL_SNAPSHOT_READ,
    HEAL,
    REVOKE,
    UPGRADE,
    InjectedFault,
    plan_faults,
    plan_independent_faults,
)
from tests.simulator.full_disks import FullDisks
from tests.simulator.memory_log import AFTER, BEFORE, NEVER
from tests.simulator.partitions import bridge_partition, ring_partition
from tests.simulator.schedule import MS, SECOND
from tests.simulator.snapshot_faults import NO_TARGET, SnapshotFaults
from tests.simulator.snapshot_read_faults import fail_snapshot_read

_PROCESSES = (LOG, CONSENSUS, KV)


class Nemesis:
    """Injects the planned faults. The method `_KIND` injects a fault of that kind, and returns its description.

    `make_rng` gives each fault its own random stream. `selected_fault_numbers` restricts the run to those faults, and
    None selects all. `client_partitions` holds the (client, node) pairs between which all messages are dropped.
    """

    def __init__(
        self,
        scheduler,
        make_rng,
        nodes,
        network,
        settings,
        selected_fault_numbers,
        trace,
        member_changes,
        revoke_access,
        rolling_upgrade,
    ):
        self.counts = Counter()
        self.injected_faults = []
        self.planned_faults = ()
        self.client_partitions = set()
        self._schedule = scheduler
        self._make_rng = make_rng
        self._nodes = nodes
        self._network = network
        self._client_numbers = settings.client_numbers
        self._election_max_ms = settings.config.election_max_ms
        self._has_snapshots = settings.snapshots
        self._revoke_access = revoke_access if settings.access_keys else None
        self._member_changes = member_changes if settings.member_changes else None
        self._rolling_upgrade = rolling_upgrade if settings.rolling_upgrade else None
        self._snapshot_faults = SnapshotFaults(scheduler, nodes, network)
        self._full_disks = FullDisks(scheduler, nodes)
        self._selected_fault_numbers = selected_fault_numbers
        self._trace = trace
        self._running = True
        self.last_transfer_at = 0
        """When the last leadership transfer is requested, which may be after `stop`."""
        self._leader_victim_chance = make_rng("leader share").choice((0.3, 0.6, 0.9))
        self._rng = make_rng("nothing yet")

    def start(self, duration_us, earliest_fault_us):
        """Plan the faults of the next `duration_us` microseconds, none of them before `earliest_fault_us`."""
        faults = plan_faults(
            self._make_rng("plan"), len(self._nodes), duration_us, earliest_fault_us, self._has_snapshots
        )
        faults += plan_independent_faults(
            DISK_FULL, self._make_rng("full disks"), duration_us, earliest_fault_us, len(faults)
        )
        if self._has_snapshots:
            faults += plan_independent_faults(
                FAIL_SNAPSHOT_READ, self._make_rng("failing reads"), duration_us, earliest_fault_us, len(faults)
            )
        if self._member_changes:
            faults += plan_independent_faults(
                CHANGE_MEMBERS, self._make_rng("changes"), duration_us, earliest_fault_us, len(faults)
            )
        if self._revoke_access:
            faults += plan_independent_faults(
                REVOKE, self._make_rng("revocations"), duration_us, earliest_fault_us, len(faults)
            )
        if self._rolling_upgrade:
            faults += plan_independent_faults(
                UPGRADE, self._make_rng("updates"), duration_us, earliest_fault_us, len(faults)
            )
        self.planned_faults = tuple(
            fault
            for fault in faults
            if self._selected_fault_numbers is None or fault.number in self._selected_fault_numbers
        )
        for fault in self.planned_faults:
            self._schedule.at(self._schedule.now + fault.delay_us, self._inject, fault)

    def stop(self):
        """Stop injecting faults, heal all active faults, and resume or restart every node."""
        self._running = False
        self._snapshot_faults.stop_all()
        self._heal()
        if self._rolling_upgrade:
            self._rolling_upgrade.upgrade_remaining()
        for node in self._nodes:
            node.resume()
            node.boot_if_down(node.boot_epoch)

    @property
    def effective_fault_count(self):
        """The number of injected faults that found a target."""
        return sum(
            injected_fault.fault.kind != HEAL and injected_fault.description != NO_TARGET
            for injected_fault in self.injected_faults
        )

    def _inject(self, fault):
        if not self._running:
            return
        self._rng = self._make_rng(f"fault {fault.number}")
        description = getattr(self, f"_{fault.kind}")() or NO_TARGET
        self.injected_faults.append(InjectedFault(fault, description))
        self._trace.add(self._schedule.now, "fault", fault.kind, description)
        self.counts[fault.kind] += description != NO_TARGET

    def _choose_victim(self):
        leaders = [node for node in self._nodes if node.is_up and node.role.role == "leader"]
        if leaders and self._rng.random() < self._leader_victim_chance:
            return max(leaders, key=lambda node: node.role.term)
        running_nodes = [node for node in self._nodes if node.is_up]
        return self._rng.choice(running_nodes or self._nodes)

    def _draw_duration_us(self, max_ms):
        """Draw the duration of a fault, which is usually short and occasionally close to `max_ms`."""
        return round(self._rng.choice((0.05, 0.3, 1.0)) * self._rng.randrange(10, max_ms) * MS)

    # ---------------------------------------------------------------- processes and nodes

    def _crash(self):
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        node.crash()
        downtime_us = self._draw_duration_us(5_000)
        self._schedule.after(downtime_us, node.boot_if_down, node.boot_epoch)
        return f"node {node.node_id} for {downtime_us / SECOND:.3f} s"

    def _crash_all(self):
        if not any(node.is_up for node in self._nodes):
            return NO_TARGET
        for node in self._nodes:
            node.crash()
            self._schedule.after(self._draw_duration_us(2_000), node.boot_if_down, node.boot_epoch)
        return "all nodes crash"

    def _kill(self):
        node, process_name = self._choose_victim(), self._rng.choice(_PROCESSES)
        node.kill(process_name)
        return f"{process_name} of node {node.node_id}" if node.is_up else NO_TARGET

    def _pause(self):
        node = self._choose_victim()
        process_names = _PROCESSES if self._rng.random() < 0.4 else (self._rng.choice(_PROCESSES),)
        duration_us = self._draw_duration_us(6_000)
        self._pause_processes(node, process_names, duration_us)
        return (
            f"{', '.join(process_names)} of node {node.node_id} for {duration_us / SECOND:.3f} s"
            if node.is_up
            else NO_TARGET
        )

    def _pause_all(self):
        """Pause every process of every node, as when a host that runs all of them is suspended."""
        if not any(node.is_up for node in self._nodes):
            return NO_TARGET
        duration_us = self._draw_duration_us(6_000)
        for node in self._nodes:
            self._pause_processes(node, _PROCESSES, duration_us + self._rng.randrange(200 * MS))
        self._schedule.after(
            duration_us,
            self._count_if_all_nodes_paused,
            {node: node.counts[_CONSENSUS_PAUSED_EFFECT] for node in self._nodes if node.is_up},
        )
        return f"all nodes pause for {duration_us / SECOND:.3f} s"

    def _count_if_all_nodes_paused(self, pause_counts):
        """Count the fault as effective if it delayed the consensus process of every node."""
        self.counts["all_nodes_paused"] += all(
            node.counts[_CONSENSUS_PAUSED_EFFECT] > previous_count for node, previous_count in pause_counts.items()
        )

    def _pause_processes(self, node, process_names, duration_us):
        for process_name in process_names:
            node.pause(process_name)
        self._schedule.after(duration_us, node.resume)

    # ---------------------------------------------------------------- disks

    def _slow_disk(self):
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        node.disk.slow_down()
        return f"node {node.node_id}, up to {node.disk.max_extra_sync_us / MS:.0f} ms per fsync"

    def _hang_disk(self):
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        node.disk.hang(self._schedule.now)
        return f"node {node.node_id} until {node.disk.sync_hangs_until / SECOND:.3f} s"

    def _fail_disk(self):
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        mark_failure_timing = (
            self._rng.choice((BEFORE, AFTER)) if self._rng.random() < MARK_WRITE_FAILURE_CHANCE else NEVER
        )
        node.disk.fail_next_write(mark_failure_timing)
        return f"node {node.node_id}, at its next write{'' if mark_failure_timing == NEVER else ' of the mark'}"

    def _low_space(self):
        """Report low disk space on one node, or occasionally on all. Writes still succeed."""
        nodes = self._nodes if self._rng.random() < 0.2 else (self._choose_victim(),)
        duration_us = self._rng.randrange(SECOND, 8 * SECOND)
        for node in nodes:
            node.disk.low_space_until = self._schedule.now + duration_us
        return f"{[node.node_id for node in nodes]} for {duration_us / SECOND:.3f} s"

    def _disk_full(self):
        return self._full_disks.fill(self._rng, self._choose_victim())

    def _torn_write(self):
        """Slow down a disk until several writes are pending, and then crash its node."""
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        node.disk.max_extra_sync_us = max(node.disk.max_extra_sync_us, TORN_WRITE_SYNC_DELAY_US)
        self._crash_when_writes_pending(node, node.boot_epoch, self._schedule.now + TORN_WRITE_TIMEOUT_US)
        return f"node {node.node_id}, as soon as two writes are pending"

    def _crash_when_writes_pending(self, node, boot_epoch, deadline):
        if not self._running or node.boot_epoch != boot_epoch or not node.is_up or self._schedule.now > deadline:
            return
        if node.disk.unsynced < 2:
            self._schedule.after(
                TORN_WRITE_POLL_INTERVAL_US, self._crash_when_writes_pending, node, boot_epoch, deadline
            )
            return
        node.crash()
        self.counts["crashes_with_pending_writes"] += not node.is_up
        self._schedule.after(SECOND, node.boot_if_down, node.boot_epoch)

    def _can_lose_state(self, node):
        """Whether only a minority would be without state. A node without state cannot become leader."""
        if self._member_changes is not None:
            return self._member_changes.can_lose_state()
        peers_without_state_count = sum(
            not other.disk.has_recoverable_state for other in self._nodes if other is not node
        )
        return peers_without_state_count + 1 <= (len(self._nodes) - 1) // 2

    # ---------------------------------------------------------------- members

    def _change_members(self):
        assert self._member_changes is not None, "the simulation has no membership changes"
        return self._member_changes.inject_changes(self._rng)

    def _upgrade(self):
        assert self._rolling_upgrade is not None, "the simulation has no rolling upgrade"
        return self._rolling_upgrade.upgrade_next_node(self._rng)

    # ---------------------------------------------------------------- users

    def _revoke(self):
        assert self._revoke_access is not None, "the simulation has no users"
        return self._revoke_access(self._rng)

    # ---------------------------------------------------------------- snapshots

    def _crash_at_step(self):
        return self._snapshot_faults.crash_at_step(self._rng)

    def _force_snapshot(self):
        return self._snapshot_faults.force_snapshot_transfer(self._rng)

    def _corrupt_snapshot(self):
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        return self._snapshot_faults.corrupt_snapshot(node, self._draw_duration_us(2_000), self._can_lose_state(node))

    def _fail_snapshot(self):
        node = self._choose_victim()
        if not node.is_up:
            return NO_TARGET
        node.disk.fail_next_snapshot_write()
        return f"node {node.node_id}, at the next snapshot that it writes"

    def _fail_snapshot_read(self):
        return fail_snapshot_read(self._schedule, self._rng, self._choose_victim())

    # ---------------------------------------------------------------- clocks

    def _clock_skew(self):
        node = self._choose_victim()
        node.wall_clock.offset_ms = self._rng.randrange(-1_000_000, 1_000_000)
        return f"node {node.node_id} is {node.wall_clock.offset_ms} ms ahead from now on"

    # ---------------------------------------------------------------- links

    def _partition_client(self):
        client, node = self._rng.choice(self._client_numbers), self._choose_victim()
        self.client_partitions.add((client, node.node_id))
        return f"client {client} from node {node.node_id}"

    def _isolate(self):
        blocks_inbound, blocks_outbound = self._rng.choice(((True, True), (True, True), (True, False), (False, True)))
        node, should_reset_connections = self._choose_victim(), self._should_reset_connections()
        self._network.isolate(node.node_id, blocks_inbound, blocks_outbound, should_reset_connections)
        directions = "both ways" if blocks_inbound and blocks_outbound else "inward" if blocks_inbound else "outward"
        return f"node {node.node_id} {directions}{_describe_reset(should_reset_connections)}"

    def _isolate_leader(self):
        """Isolate the leader from its peers for about one to ten election timeouts. Clients can still reach it."""
        running_nodes = [node for node in self._nodes if node.is_up]
        if not running_nodes:
            return NO_TARGET
        # If there is no leader, choose the node with the highest term.
        leader = max(running_nodes, key=lambda node: (node.role.role == "leader", node.role.term))
        self._network.isolate(leader.node_id, inward=True, outward=True, reset=False)
        election_timeout_count = self._rng.uniform(0.5, self._rng.choice((3.0, 10.0)))
        duration_us = round(election_timeout_count * self._election_max_ms * MS)
        self._schedule.after(duration_us, self._network.rejoin, leader.node_id)
        return f"node {leader.node_id} is isolated for {duration_us / SECOND:.3f} s"

    def _transfer_leadership(self):
        """Request one to three leadership transfers, each to a specific node or to the leader's choice."""
        targets = [self._rng.choice((0, *self._node_ids())) for _ in range(self._rng.randint(1, 3))]
        for target_id in targets:
            delay_us = self._draw_duration_us(2_000)
            self.last_transfer_at = max(self.last_transfer_at, self._schedule.now + delay_us)
            self._schedule.after(delay_us, self._request_transfer, target_id)
        return f"to {', '.join(str(target_id or 'any suitable node') for target_id in targets)}"

    def _request_transfer(self, target_id):
        for node in self._nodes:
            if node.is_up and node.role.role == "leader":
                node.transfer_leadership(target_id)

    def _partition(self):
        partitioned_node_ids = frozenset(self._rng.sample(self._node_ids(), self._rng.randint(1, len(self._nodes) - 1)))
        should_reset = self._should_reset_connections()
        self._network.partition(partitioned_node_ids, should_reset)
        return f"{sorted(partitioned_node_ids)} from the others{_describe_reset(should_reset)}"

    def _ring(self):
        node_pairs, reachable_ring_distances = ring_partition(node_ids := self._shuffled_node_ids())
        return (
            f"each node reaches those {reachable_ring_distances} away in {node_ids}{self._keep_only_links(node_pairs)}"
        )

    def _bridge(self):
        node_pairs, sides = bridge_partition(node_ids := self._shuffled_node_ids())
        return f"only node {node_ids[0]} reaches both {sides[0]} and {sides[1]}{self._keep_only_links(node_pairs)}"

    def _keep_only_links(self, node_pairs):
        should_reset = self._should_reset_connections()
        self._network.cut_all_links_except(node_pairs, should_reset)
        return _describe_reset(should_reset)

    def _shuffled_node_ids(self):
        node_ids = self._node_ids()
        self._rng.shuffle(node_ids)
        return node_ids

    def _one_way_partition(self):
        sender = self._choose_victim().node_id
        receiver = self._rng.choice([node_id for node_id in self._node_ids() if node_id != sender])
        if self._rng.random() < 0.5:
            sender, receiver = receiver, sender
        should_reset = self._should_reset_connections()
        self._network.cut(sender, receiver, should_reset)
        return f"from node {sender} to node {receiver}{_describe_reset(should_reset)}"

    def _flap(self):
        """Repeatedly reset some connections of a node, while both ends keep running."""
        node, flap_count = self._choose_victim().node_id, self._rng.randint(1, 8)
        others = [other for other in self._node_ids() if other != node]
        others = self._rng.sample(others, self._rng.randint(1, len(others)))
        node_pairs = [pair for other in others for pair in ((node, other), (other, node))]
        for flap_number in range(flap_count):
            self._schedule.after(flap_number * SECOND, self._interrupt_links, node_pairs)
        return f"between node {node} and {others}, {flap_count} times"

    def _interrupt_links(self, node_pairs):
        if self._running:
            self._network.interrupt(node_pairs, self._rng.randrange(20 * MS, 100 * MS))

    def _clog(self):
        """Hold back all frames on some links for a while, and then deliver them at once."""
        node = self._choose_victim().node_id
        duration_us = self._draw_duration_us(8_000)
        others = [other for other in self._node_ids() if other != node]
        others = self._rng.sample(others, self._rng.randint(1, len(others)))
        node_pairs = [pair for other in others for pair in ((node, other), (other, node))]
        clogged_pairs = [pair for pair in node_pairs if self._rng.random() < 0.6] or node_pairs
        self._network.clog(clogged_pairs, duration_us)
        links_text = ", ".join(f"{sender}>{receiver}" for sender, receiver in clogged_pairs)
        return f"{links_text} for {duration_us / SECOND:.3f} s"

    def _degrade_network(self):
        random_choice = self._rng.choice
        drop_chance, duplicate_chance, reorder_chance = (
            random_choice((0.0, 0.02, 0.2)),
            random_choice((0.0, 0.05, 0.2)),
            random_choice((0.0, 0.05, 0.2)),
        )
        max_extra_delay_us = random_choice((0, 5 * MS, 150 * MS))
        if not (drop_chance or duplicate_chance or reorder_chance or max_extra_delay_us):
            drop_chance = 0.1
        self._network.degrade(drop_chance, duplicate_chance, reorder_chance, max_extra_delay_us)
        return (
            f"loss {drop_chance}, duplication {duplicate_chance}, reordering {reorder_chance}, "
            f"up to {max_extra_delay_us / MS:.0f} ms late"
        )

    def _heal(self):
        self._network.heal()
        self.client_partitions.clear()
        self._full_disks.free_space_on_all_disks()
        for node in self._nodes:
            node.disk.heal()
        return "links and disks"

    def _node_ids(self):
        return [node.node_id for node in self._nodes]

    def _should_reset_connections(self):
        return self._rng.random() < 0.3


MARK_WRITE_FAILURE_CHANCE = 0.3
"""The fraction of injected write failures that hit the durable mark instead of the log."""
_CONSENSUS_PAUSED_EFFECT = f"paused {CONSENSUS}"
TORN_WRITE_SYNC_DELAY_US = 600 * MS
"""The maximum fsync delay that lets writes accumulate before a torn write."""
TORN_WRITE_TIMEOUT_US = 6 * SECOND
TORN_WRITE_POLL_INTERVAL_US = 2 * MS
"""The time limit and the polling interval for the wait until several writes are pending."""


def _describe_reset(should_reset):
    return ", with resets" if should_reset else ""

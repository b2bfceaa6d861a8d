"""The fault plan of a simulation. It is drawn from the seed before the run starts, so any fault can be omitted.

Each simulation uses only a few kinds of fault. This is swarm testing: many runs with a few kinds each find more bugs
than runs with all kinds. Each fault draws its parameters from its own random source, so omitting some faults leaves the
others unchanged. That makes it possible to shrink the fault list of a failure.
"""

from typing import NamedTuple

from tests.simulator.schedule import SECOND

FAULT_FREE_FRACTION = 0.15
"""The fraction of the fault phase, in its middle, that has no faults."""
HEAL = "heal"
DISK_FULL = "disk_full"
FAIL_SNAPSHOT_READ = "fail_snapshot_read"
CHANGE_MEMBERS = "change_members"
REVOKE = "revoke"
UPGRADE = "upgrade"

SINGLE_NODE_FAULTS = (
    "crash",
    "crash_all",
    "kill",
    "kill",
    "pause",
    "pause",
    "pause_all",
    "slow_disk",
    "hang_disk",
    "fail_disk",
    "low_space",
    "torn_write",
    "clock_skew",
    "partition_client",
)
MULTI_NODE_FAULTS = (
    "transfer_leadership",
    "isolate_leader",
    "isolate",
    "partition",
    "degrade_network",
    "clog",
    "one_way_partition",
    "flap",
)
"""Faults that need at least two nodes. They have double weight, because they exercise consensus."""
SNAPSHOT_FAULTS = ("crash_at_step", "corrupt_snapshot", "fail_snapshot")
"""Faults for simulations with frequent snapshots."""
FORCE_SNAPSHOT = "force_snapshot"
FORCE_SNAPSHOT_MIN_NODES = 3
"""A smaller cluster cannot commit entries without the lagging node."""
BRIDGE_MIN_NODES = 3
RING_MIN_NODES = 4
"""In a smaller ring, every node reaches every other node."""
INDEPENDENTLY_SCHEDULED_FAULTS = {
    DISK_FULL: (0.2, 3.0),
    FAIL_SNAPSHOT_READ: (0.5, 1.5),
    CHANGE_MEMBERS: (1.0, 1.5),
    REVOKE: (1.0, 0.7),
    UPGRADE: (1.0, 1.5),
}
"""Fault kinds with their own schedule: (fraction of simulations that have them, mean pause in seconds)."""


class Fault(NamedTuple):
    """A planned fault. `number` is unique within a simulation, and `delay_us` counts from the start of the faults."""

    number: int
    delay_us: int
    kind: str


class InjectedFault(NamedTuple):
    """A fault that has been injected, with a description of its target and parameters."""

    fault: Fault
    description: str

    def __str__(self):
        return f"{self.fault.number:4} {self.fault.delay_us / SECOND:10.6f} s  {self.fault.kind}: {self.description}"


def fault_kinds_for(node_count):
    """Return the fault kinds that apply to a cluster of this size, repeated according to their weight."""
    multi_node_kinds = MULTI_NODE_FAULTS if node_count > 1 else ()
    bridge_kinds = ("bridge",) if node_count >= BRIDGE_MIN_NODES else ()
    ring_kinds = ("ring",) if node_count >= RING_MIN_NODES else ()
    return SINGLE_NODE_FAULTS + 2 * (multi_node_kinds + bridge_kinds + ring_kinds)


def plan_faults(rng, node_count, duration_us, earliest_fault_us=0, has_snapshots=False):
    """Plan the faults for a fault phase of `duration_us`.

    The first fault leaves the cluster time to start, and is not before `earliest_fault_us`. In the middle, all faults
    heal for a while, so that clients make some progress in every simulation.
    """
    fault_kinds = [*rng.sample(fault_kinds_for(node_count), rng.randint(2, 6)), HEAL]
    if has_snapshots:
        # Targeted faults hit states that random timing rarely reaches.
        force_snapshot_kinds = [FORCE_SNAPSHOT] if node_count >= FORCE_SNAPSHOT_MIN_NODES else []
        fault_kinds = [SNAPSHOT_FAULTS[0], *rng.sample(SNAPSHOT_FAULTS, 2), *force_snapshot_kinds, *fault_kinds]
    mean_pause_s = rng.choice((0.4, 1.0, 2.5))
    fault_free_start_us = duration_us // 2
    next_fault_time_us = max(round(rng.uniform(0.3, 1.5) * SECOND), earliest_fault_us)
    faults = []
    while next_fault_time_us < duration_us:
        if fault_free_start_us is not None and next_fault_time_us >= fault_free_start_us:
            fault_free_start_us = None
            faults.append(Fault(len(faults), next_fault_time_us, HEAL))
            next_fault_time_us += round(FAULT_FREE_FRACTION * duration_us)
            continue
        # The first entry is never a heal, so that every simulation has a fault.
        faults.append(Fault(len(faults), next_fault_time_us, rng.choice(fault_kinds if faults else fault_kinds[:-1])))
        next_fault_time_us += round(rng.expovariate(1 / mean_pause_s) * SECOND)
    return tuple(faults)


def plan_independent_faults(kind, rng, duration_us, earliest_fault_us, first_fault_number):
    """Plan the faults of one independently scheduled kind, numbered from `first_fault_number`. There may be none."""
    enable_chance, mean_pause_s = INDEPENDENTLY_SCHEDULED_FAULTS[kind]
    faults = []
    if rng.random() >= enable_chance:
        return ()
    next_fault_time_us = max(round(rng.uniform(0.3, 3.0) * SECOND), earliest_fault_us)
    while next_fault_time_us < duration_us:
        faults.append(Fault(first_fault_number + len(faults), next_fault_time_us, kind))
        next_fault_time_us += round(rng.expovariate(1 / mean_pause_s) * SECOND)
    return tuple(faults)

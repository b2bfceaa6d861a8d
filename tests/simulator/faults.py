"""The fault plan of a simulation. It is drawn from the seed before the run starts, so any fault can be omitted.

Each simulation uses only a few kinds of fault. This is swarm testing: many runs with a few kinds each find more bugs
than runs with all kinds. Each fault draws its parameters from its own random source, so omitting some faults leaves the
others unchanged. That makes it possible to shrink the fault list of a failure.
"""

from typing import NamedTuple

from tests.simulator.schedule import SECOND

CALM_SHARE = 0.15
"""How much of a world without faults comes in its middle."""
MEND = "mend"
NO_ROOM = "no_room"
FAIL_READ = "fail_read"
CHANGE = "change_members"
REVOKE = "revoke"
UPDATE = "update"

ANYWHERE = (
    "crash", "blackout", "kill", "kill", "pause", "pause", "freeze", "slow_disk", "hang_disk", "fail_disk", "fill_disk", "tear", "wall_clock",
    "cut_client",
)  # fmt: skip
AMONG_SEVERAL = ("hand_over", "depose", "isolate", "divide", "disturb", "clog", "one_way", "flap")
"""For two nodes and more; offered twice, since consensus is about them."""
WITH_SNAPSHOTS = ("stop_at_step", "spoil", "fail_snapshot")
"""For worlds in which snapshots are made."""
LEFT_BEHIND = "leave_behind"
LEFT_BEHIND_NODES = 3
"""With fewer, nobody goes on without the one that is left behind."""
BRIDGE_NODES = 3
RING_NODES = 4
"""With fewer, a ring leaves nobody out of touch."""
BESIDE = {
    NO_ROOM: (0.2, 3.0),
    FAIL_READ: (0.5, 1.5),
    CHANGE: (1.0, 1.5),
    REVOKE: (1.0, 0.7),
    UPDATE: (1.0, 1.5),
}
"""Kinds that are planned apart from the others: the share of the worlds that have them, and the mean pause in seconds."""


class Fault(NamedTuple):
    """One fault: `number` within its world, `at` virtual microseconds."""

    number: int
    at: int
    kind: str


class Told(NamedTuple):
    """A fault that was begun, and what it was in this world."""

    fault: Fault
    what: str

    def __str__(self):
        return f"{self.fault.number:4} {self.fault.at / SECOND:10.6f} s  {self.fault.kind}: {self.what}"


def kinds_for(nodes):
    """What may be chosen for a cluster of this size."""
    several = AMONG_SEVERAL if nodes > 1 else ()
    bridge = ("bridge",) if nodes >= BRIDGE_NODES else ()
    ring = ("ring",) if nodes >= RING_NODES else ()
    return ANYWHERE + 2 * (several + bridge + ring)


def plan(source, nodes, length, earliest=0, snapshots=False):
    """The faults of a world of `length` virtual microseconds. They begin after a moment in which the cluster comes
    up, and not before `earliest`; in the middle all is mended and well for a while, so that every world gets something
    done."""
    kinds = [*source.sample(kinds_for(nodes), source.randint(2, 6)), MEND]
    if snapshots:
        # They meet what chance hardly does.
        behind = [LEFT_BEHIND] if nodes >= LEFT_BEHIND_NODES else []
        kinds = [WITH_SNAPSHOTS[0], *source.sample(WITH_SNAPSHOTS, 2), *behind, *kinds]
    pause_s = source.choice((0.4, 1.0, 2.5))
    calm_at = length // 2
    at = max(round(source.uniform(0.3, 1.5) * SECOND), earliest)
    faults = []
    while at < length:
        if calm_at is not None and at >= calm_at:
            calm_at = None
            faults.append(Fault(len(faults), at, MEND))
            at += round(CALM_SHARE * length)
            continue
        # The first is a fault: a world without any would show nothing.
        faults.append(Fault(len(faults), at, source.choice(kinds if faults else kinds[:-1])))
        at += round(source.expovariate(1 / pause_s) * SECOND)
    return tuple(faults)


def plan_beside(kind, source, length, earliest, first_number):
    """The faults of this kind in a world of `length` virtual microseconds, if it has any.

    Numbers from `first_number` on.
    """
    worlds_share, pause_s = BESIDE[kind]
    faults = []
    if source.random() >= worlds_share:
        return ()
    at = max(round(source.uniform(0.3, 3.0) * SECOND), earliest)
    while at < length:
        faults.append(Fault(first_number + len(faults), at, kind))
        at += round(source.expovariate(1 / pause_s) * SECOND)
    return tuple(faults)

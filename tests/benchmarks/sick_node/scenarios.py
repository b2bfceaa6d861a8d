"""The scenarios: a fault, the node that has it, its magnitude, and the target that applies."""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.benchmarks.sick_node import faults


class Target(enum.Enum):
    """What the native clients must achieve. The value is also the name of the group of scenarios."""

    INVISIBLE = "invisible"
    RECOVERY = "recovery"
    ALL_DISKS = "all-disks"
    SURVIVAL = "survival"
    CONTROL = "controls"


class Kind(NamedTuple):
    """A scenario without its magnitude, which replaces N in the description."""

    description: str
    inject: Callable[[faults.Injection], None]
    target: Target
    default_magnitudes: Sequence[int] = ()
    is_at_leader: bool = False
    """Whether the sick node, at which the clients start, is the leader."""
    duration_factor: float = 1.0
    worker_count: int = 0
    """The concurrency of a closed loop. With 0, requests start at a fixed rate."""
    has_one_client: bool = False
    """Whether each client gets a run of its own."""


def _at_each_role(name: str, kind: Kind) -> dict[str, Kind]:
    return {
        f"leader-{name}": kind._replace(is_at_leader=True),
        f"follower-{name}": kind._replace(target=Target.INVISIBLE),
    }


INVISIBLE, RECOVERY, ALL_DISKS, SURVIVAL, CONTROL = Target
KINDS = {
    **_at_each_role("fsync", Kind("fsync takes N ms", faults.slow_disk, INVISIBLE, (200, 800))),
    **_at_each_role(
        "hang", Kind("no fsync returns while 32 MiB are written", faults.hang_disk_during_bulk_writes, INVISIBLE)
    ),
    **_at_each_role(
        "stalls", Kind("the disk stalls N ms in every 5 s", faults.stall_disk_repeatedly, INVISIBLE, (2000,))
    ),
    **_at_each_role("delay", Kind("outgoing packets take N ms", faults.delay_packets, RECOVERY, (300,))),
    **_at_each_role("loss", Kind("N % of the packets are lost", faults.lose_packets, RECOVERY, (20,))),
    "follower-cut": Kind("partitioned from the leader only", faults.cut_from_leader, INVISIBLE),
    **_at_each_role(
        "isolated", Kind("partitioned from all peers, but not from clients", faults.cut_from_peers, RECOVERY)
    ),
    **_at_each_role("off", Kind("the host loses power", faults.power_off, RECOVERY)),
    **_at_each_role("paused", Kind("stopped for N % of every 500 ms", faults.pause_repeatedly, RECOVERY, (80,))),
    "all-fsync": Kind("fsync takes N ms on all nodes", faults.slow_all_disks, ALL_DISKS, (30, 800)),
    "all-stall": Kind("all disks stall once for N ms", faults.stall_all_disks, ALL_DISKS, (3000,)),
    "failover": Kind(
        "all-fsync, and the leader is killed after 2 s",
        faults.kill_leader_on_slow_disks,
        ALL_DISKS,
        (400,),
        is_at_leader=True,
    ),
    "cold-start": Kind(
        "all nodes are killed, and restart with all-fsync",
        faults.restart_on_slow_disks,
        ALL_DISKS,
        (400,),
        duration_factor=2,
    ),
    "forgotten": Kind("a NAT forgets the clients' connections; new ones work", faults.forget_connections, SURVIVAL),
    "leader-killed": Kind("its kernel closes the connections", faults.kill_leader, SURVIVAL, is_at_leader=True),
    "leader-frozen": Kind("stopped, while its kernel keeps responding", faults.freeze, SURVIVAL, is_at_leader=True),
    "leader-quota": Kind("a CPU quota of N millicores", faults.limit_cpu, SURVIVAL, (20,), is_at_leader=True),
    "all-quota": Kind("each node has a CPU quota of N millicores", faults.limit_all_cpus, SURVIVAL, (100,)),
    "healthy": Kind("no fault", faults.do_nothing, CONTROL),
    "saturated": Kind(
        "64 concurrent requests", faults.do_nothing, CONTROL, duration_factor=0.4, worker_count=64, has_one_client=True
    ),
    "distant": Kind(
        "round trips of N ms, and 4 concurrent requests", faults.separate_nodes, CONTROL, (60,), worker_count=4
    ),
}


class Scenario(NamedTuple):
    """A name such as `leader-fsync:200` or `healthy`, and its meaning."""

    name: str
    kind: Kind
    magnitude: int = 0


def parse_scenarios(text: str) -> list[Scenario]:
    """The scenarios of a group, of a kind, or of `KIND:MAGNITUDE`. Raises ValueError."""
    if group := [name for name, kind in KINDS.items() if kind.target.value == text]:
        return [scenario for name in group for scenario in parse_scenarios(name)]
    name, colon, magnitude = text.partition(":")
    if name not in KINDS:
        raise ValueError(f"unknown scenario {name}; --help lists the scenarios")
    kind = KINDS[name]
    if colon and not kind.default_magnitudes:
        raise ValueError(f"{text}: {name} has no magnitude")
    if colon and not magnitude.isdecimal():
        raise ValueError(f"{text}: the magnitude must be a whole number")
    magnitudes = [int(magnitude)] if colon else kind.default_magnitudes
    return [Scenario(f"{name}:{each}", kind, each) for each in magnitudes] or [Scenario(name, kind)]

"""The cases with narrow links between three nodes, and what such links need.

A node has one uplink for everything that it sends to its peers. The leader sends each value twice, so its uplink sets
the *capacity*. All needs are computed from the rate of the link, and never from what a store achieves.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.benchmarks.sick_node import faults
from tests.benchmarks.sick_node.combinations import LEADER, parse_seeds

F1, F2 = LEADER + 1, LEADER + 2
NARROW, DISTURBED, OFFERED = "narrow-links", "disturbed", "offered"
OFFERED_PERCENTS = (50, 100, 200, 500, 1000)
PAYLOAD_SHARE = 1448 / 1514
"""The share of a full Ethernet frame that is TCP payload."""


class Disturbance(NamedTuple):
    """A fault that ends, and the position of the node that has it."""

    description: str
    inject: Callable[[faults.Injection], None]
    position: int = LEADER
    loses_packets: bool = False


ALL_DISKS_STALL = Disturbance("all disks stall", faults.stall_all_disks)
DISTURBANCES = (
    ALL_DISKS_STALL,
    Disturbance("L's disk stalls", faults.hang_disk),
    Disturbance("F1's disk stalls", faults.hang_disk, F1),
    Disturbance("L pauses", faults.pause_between_short_runs),
    Disturbance("F1 pauses", faults.pause_between_short_runs, F1),
    Disturbance("F1 is cut off", faults.cut_from_peers, F1, loses_packets=True),
)


class OverloadCase(NamedTuple):
    """Links, a load of puts, and what creates a backlog, if the load does not."""

    name: str
    link_mbit: int
    value_bytes: int
    puts_per_s: float = 0.0
    writer_count: int = 0
    """The concurrency of a closed loop, instead of `puts_per_s`."""
    disturbance: Disturbance | None = None
    disturbance_s: float = 0.0
    lag_bytes: int = 0
    """What is written while F2 is down. It restarts when the disturbance ends."""
    needs_snapshot: bool = False
    leader_fsync_s: float = 0.0
    client_position: int = F1
    narrow_positions: Sequence[int] = (LEADER, F1, F2)
    needs_new_leader: bool = False
    """Whether the links become narrow only under the load and stay so, and another leader could carry that load."""

    @property
    def has_recovery(self) -> bool:
        """Whether the case measures a recovery, rather than the rate of successes under a steady load."""
        return bool(self.disturbance or self.lag_bytes)

    @property
    def link_bytes_per_s(self) -> float:
        """The payload that an uplink carries."""
        return self.link_mbit * 1e6 / 8 * PAYLOAD_SHARE

    @property
    def capacity_per_s(self) -> float:
        """The rate of puts that fills the busiest narrow uplink."""
        return self.link_bytes_per_s / self.value_bytes / (2 if LEADER in self.narrow_positions else 1)

    @property
    def utilization(self) -> float:
        """The load as a share of the capacity."""
        return self.puts_per_s / self.capacity_per_s

    def compute_drain_s(self, down_s: float = 0.0) -> float:
        """The time in which the spare capacity carries the backlog, if F2 has missed `down_s` of the load."""
        missed_load_s = (self.disturbance_s + max(self.disturbance_s, down_s)) / 2
        return (self.lag_bytes / self.link_bytes_per_s + self.utilization * missed_load_s) / (1 - self.utilization)

    def compute_catch_up_s(self) -> float:
        """The time in which the leader's uplink carries the lag to F2, beside F1's backlog and load."""
        f1_share = self.utilization / 2
        return (self.lag_bytes / self.link_bytes_per_s + f1_share * self.disturbance_s) / (1 - f1_share)

    def describe(self) -> str:
        """The case in one line."""
        load = f"{self.writer_count} writers" if self.writer_count else f"{100 * self.utilization:.0f} % of capacity"
        parts = [f"{self.link_mbit} Mbit/s, {self.value_bytes / 1000:.0f} kB, {load}"]
        if self.disturbance:
            parts.append(f"{self.disturbance.description} for {self.disturbance_s:.1f} s")
        if self.lag_bytes:
            parts.append(f"F2 lacks {self.lag_bytes / 1e6:.0f} MB of {'snapshot' if self.needs_snapshot else 'log'}")
        if self.leader_fsync_s:
            parts.append(f"L's fsync takes {self.leader_fsync_s} s")
        if self.needs_new_leader:
            parts.append("only L's uplink narrows, permanently")
        return "; ".join(parts)


_STALL = {"disturbance": ALL_DISKS_STALL, "disturbance_s": 3, "narrow_positions": (F1,)}
NAMED_CASES = {
    case.name: case
    for case in (
        OverloadCase("stall-20mbit", 20, 100_000, 8, **_STALL),
        OverloadCase("stall-1gbit", 1000, 100_000, 30, **_STALL),
        OverloadCase("3-writers", 100, 500_000, writer_count=3),
        OverloadCase("24-writers", 100, 500_000, writer_count=24),
        OverloadCase("snapshot", 5, 1_000, 4, lag_bytes=20_000_000, needs_snapshot=True),
        OverloadCase("catch-up", 100, 1_000, 4, lag_bytes=100_000_000, leader_fsync_s=0.6, client_position=F2),
        OverloadCase("leader-10mbit", 10, 100_000, 10, narrow_positions=(LEADER,), needs_new_leader=True),
    )
}


def draw_case(seed: int) -> OverloadCase:
    """A load below capacity and one disturbance. The rates are low, so that the links are the limit and not the CPU."""
    name = f"{DISTURBED}:{seed}"
    rng = random.Random(name)
    link_mbit, puts_per_s = (round(math.exp(rng.uniform(*map(math.log, bounds)))) for bounds in ((5, 40), (3, 20)))
    case = OverloadCase(name, link_mbit, 1, puts_per_s)
    return case._replace(
        value_bytes=int(rng.uniform(0.2, 0.7) / case.utilization),
        disturbance=rng.choice(DISTURBANCES),
        disturbance_s=rng.uniform(1, 3),
        lag_bytes=int(rng.uniform(4, 6) * case.link_bytes_per_s) if rng.random() < 0.25 else 0,
    )


def _build_offered_case(percent: int) -> OverloadCase:
    case = OverloadCase(f"{OFFERED}:{percent}", 10, 50_000)
    return case._replace(puts_per_s=case.capacity_per_s * percent / 100)


def is_overload_case(text: str) -> bool:
    """Whether a scenario's name or a command-line argument refers to these cases."""
    return text in (NARROW, *NAMED_CASES) or text.partition(":")[0] in (DISTURBED, OFFERED)


def parse_overload_cases(text: str) -> list[OverloadCase]:
    """The named cases, one of them, or those of `disturbed[:SEEDS]` or `offered[:PERCENT]`. Raises ValueError."""
    if named := [case for name, case in NAMED_CASES.items() if text in (NARROW, name)]:
        return named
    group, colon, percent = text.partition(":")
    if group == DISTURBED:
        # A batch lasts as long as its longest run, so cases of similar length are neighbors.
        return sorted(map(draw_case, parse_seeds(text)), key=OverloadCase.compute_drain_s)
    if colon and not (percent.isdecimal() and int(percent)):
        raise ValueError(f"{text}: expected a percentage of the capacity, such as {OFFERED}:200")
    return [_build_offered_case(each) for each in ([int(percent)] if colon else OFFERED_PERCENTS)]

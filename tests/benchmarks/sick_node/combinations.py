"""Combinations of lasting faults: the named ones, and those that are drawn from a seed.

A combination refers to nodes by their position. Position 0, shown as L, is the leader when the faults start, and the
followers are F1, F2 and so on. Every fault is at a sick node or on one of its links, so the other nodes are a healthy
quorum. A record names only the seed, so a change to the drawing invalidates the existing records.
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from tests.benchmarks.sick_node import faults

NAMED, LEADER_FAULTS, FOLLOWER_FAULTS = GROUPS = "combined", "leader-faults", "follower-faults"
LEADER = 0
MAX_FAULTS_PER_NODE = 3
DEFAULT_SEEDS = "1-10"


class FaultKind(NamedTuple):
    """A fault without its place and its magnitude, which is drawn from `magnitudes` on a logarithmic scale."""

    description: str
    inject: Callable[[faults.Injection], None]
    magnitudes: tuple[int, int] = (1, 1)
    is_periodic: bool = False
    """Whether `inject` returns only at the end of the measurement."""


SLOW_DISK = FaultKind("fsync {} ms", faults.slow_disk, (100, 10_000))
HUNG_DISK = FaultKind("disk hangs", faults.hang_disk)
PAUSES = FaultKind("pauses of {} ms", faults.pause_between_short_runs, (100, 5_000), is_periodic=True)
CRASHES = FaultKind("crashes every {} ms", faults.crash_repeatedly, (3_000, 8_000), is_periodic=True)
CUT = FaultKind("cut", faults.cut_links)
LATE = FaultKind("late {} ms", faults.delay_links, (50, 3_000))
LOSSY = FaultKind("loses {} %", faults.lose_on_links, (5, 70))
BLACK_HOLE = FaultKind("drops above {} B", faults.drop_large_packets, (500, 1_450))
DISK_KINDS = SLOW_DISK, SLOW_DISK, HUNG_DISK
PROCESS_KINDS = PAUSES, PAUSES, CRASHES
LINK_KINDS = CUT, LATE, LOSSY, BLACK_HOLE
OUT, IN, BOTH = DIRECTIONS = "->", "<-", "<->"


def _name_position(position: int) -> str:
    return f"F{position}" if position else "L"


class Fault(NamedTuple):
    """A fault of the node at `position`. With a direction, it is on the links to `peers`, or to all if it is ()."""

    kind: FaultKind
    magnitude: int = 0
    direction: str = ""
    peers: tuple[int, ...] = ()
    position: int = LEADER

    def __str__(self) -> str:
        peers = (",".join(map(_name_position, self.peers)) or "all") if self.direction else ""
        return f"{_name_position(self.position)}{self.direction}{peers} {self.kind.description.format(self.magnitude)}"

    def list_links(self, node_count: int) -> list[tuple[int, int]]:
        """The positions of the sender and the receiver of each affected link."""
        peers = self.peers or [peer for peer in range(node_count) if peer != self.position]
        outgoing = [(self.position, peer) for peer in peers if self.direction in (OUT, BOTH)]
        return outgoing + [(peer, self.position) for peer in peers if self.direction in (IN, BOTH)]


class Combination(NamedTuple):
    """A scenario of lasting faults. If `large_put_bytes` is not 0, the leader then gets one put of that size."""

    name: str
    faults: tuple[Fault, ...]
    group: str = NAMED
    put_bytes: int = 2_000
    large_put_bytes: int = 0

    @property
    def sick_positions(self) -> set[int]:
        """The positions of the nodes that have faults."""
        return {fault.position for fault in self.faults}

    @property
    def max_new_terms(self) -> float:
        """A healthy leader stays. But a bad link that only some nodes have may as well be a fault of the leader."""
        if LEADER in self.sick_positions:
            return math.inf
        return int(any(LEADER in fault.peers for fault in self.faults))

    def describe(self) -> str:
        """The faults in one line."""
        large_put = [f"one put of {self.large_put_bytes} B at L"] if self.large_put_bytes else []
        return "; ".join([*map(str, self.faults), *large_put])


_CUT_TO_ONE = Fault(CUT, direction=BOTH, peers=(1,))
NAMED_COMBINATIONS = {
    combination.name: combination
    for combination in (
        Combination("cut-fsync-7s", (Fault(SLOW_DISK, 7_000), _CUT_TO_ONE)),
        Combination("cut-fsync-2s", (Fault(SLOW_DISK, 2_000), _CUT_TO_ONE)),
        Combination("mute-hang-late", (Fault(HUNG_DISK), _CUT_TO_ONE._replace(direction=OUT), Fault(LATE, 500, OUT))),
        Combination("black-hole", (Fault(BLACK_HOLE, 1_400, BOTH),), put_bytes=16, large_put_bytes=4_000),
        Combination("cut-black-hole", (Fault(BLACK_HOLE, 1_200, BOTH), _CUT_TO_ONE)),
        Combination("deaf-late", (Fault(LATE, 1_000, OUT), _CUT_TO_ONE._replace(direction=IN))),
        Combination("cut-only", (_CUT_TO_ONE,)),
    )
}


def draw_combination(group: str, seed: int, node_count: int) -> Combination:
    """One to three faults at each node of the largest minority. It includes the leader if the group says so."""
    name = f"{group}:{seed}"
    rng = random.Random(f"{name}:{node_count}")
    first = LEADER if group == LEADER_FAULTS else LEADER + 1
    positions = range(first, first + node_count // 2)
    return Combination(name, tuple(fault for each in positions for fault in _draw_faults(rng, each, node_count)), group)


def _draw_faults(rng: random.Random, position: int, node_count: int) -> Iterable[Fault]:
    others = [other for other in range(node_count) if other != position]
    parts = [DISK_KINDS, PROCESS_KINDS, *[LINK_KINDS] * MAX_FAULTS_PER_NODE]
    for kinds in rng.sample(parts, rng.randint(1, MAX_FAULTS_PER_NODE)):
        kind = rng.choice(kinds)
        fault = Fault(kind, round(math.exp(rng.uniform(*map(math.log, kind.magnitudes)))), position=position)
        if kinds is LINK_KINDS:
            peers = sorted(rng.sample(others, rng.randint(1, len(others))))
            fault = fault._replace(direction=rng.choice(DIRECTIONS), peers=() if peers == others else tuple(peers))
        yield fault


def is_combination(text: str) -> bool:
    """Whether a scenario's name or a command-line argument refers to combinations."""
    return text in (NAMED, *NAMED_COMBINATIONS) or text.partition(":")[0] in (LEADER_FAULTS, FOLLOWER_FAULTS)


def parse_combinations(text: str, node_count: int) -> list[Combination]:
    """The named combinations, one of them, or those of `GROUP:SEED` or `GROUP:FIRST-LAST`. Raises ValueError."""
    if named := [each for name, each in NAMED_COMBINATIONS.items() if text in (NAMED, name)]:
        return named
    return [draw_combination(text.partition(":")[0], seed, node_count) for seed in parse_seeds(text)]


def parse_seeds(text: str) -> range:
    """The seeds of `GROUP`, `GROUP:SEED` or `GROUP:FIRST-LAST`. Raises ValueError."""
    group, colon, seeds = text.partition(":")
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", seeds if colon else DEFAULT_SEEDS)
    if not match or int(match[1]) > int(match[2] or match[1]):
        raise ValueError(f"{text}: expected a seed, or a range of seeds such as {group}:1-100")
    return range(int(match[1]), int(match[2] or match[1]) + 1)

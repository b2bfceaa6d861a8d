"""The series on links of limited bandwidth. A series and a seed determine one case.

- `collapses`: fixed cases in which a cluster collapses if timers resend payloads.
- `disturbed`: a load below the capacity, and one passing disturbance, a lagging follower, or both.
- `overloaded`: up to ten times the capacity, on links with at least `MIN_FOLLOWER_MBIT_PER_S` for each follower.

The cost of a run grows with its bytes, so most links are slow. What matters to a timer is the time that a put occupies
a link, and that is drawn from the same range as on a fast link with large values.
"""

import random
from itertools import product
from typing import NamedTuple

from tests.simulator.promise.combinations import draw_logarithmically
from tests.simulator.promise.faults import LEADER

KB, MB = 1_000, 1_000_000
MBIT_PER_S = MB // 8
SEND_ONCE, CURRENT, REPEATING = CLIENT_KINDS = ("send-once", "current", "repeating")
DISTURBANCE_KINDS = ("disk stall", "pause", "partition", "reset", "narrow link", "kill", "burst")
DISK_STALL, PAUSE, PARTITION, RESET, NARROW_LINK, KILL, BURST = DISTURBANCE_KINDS
LAGGING_FOLLOWER = 1
"""A position, as in `promise/faults.py`."""
MAX_UTILIZATION = 0.7
MAX_OVERLOAD = 10
MIN_FOLLOWER_MBIT_PER_S = 2
"""The bandwidth from which `docs/concepts/guarantees.md` promises the rate of successes under overload."""
PUT_TIMEOUT_MS = 5_000


class Disturbance(NamedTuple):
    kind: str
    duration_ms: int
    """For a burst: the time for which its puts occupy the links."""
    positions: tuple[int, ...] = ()

    def __str__(self):
        return f"{self.kind} {self.duration_ms} ms" + "".join(f" #{position}" for position in self.positions)


class Lag(NamedTuple):
    """What a follower has missed when it restarts."""

    size_bytes: int
    needs_snapshot: bool = False

    def __str__(self):
        return f"{'snapshot' if self.needs_snapshot else 'catch-up'} of {self.size_bytes / MB:.1f} MB"


class Overload(NamedTuple):
    factor: float
    """The offered load as a multiple of the capacity. For a closed loop, it is an upper bound."""
    writer_count: int = 0
    """The number of writers in a closed loop. 0: an open loop."""

    def __str__(self):
        return f"{self.writer_count} writers" if self.writer_count else f"{self.factor:.1f} times the capacity"


class Case(NamedTuple):
    link_mbit_per_s: int
    put_bytes: int
    utilization: float
    """The normal load as a fraction of the capacity."""
    client_kind: str = SEND_ONCE
    is_egress_shared: bool = False
    """Whether the rate applies to all that a node sends, instead of to each path."""
    voter_count: int = 3
    entry_positions: tuple[int, ...] = ()
    """The nodes that receive the puts in turn. Empty: all."""
    leader_fsync_ms: int = 0
    disturbance: Disturbance | None = None
    lag: Lag | None = None
    overload: Overload | None = None

    @property
    def link_bytes_per_s(self):
        return self.link_mbit_per_s * MBIT_PER_S

    @property
    def followers_per_link(self):
        return self.voter_count - 1 if self.is_egress_shared else 1

    @property
    def capacity_per_s(self):
        """The rate of puts whose values alone fill the leader's links."""
        return self.link_bytes_per_s / self.put_bytes / self.followers_per_link

    def __str__(self):
        parts = (
            f"{self.voter_count} voters",
            f"{self.link_mbit_per_s} Mbit/s per {'node' if self.is_egress_shared else 'path'}",
            f"{self.put_bytes // KB} kB at {self.utilization:.1%}",
            f"{self.client_kind} clients",
            self.leader_fsync_ms and f"leader's fsync {self.leader_fsync_ms} ms",
            self.lag,
            self.disturbance,
            self.overload,
        )
        return ", ".join(map(str, filter(None, parts)))


_ALL_DISKS_STALL = Disturbance(DISK_STALL, 3_000, (0, 1, 2))
COLLAPSES = {
    "stall_on_slow_links": Case(
        20, 100 * KB, 2 / 3, is_egress_shared=True, entry_positions=(1,), disturbance=_ALL_DISKS_STALL
    ),
    "stall_on_fast_links": Case(1_000, 50 * KB, 0.002, entry_positions=(1,), disturbance=_ALL_DISKS_STALL),
    "many_writers": Case(20, 100 * KB, 0.1, CURRENT, is_egress_shared=True, overload=Overload(MAX_OVERLOAD, 24)),
    "snapshot_on_slow_link": Case(5, 2 * KB, 0.01, lag=Lag(6 * MB, needs_snapshot=True)),
    "catch_up_from_slow_disk": Case(50, 2 * KB, 0.002, leader_fsync_ms=600, lag=Lag(24 * MB)),
}


def _choose_collapse(seed, _rng):
    return list(COLLAPSES.values())[seed % len(COLLAPSES)]


def _draw_cluster(rng, client_kind, utilization, max_mbit_per_s, max_capacity_per_s, min_follower_mbit_per_s=0):
    link_mbit_per_s = draw_logarithmically(rng, 2, max_mbit_per_s)
    case = Case(link_mbit_per_s, 1, utilization, client_kind, rng.random() < 0.5, rng.choice((3, 3, 3, 5)))
    case = case._replace(link_mbit_per_s=max(link_mbit_per_s, min_follower_mbit_per_s * case.followers_per_link))
    return case._replace(put_bytes=round(case.capacity_per_s / draw_logarithmically(rng, 6, max_capacity_per_s)))


_DISTURBED_KINDS = list(product(CLIENT_KINDS, (*DISTURBANCE_KINDS, None)))


def _choose_disturbed(seed, rng):
    client_kind, kind = _DISTURBED_KINDS[seed % len(_DISTURBED_KINDS)]
    case = _draw_cluster(rng, client_kind, min(MAX_UTILIZATION, rng.uniform(0.2, 0.8)), 12, 30)
    if kind is None or rng.random() < 0.2:
        spare_bytes_per_s = case.link_bytes_per_s * (1 - case.utilization)
        case = case._replace(lag=Lag(round(spare_bytes_per_s * rng.uniform(4, 15)), rng.random() < 0.5))
    if kind is None:
        return case
    positions = rng.choice(((LEADER,), (rng.randrange(1, case.voter_count),), tuple(range(case.voter_count))))
    positions = {KILL: (LEADER,), BURST: ()}.get(kind, positions)
    duration_ms = draw_logarithmically(rng, 50 if kind == RESET else 1_000, 7_000)
    return case._replace(disturbance=Disturbance(kind, duration_ms, positions))


def _choose_overloaded(seed, rng):
    case = _draw_cluster(rng, CLIENT_KINDS[seed % len(CLIENT_KINDS)], 0.2, 8, 20, MIN_FOLLOWER_MBIT_PER_S)
    if seed % 2 == 0:
        return case._replace(overload=Overload(rng.choice((rng.uniform(1.1, 3), rng.uniform(3, 10), MAX_OVERLOAD))))
    queue_ms = draw_logarithmically(rng, 1_000, 4 * PUT_TIMEOUT_MS)
    return case._replace(overload=Overload(MAX_OVERLOAD, round(case.capacity_per_s * queue_ms / 1_000)))


CASE_CHOOSERS = {"collapses": _choose_collapse, "disturbed": _choose_disturbed, "overloaded": _choose_overloaded}


def choose_case(series, seed):
    return CASE_CHOOSERS[series](seed, random.Random(f"{seed}/overload/{series}"))

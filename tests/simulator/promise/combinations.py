"""The series of fault combinations. A series and a seed determine one combination.

- `known`: combinations that stop a cluster if heartbeats alone keep a leader.
- `three`: the coarse combinations for one sick node of three. The seed selects one, and draws its details.
- `five`: drawn faults of one or two nodes of a cluster with five voters, with or without learners.
- `repeated`: drawn faults that heal and then hit the new leader or another node, several times in one cluster.
"""

import random
from itertools import combinations_with_replacement, product
from typing import NamedTuple

from tests.simulator.promise.faults import (
    CRASH_LOOP,
    CUT,
    DISK_KINDS,
    DROPS_LARGE,
    HUNG_DISK,
    IN,
    LATE,
    LEADER,
    LOSSY,
    OUT,
    PATH_KINDS,
    PAUSED,
    PROCESS_KINDS,
    RESET,
    SLOW_DISK,
    STARVED,
    Fault,
)

SMALL_PUT_BYTES = 16
USUAL_PUT_BYTES = 2_000
MAX_PUT_BYTES = 16_000
MAGNITUDE_RANGES = {
    SLOW_DISK: (100, 10_000),
    STARVED: (100, 3_000),
    CRASH_LOOP: (200, 8_000),
    LATE: (100, 3_000),
    LOSSY: (5, 60),
    DROPS_LARGE: (1_200, 8_900),
}
GAP_RANGE_MS = (50, 6_000)
IDLE_RANGE_MS = (100, 8_000)
PAUSE_RANGE_MS = (60_000, 240_000)
USUAL_OBSERVATION_MS = 6_000
"""Longer than the cycle in which a blocked connection is reset and blocks again."""
LONG_OBSERVATION_MS = 60_000
LONG_OBSERVATION_CHANCE = 0.03


class Load(NamedTuple):
    """The puts that each healthy voter receives."""

    put_bytes: int = USUAL_PUT_BYTES
    first_put_bytes: int = USUAL_PUT_BYTES
    """The size of the first put after the last fault. No path lets it pass if it drops large frames."""
    idle_ms: int = 0
    """If not 0, there are no puts until this long after the last fault."""

    def __str__(self):
        first_put = f" after one of {self.first_put_bytes} B" if self.first_put_bytes != self.put_bytes else ""
        return f"puts of {self.put_bytes} B{first_put}" + (f", idle for {self.idle_ms} ms" if self.idle_ms else "")


class Episode(NamedTuple):
    """Faults that accumulate, last, and possibly heal."""

    faults: tuple[Fault, ...]
    load: Load = Load()
    observation_ms: int = USUAL_OBSERVATION_MS
    """For how long the puts are checked after the deadline for recovery."""
    heals: bool = False
    extra_idle_ms: int = 0
    """For how long the faults last after the observation, without puts."""

    def __str__(self):
        healing = f"; heals {self.extra_idle_ms} ms after the observation" if self.heals else ""
        return f"{', '.join(map(str, self.faults))}; {self.load}{healing}"


class Combination(NamedTuple):
    voter_count: int
    learner_count: int
    episodes: tuple[Episode, ...]


# ---------------------------------------------------------------- known


def _on_leader_paths(kind, magnitude=0, directions=(OUT, IN), peers=(1, 2)):
    return tuple(Fault(kind, LEADER, magnitude, direction, peer) for peer in peers for direction in directions)


_ONE_LINK_CUT = _on_leader_paths(CUT, peers=(1,))
"""Also stands for a path that drops all packets, because the reverse connections then get no ACKs."""
KNOWN_EPISODES = {
    "fsync_7_s_and_cut_link": Episode((Fault(SLOW_DISK, LEADER, 7_000), *_ONE_LINK_CUT)),
    "fsync_2_s_and_cut_link": Episode((Fault(SLOW_DISK, LEADER, 2_000), *_ONE_LINK_CUT)),
    "hung_disk_late_and_mute": Episode(
        (*_ONE_LINK_CUT, *_on_leader_paths(LATE, 500, (OUT,)), Fault(HUNG_DISK, LEADER))
    ),
    "one_put_above_the_mtu": Episode(_on_leader_paths(DROPS_LARGE, 1_400), Load(SMALL_PUT_BYTES, 4_000)),
    "small_mtu_and_cut_link": Episode((*_on_leader_paths(DROPS_LARGE, 1_200, (IN,)), *_ONE_LINK_CUT)),
    "late_and_deaf": Episode((*_on_leader_paths(LATE, 1_000, (OUT,)), *_ONE_LINK_CUT)),
    "cut_link": Episode(_ONE_LINK_CUT),
}


def _choose_known(seed, _rng):
    return Combination(3, 0, (list(KNOWN_EPISODES.values())[seed % len(KNOWN_EPISODES)],))


# ---------------------------------------------------------------- three voters


def _enumerate_coarse_combinations():
    """Return (position, host faults, faults of the four paths). Each fault is a tuple of kinds to draw from."""
    links = list(product(((), (CUT, RESET), (LATE, LOSSY), (DROPS_LARGE,)), repeat=2))
    # The two peers of a leader are interchangeable, but those of a follower are not.
    link_pairs = {LEADER: list(combinations_with_replacement(links, 2)), 1: list(product(links, repeat=2))}
    coarse_combinations = []
    for position, pairs in link_pairs.items():
        for (first_link, second_link), host in product(pairs, ((), DISK_KINDS, PROCESS_KINDS)):
            if any(paths := first_link + second_link):
                coarse_combinations.append((position, (host,), paths))
        hosts = product([(), *zip(DISK_KINDS)], [(), *zip(PROCESS_KINDS)])
        coarse_combinations += [(position, host, ((),) * 4) for host in hosts if any(host)]
    # Any range of seeds is then a fair sample.
    random.Random(0).shuffle(coarse_combinations)
    return coarse_combinations


COARSE_COMBINATIONS = _enumerate_coarse_combinations()


def _choose_three(seed, rng):
    position, host, paths = COARSE_COMBINATIONS[seed % len(COARSE_COMBINATIONS)]
    drawer = _EpisodeDrawer(rng, 3)
    for kinds in filter(None, host):
        drawer.add_host_fault(position, rng.choice(kinds))
    for (peer, direction), kinds in zip(product(drawer.peers_of(position), (OUT, IN)), paths, strict=True):
        if kinds:
            drawer.add_path_faults(position, rng.choice(kinds), (direction,), (peer,))
    return Combination(3, 0, (drawer.finish(heals=rng.random() < 0.3),))


# ---------------------------------------------------------------- drawn


def _choose_five(_seed, rng):
    learner_count = rng.choice((0, 0, 1, 2))
    return Combination(5, learner_count, (_draw_episode(rng, 5, learner_count, heals=rng.random() < 0.3),))


def _choose_repeated(_seed, rng):
    voter_count, learner_count = rng.choice((3, 3, 5)), rng.choice((0, 0, 1))
    episodes = tuple(_draw_episode(rng, voter_count, learner_count, heals=True) for _ in range(rng.randint(3, 4)))
    return Combination(voter_count, learner_count, episodes)


def _draw_episode(rng, voter_count, learner_count, heals):
    node_count = voter_count + learner_count
    drawer = _EpisodeDrawer(rng, node_count)
    positions = rng.sample(range(1, node_count), rng.choice((1, voter_count // 2, voter_count // 2)))
    if rng.random() < 0.7:
        positions[0] = LEADER
    for position in positions:
        peers = drawer.peers_of(position)
        for kind in rng.sample((*DISK_KINDS, *PROCESS_KINDS, *PATH_KINDS, *PATH_KINDS), rng.randint(1, 3)):
            if kind in PATH_KINDS:
                affected_peers = rng.sample(peers, rng.choice((1, rng.randint(1, len(peers)), len(peers))))
                drawer.add_path_faults(position, kind, rng.choice(((OUT,), (IN,), (OUT, IN))), affected_peers)
            else:
                drawer.add_host_fault(position, kind)
    return drawer.finish(heals)


def draw_logarithmically(rng, low, high):
    return round(low * (high / low) ** rng.random())


class _EpisodeDrawer:
    """Draws the magnitudes of the faults that are added, their order, and the load."""

    def __init__(self, rng, node_count):
        self._rng = rng
        self._node_count = node_count
        self._fault_groups = []
        """The faults of a group start together."""
        large_bytes = rng.choice((USUAL_PUT_BYTES, draw_logarithmically(rng, 1_200, MAX_PUT_BYTES)))
        idle_ms = draw_logarithmically(rng, *IDLE_RANGE_MS) if rng.random() < 0.25 else 0
        self._load = Load(SMALL_PUT_BYTES if rng.random() < 0.2 else large_bytes, large_bytes, idle_ms)

    def peers_of(self, position):
        return [peer for peer in range(self._node_count) if peer != position]

    def add_host_fault(self, position, kind):
        self._fault_groups.append([Fault(kind, position, self._draw_magnitude(kind))])

    def add_path_faults(self, position, kind, directions, peers):
        if kind == CUT and self._rng.random() < 0.3:
            # The cut also drops the ACKs of the reverse connections.
            directions = (OUT, IN)
        magnitude = self._draw_magnitude(kind)
        self._fault_groups.append(
            [Fault(kind, position, magnitude, direction, peer) for peer in peers for direction in directions]
        )

    def finish(self, heals):
        rng, faults, at_ms = self._rng, [], 0
        has_gaps = rng.random() < 0.4
        rng.shuffle(self._fault_groups)
        for group in self._fault_groups:
            faults += [fault._replace(at_ms=at_ms) for fault in group]
            at_ms += draw_logarithmically(rng, *GAP_RANGE_MS) if has_gaps else 0
        observation_ms = LONG_OBSERVATION_MS if rng.random() < LONG_OBSERVATION_CHANCE else USUAL_OBSERVATION_MS
        ends_pause = heals and any(fault.kind == PAUSED for fault in faults)
        extra_idle_ms = draw_logarithmically(rng, *PAUSE_RANGE_MS) if ends_pause else 0
        return Episode(tuple(faults), self._load, observation_ms, heals, extra_idle_ms)

    def _draw_magnitude(self, kind):
        if kind not in MAGNITUDE_RANGES:
            return 0
        low, high = MAGNITUDE_RANGES[kind]
        if kind == DROPS_LARGE:
            # A limit above the size of the puts would take effect only when a batch happens to exceed it.
            high = min(high, self._load.first_put_bytes)
        return draw_logarithmically(self._rng, low, high)


CHOOSERS = {"known": _choose_known, "three": _choose_three, "five": _choose_five, "repeated": _choose_repeated}


def choose_combination(series, seed):
    return CHOOSERS[series](seed, random.Random(f"{seed}/promise/{series}"))

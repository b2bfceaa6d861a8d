"""Lasting faults under which no other voter would be a better leader.

The leader must stay, and the puts must take no longer than the faults themselves explain. Only random packet loss
excuses a few elections, because it can single out the leader's links for a second.
"""

import random
from itertools import permutations
from typing import NamedTuple

from tests.simulator.promise.combinations import SMALL_PUT_BYTES, USUAL_PUT_BYTES, Combination, draw_logarithmically
from tests.simulator.promise.faults import (
    CUT,
    DOWN,
    DROPS_LARGE,
    FULL_DISK,
    HUNG_DISK,
    LATE,
    LOSSY,
    OUT,
    PAUSED,
    SLOW_DISK,
    STARVED,
    Fault,
    FaultInjector,
)
from tests.simulator.promise.simulation import RECOVERY_LIMIT_MS, PromiseSimulation
from tests.simulator.schedule import MS
from tests.simulator.steady_scenario import NORMAL_WRITE_MS

OBSERVATION_MS = 35_000
ONE_WAY_TRIPS_PER_PUT = 4
"""A follower forwards the put, receives the entry, acknowledges it, and learns that it is committed."""
LOSS_RANGE_PERCENT = (1, 8)
"""At a higher loss, the retransmissions of the heartbeats outlast election timeouts."""
LOSS_OBSERVATION_MS = 180_000
MAX_NEW_TERMS_UNDER_LOSS = 4
LOSS_SEED_INTERVAL = 7


class Stalemate(NamedTuple):
    faults: list[Fault]
    extra_put_ms: int
    put_bytes: int = USUAL_PUT_BYTES
    unserved_positions: tuple[int, ...] = ()
    observation_ms: int = OBSERVATION_MS
    max_new_terms: int = 0


def _slow_disks(rng, positions):
    fsync_ms = draw_logarithmically(rng, 100, 5_000)
    faults = [Fault(SLOW_DISK, position, round(fsync_ms * rng.uniform(0.75, 1))) for position in positions]
    # A put waits for the fsync in flight, and then for its own.
    return Stalemate(faults, 2 * fsync_ms)


def _slow_one_disk(rng, positions):
    """A bare quorum needs that disk, whichever node leads."""
    return _slow_disks(rng, [rng.choice(positions)])


def _late_paths(rng, positions):
    delay_ms = draw_logarithmically(rng, 50, 400)
    faults = [Fault(LATE, position, delay_ms, OUT, peer) for position, peer in permutations(positions, 2)]
    return Stalemate(faults, ONE_WAY_TRIPS_PER_PUT * delay_ms)


def _starved_nodes(rng, positions):
    pause_ms = draw_logarithmically(rng, 100, 400)
    return Stalemate([Fault(STARVED, position, pause_ms) for position in positions], 6 * pause_ms)


def _small_mtu_and_small_puts(_rng, positions):
    faults = [Fault(DROPS_LARGE, position, 1_400, OUT, peer) for position, peer in permutations(positions, 2)]
    return Stalemate(faults, 0, SMALL_PUT_BYTES)


def _lossy_paths(rng, positions):
    percent = draw_logarithmically(rng, *LOSS_RANGE_PERCENT)
    faults = [Fault(LOSSY, position, percent, OUT, peer) for position, peer in permutations(positions, 2)]
    return Stalemate(
        faults, RECOVERY_LIMIT_MS, observation_ms=LOSS_OBSERVATION_MS, max_new_terms=MAX_NEW_TERMS_UNDER_LOSS
    )


def _ring():
    """Each of five voters is cut from its two neighbors."""
    pairs = [pair for pair in permutations(range(5), 2) if (pair[0] - pair[1]) % 5 in (1, 4)]
    return Stalemate([Fault(CUT, position, 0, OUT, peer) for position, peer in pairs], 0, unserved_positions=(1, 4))


def choose_stalemate(seed):
    """Return the number of voters, and the stalemate. Often, only a bare quorum is left."""
    rng = random.Random(f"{seed}/promise/stalemate")
    if seed % LOSS_SEED_INTERVAL == 0:
        # All voters work, because CheckQuorum removes a leader whose bare quorum waits for a retransmission.
        voter_count = rng.choice((3, 5))
        return voter_count, _lossy_paths(rng, range(voter_count))

    kinds = (_slow_disks, _late_paths, _starved_nodes, _small_mtu_and_small_puts, _slow_one_disk, None)
    kind = kinds[seed % len(kinds)]
    if kind is None:
        return 5, _ring()
    voter_count = rng.choice((3, 3, 5))
    working_count = voter_count // 2 + 1 if kind is _slow_one_disk or rng.random() < 0.7 else voter_count
    lost_positions = tuple(range(working_count, voter_count))
    losses = [Fault(rng.choice((DOWN, PAUSED, HUNG_DISK, FULL_DISK)), position) for position in lost_positions]
    stalemate = kind(rng, range(working_count))
    return voter_count, stalemate._replace(faults=losses + stalemate.faults, unserved_positions=lost_positions)


class StalemateSimulation(PromiseSimulation):
    put_timeout_ms = 60_000

    def __init__(self, seed, print_trace_line=None):
        voter_count, self._stalemate = choose_stalemate(seed)
        super().__init__(seed, Combination(voter_count, 0, ()), print_trace_line)

    def run(self):
        self._start_cluster()
        stalemate = self._stalemate
        nodes = self._assign_positions(", ".join(map(str, stalemate.faults)))
        self._healthy_voters = [node for node in nodes if nodes.index(node) not in stalemate.unserved_positions]
        self._start_puts(stalemate.put_bytes, stalemate.put_bytes)
        self._run_for(self._rng.randrange(200 * MS, 1_000 * MS))
        term, ends_at = self._term, self.schedule.now + stalemate.observation_ms * MS
        self._inject(FaultInjector(self.schedule, self._rng, self._network, nodes, 2 * ends_at), stalemate.faults, ())
        self.schedule.run_until(ends_at)
        new_terms = self._term - term
        self._require(new_terms <= stalemate.max_new_terms, f"elections without a better leader: {new_terms} new terms")
        self._require_puts(0, NORMAL_WRITE_MS + stalemate.extra_put_ms, "a put is slower than the faults explain")

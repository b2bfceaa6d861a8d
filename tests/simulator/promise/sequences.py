"""Faults whose effect depends on the load, or on earlier faults. The seed selects one, and draws its details."""

from tests.simulator.application import Application
from tests.simulator.overload.cases import KB, MB, MBIT_PER_S
from tests.simulator.promise.combinations import USUAL_OBSERVATION_MS, USUAL_PUT_BYTES, Combination
from tests.simulator.promise.simulation import PUT_INTERVAL_MS, RECOVERY_LIMIT_MS, PromiseSimulation, Recovery
from tests.simulator.schedule import MS, SECOND
from tests.simulator.tcp_network import UNLIMITED_BYTES

SEQUENCES = {
    "uplink_narrows": 3,
    "black_hole_after_burst": 5,
    "delay_after_blips": 3,
    "lagging_voter_in_the_fast_quorum": 5,
    "downlink_narrows": 3,
    "load_meets_narrow_uplink": 3,
    "flapping_link": 3,
    "black_hole_during_backoff": 3,
}
"""The number of voters by name."""
HEAVY_PUT_BYTES = MB * PUT_INTERVAL_MS // 1_000 // 2
"""Two voters then receive 1 MB/s."""
OVERLOAD_RECOVERY_LIMIT_MS = 30_000
"""The limit for a fault that the leader's own traffic may explain. A sequence with such a fault returns it."""


class SequenceSimulation(PromiseSimulation):
    def __init__(self, seed, print_trace_line=None):
        self._sequence, voter_count = list(SEQUENCES.items())[seed % len(SEQUENCES)]
        super().__init__(seed, Combination(voter_count, 0, ()), print_trace_line)

    def run(self):
        self._start_cluster()
        self._assign_positions(self._sequence)
        self._load(USUAL_PUT_BYTES)
        self._run_for(self._rng.randrange(SECOND, 2 * SECOND))
        limit_ms = getattr(self, f"_{self._sequence}")() or RECOVERY_LIMIT_MS
        started_at = self.schedule.now
        self._run_for(limit_ms * MS)
        self._require_service(self.schedule.now, self.schedule.now + USUAL_OBSERVATION_MS * MS)
        recovery_ms = self._measure_recovery_ms(started_at)
        resembles_overload = limit_ms == OVERLOAD_RECOVERY_LIMIT_MS
        self.recoveries.append(Recovery(recovery_ms, was_leader_sick=True, resembles_overload=resembles_overload))

    def _uplink_narrows(self):
        """The leader may see no drop in its traffic, because the load varies, and its send queues take the excess."""
        self._load(HEAVY_PUT_BYTES)
        self._run_for(4 * SECOND)
        self._network.add_bottleneck(self._leader_paths(ends=(0,)), 10 * MBIT_PER_S)
        return OVERLOAD_RECOVERY_LIMIT_MS

    def _downlink_narrows(self):
        self._load(HEAVY_PUT_BYTES)
        self._run_for(4 * SECOND)
        self._network.add_bottleneck(self._leader_paths(ends=(1,)), 4 * MBIT_PER_S)

    def _load_meets_narrow_uplink(self):
        """Only a transfer can tell this from an overload of a healthy cluster."""
        self._network.add_bottleneck(self._leader_paths(ends=(0,)), MBIT_PER_S)
        self._load(HEAVY_PUT_BYTES // 10)
        return OVERLOAD_RECOVERY_LIMIT_MS

    def _black_hole_after_burst(self):
        self._write_burst(32 * MB)
        self._impair_leader(max_frame_bytes=1_400)
        # An entry that cannot commit stops the cluster time.
        self._put(self._leader, Application(self._rng), bytes(USUAL_PUT_BYTES), self.put_timeout_ms)

    def _delay_after_blips(self):
        for _ in range(11):
            self._impair_leader(delay_us=700 * MS)
            self._run_for(3 * SECOND)
            self._network.heal()
            self._run_for(self._rng.randrange(4 * SECOND, 6 * SECOND))
        self._impair_leader(delay_us=700 * MS)

    def _lagging_voter_in_the_fast_quorum(self):
        """The leader's pings reach two voters quickly, but one of them needs minutes to catch up.

        That voter's saturated link may keep the leader outranked from the burst on. The burst then counts as current
        traffic, whose queue could explain the delay of the other two links.
        """
        lagging, _, *distant_nodes = self._healthy_voters
        self._load(USUAL_PUT_BYTES, lagging)
        lagging.crash()
        self._write_burst(8 * MB)
        self._network.add_bottleneck([pair for pair in self._network.paths if pair[1] == lagging.node_id], 100 * KB)
        lagging.boot()
        self._run_for(4 * SECOND)
        for node in distant_nodes:
            self._network.paths[self._leader.node_id, node.node_id].delay_us = 900 * MS
        return OVERLOAD_RECOVERY_LIMIT_MS

    def _flapping_link(self):
        pair = self._rng.choice(self._leader_paths(ends=(0,)))
        for started_at in range(0, 20 * SECOND, 4_800 * MS):
            self.schedule.after(started_at, self._network.cut, *pair, True)
            self.schedule.after(started_at + 2_300 * MS, self._network.heal)

    def _black_hole_during_backoff(self):
        for _ in range(300):
            if self._leader:
                self._network.heal()
                for pair in self._leader_paths(ends=(0,)):
                    self._network.paths[pair].delay_us = 350 * MS
            self._run_for(100 * MS)
        self._impair_leader(max_frame_bytes=1_400)

    def _leader_paths(self, ends=(0, 1)):
        return [pair for pair in self._network.paths if any(pair[end] == self._leader.node_id for end in ends)]

    def _impair_leader(self, delay_us=0, max_frame_bytes=UNLIMITED_BYTES):
        self._wait_for("a leader", lambda: self._leader)
        self._load(USUAL_PUT_BYTES)
        for path in map(self._network.paths.get, self._leader_paths()):
            path.delay_us, path.max_frame_bytes = delay_us, max_frame_bytes

    def _load(self, put_bytes, sick_follower=None):
        self._healthy_voters = [node for node in self._voters if node not in (self._leader, sick_follower)]
        self._start_puts(put_bytes, put_bytes)

    def _write_burst(self, size_bytes):
        puts = [self._put(self._leader, Application(self._rng), bytes(MB), 60_000) for _ in range(size_bytes // MB)]
        self._wait_for("the burst", lambda: all(put.returned_at for put in puts))

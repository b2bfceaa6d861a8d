"""Progress *during* lasting slowness, with the default timeouts and drawn magnitudes. The faults never end.

Writes start at a fixed rate. Each fault states how soon and how fast they must succeed, and how many terms that may
cost. These limits are tighter than those of `promise/`, which checks mixed faults and the faults of followers.
"""

import math
from functools import partial

from danube_raft.node.handler import CONSENSUS, KV, LOG
from tests.simulator.application import Application
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK
from tests.simulator.schedule import MS
from tests.simulator.steady_scenario import NORMAL_WRITE_MS, SteadyScenario

FAULTS = (
    "cold_start",
    "slow_disks",
    "slow_disks_and_crash",
    "stalled_disks",
    "one_slow_disk",
    "slow_leader",
    "lossy_leader",
    "distant_nodes",
    "distant_leader_by_request",
    "one_interruption",
    "slowness_follows_leader",
)
WRITE_INTERVAL_MS = 200
WRITE_TIMEOUT_MS = 60_000
OBSERVATION_MS = 5_000
HANDOVER_MS = 3_000
ELECTION_ROUND_FSYNCS = 6
"""A write in flight and two fsyncs of a vote, first at the candidate and then at the voter."""
MAX_ELECTION_ROUNDS = 4
RETRANSMISSION_MS = 200


class SlownessSimulation(SteadyScenario):
    """One fault of `FAULTS`. `magnitude_ms` replaces the drawn magnitude."""

    name = "slowness"

    def __init__(self, seed, print_trace_line=None, fault=None, magnitude_ms=None):
        super().__init__(seed, print_trace_line)
        self.fault = fault or self._rng.choice(FAULTS)
        self.magnitude_ms = magnitude_ms
        self._written_nodes = self._nodes
        self._writes = []
        self._first_term = 1

    def run(self):
        if self.fault != "cold_start":
            self._start_cluster()
            self._first_term = self._leader.role.term
        self._write_periodically()
        self._run_for(self._rng.randrange(1_000 * MS))
        getattr(self, f"_{self.fault}")()
        self.effects[f"slowness: {self.fault}"] += 1

    # ---------------------------------------------------------------- disks

    def _cold_start(self):
        fsync_ms = self._slow_all_disks()
        self._start_nodes(self._nodes)
        self._require_election(fsync_ms)

    def _slow_disks(self):
        self._require_writes(2 * self._slow_all_disks(), max_new_terms=0)

    def _slow_disks_and_crash(self):
        fsync_ms = self._slow_all_disks()
        self._run_for(self._rng.randrange(3 * fsync_ms * MS))
        self._exclude(self._leader).crash()
        self._require_election(fsync_ms)

    def _stalled_disks(self):
        stall_ms = self._draw_magnitude(1_000, 10_000)
        for node in self._nodes:
            node.disk.sync_hangs_until = self.schedule.now + stall_ms * MS
        self._run_for(stall_ms * MS)
        self._require_writes(0, max_new_terms=0)

    def _one_slow_disk(self):
        self._rng.choice((self._leader, self._follower)).disk.min_sync_us = self._draw_magnitude(100, 60_000) * MS
        # A stalled leader transfers leadership, which adds an election to a few writes.
        self._require_writes(NORMAL_WRITE_MS, max_new_terms=1)

    def _slow_all_disks(self):
        """Return the longest fsync time. The disks differ by up to a third."""
        fsync_ms = self._draw_magnitude(30, 5_000)
        for node in self._nodes:
            node.disk.min_sync_us = round(fsync_ms * MS * self._rng.uniform(0.75, 1))
        return fsync_ms

    # ---------------------------------------------------------------- network and CPU

    def _slow_leader(self):
        self._rng.choice((self._delay, self._starve))(self._exclude(self._leader))
        self._run_for(max(HANDOVER_MS, 8 * self.magnitude_ms) * MS)
        self._require_writes(0, max_new_terms=MAX_ELECTION_ROUNDS)

    def _lossy_leader(self):
        self._lose_packets(self._exclude(self._leader))
        self._run_for(5 * HANDOVER_MS * MS)
        self._require_writes(0, max_new_terms=MAX_ELECTION_ROUNDS)

    def _distant_nodes(self):
        delay_ms = self._draw_magnitude(20, 200)
        for link in self._network.links.values():
            link.draw_delay_us = lambda: delay_ms * MS
        self._require_writes(4 * delay_ms, max_new_terms=0)

    def _distant_leader_by_request(self):
        target, delay_ms = self._follower, self._draw_magnitude(110, 250)
        self._delay(target)
        self._leader.transfer_leadership(target.node_id)
        self._run_for(HANDOVER_MS * MS)
        self._require_writes(2 * delay_ms, max_new_terms=1)

    def _one_interruption(self):
        duration_us = self._draw_magnitude(100, 700) * MS
        self._network.clog([pair for pair in self._network.links if self._leader.node_id in pair], duration_us)
        self._run_for(duration_us)
        self._require_writes(0, max_new_terms=0)

    def _slowness_follows_leader(self):
        """As if the load overwhelmed every leader. No node may lead twice."""
        delay_ms, leaders = self._draw_magnitude(300, 400), [self._leader]
        for (sender, _), link in self._network.links.items():
            link.draw_delay_us = partial(lambda node_id: (node_id == leaders[-1].node_id) * delay_ms * MS, sender)
        for _ in range(25):
            self._run_for(1_000 * MS)
            if self._leader not in (None, leaders[-1]):
                leaders.append(self._leader)
        # A transfer whose target lacks entries may end at any other voter.
        self._require(len(leaders) <= len(self._nodes) + 2, f"{len(leaders)} leaders in a row")

    def _delay(self, node):
        delay_ms = self._draw_magnitude(300, 700)
        for (sender, _), link in self._network.links.items():
            if sender == node.node_id:
                link.draw_delay_us = lambda: delay_ms * MS

    def _starve(self, node):
        pause_us = self._draw_magnitude(400, 700) * MS
        for process_name in (CONSENSUS, KV, LOG):
            node.pause(process_name)
        self.schedule.after(pause_us, node.resume)
        self.schedule.after(pause_us + 100 * MS, self._starve, node)

    def _lose_packets(self, node):
        """TCP turns a lost packet into a delay, which doubles with each retransmission."""
        loss_chance = self._rng.uniform(0.2, 0.3)

        def draw_delay_us():
            loss_count = min(4, int(math.log(1 - self._rng.random(), loss_chance)))
            return ((1 << loss_count) - 1) * RETRANSMISSION_MS * MS

        for pair, link in self._network.links.items():
            if node.node_id in pair:
                link.draw_delay_us = draw_delay_us

    # ---------------------------------------------------------------- requirements

    def _require_election(self, fsync_ms):
        round_ms = self._config.election_max_ms + ELECTION_ROUND_FSYNCS * fsync_ms
        started_at = self.schedule.now
        while not any(write.outcome == OK and write.invoked_at > started_at for write in self._writes):
            self._require(self.schedule.now - started_at < MAX_ELECTION_ROUNDS * round_ms * MS, "no leader serves")
            self._run_for(100 * MS)
        self.effects["slow_election_ms"] += (self.schedule.now - started_at) // MS
        self._run_for((self._config.election_max_ms + 4 * fsync_ms) * MS)
        self._require_writes(2 * fsync_ms, max_new_terms=MAX_ELECTION_ROUNDS)

    def _require_writes(self, extra_ms, max_new_terms):
        """All writes of the next seconds succeed, and take at most `extra_ms` longer than normal."""
        first_position, limit_ms = len(self._writes), NORMAL_WRITE_MS + extra_ms
        self._run_for(max(OBSERVATION_MS, limit_ms) * MS)
        writes = self._writes[first_position:]
        self._run_for(limit_ms * MS)
        for write in writes:
            latency_ms = ((write.returned_at or self.schedule.now) - write.invoked_at) // MS
            is_in_time = write.outcome == OK and latency_ms <= limit_ms
            self._require(is_in_time, f"a write is {write.outcome} after {latency_ms} of {limit_ms} ms {write.error}")
        new_terms = self.effects["slow_terms"] = max(node.role.term for node in self._nodes) - self._first_term
        self._require(new_terms <= max_new_terms, f"{new_terms} new terms")

    def _require(self, is_met, description):
        if not is_met:
            raise Violation(f"too little progress during {self.fault}: {description} (at {self.magnitude_ms} ms)")

    # ---------------------------------------------------------------- the cluster

    @property
    def _follower(self):
        return self._rng.choice([node for node in self._nodes if node is not self._leader])

    def _draw_magnitude(self, low_ms, high_ms):
        """Draw once, uniformly on a logarithmic scale."""
        self.magnitude_ms = self.magnitude_ms or round(low_ms * (high_ms / low_ms) ** self._rng.random())
        return self.magnitude_ms

    def _exclude(self, sick_node):
        self._written_nodes = [node for node in self._nodes if node is not sick_node]
        return sick_node

    def _write_periodically(self):
        node = self._rng.choice(self._written_nodes)
        self._writes.append(self._put(node, Application(self._rng), b"", WRITE_TIMEOUT_MS))
        self.schedule.after(WRITE_INTERVAL_MS * MS, self._write_periodically)

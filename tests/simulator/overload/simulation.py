"""Runs one case on links of limited bandwidth. Latencies are measured at the clients, and bytes in the network.

An undisturbed phase first measures the normal latency, and the bytes that each path carries besides the values. Then:

- Recovery: every put succeeds with normal latency once twice the backlog's time, plus 3 s, has passed since the end of
  the disturbance. The backlog's time is what the spare capacity needs for the load that may have been held up.
- Bytes: unless a connection or the leadership was lost, no path carries more than 1.2 times what the same puts need
  without the disturbance. A repeating client's put counts once for each node that it reaches. The current client
  sends at most 1.2 times its puts, apart from the attempts that a node has rejected.
- Catch-up: a lagging follower needs at most 1.3 times the bytes that it lacks, and 1.3 times their time on the link.
- Overload: the rate of successes stays at 80 % of the rate of a few writers that just fill the links. Below
  the promised bandwidth, some puts must still succeed.

A run reports all its figures before it fails. The online safety checks run throughout, and the history is checked last.
"""

from collections import Counter
from dataclasses import replace
from math import inf

from danube_raft.wire.client import pack_operation
from danube_raft.wire.cluster_operations import SnapshotTakeOp
from tests.simulator.checks.archive import EventArchive
from tests.simulator.checks.exactly_once import check_exactly_once
from tests.simulator.checks.facts import Violation
from tests.simulator.checks.replay import check_replicas, replay
from tests.simulator.fleet import make_member
from tests.simulator.history import OK, PENDING
from tests.simulator.overload import cases
from tests.simulator.overload.cases import LAGGING_FOLLOWER, PUT_TIMEOUT_MS
from tests.simulator.overload.writers import Writers
from tests.simulator.promise import faults
from tests.simulator.promise.faults import LEADER, Fault, FaultInjector
from tests.simulator.schedule import MS, SECOND
from tests.simulator.steady_scenario import NORMAL_WRITE_MS, SteadyScenario
from tests.simulator.tcp_network import UNLIMITED_BYTES, TcpNetwork

RECOVERY_MARGIN_S = 3
MAX_BYTES_RATIO = 1.2
MAX_CATCH_UP_RATIO = 1.3
MIN_SUCCESS_RATIO = 0.8

BASELINE_US = OBSERVATION_US = 4 * SECOND
OVERLOAD_ONSET_US = OVERLOAD_OBSERVATION_US = 2 * PUT_TIMEOUT_MS * MS
SETTLED_US = 2 * OBSERVATION_US
"""A run ends early after this long with normal latency."""
RESTART_S = 1
"""The time until the leader has reconnected to a restarted follower, and has found the end of its log."""
NARROW_LINK_FRACTION = 0.1
MAX_LAG_PUT_BYTES = 250_000
SMALL_LOG_CACHE_BYTES = 4 << 20
"""Scaled down with the lags, so that a catch-up reads from the disk."""
POLL_INTERVAL_US = 100 * MS
OPERATOR_ENVELOPE = (b"operator", b"")
HOST_FAULTS = {cases.DISK_STALL: faults.HUNG_DISK, cases.PAUSE: faults.PAUSED, cases.KILL: faults.DOWN}


class OverloadSimulation(SteadyScenario):
    name = "overload"
    network_class = TcpNetwork
    is_supervised = True

    def __init__(self, seed, case, print_trace_line=None):
        self._case = case
        super().__init__(seed, print_trace_line)
        self.figures = []
        self.history = []
        """The lines that explain a failure."""
        self._missed_targets = []
        self._writers = None
        self._normal_latency_us = 0
        self._overhead_bytes_per_put = {}
        """By (sender, receiver): what the path carries besides the values, without a disturbance."""
        self._first_put_index = self._phase_started_at = self._losses_before_phase = 0
        self._lag_bytes = 0
        """What the lagging follower must receive."""
        self._catch_up_s = inf

    def _choose_members(self):
        return tuple(make_member(node_id, node_id) for node_id in range(1, self._case.voter_count + 1))

    def _choose_config(self, node_count):
        config, lag = super()._choose_config(node_count), self._case.lag
        if lag and lag.needs_snapshot:
            return replace(config, snapshot_tail_entries=0, snapshot_tail_bytes=0)
        return replace(config, log_cache_bytes=SMALL_LOG_CACHE_BYTES) if lag else config

    def _deliver_response(self, node_id, envelope, body, sent_at):
        if envelope != OPERATOR_ENVELOPE:
            self._writers.observe_response(envelope, body)
            super()._deliver_response(node_id, envelope, body, sent_at)

    def run(self):
        case = self._case
        self._set_up()
        self._measure_baseline()
        if case.lag:
            self._restart_follower_with_lag()
        self._start_phase()
        backlog_s = self._overload() if case.overload else 0
        self._writers.start_open_loop(case.utilization * case.capacity_per_s)
        backlog_s += self._lag_bytes / case.link_bytes_per_s
        if case.disturbance:
            self._run_for(self._rng.randrange(SECOND, 2 * SECOND))
            backlog_s += self._disturb(case.disturbance)
        drain_s = backlog_s / (1 - case.utilization)
        self._check_recovery(2 * drain_s + RECOVERY_MARGIN_S)
        if case.lag and not case.disturbance:
            self._check_catch_up(drain_s)
        elif not case.overload:
            self._check_bytes()
        self.figures.append(f"{self.elections} elections")
        if self._missed_targets:
            raise Violation("; ".join(self._missed_targets))
        self._check_safety()

    # ---------------------------------------------------------------- phases

    def _set_up(self):
        case, paths = self._case, self._network.paths
        self._start_cluster()
        leader = self._leader
        self._nodes.sort(key=lambda node: node is not leader)
        self.history.append(f"node IDs by position: {[node.node_id for node in self._nodes]}")
        egresses = [[pair for pair in paths if pair[0] == node.node_id] for node in self._nodes]
        for pairs in egresses if case.is_egress_shared else zip(paths):
            self._network.add_bottleneck(pairs, case.link_bytes_per_s)
        addresses = tuple(node.client_address for node in self._nodes)
        rng = self._make_rng("writers")
        self._writers = Writers(case, addresses, self.schedule, rng, self._clients, self._send_to_node)

    def _start_phase(self):
        self.trace.add(self.schedule.now, "phase")
        self._first_put_index, self._phase_started_at = len(self._writers.puts), self.schedule.now
        self._losses_before_phase = self._count_losses()
        self._network.sent_bytes.clear()

    def _measure_baseline(self):
        self._start_phase()
        self._writers.start_open_loop(self._case.utilization * self._case.capacity_per_s)
        self._run_for(BASELINE_US)
        self._finish_puts()
        if failed_puts := [put for put in self._puts if put.outcome != OK]:
            raise Violation(f"a put fails without a disturbance: {failed_puts[0]}")
        slowest_us = max(put.returned_at - put.invoked_at for put in self._puts)
        self._normal_latency_us = 2 * slowest_us + (NORMAL_WRITE_MS + 2 * self._case.leader_fsync_ms) * MS
        value_bytes = self._count_value_bytes()
        self._overhead_bytes_per_put = {
            pair: max(0, self._network.sent_bytes[pair] - value_bytes[pair]) / len(self._puts)
            for pair in self._network.paths
        }

    def _restart_follower_with_lag(self):
        lag, leader, follower = self._case.lag, self._nodes[LEADER], self._nodes[LAGGING_FOLLOWER]
        follower.crash()
        self._set_rate(self._nodes, UNLIMITED_BYTES)
        put_count = max(20, lag.size_bytes // MAX_LAG_PUT_BYTES)
        for number in range(put_count):
            self._writers.put(LEADER, cases.SEND_ONCE, f"/lag/{number}", lag.size_bytes // put_count)
            self._finish_puts()
            # The log is purged up to the older of two snapshots.
            if lag.needs_snapshot and number in (1, put_count - 1):
                self._take_snapshots()
        self._lag_bytes = lag.size_bytes
        if lag.needs_snapshot:
            self._wait_for("a purge of the log", lambda: leader.disk.log_bounds[0] > follower.disk.log_bounds[1])
            # The snapshot also has the history that the follower already had.
            self._lag_bytes = sum(len(put.args[1]) for put in self._puts)
        self._set_rate(self._nodes, self._case.link_bytes_per_s)
        leader.disk.min_sync_us = self._case.leader_fsync_ms * MS
        follower.boot()
        self._poll_catch_up(follower, [])

    def _take_snapshots(self):
        self._run_for(SECOND)
        for node in self._nodes:
            node.receive_from_client(OPERATOR_ENVELOPE, pack_operation(SnapshotTakeOp(), 1))
        self._run_for(SECOND)

    def _poll_catch_up(self, follower, commit_indexes):
        """The follower has caught up when it lags by no more than the normal latency."""
        commit_indexes.append(len(self._checks.view.committed))
        due_index = commit_indexes[-1 - self._normal_latency_us // POLL_INTERVAL_US :][0]
        if follower.machine.applied_index < due_index:
            self.schedule.after(POLL_INTERVAL_US, self._poll_catch_up, follower, commit_indexes)
        else:
            self._catch_up_s = (self.schedule.now - self._phase_started_at) / SECOND

    def _disturb(self, disturbance):
        """Run until the disturbance has passed. Returns the backlog, in seconds at full capacity."""
        case, kind, started_at = self._case, disturbance.kind, self.schedule.now
        self.trace.add(started_at, "fault", "passing", str(disturbance))
        if kind == cases.BURST:
            for _ in range(round(case.capacity_per_s * disturbance.duration_ms / 1_000)):
                self._writers.put()
            return disturbance.duration_ms / 1_000
        ends_at = started_at + disturbance.duration_ms * MS
        injector = FaultInjector(self.schedule, self._rng, self._network, self._nodes, ends_at)
        nodes = [self._nodes[position] for position in disturbance.positions]
        if kind in HOST_FAULTS:
            for position in disturbance.positions:
                injector.inject(Fault(HOST_FAULTS[kind], position))
        elif kind == cases.NARROW_LINK:
            self._set_rate(nodes, NARROW_LINK_FRACTION * case.link_bytes_per_s)
        else:
            for pair in self._network.paths:
                if any(node.node_id in pair for node in nodes):
                    self._network.cut(*pair, reset=kind == cases.RESET)
        self.schedule.run_until(ends_at)
        injector.heal()
        self._set_rate(nodes, case.link_bytes_per_s)
        # For the nodes, a cut lasts until TCP's backoff has ended.
        self._wait_for("all connections to work", self._network.are_all_connections_working)
        self.trace.add(self.schedule.now, "heal")
        return case.utilization * (self.schedule.now - started_at) / SECOND

    def _overload(self):
        """Check the rate of successes. Returns the backlog, which is the work that can still meet its deadline."""
        case, writers = self._case, self._writers
        writers.start_closed_loop(case.voter_count + 1, cases.MAX_OVERLOAD * case.capacity_per_s, cases.SEND_ONCE)
        best_per_s = min(case.capacity_per_s, self._measure_successes_per_s(SECOND, BASELINE_US))
        if case.overload.writer_count:
            writers.start_closed_loop(case.overload.writer_count, case.overload.factor * case.capacity_per_s)
        else:
            writers.start_open_loop(case.overload.factor * case.capacity_per_s)
        successes_per_s = self._measure_successes_per_s(OVERLOAD_ONSET_US, OVERLOAD_OBSERVATION_US)
        is_promised = case.link_mbit_per_s >= cases.MIN_FOLLOWER_MBIT_PER_S * case.followers_per_link
        self._report(
            f"{successes_per_s:.1f} of {best_per_s:.1f} puts/s",
            successes_per_s >= MIN_SUCCESS_RATIO * best_per_s > 0 if is_promised else successes_per_s > 0,
            "overload lowers the rate of successes",
        )
        return PUT_TIMEOUT_MS / 1_000

    def _finish_puts(self):
        self._writers.stop()
        self._wait_for("the last response", lambda: not self._writers.in_flight_count)

    def _set_rate(self, senders, bytes_per_s):
        for path in self._network.paths.values():
            if self._find_node(path.sender) in senders:
                path.bottleneck.set_rate(bytes_per_s)

    # ---------------------------------------------------------------- measurements

    @property
    def _puts(self):
        """The puts of the current phase."""
        return self._writers.puts[self._first_put_index :]

    @property
    def _transmissions(self):
        return [each for each in self._writers.transmissions.values() if each.put_index >= self._first_put_index]

    def _count_losses(self):
        return self.elections + self._network.counts["connections_reset"]

    def _find_late_puts(self):
        return [
            put
            for put in self._puts
            if put.outcome not in (OK, PENDING)
            or (put.returned_at or self.schedule.now) - put.invoked_at > self._normal_latency_us
        ]

    def _has_settled(self, since):
        last_late_at = max([since, *(put.invoked_at for put in self._find_late_puts())])
        return self.schedule.now - last_late_at > SETTLED_US and (not self._case.lag or self._catch_up_s < inf)

    def _measure_successes_per_s(self, onset_us, duration_us):
        since = self.schedule.now + onset_us
        self._run_for(onset_us + duration_us)
        return sum(put.outcome == OK and put.returned_at > since for put in self._puts) * SECOND / duration_us

    def _count_value_bytes(self):
        """By (sender, receiver): the bytes that it takes to forward and replicate each put of this phase once."""
        case, leader, value_bytes = self._case, self._leader or self._nodes[LEADER], Counter()
        put_counts = Counter(address for _, address in {(each.put_index, each.address) for each in self._transmissions})
        replicated_count = put_counts.total() if case.client_kind == cases.REPEATING else len(self._puts)
        for node in self._nodes:
            if node is not leader:
                value_bytes[node.node_id, leader.node_id] = put_counts[node.client_address] * case.put_bytes
                value_bytes[leader.node_id, node.node_id] = replicated_count * case.put_bytes
        return value_bytes

    def _count_needed_bytes(self):
        """By (sender, receiver): what the path would have carried in this phase without the disturbance."""
        needed_bytes = self._count_value_bytes()
        for pair, overhead_bytes in self._overhead_bytes_per_put.items():
            needed_bytes[pair] += overhead_bytes * len(self._puts)
        return needed_bytes

    # ---------------------------------------------------------------- requirements

    def _report(self, figure, is_target_met, failure):
        self.figures.append(figure if is_target_met else f"{figure} MISSED")
        if not is_target_met:
            self._missed_targets.append(failure)

    def _check_recovery(self, limit_s):
        ended_at = self.schedule.now
        while self.schedule.now < ended_at + limit_s * SECOND + OBSERVATION_US and not self._has_settled(ended_at):
            self._run_for(SECOND)
        self._finish_puts()
        puts, late_puts = self._puts, self._find_late_puts()
        recovery_s = max(0, late_puts[-1].invoked_at - ended_at) / SECOND if late_puts else 0
        self.figures.append(f"{sum(put.outcome != OK for put in puts)} of {len(puts)} puts failed")
        self._report(
            f"late puts for {recovery_s:.1f} s (limit {limit_s:.1f})",
            recovery_s <= limit_s,
            f"the latency does not return to {self._normal_latency_us // MS} ms: {late_puts[-1:]}",
        )

    def _check_bytes(self):
        if self._count_losses() > self._losses_before_phase:
            return
        needed_bytes, sent_bytes = self._count_needed_bytes(), self._network.sent_bytes
        needed_bytes[self._nodes[LEADER].node_id, self._nodes[LAGGING_FOLLOWER].node_id] += self._lag_bytes
        # A few probes would multiply the bytes of a nearly idle path, so no path counts as less than a node's share.
        min_bytes = len(self._puts) * self._case.put_bytes / self._case.voter_count
        ratio, pair = max(
            (1 + (sent_bytes[pair] - needed) / max(needed, min_bytes), pair) for pair, needed in needed_bytes.items()
        )
        self._report(
            f"peer bytes x{ratio:.2f}",
            ratio <= MAX_BYTES_RATIO,
            f"a path without loss carries too much: {sent_bytes[pair]} B for {needed_bytes[pair]:.0f} on {pair}",
        )
        if self._case.client_kind == cases.CURRENT:
            ratio = sum(not each.is_rejected for each in self._transmissions) / len(self._puts)
            self._report(f"client bytes x{ratio:.2f}", ratio <= MAX_BYTES_RATIO, "the clients resend too much")

    def _check_catch_up(self, needed_s):
        limit_s = MAX_CATCH_UP_RATIO * needed_s + RESTART_S
        self._report(
            f"caught up in {self._catch_up_s:.1f} s (limit {limit_s:.1f})",
            self._catch_up_s <= limit_s,
            "the follower catches up too slowly",
        )
        needed_bytes, sent_bytes = self._count_needed_bytes(), self._network.sent_bytes
        pairs = [pair for pair in needed_bytes if pair[1] == self._nodes[LAGGING_FOLLOWER].node_id]
        ratio = sum(sent_bytes[pair] - needed_bytes[pair] for pair in pairs) / self._lag_bytes
        self._report(f"catch-up bytes x{ratio:.2f}", ratio <= MAX_CATCH_UP_RATIO, "the catch-up sends too much")

    def _check_safety(self):
        self._set_rate(self._nodes, UNLIMITED_BYTES)
        self._nodes[LEADER].disk.min_sync_us = 0
        self._run_for(SECOND)
        view, archive = self._checks.view, EventArchive()
        self._wait_for(
            "all replicas to apply the whole log",
            lambda: all(node.machine.applied_index == len(view.committed) for node in self._nodes),
        )
        check_replicas({node.node_id: node.machine for node in self._nodes}, replay(view.committed, archive=archive))
        check_exactly_once(self._writers.puts, archive.events)

"""One run on narrow links: how many puts succeed under a steady load, or when does a backlog end?

- *Successes* are counted for 10 s, after 6 s of the same load, through a client that may use all nodes.
- *Recovery* is the time from the end of a disturbance to the start of the last late put, through a client that stays at
  one follower. A put is late if it fails, or takes 0.3 s more than twice the best undisturbed put and any injected
  fsync time. Three seconds without a late put must follow. "Never" means not within a second after the target.
- *Sent* bytes come from the kernel's counters. They are compared with the lag plus what as many puts took before the
  disturbance, except in a partition, which loses packets.
- *Catch-up* is the time from when a restarted follower listens until its status shows the lag as applied. Only the case
  `snapshot` changes settings, so that both stores purge their logs early.

The load programs have this interface:

    PROGRAM BYTES ENDPOINTS KEY RATE WRITERS

A program puts random values of BYTES to KEY, with a timeout of 5 s. The puts start at RATE per second whether or not
earlier ones have completed or, if WRITERS is not 0, in as many closed loops. With one endpoint, it never fails over.

When its standard input closes, the program completes its puts and exits. It prints the `ready` and `put` lines of
`client_log.py` without buffering.
"""

from __future__ import annotations

import math
import os
import random
import re
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.client_log import OK, ClientLog, Operation, check_log, parse_log
from tests.benchmarks.sick_node.cluster import Cluster, create_cluster
from tests.benchmarks.sick_node.combinations import LEADER
from tests.benchmarks.sick_node.faults import Injection
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, Setup, run_loads
from tests.benchmarks.sick_node.overload_cases import F1, F2, PAYLOAD_SHARE, OverloadCase
from tests.benchmarks.systems import Figures

RAMP_S, STEADY_S = 6, 10
"""Successes count only after more than a client's timeout, because until then even an unbounded queue serves."""
LEAD_S, NORMAL_S, POLL_S = 0.5, 3, 0.2
"""The load before a disturbance, the time of normal latency that ends a run, and the interval of that check."""
LATENCY_MARGIN_S = 0.3
REPLACEMENT_WAIT_S = 30
MAX_FRAMING_RATIO, MAX_IDLE_BYTES_PER_S = 1.1, 15_000
WIDE_LINK_MBIT = 10_000
MAX_FILL_VALUE_BYTES = 250_000
FREQUENT_SNAPSHOTS = {
    "DANUBE_RAFT_SNAPSHOT_LOG_BYTES": "4000000",
    "DANUBE_RAFT_SNAPSHOT_TAIL_ENTRIES": "10",
    "ETCD_SNAPSHOT_COUNT": "10",
    "ETCD_SNAPSHOT_CATCHUP_ENTRIES": "10",
}


def measure_overload(setup: Setup, case: OverloadCase, log_dir: Path, await_batch: Callable[[], object]) -> list[Run]:
    """Like `measurement.measure`, for a case with narrow links and a setup with one client."""
    with create_cluster(setup.nodes, log_dir, FREQUENT_SNAPSHOTS if case.needs_snapshot else None) as cluster:
        cluster.await_leader(BATCH_START_WAIT_S)
        await_batch()
        trial = Trial(cluster, setup, case, log_dir)
        if case.needs_new_leader:
            figures = trial.measure_replacement()
        else:
            figures = trial.measure_recovery() if case.has_recovery else trial.measure_successes()
        figures |= {"new_terms": trial.count_new_terms(), "load_average": os.getloadavg()[0]}
    log = trial.read_log()
    check_log(log)
    figures |= {"puts": len(log.operations), "failed_puts": sum(put.outcome != OK for put in log.operations)}
    return [Run(case.name, setup.system, figures, len(setup.nodes), setup.loads[0].client)]


def find_recovery_s(puts: Sequence[Operation], start: float, max_latency_s: float) -> float:
    """The time from `start` to the last late or failed put. Infinite unless `NORMAL_S` of normal puts follow it."""
    late_starts = [put.started_at for put in puts if put.outcome != OK or put.ended_at - put.started_at > max_latency_s]
    normal_at = max([start, *late_starts])
    return normal_at - start if puts and puts[-1].started_at >= normal_at + NORMAL_S else math.inf


def compare_traffic(sent_bytes: Sequence[float], expected_bytes: Sequence[float], has_same_leader: bool) -> Figures:
    """The uplink with the greatest excess, or the sum of all if an election has changed their roles."""
    pairs = zip(sent_bytes, expected_bytes, strict=True)
    if not has_same_leader:
        pairs = [(sum(sent_bytes), sum(expected_bytes))]
    # An uplink that carries little but acknowledgements says nothing about resent payloads.
    busy_pairs = [pair for pair in pairs if max(pair) > sum(expected_bytes) / 5]
    sent, expected = max(busy_pairs, key=lambda pair: pair[0] / pair[1])
    return {"sent_mb": sent / 1e6, "expected_mb": expected / 1e6}


class Trial:
    """A case on a running cluster. Lists are indexed by the position of a node."""

    def __init__(self, cluster: Cluster, setup: Setup, case: OverloadCase, log_dir: Path) -> None:
        (load,) = setup.loads
        load = load._replace(command=[*load.command, str(case.value_bytes)])
        self._setup = setup._replace(loads=[load], requests_per_s=case.puts_per_s)
        self._cluster, self._case, self._log_dir = cluster, case, log_dir
        leader = cluster.await_leader()
        self._nodes = [leader, *random.sample([node for node in cluster.nodes if node != leader], 2)]
        self._first_term = cluster.fetch_term()
        self._limit_uplinks(() if case.needs_new_leader else case.narrow_positions)
        (log_dir / "fault.log").write_text(f"{case.describe()}\nL, F1 and F2 are the nodes {self._nodes}\n")

    def read_log(self) -> ClientLog:
        """The puts that the latest load program has completed."""
        return parse_log((self._log_dir / f"{self._setup.loads[0].client}.out").read_text().rpartition("\n")[0])

    def count_new_terms(self) -> int:
        """The terms since the start of the trial."""
        return self._cluster.fetch_term() - self._first_term

    def measure_successes(self) -> Figures:
        """Run a steady load through a client that may use all nodes."""
        with self._run_load(F1, F2, LEADER):
            start = time.time() + RAMP_S
            threading.Event().wait(RAMP_S + STEADY_S)
        successes = [put for put in self.read_log().operations if put.outcome == OK]
        return {"successes_per_s": sum(0 <= put.ended_at - start < STEADY_S for put in successes) / STEADY_S}

    def measure_recovery(self) -> Figures:
        """Run the load undisturbed, and then with a backlog. A time that is never has no figure."""
        case = self._case
        baseline_s, bytes_per_put = self._measure_undisturbed()
        max_latency_s = 2 * (baseline_s + case.leader_fsync_s) + LATENCY_MARGIN_S
        missed_revision = self._create_lag() if case.lag_bytes else 0
        assert not self.count_new_terms(), "the leader changed too early"
        self._cluster.disks[self._nodes[LEADER]].latency_s = case.leader_fsync_s
        first_counts = self._count_sent_bytes()
        with ExitStack() as load:
            if case.disturbance:
                load.enter_context(self._run_load(case.client_position))
            loaded_at = time.time()
            self._disturb()
            start = time.time()
            if not case.disturbance:
                load.enter_context(self._run_load(case.client_position))
            limit_s = 2 * case.compute_drain_s(start - loaded_at if case.lag_bytes else 0) + 3
            figures = self._await_recovery(start, limit_s, max_latency_s, missed_revision)
        puts = self.read_log().operations
        expected_bytes = [each * len(puts) for each in bytes_per_put]
        expected_bytes[LEADER] += case.lag_bytes / PAYLOAD_SHARE
        figures |= compare_traffic(self._count_sent_bytes(first_counts), expected_bytes, not self.count_new_terms())
        if (recovery_s := find_recovery_s(puts, start, max_latency_s)) < math.inf:
            figures.setdefault("recovery_s", recovery_s)
        if case.needs_snapshot and "catch_up_s" in figures:
            node_log = (self._log_dir / f"node{self._nodes[F2]}.log").read_text()
            assert re.search("installed the snapshot|applied snapshot", node_log), "F2 caught up without a snapshot"
        return figures | {"max_recovery_s": limit_s, "baseline_ms": 1000 * baseline_s}

    def measure_replacement(self) -> Figures:
        """Narrow the links under the load, and time the change of leader and the return to a normal latency."""
        baseline_s, _ = self._measure_undisturbed()
        max_latency_s = 2 * baseline_s + LATENCY_MARGIN_S
        figures = {"baseline_ms": 1000 * baseline_s}
        with self._run_load(self._case.client_position):
            threading.Event().wait(self._setup.warm_up_s)
            assert not self.count_new_terms(), "the leader changed too early"
            self._limit_uplinks(self._case.narrow_positions)
            start = time.time()
            while "recovery_s" not in figures and time.time() < start + REPLACEMENT_WAIT_S + NORMAL_S:
                threading.Event().wait(POLL_S)
                if self._cluster.find_leader(self._nodes[F1:]):
                    figures.setdefault("replacement_s", time.time() - start)
                    figures |= self._find_recovery(start, max_latency_s)
        return figures

    def _measure_undisturbed(self) -> tuple[float, list[float]]:
        """The best latency, and the bytes per put on each uplink.

        The bytes are capped near the payload, because resends in this phase would otherwise excuse later resends.
        """
        first_counts = self._count_sent_bytes()
        with self._run_load(self._case.client_position):
            threading.Event().wait(self._setup.warm_up_s)
        puts = self.read_log().operations
        assert all(put.outcome == OK for put in puts), "a put failed before the disturbance"
        self._cluster.await_revision(max(put.revision for put in puts))
        latency_s = min(put.ended_at - put.started_at for put in puts)
        max_copy_bytes = MAX_FRAMING_RATIO * self._case.value_bytes + MAX_IDLE_BYTES_PER_S / self._case.puts_per_s
        return latency_s, [
            min(count / len(puts), max_copy_bytes * (2 if position == LEADER else 1))
            for position, count in enumerate(self._count_sent_bytes(first_counts))
        ]

    def _create_lag(self) -> int:
        """Kill F2, write the lag over wide links, and return the last revision."""
        self._cluster.kill(self._nodes[F2])
        self._limit_uplinks(())
        put_count = math.ceil(self._case.lag_bytes / MAX_FILL_VALUE_BYTES)
        for _ in range(put_count):
            self._cluster.put(self._nodes[LEADER], self._case.lag_bytes // put_count)
        self._limit_uplinks(self._case.narrow_positions)
        revision = self._cluster.fetch_revision(self._nodes[LEADER])
        assert revision, "the leader did not report its revision"
        return revision

    def _disturb(self) -> None:
        """Return when the disturbance has passed and all nodes are up."""
        case, cluster, nodes = self._case, self._cluster, self._nodes
        if case.disturbance:
            threading.Event().wait(LEAD_S)
            sick_node, ends_at = nodes[case.disturbance.position], time.time() + case.disturbance_s
            injection = Injection(cluster, sick_node, nodes[LEADER], round(1000 * case.disturbance_s), ends_at)
            case.disturbance.inject(injection)
            injection.wait(math.inf)
            cluster.network.repair()
            assert cluster.has_met_fault, "the fault did not act"
        if case.lag_bytes:
            cluster.start(nodes[F2])
            cluster.await_peer_port(nodes[F2])

    def _await_recovery(self, start: float, limit_s: float, max_latency_s: float, missed_revision: int) -> Figures:
        """Wait until the backlog is gone and the latency is normal, or that is overdue. Returns the times."""
        figures: Figures = {}
        drained_at = start + self._case.compute_drain_s()
        while time.time() < start + limit_s + NORMAL_S + 1:
            threading.Event().wait(POLL_S)
            if self._case.leader_fsync_s:
                # The leader's disk must be busy even if the lagging follower forwards no put.
                self._cluster.start_put(self._nodes[LEADER], 1)
            if missed_revision and not figures:
                if self._cluster.fetch_revision(self._nodes[F2]) >= missed_revision:
                    figures["catch_up_s"] = time.time() - start
            elif time.time() > drained_at and (recovery := self._find_recovery(start, max_latency_s)):
                return figures | recovery
        return figures

    def _find_recovery(self, start: float, max_latency_s: float) -> Figures:
        """The recovery time of the running load, or no figure if it has not recovered yet."""
        puts = self.read_log().operations
        recovery_s = find_recovery_s(puts, start, max_latency_s)
        # The log lacks the puts in flight, which may be late if it has a gap or has stopped growing.
        has_gap = any(put.written[1] > len(puts) for put in puts)
        if recovery_s < math.inf and not has_gap and time.time() - puts[-1].started_at < max_latency_s:
            return {"recovery_s": recovery_s}
        return {}

    def _run_load(self, *positions: int) -> AbstractContextManager[None]:
        nodes = [self._nodes[position] for position in positions]
        return run_loads(self._cluster, self._setup, nodes, self._case.writer_count, self._log_dir)

    def _limit_uplinks(self, positions: Sequence[int]) -> None:
        for position, node in enumerate(self._nodes):
            self._cluster.network.limit_uplink(node, self._case.link_mbit if position in positions else WIDE_LINK_MBIT)

    def _count_sent_bytes(self, first_counts: Sequence[int] = (0, 0, 0)) -> list[int]:
        counts = map(self._cluster.network.count_sent_bytes, self._nodes)
        return [count - first for count, first in zip(counts, first_counts, strict=True)]

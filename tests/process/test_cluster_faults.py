"""Three real nodes, with one fault at a time, while clients write, read and watch through all of them.

Each case runs one round per seed on one cluster. A round waits until the cluster is healthy, injects the
fault, waits until writes are acknowledged again, removes the fault, and waits until every node accepts writes. By
default, each `SMOKE_CASES` case runs one round. `scripts/chaos` runs 10 rounds of all cases, including those in
`slow_fault_scenarios.py`. With several rounds, each case gets its own cluster, because a node that is repeatedly killed
right after it restarts eventually detects a crash loop (`node/supervisor/restarts.py`).

The tests assert that each fault took effect, and check the whole history at the end (`history_checks.py`). Patient
clients must see no error: their timeout of 60 s outlasts every fault, and retried writes are deduplicated. Hasty
clients time out after 50 ms, so some of their requests must fail while there is no leader. The outcomes of those
requests are checked too.

Each round measures the time from the fault until a write started after it is acknowledged (at most 3 s after the loss
of a leader), the same time for every client that can fail over, and the time from the start of the repair until every
node accepts writes. Each case appends a line to the file named by `DANUBE_RAFT_TEST_TABLE`.
"""

import os
import statistics
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.faults.fault_scenarios import SCENARIOS
from tests.support.faults.slow_fault_scenarios import SLOW_SCENARIOS
from tests.support.histories.history import TEST_PAUSE_S, UNCERTAIN, History
from tests.support.histories.history_checks import Fault, check_history
from tests.support.nodes.real_cluster import RealCluster, hold_for
from tests.support.nodes.real_node import is_within_limit
from tests.support.suite.seeds import is_long_run, series

pytestmark = [pytest.mark.process, pytest.mark.basic]

ROUNDS = len(series(1, long=2))
TABLE_PATH = os.environ.get("DANUBE_RAFT_TEST_TABLE")
WAIT_S = 60
LIMIT_S = 300
"""The time limit in addition to the rounds. A hung client is awaited twice: in `finish` and in `close`."""
MAX_UNNOTICED_FAILOVER_S = 1.0
"""A shorter failover can fall between the requests that need a leader. `run_round` checks the term in any case."""
WARM_WRITES = 50
SMOKE_CASES = (
    "leader-log-writer",
    "leader-stopped",
    "all-at-once",
    "leader-isolated",
    "leader-disk-lost",
)
"""One case of each kind. The other cases differ only in the process that dies, which restarts the whole node, or in the
direction of a partition, which the simulator covers. Restarts, transfers and new addresses have their own tests
here."""
SELECTED_CASES = SCENARIOS | SLOW_SCENARIOS if is_long_run() else {name: SCENARIOS[name] for name in SMOKE_CASES}


class RecoveryTimes(NamedTuple):
    """The recovery times of one round, in seconds."""

    next_write: float
    all_failover_clients: float
    all_nodes: float


class ClusterPool:
    """Shares one cluster among all cases with the same settings. The cluster of a failed case is discarded."""

    def __init__(self, directory):
        self._directory = directory
        self._running = {}
        self._started = 0

    def get(self, case):
        """Return a running cluster for this case."""
        pool_key = (case.proxied, case.settings)
        if pool_key not in self._running:
            self._started += 1
            directory = self._directory / f"cluster{self._started}"
            directory.mkdir()
            cluster = RealCluster(directory, proxied=case.proxied, **dict(case.settings)).__enter__()
            self._running[pool_key] = cluster
        return self._running[pool_key]

    def discard(self, case):
        """Close the cluster of this case, so that the next case gets a new cluster."""
        cluster = self._running.pop((case.proxied, case.settings), None)
        if cluster is not None:
            cluster.close()

    def close(self):
        """Close all clusters, and check that no process survives."""
        for cluster in self._running.values():
            cluster.close()
        assert not any(cluster.survivors() for cluster in self._running.values())


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    pool = ClusterPool(tmp_path_factory.mktemp("faults"))
    try:
        yield pool
    finally:
        pool.close()


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.timeout(LIMIT_S + case.round_s * ROUNDS, method="signal"))
        for name, case in SELECTED_CASES.items()
    ],
)
def test_cluster_recovers_from_fault_and_client_history_stays_consistent(name, clusters):
    case = SELECTED_CASES[name]
    try:
        run_case(name, case, clusters.get(case))
    except BaseException:
        clusters.discard(case)
        raise
    if ROUNDS > 1:
        clusters.discard(case)


def run_case(name, case, cluster):
    history, manual_starts = History(name, cluster.endpoints, pause_s=TEST_PAUSE_S), cluster.manual_restarts
    try:
        history.start()
        faults, recovery_times = zip(*(run_round(case, cluster, history) for _ in range(ROUNDS)), strict=True)
        history.finish()
    finally:
        history.close()
    append_table_row(name, recovery_times, history, cluster.manual_restarts - manual_starts)
    check_history(history, faults)
    assert history.errors() == []
    slowest_s = max(item.next_write for item in recovery_times)
    if case.new_term and slowest_s > MAX_UNNOTICED_FAILOVER_S:
        assert history.timed_out_operations(), f"no client noticed an election of {slowest_s:.2f} s"
    if case.next_write_max_s is not None:
        # The smoke cases share the machine with other tests. Requested rounds must meet the exact limit.
        is_excused = not is_long_run() and is_within_limit(slowest_s, case.next_write_max_s)
        assert slowest_s <= case.next_write_max_s or is_excused, recovery_times


def run_round(case, cluster, history):
    """Inject the fault and repair it. Returns the fault and the recovery times."""
    cluster.await_converged()
    await_more_writes(cluster, history)
    term = cluster.term()
    earlier_transfer_count = count_link_transfers(cluster)
    started_at = time.monotonic()
    undo = case.inject(cluster)
    injected_at = time.monotonic()
    cluster.until(lambda: history.next_write(injected_at), "a write after the fault", WAIT_S)
    hold_for(max(0.0, injected_at + case.duration_s - time.monotonic()))
    repair_started_at = time.monotonic()
    undo()
    repaired_at = time.monotonic()
    cluster.until(
        lambda: history.time_when_all_wrote(history.failover_clients, injected_at), "a write of every client", WAIT_S
    )
    cluster.until(
        lambda: history.time_when_all_wrote(history.pinned_clients, repaired_at), "a write through every node", WAIT_S
    )
    await_more_writes(cluster, history)
    new_term = cluster.term()
    if case.proxied and not case.new_term:
        # A leader hands over when a link has been cut for 3 s, which is about as long as these faults last.
        term += min(1, count_link_transfers(cluster) - earlier_transfer_count)
    assert case.new_term is None or (new_term > term) is case.new_term, f"term {new_term} after {term}"
    first_write_at = history.next_write(injected_at)
    failover_clients_wrote_at = history.time_when_all_wrote(history.failover_clients, injected_at)
    all_nodes_wrote_at = history.time_when_all_wrote(history.pinned_clients, repaired_at)
    return Fault(started_at, repair_started_at, repaired_at), RecoveryTimes(
        first_write_at - started_at, failover_clients_wrote_at - started_at, all_nodes_wrote_at - repair_started_at
    )


def count_link_transfers(cluster):
    return sum(node.count_in_log("transferring leadership: .* has better links") for node in cluster.nodes)


def await_more_writes(cluster, history):
    """Wait for `WARM_WRITES` more operations. Fails immediately if a client or watcher has crashed."""
    target_count = len(history.operations()) + WARM_WRITES

    def has_enough_writes():
        history.fail_if_broken()
        return len(history.operations()) >= target_count

    cluster.until(has_enough_writes, "more client operations", WAIT_S)


def append_table_row(name, recovery_times, history, manual_starts):
    if TABLE_PATH is None:
        return
    fields = [name, len(recovery_times)]
    for durations in zip(*recovery_times, strict=True):
        fields += [f"{statistics.median(durations):.2f}", f"{max(durations):.2f}"]
    uncertain_count = sum(item.outcome == UNCERTAIN for item in history.timed_out_operations())
    counts = (
        len(history.operations()),
        len(history.errors()),
        len(history.timed_out_operations()) - uncertain_count,
        uncertain_count,
        manual_starts,
    )
    with Path(TABLE_PATH).open("a") as table:
        print(*fields, *counts, sep="\t", file=table)

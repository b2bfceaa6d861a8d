"""Three real nodes, with one fault at a time, while clients write, read and watch through all of them.

Each case runs `DANUBE_RAFT_TEST_ROUNDS` rounds on one cluster. A round waits until the cluster is healthy, injects the
fault, waits until writes are acknowledged again, removes the fault, and waits until every node accepts writes. By
default, each `SMOKE` case runs one round. `scripts/chaos` runs 10 rounds of all cases, including those in
`lasting_cases.py`. With several rounds, each case gets its own cluster, because a node that is repeatedly killed right
after it restarts eventually detects a crash loop (`node/supervisor/restarts.py`).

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
from cluster_cases import CASES
from history import UNCERTAIN, History
from history_checks import Fault, check_history
from lasting_cases import LASTING_CASES
from real_cluster import RealCluster, waited

pytestmark = [pytest.mark.process]

ASKED = os.environ.get("DANUBE_RAFT_TEST_ROUNDS")
ROUNDS = int(ASKED or "1")
TABLE = os.environ.get("DANUBE_RAFT_TEST_TABLE")
WAIT_S = 30
LIMIT_S = 150
"""Beside the rounds: a client that never comes back is waited for twice, when all are told to end and at the end."""
WARM_WRITES = 50
SMOKE = (
    "leader-log-writer",
    "leader-stopped",
    "all-at-once",
    "leader-isolated",
    "leader-disk-lost",
)
"""One of each kind. The others differ in the process that dies, which takes the rest of its node along, or in the direction of a
cut, which the simulator tries in every world. Restarts, transfers and new addresses have tests of their own in this
folder."""
CHOSEN = {name: CASES[name] for name in SMOKE} if ASKED is None else CASES | LASTING_CASES


class Took(NamedTuple):
    """Seconds."""

    next_write: float
    all_roamers: float
    all_nodes: float


class Clusters:
    """One cluster for all cases that want the same of it; a case that failed leaves none behind."""

    def __init__(self, directory):
        self._directory = directory
        self._running = {}
        self._started = 0

    def get(self, case):
        """A running one."""
        wanted = (case.proxied, case.settings)
        if wanted not in self._running:
            self._started += 1
            directory = self._directory / f"cluster{self._started}"
            directory.mkdir()
            cluster = RealCluster(directory, proxied=case.proxied, **dict(case.settings)).__enter__()
            self._running[wanted] = cluster
        return self._running[wanted]

    def discard(self, case):
        """Whatever it is in now, the next case starts with a new one."""
        cluster = self._running.pop((case.proxied, case.settings), None)
        if cluster is not None:
            cluster.close()

    def close(self):
        """All of them, and nothing is left."""
        for cluster in self._running.values():
            cluster.close()
        assert not any(cluster.survivors() for cluster in self._running.values())


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    running = Clusters(tmp_path_factory.mktemp("faults"))
    try:
        yield running
    finally:
        running.close()


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.timeout(LIMIT_S + case.round_s * ROUNDS, method="signal"))
        for name, case in CHOSEN.items()
    ],
)
def test_a_fault_loses_nothing_doubles_nothing_and_is_soon_over(name, clusters):
    case = CHOSEN[name]
    try:
        run(name, case, clusters.get(case))
    except BaseException:
        clusters.discard(case)
        raise
    if ROUNDS > 1:
        clusters.discard(case)


def run(name, case, cluster):
    history, by_hand = History(name, cluster.endpoints), cluster.started_by_hand
    try:
        history.start()
        faults, took = zip(*(strike(case, cluster, history) for _ in range(ROUNDS)), strict=True)
        history.finish()
    finally:
        history.close()
    report(name, took, history, cluster.started_by_hand - by_hand)
    check_history(history, faults)
    assert history.errors() == []
    assert history.given_up() or not case.new_term, "nobody noticed that there was no leader"
    if case.next_write_max_s is not None:
        assert max(one.next_write for one in took) <= case.next_write_max_s, took


def strike(case, cluster, history):
    """One round."""
    cluster.await_whole()
    write_on(cluster, history)
    term = cluster.term()
    begun = time.monotonic()
    undo = case.strike(cluster)
    struck = time.monotonic()
    cluster.until(lambda: history.next_write(struck), "a write after the fault", WAIT_S)
    waited(max(0.0, struck + case.lasts_s - time.monotonic()))
    lifted = time.monotonic()
    undo()
    undone = time.monotonic()
    cluster.until(lambda: history.all_wrote(history.roamers, struck), "a write of every roamer", WAIT_S)
    cluster.until(lambda: history.all_wrote(history.residents, undone), "a write through every node", WAIT_S)
    write_on(cluster, history)
    now = cluster.term()
    assert case.new_term is None or (now > term) is case.new_term, f"term {now} after {term}"
    first = history.next_write(struck)
    roamers = history.all_wrote(history.roamers, struck)
    nodes = history.all_wrote(history.residents, undone)
    return Fault(begun, lifted, undone), Took(first - begun, roamers - begun, nodes - lifted)


def write_on(cluster, history):
    """Clients are at work, with a watcher or client that broke down told at once."""
    wanted = len(history.operations()) + WARM_WRITES

    def enough():
        history.fail_if_broken()
        return len(history.operations()) >= wanted

    cluster.until(enough, "clients to go on", WAIT_S)


def report(name, took, history, by_hand):
    if TABLE is None:
        return
    fields = [name, len(took)]
    for measured in zip(*took, strict=True):
        fields += [f"{statistics.median(measured):.2f}", f"{max(measured):.2f}"]
    unsure = sum(one.outcome == UNCERTAIN for one in history.given_up())
    counts = (
        len(history.operations()),
        len(history.errors()),
        len(history.given_up()) - unsure,
        unsure,
        by_hand,
    )
    with Path(TABLE).open("a") as table:
        print(*fields, *counts, sep="\t", file=table)

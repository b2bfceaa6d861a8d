"""The cost of a put on three lightly loaded nodes, in event-loop iterations and function calls.

A process that was asleep has cold caches, so an iteration takes several times as long as the same code in a tight loop.
These counts do not depend on the machine. The limits leave about 15 % of room, so that a refactoring passes.
"""

import sys
from collections import Counter

import pytest
from stepped_cluster import ClusterNode, SteppedCluster

from danube_raft.config import Config

PUTS = 50
PAUSE_MS = 2
"""The interval between two puts of the only client."""
MAX_ITERATIONS = {"leader": 14.2, "follower": 14.7}
MAX_CALLS = {"leader": 600, "follower": 670}
TOTALS = Counter()


class CountingNode(ClusterNode):
    """Counts the iterations in which a process had work to do, and the calls to product functions in them."""

    def step(self, name):
        calls = 0

        def count(frame, event, _):
            nonlocal calls
            calls += event == "call" and "/danube_raft/" in frame.f_code.co_filename

        previous_profiler = sys.getprofile()
        sys.setprofile(count)
        try:
            had_work = super().step(name)
        finally:
            sys.setprofile(previous_profiler)
        if had_work:
            TOTALS["iterations"] += 1
            TOTALS["calls"] += calls
        return had_work


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_put_stays_within_loop_iteration_and_function_call_budget(role):
    cluster = SteppedCluster([CountingNode(number, Config(), 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    # Until the cluster has reached its feature level, digests also cost iterations.
    cluster.advance(3_000)
    node = next(candidate for candidate in cluster.running_nodes() if (candidate is leader) == (role == "leader"))
    TOTALS.clear()
    for _ in range(PUTS):
        number = node.send("put", "/key", b"value", timeout_ms=5_000)
        while not node.pop_replies(number):
            cluster.step()
        cluster.advance(PAUSE_MS)
    assert TOTALS["iterations"] / PUTS <= MAX_ITERATIONS[role]
    assert TOTALS["calls"] / PUTS <= MAX_CALLS[role]

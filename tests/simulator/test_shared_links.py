"""Closed loops of writers at all three nodes, whose windows compete for the leader's uplink."""

from statistics import median

import pytest

from danube_raft.node.kv_server.data.proposal_window import ProposalWindow
from tests.simulator.history import OK
from tests.simulator.overload.cases import KB, Case
from tests.simulator.overload.simulation import OverloadSimulation
from tests.simulator.schedule import SECOND

pytestmark = pytest.mark.slow

DURATION_S = 16


class SharedLinkSimulation(OverloadSimulation):
    def run_writers(self, writer_count, last_follower_weight=1, positions=(None,)):
        """Return the puts. A writer without a position sends each put to the next node, as etcd's Go client does."""
        self._set_up()
        leader, *_, last_follower = self._nodes
        path = self._network.paths[leader.node_id, last_follower.node_id]
        path.bottleneck.weights |= dict.fromkeys(path.connections, last_follower_weight)
        ends_at = self.schedule.now + DURATION_S * SECOND

        def put(position):
            if self.schedule.now < ends_at:
                self._writers.put(position, on_complete=lambda _: self.schedule.after(SECOND // 100, put, position))

        for number in range(writer_count):
            put(positions[number % len(positions)])
        self._run_for(DURATION_S * SECOND)
        self._finish_puts()
        return self._writers.puts


@pytest.fixture
def latencies_ms(monkeypatch):
    """The time that each large batch was in flight."""
    latencies_ms = []
    measure = ProposalWindow.measure

    def record(window, load_bytes, since, now, *arguments, **options):
        if options.get("batch_bytes", 0) > KB:
            latencies_ms.append(now - since)
        measure(window, load_bytes, since, now, *arguments, **options)

    monkeypatch.setattr(ProposalWindow, "measure", record)
    return latencies_ms


CASE = Case(10, 50 * KB, utilization=1, is_egress_shared=True)


def test_no_put_fails_at_a_follower_with_less_bandwidth():
    puts = SharedLinkSimulation(1, CASE).run_writers(24, last_follower_weight=0.9)
    assert [put for put in puts if put.outcome != OK] == []


@pytest.mark.parametrize(("positions", "last_follower_weight"), [((0, 1, 2), 1), ((2,), 0.8)])
def test_overload_fills_the_link_with_a_short_queue(latencies_ms, positions, last_follower_weight):
    puts = SharedLinkSimulation(1, CASE).run_writers(60, last_follower_weight, positions)
    assert sum(put.outcome == OK for put in puts) >= 0.95 * CASE.capacity_per_s * DURATION_S
    assert median(latencies_ms) < 1_400

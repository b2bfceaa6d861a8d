"""A burst of large puts at a node whose proposal window has measured nothing yet."""

import pytest

from tests.simulator.application import Application
from tests.simulator.history import OK
from tests.simulator.promise.combinations import Combination
from tests.simulator.promise.faults import LEADER
from tests.simulator.promise.simulation import PromiseSimulation
from tests.simulator.schedule import MS, SECOND

pytestmark = pytest.mark.slow
PUT_BYTES = 100_000


class Burst(PromiseSimulation):
    def __init__(self, voter_count, fsync_ms):
        super().__init__(1, Combination(voter_count, 0, ()))
        self._start_cluster()
        self._run_for(2 * SECOND)
        self._nodes = self._assign_positions("burst")
        for node in self._nodes:
            node.disk.min_sync_us = fsync_ms * MS

    def narrow_links_to(self, positions, bytes_per_s):
        for position in positions:
            self._network.add_bottleneck([(self._nodes[LEADER].node_id, self._nodes[position].node_id)], bytes_per_s)

    def put_at_once(self, position, duration_s):
        """Return the puts, and how many of them the leader has sent to its first follower."""
        puts = [self._put(self._nodes[position], Application(self._rng), bytes(PUT_BYTES), 5_000) for _ in range(40)]
        self._run_for(duration_s * SECOND)
        return puts, self._network.sent_bytes[self._nodes[LEADER].node_id, self._nodes[1].node_id] // PUT_BYTES


@pytest.mark.parametrize(("voter_count", "position", "fsync_ms"), [(3, LEADER, 600), (3, 1, 1_000), (5, 1, 1_000)])
def test_burst_on_slow_disks_takes_two_fsyncs(voter_count, position, fsync_ms):
    puts, _ = Burst(voter_count, fsync_ms).put_at_once(position, 3)
    assert {put.outcome for put in puts} == {OK}
    assert max(put.returned_at - put.invoked_at for put in puts) < 2.5 * fsync_ms * MS


@pytest.mark.parametrize("position", [LEADER, 1])
def test_one_fast_link_of_five_voters_does_not_open_the_window(position):
    burst = Burst(5, 1_000)
    burst.narrow_links_to((2, 3, 4), 250_000)
    _, sent_count = burst.put_at_once(position, 2)
    assert 3 <= sent_count <= 10

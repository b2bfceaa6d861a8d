"""A lease outlasts a stall of the log and keeps its margin. The real lease runs in virtual time, against a model."""

import math
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from danube_raft import State, errors
from danube_raft.client.aio.lease import AsyncLease
from danube_raft.client.core import link
from danube_raft.client.core.endpoints import Endpoints
from tests.simulator.schedule import MS, Schedule
from tests.simulator.virtual_loop import VirtualLoop, VirtualTimeModule
from tests.support.suite.seeds import series

TTL_MS = 5_000
TICK_MS = 10


class ModelCluster:
    """Acts as the store of one lease. The time of the cluster advances unless it is paused."""

    def __init__(self, schedule):
        self._pool = SimpleNamespace(
            owner=link.ForkGuard(), check_loop=lambda: None, revoke_tasks={}, session=SimpleNamespace(cluster_id=9)
        )
        self._timeout_ms, self._endpoints = 5_000, Endpoints.parse("a:1")
        self.time_ms, self.deadline_ms = 0, TTL_MS
        self.is_stalled = self.is_paused = self.is_old_release = False
        self.draw_delay_ms = lambda: 1
        self.request_counts, self.states = Counter(), set()
        self.lease = AsyncLease(self, TTL_MS)
        self._schedule, self._loop = schedule, VirtualLoop(schedule)
        self._loop.create_task(self.lease.open())
        schedule.run_until(0)

    async def _call(self, _grant):
        return SimpleNamespace(result=(7,), cluster_id=9)

    async def _send(self, request, **_):
        self.request_counts[request.op] += 1
        if request.op == "lease_revoke":
            return 0
        await self._loop.sleep_virtual_time(self.draw_delay_ms() / 1_000)
        if request.op == "lease_keep_alive":
            stamp_ms = self.time_ms
            while self.is_stalled:
                await self._loop.sleep_virtual_time(TICK_MS / 1_000)
            self.deadline_ms = max(self.deadline_ms, stamp_ms + TTL_MS)
        elif self.is_old_release:
            raise errors.ProtocolVersion("unknown operation")
        remaining_ms = max(0, self.deadline_ms - self.time_ms)
        await self._loop.sleep_virtual_time(self.draw_delay_ms() / 1_000)
        return remaining_ms

    def run(self, duration_ms):
        """Advance time, and check the invariant."""
        for _ in range(duration_ms // TICK_MS):
            self._schedule.run_until(self._schedule.now + TICK_MS * MS)
            self.time_ms += 0 if self.is_paused else TICK_MS
            self.states.add(self.lease.state)
            if self.lease.state is not State.LOST:
                assert self.deadline_ms - self.time_ms + TICK_MS >= self.lease.left_ms >= math.floor(TTL_MS / 3)

    def stall(self, duration_ms, pause_after_ms=500):
        self.is_stalled = True
        self.run(min(pause_after_ms, duration_ms))
        self.is_paused = True
        self.run(duration_ms - pause_after_ms)
        self.is_stalled = self.is_paused = False

    def close(self):
        task = self._loop.create_task(self.lease.aclose())
        self.run(100)
        task.result()


@pytest.fixture
def cluster(monkeypatch):
    schedule = Schedule()
    monkeypatch.setattr(link, "time", VirtualTimeModule(schedule))
    cluster = ModelCluster(schedule)
    yield cluster
    cluster.close()


def test_imminent_loss_ends_the_wait_for_a_turn(cluster):
    cluster.is_stalled, pacing = True, cluster._endpoints.pacing
    pacing.record_failure(0, 1, random.Random(0), 0)
    cluster.run(2 * TTL_MS // 3 - 500)
    assert pacing.outage is not None
    cluster.run(100)
    assert (pacing.outage, cluster.lease.state) == (None, State.SUSPENDED)


def test_healthy_lease_sends_only_renewals(cluster):
    cluster.run(10_500)
    assert (cluster.request_counts, cluster.states) == ({"lease_keep_alive": 10}, {State.CONNECTED})


@pytest.mark.parametrize("stall_ms", [3_000, 12_000])
@pytest.mark.parametrize("onset_ms", [1_010, 1_500, 1_990])
def test_lease_outlasts_stall_while_cluster_time_is_paused(cluster, onset_ms, stall_ms):
    cluster.run(onset_ms)
    cluster.stall(stall_ms)
    assert cluster.lease.state is State.SUSPENDED
    cluster.run(2_000)
    assert cluster.lease.state is State.CONNECTED


@pytest.mark.parametrize(("is_old_release", "pause_after_ms"), [(True, 500), (False, 4_000)])
def test_lease_is_lost_without_proof_of_a_pause(cluster, is_old_release, pause_after_ms):
    cluster.is_old_release = is_old_release
    cluster.stall(3_400, pause_after_ms)
    assert cluster.lease.state is State.LOST


@pytest.mark.parametrize("seed", series(20, long=500))
def test_held_lease_always_has_a_third_of_its_ttl_left(cluster, seed):
    rng = random.Random(seed)
    cluster.draw_delay_ms = lambda: rng.choice((1, 1, rng.randrange(700)))
    while State.LOST not in cluster.states and cluster.time_ms < 20_000:
        cluster.run(rng.randrange(2_000))
        cluster.stall(rng.randrange(6_000), pause_after_ms=rng.randrange(2_000))
    assert cluster.request_counts["lease_confirm"]

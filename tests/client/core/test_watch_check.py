"""Watches leave a lagging node. The real connections run in virtual time, against a model of three nodes."""

import math
import random
from collections import deque
from itertools import pairwise

import pytest

from danube_raft.client.core import watch_connection
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.watch_protocol import WatchOptions, WatchProtocol
from danube_raft.client.value import RAW
from danube_raft.errors import Compacted, ProtocolVersion
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.key_operations import RangeOp
from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, HEARTBEAT_STREAM_MS
from tests.support.suite.seeds import series

ADDRESSES = A, B, C = "a:1", "b:1", "c:1"
CLUSTER_ID = 9
TICK_MS = 10
RELEASE_MS = 15
"""How long a closed link keeps its file descriptors."""


class ModelLink:
    """An ordered connection to a node that sends progress marks however much it lags."""

    def __init__(self, world, endpoint):
        self.world, self.endpoint, self.inbox, self.watch_id = world, endpoint, deque(), 0
        self._heartbeat_id = self._heartbeats_requested_at = 0
        self.credit_times = []
        world.open_links.add(self)
        world.connect_count += 1
        world.close_times = [closed_at for closed_at in world.close_times if closed_at + RELEASE_MS > world.now]
        world.peak_link_count = max(world.peak_link_count, len(world.open_links) + len(world.close_times))

    @property
    def is_lost(self):
        return self.world.is_down or self.endpoint == self.world.killed_address

    @property
    def is_connected(self):
        return not self.is_lost

    def prepare_diagnosis(self):
        return None

    def send_heartbeat(self):
        elapsed_ms, lag_ms = self.world.now - self._heartbeats_requested_at, self.world.lag_ms[self.endpoint]
        if self._heartbeat_id and elapsed_ms < HEARTBEAT_STREAM_MS and lag_ms < math.inf:
            self.world.heartbeat_count += 1
            self._reply(lag_ms, self._heartbeat_id, elapsed_ms, self.world.interval_ms)

    def send(self, body):
        world = self.world
        for request in codec.unpack_stream(body):
            world.request_count += 1
            if request[wire.OP] == "watch":
                self.watch_id = request[wire.REQUEST_ID]
                world.subscriptions.append(self.endpoint)
                self._reply(world.transfer_ms, self.watch_id, wire.FRAME_PROGRESS, 1)
            elif request[wire.OP] == "watch_credit":
                self.credit_times.append(world.now)
            elif request[wire.OP] == "watch_progress":
                self._reply(0, self.watch_id, wire.FRAME_PROGRESS, 1)
            elif request[wire.OP] == "watch_heartbeat" and world.has_heartbeats:
                self._heartbeat_id, self._heartbeats_requested_at = request[wire.REQUEST_ID], world.now
                if world.interval_ms > HEARTBEAT_INTERVAL_MS:
                    assert request[wire.TIMEOUT_MS] >= world.interval_ms
                    self._reply(0, self._heartbeat_id, None, world.interval_ms)
            elif request[wire.OP] == "watch_heartbeat":
                self._reply(0, request[wire.REQUEST_ID], "", None, status=ProtocolVersion.code)
            elif request[wire.OP] == "range":
                world.check_count += 1
                lag_ms = world.lag_ms[self.endpoint] if request[wire.CONSISTENCY] == wire.LINEARIZABLE else 0
                revision = RangeOp.declaration.parse(request[wire.ARGS :]).revision or math.inf
                if revision < world.compaction_revision:
                    self._reply(0, request[wire.REQUEST_ID], "", world.compaction_revision, status=Compacted.code)
                elif lag_ms < math.inf:
                    self._reply(lag_ms, request[wire.REQUEST_ID])
        return True

    def _reply(self, delay_ms, request_id, *result, status=0):
        reply = (wire.VERSION, request_id, status, self.world.cluster_ids[self.endpoint], 1, 1, 1, *result)
        self.inbox.append((self.world.now + delay_ms, codec.pack(reply)))

    def is_ready(self, _flags=0):
        return bool(self.inbox) and self.inbox[0][0] <= self.world.now

    def receive(self):
        return self.inbox.popleft()[1] if self.is_ready() else None

    def close(self, _linger_ms=0):
        self.world.open_links.remove(self)
        self.world.close_times.append(self.world.now)


class World:
    def __init__(self):
        self.now = self.check_count = self.transfer_ms = self.compaction_revision = 0
        self.lag_ms, self.cluster_ids = dict.fromkeys(ADDRESSES, 5), dict.fromkeys(ADDRESSES, CLUSTER_ID)
        self.session, self.endpoints = ClientSession(), Endpoints(ADDRESSES)
        self.subscriptions, self.open_links, self._wait_by_steps = [], set(), {}
        self._steps_by_watch, self._woken_steps, self.wake_count = {}, set(), 0
        self.has_heartbeats, self.heartbeat_count = True, 0
        self.interval_ms, self.is_down, self.connect_count, self.request_count = HEARTBEAT_INTERVAL_MS, False, 0, 0
        self.killed_address, self.close_times, self.peak_link_count = None, [], 0

    def watch(self, consistency=None, from_revision=2):
        options = WatchOptions(("/",), consistency=consistency)
        protocol = WatchProtocol(self.session, RAW, options, from_revision, CLUSTER_ID, self.now, len(ADDRESSES))
        watch = watch_connection.WatchConnection(lambda endpoint: ModelLink(self, endpoint), protocol, self.endpoints)
        return self.read(watch)

    def read(self, watch):
        steps = self._steps_by_watch[watch] = watch.next_event()
        watch.wake = lambda: self._woken_steps.add(steps)
        self._wait_by_steps[steps] = next(steps)
        return watch

    def stop_reading(self, watch):
        steps = self._steps_by_watch[watch]
        del self._wait_by_steps[steps]
        steps.close()

    def run(self, duration_ms):
        for _ in range(duration_ms // TICK_MS):
            self.now += TICK_MS
            if self.now % self.interval_ms == 0:
                for link in self.open_links:
                    link.send_heartbeat()
            for steps, wait in self._wait_by_steps.items():
                is_ready = wait.link and (wait.link.is_ready() or wait.link.is_lost)
                if wait.deadline <= self.now or steps in self._woken_steps or is_ready:
                    self._woken_steps.discard(steps)
                    self.wake_count += 1
                    self._wait_by_steps[steps] = next(steps)


@pytest.fixture
def world(monkeypatch):
    world = World()
    monkeypatch.setattr(watch_connection, "now_ms", lambda: world.now)
    return world


@pytest.mark.parametrize("lag_ms", [300, math.inf])
@pytest.mark.parametrize(("onset_ms", "count"), [(0, 1), (2_000, 10), (2_100, 500), (2_200, 2), (2_400, 10)])
def test_watches_leave_lagging_node_within_a_second(world, onset_ms, count, lag_ms):
    watches = [world.watch() for _ in range(count)]
    world.run(onset_ms)
    world.lag_ms[A] = lag_ms
    world.run(900)
    assert world.subscriptions == [A] * count + [B] * count
    assert all(watch.connected for watch in watches)
    assert (len(world.open_links), world.endpoints.preferred_index) == (count, 1)
    assert world.peak_link_count <= count + 1


@pytest.mark.parametrize("seed", series(6, long=300))
def test_moves_need_few_additional_links(world, seed):
    rng = random.Random(seed)
    world.has_heartbeats = rng.random() < 0.7
    watches = [world.watch() for _ in range(rng.randint(10, 40))]
    for _ in range(4):
        world.killed_address, world.lag_ms = None, dict.fromkeys(ADDRESSES, 5)
        world.run(rng.randrange(1_000, 3_000))
        paused_watches = rng.sample(watches, rng.randrange(len(watches)))
        for watch in paused_watches:
            world.stop_reading(watch)
        sick_address = world.subscriptions[-1]
        if rng.random() < 0.3:
            world.killed_address = sick_address
        else:
            world.lag_ms[sick_address] = math.inf
        world.run(rng.randrange(2_500))
        for watch in paused_watches:
            world.read(watch)
        world.run(2_000)
        assert sick_address not in {link.endpoint for link in world.open_links}
        assert all(watch.connected for watch in watches)
    assert world.peak_link_count <= len(watches) + 3


def test_watches_that_are_read_in_turn_keep_few_hedges_open(world):
    world.lag_ms = dict.fromkeys(ADDRESSES, math.inf)
    for _ in range(30):
        watch = world.watch()
        world.run(800)
        world.stop_reading(watch)
    assert world.peak_link_count <= 30 + 8


def test_regular_but_old_heartbeats_replace_no_check(world):
    world.watch()
    for lag_ms in range(5, 400, 20):
        world.lag_ms[A] = lag_ms
        world.run(400)
    world.check_count = 0
    world.run(4_000)
    assert world.check_count >= 5


@pytest.mark.parametrize("count", [1, 10])
def test_heartbeats_replace_checks(world, count):
    for _ in range(count):
        world.watch()
    world.run(60_000)
    assert world.check_count == 2
    assert world.heartbeat_count <= 60_000 / HEARTBEAT_INTERVAL_MS


def test_heartbeats_resume_after_their_watch_is_closed(world):
    watch = world.watch()
    world.run(1_000)
    world.watch()
    world.stop_reading(watch)
    watch.release()
    world.run(5_000)
    assert world.check_count == 2


@pytest.mark.parametrize("count", [1, 200])
def test_idle_cost_is_independent_of_watch_count(world, count):
    world.has_heartbeats = False
    for _ in range(count):
        world.watch()
    world.run(100)
    world.wake_count = 0
    world.run(4_000)
    assert world.check_count == 8
    assert world.wake_count <= 5 * world.check_count


@pytest.mark.parametrize("reader_index", range(5))
def test_any_last_reader_takes_over_the_checks(world, reader_index):
    watches = [world.watch() for _ in range(5)]
    world.run(1_200)
    for watch in watches[:reader_index] + watches[reader_index + 1 :]:
        world.stop_reading(watch)
    world.lag_ms[A] = math.inf
    world.run(900)
    assert world.subscriptions == [A] * 5 + [B]


@pytest.mark.parametrize(("index", "latency_ms", "check_count"), [(0, 5, 0), (0, 900, 6), (1, 5, 6)])
def test_fast_writes_at_the_same_node_replace_checks(world, index, latency_ms, check_count):
    world.has_heartbeats = False
    world.watch()
    for _ in range(10):
        world.run(300)
        world.endpoints.record_success(index, index, True, latency_ms, world.now)
    assert world.check_count == check_count


def test_watch_does_not_follow_to_node_that_has_compacted_its_position(world):
    world.session.observe(CLUSTER_ID, 9)
    world.lag_ms[A], world.compaction_revision = math.inf, 5
    world.watch(from_revision=10)
    world.watch()
    world.run(3_000)
    assert world.subscriptions == [A, A, B]


@pytest.mark.parametrize("lag_ms", [300, math.inf])
def test_watch_stays_if_no_node_is_faster(world, lag_ms):
    world.lag_ms = dict.fromkeys(ADDRESSES, lag_ms)
    watches = [world.watch() for _ in range(20)]
    world.run(10_000)
    assert world.subscriptions == [A] * 20
    assert world.check_count <= 3 * 20, "a check, its retry and its hedge, twice a second"
    for watch in watches:
        watch.release()
    assert not world.open_links


def test_watch_does_not_move_to_another_cluster(world):
    world.lag_ms[A], world.cluster_ids[B] = math.inf, CLUSTER_ID + 1
    world.watch()
    world.run(3_000)
    assert world.subscriptions == [A, C]


def test_watch_does_not_move_to_node_that_has_compacted_its_position(world):
    world.lag_ms[A], world.compaction_revision = math.inf, 5
    world.watch()
    world.run(3_000)
    assert world.subscriptions == [A]


def test_long_transfer_is_not_restarted_forever(world):
    world.transfer_ms = 2_500
    watch = world.watch()
    world.run(10_000)
    assert watch.connected
    assert len(world.subscriptions) <= 3


def test_stale_watch_sends_no_checks(world):
    world.watch(wire.STALE)
    world.run(2_000)
    assert world.check_count == 0


@pytest.mark.parametrize(("lag_ms", "is_due"), [(5, False), (math.inf, True)])
def test_fleet_client_discovers_members_when_heartbeats_stop(world, lag_ms, is_due):
    world.interval_ms = 10_000
    world.watch()
    world.run(6_000)
    world.endpoints.is_discovery_due(world.now)
    world.run(30_000)
    world.lag_ms = dict.fromkeys(ADDRESSES, lag_ms)
    world.run(13_000)
    assert world.endpoints.is_discovery_due(world.now) == is_due


def test_fleet_client_spares_busy_node_and_leaves_sick_one(world):
    world.interval_ms = 10_000
    world.watch(), world.watch()
    world.run(6_000)
    world.lag_ms[A], world.request_count = 2_000, 0
    world.run(100_000)
    assert (world.request_count <= 22, world.connect_count) == (True, 2)
    world.lag_ms[A] = math.inf
    world.run(16_000)
    assert world.subscriptions == [A, A, B, B]


@pytest.mark.parametrize("seed", series(5, long=300))
def test_watches_share_one_backoff_during_outage(world, seed):
    world.interval_ms, world.session.random = 1_200, random.Random(seed)
    watches = [world.watch() for _ in range(2 + seed % 3)]
    world.run(1_000)
    world.is_down, world.connect_count = True, 0
    world.run(10_000)
    assert world.connect_count <= 15 + len(watches)
    world.is_down = False
    world.run(2_700)
    assert all(watch.connected for watch in watches)


@pytest.mark.parametrize(("has_heartbeats", "max_gap_ms"), [(True, 26_000), (False, 5_010)])
def test_idle_watches_only_keep_themselves_alive_while_heartbeats_arrive(world, has_heartbeats, max_gap_ms):
    world.has_heartbeats = has_heartbeats
    for _ in range(2):
        world.watch()
    world.run(1_000)
    world.request_count = 0
    world.run(300_000)
    assert world.subscriptions == [A, A]
    assert (world.request_count <= 5 * 14) == has_heartbeats
    for link in world.open_links:
        assert max(end - start for start, end in pairwise([0, *link.credit_times, world.now])) <= max_gap_ms

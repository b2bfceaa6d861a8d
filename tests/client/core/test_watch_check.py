"""Watches leave a lagging node. The real connections run in virtual time, against a model of three nodes."""

import math
from collections import deque

import pytest

from danube_raft.client.core import watch_connection
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.watch_protocol import WatchOptions, WatchProtocol
from danube_raft.client.value import RAW
from danube_raft.errors import Compacted
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.key_operations import RangeOp

ADDRESSES = A, B, C = "a:1", "b:1", "c:1"
CLUSTER_ID = 9
TICK_MS = 10


class ModelLink:
    """An ordered connection to a node that sends progress marks however much it lags."""

    is_connected, is_lost = True, False

    def __init__(self, world, endpoint):
        self.world, self.endpoint, self.inbox, self.watch_id = world, endpoint, deque(), 0
        world.open_links.add(self)

    def send(self, body):
        world = self.world
        for request in codec.unpack_stream(body):
            if request[wire.OP] == "watch":
                self.watch_id = request[wire.REQUEST_ID]
                world.subscriptions.append(self.endpoint)
                self._reply(world.transfer_ms, self.watch_id, wire.FRAME_PROGRESS, 1)
            elif request[wire.OP] == "watch_progress":
                self._reply(0, self.watch_id, wire.FRAME_PROGRESS, 1)
            elif request[wire.OP] == "range":
                world.check_count += 1
                lag_ms = world.lag_ms[self.endpoint] if request[wire.CONSISTENCY] == wire.LINEARIZABLE else 0
                revision = RangeOp.declaration.parse(request[wire.ARGS :]).revision or math.inf
                if revision < world.compaction_revision:
                    self._reply(0, request[wire.REQUEST_ID], "", None, status=Compacted.code)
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
        self.world.open_links.discard(self)


class World:
    def __init__(self):
        self.now = self.check_count = self.transfer_ms = self.compaction_revision = 0
        self.lag_ms, self.cluster_ids = dict.fromkeys(ADDRESSES, 5), dict.fromkeys(ADDRESSES, CLUSTER_ID)
        self.session, self.endpoints = ClientSession(), Endpoints(ADDRESSES)
        self.subscriptions, self.open_links, self._wait_by_steps = [], set(), {}
        self._steps_by_watch, self._woken_steps, self.wake_count = {}, set(), 0

    def watch(self, consistency=None, from_revision=2):
        options = WatchOptions(("/",), consistency=consistency)
        protocol = WatchProtocol(self.session, RAW, options, from_revision, CLUSTER_ID, self.now, len(ADDRESSES))
        watch = watch_connection.WatchConnection(lambda endpoint: ModelLink(self, endpoint), protocol, self.endpoints)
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
            for steps, wait in self._wait_by_steps.items():
                if wait.deadline <= self.now or steps in self._woken_steps or (wait.link and wait.link.is_ready()):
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


@pytest.mark.parametrize("count", [1, 200])
def test_idle_cost_is_independent_of_watch_count(world, count):
    for _ in range(count):
        world.watch()
    world.run(100)
    world.wake_count = 0
    world.run(4_000)
    assert world.check_count == 8
    assert world.wake_count <= 4 * world.check_count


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

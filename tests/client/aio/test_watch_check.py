"""Watches share connections, and leave a lagging node. The real code runs in virtual time, against model nodes."""

import math
import operator
import random
from collections import deque
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest

from danube_raft.client.aio import timer, watch_check, watch_connection, watch_stream
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.watch_protocol import WatchOptions, WatchPosition
from danube_raft.errors import Compacted, NoLeader, Overloaded, ProtocolVersion
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.key_operations import RangeOp
from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, HEARTBEAT_STREAM_MS
from tests.support.client.fake_node import put_event
from tests.support.suite.seeds import series

ADDRESSES = A, B, C = "a:1", "b:1", "c:1"
CLUSTER_ID = 9
TICK_MS = 10
RELEASE_MS = 15
"""How long a closed link keeps its file descriptors."""


class ModelLink:
    """An ordered connection to a node that sends progress marks however much it lags."""

    has_old_key = False

    def __init__(self, world, endpoint):
        self.world, self.endpoint, self.inbox = world, endpoint, deque()
        self.watch_ids = []
        self.is_mute = False
        self._heartbeat_id = self._heartbeats_requested_at = 0
        self.credit_times_by_watch = {}
        world.open_links.add(self)
        world.connect_count += 1
        world.close_times = [closed_at for closed_at in world.close_times if closed_at + RELEASE_MS > world.now]
        world.peak_link_count = max(world.peak_link_count, len(world.open_links) + len(world.close_times))

    @property
    def is_lost(self):
        return self.world.is_down or self.endpoint == self.world.killed_address

    @property
    def is_connected(self):
        return not self.is_lost and self.world.now >= self.world.connects_at

    def descriptors(self):
        return (self,)

    def find_new_key(self):
        return False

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
                self._open_watch(request[wire.REQUEST_ID])
            elif request[wire.OP] == "watch_credit":
                self.credit_times_by_watch[request[wire.ARGS]].append(world.now)
            elif request[wire.OP] in ("watch_progress", "watch_cancel") and request[wire.ARGS] not in self.watch_ids:
                continue
            elif request[wire.OP] == "watch_cancel":
                self.watch_ids.remove(request[wire.ARGS])
            elif request[wire.OP] == "watch_progress":
                self._reply(0, request[wire.ARGS], wire.FRAME_PROGRESS, 1)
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

    def _open_watch(self, watch_id):
        world = self.world
        world.subscriptions.append(self.endpoint)
        if world.rejection is not None:
            self._reply(0, watch_id, "", None, status=world.rejection.code)
        elif len(self.watch_ids) >= world.max_watch_count:
            self._reply(0, watch_id, "", None, status=Overloaded.code)
        else:
            self.watch_ids.append(watch_id)
            self.credit_times_by_watch[watch_id] = []
            self._reply(world.transfer_ms, watch_id, wire.FRAME_PROGRESS, 1)

    def send_event(self, delay_ms, watch_id, revision, value=b"1"):
        self._reply(delay_ms, watch_id, wire.FRAME_EVENTS, (put_event("/a", value, revision),), revision, False)

    def _reply(self, delay_ms, request_id, *result, status=0):
        reply = (wire.VERSION, request_id, status, self.world.cluster_ids[self.endpoint], 1, 1, 1, *result)
        self.inbox.append((self.world.now + delay_ms, codec.pack(reply)))

    def is_ready(self, _flags=0):
        return not self.is_mute and bool(self.inbox) and self.inbox[0][0] <= self.world.now

    def receive(self):
        return self.inbox.popleft()[1] if self.is_ready() else None

    def close(self, _linger_ms=0):
        self.world.open_links.remove(self)
        self.world.close_times.append(self.world.now)


class World:
    """The nodes, and the event loop of the client."""

    def __init__(self):
        self.now = self.check_count = self.transfer_ms = self.compaction_revision = self.connects_at = 0
        self.lag_ms, self.cluster_ids = dict.fromkeys(ADDRESSES, 5), dict.fromkeys(ADDRESSES, CLUSTER_ID)
        self.session, self.endpoints = ClientSession(), Endpoints(ADDRESSES)
        self.subscriptions, self.open_links = [], set()
        self.has_heartbeats, self.heartbeat_count = True, 0
        self.interval_ms, self.is_down, self.connect_count, self.request_count = HEARTBEAT_INTERVAL_MS, False, 0, 0
        self.killed_address, self.close_times, self.peak_link_count = None, [], 0
        self.rejection, self.max_watch_count = None, 1_000
        self.wake_count = 0
        self._timers, self._readers = {}, {}
        self.connections = watch_connection.WatchConnections(
            self, partial(ModelLink, self), self.session, self.endpoints
        )

    def watch(self, consistency=None, from_revision=2):
        options = WatchOptions(("/",), consistency=consistency)
        start = WatchPosition(from_revision, CLUSTER_ID)
        watch = watch_stream.WatchStream(self.connections, options, start, operator.call)
        watch.advance()
        return watch

    def call_later(self, delay_s, function, *arguments):
        key = object()
        self._timers[key] = (self.now + round(1_000 * delay_s, 3), partial(function, *arguments))
        return SimpleNamespace(cancel=partial(self._timers.pop, key, None))

    def call_soon(self, function):
        self.call_later(0, function)

    def add_reader(self, link, function):
        self._readers[link] = function

    def remove_reader(self, link):
        del self._readers[link]

    def run(self, duration_ms):
        self._run_due_calls()
        for _ in range(duration_ms // TICK_MS):
            self.now += TICK_MS
            if self.now % self.interval_ms == 0:
                for link in self.open_links:
                    link.send_heartbeat()
            for link, function in list(self._readers.items()):
                if link.is_ready() or link.is_lost or self.now == self.connects_at:
                    self.wake_count += 1
                    function()
            self._run_due_calls()

    def _run_due_calls(self):
        for _ in range(10):
            due_keys = [key for key, (due_at, _) in self._timers.items() if due_at <= self.now]
            if not due_keys:
                return
            for key in due_keys:
                if (entry := self._timers.pop(key, None)) is not None:
                    self.wake_count += 1
                    entry[1]()
        pytest.fail("the client is in a busy loop")


@pytest.fixture
def world(monkeypatch):
    world = World()
    for module in (timer, watch_check, watch_connection, watch_stream):
        monkeypatch.setattr(module, "now_ms", lambda: world.now)
    return world


@pytest.mark.parametrize(("count", "link_count"), [(1, 1), (1_000, 1), (1_001, 2)])
def test_watches_share_a_connection_that_closes_with_the_last(world, count, link_count):
    watches = [world.watch() for _ in range(count)]
    world.run(100)
    assert all(watch.connected for watch in watches)
    assert (world.subscriptions, len(world.open_links)) == ([A] * count, link_count)
    for watch in watches[1:]:
        watch.close()
    world.run(TICK_MS)
    assert [len(link.watch_ids) for link in world.open_links] == [1]
    watches[0].close()
    assert not world.open_links


def test_all_watches_are_served_if_nodes_allow_few_per_connection(world):
    world.max_watch_count = 3
    watches = [world.watch() for _ in range(20)]
    world.run(4_000)
    assert all(watch.connected for watch in watches)
    assert len(world.open_links) == 7


def test_watches_replace_a_mute_connection_to_their_only_node(world):
    world.endpoints.addresses = (A,)
    watches = []
    for _ in range(10):
        watches.append(world.watch())
        world.run(500)
    (mute_link,) = world.open_links
    mute_link.is_mute = True
    world.run(8_500)
    (link,) = world.open_links
    assert len(link.watch_ids) == 10
    assert all(watch.connected for watch in watches)


def test_watch_does_not_time_out_behind_the_events_of_another(world):
    world.endpoints.addresses = (A,)
    busy_watch, _ = world.watch(), world.watch()
    world.run(100)
    (link,) = world.open_links
    for revision in range(2, 22):
        link.send_event(1_000 * revision, link.watch_ids[0], revision)
    world.run(25_000)
    assert world.subscriptions == [A, A]
    assert len(busy_watch.protocol.ready_revisions) == 20


def test_rejected_watch_backs_off(world):
    world.rejection = NoLeader
    world.watch()
    world.run(2_000)
    assert 3 <= len(world.subscriptions) <= 8


def test_interrupted_read_does_not_restart_connection_attempt(world):
    """Otherwise a mirror would stall while an application writes often and waits for each write."""
    world.connects_at = 100
    watch = world.watch()
    for _ in range(15):
        next(watch.wait_for_revision(list, timeout_ms=None, up_to=9))
        world.run(TICK_MS)
    assert (world.connect_count, world.subscriptions) == (1, [A])


@pytest.mark.parametrize("lag_ms", [300, math.inf])
@pytest.mark.parametrize(("onset_ms", "count"), [(0, 1), (2_000, 10), (2_100, 500), (2_200, 2), (2_400, 10)])
def test_watches_leave_lagging_node_within_a_second(world, onset_ms, count, lag_ms):
    watches = [world.watch() for _ in range(count)]
    world.run(onset_ms)
    world.lag_ms[A] = lag_ms
    world.run(900)
    assert world.subscriptions == [A] * count + [B] * count
    assert all(watch.connected for watch in watches)
    assert (len(world.open_links), world.endpoints.preferred_index) == (1, 1)
    assert world.peak_link_count <= 2


@pytest.mark.parametrize("seed", series(6, long=300))
def test_moves_need_few_additional_links(world, seed):
    rng = random.Random(seed)
    world.has_heartbeats = rng.random() < 0.7
    watches = [world.watch() for _ in range(rng.randint(10, 40))]
    for _ in range(4):
        world.killed_address, world.lag_ms = None, dict.fromkeys(ADDRESSES, 5)
        world.run(rng.randrange(1_000, 3_000))
        sick_address = world.subscriptions[-1]
        if rng.random() < 0.3:
            world.killed_address = sick_address
        else:
            world.lag_ms[sick_address] = math.inf
        world.run(2_000)
        assert sick_address not in {link.endpoint for link in world.open_links}
        assert all(watch.connected for watch in watches)
    assert world.peak_link_count <= 3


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


def test_heartbeats_outlast_the_first_watch(world):
    watch = world.watch()
    world.run(1_000)
    world.watch()
    watch.close()
    world.run(5_000)
    assert world.check_count == 1


@pytest.mark.parametrize("count", [1, 200])
def test_idle_cost_is_independent_of_watch_count(world, count):
    world.has_heartbeats = False
    for _ in range(count):
        world.watch()
    world.run(100)
    world.wake_count = 0
    world.run(2_800)
    assert world.check_count == 5
    assert world.wake_count <= 5 * world.check_count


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
        watch.close()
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


def test_backlog_on_a_narrow_link_moves_the_watches_only_at_its_start(world):
    world.watch()
    for _ in range(3_000):
        world.run(TICK_MS)
        for link in world.open_links:
            if link.watch_ids and not any(len(body) > 100_000 for _, body in link.inbox):
                link.send_event(2_000, link.watch_ids[0], 2, bytes(100_000))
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
    assert (world.request_count <= 22, world.connect_count) == (True, 1)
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
    (link,) = world.open_links
    for credit_times in link.credit_times_by_watch.values():
        assert max(end - start for start, end in pairwise([0, *credit_times, world.now])) <= max_gap_ms

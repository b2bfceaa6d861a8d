"""Watches of clients that read slowly, against a model of the node."""

import copy
import random
from itertools import count

import pytest
from h2.errors import ErrorCodes

from danube_raft.errors import Overloaded
from danube_raft.etcd.api.watches import backlogs, progress, stream
from danube_raft.etcd.grpc import limits
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import FakeNodeCall, error_reply, events_frame, record, reply_at, set_window
from tests.support.etcd.http2_client import REQUEST, Client
from tests.support.suite.seeds import series

PATH = "/etcdserverpb.Watch/Watch"
HEADERS = tuple((dict(REQUEST) | {":path": PATH}).items())
UNSENT_LIMIT_BYTES = 100_000
PORT_LIMIT_BYTES = 112_500
"""With the reserve."""


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(limits, "MAX_UNSENT_BYTES", UNSENT_LIMIT_BYTES)
    monkeypatch.setattr(limits, "MAX_PORT_BUFFER_BYTES", PORT_LIMIT_BYTES // 2)
    monkeypatch.setattr(limits, "WATCH_RESERVE_BYTES", PORT_LIMIT_BYTES // 2)
    monkeypatch.setattr(backlogs, "MIN_BACKLOG_BYTES", 1_000)


class NodeModel:
    """Sends every watch the history from its start revision on, in frames of drawn sizes. It ignores credit."""

    def __init__(self, link, rng):
        self.events = []
        self.revision = 1
        self.restart_count = 0
        self._rng = rng
        self._ids = count(1)
        self._senders = {}
        link.watch = self._open
        link.remove_watch = lambda watch_id: self._senders.pop(watch_id, None)

    def write(self, key_count):
        self.revision += 1
        self.events += [(f"a{self.revision}/{index}", self.revision) for index in range(key_count)]

    def step(self):
        """Give each watch its next frame. Returns whether any had one."""
        sent = [next(self._senders[watch_id]) for watch_id in list(self._senders) if watch_id in self._senders]
        return any(sent)

    def _open(self, user, op, arguments, on_frame, client_id):
        self.restart_count += arguments.from_revision != 2
        watch_id = next(self._ids)
        self._senders[watch_id] = self._send(arguments.from_revision, on_frame)
        return watch_id

    def _send(self, from_revision, on_frame):
        revision_at_open = self.revision
        is_replaying = from_revision <= revision_at_open
        position = sum(revision < from_revision for _, revision in self.events)
        on_frame(reply_at(self.revision, 1, from_revision - 1))
        yield True
        while True:
            events = self.events[position : position + self._rng.randint(1, 4)]
            position += len(events)
            if not events:
                yield False
                continue
            last_revision = events[-1][1]
            has_more = position < len(self.events) and self.events[position][1] == last_revision
            wire_events = [(0, record(key, revision, bytes(100)), None) for key, revision in events]
            on_frame(reply_at(self.revision, 0, wire_events, last_revision, has_more))
            yield True
            if is_replaying and last_revision >= revision_at_open and not has_more:
                is_replaying = False
                on_frame(reply_at(self.revision, 1, last_revision))
                yield True


def open_calls(connection_count):
    """Watch calls on separate slow connections of one port, whose windows never limit them."""
    calls = [FakeNodeCall(PATH)]
    while len(calls) < connection_count:
        call = copy.copy(calls[0])
        call.client = Client(call.router.serve)
        call.stream_id = call.client.request(headers=HEADERS, end=False)
        calls.append(call)
    for call in calls:
        call.client.h2.increment_flow_control_window(1 << 30)
        set_window(call, 1 << 30)
        call.client.server.is_slow = True
    return calls


def create_watches(call, watch_count):
    for _ in range(watch_count):
        call.send(create_request={"key": b"a", "range_end": b"b", "start_revision": 2})


def set_reading(call, is_reading):
    call.client.server.is_paused = not is_reading
    call.client.server.resume()


def take_events_by_watch(call):
    events_by_watch = {}
    for response in call.take_responses():
        events = events_by_watch.setdefault(response.watch_id, [])
        new_events = [(event.kv.key.decode(), event.kv.mod_revision) for event in response.events]
        assert not (events and new_events and events[-1][1] == new_events[0][1]), "a revision was split"
        events += new_events
    return events_by_watch


@pytest.mark.parametrize("seed", series(6, long=200))
async def test_slow_clients_get_every_event_once_within_the_buffer_limit(seed):
    rng = random.Random(seed)
    calls = open_calls(rng.choice((1, 1, 3)))
    node = NodeModel(calls[0].link, rng)
    watch_count = rng.randint(40, 150) // len(calls)
    for call in calls:
        set_reading(call, False)

    for step in range(50):
        creates_watches = step in (0, 10)
        if creates_watches:
            for call in calls:
                create_watches(call, watch_count // 2)
        earlier_bytes = [call.client.server.unsent_bytes for call in calls]
        node.write(rng.choice((1, 1, 2, 7)))
        node.step()
        unsent_bytes = [call.client.server.unsent_bytes for call in calls]
        assert max(unsent_bytes) <= UNSENT_LIMIT_BYTES
        # A client that was ahead keeps its excess, but no client grows beyond its share of a full port.
        is_port_full = sum(earlier_bytes) > PORT_LIMIT_BYTES and min(earlier_bytes) > backlogs.MIN_BACKLOG_BYTES
        if is_port_full and not creates_watches:
            for earlier, now in zip(earlier_bytes, unsent_bytes, strict=True):
                assert now <= max(earlier, PORT_LIMIT_BYTES / len(calls))
        assert min(unsent_bytes) <= PORT_LIMIT_BYTES / len(calls)
        if step > 25 and rng.random() < 0.3:
            set_reading(rng.choice(calls), rng.random() < 0.5)

    for call in calls:
        set_reading(call, True)
    while node.step():
        pass
    assert node.restart_count
    for call in calls:
        assert take_events_by_watch(call) == dict.fromkeys(range(watch_count // 2 * 2), node.events)
        assert call.client.resets() == {}


@pytest.mark.parametrize("watch_count", [1, 50])
async def test_stalled_client_does_not_pause_a_client_that_is_less_behind(watch_count):
    stalled_call, light_call = open_calls(2)
    node = NodeModel(light_call.link, random.Random(1))
    create_watches(stalled_call, 100)
    set_reading(stalled_call, False)
    for _ in range(20):
        node.write(1)
        node.step()
    create_watches(light_call, watch_count)
    while node.step():
        pass

    set_reading(light_call, False)
    light_call.link.one_way_requests.clear()
    for _ in range(3):
        node.write(1)
        node.step()
    assert stalled_call.client.server.unsent_bytes > backlogs.PAUSE_SHARE * UNSENT_LIMIT_BYTES
    assert light_call.link.one_way_requests == []


@pytest.mark.parametrize("is_slow", [True, False])
async def test_full_port_pauses_only_slow_connections(is_slow):
    stalled_call, call = open_calls(2)
    node = NodeModel(call.link, random.Random(1))
    fall_behind(node, stalled_call)
    call.client.server.is_slow = is_slow
    fall_behind(node, call)
    is_at_own_limit = call.client.server.unsent_bytes > backlogs.PAUSE_SHARE * UNSENT_LIMIT_BYTES
    assert is_at_own_limit != is_slow


async def test_canceled_watch_does_not_restart():
    (call,) = open_calls(1)
    node = NodeModel(call.link, random.Random(1))
    create_watches(call, 100)
    set_reading(call, False)
    for _ in range(20):
        node.write(1)
        node.step()
    assert [op for op, *_ in call.link.one_way_requests] == ["watch_cancel"] * 100

    for watch_id in range(1, 100):
        call.send(cancel_request={"watch_id": watch_id})
    set_reading(call, True)
    while node.step():
        pass
    assert (node.restart_count, take_events_by_watch(call)[0]) == (1, node.events)


def fall_behind(node, *calls):
    """Fill the buffers of calls whose clients read nothing."""
    for call in calls:
        create_watches(call, 100)
        set_window(call, 0)
    for _ in range(20):
        node.write(1)
        node.step()


async def run_stall_checks(client, before_each):
    for _ in range(4 * limits.MAX_UNREAD_CHECKS):
        before_each()
        client.server.refresh_rate_limits()
        await next_iteration()


async def test_paused_call_is_reset_once_its_client_stops_reading(monkeypatch):
    monkeypatch.setattr(stream, "STALL_CHECK_INTERVAL_S", 0)
    (call,) = open_calls(1)
    fall_behind(NodeModel(call.link, random.Random(1)), call)
    client = call.client
    other_call = copy.copy(call)
    other_call.stream_id = client.request(headers=HEADERS, end=False)
    client.h2.increment_flow_control_window(1 << 20, other_call.stream_id)
    # The window is negative by what the client has received before.
    client.h2.increment_flow_control_window(1 - client.server.streams[call.stream_id].window, call.stream_id)

    def read_one_byte():
        client.h2.increment_flow_control_window(1, call.stream_id)
        client.step()

    await run_stall_checks(client, read_one_byte)
    assert client.resets() == {}
    await run_stall_checks(client, lambda: other_call.send(create_request={"key": b"a", "start_revision": -1}))
    assert client.resets() == {call.stream_id: ErrorCodes.INTERNAL_ERROR}


async def test_call_that_waits_behind_another_is_reset_only_if_the_client_reads_neither(monkeypatch):
    monkeypatch.setattr(stream, "STALL_CHECK_INTERVAL_S", 0)
    (call,) = open_calls(1)
    client = call.client
    other_call = copy.copy(call)
    other_call.stream_id = client.request(headers=HEADERS, end=False)
    node = NodeModel(call.link, random.Random(1))
    for each in (call, other_call):
        create_watches(each, 50)
    client.server.window = 0
    for _ in range(20):
        node.write(1)
        node.step()

    def read_from_connection(size):
        client.server.window = size
        client.server.resume()
        client.step()

    await run_stall_checks(client, lambda: read_from_connection(1))
    assert client.resets() == {}
    await run_stall_checks(client, lambda: read_from_connection(0))
    assert client.resets()


async def test_paused_watches_restart_when_another_client_has_left(monkeypatch):
    monkeypatch.setattr(stream, "STALL_CHECK_INTERVAL_S", 0)
    leaving_call, call = open_calls(2)
    node = NodeModel(call.link, random.Random(1))
    fall_behind(node, leaving_call, call)
    leaving_call.client.server.connection_lost()
    await run_stall_checks(call.client, call.client.step)
    assert node.restart_count
    assert call.client.resets() == {}


async def test_failed_replays_do_not_overflow_the_buffer():
    (call,) = open_calls(1)
    create_watches(call, 40)
    set_reading(call, False)
    for frame in (reply_at(9, 1, 1), events_frame(2, value=bytes(5_000)), error_reply(Overloaded)):
        for on_frame in call.link.watch_callbacks[:40]:
            on_frame(frame)
    call.client.step()
    assert call.client.resets() == {}


async def test_progress_does_not_overtake_the_events_that_a_pause_has_dropped(monkeypatch):
    monkeypatch.setattr(progress, "MAX_WATCH_POSITIONS", 1)
    (call,) = open_calls(1)
    create_watches(call, 4)
    on_frames = call.link.watch_callbacks
    on_frames[1](error_reply(Overloaded))
    for watch_id in (0, 2, 3):
        on_frames[watch_id](reply_at(5, 1, 5))
    set_reading(call, False)
    on_frames[0](events_frame(6, value=bytes(95_000)))
    on_frames[2](events_frame(6))

    call.send(progress_request={})
    *early_replies, last_reply = (on_reply for _, _, on_reply in call.link.requests)
    for on_reply in early_replies:
        on_reply(reply_at(6, (6,)))
    call.send(cancel_request={"watch_id": 1})
    last_reply(reply_at(6, (6,)))
    set_reading(call, True)
    assert [response.watch_id for response in call.take_responses() if not response.created] == [0, 1]

"""Watches of clients that read slowly, against a model of the node."""

import copy
import random
from itertools import count

import pytest
from h2.errors import ErrorCodes

from danube_raft.errors import Overloaded
from danube_raft.etcd.api.watches import progress, stream
from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.send_buffers import CREDIT_FRACTION
from danube_raft.node.memory_budget import largest_store_bytes, required_memory_bytes
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import FakeNodeCall, error_reply, events_frame, record, reply_at, set_window
from tests.support.etcd.http2_client import REQUEST, Client
from tests.support.suite.seeds import series

PATH = "/etcdserverpb.Watch/Watch"
HEADERS = tuple((dict(REQUEST) | {":path": PATH}).items())
SHARE_BYTES = 250_000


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
    """Watch calls on separate connections of one port, whose windows never limit them."""
    calls = [FakeNodeCall(PATH)]
    while len(calls) < connection_count:
        call = copy.copy(calls[0])
        call.client = Client(call.router.serve)
        call.stream_id = call.client.request(headers=HEADERS, end=False)
        calls.append(call)
    calls[0].link.memory.response_bytes = SHARE_BYTES
    for call in calls:
        call.client.server.buffers = call.link.large_reads.buffers
        call.client.h2.increment_flow_control_window(1 << 30)
        set_window(call, 1 << 30)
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
@pytest.mark.slow
async def test_slow_clients_get_every_event_once_within_the_buffer_limit(seed):
    rng = random.Random(seed)
    calls = open_calls(rng.choice((1, 1, 3)))
    node = NodeModel(calls[0].link, rng)
    watch_count = rng.randint(40, 150) // len(calls)
    for call in calls:
        set_reading(call, False)

    for step in range(50):
        if step in (0, 10):
            for call in calls:
                create_watches(call, watch_count // 2)
        node.write(rng.choice((1, 1, 2, 7)))
        node.step()
        assert not calls[0].link.large_reads.buffers.is_full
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
    assert stalled_call.client.server.unsent_bytes > light_call.link.large_reads.buffers.max_message_bytes
    assert light_call.link.one_way_requests == []


@pytest.mark.parametrize("limit_mib", [384, 512, 1_024, 2_048, 8_192, 65_536])
@pytest.mark.parametrize("store_fraction", [0, 1])
@pytest.mark.parametrize("connection_count", [1, 3, 20])
async def test_watches_pause_before_the_port_would_close_their_connection(limit_mib, store_fraction, connection_count):
    """Each frame has 64 KiB for the account, which the test achieves by scaling the share."""
    calls = open_calls(connection_count)
    link, buffers = calls[0].link, calls[0].link.large_reads.buffers
    store_bytes = store_fraction * largest_store_bytes(limit_mib << 20)
    link.memory.update(limit_mib << 20, required_memory_bytes(store_bytes))
    link.memory.response_bytes //= 64
    link.memory.overdraft_bytes = 0
    for call in calls:
        create_watches(call, 1)
        link.watch_callbacks[-1](reply_at(1, 1, 1))
        set_reading(call, False)

    on_frames, revision = list(link.watch_callbacks), 1
    while on_frames:
        revision += 1
        frame = events_frame(revision, value=bytes(1_000))
        for on_frame in on_frames:
            on_frame(frame)
        on_frames = [on_frame for on_frame in on_frames if on_frame.__self__.node_watch_id]
        assert not buffers.is_full
        assert not any(call.client.server.is_over_limit() for call in calls)

    equal_part_bytes = CREDIT_FRACTION * link.memory.response_bytes / (connection_count + 1)
    for call in calls:
        assert call.client.server.unsent_bytes == pytest.approx(equal_part_bytes, rel=0.1)


async def test_full_port_pauses_a_watch_until_there_is_room(monkeypatch):
    monkeypatch.setattr(stream, "RESTART_INTERVAL_S", 0)
    (call,) = open_calls(1)
    node = NodeModel(call.link, random.Random(1))
    create_watches(call, 1)
    call.link.large_reads.buffers.add(SHARE_BYTES)
    node.write(1)
    while node.step():
        await next_iteration()
    assert take_events_by_watch(call) == {0: []}

    call.link.large_reads.buffers.add(-SHARE_BYTES)
    await run_stall_checks(call.client, node.step)
    assert take_events_by_watch(call) == {0: node.events}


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
    for _ in range(2 * int(limits.SLOW_READER_TIMEOUT_S)):
        before_each()
        client.server.check_unread_streams()
        await next_iteration()


async def test_paused_call_is_reset_once_its_client_stops_reading(monkeypatch):
    monkeypatch.setattr(stream, "RESTART_INTERVAL_S", 0)
    (call,) = open_calls(1)
    node = NodeModel(call.link, random.Random(1))
    fall_behind(node, call)
    client = call.client
    other_call = copy.copy(call)
    other_call.stream_id = client.request(headers=HEADERS, end=False)
    client.h2.increment_flow_control_window(1 << 20, other_call.stream_id)
    # The window is negative by what the client has received before.
    client.h2.increment_flow_control_window(1 - client.server.streams[call.stream_id].window, call.stream_id)

    def read_one_byte():
        client.h2.increment_flow_control_window(1, call.stream_id)
        client.step()
        node.step()

    await run_stall_checks(client, read_one_byte)
    assert client.resets() == {}
    await run_stall_checks(client, lambda: other_call.send(create_request={"key": b"a", "start_revision": -1}))
    assert client.resets() == {call.stream_id: ErrorCodes.INTERNAL_ERROR}


async def test_call_that_waits_behind_another_is_reset_only_if_the_client_reads_neither(monkeypatch):
    monkeypatch.setattr(stream, "RESTART_INTERVAL_S", 0)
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
        node.step()

    await run_stall_checks(client, lambda: read_from_connection(1))
    assert client.resets() == {}
    await run_stall_checks(client, lambda: read_from_connection(0))
    assert client.resets()


async def test_paused_watches_restart_when_another_client_has_left(monkeypatch):
    monkeypatch.setattr(stream, "RESTART_INTERVAL_S", 0)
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


@pytest.mark.parametrize(("value_bytes", "is_paused"), [(10, False), (SHARE_BYTES // 100, True)])
async def test_full_port_still_sends_small_events(value_bytes, is_paused):
    (call,) = open_calls(1)
    create_watches(call, 1)
    on_frame = call.link.watch_callbacks[-1]
    on_frame(reply_at(1, 1, 1))
    call.link.large_reads.buffers.add(SHARE_BYTES * 9 // 10)
    on_frame(events_frame(2, value=bytes(value_bytes)))
    assert bool(on_frame.__self__.node_watch_id) != is_paused

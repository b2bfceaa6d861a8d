"""Large reads on a stepped node, with small thresholds: they wait their turn, and return what a small read returns."""

import random
from collections import Counter
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from google.protobuf import json_format
from h2.settings import SettingCodes

from danube_raft.config import Config
from danube_raft.errors import FutureRevision, PermissionDenied
from danube_raft.etcd.api import front, gateway, kv, messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow import chunks, response_memory, turns
from danube_raft.etcd.api.flow.chunks import CHUNK_BYTES, ChunkedMessage
from danube_raft.etcd.api.flow.turns import LONG_LANE
from danube_raft.etcd.api.records import translate_error
from danube_raft.etcd.api.txn import txn as serve_txn
from danube_raft.etcd.api.unary import serve_unary
from danube_raft.etcd.grpc.call import GrpcCall, Status
from danube_raft.etcd.grpc.frames import ErrorCode
from danube_raft.kv import transaction
from danube_raft.kv.record import DELETE_RESERVE_BYTES_PER_KEY
from danube_raft.node.memory_budget import MAX_RESERVE_BYTES
from danube_raft.node.system.memory import MemoryLimit
from tests.etcd.api.stepped_link import SteppedLink
from tests.support.etcd.http2_client import Client as Connection
from tests.support.stepped.stepped_node import SteppedNode
from tests.support.suite.seeds import series

KEY_COUNT, VALUE_BYTES = 20, 500
LIST_BYTES = KEY_COUNT * VALUE_BYTES
ALL_KEYS = {"key": b"k", "range_end": b"l"}


class Call:
    def __init__(self, connection, method, fields):
        self.connection, self._method = connection, messages.METHODS[f"/etcdserverpb.KV/{method}"]
        connection.path = f"/etcdserverpb.KV/{method}"
        data = self._method.request(**fields).SerializeToString()
        self.stream_id = connection.request(len(data).to_bytes(5) + data)

    @property
    def is_done(self):
        return self.connection.response(self.stream_id)[3]

    @property
    def status(self):
        trailers = self.connection.response(self.stream_id)[2]
        return int(trailers["grpc-status"]), trailers.get("grpc-message", "")

    @property
    def response(self):
        """The responses of the call, merged."""
        assert self.status == (0, "")
        body, response = self.connection.response(self.stream_id)[1], self._method.response()
        while body:
            end = 5 + int.from_bytes(body[:5])
            response.MergeFromString(body[5:end])
            body = body[end:]
        return response


class Port:
    """The KV service of a stepped node with `KEY_COUNT` keys and pages of three records."""

    def __init__(self):
        self.node = SteppedNode(Config(page_max_records=3))
        self.node.advance(1_000)
        self.link, self.connections = SteppedLink(self.node), []
        self.link.config = Config()
        for lane in self.link.lanes.values():
            lane.budget_bytes = 3 * LIST_BYTES // 2
        self.long_lane = self.link.lanes[LONG_LANE]
        self.peak_held_bytes = 0
        self.reader = self.connect()

    def close(self):
        for connection in self.connections:
            connection.server.connection_lost()
        self.connections.clear()
        self.settle()
        self.node.close()

    def connect(self, is_reading=True):
        handlers = {**front.HANDLERS, "/etcdserverpb.KV/Txn": partial(serve_unary, serve_txn)}

        def serve(exchange):
            call = GrpcCall(exchange, messages.METHODS[connection.path].decode)
            handlers[connection.path](call, Client(self.link, b""))

        connection = Connection(serve)
        connection.h2.increment_flow_control_window(1 << 30)
        self.connections.append(connection)
        set_reading(connection, is_reading)
        return connection

    def start(self, connection=None, method="Range", **fields):
        return Call(connection or self.connect(), method, fields or ALL_KEYS)

    def step(self):
        self.node.advance(1)
        has_replies = self.link.deliver_replies()
        self.peak_held_bytes = max(self.peak_held_bytes, sum(turn.held_bytes for turn in self.long_lane._started))
        for connection in self.connections:
            connection.step()
        return has_replies

    def settle(self):
        while self.step() or self.step():
            pass

    def call(self, method, **fields):
        self.reader.events.clear()
        call = self.start(self.reader, method, **fields)
        self.settle()
        return call

    def pass_time(self, duration_s, slow_calls=()):
        """Run the checks of this duration. `slow_calls` read a few bytes before each."""
        for _ in range(int(duration_s / turns.STALL_CHECK_INTERVAL_S)):
            for call in slow_calls:
                if not (call.is_done or call.connection.resets()):
                    call.connection.h2.increment_flow_control_window(20, call.stream_id)
            self.settle()
            for lane in self.link.lanes.values():
                lane._check_stalls()
        self.settle()

    def fill_lane(self):
        """Start lists of clients that do not read, until the lane is full."""
        calls = [self.start(self.connect(is_reading=False)) for _ in range(3)]
        self.settle()
        assert self.long_lane.is_full
        return calls


def set_reading(connection, is_reading):
    connection.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: is_reading << 30})
    connection.step()


@pytest.fixture
def port(monkeypatch):
    monkeypatch.setattr(turns, "SMALL_READ_BYTES", 700)
    monkeypatch.setattr(turns, "SHORT_READ_BYTES", 1_400)
    monkeypatch.setattr("danube_raft.etcd.grpc.exchange.OUTPUT_BUDGET_S", 3_600)
    # The tests run the checks themselves.
    monkeypatch.setattr(turns.Lane, "_schedule_stall_check", lambda _: None)
    with closing(Port()) as port:
        puts = [{"request_put": {"key": b"k%02d" % number, "value": bytes(VALUE_BYTES)}} for number in range(KEY_COUNT)]
        for first in (0, KEY_COUNT // 2):
            port.call("Txn", success=puts[first : first + KEY_COUNT // 2])
        yield port
    for lane in port.link.lanes.values():
        assert (lane._started, lane._waiting, lane._waiting_bytes) == ({}, {}, 0)
        assert (lane._parked, lane._deliveries) == ({}, {})
        assert (lane._started_bytes, lane._shared_lists.counts, lane._shared_lists.outcomes) == (0, {}, {})


@pytest.mark.parametrize("budget_bytes", [LIST_BYTES // 4, 3 * LIST_BYTES // 2])
def test_burst_is_served_in_order_within_the_budget(port, budget_bytes):
    port.long_lane.budget_bytes = budget_bytes
    calls, done = [port.start() for _ in range(8)], []
    while port.step():
        done += [call for call in calls if call not in done and call.is_done]
    assert done == calls
    assert {len(call.response.kvs) for call in calls} == {KEY_COUNT}
    assert port.peak_held_bytes < budget_bytes + LIST_BYTES + turns.MAX_READERS * 3 * VALUE_BYTES


@pytest.fixture(params=[3, KEY_COUNT], ids=["short", "long"])
def shared_list(request, port, monkeypatch):
    """The fields of a list whose lane has the memory to share it."""
    monkeypatch.setattr(turns, "SHORT_READ_BYTES", 4 * VALUE_BYTES)
    for lane in port.link.lanes.values():
        lane.budget_bytes = 6 * LIST_BYTES
    return {**ALL_KEYS, "limit": request.param}


def test_identical_lists_share_an_encoding_beside_writes(port, shared_list, monkeypatch):
    encoded_records = []
    monkeypatch.setattr(chunks, "fill_key_value", lambda _, record: encoded_records.append(record))
    calls = [port.start(**shared_list) for _ in range(12)]
    for _ in range(7 if shared_list["limit"] < KEY_COUNT else 18):
        port.step()
        port.node.send("put", "k00", bytes(VALUE_BYTES))
    assert {len(call.response.kvs) for call in calls} == {shared_list["limit"]}
    assert len(encoded_records) <= turns.MAX_READERS * shared_list["limit"]


@pytest.mark.parametrize("seed", series(1, long=40))
def test_shared_lists_are_linearizable_beside_writes(port, shared_list, seed):
    rng, calls, connections = random.Random(seed), [], [port.connect() for _ in range(4)]
    for _ in range(12):
        port.node.send("put", f"k0{rng.randrange(3)}", rng.randbytes(VALUE_BYTES))
        for _ in range(rng.randint(1, 2)):
            port.step()
        for _ in range(rng.randrange(7)):
            fields = {**shared_list, "sort_order": rng.choice((0, 0, 0, 2))}
            calls.append((port.node.kv.replica.machine.revision, fields, port.start(rng.choice(connections), **fields)))
    port.settle()
    for min_revision, fields, call in calls:
        response = call.response
        assert response.header.revision >= min_revision
        expected = port.call("Range", **fields, revision=response.header.revision).response
        assert (response.kvs, response.count, response.more) == (expected.kvs, expected.count, expected.more)


def test_shared_list_needs_the_permission_at_its_turn(port, shared_list, monkeypatch):
    def deny_range(user, op, operation, on_reply, *options):
        denial = (1, 1, PermissionDenied.code, 1, 1, 1, 1, "denied", None)
        is_denied = (operation.start, operation.end) == (b"k", b"l")
        return send(user, op, operation, lambda reply: on_reply(denial if is_denied else reply), *options)

    calls, send = [port.start(port.reader, **shared_list) for _ in range(8)], port.link.request
    while not calls[0].is_done:
        assert port.step() or port.step()
    monkeypatch.setattr(port.link, "request", deny_range)
    port.settle()
    assert (calls[0].status[0], calls[-1].status[0]) == (0, Status.PERMISSION_DENIED)


def test_kept_responses_stay_within_their_limit(port):
    port.long_lane.budget_bytes, kept_counts = 10 * LIST_BYTES, set()
    calls = [port.start(**ALL_KEYS, limit=KEY_COUNT + number % 4) for number in range(8)]
    while port.step():
        kept_counts.add(len(port.long_lane._shared_lists.outcomes))
    assert (max(kept_counts), {len(call.response.kvs) for call in calls}) == (2, {KEY_COUNT})


def test_cancellation_during_a_response_lets_new_reads_go_first(port):
    unread = port.start(port.connect(is_reading=False), "Txn", success=[{"request_range": ALL_KEYS}] * 8)
    port.settle()
    port.long_lane.budget_bytes = LIST_BYTES // 4
    older_calls = [port.start() for _ in range(6)]
    port.settle()
    unread.connection.h2.reset_stream(unread.stream_id)
    newest = port.start(**ALL_KEYS, limit=KEY_COUNT)
    while not newest.is_done:
        assert port.step() or port.step()
    assert not older_calls[-1].is_done


def test_unsent_responses_delay_only_long_reads(port):
    unread_calls = port.fill_lane()
    waiting = port.start()
    assert (port.call("Put", key=b"big", value=bytes(1_000))).response.header.revision
    assert (port.call("Range", key=b"big")).response.count == 1
    assert len((port.call("Range", **ALL_KEYS, limit=2)).response.kvs) == 2
    assert (port.call("Range", **ALL_KEYS, count_only=True)).response.count == KEY_COUNT
    assert len((port.call("RangeStream", **ALL_KEYS)).response.range_response.kvs) == KEY_COUNT
    assert not waiting.is_done
    for call in unread_calls:
        set_reading(call.connection, True)
    port.settle()
    assert {len(call.response.kvs) for call in (waiting, *unread_calls)} == {KEY_COUNT}


def test_writes_wait_only_if_they_return_large_ranges(port):
    unread_calls, put = port.fill_lane(), {"request_put": {"key": b"a"}}
    assert port.call("Txn", success=[put, {"request_range": {"key": b"a", "range_end": b"b"}}]).response.succeeded
    assert port.call("Txn", success=[put], failure=[{"request_range": {**ALL_KEYS, "revision": 99}}]).response.succeeded
    txn = port.start(None, "Txn", success=[put, {"request_range": ALL_KEYS}])
    delete = port.start(None, "DeleteRange", **ALL_KEYS, prev_kv=True)
    assert port.call("Range", key=b"a").response.kvs[0].version == 2
    assert (txn.is_done, delete.is_done) == (False, False)
    for call in unread_calls:
        set_reading(call.connection, True)
    port.settle()
    assert len(txn.response.responses[1].response_range.kvs) == len(delete.response.prev_kvs) == KEY_COUNT


def test_connection_that_does_not_read_delays_only_itself(port):
    port.long_lane.budget_bytes = 3 * LIST_BYTES
    connection = port.connect(is_reading=False)
    unread_calls = [port.start(connection) for _ in range(6)]
    port.settle()
    assert (port.call("Range", **ALL_KEYS)).is_done
    set_reading(connection, True)
    port.settle()
    assert {len(call.response.kvs) for call in unread_calls} == {KEY_COUNT}


def test_stalled_clients_lose_their_turns_in_a_full_lane(port):
    unread_calls = port.fill_lane()
    queued, waiting = port.start(unread_calls[0].connection), port.start()
    for _ in range(int(turns.STALL_TIMEOUT_S / turns.STALL_CHECK_INTERVAL_S) + turns.SLOW_CHECK_COUNT):
        port.settle()
        assert not waiting.is_done
        port.long_lane._check_stalls()
    port.settle()
    assert len(waiting.response.kvs) == KEY_COUNT
    assert queued.connection.resets() == dict.fromkeys((1, 3), ErrorCode.INTERNAL_ERROR)


def test_slow_client_keeps_its_turn(port, monkeypatch):
    monkeypatch.setattr(turns, "MIN_PROGRESS_BYTES", 1_000)
    monkeypatch.setattr(turns.limits, "SLOW_READER_TIMEOUT_S", 3 * turns.STALL_CHECK_INTERVAL_S)
    slow, stalled, _ = port.fill_lane()
    for _ in range(6):
        port.long_lane._check_stalls()
        slow.connection.h2.increment_flow_control_window(1_000, slow.stream_id)
        port.settle()
    assert (slow.connection.resets(), stalled.connection.resets()) == ({}, {1: ErrorCode.INTERNAL_ERROR})


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("Range", ALL_KEYS),
        ("Range", {**ALL_KEYS, "limit": 2}),
        ("RangeStream", ALL_KEYS),
        ("Txn", {"success": [{"request_range": ALL_KEYS}]}),
    ],
)
def test_slow_clients_in_spare_memory_delay_no_read(port, method, fields):
    for lane in port.link.lanes.values():
        lane.budget_bytes, lane.measure_spare_bytes = VALUE_BYTES, lambda _: 9 * LIST_BYTES
    slow_calls = [port.start(port.connect(is_reading=False), method, **fields) for _ in range(3)]
    port.pass_time(2, slow_calls)
    expected = port.call(method, **fields).response
    for call in slow_calls:
        set_reading(call.connection, True)
    port.settle()
    assert [call.response for call in slow_calls] == [expected] * 3


def test_read_overtakes_slow_clients_without_spare_memory(port):
    port.long_lane.budget_bytes = LIST_BYTES // 2
    slow_calls = [port.start(port.connect(is_reading=False)) for _ in range(12)]
    call = port.start(**ALL_KEYS, limit=4)
    port.pass_time(turns.STALL_TIMEOUT_S + 1.5, slow_calls)
    assert len(call.response.kvs) == 4
    assert port.peak_held_bytes < 2 * LIST_BYTES


def test_two_slow_clients_do_not_displace_each_other(port):
    port.long_lane.budget_bytes = LIST_BYTES // 2
    first, second = (port.start(port.connect(is_reading=False)) for _ in range(2))
    port.pass_time(turns.STALL_TIMEOUT_S + 1)
    assert first.connection.resets()
    port.start(first.connection)
    port.pass_time(turns.STALL_TIMEOUT_S + 1)
    assert not second.connection.resets()


def test_slow_client_yields_memory_that_another_read_lacks(port):
    lane = port.long_lane
    lane.budget_bytes, lane.measure_spare_bytes = LIST_BYTES // 4, lambda _: 2 * LIST_BYTES
    slow = port.start(port.connect(is_reading=False))
    port.pass_time(1)
    lane.has_memory_for = lambda _: False
    assert len(port.call("Range", **ALL_KEYS).response.kvs) == KEY_COUNT
    assert slow.connection.resets()


def test_response_is_charged_for_its_unsent_part(port):
    call = port.start(port.connect(is_reading=False), "Txn", success=[{"request_range": ALL_KEYS}] * 4)
    call.connection.h2.increment_flow_control_window(7 * LIST_BYTES // 2, call.stream_id)
    port.settle()
    (turn,) = port.long_lane._started
    assert LIST_BYTES // 2 < turn.held_bytes < 5 * LIST_BYTES // 2, "the charge lags by at most one chunk"


@pytest.mark.parametrize("seed", series(2, long=60))
def test_random_slow_clients_starve_no_read_and_stay_in_bounds(port, seed):
    rng, lane, slow_calls = random.Random(seed), port.long_lane, []
    lane.budget_bytes, spare_bytes = rng.randrange(3_000, 2 * LIST_BYTES), seed % 4 * LIST_BYTES
    lane.measure_spare_bytes = lambda _: spare_bytes
    for _ in range(3):
        limits = [rng.randint(10, KEY_COUNT) for _ in range(rng.randrange(6))]
        slow_calls += [port.start(port.connect(is_reading=False), **ALL_KEYS, limit=limit) for limit in limits]
        port.pass_time(rng.random(), slow_calls)
        call = port.start(**ALL_KEYS, limit=(limit := rng.randint(4, KEY_COUNT)))
        port.pass_time(turns.STALL_TIMEOUT_S + 4, rng.sample(slow_calls, len(slow_calls) // 2))
        assert len(call.response.kvs) == limit
        assert sum(turn.held_bytes for turn in lane._parked) <= spare_bytes
    assert port.peak_held_bytes < lane.budget_bytes + 1.05 * (LIST_BYTES + turns.MAX_READERS * 3 * VALUE_BYTES)


@pytest.mark.parametrize(("store_gib", "free_gib", "has_spare"), [(1, 20, True), (20, 20, False), (1, 0, False)])
def test_spare_memory_leaves_what_the_store_needs(monkeypatch, store_gib, free_gib, has_spare):
    monkeypatch.setattr(response_memory, "read_memory_limit", partial(MemoryLimit, 24 << 30, "RAM", free_gib << 30))
    monkeypatch.setattr(response_memory, "parse_status", lambda _: {"state_memory_bytes": store_gib << 30, "keys": 1})
    link = SimpleNamespace(config=Config(), lanes=turns.create_lanes(), request=lambda *args: args[-1]((1, 1, 0)))
    response_memory.ResponseMemory(link).configure_lanes()
    assert {lane.measure_spare_bytes(0) > 0 for lane in link.lanes.values()} == {has_spare}


@pytest.mark.parametrize(
    ("limit_mib", "store_mib", "free_mib", "reserve_mib"),
    [(8_192, 100, 7_000, 324), (2_048, 1, 1_900, 224), (1_024, 1, 900, 0), (8_192, 5_700, 2_000, 0), (8_192, 1, 64, 0)],
)
def test_watch_reserve_leaves_what_the_store_needs(monkeypatch, limit_mib, store_mib, free_mib, reserve_mib):
    limit = MemoryLimit(limit_mib << 20, "RAM", free_mib << 20)
    monkeypatch.setattr(response_memory, "read_memory_limit", lambda: limit)
    monkeypatch.setattr(response_memory, "parse_status", lambda _: {"state_memory_bytes": store_mib << 20, "keys": 1})
    link = SimpleNamespace(config=Config(), request=lambda *args: args[-1]((1, 1, 0)))
    grpc_port = SimpleNamespace()
    response_memory.ResponseMemory(link).configure_port(grpc_port)
    assert grpc_port.measure_watch_reserve(300 << 20) == reserve_mib << 20


def test_cancellation_frees_waiting_reading_and_sending_turns(port):
    calls = [*port.fill_lane(), port.start(), port.start()]
    port.settle()
    for call in reversed(calls):
        call.connection.h2.reset_stream(call.stream_id)
        call.connection.step()
    reading = port.start()
    for _ in range(6):
        port.step()
    assert port.long_lane._started
    reading.connection.h2.reset_stream(reading.stream_id)
    port.settle()
    assert not port.long_lane._started
    assert not any(connection.server.cancelled_but_running_count for connection in port.connections)


def test_waiting_reads_are_limited(port, monkeypatch):
    port.fill_lane()
    monkeypatch.setattr(turns, "MAX_WAITING_BYTES", turns.WAITING_OVERHEAD_BYTES)
    assert not (port.call("Range", **ALL_KEYS)).is_done
    assert (port.call("Range", **ALL_KEYS)).status == (Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests")


@pytest.mark.parametrize("method", ["Range", "Txn"])
def test_waiting_and_paused_reads_survive_a_compaction(port, method):
    port.long_lane.budget_bytes = LIST_BYTES // 4
    unread = port.start(port.connect(is_reading=False))
    port.settle()
    fields = ALL_KEYS if method == "Range" else {"success": [{"request_range": ALL_KEYS}] * 2}
    calls = [port.start(None, method, **fields) for _ in range(3)]
    port.settle()
    assert any(turn.resume and turn.held_bytes for turn in port.long_lane._started), "a read is paused between pages"
    for key in (b"k00", b"k19", b"k01"):
        revision = (port.call("Put", key=key, value=b"new")).response.header.revision
    assert (port.call("Compact", revision=revision)).response
    set_reading(unread.connection, True)
    port.settle()
    expected = (port.call(method, **fields)).response
    assert [call.response for call in calls] == [expected] * 3


def test_retry_from_an_older_state_is_repeated_with_its_consistency():
    """The retry of a large read is stale, and a kv-server that has restarted may serve it from an older state."""
    procedure = kv.read_range(messages.RangeRequest(key=b"k"))
    first_request = next(procedure)
    procedure.send((1, 1, 0, 1, 1, 1, 9))
    assert next(procedure).consistency != first_request.consistency
    assert procedure.send((1, 1, 0, 1, 1, 1, 8, None)).consistency == first_request.consistency


def test_read_of_a_revision_is_repeated_if_the_node_went_back():
    procedure = kv.read_range(messages.RangeRequest(key=b"k", revision=9))
    first_request = next(procedure)
    procedure.send((1, 1, 0, 1, 1, 1, 9))
    next(procedure)
    assert procedure.throw(future_revision_error(8)).consistency == first_request.consistency


def test_paused_read_restarts_if_the_node_went_back():
    procedure = kv.read_range(messages.RangeRequest(**ALL_KEYS))
    first_request, reply = next(procedure), (1, 1, 0, 1, 1, 1, 9)
    for _ in range(2):
        assert isinstance(procedure.send(reply), turns.TakeTurn)
        next(procedure)
    procedure.send(reply)
    assert isinstance(procedure.throw(future_revision_error(8)), turns.TakeTurn)
    next(procedure)
    assert procedure.send((1, 1, 0, 1, 1, 1, 8)).consistency == first_request.consistency


def future_revision_error(node_revision):
    return translate_error((1, 1, FutureRevision.code, 1, 1, 1, node_revision, "not reached", node_revision))


def test_paged_transaction_is_charged_for_empty_results(port):
    empty_read = {"request_range": {"key": b"missing"}}
    port.long_lane.budget_bytes, port.long_lane.has_memory_for = 200, lambda _: False
    last_read = {"request_range": {**ALL_KEYS, "limit": 3}}
    assert port.call("Txn", success=[empty_read, last_read]).response.succeeded
    assert port.call("Txn", success=[*[empty_read] * 40, last_read]).status[0] == Status.RESOURCE_EXHAUSTED


def test_paged_transaction_is_read_in_batches_at_one_revision(port, monkeypatch):
    monkeypatch.setattr(turns, "SHORT_READ_BYTES", 6 * VALUE_BYTES)
    keys = [b"k%02d" % (number // 10) if number % 10 == 9 else b"missing" for number in range(100)]
    compares = [{"key": key, "target": 0, "result": 2, "version": 2} for key in keys]
    call = port.start(None, "Txn", compare=compares, success=[{"request_range": {"key": key}} for key in keys])
    while not port.long_lane._started:
        port.step()
    port.step()
    port.node.send("put", "k09", b"new")
    round_trips = 0
    while port.step():
        round_trips += 1
    assert round_trips < 30
    values = [[kv.value for kv in each.response_range.kvs] for each in call.response.responses]
    assert values == [[] if key == b"missing" else [bytes(VALUE_BYTES)] for key in keys]


def test_json_of_serialized_elements_equals_that_of_the_message():
    ranges = [{"response_range": {"kvs": [{"key": b"k", "value": bytes(size)}]}} for size in (1, CHUNK_BYTES, 2)]
    expected, message = messages.TxnResponse(responses=ranges), ChunkedMessage(messages.TxnResponse(), "responses")
    for response in expected.responses:
        message.add_element(ChunkedMessage(response))
    assert json_format.Parse(b"".join(gateway._encode_json_parts(message)), messages.TxnResponse()) == expected


@pytest.mark.parametrize("sort_target", range(5))
@pytest.mark.parametrize("method", ["Range", "Txn"])
def test_read_with_limit_holds_only_that_many_records(port, method, sort_target):
    fields = {**ALL_KEYS, "sort_target": sort_target, "sort_order": 2, "limit": 3, "min_mod_revision": 2}
    call = port.call(method, **(fields if method == "Range" else {"success": [{"request_range": fields}]}))
    assert call.response.ByteSize() > 3 * VALUE_BYTES
    assert 0 < port.peak_held_bytes < 5 * VALUE_BYTES


def test_response_above_the_budget_needs_free_memory(port, monkeypatch):
    def set_free_bytes(free_bytes):
        monkeypatch.setattr(response_memory, "read_memory_limit", partial(MemoryLimit, 1 << 40, "cgroup", free_bytes))

    port.long_lane.budget_bytes = LIST_BYTES // 4
    port.long_lane.has_memory_for = response_memory.ResponseMemory(port.link).has_memory_for
    reserve_bytes = 2 * MAX_RESERVE_BYTES + DELETE_RESERVE_BYTES_PER_KEY * KEY_COUNT
    set_free_bytes(reserve_bytes)
    assert len((port.call("Range", **ALL_KEYS)).response.kvs) == KEY_COUNT
    set_free_bytes(reserve_bytes - 1)
    monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 5)
    for call in (partial(port.call, "Range"), partial(port.call, "DeleteRange", prev_kv=True)):
        status, text = (call(**ALL_KEYS)).status
        assert (status, "this node does not have the memory" in text) == (Status.RESOURCE_EXHAUSTED, True)
    assert (port.call("Range", **ALL_KEYS, count_only=True)).response.count == KEY_COUNT


@pytest.mark.parametrize("has_concurrent_write", [False, True])
def test_delete_above_the_read_limit_returns_the_deleted_records(port, monkeypatch, has_concurrent_write):
    monkeypatch.setattr(transaction, "MAX_READ_RECORDS", 5)
    port.link.request(b"", "allocate_id", ("ids", 1), lambda _: None, None, 1_000)
    port.settle()
    call = port.start(None, "DeleteRange", key=b"\0", range_end=b"\0", prev_kv=True)
    while not any(turn.held_bytes for turn in port.long_lane._started):
        port.step()
    if has_concurrent_write:
        port.start(None, "Put", key=b"k00", value=b"new")
    port.settle()
    response = call.response
    assert response.prev_kvs == (port.call("Range", **ALL_KEYS, revision=response.header.revision - 1)).response.kvs
    assert response.deleted == KEY_COUNT
    assert (response.prev_kvs[0].value == b"new") == has_concurrent_write


def random_range(rng, revision):
    fields = {"key": b"k%02d" % rng.randrange(12), "range_end": rng.choice([b"", b"k15", b"l", b"l", b"\0"])}
    options = {
        "limit": rng.randrange(12),
        "revision": rng.randint(2, revision + 1),
        "keys_only": True,
        "count_only": rng.random() < 0.3,
        "min_mod_revision": rng.randrange(revision),
        "max_create_revision": rng.randrange(revision),
        "sort_order": rng.randrange(3),
        "sort_target": rng.randrange(5),
    }
    return fields | {name: value for name, value in options.items() if rng.random() < 0.4}


def random_txn(rng, revision, depth=0):
    def operation():
        is_nested = depth < 2 and rng.random() < 0.2
        return {"request_txn": random_txn(rng, revision, depth + 1)} if is_nested else {"request_range": read()}

    def compare():
        target, field = rng.choice([(0, {"version": 1}), (2, {"mod_revision": revision}), (3, {"value": b"5"})])
        span = {"key": b"k%02d" % rng.randrange(30), "range_end": rng.choice([b"", b"l"])}
        return {"target": target, "result": rng.randrange(4), **span, **field}

    read = partial(random_range, rng, revision)
    counts = {"compare": (compare, rng.randrange(2)), "success": (operation, 2), "failure": (operation, 2)}
    return {name: [create() for _ in range(count)] for name, (create, count) in counts.items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=30))
def test_paged_reads_equal_the_transactions_of_the_node(port, monkeypatch, seed):
    monkeypatch.setattr(transaction, "_BATCH_RECORDS", 1)
    monkeypatch.setattr("danube_raft.etcd.api.txn.CHUNK_BYTES", 2_000)
    rng, statuses = random.Random(seed), Counter()
    for _ in range(15):
        key = b"k%02d" % rng.randrange(25)
        write = ("Put", {"value": b"%d" % rng.randrange(9) * 300}) if rng.random() < 0.8 else ("DeleteRange", {})
        revision = (port.call(write[0], key=key, **write[1])).response.header.revision

    def read(method, fields, max_bytes):
        monkeypatch.setattr(turns, "SMALL_READ_BYTES", max_bytes)
        monkeypatch.setattr(turns, "SHORT_READ_BYTES", max_bytes)
        call = port.call(method, **fields)
        statuses[call.status[0]] += 1
        return call.status if call.status[0] else call.response

    for _ in range(20):
        txn, fields = random_txn(rng, revision), random_range(rng, revision)
        assert read("Txn", txn, 1) == read("Txn", txn, 1_000) == read("Txn", txn, 1 << 20), txn
        expected, response = (
            read("Txn", {"success": [{"request_range": fields}]}, 1 << 20),
            read("Range", fields, 1),
        )
        if not isinstance(expected, tuple):
            response.header.CopyFrom(messages.ResponseHeader(revision=response.header.revision))
            expected = expected.responses[0].response_range
        assert response == expected, fields
    assert statuses[0] > 40

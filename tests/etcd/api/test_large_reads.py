"""Large reads on a stepped node, with small thresholds: they wait for memory, and return what a small read returns."""

import random
import time
from collections import Counter
from contextlib import closing
from functools import partial

import pytest
from google.protobuf import json_format
from h2.settings import SettingCodes

from danube_raft.config import Config
from danube_raft.errors import FutureRevision, PermissionDenied
from danube_raft.etcd.api import front, gateway, kv, messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow import backlogs, large_read_queue, response_memory
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import LONG_READ
from danube_raft.etcd.api.records import translate_error
from danube_raft.etcd.api.txn import txn as serve_txn
from danube_raft.etcd.api.unary import serve_unary
from danube_raft.etcd.files import protobuf_records
from danube_raft.etcd.files.protobuf_records import CHUNK_BYTES
from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.call import GrpcCall, Status
from danube_raft.etcd.grpc.frames import ErrorCode
from danube_raft.kv import transaction
from danube_raft.kv.record import DELETE_RESERVE_BYTES_PER_KEY
from danube_raft.node.memory_budget import MAX_RESERVE_BYTES
from danube_raft.node.system.memory import MemoryLimit
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.stepped_link import SteppedLink
from tests.support.etcd.http2_client import REQUEST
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
        self.memory, self.buffers = self.link.memory, self.link.large_reads.buffers
        self.memory.response_bytes = 8 * LIST_BYTES
        self.long_reads = self.link.large_reads.queues[LONG_READ]
        self.peak_held_bytes = 0
        self.reader = self.connect()

    def close(self):
        for connection in self.connections:
            connection.server.connection_lost()
        self.connections.clear()
        self.settle()
        self.node.close()

    def connect(self, is_reading=True, user=b""):
        handlers = {**front.HANDLERS, "/etcdserverpb.KV/Txn": partial(serve_unary, serve_txn)}

        def serve(exchange):
            call = GrpcCall(exchange, messages.METHODS[connection.path].decode)
            handlers[connection.path](call, Client(self.link, b"", holder=user))

        connection = Connection(serve)
        connection.server.buffers = self.buffers
        connection.h2.increment_flow_control_window(1 << 30)
        self.connections.append(connection)
        set_reading(connection, is_reading)
        return connection

    def start(self, connection=None, method="Range", **fields):
        return Call(connection or self.connect(), method, fields or ALL_KEYS)

    def step(self):
        self.node.advance(1)
        has_replies = self.link.deliver_replies()
        self.peak_held_bytes = max(self.peak_held_bytes, self.long_reads.responses.total_bytes)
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

    def fill_memory(self):
        """Start lists of clients that do not read, until large reads must wait."""
        calls = [self.start(self.connect(is_reading=False)) for _ in range(5)]
        self.settle()
        assert not self.long_reads.has_room
        return calls

    def is_reading_pages(self):
        return any(read.held_bytes for read in self.long_reads._readers)


def set_reading(connection, is_reading):
    connection.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: is_reading << 30})
    connection.step()


@pytest.fixture
def port(monkeypatch):
    monkeypatch.setattr(large_read_queue, "SMALL_READ_BYTES", 700)
    monkeypatch.setattr(large_read_queue, "SHORT_READ_BYTES", 1_400)
    monkeypatch.setattr("danube_raft.etcd.grpc.exchange.OUTPUT_BUDGET_S", 3_600)
    with closing(Port()) as port:
        puts = [{"request_put": {"key": b"k%02d" % number, "value": bytes(VALUE_BYTES)}} for number in range(KEY_COUNT)]
        for first in (0, KEY_COUNT // 2):
            port.call("Txn", success=puts[first : first + KEY_COUNT // 2])
        yield port
    for queue in port.link.large_reads.queues.values():
        assert not any((queue._readers, list(queue._waiting), queue._passed_over, queue.responses.bytes_by_connection))
        assert not any((queue._shared_lists.counts, queue._shared_lists.outcomes))
    assert (port.buffers.total_bytes, port.memory._held_request_bytes) == (0, 0)
    assert not port.link.large_reads.backlogs.bytes_by_connection


@pytest.mark.parametrize("share_bytes", [LIST_BYTES // 2, 8 * LIST_BYTES])
def test_burst_is_served_in_order(port, share_bytes):
    port.memory.response_bytes = share_bytes
    calls, done = [port.start() for _ in range(8)], []
    while port.step():
        done += [call for call in calls if call not in done and call.is_done]
    assert done == calls
    assert {len(call.response.kvs) for call in calls} == {KEY_COUNT}


@pytest.mark.parametrize("seed", series(3, long=60))
def test_random_clients_are_all_served_within_the_share(port, seed):
    rng, calls = random.Random(seed), []
    port.memory.response_bytes = rng.randrange(2 * LIST_BYTES, 20 * LIST_BYTES)
    connections = [port.connect(is_reading=False) for _ in range(6)]
    for _ in range(40):
        limit = rng.randint(2, KEY_COUNT)
        calls.append((limit, port.start(rng.choice(connections), **ALL_KEYS, limit=limit)))
        for _ in range(rng.randrange(6)):
            port.step()
        _, call = calls[index := rng.randrange(len(calls))]
        if rng.random() < 0.3 and not call.is_done:
            call.connection.h2.reset_stream(call.stream_id)
            del calls[index]
    assert port.peak_held_bytes < port.memory.response_bytes // 2 + large_read_queue.MIN_CONNECTIONS * LIST_BYTES

    for connection in connections:
        set_reading(connection, True)
    port.settle()
    assert [len(call.response.kvs) for _, call in calls] == [limit for limit, _ in calls]


def test_light_user_does_not_wait_for_the_connections_of_a_heavy_user(port):
    heavy_calls = [port.start(port.connect(user=b"heavy")) for _ in range(12)]
    light_call = port.start(port.connect(user=b"light"))
    while not light_call.is_done:
        assert port.step() or port.step()
    assert sum(call.is_done for call in heavy_calls) <= 2 * large_read_queue.MAX_READERS


def test_list_with_a_limit_does_not_wait_for_whole_lists_of_new_clients(port):
    lists = [port.start() for _ in range(12)]
    page = port.start(**ALL_KEYS, limit=5)
    while not page.is_done:
        assert port.step() or port.step()
    assert sum(call.is_done for call in lists) <= 2 * large_read_queue.MAX_READERS


def test_unread_response_of_any_size_blocks_nobody(port):
    port.start(port.connect(is_reading=False), "Txn", success=[{"request_range": ALL_KEYS}] * 10)
    port.settle()
    assert len(port.call("Range", **ALL_KEYS).response.kvs) == KEY_COUNT


def test_unsent_lists_delay_only_long_reads(port):
    unread_calls = port.fill_memory()
    waiting = port.start()
    assert port.call("Put", key=b"small", value=bytes(100)).response.header.revision
    assert port.call("Range", key=b"small").response.count == 1
    assert port.call("Range", **ALL_KEYS, count_only=True).response.count == KEY_COUNT
    assert len(port.call("Range", **ALL_KEYS, limit=2).response.kvs) == 2
    assert (waiting.is_done, port.buffers.are_calls_waiting()) == (False, True)
    for call in unread_calls:
        set_reading(call.connection, True)
    port.settle()
    assert {len(call.response.kvs) for call in (waiting, *unread_calls)} == {KEY_COUNT}


def test_burst_of_lists_does_not_delay_a_short_read(port):
    lists = [port.start() for _ in range(8)]
    short_read = port.start(**ALL_KEYS, limit=2)
    while not short_read.is_done:
        assert port.step() or port.step()
    assert not lists[2].is_done


def test_response_is_charged_for_its_unsent_part(port):
    port.memory.response_bytes = 100 * LIST_BYTES
    call = port.start(port.connect(is_reading=False), "Txn", success=[{"request_range": ALL_KEYS}] * 4)
    call.connection.h2.increment_flow_control_window(7 * LIST_BYTES // 2, call.stream_id)
    port.settle()
    assert LIST_BYTES // 2 < port.link.large_reads.total_bytes < 5 * LIST_BYTES // 2, (
        "the charge lags by at most one chunk"
    )


def test_only_a_call_that_is_not_read_times_out(port, monkeypatch):
    monkeypatch.setattr(limits, "SLOW_READER_TIMEOUT_S", 3)
    slow, stalled = (port.start(port.connect(is_reading=False)) for _ in range(2))
    for _ in range(6):
        slow.connection.h2.increment_flow_control_window(100, slow.stream_id)
        port.settle()
        for call in (slow, stalled):
            call.connection.server.check_unread_streams()
    assert (slow.connection.resets(), stalled.connection.resets()) == ({}, {1: ErrorCode.INTERNAL_ERROR})


def test_account_follows_the_limit_and_the_store(port):
    memory = response_memory.ResponseMemory(port.link)
    shares = []
    for limit_mib, store_mib in ((512, 1), (1_024, 1), (1_024, 500)):
        memory.update({"memory_limit_bytes": limit_mib << 20, "state_memory_bytes": store_mib << 20})
        shares.append(port.memory.response_bytes >> 20)
    assert shares == [46, 206, 80]


def test_lost_connection_frees_its_memory_although_its_waiting_reads_end_meanwhile(port, monkeypatch):
    connection = port.connect(is_reading=False)
    with monkeypatch.context() as patch:
        patch.setattr(connection, "request", partial(connection.request, headers=(*REQUEST, ("grpc-timeout", "100S"))))
        for _ in range(8):
            port.start(connection)
    port.settle()
    port.start(connection, method="RangeStream", **ALL_KEYS)
    port.start(connection)
    port.settle()
    monkeypatch.setattr("danube_raft.etcd.api.execution.monotonic", lambda: time.monotonic() + 200)
    connection.server.connection_lost()
    port.connections.remove(connection)
    port.settle()
    assert (len(connection.server.streams), port.buffers.total_bytes) == (0, 0)


@pytest.fixture(params=[3, KEY_COUNT], ids=["short", "long"])
def shared_list(request, port, monkeypatch):
    """The fields of a list that the port has the memory to share."""
    monkeypatch.setattr(large_read_queue, "SHORT_READ_BYTES", 4 * VALUE_BYTES)
    port.memory.response_bytes = 24 * LIST_BYTES
    return {**ALL_KEYS, "limit": request.param}


def test_identical_lists_share_an_encoding_beside_writes(port, shared_list, monkeypatch):
    encoded_records = []
    encode = protobuf_records.encode_record
    monkeypatch.setattr(protobuf_records, "encode_record", lambda each: encoded_records.append(each) or encode(each))
    calls = [port.start(**shared_list) for _ in range(12)]
    for _ in range(7 if shared_list["limit"] < KEY_COUNT else 18):
        port.step()
        port.node.send("put", "k00", bytes(VALUE_BYTES))
    assert {len(call.response.kvs) for call in calls} == {shared_list["limit"]}
    assert len(encoded_records) <= large_read_queue.MAX_READERS * shared_list["limit"]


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
    port.memory.response_bytes, kept_counts = 40 * LIST_BYTES, set()
    calls = [port.start(**ALL_KEYS, limit=KEY_COUNT + number % 4) for number in range(8)]
    while port.step():
        kept_counts.add(len(port.long_reads._shared_lists.outcomes))
    assert (max(kept_counts), {len(call.response.kvs) for call in calls}) == (2, {KEY_COUNT})


def test_writes_wait_only_if_they_return_large_ranges(port):
    unread_calls, put = port.fill_memory(), {"request_put": {"key": b"a"}}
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


def test_write_that_returns_one_page_does_not_wait_for_lists(port):
    port.fill_memory()
    assert len(port.call("DeleteRange", key=b"k00", range_end=b"k02", prev_kv=True).response.prev_kvs) == 2


def test_unread_pages_of_streams_keep_to_the_credit_of_their_connection(port):
    connection = port.connect(is_reading=False)
    calls = [port.start(connection, "RangeStream", **ALL_KEYS) for _ in range(30)]
    port.settle()
    assert 0 < connection.server.unsent_bytes < LIST_BYTES
    set_reading(connection, True)
    port.settle()
    assert {len(call.response.range_response.kvs) for call in calls} == {KEY_COUNT}


def test_connection_that_does_not_read_delays_only_itself(port):
    connection = port.connect(is_reading=False)
    unread_calls = [port.start(connection) for _ in range(6)]
    port.settle()
    assert (port.call("Range", **ALL_KEYS)).is_done
    set_reading(connection, True)
    port.settle()
    assert {len(call.response.kvs) for call in unread_calls} == {KEY_COUNT}


@pytest.mark.parametrize("method", ["Range", "Put"])
async def test_connection_starts_no_more_calls_than_it_reads(port, method):
    fields = {"key": b"k00"} | ({"value": bytes(VALUE_BYTES), "prev_kv": True} if method == "Put" else {})
    connection, calls = port.connect(is_reading=False), []
    for _ in range(60):
        calls.append(port.start(connection, method, **fields))
        port.settle()
    assert 0 < connection.server.held_bytes < port.memory.response_bytes * 2 // 3
    assert port.call(method, **fields).is_done

    set_reading(connection, True)
    for _ in range(len(calls)):
        await next_iteration()
        port.settle()
    assert {call.status for call in calls} == {(0, "")}


def test_burst_of_reads_delays_no_other_call_of_its_connection(port, monkeypatch):
    monkeypatch.setattr(backlogs, "MIN_RESERVATION_BYTES", 1)
    monkeypatch.setattr(backlogs, "REQUEST_OVERHEAD_BYTES", 0)
    monkeypatch.setattr(large_read_queue, "WAITING_OVERHEAD_BYTES", 0)
    connection = port.connect(is_reading=False)
    for _ in range(200):
        port.start(connection, key=b"k00")
    port.settle()
    port.start(connection, "Put", key=b"small")
    port.settle()
    assert port.call("Range", key=b"small").response.count == 1


def test_unread_events_leave_reads_small(port):
    port.buffers.add(port.memory.response_bytes)
    calls = [port.start(port.reader, key=b"k00") for _ in range(3)]
    port.step()
    port.buffers.add(-port.memory.response_bytes)
    assert all(call.is_done for call in calls)


def test_results_of_writes_keep_to_the_ceiling(port, monkeypatch):
    monkeypatch.setattr(backlogs, "MAX_FRAME_BYTES", 100)
    connection = port.connect(is_reading=False)
    for _ in range(40):
        port.start(connection, "Put", key=b"k00", value=bytes(VALUE_BYTES), prev_kv=True)
    port.settle()
    assert connection.resets()
    assert connection.server.held_bytes < port.memory.response_bytes


def test_small_reads_in_flight_return_no_more_than_is_set_aside(port, monkeypatch):
    monkeypatch.setattr(backlogs, "MIN_RESERVATION_BYTES", 1)
    monkeypatch.setattr(backlogs, "RESERVATION_DIVISOR", 4)
    monkeypatch.setattr(backlogs, "REQUEST_OVERHEAD_BYTES", 0)
    monkeypatch.setattr(large_read_queue, "WAITING_OVERHEAD_BYTES", 0)
    port.memory.response_bytes = 20 * VALUE_BYTES
    connection = port.connect(is_reading=False)
    calls = [port.start(connection, key=b"k00") for _ in range(30)]
    port.settle()
    assert 0 < connection.server.held_bytes <= port.memory.response_bytes // 2
    set_reading(connection, True)
    port.settle()
    assert {len(call.response.kvs[0].value) for call in calls} == {VALUE_BYTES}


def test_cancellation_frees_reads_in_every_state(port):
    calls = [*port.fill_memory(), port.start(), port.start()]
    port.settle()
    for call in reversed(calls):
        call.connection.h2.reset_stream(call.stream_id)
        call.connection.step()
    reading = port.start()
    for _ in range(6):
        port.step()
    assert port.long_reads._readers
    reading.connection.h2.reset_stream(reading.stream_id)
    port.settle()
    assert not port.link.large_reads.total_bytes
    assert not any(connection.server.cancelled_but_running_count for connection in port.connections)


async def test_waiting_reads_are_limited(port):
    port.fill_memory()
    connection = port.connect()
    calls = [port.start(connection, "RangeStream", **ALL_KEYS, sort_target=1) for _ in range(45)]
    port.settle()
    assert not calls[0].is_done
    assert calls[-1].status == (Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    light_call = port.start()
    port.settle()
    assert not light_call.is_done


@pytest.mark.parametrize("method", ["Range", "Txn"])
def test_waiting_and_paused_reads_survive_a_compaction(port, method, monkeypatch):
    fields = ALL_KEYS if method == "Range" else {"success": [{"request_range": ALL_KEYS}] * 2}
    calls = [port.start(None, method, **fields) for _ in range(3)]
    while not port.is_reading_pages():
        assert port.step() or port.step()
    with monkeypatch.context() as patch:
        patch.setattr(port.long_reads, "advance", lambda: None)
        port.settle()
        for key in (b"k00", b"k19", b"k01"):
            revision = (port.call("Put", key=key, value=b"new")).response.header.revision
        assert (port.call("Compact", revision=revision)).response
    port.long_reads.advance()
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
        assert isinstance(procedure.send(reply), large_read_queue.WaitForMemory)
        next(procedure)
    procedure.send(reply)
    assert isinstance(procedure.throw(future_revision_error(8)), large_read_queue.WaitForMemory)
    next(procedure)
    assert procedure.send((1, 1, 0, 1, 1, 1, 8)).consistency == first_request.consistency


def future_revision_error(node_revision):
    return translate_error((1, 1, FutureRevision.code, 1, 1, 1, node_revision, "not reached", node_revision))


def test_paged_transaction_is_charged_for_empty_results(port):
    empty_read = {"request_range": {"key": b"missing"}}
    port.memory.response_bytes, port.link.large_reads.has_memory_for = 200, lambda _: False
    last_read = {"request_range": {**ALL_KEYS, "limit": 3}}
    assert port.call("Txn", success=[empty_read, last_read]).response.succeeded
    assert port.call("Txn", success=[*[empty_read] * 40, last_read]).status[0] == Status.RESOURCE_EXHAUSTED


def test_paged_transaction_is_read_in_batches_at_one_revision(port, monkeypatch):
    monkeypatch.setattr(large_read_queue, "SHORT_READ_BYTES", 6 * VALUE_BYTES)
    keys = [b"k%02d" % (number // 10) if number % 10 == 9 else b"missing" for number in range(100)]
    compares = [{"key": key, "target": 0, "result": 2, "version": 2} for key in keys]
    call = port.start(None, "Txn", compare=compares, success=[{"request_range": {"key": key}} for key in keys])
    while not port.long_reads._readers:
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


def test_response_above_the_share_needs_free_memory(port, monkeypatch):
    def set_free_bytes(free_bytes):
        monkeypatch.setattr(response_memory, "read_memory_limit", partial(MemoryLimit, 1 << 40, "cgroup", free_bytes))

    port.memory.response_bytes = LIST_BYTES // 4
    response_memory.ResponseMemory(port.link).update({"keys": KEY_COUNT})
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
    while not port.is_reading_pages():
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
    monkeypatch.setattr("danube_raft.etcd.api.txn_response.CHUNK_BYTES", 2_000)
    rng, statuses = random.Random(seed), Counter()
    for _ in range(15):
        key = b"k%02d" % rng.randrange(25)
        write = ("Put", {"value": b"%d" % rng.randrange(9) * 300}) if rng.random() < 0.8 else ("DeleteRange", {})
        revision = (port.call(write[0], key=key, **write[1])).response.header.revision

    def read(method, fields, max_bytes):
        monkeypatch.setattr(large_read_queue, "SMALL_READ_BYTES", max_bytes)
        monkeypatch.setattr(large_read_queue, "SHORT_READ_BYTES", max_bytes)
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

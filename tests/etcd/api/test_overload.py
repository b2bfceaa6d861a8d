"""More load than the node can serve does not lower the rate of successes, and a load that fits is served whole.

The real link and procedures run in virtual time. The node is a model with a fixed rate, which serves every request in
order, so that only the port decides which calls are served. `tests/simulator/` has the port with a real node.
"""

import random
from collections import Counter, deque
from functools import partial
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader
from danube_raft.etcd.api import execution, procedure, unary
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow import batcher, call_queue, cpu_queue, node_link, upload_queue
from danube_raft.etcd.api.flow.large_read_queue import LONG_READ, WaitForMemory
from danube_raft.etcd.api.procedure import NodeRequest
from danube_raft.etcd.grpc import exchange
from danube_raft.etcd.grpc.exchange import Caller, ignore
from danube_raft.etcd.grpc.limits import MESSAGE_START_BYTES
from danube_raft.flow.ticket import REQUEST_OVERHEAD_BYTES
from danube_raft.node.handler import FromClient
from danube_raft.node.transport.client_port import split_by_caller
from danube_raft.wire import codec
from danube_raft.wire.client import CONSISTENCY, LINEARIZABLE, OP, REQUEST_ID, STALE, TIMEOUT_MS, VERSION
from danube_raft.wire.declarations import READ, WRITE
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, GetOp, PutOp
from tests.etcd.api.fake_link import FakeNodeCall
from tests.simulator.schedule import SECOND, Schedule
from tests.simulator.virtual_loop import VirtualLoop
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import series

CAPACITY_PER_S = 20
NETWORK_DELAY_S = 0.02
PUT = NodeRequest(PutOp(key=b"a", value=b""))
UNLOCK = [PUT]
"""The steps of a call that counts as a release."""
RANGE = NodeRequest(EMPTY_RANGE_READ, STALE)
LARGE_GET = NodeRequest(GetOp(b"a"), STALE)
"""The node responds at once, and the port needs the time for the translation."""
COMPUTATION = "as much CPU time as a large get"
STEPS_BY_BOTTLENECK = {"node": [PUT], "replies": [LARGE_GET]}
REJECTED = call_queue.TOO_MANY_REQUESTS


class ModelNode:
    """Replaces the link's socket."""

    is_closed = is_blocked = False

    def __init__(self, loop):
        self._loop, self._node_queue = loop, deque()
        self.timeouts_ms = []
        self.capacity_per_s = CAPACITY_PER_S
        self.fsync_s = 0.0
        """A served request also waits for the fsync in progress, and then for its own."""
        self.hangs_linearizable_reads = False
        self.resumes_at = 0.0
        """Nothing is served before this time."""
        self.busy_s = 0.0

    def connect(self, config, address, keys, callbacks):
        self._callbacks = callbacks
        return self

    def receive(self):
        """Do nothing, because `_respond` delivers the replies."""

    def send(self, user, body):
        messages = split_by_caller(FromClient((b"link", user, b""), body))
        for request in codec.unpack_stream(b"".join(message.body for message in messages)):
            self.timeouts_ms.append(request[TIMEOUT_MS])
            if self.hangs_linearizable_reads:
                if request[CONSISTENCY] == LINEARIZABLE:
                    self._loop.call_later(request[TIMEOUT_MS] / 1_000, self._respond, request, NoLeader.code)
                else:
                    self._loop.call_soon(self._respond, request, 0)
            elif request[OP] == "get":
                self._loop.call_soon(self._respond, request, 0, bytes(3_000))
            else:
                if not self._node_queue:
                    self._serve_later()
                self._node_queue.append(request)
        return True

    def _serve_later(self):
        self._loop.call_at(max(self._loop.time(), self.resumes_at) + 1 / self.capacity_per_s, self._serve_next)

    def _serve_next(self):
        request = self._node_queue.popleft()
        self.busy_s += 1 / self.capacity_per_s
        if self.fsync_s:
            self._loop.call_at((self._loop.time() // self.fsync_s + 2) * self.fsync_s, self._respond, request, 0)
        else:
            self._respond(request, 0)
        if self._node_queue:
            self._serve_later()

    def _respond(self, request, status, result=""):
        body = codec.pack((VERSION, request[REQUEST_ID], status, 1, 1, 1, 1, result, None))
        self._callbacks.on_message(body)


class Connection(exchange.Connection):
    def __init__(self, user=b""):
        super().__init__(Caller(host="client"))
        self.user = user


class Port:
    """A port that shares its CPU with the node. Its windows are scaled down with the node's rate."""

    def __init__(self, monkeypatch, capacity_per_s=CAPACITY_PER_S):
        self.loop, self.cpu_s = VirtualLoop(Schedule()), 0.0
        for module in (batcher, call_queue, node_link, execution, unary, upload_queue):
            monkeypatch.setattr(module, "monotonic", self.loop.time)
        monkeypatch.setattr(cpu_queue, "thread_time", lambda: self.cpu_s)
        monkeypatch.setattr(call_queue, "cpu_times", lambda: (int(self.cpu_s * 1e9), int(self.node.busy_s * 1e9)))
        monkeypatch.setattr(call_queue, "MIN_WINDOW_BYTES", capacity_per_s // 10 * REQUEST_OVERHEAD_BYTES)
        monkeypatch.setattr(call_queue, "INITIAL_WINDOW_BYTES", 4 * call_queue.MIN_WINDOW_BYTES)
        self.node = ModelNode(self.loop)
        self.node.capacity_per_s = capacity_per_s
        monkeypatch.setattr(node_link, "NodeSocket", self.node.connect)
        self.loop.call_soon(self._open_link)
        self.run_until(0.001)

    def _open_link(self):
        self.link = node_link.NodeLink(Config(etcd_batch_max_ms=0), "", None)
        for queue in (self.link.uploads, *self.link.call_queues.values()):
            queue.find_user = lambda connection, _: connection.user or connection.id

    def run_until(self, time_s):
        self.loop.schedule.run_until(int(time_s * SECOND))

    def offer(self, rng, load, start_s, end_s, create_call):
        calls = []
        while (start_s := start_s + rng.expovariate(load * self.node.capacity_per_s)) < end_s:
            calls.append(create_call(start_s))
        return calls

    def assert_is_empty(self):
        link = self.link
        assert (link._pending_requests, link.memory._request_bytes_by_user) == ({}, {})
        assert not link.uploads._credit.total_bytes
        assert not link.large_reads.backlogs.total_bytes
        for queue in (link.uploads, *link.call_queues.values()):
            assert (queue.lines, queue.window.used, queue._load_by_user) == ({}, 0, {})


@pytest.fixture
def port(monkeypatch):
    return Port(monkeypatch)


class Call:
    """A unary call whose client cancels it after `timeout_s`. A long message arrives when it has credit."""

    def __init__(self, port, steps, timeout_s, start_s=0.01, connection=None, sends_deadline=True, message_bytes=0):
        self._port, self._deadline = port, start_s + timeout_s
        self.started_at, self.on_finish = start_s, lambda: None
        self.outcome = self.ended_at = None
        connection = connection or Connection()
        self.exchange = SimpleNamespace(
            headers=SimpleNamespace(timeout_ms=int(1_000 * timeout_s) if sends_deadline else None),
            deadline=self._deadline if sends_deadline else None,
            connection=connection,
            caller=connection.caller,
            arrived_at=start_s,
            message_bytes=message_bytes,
            is_finished=False,
            on_close=ignore,
            withhold_credit=ignore,
            set_partial_bytes=ignore,
            grant_credit=lambda: port.loop.call_soon(lambda: self.outcome or self.on_message(steps)),
        )
        queue_kind = WRITE if PUT in steps else READ
        client = Client(port.link, b"user", holder=connection.user)
        unary.serve_unary(self._run_steps, self, client, queue_kind, lambda steps: steps is UNLOCK, is_costly=True)
        if message_bytes > MESSAGE_START_BYTES:
            port.loop.call_at(start_s, self.exchange.on_long_message, message_bytes)
        else:
            port.loop.call_at(start_s, self.on_message, steps)
        port.loop.call_at(self._deadline, lambda: self.outcome or self.exchange.on_close())

    def _run_steps(self, steps):
        for step in steps:
            if step is not COMPUTATION:
                yield step
            if step is LARGE_GET or step is COMPUTATION:
                self._port.cpu_s += 1 / CAPACITY_PER_S
                self._port.loop.pause_for(SECOND // CAPACITY_PER_S)
        return SimpleNamespace(SerializeToString=bytes, ByteSize=int)

    def finish_with_parts(self, message, on_progress):
        release = self.exchange.on_close
        self.finish()
        release()

    def finish(self, message=None, status=None, text="ok"):
        assert self.outcome is None
        self.ended_at = self._port.loop.time()
        self.outcome = text if self.ended_at + NETWORK_DELAY_S < self._deadline else "late"
        self.exchange.on_close = ignore
        self.on_finish()


def count_outcomes(calls):
    return Counter(call.outcome for call in calls)


def keep_in_flight(port, create_call, end_s):
    """A caller that sends its next call as soon as the last has ended. Returns its calls so far."""
    calls = []

    def send():
        if port.loop.time() < end_s:
            calls.append(create_call(port.loop.time() + 0.001))
            calls[-1].on_finish = send

    send()
    return calls


# ---------------------------------------------------------------- overload


@pytest.mark.parametrize("seed", series(1, long=30))
@pytest.mark.parametrize("connection_count", [1, 30, None])
@pytest.mark.parametrize("bottleneck", STEPS_BY_BOTTLENECK)
@pytest.mark.slow
def test_overload_keeps_rate_of_successes_and_ends_with_its_cause(port, bottleneck, connection_count, seed):
    rng = random.Random(f"{bottleneck} {connection_count} {seed}")
    load, timeout_s = rng.choice((1.3, 2, 5)), rng.choice((3, 5))
    connections = [Connection(b"heavy") for _ in range(connection_count or 0)]

    def create_call(start_s):
        connection = rng.choice(connections) if connections else Connection(b"heavy")
        return Call(port, STEPS_BY_BOTTLENECK[bottleneck], timeout_s, start_s, connection)

    end_s = 2 * timeout_s + 60 / load
    calls = port.offer(rng, load, 0.01, end_s, create_call)
    later_calls = port.offer(rng, 0.3, end_s + timeout_s, end_s + timeout_s + 2, create_call)
    port.run_until(end_s + 20)
    success_count = sum(call.outcome == "ok" and 2 * timeout_s < call.ended_at < end_s for call in calls)
    assert success_count / (end_s - 2 * timeout_s) >= 0.8 * CAPACITY_PER_S, f"{load=} {timeout_s=}"
    assert set(count_outcomes(later_calls)) == {"ok"}
    port.assert_is_empty()


def test_calls_wait_only_briefly_in_a_lasting_overload(port):
    calls = port.offer(random.Random(1), 5, 0.01, 15, partial(Call, port, [PUT], 5, connection=Connection()))
    port.run_until(20)
    assert max(call.ended_at - call.started_at for call in calls if call.started_at > 6) < 2.5
    assert len(port.node.timeouts_ms) == len(calls) - count_outcomes(calls)[REJECTED], "no rejected call was sent"
    report = port.link.rejections.report(20)
    assert (report["etcd_rejected_calls"], report["etcd_busiest_host"]) == (count_outcomes(calls)[REJECTED], "client")
    assert port.link.rejections.report(400)["etcd_recent_rejected_calls"] == 0


@pytest.mark.parametrize("connection_count", [1, 100])
@pytest.mark.parametrize("bottleneck", STEPS_BY_BOTTLENECK)
def test_heavy_user_does_not_delay_a_light_one(port, bottleneck, connection_count):
    rng, create_call = random.Random(1), partial(Call, port, STEPS_BY_BOTTLENECK[bottleneck])
    connections = [Connection(b"heavy") for _ in range(connection_count)]
    port.offer(rng, 5, 0.01, 12, lambda start_s: create_call(5, start_s, rng.choice(connections)))
    light_calls = port.offer(rng, 0.2, 0.01, 12, partial(create_call, 2, connection=Connection(b"light")))
    port.run_until(15)
    assert set(count_outcomes(light_calls)) == {"ok"}


def test_release_is_served_while_its_connection_overloads_the_node(port):
    port.link.memory.request_bytes = 200_000
    rng, connection = random.Random(1), Connection()
    puts = port.offer(rng, 5, 0.01, 8, partial(Call, port, [PUT], 2, connection=connection))
    releases = port.offer(rng, 0.2, 0.01, 8, partial(Call, port, UNLOCK, 2, connection=connection))
    port.run_until(11)
    assert count_outcomes(puts)["ok"] < len(puts) / 2
    assert set(count_outcomes(releases)) == {"ok"}
    port.assert_is_empty()


WAITER_KEY = b"/lock/1a2b3c4d5e6f70"
RESIGNATION = {
    "compare": [{"key": WAITER_KEY, "target": 1, "create_revision": 5}],
    "success": [{"request_delete_range": {"key": WAITER_KEY}}],
}


@pytest.mark.parametrize(
    ("path", "fields", "is_release"),
    [
        ("/etcdserverpb.KV/DeleteRange", {"key": WAITER_KEY}, True),
        ("/etcdserverpb.KV/DeleteRange", {"key": b"/jobs/123"}, False),
        ("/etcdserverpb.KV/DeleteRange", {"key": b"/jobs/1700000000000"}, False),
        ("/etcdserverpb.KV/DeleteRange", {"key": b"/jobs/1700000000000000"}, False),
        ("/etcdserverpb.KV/DeleteRange", {"key": b"/images/1d5f3e0a9b7c"}, False),
        ("/etcdserverpb.KV/DeleteRange", {"key": WAITER_KEY, "range_end": b"z"}, False),
        ("/etcdserverpb.KV/Txn", RESIGNATION, True),
        ("/etcdserverpb.KV/Txn", RESIGNATION | {"success": [{"request_put": {"key": WAITER_KEY}}]}, False),
        ("/etcdserverpb.Lease/LeaseRevoke", {"ID": 7}, True),
        ("/v3lockpb.Lock/Unlock", {"key": b"/lock/7"}, True),
        ("/v3electionpb.Election/Resign", {"leader": {"key": b"/lock/7", "rev": 5}}, True),
    ],
)
async def test_only_releases_pass_the_waiting_writes(path, fields, is_release):
    call = FakeNodeCall(path)
    call.link.call_queues[WRITE].window.limit = 0
    call.send(end=True, **fields)
    assert len(call.link.requests) == is_release


def test_light_lists_are_served_beside_lists_that_never_complete(port):
    def list_pages(page_count):
        return [WaitForMemory(LONG_READ), RANGE] * page_count

    connection = Connection()
    for number in range(100):
        Call(port, list_pages(3 * CAPACITY_PER_S), 2, 0.01 + 0.17 * number, connection)
    light_calls = [Call(port, list_pages(1), 2, 0.5 + number) for number in range(17)]
    port.run_until(20)
    assert count_outcomes(light_calls) == {"ok": 17}


def test_cost_of_service_does_not_grow_with_waiters(monkeypatch):
    def count_lines(waiter_count):
        port, connection = Port(monkeypatch), Connection()
        for number in range(waiter_count):
            # Timers with the same time collide in the virtual loop.
            Call(port, [PUT], 30 + number / 500, connection=connection)
        port.run_until(1.5)
        return count_executed_lines(partial(port.run_until, 2.5))

    assert count_lines(800) < 1.15 * count_lines(80)


@pytest.mark.parametrize("is_same_connection", [True, False])
def test_overload_with_short_deadlines_rejects_no_patient_burst(port, is_same_connection):
    connection = Connection()
    port.offer(random.Random(1), 4, 0.01, 12, partial(Call, port, [PUT], 1, connection=connection))
    calls = [Call(port, [PUT], 30, 4, connection if is_same_connection else Connection()) for _ in range(200)]
    port.run_until(30)
    assert set(count_outcomes(calls)) == {"ok"}


@pytest.mark.slow
def test_rejections_end_although_callers_retry_at_once(monkeypatch):
    """The closed loop fits its deadlines, but an outage makes it lose calls."""
    port = Port(monkeypatch, capacity_per_s=100)
    port.node.resumes_at = 6
    port.link.call_queues[WRITE].window.maximum = 50 * REQUEST_OVERHEAD_BYTES
    create_call = partial(Call, port, [PUT], 5, connection=Connection())
    callers = [keep_in_flight(port, create_call, 40) for _ in range(300)]
    port.run_until(50)
    calls = [call for calls in callers for call in calls]
    assert REJECTED in count_outcomes(calls)
    assert set(count_outcomes(call for call in calls if call.started_at > 30)) == {"ok"}


@pytest.mark.slow
@pytest.mark.parametrize("fsync_s", [0.3, 1.5])
def test_window_recovers_if_latency_rises_during_an_overload(monkeypatch, fsync_s):
    port = Port(monkeypatch, capacity_per_s=200)
    port.loop.call_at(10, setattr, port.node, "fsync_s", fsync_s)
    calls = port.offer(random.Random(1), 1.5, 0.01, 45, partial(Call, port, [PUT], 7, connection=Connection()))
    port.run_until(45)
    assert sum(call.outcome == "ok" and call.ended_at > 25 for call in calls) >= 0.6 * 20 * port.node.capacity_per_s


def test_stale_reads_do_not_wait_for_reads_that_lack_a_quorum(port):
    port.node.hangs_linearizable_reads = True
    rng, connection = random.Random(1), Connection()
    port.offer(rng, 2, 0.01, 30, partial(Call, port, [procedure.READ_BARRIER], 5, connection=connection))
    calls = port.offer(rng, 1, 0.01, 30, partial(Call, port, [RANGE], 1, connection=connection))
    port.run_until(36)
    assert set(count_outcomes(calls)) == {"ok"}


# ---------------------------------------------------------------- loads that fit


def test_burst_is_served_in_order_and_sent_once(port):
    connection = Connection()
    calls = [Call(port, [PUT], 32, connection=connection) for _ in range(30 * CAPACITY_PER_S)]
    port.run_until(34)
    assert set(count_outcomes(calls)) == {"ok"}
    assert calls == sorted(calls, key=lambda call: call.ended_at)
    assert len(port.node.timeouts_ms) == len(calls)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(12, long=300))
def test_load_that_fits_its_deadlines_is_served_whole(monkeypatch, seed):
    """The reference is the node without a port: it is always busy, and adds at most two fsyncs and a pause."""
    rng = random.Random(seed)
    port = Port(monkeypatch, rng.choice((50, 200)))
    node, timeout_s = port.node, rng.choice((2, 5, 10))
    fault = rng.choice(("none", "slow disk", "disk slows down", "election"))
    fsync_s = rng.uniform(0.05, 0.2) * timeout_s if "disk" in fault else 0
    pause_s = rng.uniform(0.1, 0.4) * timeout_s if fault == "election" else 0
    fault_at = 0 if fault == "slow disk" else rng.uniform(0, timeout_s)
    port.loop.call_at(fault_at, vars(node).update, {"fsync_s": fsync_s, "resumes_at": fault_at + pause_s})

    usable_s = min(timeout_s, procedure.NODE_REQUEST_TIMEOUT_MS / 1_000) - NETWORK_DELAY_S - 2 * fsync_s - pause_s
    call_count = max(5, int(rng.uniform(0.5, 0.95) * usable_s * node.capacity_per_s))
    # Turns serve a burst as fast as its order of arrival does, but a closed loop only if connections are equal.
    connections = [Connection() for _ in range(rng.choice((1, 5, call_count)))]
    sends_deadline, end_s = rng.random() < 0.7, rng.choice((0.002, 3 * timeout_s))
    callers = [
        keep_in_flight(
            port, partial(Call, port, [PUT], timeout_s, connection=connection, sends_deadline=sends_deadline), end_s
        )
        for connection in (connections * call_count)[: call_count - call_count % len(connections)]
    ]
    print(f"{fault=} {timeout_s=} {fsync_s=:.2f} {fault_at=:.1f} {call_count=} {len(connections)=} {end_s=}")
    port.run_until(5 * timeout_s)
    assert set(count_outcomes(call for calls in callers for call in calls)) == {"ok"}


def test_burst_after_an_outage_is_served_whole(monkeypatch):
    port = Port(monkeypatch, capacity_per_s=1_000)
    port.node.resumes_at = 8
    create_call = partial(Call, port, [PUT], 2, connection=Connection())
    port.offer(random.Random(1), 0.02, 0.01, 10, create_call)
    calls = [create_call(8.3) for _ in range(1_400)]
    port.run_until(12)
    assert set(count_outcomes(calls)) == {"ok"}


def test_cancelled_burst_costs_the_next_burst_nothing(port):
    create_call = partial(Call, port, [PUT], connection=Connection(), sends_deadline=False)
    for _ in range(40):
        create_call(1)
    calls = [create_call(30, 0.02) for _ in range(100)]
    port.run_until(20)
    assert set(count_outcomes(calls)) == {"ok"}


# ---------------------------------------------------------------- memory and long messages


def test_full_account_rejects_new_calls_but_not_those_of_a_light_user(port):
    port.link.memory.request_bytes = 500_000
    connections = [Connection(b"heavy") for _ in range(100)]
    calls = [Call(port, [PUT], 30, connection=each, message_bytes=8_000) for each in connections]
    light_calls = [Call(port, [PUT], 30, 0.02, Connection(b"light")) for _ in range(5)]
    port.run_until(0.03)
    assert 40 < count_outcomes(calls)[REJECTED] < 60
    port.run_until(30)
    assert (set(count_outcomes(calls)), set(count_outcomes(light_calls))) == ({"ok", REJECTED}, {"ok"})
    port.assert_is_empty()


def test_long_messages_wait_at_their_client(port):
    port.link.memory.request_bytes = 1 << 20
    connection = Connection()
    calls = [Call(port, [PUT], 30, connection=connection, message_bytes=1 << 20) for _ in range(60)]
    port.run_until(30)
    assert set(count_outcomes(calls)) == {"ok"}
    port.assert_is_empty()


@pytest.mark.parametrize("user", [b"", b"fleet"])
def test_uploads_of_many_connections_stay_within_their_memory(port, user):
    port.link.memory.request_bytes = 40 << 20
    calls = [Call(port, [PUT], 30, connection=Connection(user), message_bytes=1 << 20) for _ in range(200)]
    for step in range(1, 100):
        port.run_until(step / 5)
        assert port.link.uploads._credit.total_bytes <= 21 << 20
    assert set(count_outcomes(calls)) == {"ok"}


def test_overload_of_long_messages_keeps_rate_of_successes(port):
    port.link.memory.request_bytes = 8 << 20
    create_call = partial(Call, port, [PUT], 3, connection=Connection(), message_bytes=10_000)
    calls = port.offer(random.Random(1), 5, 0.01, 20, create_call)
    port.run_until(25)
    assert sum(call.outcome == "ok" and 10 < call.ended_at < 20 for call in calls) >= 0.8 * 10 * CAPACITY_PER_S
    port.assert_is_empty()


def _start_slow_upload(port, connection, duration_s):
    """An upload of 1 MiB that never falls silent."""
    call = Call(port, [PUT], 60, connection=connection, message_bytes=1 << 20)

    def arrive():
        connection.received_at = 0.0
        call.on_message([PUT])

    def grant_credit():
        port.loop.call_later(0.3, setattr, connection, "received_at", float("inf"))
        port.loop.call_later(duration_s, arrive)

    call.exchange.grant_credit = grant_credit
    return call


def test_slow_uploads_keep_to_their_memory_and_delay_no_smaller_one_of_their_user(port):
    port.link.memory.request_bytes = 24 << 20
    slow_calls = [_start_slow_upload(port, Connection(b"fleet"), 8) for _ in range(30)]
    call = Call(port, [PUT], 1, 1.5, Connection(b"fleet"), message_bytes=100_000)
    for step in range(1, 50):
        port.run_until(step)
        assert port.link.uploads._credit.total_bytes < 8 << 20
    assert set(count_outcomes([call, *slow_calls])) == {"ok"}


@pytest.mark.parametrize("other_user", [b"frozen", b"other"])
@pytest.mark.parametrize("connection_count", [1, 100])
def test_clients_that_stop_sending_their_long_messages_block_no_other(port, other_user, connection_count):
    port.link.memory.request_bytes = 100 << 20
    connections = [Connection(b"frozen") for _ in range(connection_count)]
    for connection in connections * (100 // connection_count):
        Call(port, [PUT], 20, connection=connection, message_bytes=1 << 20).exchange.grant_credit = ignore
    create_call = partial(Call, port, [PUT], 2, connection=Connection(other_user))
    calls = [create_call(0.5 + number, message_bytes=size) for number, size in enumerate([0, 1 << 20] * 5)]
    calls += port.offer(random.Random(1), 0.5, 0.5, 15, create_call)
    port.run_until(21)
    assert set(count_outcomes(calls)) == {"ok"}
    port.assert_is_empty()


def test_write_with_a_timeout_of_its_own_stays_in_the_window(port):
    port.node.resumes_at, connection = 10, Connection()
    port.link.call_queues[WRITE].window.maximum = 20 * REQUEST_OVERHEAD_BYTES
    for _ in range(100):
        Call(port, [PUT._replace(timeout_ms=procedure.WAIT_UNTIL_CLIENT_DEADLINE), PUT], 30, connection=connection)
    port.run_until(5)
    assert len(port.node.timeouts_ms) <= 20


# ---------------------------------------------------------------- deadlines and CPU time


def test_each_request_has_remaining_time_of_its_call(port):
    Call(port, [PUT] * 10, 0.13)
    port.run_until(1)
    assert port.node.timeouts_ms == pytest.approx([130, 80, 30], abs=1)


@pytest.mark.parametrize("sends_deadline", [True, False])
def test_only_cleanup_outlives_its_call(port, sends_deadline):
    Call(port, [PUT, PUT], 0.02, sends_deadline=sends_deadline)
    port.run_until(1)
    assert len(port.node.timeouts_ms) == 1
    Call(port, [PUT, PUT._replace(is_cleanup=True)], 0.02, 2, sends_deadline=sends_deadline)
    port.run_until(3)
    assert port.node.timeouts_ms[2:] == [60_000]


def test_more_connections_gain_a_user_no_cpu_time(monkeypatch):
    port = Port(monkeypatch, capacity_per_s=1_000)
    create_call = partial(Call, port, [COMPUTATION], 10, message_bytes=MESSAGE_START_BYTES + 1)
    for _ in range(20):
        create_call(0.01, Connection(b"heavy"))
    light_call = create_call(0.011, Connection(b"light"))
    port.run_until(10)
    assert light_call.ended_at < 5 / CAPACITY_PER_S


def test_long_computation_is_skipped_if_its_call_has_ended(monkeypatch):
    port = Port(monkeypatch, capacity_per_s=1_000)
    calls = [Call(port, [COMPUTATION], 0.5, message_bytes=MESSAGE_START_BYTES + 1) for _ in range(50)]
    port.run_until(10)
    assert all(call.outcome for call in calls)
    assert port.cpu_s < 0.6
    port.assert_is_empty()

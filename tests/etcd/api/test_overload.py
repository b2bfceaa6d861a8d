"""More load than the node can serve does not lower the rate of successes, and a load that fits is served whole.

The real link and procedures run in virtual time. The node is a model with a fixed rate and a short queue, so that only
the port decides which requests are served.
"""

import math
import random
from collections import Counter, deque
from functools import partial
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader, Overloaded
from danube_raft.etcd.api import execution, messages, procedure, redirects, txn, unary
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow import backlog, call_queue, call_window, cpu_turns, node_link, reply_queue
from danube_raft.etcd.api.flow.large_read_queue import LONG_READ, WaitForMemory
from danube_raft.etcd.api.flow.shared_lists import ListShare
from danube_raft.etcd.api.procedure import NodeRequest
from danube_raft.etcd.grpc.exchange import Caller
from danube_raft.kv.fair_share import limit_with_reserve
from danube_raft.node.handler import Credentials, FromClient, pack_caller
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
NODE_SLOTS = 8
NETWORK_DELAY_S = 0.06
PUT = NodeRequest(PutOp(key=b"a", value=b""))
UNLOCK = [PUT]
"""The steps of a call that counts as a release."""
RANGE = NodeRequest(EMPTY_RANGE_READ, STALE)
LARGE_GET = NodeRequest(GetOp(b"a"), STALE)
"""The node responds at once, and the port needs the time for the translation."""
STEPS_BY_QUEUE = {"writes": [PUT], "lane": [WaitForMemory(LONG_READ), RANGE], "replies": [LARGE_GET]}
CPU_TURN = cpu_turns.TakeCpuTurn(lambda: 1 / CAPACITY_PER_S)
LONG_COMPUTATION_S = 0.5
LONG_CPU_TURN = cpu_turns.TakeCpuTurn(lambda: LONG_COMPUTATION_S)


class ModelNode:
    """Replaces the link's socket."""

    is_closed = is_blocked = False

    def __init__(self, loop):
        self._loop, self._node_queue = loop, deque()
        self.slot_count, self.timeouts_ms = NODE_SLOTS, []
        self.capacity_per_s = CAPACITY_PER_S
        self.fsync_s = 0.0
        """A served request also waits for the fsync in progress, and then for its own."""
        self._syncing_count = 0
        self.hangs_linearizable_reads = False
        self.resumes_at = 0.0
        """Nothing is served before this time."""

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
            elif len(self._node_queue) + self._syncing_count >= self.slot_count:
                self._loop.call_soon(self._respond, request, Overloaded.code)
            else:
                if not self._node_queue:
                    self._serve_later()
                self._node_queue.append(request)
        return True

    def _serve_later(self):
        self._loop.call_at(max(self._loop.time(), self.resumes_at) + 1 / self.capacity_per_s, self._serve_next)

    def _serve_next(self):
        request = self._node_queue.popleft()
        if self.fsync_s:
            self._syncing_count += 1
            self._loop.call_at((self._loop.time() // self.fsync_s + 2) * self.fsync_s, self._complete_sync, request)
        else:
            self._respond(request, 0)
        if self._node_queue:
            self._serve_later()

    def _complete_sync(self, request):
        self._syncing_count -= 1
        self._respond(request, 0)

    def _respond(self, request, status, result=""):
        body = codec.pack((VERSION, request[REQUEST_ID], status, 1, 1, 1, 1, result, None))
        self._callbacks.on_message(body)


class Connection:
    """Only an identity."""


class Port:
    def __init__(self, monkeypatch):
        self.loop, self.cpu_s = VirtualLoop(Schedule()), 0.0
        for module in (call_queue, node_link, execution):
            monkeypatch.setattr(module, "monotonic", self.loop.time)
        monkeypatch.setattr(backlog, "uniform", random.Random(1).uniform)
        for module in (cpu_turns, reply_queue):
            monkeypatch.setattr(module, "thread_time", lambda: self.cpu_s)
        monkeypatch.setattr(call_window, "cpu_times", lambda: (int(self.cpu_s * 1e9), 0))
        self.node = ModelNode(self.loop)
        monkeypatch.setattr(node_link, "NodeSocket", self.node.connect)
        self.loop.call_soon(self._open_link)
        self.run_until(0.001)

    def _open_link(self):
        self.link = node_link.NodeLink(Config(etcd_batch_max_ms=0), "", None)

    def run_until(self, time_s):
        self.loop.schedule.run_until(int(time_s * SECOND))

    def offer(self, rng, load, start_s, end_s, create_call):
        calls = []
        while (start_s := start_s + rng.expovariate(load * self.node.capacity_per_s)) < end_s:
            calls.append(create_call(start_s))
        return calls


@pytest.fixture
def port(monkeypatch):
    return Port(monkeypatch)


class Call:
    """A unary call whose client cancels it after `timeout_s`."""

    def __init__(
        self, port, steps, timeout_s, start_s=0.01, connection=None, sends_deadline=True, message_bytes=0, token=b""
    ):
        self._port, self._deadline = port, start_s + timeout_s
        self.started_at, self.on_finish = start_s, lambda: None
        self.outcome = self.ended_at = None
        self.exchange = SimpleNamespace(
            headers=SimpleNamespace(timeout_ms=int(1_000 * timeout_s) if sends_deadline else None),
            deadline=self._deadline if sends_deadline else None,
            connection=connection or Connection(),
            caller=Caller(host="client"),
            arrived_at=start_s,
            message_bytes=message_bytes,
            is_finished=True,
        )
        queue_kind = WRITE if isinstance(steps, list) and steps[0] is PUT else READ
        user = pack_caller(Credentials(has_open_access=False, token=token).pack()) if token else b"user"
        unary.serve_unary(self._run_steps, self, Client(port.link, user), queue_kind, lambda steps: steps is UNLOCK)
        port.loop.call_at(start_s, self.on_message, steps)
        port.loop.call_at(self._deadline, lambda: self.outcome or self.exchange.on_close())

    def _run_steps(self, steps):
        for step in steps:
            yield step
            if step is LARGE_GET or step is CPU_TURN:
                self._port.cpu_s += 1 / CAPACITY_PER_S
                self._port.loop.pause_for(SECOND // CAPACITY_PER_S)
            elif step is LONG_CPU_TURN:
                self._port.cpu_s += LONG_COMPUTATION_S
                self._port.loop.pause_for(int(SECOND * LONG_COMPUTATION_S))
        return SimpleNamespace(SerializeToString=bytes)

    def finish(self, message=None, status=None, text="ok"):
        assert self.outcome is None
        self.ended_at = self._port.loop.time()
        self.outcome = text if self.ended_at + NETWORK_DELAY_S < self._deadline else "late"
        self.on_finish()


def count_outcomes(calls):
    return Counter(call.outcome for call in calls)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=10))
@pytest.mark.parametrize("connection_count", [1, 30, None])
@pytest.mark.parametrize("sends_deadline", [True, False])
@pytest.mark.parametrize("queue", ["calls", *STEPS_BY_QUEUE])
def test_overload_keeps_rate_of_successes_and_ends_with_its_cause(port, queue, sends_deadline, connection_count, seed):
    if queue == "calls":
        fix_write_window(port, 4)
    rng = random.Random(f"{queue} {sends_deadline} {connection_count} {seed}")
    load, timeout_s = rng.choice((1.3, 2, 4, 10)), rng.choice((1, 2, 3))
    connections = [Connection() for _ in range(connection_count or 0)] or [None]

    def create_call(start_s):
        return Call(port, STEPS_BY_QUEUE.get(queue, [PUT]), timeout_s, start_s, rng.choice(connections), sends_deadline)

    end_s = 2 * timeout_s + 60 / load
    calls = port.offer(rng, load, 0.01, end_s, create_call)
    later_calls = port.offer(rng, 0.3, end_s + timeout_s, end_s + timeout_s + 2, create_call)
    port.run_until(end_s + 20)
    success_count = sum(call.outcome == "ok" and 2 * timeout_s < call.ended_at < end_s for call in calls)
    rate_fraction = success_count / (end_s - 2 * timeout_s) / CAPACITY_PER_S
    print(f"{queue=} {sends_deadline=} {connection_count=} {load=} {timeout_s=} {rate_fraction=:.2f}")
    assert rate_fraction >= 0.8
    assert set(count_outcomes(later_calls)) == {"ok"}
    assert (port.link._queued_bytes, port.link._pending_requests, port.link._backlog.queues) == (0, {}, {})
    for each in port.link.call_queues.values():
        assert (each.waiting_count, each.waiting_bytes, each.window.load) == (0, 0, 0)


@pytest.mark.parametrize("queue", STEPS_BY_QUEUE)
def test_overloading_connection_does_not_delay_another(port, queue):
    rng, create_call = random.Random(1), partial(Call, port, STEPS_BY_QUEUE[queue], 2)
    port.offer(rng, 5, 0.01, 8, partial(create_call, connection=Connection()))
    light_calls = port.offer(rng, 0.2, 0.01, 8, partial(create_call, connection=Connection()))
    port.run_until(11)
    assert set(count_outcomes(light_calls)) == {"ok"}


@pytest.mark.parametrize("waits_in_call_queue", [True, False])
def test_release_is_served_while_its_connection_overloads_the_node(port, waits_in_call_queue):
    fix_write_window(port, 4 if waits_in_call_queue else math.inf)
    rng, connection = random.Random(1), Connection()
    puts = port.offer(rng, 5, 0.01, 8, partial(Call, port, [PUT], 2, connection=connection))
    releases = port.offer(rng, 0.2, 0.01, 8, partial(Call, port, UNLOCK, 2, connection=connection))
    port.run_until(11)
    assert count_outcomes(puts)["ok"] < len(puts) / 2
    assert set(count_outcomes(releases)) == {"ok"}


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
    call.link.call_queues[WRITE]._remaining_starts = 0
    call.send(end=True, **fields)
    assert len(call.link.requests) == is_release


def list_pages(page_count):
    return [WaitForMemory(LONG_READ), RANGE] * page_count


@pytest.mark.parametrize("sends_deadline", [True, False])
def test_light_lists_are_served_beside_lists_that_never_complete(port, sends_deadline):
    create_call = partial(Call, port, timeout_s=2, sends_deadline=sends_deadline)
    connection = Connection()
    for number in range(100):
        create_call(list_pages(3 * CAPACITY_PER_S), start_s=0.01 + 0.17 * number, connection=connection)
    light_calls = [create_call(list_pages(1), start_s=0.5 + number) for number in range(17)]
    port.run_until(20)
    assert count_outcomes(light_calls) == {"ok": 17}


@pytest.mark.parametrize("queue", ["lane", "replies"])
def test_urgent_lists_overtake_patient_lists_after_cancellations(port, queue):
    create_call = partial(Call, port, STEPS_BY_QUEUE[queue], connection=Connection())
    patient_calls = [create_call(60, 0.01 + number / (4 * CAPACITY_PER_S)) for number in range(7 * CAPACITY_PER_S)]
    for number in range(8):
        create_call(0.5, 2.1 + number / 2, sends_deadline=False)
    urgent_calls = [create_call(1, 3 + number / 4) for number in range(7)]
    port.run_until(30)
    assert count_outcomes(urgent_calls) == {"ok": 7}
    assert set(count_outcomes(patient_calls)) == {"ok"}


@pytest.mark.slow
def test_overload_does_not_end_the_sharing_of_lists(port):
    """A read costs ten times as much as reusing a response, and the revision changes constantly."""

    def current_reply():
        return VERSION, 0, 0, 1, 1, 1, port.loop.time()

    def list_steps():
        ticket = ListShare(b"list", EMPTY_RANGE_READ, current_reply())
        yield WaitForMemory(LONG_READ, ticket=ticket)
        if ticket.find_outcome() is None:
            reply = current_reply()
            yield from [RANGE] * 9
            ticket.share(reply, None)
        yield RANGE

    calls = port.offer(random.Random(1), 2, 0.01, 60, lambda start_s: Call(port, list_steps(), 15, start_s))
    port.run_until(60)
    rate_fraction = sum(call.outcome == "ok" and call.ended_at > 35 for call in calls) / 25 / CAPACITY_PER_S
    print(f"{rate_fraction=:.2f}")
    assert rate_fraction >= 0.5


@pytest.mark.parametrize("queue", ["writes", "lane"])
def test_cost_of_service_does_not_grow_with_waiters(monkeypatch, queue):
    def count_lines(waiter_count):
        port = Port(monkeypatch)
        for number in range(waiter_count):
            # Timers with the same time collide in the virtual loop.
            Call(port, STEPS_BY_QUEUE[queue], 30 + number / 500)
        port.run_until(1.5)
        return count_executed_lines(partial(port.run_until, 2.5))

    few_lines, many_lines = count_lines(80), count_lines(800)
    print(f"{queue=} {few_lines=} {many_lines=}")
    assert many_lines < 1.15 * few_lines


@pytest.mark.slow
def test_burst_is_served_in_order_without_periodic_resends(port):
    connection = Connection()
    calls = [Call(port, [PUT], 34, connection=connection) for _ in range(30 * CAPACITY_PER_S)]
    port.run_until(34)
    assert set(count_outcomes(calls)) == {"ok"}
    assert calls == sorted(calls, key=lambda call: call.ended_at)
    timed_release_count = 30 / backlog.RELEASE_INTERVAL_S * 1.15
    assert len(port.node.timeouts_ms) <= 2 * len(calls) + timed_release_count


def keep_in_flight(port, create_call, end_s):
    """A caller that sends its next call as soon as the last has ended. Returns its calls so far."""
    calls = []

    def send():
        if port.loop.time() < end_s:
            calls.append(create_call(port.loop.time() + 0.001))
            calls[-1].on_finish = send

    send()
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(12, long=300))
def test_load_that_fits_its_deadlines_is_served_whole(port, seed):
    """The reference is the node without a port: it is always busy, and adds at most two fsyncs and a pause."""
    rng, node = random.Random(seed), port.node
    node.capacity_per_s = rng.choice((50, 200))
    timeout_s = rng.choice((2, 5, 10))
    fault = rng.choice(("none", "slow disk", "disk slows down", "election"))
    fsync_s = rng.uniform(0.05, 0.2) * timeout_s if "disk" in fault else 0
    pause_s = rng.uniform(0.1, 0.4) * timeout_s if fault == "election" else 0
    node.slot_count = 2_500 if fsync_s else rng.choice((100, 2_500))
    fault_at = 0 if fault == "slow disk" else rng.uniform(0, timeout_s)
    port.loop.call_at(fault_at, vars(node).update, {"fsync_s": fsync_s, "resumes_at": fault_at + pause_s})

    usable_s = min(timeout_s, procedure.NODE_REQUEST_TIMEOUT_MS / 1_000) - NETWORK_DELAY_S - 2 * fsync_s - pause_s
    if node.slot_count < usable_s * node.capacity_per_s:
        # A request that the node has rejected waits only until then, and may need a second attempt.
        usable_s -= min(timeout_s / 2, node_link.MAX_RESERVED_TIME_S) + node.slot_count / node.capacity_per_s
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


def test_burst_after_an_outage_is_served_whole(port):
    port.node.resumes_at, port.node.capacity_per_s, port.node.slot_count = 8, 1_000, 2_500
    create_call = partial(Call, port, [PUT], 2, connection=Connection())
    port.offer(random.Random(1), 0.02, 0.01, 10, create_call)
    calls = [create_call(8.3) for _ in range(1_400)]
    port.run_until(12)
    assert set(count_outcomes(calls)) == {"ok"}


def test_cancelled_burst_costs_the_next_burst_nothing(port):
    fix_write_window(port, 8)
    connection = Connection()
    for _ in range(40):
        Call(port, [PUT], 1, connection=connection, sends_deadline=False)
    calls = [Call(port, [PUT], 30, 0.02, connection, sends_deadline=False) for _ in range(100)]
    calls += port.offer(
        random.Random(1), 0.2, 0.02, 8, partial(Call, port, [PUT], 30, connection=connection, sends_deadline=False)
    )
    port.run_until(20)
    assert set(count_outcomes(calls)) == {"ok"}


@pytest.mark.parametrize("is_same_connection", [True, False])
def test_overload_with_short_deadlines_rejects_no_patient_burst(port, is_same_connection):
    fix_write_window(port, 4)
    connection = Connection()
    port.offer(random.Random(1), 4, 0.01, 12, partial(Call, port, [PUT], 1, connection=connection))
    calls = [Call(port, [PUT], 30, 4, connection if is_same_connection else Connection()) for _ in range(60)]
    port.run_until(20)
    assert set(count_outcomes(calls)) == {"ok"}


@pytest.mark.slow
def test_rejections_end_although_callers_retry_at_once(port):
    """The closed loop fits its deadlines, but an outage makes it lose calls."""
    port.node.resumes_at, port.node.capacity_per_s, port.node.slot_count = 6, 200, 100
    create_call = partial(Call, port, [PUT], 5, connection=Connection())
    callers = [keep_in_flight(port, create_call, 50) for _ in range(640)]
    port.run_until(60)
    calls = [call for calls in callers for call in calls]
    assert call_queue.TOO_MANY_REQUESTS in count_outcomes(calls)
    assert set(count_outcomes(call for call in calls if call.started_at > 35)) == {"ok"}


@pytest.mark.slow
@pytest.mark.parametrize("fsync_s", [0.3, 1.5])
def test_window_recovers_if_latency_rises_during_an_overload(port, monkeypatch, fsync_s):
    monkeypatch.setattr(call_window, "cpu_times", lambda: (0, int(port.loop.time() * 1e9)))
    node = port.node
    node.capacity_per_s, node.slot_count = 300, 2_500
    port.loop.call_at(15, setattr, node, "fsync_s", fsync_s)
    calls = port.offer(random.Random(1), 1.5, 0.01, 60, partial(Call, port, [PUT], 7, connection=Connection()))
    port.run_until(60)
    # With the slower disk, the smallest window would give less than 30 %.
    assert sum(call.outcome == "ok" and call.ended_at > 40 for call in calls) >= 0.6 * 20 * node.capacity_per_s


@pytest.mark.parametrize(("is_short_of_cpu", "knows_fault"), [(False, False), (True, True)])
def test_stale_reads_do_not_wait_for_reads_that_lack_a_quorum(port, monkeypatch, is_short_of_cpu, knows_fault):
    monkeypatch.setattr(call_window, "cpu_times", lambda: (0, int(is_short_of_cpu * port.loop.time() * 1e9)))
    port.link.call_queues[READ].can_node_serve = lambda: not knows_fault
    port.node.hangs_linearizable_reads = True
    rng, connection = random.Random(1), Connection()
    port.offer(rng, 0.25, 0.01, 30, partial(Call, port, [procedure.READ_BARRIER], 5, connection=connection))
    calls = port.offer(rng, 1, 0.01, 30, partial(Call, port, [RANGE], 1, connection=connection))
    port.run_until(36)
    assert set(count_outcomes(calls)) == {"ok"}


@pytest.mark.parametrize(("iteration_count", "waits"), [(1, False), (20, True)])
def test_bursts_wait_only_if_the_port_does_not_catch_up_with_its_sockets(port, iteration_count, waits):
    connection, queue, waiting_counts = Connection(), port.link.call_queues[WRITE], []
    for _ in range(2):
        Call(port, [PUT], 5, 0.01, connection)

    def receive_many_calls(remaining_count):
        for _ in range(300):
            call = Call(port, [PUT], 50, 40, connection)
            call.on_message([PUT])
        waiting_counts.append(queue.waiting_count)
        if remaining_count > 1:
            port.loop.pause_for(SECOND // 100)
            port.loop.call_soon(receive_many_calls, remaining_count - 1)

    port.loop.call_at(0.02, receive_many_calls, iteration_count)
    port.run_until(0.3)
    assert bool(waiting_counts[-1]) == waits


def test_overload_of_large_calls_moves_from_the_node_to_the_port(port, monkeypatch):
    monkeypatch.setattr(call_window, "cpu_times", lambda: (0, int(port.loop.time() * 1e9)))
    port.node.slot_count = 2_500
    create_call = partial(Call, port, [PUT], 2, message_bytes=256 << 10)
    port.offer(random.Random(1), 3, 0.01, 30, partial(create_call, connection=Connection()))
    light_call = Call(port, [PUT], 2, 28)
    port.run_until(32)
    assert light_call.outcome == "ok"


def test_small_call_does_not_wait_for_large_calls_that_are_in_time(port, monkeypatch):
    monkeypatch.setattr(call_window, "cpu_times", lambda: (0, int(port.loop.time() * 1e9)))
    port.node.slot_count, connection = 2_500, Connection()
    for _ in range(60):
        keep_in_flight(port, partial(Call, port, [PUT], 30, connection=connection, message_bytes=1 << 20), 15)
    port.run_until(12)
    assert not port.link.call_queues[WRITE].must_wait(connection)


def fix_write_window(port, limit):
    queue = port.link.call_queues[WRITE]
    queue.window.limit = limit
    queue._adapt_window = lambda *_, **__: None


def test_small_calls_do_not_run_at_the_pace_of_large_ones(port):
    fix_write_window(port, 40)
    port.node.slot_count = 100
    for _ in range(50):
        Call(port, [PUT], 30, connection=port, message_bytes=1 << 20)
    connection = Connection()
    calls = [Call(port, [PUT], 30, 0.02, connection) for _ in range(20)]
    port.run_until(1.3)
    assert set(count_outcomes(calls)) == {"ok"}


@pytest.mark.parametrize("seed", series(5, long=100))
def test_burst_beyond_the_limits_is_served_whole_and_in_order(monkeypatch, seed):
    rng = random.Random(seed)
    max_count, max_bytes = rng.choice(((60, 10**9), (10**6, 1_000_000)))
    monkeypatch.setattr(node_link, "MAX_PENDING_REQUESTS", max_count)
    monkeypatch.setattr(node_link, "MAX_QUEUE_BYTES", max_bytes)
    port = Port(monkeypatch)
    port.node.slot_count = 1_000
    fix_write_window(port, 4)
    queue = port.link.call_queues[WRITE]
    sends_deadline = rng.random() < 0.5
    bursts = [[] for _ in range(rng.randint(1, 5))]
    connections = [Connection() for _ in bursts]
    for number in range(300):
        # Like a port that is short of CPU, this one takes in calls only a little faster than the node serves them.
        start_s = 0.01 + number / (1.1 * CAPACITY_PER_S) - min(number, 50) / (1.2 * CAPACITY_PER_S)
        index, size_bytes = rng.randrange(len(bursts)), rng.randint(5_000, 50_000)
        bursts[index].append(Call(port, [PUT], 30, start_s, connections[index], sends_deadline, size_bytes))

    has_reached_limit = False
    for step in range(1, 400):
        port.run_until(step / 20)
        assert queue.waiting_count <= limit_with_reserve(max_count)
        assert queue.waiting_bytes <= limit_with_reserve(max_bytes)
        has_reached_limit |= min(port.link._measure_free_space()) <= 0
    assert has_reached_limit
    for calls in bursts:
        assert set(count_outcomes(calls)) == {"ok"}
        assert calls == sorted(calls, key=lambda call: call.ended_at)


@pytest.mark.parametrize("connection_count", [4, 10])
def test_connections_take_turns_while_an_overload_without_losses_fills_the_port(monkeypatch, connection_count):
    monkeypatch.setattr(node_link, "MAX_PENDING_REQUESTS", 100)
    port = Port(monkeypatch)
    fix_write_window(port, 4)
    rng = random.Random(1)
    connections = [Connection() for _ in range(connection_count)]
    port.offer(rng, 3, 0.01, 20, lambda start_s: Call(port, [PUT], 60, start_s, rng.choice(connections)))
    light_calls = [Call(port, [PUT], 60, start_s) for start_s in range(5, 15)]

    port.run_until(40)
    assert set(count_outcomes(light_calls)) == {"ok"}
    assert max(call.ended_at - call.started_at for call in light_calls) < 3


def test_full_port_rejects_new_calls_after_losses_but_not_another_connection(monkeypatch):
    monkeypatch.setattr(node_link, "MAX_QUEUE_BYTES", 500_000)
    port = Port(monkeypatch)
    port.node.slot_count = 100
    fix_write_window(port, 4)
    monkeypatch.setattr(port.link.call_queues[WRITE]._patience, "estimate_s", lambda *_: 30)
    connection = Connection()
    calls = [Call(port, [PUT], 30, connection=connection, message_bytes=100_000) for _ in range(20)]
    light_calls = [Call(port, [PUT], 30, 0.02) for _ in range(10)]
    port.run_until(5)
    assert count_outcomes(calls) == {"ok": 6, call_queue.TOO_MANY_REQUESTS: 14}
    assert set(count_outcomes(light_calls)) == {"ok"}
    assert len(port.node.timeouts_ms) == 16, "a rejected call never reaches the node"
    assert port.link.rejections.report(5) == {
        "etcd_rejected_calls": 14,
        "etcd_recent_rejected_calls": 14,
        "etcd_busiest_host": "client",
        "etcd_busiest_host_rejected_calls": 14,
    }
    assert port.link.rejections.report(400)["etcd_recent_rejected_calls"] == 0


@pytest.mark.parametrize(("timeout_s", "wait_s"), [(1, 0.5), (10, 8.5), (34, 32.5)])
def test_call_waits_for_room_until_near_its_deadline(port, timeout_s, wait_s):
    port.node.slot_count = 0
    call = Call(port, [PUT], timeout_s)
    port.run_until(40)
    assert (call.outcome, call.ended_at) == ("etcdserver: too many requests", pytest.approx(wait_s, abs=0.02))
    assert max(port.node.timeouts_ms) <= 7_000
    assert port.node.timeouts_ms[-1] == pytest.approx(1_000 * (timeout_s - wait_s), abs=60)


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


def test_long_computations_of_many_connections_do_not_delay_a_small_call(port):
    heavy_calls = [Call(port, [CPU_TURN, RANGE], timeout_s=10) for _ in range(NODE_SLOTS * 5)]
    light_call = Call(port, [PUT], timeout_s=10, start_s=0.02)
    port.run_until(10)
    assert set(count_outcomes([*heavy_calls, light_call])) == {"ok"}
    assert light_call.ended_at < 10 / CAPACITY_PER_S


def test_writes_of_a_connection_do_not_overtake_its_long_computations(port):
    connection = Connection()
    all_steps = [CPU_TURN, PUT], [PUT], [CPU_TURN, PUT], [CPU_TURN, PUT], [PUT], [PUT]
    calls = [Call(port, steps, timeout_s=10, connection=connection) for steps in all_steps]
    read = Call(port, [RANGE], timeout_s=10, connection=connection)
    port.run_until(10)
    assert set(count_outcomes(calls)) == {"ok"}
    assert sorted([*calls, read], key=lambda call: call.ended_at) == [read, *calls]
    assert port.link.cpu_turns.followers_by_connection == {}


def test_long_computation_is_skipped_if_its_call_has_ended(port):
    calls = [Call(port, [CPU_TURN, RANGE], timeout_s=0.5) for _ in range(100)]
    port.run_until(10)
    assert all(call.outcome for call in calls)
    assert port.cpu_s < 0.6
    assert port.link.call_queues[READ].window.load == 0


def test_computation_that_cannot_end_in_time_is_rejected(port):
    call = Call(port, [LONG_CPU_TURN, PUT], timeout_s=LONG_COMPUTATION_S / 2)
    port.run_until(1)
    assert call.outcome == call_queue.TOO_MANY_REQUESTS
    assert port.cpu_s == 0


def test_short_computation_starts_shortly_before_its_deadline(port):
    Call(port, [LONG_CPU_TURN], timeout_s=10)
    Call(port, [cpu_turns.TakeCpuTurn(lambda: 0.001), PUT], timeout_s=LONG_COMPUTATION_S + 0.045)
    port.run_until(1)
    assert len(port.node.timeouts_ms) == 1


def test_more_connections_gain_a_user_no_cpu_turns(port):
    for _ in range(20):
        Call(port, [CPU_TURN], timeout_s=10, token=b"heavy")
    light_call = Call(port, [CPU_TURN], timeout_s=10, start_s=0.011, token=b"light")
    port.run_until(10)
    assert light_call.ended_at < 5 / CAPACITY_PER_S


@pytest.fixture
def busy_port(port, monkeypatch):
    """A port whose clock advances during a computation."""
    loop = port.loop
    monkeypatch.setattr(loop, "time", lambda: max(loop.schedule.now, loop._paused_until) / SECOND)
    return port


def test_pause_grows_with_the_long_requests_that_the_node_has(busy_port, monkeypatch):
    monkeypatch.setattr(busy_port.node, "_respond", lambda *_: None)
    for _ in range(6):
        Call(busy_port, [LONG_CPU_TURN, RANGE], timeout_s=10, token=b"heavy")
    for number in range(20):
        Call(busy_port, [PUT], timeout_s=10, start_s=0.2 * number, token=b"light")
    busy_port.run_until(3.5)
    assert busy_port.cpu_s <= 5 * LONG_COMPUTATION_S
    busy_port.run_until(6.5)
    assert busy_port.cpu_s == 6 * LONG_COMPUTATION_S


@pytest.mark.parametrize(("token", "has_pauses"), [(b"heavy", False), (b"light", True)])
def test_long_computations_pause_only_beside_another_user(busy_port, token, has_pauses):
    port = busy_port
    heavy_calls = [Call(port, [LONG_CPU_TURN], timeout_s=10, token=b"heavy") for _ in range(6)]
    Call(port, [PUT], timeout_s=10, start_s=0.6, token=token)
    port.run_until(10)
    paused_s = heavy_calls[-1].ended_at - port.cpu_s
    assert set(count_outcomes(heavy_calls)) == {"ok"}
    assert (paused_s > 0.1) == has_pauses
    assert paused_s < port.cpu_s / 4


@pytest.mark.parametrize(("width", "must_wait"), [(22, False), (23, True)])
def test_large_transaction_waits_for_cpu_time_before_its_translation(width, must_wait):
    gets = [{"request_range": {"key": b"a"}}] * width
    request = messages.TxnRequest(success=[{"request_txn": {"success": gets}}] * width)
    assert isinstance(next(txn.txn(request)), cpu_turns.TakeCpuTurn) == must_wait
    assert redirects.is_leader_needed(txn.txn, request)

"""More load than the node can serve does not lower the rate of successes in any queue of the port.

The real link and procedures run in virtual time. The node is a model with a fixed rate and a short queue, so that only
the port decides which requests are served.
"""

import random
from collections import Counter, deque
from functools import partial
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.errors import Overloaded
from danube_raft.etcd.api import service
from danube_raft.etcd.api.flow import backlog, node_link, reply_queue
from danube_raft.etcd.api.flow.shared_lists import ListTicket
from danube_raft.etcd.api.flow.turns import LONG_LANE, TakeTurn
from danube_raft.etcd.api.service import Client, NodeRequest
from danube_raft.node.handler import FromClient
from danube_raft.node.transport.client_port import split_by_caller
from danube_raft.wire import codec
from danube_raft.wire.client import OP, REQUEST_ID, STALE, TIMEOUT_MS, VERSION
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, GetOp, PutOp
from tests.simulator.schedule import SECOND, Schedule
from tests.simulator.virtual_loop import VirtualLoop
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import series

CAPACITY_PER_S = 20
NODE_SLOTS = 8
NETWORK_DELAY_S = 0.06
PUT = NodeRequest(PutOp(key=b"a", value=b""))
RANGE = NodeRequest(EMPTY_RANGE_READ, STALE)
LARGE_GET = NodeRequest(GetOp(b"a"), STALE)
"""The node responds at once, and the port needs the time for the translation."""
STEPS_BY_QUEUE = {"backlog": [PUT], "lane": [TakeTurn(LONG_LANE), RANGE], "replies": [LARGE_GET]}


class ModelNode:
    """Replaces the link's socket."""

    is_closed = is_blocked = False

    def __init__(self, loop):
        self._loop, self._node_queue = loop, deque()
        self.slot_count, self.timeouts_ms = NODE_SLOTS, []

    def connect(self, config, address, keys, callbacks):
        self._callbacks = callbacks
        return self

    def receive(self):
        """Do nothing, because `_respond` delivers the replies."""

    def send(self, user, body):
        messages = split_by_caller(FromClient((b"link", user, b""), body))
        for request in codec.unpack_stream(b"".join(message.body for message in messages)):
            self.timeouts_ms.append(request[TIMEOUT_MS])
            if request[OP] == "get":
                self._loop.call_soon(self._respond, request, 0, bytes(3_000))
            elif len(self._node_queue) >= self.slot_count:
                self._loop.call_soon(self._respond, request, Overloaded.code)
            else:
                if not self._node_queue:
                    self._loop.call_later(1 / CAPACITY_PER_S, self._serve_next)
                self._node_queue.append(request)
        return True

    def _serve_next(self):
        self._respond(self._node_queue.popleft(), 0)
        if self._node_queue:
            self._loop.call_later(1 / CAPACITY_PER_S, self._serve_next)

    def _respond(self, request, status, result=""):
        body = codec.pack((VERSION, request[REQUEST_ID], status, 1, 1, 1, 1, result, None))
        self._callbacks.on_message(body)


class Connection:
    """Only an identity."""


class Port:
    def __init__(self, monkeypatch):
        self.loop, self.cpu_s = VirtualLoop(Schedule()), 0.0
        for module in (node_link, service):
            monkeypatch.setattr(module, "monotonic", self.loop.time)
        monkeypatch.setattr(backlog, "uniform", random.Random(1).uniform)
        monkeypatch.setattr(reply_queue, "thread_time", lambda: self.cpu_s)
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
        while (start_s := start_s + rng.expovariate(load * CAPACITY_PER_S)) < end_s:
            calls.append(create_call(start_s))
        return calls


@pytest.fixture
def port(monkeypatch):
    return Port(monkeypatch)


class Call:
    """A unary call whose client cancels it after `timeout_s`."""

    def __init__(self, port, steps, timeout_s, start_s=0.01, connection=None, sends_deadline=True):
        self._port, self._deadline = port, start_s + timeout_s
        self.outcome = self.ended_at = None
        self.exchange = SimpleNamespace(
            headers=SimpleNamespace(timeout_ms=int(1_000 * timeout_s) if sends_deadline else None),
            deadline=self._deadline if sends_deadline else None,
            connection=connection or Connection(),
            message_bytes=0,
            is_finished=True,
        )
        service.serve_unary(self._run_steps, self, Client(port.link, b"user"))
        port.loop.call_at(start_s, self.on_message, steps)
        port.loop.call_at(self._deadline, lambda: self.outcome or self.exchange.on_close())

    def _run_steps(self, steps):
        for step in steps:
            yield step
            if step is LARGE_GET:
                self._port.cpu_s += 1 / CAPACITY_PER_S
                self._port.loop.pause_for(SECOND // CAPACITY_PER_S)
        return SimpleNamespace(SerializeToString=bytes)

    def finish(self, message=None, status=None, text="ok"):
        assert self.outcome is None
        self.ended_at = self._port.loop.time()
        self.outcome = text if self.ended_at + NETWORK_DELAY_S < self._deadline else "late"


def count_outcomes(calls):
    return Counter(call.outcome for call in calls)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=10))
@pytest.mark.parametrize("connection_count", [1, 30, None])
@pytest.mark.parametrize("sends_deadline", [True, False])
@pytest.mark.parametrize("queue", STEPS_BY_QUEUE)
def test_overload_keeps_rate_of_successes_and_ends_with_its_cause(port, queue, sends_deadline, connection_count, seed):
    rng = random.Random(f"{queue} {sends_deadline} {connection_count} {seed}")
    load, timeout_s = rng.choice((1.3, 2, 4, 10)), rng.choice((1, 2, 3))
    connections = [Connection() for _ in range(connection_count or 0)] or [None]

    def create_call(start_s):
        return Call(port, STEPS_BY_QUEUE[queue], timeout_s, start_s, rng.choice(connections), sends_deadline)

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


@pytest.mark.parametrize("queue", STEPS_BY_QUEUE)
def test_overloading_connection_does_not_delay_another(port, queue):
    rng, create_call = random.Random(1), partial(Call, port, STEPS_BY_QUEUE[queue], 2)
    port.offer(rng, 5, 0.01, 8, partial(create_call, connection=Connection()))
    light_calls = port.offer(rng, 0.2, 0.01, 8, partial(create_call, connection=Connection()))
    port.run_until(11)
    assert set(count_outcomes(light_calls)) == {"ok"}


@pytest.mark.slow
def test_overload_does_not_end_the_sharing_of_lists(port):
    """A read costs ten times as much as reusing a response, and the revision changes constantly."""

    def current_reply():
        return VERSION, 0, 0, 1, 1, 1, port.loop.time()

    def list_steps():
        ticket = ListTicket(b"list", EMPTY_RANGE_READ, current_reply())
        yield TakeTurn(LONG_LANE, ticket=ticket)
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


@pytest.mark.parametrize("queue", ["backlog", "lane"])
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

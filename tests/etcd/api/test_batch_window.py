"""When the requests of etcd clients wait to be batched, and that none waits forever."""

import asyncio
import itertools

import pytest
import zmq
import zmq.asyncio

from danube_raft.config import Config
from danube_raft.etcd.api.flow import batch_window, node_link
from danube_raft.etcd.api.flow.batch_window import BatchWindow
from danube_raft.node.system import host
from danube_raft.wire import codec
from danube_raft.wire.client import LINEARIZABLE, OP, REQUEST_ID, STALE, VERSION
from tests.etcd.api.event_loop import next_iteration


def contended_cpu_times(percent):
    """The CPU times of a thread that spends this percentage of its time waiting for a CPU."""
    return zip(itertools.count(0, 100 - percent), itertools.count(0, percent)).__next__


def window_with_latencies(max_s, percent, base_s, typical_s, fraction=batch_window.SLOW_NETWORK_WRITE_WAIT_FRACTION):
    window = BatchWindow(max_s, fraction, contended_cpu_times(percent))
    for latency_s in (base_s, typical_s):
        window.record_latency(latency_s, 1)
    return window


def window_after_batch(percent, clients, max_s=0.1, base_s=0.002, typical_s=1.0):
    window = window_with_latencies(max_s, percent, base_s, typical_s)
    window.record_in_flight(clients)
    window.record_batch(clients, 5.0)
    return window


@pytest.mark.parametrize(
    ("percent", "clients", "max_s"),
    [(0, 1_000, 0.1), (25, 1_000, 0.1), (90, 1, 0.1), (90, 1_000, 0)],
    ids=["idle CPUs", "little contention", "one client", "disabled"],
)
def test_batch_waits_only_under_cpu_contention_with_batching_enabled(percent, clients, max_s):
    assert window_after_batch(percent, clients, max_s).target_size == 0


def test_batch_wait_grows_with_client_count_and_cpu_contention():
    windows = [window_after_batch(*case) for case in ((50, 3), (50, 30), (80, 30), (80, 3_000))]
    waits = [window.closes_at - 5.0 for window in windows]
    assert 0 < waits[0] < 0.002 < waits[1] < waits[2] < waits[3] == pytest.approx(0.1)
    assert [window.target_size for window in windows] == [2, 18, 18, 1_800]


@pytest.mark.parametrize(("base_s", "wait_s"), [(0.005, 0.1), (0.06, 0.03), (0.5, 0.1)])
def test_slow_network_caps_wait_at_half_the_base_latency(base_s, wait_s):
    assert window_after_batch(90, 300, base_s=base_s).closes_at - 5.0 == pytest.approx(wait_s)


def test_batch_does_not_wait_on_slow_network_with_idle_cpus():
    assert window_after_batch(10, 300, base_s=0.06).target_size == 0


@pytest.mark.parametrize(
    ("term", "was_alone", "wait_s"),
    [(1, False, 0.1), (2, False, 0.03), (1, True, 0.03)],
    ids=["sustained load", "new leader", "slower network"],
)
def test_base_latency_rises_only_with_new_term_or_lone_write(term, was_alone, wait_s):
    window = window_after_batch(90, 300, typical_s=0.06)
    window.record_latency(0.06, term, was_alone)
    window.record_in_flight(300)
    window.record_batch(300, 3_600.0)
    assert window.closes_at - 3_600.0 == pytest.approx(wait_s)


def test_missing_cpu_statistics_mean_no_contention():
    window = BatchWindow(0.1, 0.5, lambda: (0, 0))
    window.record_in_flight(30)
    window.record_batch(30, 5.0)
    assert window.target_size == 0


def test_cpu_times_never_decrease():
    before, after = host.cpu_times(), host.cpu_times()
    assert 0 <= before[0] <= after[0]
    assert 0 <= before[1] <= after[1]


class FakeKvServer:
    """The other end of a link on an overloaded host."""

    status = 0
    consistency = LINEARIZABLE

    def __enter__(self):
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        port = self._socket.bind_to_random_port("tcp://127.0.0.1")
        self.link = node_link.NodeLink(Config(), f"tcp://127.0.0.1:{port}", None)
        self._responses = asyncio.Queue()
        return self

    def __exit__(self, *_):
        self.link.close()
        self._context.destroy(linger=0)

    async def restart(self):
        """Drop the link's connection, and listen on the same port again."""
        address = self._socket.last_endpoint
        self._socket.close(linger=0)
        await asyncio.to_thread(self._context.term)
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.bind(address)

    async def request(self, *ops):
        """Send each request in its own event-loop iteration."""
        for op in ops:
            self._send(op)
            await next_iteration()

    def _send(self, op):
        self.link.request(b"", op, (), self._responses.put_nowait, self.consistency if op == "get" else None)

    async def receive_batch(self):
        """The operations of the next batch. Only puts and gets receive a response."""
        identity, body = await asyncio.wait_for(self._socket.recv_multipart(), 10)
        requests = list(codec.unpack_stream(body))
        for request in requests:
            if request[OP] in ("put", "get"):
                reply = codec.pack((VERSION, request[REQUEST_ID], self.status, 1, 1, 1, 1))
                await self._socket.send_multipart([identity, reply])
                await asyncio.wait_for(self._responses.get(), 10)
        return [request[OP] for request in requests]

    async def send_together(self, *ops):
        """Send these requests together, so that the link counts that many clients."""
        for op in ops:
            self._send(op)
        assert await self.receive_batch() == list(ops)


@pytest.fixture
def node(monkeypatch):
    """A node whose clients' batch window never closes, unless a test changes the window."""
    monkeypatch.setattr(batch_window, "WAIT_PER_CLIENT_S", 1_000)
    monkeypatch.setattr(node_link, "BatchWindow", lambda *_: window_with_latencies(1_000, 80, 0, 1e9))
    return FakeKvServer()


@pytest.mark.parametrize("op", ["put", "get"])
async def test_batch_is_flushed_once_most_clients_have_queued_a_request(node, op):
    with node:
        await node.send_together(*[op] * 10)
        await node.request(*[op] * 6)
        assert await node.receive_batch() == [op] * 6


@pytest.mark.parametrize(
    ("clients", "consistency", "base_s"),
    [(1, LINEARIZABLE, 0), (10, STALE, 0), (10, LINEARIZABLE, 0.06)],
    ids=["single reader", "serializable", "slow network"],
)
async def test_read_is_not_held(node, monkeypatch, clients, consistency, base_s):
    def create_window(_, fraction, __):
        window = window_with_latencies(1_000, 80, base_s, 1e9, fraction)
        window.record_latency = lambda *_: None
        return window

    monkeypatch.setattr(node_link, "BatchWindow", create_window)
    node.consistency = consistency
    with node:
        await node.send_together(*["get"] * clients)
        await node.request("get", "get")
        assert await node.receive_batch() == ["get"]


async def test_write_overtakes_held_reads(node):
    with node:
        await node.send_together(*["get"] * 10)
        await node.request("get", "put")
        assert await node.receive_batch() == ["put"]


async def test_read_overtakes_held_writes_and_leaves_their_window_open(node):
    with node:
        await node.send_together(*["put"] * 10)
        await node.request("put", "get")
        assert await node.receive_batch() == ["get"]
        await node.request(*["put"] * 5)
        assert await node.receive_batch() == ["put"] * 6


@pytest.mark.parametrize(("op", "abandoned_op"), [("put", "delete"), ("get", "range")])
async def test_abandoned_held_request_is_never_sent(node, op, abandoned_op):
    with node:
        await node.send_together(*[op] * 10)
        replies = []
        node.link.abandon(node.link.request(b"", abandoned_op, (), replies.append, LINEARIZABLE))
        await node.request(*[op] * 6)
        assert await node.receive_batch() == [op] * 6
        assert replies == [node_link.CONNECTION_LOST_REPLY]
        assert not any(batcher.pending_count for batcher in node.link._batchers)


async def test_held_write_fails_with_the_connection_and_is_never_sent(node):
    with node:
        await node.send_together(*["put"] * 10)
        reply = asyncio.get_running_loop().create_future()
        node.link.request(b"", "delete", (), reply.set_result)
        await node.restart()
        assert await asyncio.wait_for(reply, 10) == node_link.CONNECTION_LOST_REPLY
        await node.send_together(*["put"] * 6)
        assert not node.link._unsent


@pytest.mark.parametrize(("status", "sample_count"), [(0, 1), (1, 0)], ids=["applied", "rejected"])
async def test_one_successful_write_of_a_batch_is_timed(node, monkeypatch, status, sample_count):
    samples = []
    with node:
        monkeypatch.setattr(BatchWindow, "record_latency", lambda _, latency_s, *__: samples.append(latency_s))
        node.status = status
        await node.send_together(*["put"] * 10)
    assert len(samples) == sample_count


async def test_pending_reads_and_polls_do_not_delay_writes(node):
    with node:
        await node.send_together("leadership_poll", *["watch_poll", "range"] * 10)
        await node.request("put")
        assert await node.receive_batch() == ["put"]


async def test_watch_flow_control_message_is_not_held(node):
    with node:
        await node.send_together(*["put"] * 10)
        await node.request("put")
        node.link.send_one_way(b"", "watch_credit", 1, 0)
        assert await node.receive_batch() == ["watch_credit"]


@pytest.mark.parametrize("op", ["put", "delete"], ids=["idle clients", "blocked clients"])
async def test_later_batches_do_not_wait_for_clients_that_became_idle(node, monkeypatch, op):
    with node:
        with monkeypatch.context() as patch:
            patch.setattr(batch_window, "WAIT_PER_CLIENT_S", 0.001)
            await node.send_together(*[op] * 10)
        for _ in range(3):
            await node.request("put")
            assert await node.receive_batch() == ["put"]

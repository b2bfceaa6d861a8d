"""A light client's latency does not grow with the queue of a heavy client, on either port.

The real link and procedures run on a stepped node. Time is virtual: it advances with each record that a client gets.
"""

import random
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.etcd.api import kv, lease, messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow import cpu_queue, large_read_queue, node_link, node_socket
from danube_raft.node.handler import CLIENTS, INTERNAL_IDENTITY_PREFIX, KV, Credentials, FromClient, pack_caller
from danube_raft.node.transport.client_port import split_by_caller
from danube_raft.wire import codec, local
from danube_raft.wire.client import LINEARIZABLE, REPLY_REQUEST_ID, REPLY_RESULT, REPLY_STATUS
from danube_raft.wire.lease_operations import LeaseKeepAliveOp
from tests.etcd.api.event_loop import next_iteration
from tests.support.stepped.stepped_node import CLUSTER_ID, SteppedNode
from tests.support.suite.seeds import series

KEY_COUNT = 100
LIST_S = 0.005
"""The virtual time for a list of all keys."""
LISTS_PER_ITERATION = 3
LEASE_ID = 7
USER = pack_caller(Credentials(has_open_access=True).pack())
ETCD_REQUESTS = {
    "get": (kv.read_range, messages.RangeRequest(key=b"k000")),
    "put": (kv.put, messages.PutRequest(key=b"other")),
    "list": (kv.read_range, messages.RangeRequest(key=b"k", range_end=b"l")),
    "renew": (partial(lease._try_renewal, requested_at=0.0), [LEASE_ID]),
}
NATIVE_REQUESTS = {
    "get": ("get", "k000"),
    "put": ("put", "other", b""),
    "list": ("range", "k"),
    "renew": (LeaseKeepAliveOp.declaration.name, [LEASE_ID]),
}


class Ports:
    """Both ports of a node. In each step, every process runs one event-loop iteration."""

    def __init__(self, monkeypatch, **settings):
        self.now_s = 0.0
        monkeypatch.setattr(cpu_queue, "thread_time", lambda: self.now_s)
        for module in (node_link, node_socket):
            monkeypatch.setattr(module, "monotonic", lambda: 0.0)
        config = Config(turn_work_max=2 * LISTS_PER_ITERATION * KEY_COUNT, etcd_batch_max_ms=0, **settings)
        self.node = SteppedNode(config)
        self.node.advance(1_000)
        self.node.call("txn", (), [("put", f"k{number:03}", bytes(20)) for number in range(KEY_COUNT)])
        self.node.call("lease_grant", 5_000, LEASE_ID)
        self.link = node_link.NodeLink(config, "inproc://node", None)
        self._socket = self.link._socket._context.socket(zmq.ROUTER)
        self._socket.bind("inproc://node")
        self.native_callbacks, self.errors = {}, []

    def close(self):
        self._socket.close(0)
        self.link.close()
        self.node.close()

    async def run(self, step_count):
        for _ in range(step_count):
            while self._socket.poll(0):
                identity, *callers, body = self._socket.recv_multipart()
                for message in split_by_caller(FromClient((INTERNAL_IDENTITY_PREFIX + identity, *callers), body)):
                    self.node.kv.receive(CLIENTS, message, self.node.now)
            self.node.step(KV)
            self.node.paused = {KV}
            self.node.settle()
            while self.node.replies:
                self._deliver(*self.node.replies.popitem())
            await next_iteration()
        assert not self.errors

    def _deliver(self, envelope, replies):
        if USER in envelope:
            identity = envelope[0].removeprefix(INTERNAL_IDENTITY_PREFIX)
            self._socket.send_multipart([identity, *envelope[1:], b"".join(map(codec.pack, replies))])
            return
        for reply in replies:
            assert not reply[REPLY_STATUS]
            self.native_callbacks[reply[REPLY_REQUEST_ID]](reply)


class Connection:
    """A client that keeps `depth` requests in flight."""

    def __init__(self, ports, kind, depth=1, is_native=False):
        self._ports, self.kind, self._is_native = ports, kind, is_native
        self.id = 2 * id(self) + 1
        self.latencies_s = []
        for _ in range(depth):
            self._send()

    def _send(self):
        ports = self._ports
        on_result = partial(self._receive, self.kind, ports.now_s)
        if self._is_native:
            envelope = b"%d" % id(self), b""
            request_id = ports.node.send(*NATIVE_REQUESTS[self.kind], envelope=envelope, consistency=LINEARIZABLE)
            ports.native_callbacks[request_id] = on_result
        else:
            service, request = ETCD_REQUESTS[self.kind]
            # Renewals are batched across connections, so they belong to none.
            exchange = (
                None if self.kind == "renew" else SimpleNamespace(connection=self, message_bytes=0, deadline=None)
            )
            Client(ports.link, USER).run(service(request), on_result, ports.errors.append, exchange)

    def _receive(self, kind, sent_at, result):
        self._ports.now_s += LIST_S if kind == "list" else LIST_S / KEY_COUNT
        self.latencies_s.append(self._ports.now_s - sent_at)
        if isinstance(result, large_read_queue.LargeResult):
            result.read.release()
        self._send()

    def assert_served_within(self, list_count):
        assert len(self.latencies_s) >= 2
        assert max(self.latencies_s) <= list_count * LIST_S


class Watcher(Connection):
    """A client whose latency is the time from another client's put to its event."""

    def __init__(self, ports, value_bytes, is_native=False):
        self._key, self._value = f"watched{is_native}", bytes(value_bytes)
        arguments = self._key, ports.node.kv.replica.machine.revision + 1
        if is_native:
            request_id = ports.node.send("watch_key", *arguments, envelope=(b"watcher", b""))
            ports.native_callbacks[request_id] = self._receive_frame
        else:
            ports.link.watch(USER, "watch_key", arguments, self._receive_frame)
        super().__init__(ports, "watch")

    def _send(self):
        self._sent_at = self._ports.now_s
        self._ports.native_callbacks[self._ports.node.send("put", self._key, self._value)] = lambda _: None

    def _receive_frame(self, reply):
        has_events = reply[REPLY_RESULT] == 0
        if has_events:
            self._receive(self.kind, self._sent_at, reply)


@pytest.mark.parametrize("seed", series(8, long=200))
@pytest.mark.slow
async def test_light_clients_do_not_wait_for_heavy_queues(monkeypatch, seed):
    rng = random.Random(seed)
    with closing(Ports(monkeypatch)) as ports:
        heavy_clients = [
            Connection(ports, rng.choice(("get", "list")), rng.choice((60, 300)), is_native=rng.random() < 0.4)
            for _ in range(rng.randint(1, 3))
        ]
        await ports.run(rng.randrange(20))
        light_clients = [
            Connection(ports, rng.choice(("get", "put", "list")), is_native=rng.random() < 0.3) for _ in range(4)
        ]
        for is_native in (False, True):
            light_clients.append(Connection(ports, "renew", is_native=is_native))
            light_clients.append(Watcher(ports, rng.choice((10, 5_000)), is_native))
        for client in heavy_clients:
            client.kind = "list"
        await ports.run(60)
        for client in light_clients:
            client.assert_served_within(45 if client.kind == "list" else 30)
        assert all(client.latencies_s for client in heavy_clients)


@pytest.mark.parametrize("kind", ["get", "put", "list", "renew"])
async def test_port_serves_light_client_between_large_replies(monkeypatch, kind):
    with closing(Ports(monkeypatch)) as ports:
        Connection(ports, "list", 100)
        await ports.run(20)
        light_client = Connection(ports, kind)
        await ports.run(30)
        light_client.assert_served_within(7 if kind == "list" else 5)


async def test_stream_of_events_yields_to_the_event_loop(monkeypatch):
    with closing(Ports(monkeypatch, drain_max_ms=100)) as ports:
        frames = []
        monkeypatch.setattr(node_socket, "monotonic", lambda: 0.03 * len(frames))
        watch_id = ports.link.watch(USER, "watch_key", ("k",), frames.append)
        ports.link._send_batch()
        *envelope, _ = ports._socket.recv_multipart(zmq.NOBLOCK)
        for revision in range(10):
            ports._deliver(envelope, [(1, watch_id, 0, CLUSTER_ID, 1, 1, revision, 1, revision)])
        ports.link._socket.receive()
        assert len(frames) == 4
        await ports.run(3)
        assert [frame[-1] for frame in frames] == list(range(10))


async def test_cheap_reads_get_the_same_time_as_expensive_ones(monkeypatch):
    with closing(Ports(monkeypatch)) as ports:
        lists, gets = Connection(ports, "list", 100, is_native=True), Connection(ports, "get", 100)
        await ports.run(40)
        assert 4 < len(gets.latencies_s) / len(lists.latencies_s) < 7


async def test_large_read_overtakes_the_turns_of_a_heavy_client(monkeypatch):
    monkeypatch.setattr(large_read_queue, "SMALL_READ_BYTES", 1_000)
    with closing(Ports(monkeypatch)) as ports:
        Connection(ports, "list", 100)
        await ports.run(20)
        light_client = Connection(ports, "list")
        await ports.run(50)
        light_client.assert_served_within(10)


async def test_reads_of_all_connections_share_a_read_index_round(monkeypatch):
    with closing(Ports(monkeypatch)) as ports:
        ports.node.sent.clear()
        clients = [Connection(ports, "get") for _ in range(10)]
        await ports.run(20)
        assert 2 <= ports.node.sent[local.ReadIndex] <= min(len(client.latencies_s) for client in clients) + 1

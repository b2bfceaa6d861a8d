"""The event loop and its sockets: drain before work, one send per edge, and how a port handles bad frames."""

import ctypes
import errno
import itertools
import os
import random
import socket
import threading
import time
from collections import Counter

import psutil
import pytest
import zmq

from danube_raft.config import NEVER, Config
from danube_raft.errors import DiskFailed, DiskFull, Fatal, PortInUse
from danube_raft.node.handler import (
    INTERNAL_IDENTITY_PREFIX,
    KV,
    SEVERAL_CALLERS,
    SUPERVISOR,
    ClientDisconnected,
    ClientQueueFull,
    Handler,
    LinkDown,
    OpenPort,
    SetPeers,
    ToPeer,
)
from danube_raft.node.transport.client_port import ClientPort, InternalPort
from danube_raft.node.transport.local_edge import LocalEdge, close_context, open_context
from danube_raft.node.transport.loop import Loop, drain
from danube_raft.node.transport.peers import PeerLinks, PeerPort
from danube_raft.wire import local, peer
from danube_raft.wire.codec import pack
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until
from tests.support.suite.skip_policy import NO_IPV6

WAIT_MS = 5_000


def free_address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
def context():
    context = open_context()
    yield context
    context.destroy(linger=0)


class RecordingHandler(Handler):
    """A handler that replies to each ReadIndex and records its calls."""

    name = "consensus"
    ready = True
    done = False

    def __init__(self):
        super().__init__()
        self.calls = []
        self.clock = []
        self.timer = NEVER

    def start(self, now):
        self.calls.append("start")

    def receive(self, edge, message, now):
        self.calls.append(f"receive {message.id}")
        self.outbox.append((edge, local.ReadReady(message.id, 0)))

    def tick(self, now):
        self.calls.append("tick")
        self.clock.append(now)
        if now >= self.timer:
            self.calls.append("timer")
            self.timer = NEVER

    def next_timer(self):
        return self.timer

    def report(self, now):
        return {"calls": len(self.calls)}

    def close(self):
        self.calls.append("close")


class LoopThread:
    """A loop running in a thread. The test holds the far ends of its edges."""

    def __init__(self, context, handler, queued_count=0):
        self.kv = LocalEdge(context, f"inproc://{KV}", True, 3)
        self.supervisor = LocalEdge(context, "inproc://supervisor", True, 3)
        loop_edges = {
            KV: LocalEdge(context, f"inproc://{KV}", False, 3),
            SUPERVISOR: LocalEdge(context, "inproc://supervisor", False, 3),
        }
        if queued_count:
            self.kv.send([local.ReadIndex(number) for number in range(queued_count)])
        self.loop = Loop(handler, loop_edges, Config())
        self.thread = threading.Thread(target=self._run, args=(loop_edges,))
        self.thread.start()

    def _run(self, loop_edges):
        self.loop.run()
        for edge in loop_edges.values():
            edge.close()

    def stop(self):
        self.supervisor.send([local.Stop()])
        self.thread.join(WAIT_MS / 1000)
        assert not self.thread.is_alive()
        self.kv.close()
        self.supervisor.close()


def test_loop_iteration_drains_input_then_ticks_once_and_sends_one_frame(context):
    handler = RecordingHandler()
    loop_thread = LoopThread(context, handler, queued_count=5)
    assert loop_thread.kv.socket.poll(WAIT_MS)
    frame = loop_thread.kv.socket.recv()
    loop_thread.stop()
    assert local.unpack(frame)[1] == [local.ReadReady(number, 0) for number in range(5)]
    assert handler.calls[:8] == ["start", "tick", *[f"receive {n}" for n in range(5)], "tick"]


def test_loop_sends_ready_before_first_progress_report(context):
    loop_thread = LoopThread(context, RecordingHandler())
    assert loop_thread.supervisor.socket.poll(WAIT_MS)
    messages = [*drain(loop_thread.supervisor)]
    loop_thread.stop()
    assert messages[:2] == [local.Ready("consensus", os.getpid()), local.ProgressReport(1)]


def test_loop_sends_status_report_with_progress_report(context):
    loop_thread = LoopThread(context, RecordingHandler())
    assert loop_thread.supervisor.socket.poll(WAIT_MS)
    messages = [*drain(loop_thread.supervisor)]
    loop_thread.stop()
    assert messages[2:3] == [local.StatusReport({"calls": 2})]


def test_supervisor_messages_reach_the_handler(context):
    handler = RecordingHandler()
    loop_thread = LoopThread(context, handler)
    assert loop_thread.supervisor.socket.poll(WAIT_MS)
    list(drain(loop_thread.supervisor))
    loop_thread.supervisor.send([local.ReadIndex(7)])
    messages = []
    until(lambda: messages.extend(drain(loop_thread.supervisor)) or local.ReadReady(7, 0) in messages, "the reply")
    loop_thread.stop()
    assert local.ReadReady(7, 0) in messages
    assert "receive 7" in handler.calls


def test_message_on_muted_socket_does_not_wake_the_loop(context):
    handler = RecordingHandler()
    handler.muted_edge = KV
    loop_thread = LoopThread(context, handler)
    assert loop_thread.supervisor.socket.poll(WAIT_MS)
    loop_thread.kv.send([local.ReadIndex(1)])
    assert not loop_thread.kv.socket.poll(50)
    loop_thread.supervisor.send([local.ReadIndex(2)])
    assert loop_thread.kv.socket.poll(WAIT_MS)
    handler.muted_edge = ""
    loop_thread.supervisor.send([local.ReadIndex(3)])
    list(drain(loop_thread.kv))
    loop_thread.kv.send([local.ReadIndex(4)])
    assert loop_thread.kv.socket.poll(WAIT_MS)
    loop_thread.stop()
    first = handler.calls.index("receive 1")
    assert handler.calls[first : first + 3] == ["receive 1", "receive 2", "tick"]


def test_timer_wakes_the_loop(context):
    handler = RecordingHandler()
    handler.timer = 0
    loop_thread = LoopThread(context, handler)
    loop_thread.kv.send([local.ReadIndex(1)])
    assert loop_thread.kv.socket.poll(WAIT_MS)
    loop_thread.stop()
    assert "timer" in handler.calls
    assert handler.clock == sorted(handler.clock)


@pytest.mark.parametrize(("frame_ms", "frame_counts"), [(10, [11, 10]), (500, [1, 1])])
def test_each_busy_edge_gets_its_own_drain_time(context, frame_ms, frame_counts):
    counts = Counter()

    class CountingHandler(RecordingHandler):
        def receive(self, edge, message, now):
            counts[edge] += 1
            self.done = True

    loop_edges = {name: LocalEdge(context, f"inproc://{name}", True, 3) for name in ("first", "second")}
    test_edges = [LocalEdge(context, f"inproc://{name}", False, 3) for name in loop_edges]
    for edge in test_edges * 30:
        edge.send([local.ReadIndex(1)])
    Loop(CountingHandler(), loop_edges, Config(drain_max_ms=100), clock=lambda: frame_ms * counts.total()).run()
    for edge in (*loop_edges.values(), *test_edges):
        edge.close()
    assert list(counts.values()) == frame_counts


def test_tick_timestamp_is_not_earlier_than_arrival_of_handled_messages(context):
    """A timestamp older than its message would make a TTL expire early. Here messages arrive during the drain."""
    ticks = iter(range(1_000_000))
    sent_at = [next(ticks)]

    class BusyHandler(RecordingHandler):
        def receive(self, edge, message, now):
            if len(sent_at) < 3:
                sent_at.append(next(ticks))
                test_edges[KV].send([local.ReadIndex(1)])

        def tick(self, now):
            super().tick(now)
            if len(sent_at) == 3:
                test_edges[SUPERVISOR].send([local.Stop()])

    handler = BusyHandler()
    loop_edges = {
        KV: LocalEdge(context, f"inproc://{KV}", True, 3),
        SUPERVISOR: LocalEdge(context, "inproc://supervisor", True, 3),
    }
    test_edges = {name: LocalEdge(context, f"inproc://{name}", False, 3) for name in loop_edges}
    test_edges[KV].send([local.ReadIndex(1)])
    Loop(handler, loop_edges, Config(), clock=lambda: next(ticks)).run()
    assert handler.clock[1] > sent_at[-1], "all three messages arrived in the second iteration"
    for edge in (*loop_edges.values(), *test_edges.values()):
        edge.close()


@pytest.mark.parametrize(("paused_ms", "at_message"), [(0, 0), (60_000, 0), (60_000, 2)])
def test_backlog_is_received_before_timers_fire_after_process_pause(context, paused_ms, at_message):
    """More messages are pending than one iteration receives.

    Without a pause, a due timer need not wait for all of them. The process may also be paused while it is receiving.
    """
    backlog_size, now = 50, 0

    class PausedHandler(RecordingHandler):
        def receive(self, edge, message, now_ms):
            nonlocal now
            super().receive(edge, message, now_ms)
            if message.id == at_message > 0:
                now += paused_ms

        def tick(self, now_ms):
            nonlocal now
            super().tick(now_ms)
            if len(self.clock) == 1:
                test_edges[KV].send([local.ReadIndex(0)])
                for number in range(1, backlog_size):
                    test_edges[KV].send([local.ReadIndex(number)])
                now += 0 if at_message else paused_ms
                self.timer = paused_ms
            self.done = f"receive {backlog_size - 1}" in self.calls

    handler = PausedHandler()
    loop_edges = {KV: LocalEdge(context, f"inproc://{KV}", True, 3)}
    test_edges = {KV: LocalEdge(context, f"inproc://{KV}", False, 3)}
    Loop(handler, loop_edges, Config(drain_max_messages=5), clock=lambda: now).run()
    calls_before_timer = handler.calls[: handler.calls.index("timer")]
    assert sum(call.startswith("receive") for call in calls_before_timer) == (backlog_size if paused_ms else 5)
    for edge in (*loop_edges.values(), *test_edges.values()):
        edge.close()


def test_port_is_notified_of_process_pause_before_it_is_read(context):
    calls = []

    class Port(LocalEdge):
        def resume(self, pause_ms):
            calls.append(f"resume after {pause_ms}")

        def receive(self):
            calls.append("receive")
            return super().receive()

    class ReadingHandler(RecordingHandler):
        def tick(self, now):
            super().tick(now)
            self.done = "receive" in calls

    loop_edges, test_edges = (Port(context, f"inproc://{KV}", bind, 3) for bind in (True, False))
    test_edges.send([local.ReadIndex(0)])
    handler = ReadingHandler()
    handler.timer = 1_000
    readings = itertools.chain([0, 0], itertools.repeat(4_000))  # the third reading follows the wait for messages
    Loop(handler, {KV: loop_edges}, Config(), clock=lambda: next(readings)).run()
    assert calls[:2] == ["resume after 3000", "receive"]
    loop_edges.close()
    test_edges.close()


def test_socket_used_during_long_tick_is_polled_again(context):
    """The socket's descriptor has already signalled the messages, and does not signal them again."""
    test_edges, loop_edges = (LocalEdge(context, f"inproc://{KV}", bind, 3) for bind in (True, False))
    now = 0

    class BusyHandler(RecordingHandler):
        def receive(self, edge, message, now):
            self.calls.append(f"receive {message.id}")
            self.done = message.id == 3

        def tick(self, at):
            nonlocal now
            if "receive 1" in self.calls and now == 0:
                test_edges.send([local.ReadIndex(2)])
                test_edges.send([local.ReadIndex(3)])
                assert loop_edges.socket.poll(WAIT_MS)
                assert loop_edges.receive() == [local.ReadIndex(2)]
                now = 10_000

        def next_timer(self):
            return now + WAIT_MS

    handler = BusyHandler()
    test_edges.send([local.ReadIndex(1)])
    started_at = time.monotonic()
    Loop(handler, {KV: loop_edges}, Config(), clock=lambda: now).run()
    assert handler.calls[-1] == "receive 3"
    assert time.monotonic() - started_at < WAIT_MS / 1_000, "the loop waited for its timer"
    loop_edges.close()
    test_edges.close()


def test_message_flood_on_one_socket_does_not_starve_others(context):
    """Edges are served in the order in which they were given, whatever the order in which they were used.

    Each receive exceeds the time budget of an edge, so the edges after the first get one frame each.
    """
    now = 0
    order = []

    class SlowHandler(RecordingHandler):
        def receive(self, edge, message, now_ms):
            nonlocal now
            now += 200
            order.append(edge)
            self.done = len(order) == 24

    edges = [f"edge-{number}" for number in range(8)]
    loop_edges = {edge: LocalEdge(context, f"inproc://{edge}", True, 3) for edge in edges}
    test_edges = {edge: LocalEdge(context, f"inproc://{edge}", False, 3) for edge in edges}
    for edge in edges:
        for _ in range(3):
            test_edges[edge].send([local.ReadIndex(1)])
    Loop(SlowHandler(), loop_edges, Config(), clock=lambda: now).run()
    assert order == edges * 3
    for endpoint in (*loop_edges.values(), *test_edges.values()):
        endpoint.close()


def test_long_queue_is_split_across_iterations(context):
    """Otherwise no progress would be reported, and no credit returned, until the queue is empty."""
    ticks = iter(range(0, 100_000_000, 30))

    class CountingHandler(RecordingHandler):
        def receive(self, edge, message, now):
            self.calls.append("receive")

    handler = CountingHandler()
    loop_edges = {
        KV: LocalEdge(context, f"inproc://{KV}", True, 3),
        SUPERVISOR: LocalEdge(context, "inproc://supervisor", True, 3),
    }
    test_edges = {name: LocalEdge(context, f"inproc://{name}", False, 3) for name in loop_edges}
    for number in range(40):
        test_edges[KV].send([local.ReadIndex(number)])
    loop = Loop(handler, loop_edges, Config(), clock=lambda: next(ticks))
    thread = threading.Thread(target=loop.run)
    thread.start()
    while handler.calls.count("receive") < 40 and thread.is_alive():
        thread.join(0.01)
    test_edges[SUPERVISOR].send([local.Stop()])
    thread.join(WAIT_MS / 1000)
    assert not thread.is_alive()
    assert max(len(row) for row in "".join(c[0] for c in handler.calls).split("t")) <= 5
    for edge in (*loop_edges.values(), *test_edges.values()):
        edge.close()


def test_send_to_dead_process_raises_fatal(context):
    loop_edges = LocalEdge(context, "inproc://edge", True, 3)
    with pytest.raises(Fatal, match="lost the connection"):
        loop_edges.send([local.Stop()])
    loop_edges.close()


@pytest.mark.parametrize(
    ("number", "kind"), [(errno.ENOSPC, DiskFull), (errno.EIO, DiskFailed), (errno.EADDRINUSE, Fatal)]
)
def test_socket_file_errors_map_to_disk_errors(context, monkeypatch, number, kind):
    """A full disk has its own exit code, because restarting does not free any space."""

    def fail(_socket, _address):
        raise zmq.ZMQError(number)

    monkeypatch.setattr(zmq.Socket, "bind", fail)
    with pytest.raises(Fatal, match=zmq.strerror(number)) as raised:
        LocalEdge(context, "ipc://edge", True, 1)
    assert type(raised.value) is kind


def test_messages_of_another_boot_epoch_are_dropped(context):
    old, new = LocalEdge(context, "inproc://edge", True, 3), LocalEdge(context, "inproc://edge", False, 4)
    new.send([local.Durable(1)])
    assert old.socket.poll(WAIT_MS)
    assert list(drain(old)) == []
    new.close()
    old.close()


def test_loop_exits_when_stop_descriptor_closes(context):
    read_fd, write_fd = os.pipe()
    loop_edges = {SUPERVISOR: LocalEdge(context, "inproc://supervisor", True, 3)}
    test_edges = LocalEdge(context, "inproc://supervisor", False, 3)
    thread = threading.Thread(target=Loop(RecordingHandler(), loop_edges, Config(), (read_fd,)).run)
    thread.start()
    os.close(write_fd)
    thread.join(WAIT_MS / 1000)
    assert not thread.is_alive()
    os.close(read_fd)
    loop_edges[SUPERVISOR].close()
    test_edges.close()


def test_stopping_loop_keeps_running_until_handler_is_ready_to_exit(context):
    class LingeringHandler(RecordingHandler):
        def can_exit(self, now):
            self.calls.append("leave")
            return "receive 7" in self.calls

    read_fd, write_fd = os.pipe()
    os.close(write_fd)
    handler = LingeringHandler()
    loop_edges = LocalEdge(context, f"inproc://{KV}", True, 3)
    test_edges = LocalEdge(context, f"inproc://{KV}", False, 3)
    thread = threading.Thread(target=Loop(handler, {KV: loop_edges}, Config(), (read_fd,)).run)
    thread.start()
    while "leave" not in handler.calls and thread.is_alive():
        thread.join(0.01)
    test_edges.send([local.ReadIndex(7)])
    assert test_edges.socket.poll(WAIT_MS), "the replies of the last iteration are sent too"
    thread.join(WAIT_MS / 1000)
    assert not thread.is_alive()
    assert handler.calls.count("leave") == 2, "the process busy-loops"
    os.close(read_fd)
    loop_edges.close()
    test_edges.close()


# ---------------------------------------------------------------- ports


def dealer(context, address):
    sock = context.socket(zmq.DEALER)
    sock.linger = 0
    sock.connect(f"tcp://{address}")
    return sock


def receive_messages(port, count):
    messages, deadline = [], time.monotonic() + WAIT_MS / 1_000
    while len(messages) < count and time.monotonic() < deadline and port.socket.poll(WAIT_MS):
        messages += drain(port)
    return messages


def test_last_replies_are_sent_before_client_port_closes():
    address, reply = free_address(), b"x" * 20_000_000
    context, clients = open_context(), open_context()
    port = ClientPort(context, Config(client_listen=address), Counter())
    assert port.socket.linger > 0
    port.socket.linger = WAIT_MS  # a busy machine needs longer than the default for this reply
    port.send([OpenPort()])
    client = dealer(clients, address)
    client.send_multipart([b"", b"question"])
    (request,) = receive_messages(port, 1)
    port.send([(request.envelope, reply)])
    port.close()
    close_context(context)
    assert client.poll(WAIT_MS)
    assert client.recv_multipart() == [b"", reply]
    clients.destroy(linger=0)


def test_client_port_drops_and_counts_malformed_frames(context):
    address, counters = free_address(), Counter[str]()
    port = ClientPort(context, Config(client_listen=address), counters)
    port.send([OpenPort()])
    client = dealer(context, address)
    client.send_multipart([b"x"])
    client.send_multipart([b""] * 300)
    client.send_multipart([b"not empty", b"body"])
    client.send_multipart([b"", b"body"])
    client.send_multipart([b"correlation", b"", b"body"])
    bare, first, second = receive_messages(port, 3)
    assert (bare.envelope[1:], bare.body) == ((), b"x")
    assert (first.envelope[1:], first.body) == ((b"",), b"body")
    assert (second.envelope[1:], second.body) == ((b"correlation", b""), b"body")
    assert counters == {"client_frames_refused": 2}
    port.send([(second.envelope, b"answer")])
    assert client.poll(WAIT_MS)
    assert client.recv_multipart() == [b"correlation", b"", b"answer"]
    client.close()
    port.close()


def test_reply_to_closed_connection_is_reported(context):
    port = ClientPort(context, Config(client_listen=free_address()), Counter())
    assert port.send([((b"nobody", b""), b"answer")] * 2) == [ClientDisconnected(b"nobody")]
    port.close()


@pytest.mark.slow
def test_full_client_queue_drops_all_later_replies_and_is_reported(context):
    """A later watch frame that arrived without an earlier one would leave an undetected gap."""
    address, counters = free_address(), Counter[str]()
    port = ClientPort(context, Config(client_listen=address, client_queue_max_messages=10), counters)
    port.send([OpenPort()])
    slow, fast = (context.socket(zmq.DEALER) for _ in range(2))
    slow.rcvhwm = 1
    for sock in (slow, fast):
        sock.linger = 0
        sock.connect(f"tcp://{address}")
        sock.send_multipart([b"", b"body"])
        (message,) = receive_messages(port, 1)
        if sock is slow:
            envelope = message.envelope
        else:
            other = message.envelope
    messages = [(envelope, b"%d" % n + b"x" * 1_000_000) for n in range(200)]
    failures = port.send([*messages, (other, b"fine")])
    queued_count = 200 - counters["client_replies_dropped"]
    assert 0 < queued_count < 200
    assert failures == [ClientQueueFull(envelope[0], messages[queued_count:])]
    assert fast.poll(WAIT_MS)
    numbers = [int(slow.recv_multipart()[-1].split(b"x")[0]) for _ in range(queued_count)]
    assert numbers == list(range(queued_count))
    assert not slow.poll(50)
    for sock in (slow, fast):
        sock.close()
    port.close()


def test_no_reply_to_the_etcd_process_is_dropped(context, tmp_path_factory):
    """The replies are too large to be merged."""
    etcd_address = f"ipc://{tmp_path_factory.mktemp('etcd')}/s"
    port = InternalPort(context, etcd_address, Counter())
    port.send([OpenPort()])
    with context.socket(zmq.DEALER) as link:
        link.linger, link.rcvhwm = 0, 1
        link.connect(etcd_address)
        link.send_multipart([b"", b"body"])
        (message,) = receive_messages(port, 1)
        assert port.send([(message.envelope, bytes(17_000))] * 2_000) == []
    port.close()


def test_replies_for_many_hosts_share_messages_and_keep_their_order(context, tmp_path_factory):
    rng, address = random.Random(1), f"ipc://{tmp_path_factory.mktemp('etcd')}/s"
    port = InternalPort(context, address, Counter())
    port.send([OpenPort()])
    with context.socket(zmq.DEALER) as first, context.socket(zmq.DEALER) as second:
        messages, expected = [], {}
        for link in (first, second):
            link.linger, link.rcvtimeo = 0, WAIT_MS
            link.connect(address)
            link.send(b"body")
            identity = receive_messages(port, 1)[0].envelope[0]
            bodies = [rng.randbytes(rng.randint(1, 200)) for _ in range(1_000)]
            messages += [((identity, b"%d" % host, b""), body) for host, body in enumerate(bodies)]
            expected[link] = b"".join(bodies)
        assert port.send(messages) == []
        for link, data in expected.items():
            received = []
            while sum(map(len, received)) < len(data):
                received.append(link.recv_multipart()[-1])
            assert b"".join(received) == data
            assert 1 < len(received) < 6
    port.close()


def test_internal_port_splits_callers_and_rejects_malformed_parts(context, tmp_path_factory):
    address, counters = f"ipc://{tmp_path_factory.mktemp('etcd')}/s", Counter()
    port = InternalPort(context, address, counters)
    port.send([OpenPort()])
    with context.socket(zmq.DEALER) as link:
        link.linger = 0
        link.connect(address)
        for parts in (1, {"a": 1}, [1], [[b"a"]], [["a", b"1"]], [[b"a", b"1"], [b"", b"2"]]):
            link.send_multipart([SEVERAL_CALLERS, b"", pack(parts)])
        messages = receive_messages(port, 2)
    port.close()
    assert [(message.envelope[1:], message.body) for message in messages] == [((b"a", b""), b"1"), ((), b"2")]
    assert counters["client_frames_refused"] == 5


def test_client_cannot_use_the_identity_of_an_internal_connection(context):
    address = free_address()
    port = ClientPort(context, Config(client_listen=address), Counter())
    port.send([OpenPort()])
    with context.socket(zmq.DEALER) as client:
        client.linger, client.routing_id = 0, INTERNAL_IDENTITY_PREFIX + b"1"
        client.connect(f"tcp://{address}")
        client.send(b"body")
        assert port.socket.poll(WAIT_MS)
        assert port.receive() == ()
    port.close()


@pytest.mark.parametrize("kind", [ClientPort, PeerPort])
def test_port_applies_backpressure_to_sender(context, kind):
    """Otherwise a thousand messages of 2 MiB (2 GiB) could be queued per connection."""
    address = free_address()
    port = kind(context, Config(client_listen=address, raft_listen=address), Counter())
    if isinstance(port, ClientPort):
        port.send([OpenPort()])
    sender = context.socket(zmq.DEALER)
    sender.linger, sender.sndhwm = 0, 1
    sender.connect(f"tcp://{address}")
    sent, body = 0, b"x" * (1 << 20)
    while sent < 200 and sender.poll(WAIT_MS if sent <= 10 else 200, zmq.POLLOUT):
        sender.send_multipart([b"", body], copy=False)
        sent += 1
    assert 10 < sent < 100, "the queues of both ends, and what the system buffers"
    sender.close()
    port.close()


def test_routing_ids_are_unpredictable():
    """libzmq takes the first routing ID from `rand`, which it never seeds, so it was the same in every process."""
    routing_ids = []
    for _ in range(2):
        ctypes.CDLL(None).srand(1)
        context, address = open_context(), free_address()
        port = ClientPort(context, Config(client_listen=address), Counter())
        port.send([OpenPort()])
        client = dealer(context, address)
        client.send_multipart([b"", b"body"])
        routing_ids.append(receive_messages(port, 1)[0].envelope[0])
        client.close()
        port.close()
        context.term()
    assert routing_ids[0] != routing_ids[1]


def test_oversized_frame_affects_only_its_sender(context):
    address = free_address()
    port = ClientPort(context, Config(client_listen=address, client_frame_max_bytes=4_096), Counter())
    port.send([OpenPort()])
    bad_client, good_client = dealer(context, address), dealer(context, address)
    bad_client.send_multipart([b"", b"x" * 5_000])
    good_client.send_multipart([b"", b"fine"])
    (message,) = receive_messages(port, 1)
    assert message.body == b"fine"
    for sock in (bad_client, good_client):
        sock.close()
    port.close()


def test_peer_port_drops_and_counts_malformed_frames(context):
    address, counters = free_address(), Counter[str]()
    port = PeerPort(context, Config(raft_listen=address), counters)
    sender = dealer(context, address)
    header = peer.Header(1, 2, 3, 4, 5)
    for frames in ([b""], [b"\xc1"], [b"a", b"b", b"c", b"d"], [peer.pack(header, peer.TimeoutNow())]):
        sender.send_multipart(frames)
    (message,) = receive_messages(port, 1)
    assert (message.header, message.message) == (header, peer.TimeoutNow())
    assert counters == {"peer_frames_refused": 3, "peer_received_bytes": 2 + len(frames[0])}
    sender.close()
    port.close()


def connect(links, *peers):
    """Create links to these nodes, and wait until each link accepts a message."""
    links.send([SetPeers(peers)])
    deadline = time.monotonic() + WAIT_MS / 1_000
    for node_id, _ in peers:
        message = ToPeer(peer.Header(1, 2, node_id, 4, 5), peer.TimeoutNow())
        while links.send([message]):
            assert time.monotonic() < deadline, f"no connection to node {node_id}"
            links.socket.poll(1)


def test_peer_link_down_is_reported_after_each_failed_reconnect(context):
    """The second report corrects a follower that received a last message of its leader after the first one."""
    address_1, address_2 = free_address(), free_address()
    ports = [PeerPort(context, Config(raft_listen=address), Counter()) for address in (address_1, address_2)]
    links = PeerLinks(context, Counter())
    connect(links, (7, address_1), (8, address_2))
    assert links.receive() is None
    ports[0].close()
    assert receive_messages(links, 3) == 3 * [LinkDown(7)]
    links.close()
    ports[1].close()


def test_deliberately_closed_link_is_not_reported_as_down(context):
    """A new configuration has another address for the node."""
    address_1, address_2 = free_address(), free_address()
    ports = [PeerPort(context, Config(raft_listen=address), Counter()) for address in (address_1, address_2)]
    links = PeerLinks(context, Counter())
    connect(links, (7, address_1))
    connect(links, (7, address_2))
    # ZeroMQ closes a socket in the background, and would report a connection that the port closes first.
    old_port = int(address_1.rpartition(":")[2])
    list_connections = psutil.Process().net_connections
    until(lambda: all(old_port not in each.raddr for each in list_connections()), "the old link is closed")
    ports[0].close()
    assert not links.socket.poll(100)
    links.close()
    ports[1].close()


def test_non_zeromq_bytes_leave_port_working(context):
    address = free_address()
    port = ClientPort(context, Config(client_listen=address), Counter())
    port.send([OpenPort()])
    host, number = address.split(":")
    with socket.create_connection((host, int(number)), timeout=5) as raw:
        raw.sendall(b"GET / HTTP/1.1\r\n\r\n" + random.Random(1).randbytes(2_000))
    client = dealer(context, address)
    client.send_multipart([b"", b"body"])
    (message,) = receive_messages(port, 1)
    assert message.body == b"body"
    client.close()
    port.close()


def test_port_listens_on_ipv6_address(context):
    try:
        with socket.socket(socket.AF_INET6) as listener:
            listener.bind(("::1", 0))
            address = f"[::1]:{listener.getsockname()[1]}"
    except OSError:
        pytest.skip(NO_IPV6)
    port = ClientPort(context, Config(client_listen=address), Counter())
    port.send([OpenPort()])
    client = context.socket(zmq.DEALER)
    client.linger = 0
    client.ipv6 = True
    client.connect(f"tcp://{address}")
    client.send_multipart([b"", b"body"])
    (message,) = receive_messages(port, 1)
    assert message.body == b"body"
    client.close()
    port.close()


def test_occupied_port_raises_port_in_use(context):
    address = free_address()
    first = PeerPort(context, Config(raft_listen=address), Counter())
    with pytest.raises(PortInUse, match=address):
        PeerPort(context, Config(raft_listen=address), Counter())
    first.close()

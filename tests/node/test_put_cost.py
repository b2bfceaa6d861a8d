"""The cost of a put on three lightly loaded nodes, in event-loop iterations and function calls.

A process that was asleep has cold caches, so an iteration takes several times as long as the same code in a tight loop.
These counts do not depend on the machine. The limits leave about 15 % of room, so that a refactoring passes.
"""

import sys
from collections import Counter

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.node.handler import KV, Handler
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.node.transport.loop import Loop
from danube_raft.wire import local, peer
from danube_raft.wire.entry import KIND_BATCH, Entry
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.paused_collector import paused_collector

PUTS = 50
PAUSE_MS = 2
"""The interval between two puts of the only client."""
MAX_ITERATIONS = {"leader": 14.2, "follower": 14.7}
MAX_CALLS = {"leader": 570, "follower": 640}
MAX_LINES_PER_ITERATION = 102
MAX_POLLS_PER_ITERATION = 2
"""One after receiving and one after sending. Each costs three system calls."""
MAX_LINES_PER_APPEND = 98
TOTALS = Counter()


class CountingNode(MemoryNode):
    """Counts the iterations in which a process had work to do, and the calls to product functions in them."""

    @paused_collector()
    def step(self, name):
        calls = 0

        def count(frame, event, _):
            nonlocal calls
            calls += event == "call" and "/danube_raft/" in frame.f_code.co_filename

        previous_profiler = sys.getprofile()
        sys.setprofile(count)
        try:
            had_work = super().step(name)
        finally:
            sys.setprofile(previous_profiler)
        if had_work:
            TOTALS["iterations"] += 1
            TOTALS["calls"] += calls
        return had_work


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_put_stays_within_loop_iteration_and_function_call_budget(role):
    cluster = SteppedCluster([CountingNode(number, Config(), 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    # Until the cluster has reached its feature level, digests also cost iterations.
    cluster.advance(3_000)
    node = next(candidate for candidate in cluster.running_nodes() if (candidate is leader) == (role == "leader"))
    TOTALS.clear()
    for _ in range(PUTS):
        number = node.send("put", "/key", b"value", timeout_ms=5_000)
        while not node.pop_replies(number):
            cluster.step()
        cluster.advance(PAUSE_MS)
    assert TOTALS["iterations"] / PUTS <= MAX_ITERATIONS[role]
    assert TOTALS["calls"] / PUTS <= MAX_CALLS[role]


class EchoHandler(Handler):
    """Returns each message, and gets the next one from the far end of its edge, `PUTS` times."""

    def __init__(self, far_socket):
        super().__init__()
        self._far_socket = far_socket
        self._frames = [local.pack(1, [local.ReadIndex(number)], number) for number in reversed(range(PUTS))]

    def receive(self, edge, message, now):
        self.outbox.append((edge, message))

    def tick(self, now):
        self.done = not self._frames
        if self._frames:
            self._far_socket.send(self._frames.pop())


def test_iteration_with_one_message_stays_within_line_and_poll_budget(monkeypatch):
    """The stepped cluster has no event loop and no sockets."""
    polls, zmq_poll = [], zmq.zmq_poll
    monkeypatch.setattr(zmq, "zmq_poll", lambda *arguments: polls.append(arguments) or zmq_poll(*arguments))
    with zmq.Context() as context:
        far_edge, edge = (LocalEdge(context, "inproc://edge", bind, 1, linger_ms=0) for bind in (True, False))
        with far_edge.socket, edge.socket:
            loop = Loop(EchoHandler(far_edge.socket), {KV: edge}, Config())
            lines = count_executed_lines(loop.run)
    assert loop.iterations == 1 + PUTS
    assert lines / PUTS <= MAX_LINES_PER_ITERATION
    assert len(polls) / PUTS <= MAX_POLLS_PER_ITERATION


def test_append_and_its_reply_stay_within_line_budget_of_the_wire():
    header = peer.Header(1, 2, 3, 4, 5, 6)
    append = peer.AppendEntries(7, 4, 7, 1_000, (Entry(8, 4, KIND_BATCH, 1_000, 1_000, (1, 1, 1), b"put"),))
    reply = peer.AppendReply(True, 8, 0, 0, True)
    lines = count_executed_lines(lambda: [peer.unpack(peer.pack(header, message)) for message in (append, reply)])
    assert lines <= MAX_LINES_PER_APPEND

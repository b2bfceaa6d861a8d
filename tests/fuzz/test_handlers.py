"""Sends fuzzer inputs to the handlers of a whole node, without sockets.

Whatever it receives, the node must keep serving an ordinary client and keep its term and members, and another replica
must reach the same state.
"""

import time

import pytest

from danube_raft.kv.machine import Machine
from danube_raft.node.handler import CLIENTS, KV, ClientDisconnected, FromClient, FromPeer
from danube_raft.wire import peer
from danube_raft.wire.codec import Malformed
from danube_raft.wire.local import Committed
from tests.fuzz.etcd_inputs import ETCD_KINDS
from tests.fuzz.inputs import KINDS, PEER_PORT, ClusterInfo, InputGenerator
from tests.support.kv.kv_driver import dump
from tests.support.stepped.stepped_node import CLUSTER_ID, NODE_ID, SteppedNode
from tests.support.suite.seeds import is_long_run, series

pytestmark = pytest.mark.timeout(600)  # CPU-bound, and therefore slow on a busy machine

INPUT_COUNT = 25_000 if is_long_run() else 7_000
INPUTS_PER_ITERATION = 20
"""The number of inputs that arrive in one event-loop iteration."""
ITERATIONS_PER_CONNECTION = 50
"""After this many iterations, the fuzzer disconnects and an ordinary client checks the node."""
FLOOD_BODY_COUNT = 50 if is_long_run() else 25
MAX_ITERATIONS_TO_RESPOND = 20
"""An ordinary write must get its response within this many iterations of each process."""
MAX_ITERATION_CPU_S = 1.0
"""The CPU time limit for one iteration of a process."""


class RecordingNode(SteppedNode):
    """A node that records its committed entries and the CPU time of its longest iteration."""

    def __init__(self):
        self.committed = []
        self.slowest_s = 0.0
        super().__init__()

    def step(self, name):
        started_at = time.thread_time()
        busy = super().step(name)
        self.slowest_s = max(self.slowest_s, time.thread_time() - started_at)
        return busy

    def _route(self, sender, edge, message):
        if isinstance(message, Committed):
            self.committed += message.entries
        super()._route(sender, edge, message)


class FuzzTarget:
    """A stepped node, and the generator of its inputs."""

    def __init__(self, seed, kinds):
        self.node = RecordingNode()
        self.node.advance(3_000)
        self.initial_leadership = self._leadership()
        cluster_info = ClusterInfo(CLUSTER_ID, NODE_ID, (NODE_ID,), self.initial_leadership[1], 5, 9)
        self._inputs = InputGenerator(seed, cluster_info, kinds, allow_large=False)

    def _leadership(self):
        status = self.node.status()
        return status["role"], status["term"], [row["node_id"] for row in status["members"]]

    def send_inputs(self, first_input, count):
        node, connection = self.node, b"%d" % (first_input // (count * ITERATIONS_PER_CONNECTION))
        for number in range(first_input, first_input + count):
            _deliver_input(node, self._inputs.generate(number), connection)
        node.settle()
        node.advance(1)
        node.replies.clear()
        if first_input % (count * ITERATIONS_PER_CONNECTION) == 0:
            node.kv.receive(CLIENTS, ClientDisconnected(connection), node.now)
            self.check_still_serving(first_input)

    def flood(self, number):
        """Deliver an input together with an ordinary write, which must succeed even if the input takes much longer."""
        node = self.node
        _deliver_input(node, self._inputs.generate(number), b"%d" % (number // ITERATIONS_PER_CONNECTION))
        request_id = node.send("put", "/ordinary", b"%d" % number)
        for _ in range(MAX_ITERATIONS_TO_RESPOND):
            for name in node.handlers:
                node.step(name)
            if replies := node.pop_replies(request_id):
                assert replies[0][2] == 0
                node.replies.clear()
                return
        raise AssertionError(f"input {number} starves an ordinary client")

    def check_still_serving(self, number):
        """Assert that an ordinary client can write and read, and that role, term and members are unchanged."""
        # Blocking writes is the purpose of an alarm, which any admin may activate.
        for alarm in self.node.machine.alarms.active:
            assert self.node.call("alarm", *alarm, False)[0] == 0
        value = b"%d" % number
        assert self.node.call("put", "/ordinary", value)[0] == 0
        assert self.node.call("get", "/ordinary")[2][1] == value
        assert self._leadership() == self.initial_leadership

    def check_replica(self):
        replica = Machine()
        for entry in self.node.committed:
            replica.apply(entry)
        assert dump(replica) == dump(self.node.machine)


def _deliver_input(node, fuzz_input, connection):
    """Pass an input to the handler as its port does."""
    if fuzz_input.port != PEER_PORT:
        node._queues[KV].append((CLIENTS, FromClient((connection, b""), fuzz_input.data)))
        return
    try:
        header, message = peer.unpack(fuzz_input.data)
    except Malformed:
        return
    node.queue_peer_message(FromPeer((connection,), header, message))


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=12))
def test_fuzzed_node_keeps_serving_and_stays_deterministic(seed):
    target = FuzzTarget(seed, set(KINDS) - {"many", "posing", "handshake", *ETCD_KINDS})
    for number in range(0, INPUT_COUNT, INPUTS_PER_ITERATION):
        target.send_inputs(number, INPUTS_PER_ITERATION)
    target.check_replica()


@pytest.mark.slow
def test_request_flood_does_not_starve_an_ordinary_client():
    """Each iteration does a bounded amount of work, and connections are served round-robin."""
    target = FuzzTarget(1, {"many"})
    for number in range(FLOOD_BODY_COUNT):
        target.flood(number)
    assert target.node.slowest_s < MAX_ITERATION_CPU_S

"""Sends 10^5 fuzzer inputs to the handlers of a whole node, without sockets.

Whatever it receives, the node must keep serving an ordinary client and keep its term and members, and another replica
must reach the same state.
"""

import time

import pytest
from kv_driver import dump
from stepped_node import CLUSTER_ID, NODE_ID, SteppedNode

from danube_raft.kv.machine import Machine
from danube_raft.node.handler import CLIENTS, KV, ClientDisconnected, FromClient, FromPeer
from danube_raft.wire import peer
from danube_raft.wire.codec import Malformed
from danube_raft.wire.local import Committed
from tests.fuzz.etcd_inputs import ETCD_KINDS
from tests.fuzz.inputs import KINDS, PEER_PORT, Inputs, Learnt

INPUTS = 25_000
TOGETHER = 20
"""Inputs that arrive in one turn."""
TURNS = 50
"""After so many, the connection closes and an honest client looks."""
BODIES = 50
SERVED = 20
"""Turns of each process after which an honest write is answered."""
TURN_S = 1.0
"""Processor time that a process may take for one turn."""


class Node(SteppedNode):
    """One that remembers what was committed, and the processor time of its longest turn."""

    def __init__(self):
        self.committed = []
        self.slowest_s = 0.0
        super().__init__()

    def step(self, name):
        begun = time.thread_time()
        busy = super().step(name)
        self.slowest_s = max(self.slowest_s, time.thread_time() - begun)
        return busy

    def _route(self, sender, edge, message):
        if isinstance(message, Committed):
            self.committed += message.entries
        super()._route(sender, edge, message)


class Attacked:
    """A node, and what arrives at it."""

    def __init__(self, seed, kinds):
        self.node = Node()
        self.node.advance(3_000)
        self.before = self._leads()
        learnt = Learnt(CLUSTER_ID, NODE_ID, (NODE_ID,), self.before[1], 5, 9)
        self._inputs = Inputs(seed, learnt, kinds, large=False)

    def _leads(self):
        status = self.node.status()
        return status["role"], status["term"], [row["node_id"] for row in status["members"]]

    def receive(self, first, count):
        node, connection = self.node, b"%d" % (first // (count * TURNS))
        for number in range(first, first + count):
            _give(node, self._inputs.make(number), connection)
        node.settle()
        node.advance(1)
        node.replies.clear()
        if first % (count * TURNS) == 0:
            node.kv.receive(CLIENTS, ClientDisconnected(connection), node.now)
            self.look(first)

    def flood(self, number):
        """This input and an honest write arrive together. The write is answered, however long the rest takes."""
        node = self.node
        _give(node, self._inputs.make(number), b"%d" % (number // TURNS))
        honest = node.send("put", "/honest", b"%d" % number)
        for _ in range(SERVED):
            for name in node.handlers:
                node.step(name)
            if replies := node.pop_replies(honest):
                assert replies[0][2] == 0
                node.replies.clear()
                return
        raise AssertionError(f"input {number} keeps an honest client from being served")

    def look(self, number):
        """An honest client writes and reads; the node is as it was."""
        # Blocking writes is the purpose of an alarm, which any admin may activate.
        for alarm in self.node.machine.alarms.active:
            assert self.node.call("alarm", *alarm, False)[0] == 0
        value = b"%d" % number
        assert self.node.call("put", "/honest", value)[0] == 0
        assert self.node.call("get", "/honest")[2][1] == value
        assert self._leads() == self.before

    def check_replica(self):
        replica = Machine()
        for entry in self.node.committed:
            replica.apply(entry)
        assert dump(replica) == dump(self.node.machine)


def _give(node, made, connection):
    """Pass an input to the handler as its port does."""
    if made.port != PEER_PORT:
        node._queues[KV].append((CLIENTS, FromClient((connection, b""), made.data)))
        return
    try:
        header, message = peer.unpack(made.data)
    except Malformed:
        return
    node.queue_peer_message(FromPeer((connection,), header, message))


@pytest.mark.parametrize("seed", range(4))
def test_no_input_harms_a_node(seed):
    attacked = Attacked(seed, set(KINDS) - {"many", "posing", "handshake", *ETCD_KINDS})
    for number in range(0, INPUTS, TOGETHER):
        attacked.receive(number, TOGETHER)
    attacked.check_replica()


def test_an_honest_client_is_served_beside_bodies_of_many_requests():
    """One turn does a limited amount of work, and connections take turns."""
    attacked = Attacked(1, {"many"})
    for number in range(BODIES):
        attacked.flood(number)
    assert attacked.node.slowest_s < TURN_S

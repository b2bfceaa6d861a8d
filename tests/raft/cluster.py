"""A cluster of cores, for tests of messages and outcomes that do not need to control every step.

- It is built from logs, given as terms from index 1 on. The first entry is the configuration of all voters.
- `settle` delivers, fsyncs, reads and applies until the cluster is quiescent. Messages on a link in `cut` are lost, a
  disk in `silent` never responds, and a node in `down` neither receives nor acts.
- `run` advances time in steps of 10 ms. `hear` delivers one message to one node and returns its replies.
- Each term has at most one leader at all times (Election Safety, Figure 3 of the Raft paper).

As in the scripts, a node's random timeout is the minimum plus 10 ms times its ID.
"""

from dataclasses import replace

from danube_raft.config import NEVER, Config
from danube_raft.wire import peer
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    NO_ORIGIN,
    Entry,
    HardState,
    pack_configuration,
)

from .script import Drawn
from .world import CLUSTER, Node, World, voters

Said = tuple[int, peer.Message]


def entry(index, term, payload=b""):
    return Entry(index, term, KIND_BATCH, 0, 0, NO_ORIGIN, payload)


def log_of(terms, configuration):
    log = {index: entry(index, term, b"%d" % term) for index, term in enumerate(terms, 1)}
    if log:
        log[1] = log[1]._replace(kind=KIND_CONFIGURATION, payload=pack_configuration(configuration))
    return log


class Cluster:
    """Nodes 1 to `size`, or the ones that `logs` names; all have booted and may campaign."""

    def __init__(self, size=3, logs=None, hard_states=None, configuration=None, source=Drawn, **settings):
        self.world = World()
        self.cut = set()
        self.silent = set()
        self.down = set()
        self.sent = []
        self.leaders = {}
        configuration = configuration or voters(range(1, size + 1))
        logs = logs or {node_id: [1] for node_id in range(1, size + 1)}
        for node_id, terms in logs.items():
            node = Node(self.world, node_id, replace(Config(), **settings), source(node_id))
            node.disk.log = log_of(terms, configuration)
            node.disk.hard_state = (hard_states or {}).get(node_id, HardState(terms[-1] if terms else 0, 0))
            self.world.nodes[node_id] = node
            self.boot(node_id)

    def __getitem__(self, node_id):
        return self.world.nodes[node_id].core

    @property
    def now(self):
        return self.world.now

    # ---------------------------------------------------------------- nodes

    def boot(self, node_id):
        """Start from what was synced; what was not is lost."""
        node = self.world.nodes[node_id]
        self.down.discard(node_id)
        node.start()
        node.load()
        self.look(node)

    def isolate(self, *nodes):
        """Cut every link between these nodes and the others, both ways."""
        others = set(self.world.nodes) - set(nodes)
        for a in nodes:
            self.cut |= {(a, b) for b in others} | {(b, a) for b in others}

    def look(self, node):
        before = len(self.world.flight)
        node.absorb()
        self.sent += self.world.flight[before:]
        core = node.core
        if core.role == "leader":
            assert self.leaders.setdefault(core.term, node.node_id) == node.node_id

    def propose(self, node_id, payload=b"x"):
        node = self.world.nodes[node_id]
        assert node.core.propose((node_id, node.boot, 1), payload, 0, self.now) is None
        self.look(node)

    def read(self, node_id, counter):
        node = self.world.nodes[node_id]
        node.core.read_index((node_id, node.boot, counter), self.now)
        self.look(node)

    def answer(self, node_id, counter):
        """The index returned for this node's read `counter`, if it has completed."""
        node = self.world.nodes[node_id]
        return node.answers.get((node_id, node.boot, counter))

    # ---------------------------------------------------------------- movement

    def hear(self, node_id, sender, term, message):
        """Deliver `message` from `sender` to a node, complete its disk writes, and return its replies to `sender`."""
        node = self.world.nodes[node_id]
        before = len(self.sent)
        node.core.step(peer.Header(CLUSTER, sender, node_id, term, 1), message, self.now)
        self.look(node)
        self.sync(node_id)
        said = self.sent[before:]
        self.world.flight.clear()
        return [(header.term, answer) for header, answer in said if header.receiver == sender]

    def timer(self, node_id):
        """Let time pass until the node's timer is due, for that node alone."""
        due = self[node_id].next_tick_at()
        assert due != NEVER
        self.world.now = max(self.now, due)
        self[node_id].tick(self.now)
        self.look(self.world.nodes[node_id])

    def elect(self, node_id):
        """This node's timer runs out and it wins."""
        for _ in range(10):
            self.timer(node_id)
            self.settle()
            if self[node_id].role == "leader":
                return
        raise AssertionError(f"node {node_id} is {self[node_id].role}")

    def sync(self, node_id):
        node = self.world.nodes[node_id]
        if node_id in self.silent or not node.disk.pending:
            return False
        while node.disk.pending:
            node.sync()
            self.look(node)
        return True

    def deliver(self):
        """Everything in flight arrives, or is lost."""
        flight, self.world.flight = self.world.flight, []
        for header, message in flight:
            lost = (header.sender, header.receiver) in self.cut or header.receiver in self.down
            node = None if lost else self.world.deliver(header, message)
            if node is not None:
                self.look(node)
        return bool(flight)

    def settle(self):
        for _ in range(10_000):
            if not self.move() and not self.report_commits():
                return
        raise AssertionError("the cluster does not come to rest")

    def move(self):
        """Deliver all messages once, and step every disk and state machine. Returns False if there was nothing
        to do.
        """
        moved = self.deliver()
        for node_id, node in self.world.nodes.items():
            if node_id not in self.down:
                moved = self.sync(node_id) or self._work(node) or moved
        return moved

    def report_commits(self):
        """Let leaders send their deferred commit indexes. Returns False if none was pending."""
        late = [node for node in self.world.nodes.values() if node.node_id not in self.down and node.owes_commit()]
        for node in late:
            self.world.now = max(self.now, node.core.next_tick_at())
            node.core.tick(self.now)
            self.look(node)
        return bool(late)

    def _work(self, node):
        worked = node.work()
        self.look(node)
        return worked

    def run(self, duration_ms):
        until = self.now + duration_ms
        while self.now < until:
            self.tick()
            self.settle()

    def tick(self):
        """10 ms pass, and nothing but the timers happens."""
        self.world.now += 10
        for node_id, node in self.world.nodes.items():
            due = node.core.next_tick_at()
            if node_id not in self.down and due <= self.now:
                node.core.tick(self.now)
                self.look(node)

    # ---------------------------------------------------------------- what can be seen

    def terms(self, node_id):
        """The log of a node, as the terms of its entries."""
        log = self[node_id]._state.log
        return [log.term(index) for index in range(log.purged_index + 1, log.last_index + 1)]

    def take_sent(self):
        """All messages sent since the last call."""
        sent, self.sent = self.sent, []
        return [message for _, message in sent]


def led(size=3, configuration=None):
    """Node 1 is the leader, and all other nodes have just replied to a heartbeat."""
    cluster = Cluster(size, configuration=configuration)
    cluster.elect(1)
    cluster.run(200)
    cluster.take_sent()
    return cluster

"""A cluster of cores, for tests of messages and outcomes that do not need to control every step.

- It is built from logs, given as terms from index 1 on. The first entry is the configuration of all voters.
- `settle` delivers, fsyncs, reads and applies until the cluster is quiescent. Messages on a link in `cut_links` are
  lost, a disk in `stalled_disks` never responds, and a node in `down_nodes` neither receives nor acts.
- `run` advances time in steps of 10 ms. `inject` delivers one message to one node and returns its replies.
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

from .script import FixedRandom
from .world import CLUSTER_ID, Node, World, voters

Reply = tuple[int, peer.Message]


def entry(index, term, payload=b""):
    return Entry(index, term, KIND_BATCH, 0, 0, NO_ORIGIN, payload)


def build_log(terms, configuration):
    log = {index: entry(index, term, b"%d" % term) for index, term in enumerate(terms, 1)}
    if log:
        log[1] = log[1]._replace(kind=KIND_CONFIGURATION, payload=pack_configuration(configuration))
    return log


class Cluster:
    """Nodes 1 to `size`, or the ones that `logs` names; all have booted and may campaign."""

    def __init__(self, size=3, logs=None, hard_states=None, configuration=None, random_source=FixedRandom, **settings):
        self.world = World()
        self.cut_links = set()
        self.stalled_disks = set()
        self.down_nodes = set()
        self.sent = []
        self.leaders = {}
        configuration = configuration or voters(range(1, size + 1))
        logs = logs or {node_id: [1] for node_id in range(1, size + 1)}
        for node_id, terms in logs.items():
            node = Node(self.world, node_id, replace(Config(), **settings), random_source(node_id))
            node.disk.log = build_log(terms, configuration)
            node.disk.hard_state = (hard_states or {}).get(node_id, HardState(terms[-1] if terms else 0, 0))
            self.world.nodes[node_id] = node
            self.boot(node_id)

    def __getitem__(self, node_id):
        return self.world.nodes[node_id].core

    @property
    def now(self):
        return self.world.now

    # ---------------------------------------------------------------- nodes

    def boot(self, node_id, boot_nonce=0):
        """Restart a node from its durable state. Unsynced writes are lost."""
        node = self.world.nodes[node_id]
        self.down_nodes.discard(node_id)
        node.start(boot_nonce)
        node.load()
        self.process_output(node)

    def isolate(self, *nodes):
        """Cut every link between these nodes and the others, both ways."""
        others = set(self.world.nodes) - set(nodes)
        for a in nodes:
            self.cut_links |= {(a, b) for b in others} | {(b, a) for b in others}

    def process_output(self, node):
        start = len(self.world.inflight)
        node.execute_output()
        self.sent += self.world.inflight[start:]
        core = node.core
        if core.role == "leader":
            assert self.leaders.setdefault(core.term, node.node_id) == node.node_id

    def propose(self, node_id, payload=b"x"):
        node = self.world.nodes[node_id]
        assert node.core.propose((node_id, node.boot_epoch, 1), payload, 0, self.now) is None
        self.process_output(node)

    def read(self, node_id, counter):
        node = self.world.nodes[node_id]
        node.core.read_index((node_id, node.boot_epoch, counter), self.now)
        self.process_output(node)

    def read_result(self, node_id, counter):
        """The index returned for this node's read `counter`, if it has completed."""
        node = self.world.nodes[node_id]
        return node.read_results.get((node_id, node.boot_epoch, counter))

    # ---------------------------------------------------------------- stepping

    def inject(self, node_id, sender, term, message):
        """Deliver `message` from `sender` to a node, complete its disk writes, and return its replies to `sender`."""
        node = self.world.nodes[node_id]
        start = len(self.sent)
        node.core.step(peer.Header(CLUSTER_ID, sender, node_id, term, 1), message, self.now)
        self.process_output(node)
        self.sync(node_id)
        new_messages = self.sent[start:]
        self.world.inflight.clear()
        return [(header.term, reply) for header, reply in new_messages if header.receiver == sender]

    def fire_timer(self, node_id):
        """Let time pass until the node's timer is due, for that node alone."""
        tick_at = self[node_id].next_tick_at()
        assert tick_at != NEVER
        self.world.now = max(self.now, tick_at)
        self[node_id].tick(self.now)
        self.process_output(self.world.nodes[node_id])

    def elect(self, node_id):
        """Fire this node's timer until it wins an election."""
        for _ in range(10):
            self.fire_timer(node_id)
            self.settle()
            if self[node_id].role == "leader":
                return
        raise AssertionError(f"node {node_id} is {self[node_id].role}")

    def sync(self, node_id):
        node = self.world.nodes[node_id]
        if node_id in self.stalled_disks or not node.disk.pending:
            return False
        while node.disk.pending:
            node.sync()
            self.process_output(node)
        return True

    def deliver(self):
        """Deliver all messages in flight, dropping those on cut links or to down nodes."""
        messages, self.world.inflight = self.world.inflight, []
        for header, message in messages:
            is_lost = (header.sender, header.receiver) in self.cut_links or header.receiver in self.down_nodes
            node = None if is_lost else self.world.deliver(header, message)
            if node is not None:
                self.process_output(node)
        return bool(messages)

    def settle(self):
        for _ in range(10_000):
            if not self.step_once() and not self.flush_deferred():
                return
        raise AssertionError("the cluster does not become quiescent")

    def step_once(self):
        """Deliver all messages, and step every disk and state machine once. Returns False if all were idle."""
        has_progress = self.deliver()
        for node_id, node in self.world.nodes.items():
            if node_id not in self.down_nodes:
                has_progress = self.sync(node_id) or self._read_or_apply(node) or has_progress
        return has_progress

    def flush_deferred(self):
        """Let leaders send their deferred commit indexes. Returns False if none was pending."""
        deferring_nodes = [
            node
            for node in self.world.nodes.values()
            if node.node_id not in self.down_nodes and node.has_deferred_messages()
        ]
        for node in deferring_nodes:
            self.world.now = max(self.now, node.core.next_tick_at())
            node.core.tick(self.now)
            self.process_output(node)
        return bool(deferring_nodes)

    def _read_or_apply(self, node):
        has_progress = node.read_or_apply()
        self.process_output(node)
        return has_progress

    def run(self, duration_ms):
        deadline = self.now + duration_ms
        while self.now < deadline:
            self.tick()
            self.settle()

    def tick(self):
        """Advance time by 10 ms, and run only the timers."""
        self.world.now += 10
        for node_id, node in self.world.nodes.items():
            tick_at = node.core.next_tick_at()
            if node_id not in self.down_nodes and tick_at <= self.now:
                node.core.tick(self.now)
                self.process_output(node)

    # ---------------------------------------------------------------- inspection

    def terms(self, node_id):
        """The log of a node, as the terms of its entries."""
        log = self[node_id]._state.log
        return [log.term(index) for index in range(log.purged_index + 1, log.last_index + 1)]

    def pop_sent(self):
        """All messages sent since the last call."""
        sent, self.sent = self.sent, []
        return [message for _, message in sent]


def cluster_with_leader(size=3, configuration=None):
    """Node 1 is the leader, and all other nodes have just replied to a heartbeat."""
    cluster = Cluster(size, configuration=configuration)
    cluster.elect(1)
    cluster.run(200)
    cluster.pop_sent()
    return cluster


def forward_read(cluster, sender, counter=1):
    """Node 1 receives a read from `sender`, in the sender's term. Returns the read index, or None if the read waits."""
    leader, read_id = cluster.world.nodes[1], (sender, 1, counter)
    leader.core.read_index(read_id, cluster.now, cluster[sender].term)
    cluster.process_output(leader)
    return leader.read_results.get(read_id)

"""Simulates cluster bootstrapping in virtual time. The network drops, delays, duplicates and reorders messages, and
hosts crash, restart and are wiped. The invariant is checked at every change of every ledger.

A host is an address. A message in flight reaches whichever node is at that address when it arrives, even a restarted or
different node, which is harsher than real connections. A host that has joined responds as the consensus process does.
"""

import heapq
import random
from dataclasses import replace

from danube_raft.config import Config
from danube_raft.node.boot import Identity, reply_to_prepare_init
from danube_raft.node.bootstrap.handler import Bootstrap
from danube_raft.node.handler import PEERS, FromPeer, SendFailed
from danube_raft.wire import peer
from danube_raft.wire.entry import unpack_configuration
from tests.simulator.memory_ledger import MemoryLedger

CHILDREN_MS = 300
"""The time from joining until the first entry is in the log."""


class CrashError(Exception):
    """The node crashed in the middle of an operation."""


class Host:
    """One address with its disk and, while it is up, its node."""

    def __init__(self, world, address, node_id, seeds):
        self.world = world
        self.address = address
        self.config = replace(Config(), raft_listen=address, client_listen=f"{address}1", seed_nodes=seeds)
        self.node = None
        self.up = False
        self.boots = 0
        self.initialised = False
        self.dies_at = lambda _change: False
        self.lied = []
        self._acts = 0
        self.wipe(node_id)

    def wipe(self, node_id):
        assert not self.up
        self.ledger = MemoryLedger(node_id, self._at)
        self.initialised = False

    @property
    def node_id(self):
        return self.ledger.identity().node_id

    @property
    def cluster_id(self):
        return self.ledger.identity().cluster_id

    @property
    def waiting(self):
        """What the node reports that it is waiting for. Empty if it is down or has joined."""
        return self.node.wait_reason if self.node is not None else ""

    def start(self, seeds=None):
        assert not self.up
        if seeds is not None:
            self.config = replace(self.config, seed_nodes=seeds)
        self.up = True
        self.boots += 1
        if self.cluster_id:
            self._serve()
            return
        world = self.world
        self.node = Bootstrap(self.config, self.ledger, world.random.randrange, lambda: 1_700_000_000_000 + world.now)
        self.act(lambda node: node.start(world.now))

    def crash(self):
        self.up = False
        self.node = None

    def act(self, what):
        """Deliver one event, run one iteration and send the node's messages, unless it crashes first."""
        node = self.node
        self._acts += 1
        try:
            what(node)
            node.tick(self.world.now)
            self._at("before sending")
        except CrashError:
            self.crash()
            return
        out, node.outbox[:] = list(node.outbox), []
        for edge, message in out:
            self._send(node, edge, message)
        if node.done:
            self.node = None
            self._serve()
        elif self.node is node:
            wake, act = node.next_timer(), self._acts
            assert wake > self.world.now, "a node that never rests burns the processor"
            self.world.at(wake, lambda: self._tick(act))

    def receive(self, edge, message):
        if not self.up:
            return
        if self.node is not None:
            if edge not in (PEERS, *[f"seed:{seed}" for seed in self.config.seed_nodes]):
                # This replies to a query from an earlier start, which had a different list.
                return
            self.act(lambda node: node.receive(edge, message, self.world.now))
        elif edge == PEERS:
            self._answer_as_a_member(message)

    # ---------------------------------------------------------------- inside

    def _tick(self, act):
        # This timer is stale, because a later timer has been set.
        if self.node is not None and act == self._acts:
            self.act(lambda node: None)

    def _send(self, node, edge, message):
        if edge == PEERS:
            (to, at), frame = message
            header, said = peer.unpack(frame)
            self._check_answer(said)
            self.world.carry(self.address, to.decode(), at.decode(), FromPeer((), header, said))
        else:
            to_address = edge.removeprefix("seed:")
            sent = peer.unpack(peer.pack(*message))
            question = FromPeer((self.address.encode(), edge.encode()), *sent)
            if not self.world.carry(self.address, to_address, PEERS, question):
                node.receive(edge, SendFailed(*message), self.world.now)

    def _check_answer(self, said):
        if isinstance(said, peer.PrepareInitReply) and said.promised:
            founding = self.ledger.founding()
            if founding is None or founding.cluster_id != said.cluster_id:
                self.lied.append(f"{self.address} says it promised {said.cluster_id}, its disk says {founding}")

    def _serve(self):
        """Start the node's processes. The initialiser writes the first log entry, and the others replicate it."""
        boot = self.boots

        def begin():
            if self.up and boot == self.boots:
                founding = self.ledger.founding()
                if founding.initialiser == self.node_id or self.world.runs(self.cluster_id):
                    self.initialised = True
                else:
                    self.world.at(self.world.now + CHILDREN_MS, begin)

        self.world.at(self.world.now + CHILDREN_MS, begin)

    def _answer_as_a_member(self, item):
        me = Identity(self.node_id, self.cluster_id, self.boots)
        reply: peer.Message
        if isinstance(item.message, peer.GetNodeInfo):
            founding = self.ledger.founding()
            known = (founding.configuration, 1) if self.initialised and founding else (b"", 0)
            reply = peer.NodeInfo(
                me.node_id, me.cluster_id, self.address, self.config.client_address, self.config.seed_nodes,
                self.initialised, 0, item.message.nonce, *known,
            )  # fmt: skip
        elif isinstance(item.message, peer.PrepareInit):
            reply = reply_to_prepare_init(me, self.ledger.founding(), item.header, item.message)
        else:
            return
        to, at = item.envelope
        header = peer.Header(me.cluster_id, me.node_id, item.header.sender, 0, me.boot_epoch)
        self.world.carry(self.address, to.decode(), at.decode(), FromPeer((), header, reply))

    def _at(self, change):
        if change == "after join":
            self.world.check_join(self)
        if self.dies_at(change):
            raise CrashError


class World:
    """Hosts, the network between them, and time."""

    def __init__(self, seed, size=3, node_ids=None):
        self.random = random.Random(seed)
        self.now = 0
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_ms = (1, 3)
        self.cut = set()
        self.completed = {}
        self._events = []
        self._serial = 0
        addresses = tuple(f"h{n}:1" for n in range(1, size + 1))
        ids = node_ids or [self.new_id() for _ in addresses]
        self.hosts = [Host(self, address, ids[n], addresses) for n, address in enumerate(addresses)]
        self._by_address = {host.address: host for host in self.hosts}
        self.addresses = addresses

    def new_id(self):
        return self.random.randrange(1, 1 << 53)

    def at(self, when, what):
        self._serial += 1
        heapq.heappush(self._events, (when, self._serial, what))

    def run(self, until, limit_ms):
        """Whether the condition became true within the time limit."""
        end = self.now + limit_ms
        while not until():
            if not self._events or self._events[0][0] > end:
                self.now = end
                return until()
            when, _, what = heapq.heappop(self._events)
            self.now = max(self.now, when)
            what()
        return True

    def run_for(self, ms):
        self.run(lambda: False, ms)

    def carry(self, source, target, edge, message):
        """Send a message. Returns False if there is no connection."""
        host = self._by_address.get(target)
        if host is None or not host.up:
            return False
        if (source, target) in self.cut:
            return True
        for _ in range(2 if self.random.random() < self.duplication else 1):
            if self.random.random() >= self.loss:
                arrives = self.now + self.random.randint(*self.delay_ms)
                self.at(arrives, lambda: host.receive(edge, message))
        return True

    def runs(self, cluster_id):
        """Whether the cluster's first entry is available from some node."""
        return any(host.up and host.initialised and host.cluster_id == cluster_id for host in self.hosts)

    def joined(self):
        return all(host.cluster_id for host in self.hosts)

    def check_join(self, host):
        """No two completed clusters share a member, and no node joins an incomplete cluster."""
        founding = host.ledger.founding()
        members = set(unpack_configuration(founding.configuration).voters)
        if host.node_id not in members:
            assert founding.cluster_id in self.completed, "a node joined a cluster that does not run"
            return
        if founding.initialiser == host.node_id:
            for cluster_id, others in self.completed.items():
                assert cluster_id == founding.cluster_id or not members & others, "two clusters share a member"
            for other in self.hosts:
                assert other.node_id not in members or other.ledger.founding() == founding
            self.completed[founding.cluster_id] = members
        assert founding.cluster_id in self.completed

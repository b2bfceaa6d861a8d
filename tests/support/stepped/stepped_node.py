"""A whole node, stepped manually: the real handlers of all three processes, with no sockets and a test-controlled
clock.

Messages are delivered in the order in which they were sent, and are serialized as between real processes. `power_loss`
discards unsynced writes. The disk outlives the node.
"""

import random
from collections import Counter
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import Consensus
from danube_raft.node.handler import (
    CLIENTS,
    CONSENSUS,
    INTERNAL_CLIENTS,
    KV,
    LINKS,
    LOG,
    PEERS,
    QUERIES,
    SUPERVISOR,
    ClientQueueFull,
    FromClient,
    FromPeer,
    OpenPort,
    ToPeer,
)
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.handler import KvServer
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.node.system.host import Host
from danube_raft.wire import local
from danube_raft.wire.client import pack_request, unpack_replies
from danube_raft.wire.cluster_operations import RaiseFeatureLevelOp
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from tests.simulator.memory_files import MemoryDirectory, MemoryMark, MemorySnapshots
from tests.simulator.memory_log import MemoryLog

NODE_ID = 1
CLUSTER_ID = 77
ENVELOPE = (b"test", b"")
MAX_STEPS_UNTIL_IDLE = 10_000


class MemoryDisk(NamedTuple):
    """The in-memory state that outlives a node, as plain values that can be pickled."""

    log: MemoryLog
    mark: MemoryMark
    directory: MemoryDirectory
    boot_epoch: int


class SteppedNode:
    """A single-voter node or, with `bootstrap_record`, one of the initial members. `left` is an earlier node's disk."""

    cluster_id = CLUSTER_ID

    def __init__(self, config=None, seed=1, *, node_id=NODE_ID, bootstrap_record=None, now=1_000, memory_disk=None):
        self.config = config or Config()
        self.node_id = node_id
        self.bootstrap_record = bootstrap_record
        self.replaces = ()
        """Earlier ids of this node."""
        self._memory_disk = memory_disk or MemoryDisk(MemoryLog(), MemoryMark(), MemoryDirectory(), 0)
        self.boot_epoch = self._memory_disk.boot_epoch
        self.now = now
        self.wall_ms = 1_700_000_000_000
        self.read_only = False
        self.replies = {}
        self.peer_replies = []
        self.to_peers = []
        self.queries = []
        self.open = False
        self.paused = set()
        self.full_connections = set()
        """The identities of connections that currently accept no responses."""
        self._dropped = set()
        self.sent = Counter()
        self._random = random.Random(seed)
        self._next_request = 1
        self.boot()
        if self.machine.feature_level == MIN_FEATURE_LEVEL:
            # The digest that raises the level further would need the clock to advance.
            self.kv.writes.propose(RaiseFeatureLevelOp(FEATURE_LEVEL))
            self.settle()

    def boot(self):
        """Start all three handlers under the next boot epoch."""
        self.boot_epoch = self._next_boot()
        self._open_disks()
        identity = Identity(self.node_id, self.cluster_id, self.boot_epoch)
        self.open = False
        boot = Boot(self.config, identity, self.bootstrap_record, 1, self.read_only, self.replaces)
        self.kv = KvServer(
            boot,
            Counter(),
            SnapshotFiles(self.snapshots, Counter(), read_only=self.read_only),
            host=Host(memory_limit=self.read_memory_limit),
        )
        self.consensus = Consensus(boot, self._random, lambda: self.wall_ms, Counter())
        self.log = LogWriter(
            boot, self.disk, self.mark, SnapshotIo(self.snapshots, self.cluster_id), find_lost_file=self._watch_files()
        )
        self.handlers = {LOG: self.log, CONSENSUS: self.consensus, KV: self.kv}
        self._queues = {name: [] for name in self.handlers}
        for handler in self.handlers.values():
            handler.start(self.now)
        self.settle()

    def read_memory_limit(self):
        """The host's memory limit, which is unknown unless a subclass overrides this."""

    def _next_boot(self):
        return self.boot_epoch + 1

    def _open_disks(self):
        self.disk = self._memory_disk.log
        self.mark = self._memory_disk.mark
        self.snapshots = MemorySnapshots(self._memory_disk.directory, self.cluster_id)

    def _watch_files(self):
        """The log-writer's check for lost files. There is none unless a subclass overrides this."""

    def surviving_disk(self):
        """The disk of this closed node, for use by a later node."""
        return self._memory_disk._replace(boot_epoch=self.boot_epoch)

    def close(self):
        for handler in self.handlers.values():
            handler.close()

    @property
    def machine(self):
        return self.kv.replica.machine

    def status(self):
        return self.consensus.report(self.now)

    def power_loss(self, surviving=0):
        """Everything stops at once; of the unsynced changes the first `surviving` are kept."""
        self.disk.database.crash(surviving)
        self.boot()

    # ---------------------------------------------------------------- running

    def step(self, name):
        """Run one iteration of one handler. Returns whether it had any input or output."""
        handler = self.handlers[name]
        queue = self._queues[name]
        busy = bool(queue)
        self._queues[name] = []
        for edge, message in queue:
            handler.receive(edge, message, self.now)
        handler.tick(self.now)
        outgoing, handler.outbox[:] = list(handler.outbox), []
        for edge, message in outgoing:
            self._route(name, edge, message)
        for identity in self._dropped:
            self.kv.receive(CLIENTS, ClientQueueFull(identity), self.now)
        self._dropped.clear()
        return busy or bool(outgoing)

    def settle(self):
        for _ in range(MAX_STEPS_UNTIL_IDLE):
            busy = [self.step(name) for name in self.handlers if name not in self.paused]
            if not any(busy):
                self._check_timers()
                return
        raise AssertionError("the handlers never become idle")

    def _check_timers(self):
        """A timer that is due right after an idle iteration would make a real process spin."""
        for name, handler in self.handlers.items():
            timer = handler.next_timer()
            assert name in self.paused or timer > self.now, f"{name} spins"

    def advance(self, ms):
        end = self.now + ms
        for _ in range(MAX_STEPS_UNTIL_IDLE):
            timers = [handler.next_timer() for name, handler in self.handlers.items() if name not in self.paused]
            next_timer = min(end, *timers)
            self.now = min(max(next_timer, self.now + 1), end)
            self.settle()
            if self.now >= end:
                return
        raise AssertionError("timers keep firing without advancing the clock")

    def _route(self, sender, edge, message):
        if edge == SUPERVISOR:
            return
        if edge == QUERIES:
            self.queries.append(message)
        elif edge == LINKS:
            if isinstance(message, ToPeer):
                self.to_peers.append(message)
        elif edge in (CLIENTS, INTERNAL_CLIENTS):
            if isinstance(message, OpenPort):
                self.open = True
            else:
                envelope, body = message
                if envelope[0] in self.full_connections:
                    self._dropped.add(envelope[0])
                    return
                self.replies.setdefault(envelope, []).extend(unpack_replies(body))
        elif edge == PEERS:
            self.peer_replies.append(message)
        else:
            self.sent[type(message)] += 1
            self._queues[edge].extend((sender, decoded) for decoded in local.unpack(local.pack(1, [message]))[1])

    # ---------------------------------------------------------------- a client

    def send(self, op, *args, envelope=ENVELOPE, host="", consistency="session", **header):
        """Queue a request for the kv-server, and return its request ID. Reads show this node's own state."""
        request_id = self._next_request
        self._next_request += 1
        body = pack_request(op, request_id, *args, consistency=consistency, **header)
        self._queues[KV].append((CLIENTS, FromClient(envelope, body, host=host)))
        return request_id

    def queue_peer_message(self, item):
        """Queue a peer's message, or a message that a link rejected, for consensus."""
        self._queues[CONSENSUS].append((PEERS if isinstance(item, FromPeer) else LINKS, item))

    def queue_query_reply(self, item):
        """Queue the reply to a query for consensus."""
        self._queues[CONSENSUS].append((QUERIES, item))

    def pop_replies(self, request_id, envelope=ENVELOPE):
        """Remove and return the replies to one request so far."""
        received = self.replies.get(envelope, [])
        matching = [reply for reply in received if reply[1] == request_id]
        self.replies[envelope] = [reply for reply in received if reply[1] != request_id]
        return matching

    def call(self, op, *args, **header):
        """Send a request, run until idle, and return its only reply: (status, revision, result…)."""
        request_id = self.send(op, *args, **header)
        self.settle()
        (reply,) = self.pop_replies(request_id)
        return (reply[2], *reply[6:])

    def events(self, request_id):
        """(kind, key, mod_revision) of the events that a stream has delivered since the last call."""
        for reply in self.pop_replies(request_id):
            if reply[7] == 0:
                for kind, record, _ in reply[8]:
                    yield kind, record[0], record[3]

"""A three-node cluster, stepped manually: the real handlers, one clock and no sockets.

Peer messages are serialized as on the wire and arrive immediately. If either node is down or partitioned, the sender is
notified that the link rejected the message. One node may use a real directory as its disk (`DiskNode`).
"""

from collections import Counter
from contextlib import suppress
from dataclasses import replace

from stepped import CLUSTER_ID, QUIET_LIMIT, SteppedNode

from danube_raft.config import Config
from danube_raft.errors import Corrupt, Fatal
from danube_raft.node.handler import LOG, FromPeer, SendFailed
from danube_raft.node.rejoin import ensure_identity
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.durable_mark import NAME, MarkFile
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, Configuration, FoundingRecord, Member, pack_configuration

MEMBERS = tuple(Member(node, VOTER, f"127.0.0.1:{node}", f"127.0.0.1:{node + 10}") for node in (1, 2, 3))
FOUNDING = FoundingRecord(CLUSTER_ID, 2, pack_configuration(Configuration(MEMBERS)), 1_700_000_000_000)

SEEDED = Config(raft_advertise="127.0.0.1:9", seed_nodes=tuple(member.raft_addr for member in MEMBERS))
"""The settings of a node that has seed nodes to query."""


class ClusterNode(SteppedNode):
    """An in-memory node of the cluster. `committed` has the entries delivered to its kv-server."""

    def __init__(self, node_id, config, now, left=None):
        self.committed = {}
        me = MEMBERS[node_id - 1]
        config = replace(
            config,
            raft_advertise=me.raft_addr,
            client_advertise=me.client_addr,
            seed_nodes=tuple(member.raft_addr for member in MEMBERS),
        )
        super().__init__(config, node_id, node_id=node_id, founding=FOUNDING, now=now, left=left)

    def _route(self, sender, edge, message):
        if isinstance(message, local.Committed):
            self.committed |= {entry.index: entry for entry in message.entries}
        super()._route(sender, edge, message)


class DiskNode(ClusterNode):
    """A node of the cluster on the data directory `path`, which it opens as the supervisor does.

    `said` is what its log-writer recovered in this boot, and `writes` are the writes that it received. The constructor
    and any later iteration may raise the error that a real node would exit with. The node's ID differs from `node_id`
    if the directory has a new ID.
    """

    def __init__(self, node_id, config, now, path):
        self._data_dir = DataDir(path)
        self.path = path
        self.said = None
        self.writes = []
        try:
            super().__init__(node_id, config, now)
        except Fatal:
            self.close()
            raise

    def _next_boot(self):
        self._data_dir.acquire()
        with suppress(Corrupt):
            self._data_dir.load_or_create_identity(lambda _: self.node_id - 1)
        ensure_identity(SEEDED, self._data_dir)
        found = self._data_dir.identity()
        self.node_id, self.replaces = found.node_id, found.replaces
        if not found.cluster_id:
            self._data_dir.promise(FOUNDING)
            self._data_dir.join_cluster(CLUSTER_ID)
        self.founding = self._data_dir.founding()
        return self._data_dir.next_boot_epoch()

    def _open_disks(self):
        self.disk, self.mark = RocksLogStore(self.path / "log"), MarkFile(self.path / NAME)
        self.snapshots = SnapshotDir(self.path / "snapshots", CLUSTER_ID)

    def close(self):
        """Cleanly close whatever has been opened."""
        for name in ("log", "kv"):
            with suppress(AttributeError):
                getattr(self, name).close()
        self._data_dir.release()

    def _route(self, sender, edge, message):
        if isinstance(message, local.Recovered):
            self.said = message
        elif edge == LOG and isinstance(message, local.Write):
            self.writes.append(message)
        super()._route(sender, edge, message)


class SteppedCluster:
    """The running nodes, by ID. `down` are the stopped nodes, and `cut` the partitioned nodes."""

    def __init__(self, nodes, now):
        self.nodes = {node.node_id: node for node in nodes}
        self.now = now
        self.down = set()
        self.cut = set()
        self.dropped = Counter()

    def up(self):
        return [node for number, node in sorted(self.nodes.items()) if number not in self.down]

    def settle(self):
        for _ in range(QUIET_LIMIT):
            if not self.step():
                return
        raise AssertionError("the nodes never come to rest")

    def step(self):
        """Run one iteration of each handler, and deliver the peer messages. Returns whether there was any activity."""
        busy = False
        for node in self.up():
            node.now = self.now
            for name in node.handlers:
                busy |= node.step(name)
        for node in self.up():
            sent, node.to_peers = node.to_peers, []
            for item in sent:
                self._deliver(node, item)
                busy = True
            busy |= self._ask(node)
        return busy

    def advance(self, ms):
        end = self.now + ms
        while self.now < end:
            timers = [handler.next_timer() for node in self.up() for handler in node.handlers.values()]
            due = min([end, *timers])
            self.now = min(max(due, self.now + 1), end)
            self.settle()

    def leader(self):
        """The leader of the running nodes, if all reachable nodes follow it."""
        heard = [node for node in self.up() if node.node_id not in self.cut]
        found = {node.status()["leader_id"] for node in heard}
        return self.nodes.get(found.pop()) if len(found) == 1 else None

    def await_leader(self, other_than=0, patience_ms=60_000):
        end = self.now + patience_ms
        while (leader := self.leader()) is None or leader.node_id in {other_than, *self.down, *self.cut}:
            assert self.now < end, f"no leader in {patience_ms} ms"
            self.advance(100)
        return leader

    def ask(self, node, op, *args, **header):
        """Send a request to that node, and wait for its only reply: (status, revision, result…)."""
        number = node.send(op, *args, timeout_ms=5_000, **header)
        end = self.now + 6_000
        while not (replies := node.take(number)):
            assert self.now < end, f"{op} got no answer"
            self.settle()
            replies = node.take(number)
            if replies:
                break
            self.advance(50)
        (reply,) = replies
        return (reply[2], *reply[6:])

    def _ask(self, node):
        """Forward a node's queries, and its replies to queries. Returns whether there were any."""
        questions, node.questions = node.questions, []
        answers, node.peer_answers = node.peer_answers, []
        for address, header, message in questions:
            for other in self.up():
                if other.config.raft_address == address and not self.cut & {node.node_id, other.node_id}:
                    other.peer_message(FromPeer((b"%d" % node.node_id,), header, message))
        for (asker,), frame in answers:
            self.nodes[int(asker)].answer(FromPeer((node.config.raft_address.encode(),), *peer.unpack(frame)))
        return bool(questions or answers)

    def _deliver(self, sender, item):
        to = item.header.receiver
        if to in self.down or to not in self.nodes or self.cut & {to, sender.node_id}:
            self.dropped[to] += 1
            sender.peer_message(SendFailed(item.header, item.message))
        else:
            header, message = peer.unpack(peer.pack(item.header, item.message))
            self.nodes[to].peer_message(FromPeer((b"peer", b""), header, message))

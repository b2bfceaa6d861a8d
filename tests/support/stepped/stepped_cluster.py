"""A three-node cluster, stepped manually: the real handlers, one clock and no sockets.

Peer messages are serialized as on the wire and arrive immediately. If either node is down or partitioned, the sender is
notified that the link rejected the message. One node may use a real directory as its disk (`DiskNode`).
"""

from collections import Counter
from contextlib import suppress
from dataclasses import replace

from danube_raft.config import Config
from danube_raft.errors import Corrupt, Fatal
from danube_raft.node.handler import LOG, FromPeer, SendFailed
from danube_raft.node.rejoin import ensure_identity
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.durable_mark import FILE_NAME, MarkFile
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, BootstrapRecord, Configuration, Member, pack_configuration
from tests.support.stepped.stepped_node import CLUSTER_ID, MAX_STEPS_UNTIL_IDLE, SteppedNode

MEMBERS = tuple(Member(node, VOTER, f"127.0.0.1:{node}", f"127.0.0.1:{node + 10}") for node in (1, 2, 3))
BOOTSTRAP_RECORD = BootstrapRecord(CLUSTER_ID, 2, pack_configuration(Configuration(MEMBERS)), 1_700_000_000_000)

CONFIG_WITH_SEEDS = Config(raft_advertise="127.0.0.1:9", seed_nodes=tuple(member.raft_addr for member in MEMBERS))
"""The settings of a node that has seed nodes to query."""


class MemoryNode(SteppedNode):
    """An in-memory node of the cluster. `committed` has the entries delivered to its kv-server."""

    def __init__(self, node_id, config, now, memory_disk=None):
        self.committed = {}
        member = MEMBERS[node_id - 1]
        config = replace(
            config,
            raft_advertise=member.raft_addr,
            client_advertise=member.client_addr,
            seed_nodes=tuple(member.raft_addr for member in MEMBERS),
        )
        super().__init__(
            config, node_id, node_id=node_id, bootstrap_record=BOOTSTRAP_RECORD, now=now, memory_disk=memory_disk
        )

    def _route(self, sender, edge, message):
        if isinstance(message, local.Committed):
            self.committed |= {entry.index: entry for entry in message.entries}
        super()._route(sender, edge, message)


class DiskNode(MemoryNode):
    """A node of the cluster on the data directory `path`, which it opens as the supervisor does.

    `recovered` is what its log-writer recovered in this boot, and `writes` are the writes that it received. The
    constructor and any later iteration may raise the error that a real node would exit with. The node's ID differs from
    `node_id` if the directory has a new ID.
    """

    def __init__(self, node_id, config, now, path):
        self._data_dir = DataDir(path)
        self.path = path
        self.recovered = None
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
        ensure_identity(CONFIG_WITH_SEEDS, self._data_dir)
        identity = self._data_dir.read_identity()
        self.node_id, self.replaces = identity.node_id, identity.replaces
        if not identity.cluster_id:
            self._data_dir.save_bootstrap_record(BOOTSTRAP_RECORD)
            self._data_dir.join_cluster(CLUSTER_ID)
        self.bootstrap_record = self._data_dir.read_bootstrap_record()
        return self._data_dir.next_boot_epoch()

    def _open_disks(self):
        self.disk, self.mark = RocksLogStore(self.path / "log"), MarkFile(self.path / FILE_NAME)
        self.snapshots = SnapshotDir(self.path / "snapshots", CLUSTER_ID)

    def close(self):
        """Cleanly close whatever has been opened."""
        for name in ("log", "kv"):
            with suppress(AttributeError):
                getattr(self, name).close()
        self._data_dir.release()

    def _route(self, sender, edge, message):
        if isinstance(message, local.Recovered):
            self.recovered = message
        elif edge == LOG and isinstance(message, local.Write):
            self.writes.append(message)
        super()._route(sender, edge, message)


class SteppedCluster:
    """The running nodes, by ID. `down` are the stopped nodes, and `partitioned` the partitioned nodes."""

    def __init__(self, nodes, now):
        self.nodes = {node.node_id: node for node in nodes}
        self.now = now
        self.down = set()
        self.partitioned = set()
        self.dropped = Counter()
        self.listen_addresses = {}
        """By node ID: where a node receives queries, if not at its advertised address."""

    def _listen_address(self, node):
        return self.listen_addresses.get(node.node_id, node.config.raft_address)

    def can_reach(self, sender_id, receiver_id):
        return not self.partitioned & {sender_id, receiver_id}

    def running_nodes(self):
        return [node for node_id, node in sorted(self.nodes.items()) if node_id not in self.down]

    def settle(self):
        for _ in range(MAX_STEPS_UNTIL_IDLE):
            if not self.step():
                return
        raise AssertionError("the nodes never become idle")

    def step(self):
        """Run one iteration of each handler, and deliver the peer messages. Returns whether there was any activity."""
        busy = False
        for node in self.running_nodes():
            node.now = self.now
            for name in node.handlers:
                busy |= name not in node.paused and node.step(name)
        for node in self.running_nodes():
            sent, node.to_peers = node.to_peers, []
            for item in sent:
                self._deliver(node, item)
                busy = True
            busy |= self._forward_queries(node)
        return busy

    def advance(self, ms):
        end = self.now + ms
        while self.now < end:
            timers = [
                handler.next_timer()
                for node in self.running_nodes()
                for name, handler in node.handlers.items()
                if name not in node.paused
            ]
            next_timer = min([end, *timers])
            self.now = min(max(next_timer, self.now + 1), end)
            self.settle()

    def leader(self):
        """The leader of the running nodes, if all reachable nodes follow it."""
        reachable = [node for node in self.running_nodes() if node.node_id not in self.partitioned]
        leader_ids = {node.status()["leader_id"] for node in reachable}
        return self.nodes.get(leader_ids.pop()) if len(leader_ids) == 1 else None

    def await_leader(self, other_than=0, timeout_ms=60_000):
        end = self.now + timeout_ms
        while (leader := self.leader()) is None or leader.node_id in {other_than, *self.down, *self.partitioned}:
            assert self.now < end, f"no leader in {timeout_ms} ms"
            self.advance(100)
        return leader

    def call(self, node, op, *args, **header):
        """Send a request to that node, and wait for its only reply: (status, revision, result…)."""
        request_id = node.send(op, *args, timeout_ms=5_000, **header)
        end = self.now + 6_000
        while not (replies := node.pop_replies(request_id)):
            assert self.now < end, f"{op} got no response"
            self.settle()
            replies = node.pop_replies(request_id)
            if replies:
                break
            self.advance(50)
        (reply,) = replies
        return (reply[2], *reply[6:])

    def _forward_queries(self, node):
        """Forward a node's queries, and its replies to queries. Returns whether there were any."""
        queries, node.queries = node.queries, []
        replies, node.peer_replies = node.peer_replies, []
        for address, header, message in queries:
            for other in self.running_nodes():
                if self._listen_address(other) == address and self.can_reach(node.node_id, other.node_id):
                    other.queue_peer_message(FromPeer((b"%d" % node.node_id,), header, message))
        for (sender_id,), frame in replies:
            self.nodes[int(sender_id)].queue_query_reply(
                FromPeer((self._listen_address(node).encode(),), *peer.unpack(frame))
            )
        return bool(queries or replies)

    def _deliver(self, sender, item):
        receiver_id = item.header.receiver
        if receiver_id in self.down or receiver_id not in self.nodes or not self.can_reach(sender.node_id, receiver_id):
            self.dropped[receiver_id] += 1
            sender.queue_peer_message(SendFailed(item.header, item.message))
        else:
            header, message = peer.unpack(peer.pack(item.header, item.message))
            self.nodes[receiver_id].queue_peer_message(FromPeer((b"peer", b""), header, message))

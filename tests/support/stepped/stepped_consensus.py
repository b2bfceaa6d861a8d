"""A consensus process, stepped manually. The test acts as its kv-server, its log-writer and its peers."""

import random
from collections import Counter
from dataclasses import replace

from danube_raft.config import NEVER, Config
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import MAX_APPLY_DELAY_MS, Consensus
from danube_raft.node.consensus.pings.ping_history import PingHistory
from danube_raft.node.consensus.snapshots.snapshot_sender import HEARTBEATS_BEFORE_LOSS_CHECK
from danube_raft.node.handler import KV, LINKS, LOG, PEERS, FromPeer, ToPeer
from danube_raft.wire import local, peer
from danube_raft.wire.entry import (
    KIND_BATCH,
    NO_ORIGIN,
    VOTER,
    BootstrapRecord,
    Configuration,
    Entry,
    HardState,
    Member,
    pack_configuration,
)
from danube_raft.wire.term_starts import TermStart, pack_term_starts
from tests.support.stepped.stepped_handler import SteppedHandler

CLUSTER = 7
MEMBERS = tuple(Member(node, VOTER, f"127.0.0.1:{node}", f"127.0.0.1:{node + 10}") for node in (1, 2, 3, 4))
BOOTSTRAP_RECORD = BootstrapRecord(CLUSTER, 1, pack_configuration(Configuration(MEMBERS[:3])), 5)
LARGER_CONFIGURATION = pack_configuration(Configuration(MEMBERS))
"""A later configuration, with one more member."""
CHAIN = bytes(range(16))
SHA = bytes(32)
NO_TERM_STARTS = pack_term_starts([TermStart(0, 0)])
SMALL_LIMITS = replace(Config(), snapshot_tail_entries=2, snapshot_chunk_bytes=100)
SILENCE_MS = HEARTBEATS_BEFORE_LOSS_CHECK * SMALL_LIMITS.heartbeat_ms


def recovered(purged=0, last=9, term=1):
    """Entries up to `last`, all of one term."""
    term_runs = ((purged + 1, term),) if last > purged else ()
    configurations = ((purged or 1, BOOTSTRAP_RECORD.configuration),) if last else ()
    return local.Recovered(
        HardState(term, 0), purged, term if purged else 0, last, last * 10, term_runs, configurations, 9
    )


EMPTY_LOG = recovered(last=0, term=0)
FIRST_ENTRY_ONLY = recovered(last=1)
"""The first configuration and nothing else."""


def _is_heartbeat_reply(item):
    return isinstance(item, ToPeer) and isinstance(item.message, peer.HeartbeatReply)


def identify_sender(consensus, header, now):
    """Act as if the sender of `header` had responded to a query at its address."""
    nodes = consensus._known_nodes
    if address := nodes.addresses.get(header.sender):
        info = peer.NodeInfo(header.sender, header.cluster_id, address, "", (), True, 0, 0)
        consensus._peer_boots.on_node_info(consensus._state.core, nodes.routes.choose(address), header, info, now)


class SteppedConsensus(SteppedHandler):
    """Node 2 of three. Its disk confirms each write at once, unless `is_disk_stalled` is set."""

    def __init__(
        self,
        node_id=2,
        *,
        config=None,
        recovered=FIRST_ENTRY_ONLY,
        points=(),
        snapshots_found=None,
        load=True,
        read_only=False,
        keys=None,
        members=MEMBERS[:3],
        replaces=(),
        initialiser=BOOTSTRAP_RECORD.initialiser,
    ):
        self.term = 1
        self._keys = {member.node_id: member.key for member in members}
        self.node_id = node_id
        self.is_disk_stalled = False
        self.are_senders_at_their_addresses = True
        """Whether the sender of each message counts as having responded to a query at its address."""
        port = MEMBERS[node_id - 1].raft_addr.rpartition(":")[2]
        config = replace(
            config or Config(), raft_listen=f"127.0.0.1:{port}", client_listen=f"127.0.0.1:{int(port) + 10}"
        )
        bootstrap_record = BOOTSTRAP_RECORD._replace(
            initialiser=initialiser, configuration=pack_configuration(Configuration(members))
        )
        identity = Identity(node_id, CLUSTER, 4, self._keys.get(node_id, ""))
        boot = Boot(config, identity, bootstrap_record, 2, read_only, replaces, keys)
        super().__init__(Consensus(boot, random.Random(1), lambda: 5, Counter()), 10_000)
        self.receive(LOG, recovered)
        self.receive(KV, snapshots_found or local.SnapshotsFound(points))
        if load:
            (load_request,) = self.pop_sent(local.LoadSnapshot)
            self.receive(KV, local.Applied(load_request.index))

    def receive(self, edge, *messages):
        for incoming in messages if edge == PEERS and self.are_senders_at_their_addresses else ():
            identify_sender(self.handler, incoming.header, self.now)
        super().receive(edge, *messages)

    def tick(self):
        sent_count = len(self.sent)
        super().tick()
        writes = [message.seq for _, message in self.sent[sent_count:] if isinstance(message, local.Write)]
        if any(type(message) is local.DiskTest for _, message in self.sent[sent_count:]) and not self.is_disk_stalled:
            self.handler.receive(LOG, local.DiskTest(), self.now)
        if writes and not self.is_disk_stalled:
            self.receive(LOG, local.Durable(writes[-1]))

    def receive_from_peer(self, from_node, message, **header):
        """Receive a peer's message. If it starts a history check, the check passes at once and leaves no trace."""
        if not isinstance(message, peer.AppendEntries | peer.Heartbeat):
            self.receive_raw_from_peer(from_node, message, **header)
            return
        sent_count = len(self.sent)
        self.receive_raw_from_peer(from_node, message, **header)
        for request in self.pop_sent(local.GetOutline):
            self.sent[sent_count:] = [item for item in self.sent[sent_count:] if not _is_heartbeat_reply(item[1])]
            self.receive(LOG, local.Outline(*request, NO_TERM_STARTS, 0, b""))
            self.pop_peer_messages(peer.CompareLog)
            self.receive_raw_from_peer(
                from_node, peer.CompareLogReply(request.id, NO_TERM_STARTS, 1 << 40, b""), **header
            )
            if isinstance(message, peer.Heartbeat):
                self.receive_raw_from_peer(from_node, message, **header)

    def receive_raw_from_peer(self, from_node, message, **header):
        fields = {
            "cluster_id": CLUSTER,
            "sender": from_node,
            "receiver": self.node_id,
            "term": self.term,
            "boot_epoch": 1,
        }
        key = self._keys.get(from_node, "")
        self.receive(PEERS, FromPeer((b"p",), peer.Header(**(fields | header)), message, key))

    def pop_peer_messages(self, kind):
        """Remove the messages to peers of this kind from `sent`, and return each with its receiver."""
        matching = []
        for item in self.pop_sent(ToPeer):
            if isinstance(item.message, kind):
                matching.append((item.header.receiver, item.message))
            else:
                self.sent.append((LINKS, item))
        return matching

    def follow(self, leader, term=2):
        self.term = term
        self.receive_from_peer(leader, peer.Heartbeat(0, 0, 0))
        self.sent.clear()

    def win_election(self):
        """Win an election with the vote of node 3."""
        while self.handler.report(self.now)["role"] == "follower":
            self.now = max(self.now, self.handler.next_timer())
            self.tick()
        self.receive_from_peer(3, peer.PreVoteReply(self.term + 1, True))
        self.term += 1
        self.receive_from_peer(3, peer.VoteReply(True))
        self.forget_pings()
        self.sent.clear()

    def forget_pings(self):
        """Start the pings afresh, so that those which the test has not answered do not count as lost."""
        state, pinger = self.handler._state, self.handler._pinger
        state.pings = {node_id: PingHistory(state.config) for node_id in state.pings}
        pinger._next_round_at, pinger._round_deadline = self.now + pinger._usual_interval_ms, NEVER

    def advance_as_leader(self, ms, match=20):
        """Advance time. Node 1 has the log up to `match`, and replies to heartbeats so that this node stays leader."""
        end = self.now + ms
        while self.now < end:
            self.now = min(end, self.handler.next_timer())
            self.tick()
            self.receive_from_peer(1, peer.HeartbeatReply(0, match, 2, True))

    @property
    def election_at(self):
        """When this follower starts an election."""
        return self.handler._state.core.next_tick_at()

    @property
    def rejected_messages(self):
        """The peer messages that the node has rejected."""
        return self.handler.report(self.now)["counters"].get("peer_messages_refused", 0)


# ---------------------------------------------------------------- snapshots


def entries(first, last, term=2, size=10):
    return tuple(
        Entry(index, term, KIND_BATCH, index * 10, 0, NO_ORIGIN, bytes(size)) for index in range(first, last + 1)
    )


def snapshot_done(index, term=2, size=250):
    return local.SnapshotDone(index, term, CHAIN, size, SHA, index * 10, BOOTSTRAP_RECORD.configuration)


def make_follower(config=SMALL_LIMITS, last_index=20, size=10):
    """A follower of node 1 in term 2 that has applied everything up to `last_index`."""
    node = SteppedConsensus(config=config)
    node.follow(1)
    node.receive_from_peer(1, peer.AppendEntries(1, 1, last_index, 0, entries(2, last_index, size=size)))
    node.receive(LOG, local.LogChunk(1, entries(1, 1, 1)))
    node.advance(MAX_APPLY_DELAY_MS)
    node.receive(KV, local.Applied(last_index))
    node.sent.clear()
    return node


def leader_with_purged_log(size=250, config=SMALL_LIMITS, snapshots=(10, 15)):
    """Node 2 leads term 2, has purged its log, and node 3 has nothing."""
    node = SteppedConsensus(config=config)
    node.win_election()
    for index in range(3, 21):
        node.receive(KV, local.Propose(index, b"batch"))
    node.receive_from_peer(1, peer.AppendReply(True, 20, 0, 0, True))
    node.receive(LOG, local.LogChunk(1, entries(1, 1, 1)))
    node.receive(KV, local.Applied(20))
    node.receive(KV, *(snapshot_done(index, size=size) for index in snapshots))
    node.sent.clear()
    node.receive_from_peer(3, peer.AppendReply(False, 1, 0, 0, True))
    return node


def take_snapshots(node, *indexes):
    """Report kv-server snapshots at these indexes in order. Returns how far the log is purged."""
    for index in indexes:
        node.receive(KV, snapshot_done(index))
    return node.pop_sent(local.Purge)


def complete_chunk_reads(node, data=b"x" * 1_000):
    """Complete the log-writer's requested read, and return the resulting messages."""
    for chunk in node.pop_sent(local.ReadChunk):
        part = data[chunk.offset : chunk.offset + chunk.max_bytes]
        node.receive(LOG, local.Chunk(chunk.index, chunk.term, chunk.offset, part))
    return node.pop_peer_messages(peer.SnapshotChunk)


def chunk(index=30, offset=0, term=2, data=b"p" * 50, **changes):
    message = peer.SnapshotChunk(index, term, CHAIN, 100, SHA, index * 10, LARGER_CONFIGURATION, offset, data)
    return message._replace(**changes)


def report_staged(node, offset, *, complete=False, index=30, term=2):
    """The log-writer has staged the snapshot up to `offset`."""
    node.receive(LOG, local.ChunkStaged(index, term, offset, complete))

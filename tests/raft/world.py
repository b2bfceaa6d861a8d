"""Cores in a simulated environment: disks that lose unacknowledged writes, and a network that is a list.

A snapshot is just a log position with its configuration. Its state is implied by the entries up to that position.

Nothing happens automatically. A write stays in `Disk.pending` until it is acknowledged, and a message in
`World.inflight` until it is delivered. A script advances them manually, and a `Cluster` until it is quiescent.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from danube_raft.config import NEVER
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    VOTER,
    Configuration,
    HardState,
    Member,
    entry_bytes,
    unpack_configuration,
)

CLUSTER_ID = 77


def voters(ids):
    return Configuration(tuple(Member(i, VOTER, f"r{i}", f"c{i}") for i in ids))


class Snapshot(NamedTuple):
    """The state after the entry (index, term). `configuration` is the payload in effect there."""

    index: int  # a field, not tuple.index
    term: int
    configuration: bytes
    stamp_ms: int


class InstallWrite(NamedTuple):
    """A write that makes the log start after a snapshot."""

    seq: int
    snapshot: Snapshot


class Disk:
    """What the log-writer of one node would hold: synced state, and writes that are not synced yet."""

    def __init__(self):
        self.hard_state = HardState()
        self.purged = (0, 0)
        self.purged_stamp_ms = 0
        self.log = {}
        self.pending = deque()
        self.snapshots = []
        """Oldest first."""
        self.snapshot_configuration = ()

    @property
    def last_index(self):
        return max(self.log, default=self.purged[0])

    def sync(self):
        """Apply the oldest pending write and return its seq."""
        write = self.pending.popleft()
        if isinstance(write, InstallWrite):
            self._install(write.snapshot)
            return write.seq
        if write.truncate_from:
            for index in range(write.truncate_from, self.last_index + 1):
                del self.log[index]
        for entry in write.entries:
            assert entry.index == self.last_index + 1, "the log has no gaps"
            self.log[entry.index] = entry
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        return write.seq

    def _install(self, snapshot):
        """Atomic. The log after the snapshot is kept only if it contains the snapshot's last entry."""
        local_entry = self.log.get(snapshot.index)
        if local_entry is None or local_entry.term != snapshot.term:
            self.log.clear()
        self.purge(snapshot)

    def purge(self, snapshot):
        """Purge the log up to the snapshot's last entry, and keep that entry's metadata."""
        index = snapshot.index
        if index > self.purged[0]:
            self.purged = (index, snapshot.term)
            self.purged_stamp_ms = snapshot.stamp_ms
            self.snapshot_configuration = ((index, snapshot.configuration),)
            for purged_index in [log_index for log_index in self.log if log_index <= index]:
                del self.log[purged_index]

    def read(self, request):
        """Reply as the log-writer does, from the current log, with at most `max_bytes` or one entry."""
        entries = []
        size = 0
        for index in range(request.first, request.last + 1):
            entry = self.log.get(index)
            if entry is None:
                break  # a later write has truncated it
            size += entry_bytes(entry)
            if entries and size > request.max_bytes:
                break
            entries.append(entry)
        return tuple(entries)

    def recovered(self):
        purged_index, purged_term = self.purged
        runs = []
        last_term = purged_term
        configurations = list(self.snapshot_configuration)
        for index, entry in sorted(self.log.items()):
            if not runs or entry.term != last_term:
                runs.append((index, entry.term))
                last_term = entry.term
            if entry.kind == KIND_CONFIGURATION:
                configurations.append((index, entry.payload))
        stamp = max((entry.stamp_ms for entry in self.log.values()), default=self.purged_stamp_ms)
        return local.Recovered(
            self.hard_state,
            purged_index,
            purged_term,
            self.last_index,
            stamp,
            tuple(runs),
            tuple(configurations),
            1,
        )


class Node:
    """One core, its disk, and its output since it started."""

    def __init__(self, world, node_id, config, random):
        self.world = world
        self.node_id = node_id
        self.config = config
        self.random = random
        self.disk = Disk()
        self.boot_epoch = 0
        self.start()

    def start(self, boot_nonce=0, *, passive=False):
        """Start a core from the durable state. Unsynced writes are lost."""
        self.boot_epoch += 1
        self.boot_nonce = boot_nonce
        self.disk.pending.clear()
        self.log_reads = deque()
        self.delivered = []
        self.snapshot_index = self.disk.purged[0]
        """The index of the state machine's snapshot. `delivered` continues after it."""
        self.read_results = {}
        self.lost_acks = []
        self.core = Core(
            self.node_id, self.config, self.disk.recovered(), self.random, self.world.now, passive, boot_nonce
        )

    def has_deferred_messages(self):
        """Whether this node is the leader and has deferred messages to send."""
        leader_state = self.core._state.leader_state
        return leader_state is not None and leader_state.flush_deferred_at != NEVER

    def load(self):
        """Load the newest snapshot that matches the log, and discard the others."""
        usable_snapshots = [
            snapshot
            for snapshot in self.disk.snapshots
            if self.core.log.has_durable_entry(snapshot.index, snapshot.term)
        ]
        self.disk.snapshots = usable_snapshots
        index = max([snapshot.index for snapshot in usable_snapshots], default=self.disk.purged[0])
        self.core.on_state_loaded(index, self.world.now)
        self.skip_to(index)

    def skip_to(self, index):
        """The state machine holds a snapshot up to `index`, which supersedes the entries delivered earlier."""
        if index > self.snapshot_index + len(self.delivered):
            self.snapshot_index = index
            self.delivered.clear()

    def snapshot_at(self, index):
        """A snapshot of the state after the entry `index`, which the disk still has."""
        entry = self.disk.log[index]
        configurations = self.disk.recovered().configurations
        payload = next(payload for entry_index, payload in reversed(configurations) if entry_index <= index)
        return Snapshot(index, entry.term, payload, entry.stamp_ms)

    def purge(self, index):
        """Purge the log up to `index`, which a snapshot covers."""
        self.disk.purge(self.snapshot_at(index))
        self.core.purge(index, self.world.now)

    def install(self, snapshot):
        """Receive a snapshot from the leader."""
        self.execute_output()
        configuration = unpack_configuration(snapshot.configuration)
        seq = self.core.install_snapshot(
            snapshot.index, snapshot.term, configuration, snapshot.stamp_ms, self.world.now
        )
        if seq is None:
            return False
        self.disk.snapshots.append(snapshot)
        self.disk.pending.append(InstallWrite(seq, snapshot))
        return True

    def execute_output(self):
        """Execute the core's output."""
        output = self.core.take_output()
        if output.write is not None:
            self.disk.pending.append(output.write)
        for outgoing in output.messages:
            self.world.post(self, outgoing)
        for entry in output.committed:
            expected = self.snapshot_index + len(self.delivered) + 1
            assert entry.index == expected, "each index is delivered once, in order"
            self.delivered.append(entry)
        self.log_reads.extend(output.log_reads)
        self.read_results.update(output.read_results)
        self.lost_acks += output.lost_acks
        return output

    def sync(self):
        self.on_synced(self.disk.sync())

    def on_synced(self, seq):
        """Complete the disk writes up to `seq`."""
        self.core.on_durable(seq, self.world.now)
        if not self.core.log.is_installing_snapshot:
            self.skip_to(self.disk.purged[0])

    def serve_log_read(self):
        request = self.log_reads.popleft()
        self.core.on_log_chunk(request.first, self.disk.read(request), self.world.now)

    def read_or_apply(self):
        """Serve a log read, or else apply delivered entries. Returns False if neither is pending."""
        if self.log_reads:
            self.serve_log_read()
        elif self.delivered and self.core.log.applied_index < self.delivered[-1].index:
            self.core.on_applied(self.delivered[-1].index)
        else:
            return False
        return True


class World:
    """Nodes, the messages between them, and one monotonic clock."""

    def __init__(self):
        self.now = 0
        self.nodes = {}
        self.inflight = []

    def post(self, node, outgoing):
        header = peer.Header(
            CLUSTER_ID, node.node_id, outgoing.receiver, outgoing.term, node.boot_epoch, node.boot_nonce
        )
        # Through the wire format: what a peer could not decode must not be sent.
        self.inflight.append(peer.unpack(peer.pack(header, outgoing.message)))

    def deliver(self, header, message):
        node = self.nodes.get(header.receiver)
        if node is not None:
            node.core.step(header, message, self.now)
        return node

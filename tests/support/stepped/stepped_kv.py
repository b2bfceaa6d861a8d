"""A kv-server on a snapshot directory, stepped manually. The test acts as consensus and as the clients."""

from collections import Counter
from dataclasses import replace

from danube_raft.config import Config
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.machine import Machine
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.handler import CLIENTS, CONSENSUS, FromClient, OpenPort
from danube_raft.node.kv_server.background.jobs import Job
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.catch_up import FIRST_READ_INDEX_ID
from danube_raft.node.kv_server.handler import KvServer
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.client import pack_request, unpack_replies
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    Member,
    pack_configuration,
)
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_handler import SteppedHandler

CLUSTER_ID = 7
ENVELOPE = (b"client", b"")
SMALL_LIMITS = replace(
    Config(), digest_ms=0, snapshot_log_bytes=1_000, snapshot_backoff_max_ms=600, snapshot_max_ms=5_000
)
NO_AUTOMATIC_SNAPSHOTS = Config(snapshot_log_bytes=1 << 30, takes_early_snapshots=False)
"""With these settings, snapshots are taken only on request."""
FOLLOWER = local.Role("follower", 1, 9, 0, 0, 0)


def chain(index):
    """The chain hash of a log in which no two entries are alike."""
    return index.to_bytes(16, "big")


def put(index, key, value=b"v", origin=NO_ORIGIN, term=1):
    return batch(index, payload("put", key, value), origin)._replace(term=term)


def batch(index, data, origin=NO_ORIGIN):
    return Entry(index, 1, KIND_BATCH, index * 10, 0, origin, data)


def members(index, *node_ids):
    """A configuration entry with these members."""
    voters = tuple(Member(node_id, VOTER, f"h{node_id}:1", f"h{node_id}:2") for node_id in node_ids)
    return Entry(index, 1, KIND_CONFIGURATION, index * 10, 0, NO_ORIGIN, pack_configuration(Configuration(voters)))


def puts(first, last):
    """Writes of a hundred bytes to a few keys."""
    return [put(index, f"/k{index % 5}", b"%100d" % index) for index in range(first, last + 1)]


class LeveledFiles(SnapshotFiles):
    """An empty state starts at `feature_level`, so that a test's log needs no entry that raises the level."""

    def load(self, index, term):
        machine = super().load(index, term)
        if index == 0:
            machine.set_feature_level(self.feature_level)
        return machine


class SteppedKv(SteppedHandler):
    """One boot of a node's kv-server. A later boot may reuse the directory."""

    def __init__(
        self,
        directory,
        config=SMALL_LIMITS,
        node_id=1,
        boot_epoch=1,
        create_job=Job,
        store=None,
        read_only=False,
        keys=None,
        feature_level=FEATURE_LEVEL,
        **settings,
    ):
        config = replace(config, **settings)
        self.counters = Counter()
        self.settled = 0
        self.store = SnapshotDir(directory, CLUSTER_ID) if store is None else store
        boot = Boot(config, Identity(node_id, CLUSTER_ID, boot_epoch), None, 3, read_only, keys=keys)
        files = LeveledFiles(self.store, self.counters, on_state_loaded=self._settle, read_only=read_only)
        files.feature_level = feature_level
        self.kv = KvServer(boot, self.counters, files, create_job)
        super().__init__(self.kv)
        self.tick()

    def _settle(self):
        self.settled += 1

    @property
    def machine(self):
        return self.kv.replica.machine

    # ---------------------------------------------------------------- consensus

    def receive_from_consensus(self, *messages):
        self.receive(CONSENSUS, *messages)

    def commit(self, *entries):
        self.receive_from_consensus(local.Committed(entries))

    def serve(self, index=0, term=0):
        """Load the snapshot that consensus chooses, then report a leader that has committed no further."""
        self.receive_from_consensus(local.LoadSnapshot(index, term), FOLLOWER)
        self.receive_from_consensus(local.ReadReady(FIRST_READ_INDEX_ID, index))
        assert self.kv.replica.caught_up
        self.pop_sent(local.ReadIndex)

    def complete_snapshot(self, term=1):
        """Complete a requested snapshot: consensus reports the snapshot point, and time advances."""
        self.pop_sent(local.SnapshotDone)
        (request,) = self.pop_sent(local.GetChain)
        self.receive_from_consensus(local.Chain(request.index, term, chain(request.index)))
        self.advance(20)
        (snapshot_done,) = self.pop_sent(local.SnapshotDone)
        return snapshot_done

    def take_snapshot(self, term=1):
        """Request a snapshot and complete it."""
        self.kv.snapshots.request_snapshot(self.now)
        self.tick()
        return self.complete_snapshot(term)

    # ---------------------------------------------------------------- clients

    def send(self, op, request_id, *args, key="", envelope=ENVELOPE, host="", consistency="session", **header):
        """Queue a client request for the next iteration. `key` is the public key of its connection.

        Reads are session reads, because a test would otherwise have to confirm each of them as the leader.
        """
        body = pack_request(op, request_id, *args, consistency=consistency, **header)
        self.kv.receive(CLIENTS, FromClient(envelope, body, key, host=host), self.now)

    def send_and_run(self, op, request_id, *args, **header):
        self.send(op, request_id, *args, **header)
        self.tick()

    def replies(self, request_id):
        """All replies to a request so far: (status, revision, result…)."""
        bodies = [item[1] for edge, item in self.sent if edge == CLIENTS and not isinstance(item, OpenPort)]
        all_replies = [reply for body in bodies for reply in unpack_replies(body)]
        return [(reply[2], *reply[6:]) for reply in all_replies if reply[1] == request_id]

    def stored_snapshots(self):
        """(index, term) of the snapshots in the directory."""
        return [(meta.index, meta.term) for meta in self.store.list_snapshots().candidates]


def machine_after(*entries, feature_level=FEATURE_LEVEL):
    machine = Machine()
    machine.set_feature_level(feature_level)
    for entry in entries:
        machine.apply(entry)
    return machine


def kv_with_snapshots(directory, *indexes):
    """A node with a snapshot at each of these indexes, no later entries applied, and no automatic snapshots."""
    node = SteppedKv(directory, NO_AUTOMATIC_SNAPSHOTS)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    first = 1
    for last in indexes:
        node.commit(*puts(first, last))
        node.take_snapshot()
        first = last + 1
    return node


def plant_snapshot(directory, machine, encoded=b"", term=0):
    """Put a complete snapshot into a directory, as the log-writer does with a snapshot from the leader."""
    store = SnapshotDir(directory, CLUSTER_ID)
    if not directory.exists():
        store.open()
    writer = store.writer(machine.applied_index, term or machine.applied_term, chain(machine.applied_index))
    writer.write(encoded or encode_snapshot(machine))
    return writer.commit()

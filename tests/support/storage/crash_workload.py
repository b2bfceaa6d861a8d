"""A fixed workload for the log-writer and the snapshot writer, with the expected state after each step.

`crash_workload.py ROOT SOURCE` runs the workload under ROOT, and prints each step's number at the moment when the step
is acknowledged. SOURCE holds the leader's snapshots. `expected_states()` returns the expected state after each step.

The workload covers every kind of change: creating the data directory, one or several appends per fsync, terms and
votes, a conflict that truncates the log, snapshots by the kv-server's job thread (which also deletes old snapshots),
purges, snapshot installation with and without a conflicting log, and restarts in between.
"""

import select
import sys
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode
from danube_raft.node import boot
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.background.job_worker import JobFailure, ThreadWorker
from danube_raft.node.kv_server.background.jobs import Job
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles, decode_snapshot_meta, write_snapshot
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.durable_mark import FILE_NAME, ThreadedMarkFile
from danube_raft.storage.entry_format import CHAIN_BYTES
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.snapshot_file import SnapshotMeta, SnapshotWriter
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    Configuration,
    Entry,
    HardState,
    pack_configuration,
)
from tests.support.kv.payloads import chain_after

NODE_ID, CLUSTER_ID = 5, 7
CHUNK_BYTES = 200
POLL_S = 0.002
FOREIGN_CHAIN = bytes(range(16))
"""The chain hash of an entry that was never in this log."""
CONFIGURATION = pack_configuration(Configuration())


class Append(NamedTuple):
    """One write: a vote, and the entries `first` to `last` in `term`, which replace any entries from `first` on."""

    first: int
    last: int
    term: int
    vote: int = 0


class Purge(NamedTuple):
    """Purge the log up to `index`. A purge is not guaranteed to be durable."""

    index: int


class Snapshot(NamedTuple):
    """Write the node's own snapshot at `index`; keep two."""

    index: int
    term: int


class Install(NamedTuple):
    """Receive the leader's snapshot at (index, term), and restart the log after it."""

    index: int
    term: int


class Restart(NamedTuple):
    """Shut down cleanly and restart."""


Step = Append | Purge | Snapshot | Install | Restart

STEPS = (
    (Append(1, 1, 1, 5),),
    (Append(2, 4, 2, 5), Append(5, 5, 2, 5), Append(6, 9, 2, 5)),
    (Append(10, 9, 3, 6),),
    (Append(10, 14, 3, 6),),
    (Restart(),),
    (Append(12, 13, 4, 0), Append(14, 16, 4, 0)),
    (Snapshot(8, 2),),
    (Append(17, 18, 4, 5),),
    (Snapshot(15, 4),),
    (Purge(8),),
    (Append(19, 22, 5, 5),),
    (Restart(),),
    (Append(21, 24, 6, 1),),
    (Install(23, 6),),
    (Append(25, 27, 6, 1),),
    (Restart(),),
    (Install(40, 7),),
    (Append(41, 43, 7, 2),),
    (Snapshot(42, 7),),
    (Purge(40), Append(44, 44, 7, 2)),
    (Restart(),),
    (Append(44, 46, 8, 3),),
)
"""The steps of one group are passed to the log-writer together."""


class State(NamedTuple):
    """The hard state, the purge point, the entries after it by index, and the snapshots so far."""

    hard_state: HardState
    purged_index: int
    entries: dict[int, Entry]
    snapshots: tuple[tuple[int, int], ...]


def expected_states():
    """The expected state before the first step and after each step, computed from a model."""
    history = [State(HardState(), 0, {}, ())]
    for step in (step for group in STEPS for step in group):
        hard_state, purged, entries, snapshots = history[-1]
        if isinstance(step, Append):
            retained = {index: old_entry for index, old_entry in entries.items() if index < step.first}
            new = {index: make_entry(index, step.term) for index in range(step.first, step.last + 1)}
            hard_state, entries = HardState(step.term, step.vote), retained | new
        elif isinstance(step, Purge):
            purged, entries = (
                step.index,
                {entry_index: old_entry for entry_index, old_entry in entries.items() if entry_index > step.index},
            )
        elif isinstance(step, Snapshot):
            snapshots = (*snapshots, step)
        elif isinstance(step, Install):
            snapshots = (*snapshots, step)
            log_continues = step.index in entries and entries[step.index].term == step.term
            purged = step.index
            entries = {
                entry_index: old_entry
                for entry_index, old_entry in entries.items()
                if log_continues and entry_index > step.index
            }
        history.append(State(hard_state, purged, entries, snapshots))
    return history


def start_counts():
    """The number of starts before each of `expected_states()` is reached."""
    counts = [1]
    for step in (step for group in STEPS for step in group):
        counts.append(counts[-1] + isinstance(step, Restart))
    return counts


def numbered_steps():
    """STEPS with their numbers, from 1."""
    number = 0
    for group in STEPS:
        yield tuple((number := number + 1, step) for step in group)


def make_entry(index, term):
    """The entry for an index and term. It is deterministic, so entries conflict only if their terms differ."""
    kind = KIND_CONFIGURATION if index == 1 else KIND_BATCH
    payload = CONFIGURATION if index == 1 else b"%d/%d " % (index, term) * 20
    return Entry(index, term, kind, index * 10, index, (1, term, index), payload)


class Workload:
    """Runs the steps under `root` with the real handler, and prints each acknowledged step."""

    def __init__(self, root, source):
        self._root = root
        self._source = source
        self._chains = {0: bytes(CHAIN_BYTES)}
        self._last_index = self._now = 0
        self._start()

    def _start(self):
        self._data_dir = DataDir(self._root)
        open_data_dir(self._data_dir, NODE_ID)
        self._snapshots = SnapshotDir(self._root / "snapshots", CLUSTER_ID)
        self._snapshot_files = SnapshotFiles(self._snapshots, Counter())
        self._snapshot_files.open()
        # Consensus would choose the same snapshot, because the log continues after each of them.
        self._snapshot_files.load(*next(iter(self._snapshot_files.describe_candidates().points), (0, 0)))
        self._writer = log_writer(self._root)
        self._seq = 0
        self._unacknowledged = []
        self._writer.start(self._now)
        self._process_outbox()

    def run_group(self, group):
        for number, step in group:
            if isinstance(step, Append):
                self._append(number, step)
            elif isinstance(step, Purge):
                self._deliver(local.Purge(step.index, step.index * 10, CONFIGURATION))
            elif isinstance(step, Snapshot):
                self._snapshot(number, step)
            elif isinstance(step, Install):
                self._install(number, step)
            else:
                self.close()
                self._start()
        # Long enough for the durable mark to catch up in each iteration.
        self._now += 1_000
        self._writer.tick(self._now)
        self._process_outbox()

    def close(self):
        self._writer.close()
        self._data_dir.release()

    def _append(self, number, step):
        truncate_from = step.first if step.first <= self._last_index else 0
        entries = tuple(make_entry(index, step.term) for index in range(step.first, step.last + 1))
        for new_entry in entries:
            self._chains[new_entry.index] = chain_after(new_entry, self._chains[new_entry.index - 1])
        self._last_index = step.last
        self._deliver_write(
            number, local.Write(self._next_seq(), truncate_from, entries, HardState(step.term, step.vote))
        )

    def _snapshot(self, number, step):
        job = Job(write_snapshot(self._snapshot_files, step.index, step.term), _state(*step), ThreadWorker)
        job.worker.put(self._chains[step.index])
        while (outcome := job.worker.poll()) is None:
            if not job.step():
                select.select([], [], [], POLL_S)
        assert not isinstance(outcome, JobFailure), outcome.reason
        acknowledge(number)
        self._snapshot_files.add(decode_snapshot_meta(outcome))

    def _install(self, number, step):
        chain = self._chains.setdefault(step.index, FOREIGN_CHAIN)
        self._source.mkdir(exist_ok=True)
        meta = _write_state(SnapshotWriter(self._source, SnapshotMeta(step.index, step.term, CLUSTER_ID, chain)))
        data = (self._source / meta.name).read_bytes()
        snapshot_id = (step.index, step.term, chain, meta.size, meta.sha256)
        for offset in range(0, meta.size, CHUNK_BYTES):
            self._deliver(local.StageChunk(*snapshot_id, offset, data[offset : offset + CHUNK_BYTES]))
            self._writer.tick(0)
        self._process_outbox()
        self._last_index = max(self._last_index, step.index)
        point = local.InstallPoint(self._next_seq(), *step, chain, step.index * 10, CONFIGURATION)
        self._deliver_write(number, point)
        self._writer.tick(self._now)
        self._process_outbox()
        self._snapshot_files.install(*step)

    def _next_seq(self):
        self._seq += 1
        return self._seq

    def _deliver_write(self, number, message):
        self._unacknowledged.append((message.seq, number))
        self._deliver(message)

    def _deliver(self, message):
        self._writer.receive(CONSENSUS, message, self._now)

    def _process_outbox(self):
        for _, message in self._writer.outbox:
            if isinstance(message, local.Durable):
                while self._unacknowledged and self._unacknowledged[0][0] <= message.seq:
                    acknowledge(self._unacknowledged.pop(0)[1])
        self._writer.outbox.clear()


def open_data_dir(data_dir, node_id):
    """Set up the identity, cluster and boot epoch, as the supervisor does. A node without an ID gets `node_id`."""
    data_dir.acquire()
    data_dir.load_or_create_identity(lambda _: node_id - 1)
    return data_dir.join_cluster(CLUSTER_ID), data_dir.next_boot_epoch()


def log_writer(root):
    """A log-writer handler for the files under `root`."""
    snapshots = SnapshotDir(root / "snapshots", CLUSTER_ID)
    stage = SnapshotIo(snapshots, CLUSTER_ID)
    return LogWriter(
        boot.Boot(Config(), boot.Identity(1, CLUSTER_ID, 1)),
        RocksLogStore(root / "log"),
        ThreadedMarkFile(root / FILE_NAME),
        stage,
    )


def acknowledge(number):
    """Acknowledge a step on standard output. From now on, it must survive a crash."""
    sys.stdout.write(f"{number}\n")
    sys.stdout.flush()


def _state(index, term):
    machine = Machine()
    machine.applied_index, machine.applied_term = index, term
    return machine


def _write_state(writer):
    for chunk in encode(_state(writer.meta.index, writer.meta.term)):
        writer.write(chunk)
    return writer.commit()


def main():
    workload = Workload(Path(sys.argv[1]), Path(sys.argv[2]))
    for group in numbered_steps():
        workload.run_group(group)
    workload.close()


if __name__ == "__main__":
    main()

"""The starting state for the trials of `scripts/corruption`: three nodes with a varied history, of which node 1 was
killed.

Node 1 has a real disk. It has been leader and follower, truncated and purged its log, taken snapshots and been
restarted, so its log is spread over table files and a write-ahead log. Its last action was a vote whose response was
lost. The other two nodes are in memory and have continued without it.

There are two more copies of node 1. The *young* copy is from just after it bootstrapped and joined, before it received
any entry. The *old* copy is from a point in between.
"""

import contextlib
import pickle
import shutil
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.kv.machine import Machine
from danube_raft.node.handler import FromPeer
from danube_raft.wire import peer
from danube_raft.wire.entry import Entry, HardState
from tests.simulator.digest import state_digest
from tests.support.stepped.stepped_cluster import DiskNode, MemoryNode, SteppedCluster
from tests.support.stepped.stepped_node import MemoryDisk

CONFIG = replace(Config(), snapshot_log_bytes=8_000, snapshot_backoff_max_ms=2_000, snapshot_tail_entries=5)
VICTIM, CANDIDATE = 1, 3
START_MS = 1_000
GROWN, YOUNG = AGES = ("grown", "young")
KEYS = 10
PADDING = b"." * 150


class ExpectedData(NamedTuple):
    """The expected data.

    `entries` and `hard_state` were durable on node 1, and acknowledged to its leader, when it was killed. `states` has
    the state digest by applied index. `values` has the final acknowledged value of every key, as of time `now`.
    """

    entries: dict[int, Entry]
    hard_state: HardState
    states: dict[int, str]
    values: dict[str, bytes]
    now: int


class Baseline(NamedTuple):
    """The pristine data directory of node 1, and the disks of the other nodes."""

    path: Path
    old_copy: Path
    expected: ExpectedData
    disks: tuple[MemoryDisk, ...]

    def at_age(self, age):
        """The directory at that age, and what node 1 had acknowledged by then."""
        if age == GROWN:
            return self.path, self.expected
        return self.path.with_name(YOUNG), self.expected._replace(entries={}, hard_state=HardState())


def build_baseline(scratch):
    """Build the starting state under `scratch`.

    Use `load_baseline` in another process, because this one has opened RocksDB, whose threads do not survive a fork.
    """
    with _BaselineRun(scratch / "alive") as run:
        run.bootstrap()
        shutil.copytree(scratch / "alive", scratch / YOUNG)
        run.run_until_kill(scratch / "old")
        shutil.copytree(scratch / "alive", scratch / GROWN)
        # The other nodes have applied batches from node 1, so act as if it had booted that often and received nothing.
        shutil.copy(scratch / GROWN / "boot_epoch.json", scratch / YOUNG)
        run.continue_without_victim()
        expected = run.expected_data()
    disks = tuple(node.surviving_disk() for node in run.others)
    (scratch / "truth").write_bytes(pickle.dumps((expected, disks)))


def load_baseline(scratch):
    expected, disks = pickle.loads((scratch / "truth").read_bytes())
    return Baseline(scratch / GROWN, scratch / "old", expected, disks)


class _BaselineRun:
    def __init__(self, path):
        self._victim = DiskNode(VICTIM, CONFIG, START_MS, path)
        self.others = [MemoryNode(number, CONFIG, START_MS) for number in (2, 3)]
        self._cluster = SteppedCluster([self._victim, *self.others], START_MS)
        self._values = {}
        self._write_count = 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in self._cluster.nodes.values():
            node.close()

    def bootstrap(self):
        self._cluster.down = {2, 3}
        self._cluster.settle()
        assert not self._victim.writes

    def run_until_kill(self, old_copy):
        """Run until node 1 is killed. An intermediate copy of its disk is saved to `old_copy`."""
        cluster = self._cluster
        cluster.down = set()
        for _ in range(2):
            self._write(40)
            cluster.advance(3_000)
        self._elect_victim()
        with self._partition_victim():
            self._write(10)
        cluster.advance(1_000)
        self._restart(old_copy)
        self._write(40)
        cluster.advance(3_000)
        self._restart()
        self._write(40)
        cluster.advance(3_000)
        self._write(20)
        self._cast_lost_vote()
        # Let the durable mark catch up.
        cluster.advance(CONFIG.mark_interval_ms * 2)

    def continue_without_victim(self):
        """Continue with the other two nodes, which form a quorum."""
        self._entries = self._log()
        self._hard_state = self._victim.writes[-1].hard_state or HardState()
        self._cluster.down = {VICTIM}
        self._write(12)
        self._cluster.advance(100)

    def expected_data(self):
        machine = Machine()
        states = {0: state_digest(machine)}
        committed = self.others[0].committed
        assert sorted(committed) == list(range(1, len(committed) + 1))
        for index in sorted(committed):
            machine.apply(committed[index])
            states[index] = state_digest(machine)
        assert states[machine.applied_index] == state_digest(self.others[0].machine)
        return ExpectedData(self._entries, self._hard_state, states, self._values, self._cluster.now)

    def _write(self, count):
        """Write mostly through the leader, and partly through node 1, whose batches carry its boot epoch."""
        leader = self._cluster.await_leader()
        is_victim_unreachable = VICTIM in self._cluster.partitioned | self._cluster.down
        for _ in range(count):
            self._write_count += 1
            receiver = self._victim if self._write_count % 4 == 0 and not is_victim_unreachable else leader
            key, value = f"/k/{self._write_count % KEYS}", b"%d" % self._write_count + PADDING
            status, *_ = self._cluster.call(receiver, "put", key, value)
            assert status == 0
            self._values[key] = value
        status, *_ = self._cluster.call(leader, "allocate_id", "ids", 3)
        assert status == 0

    def _elect_victim(self):
        while (leader := self._cluster.await_leader()) is not self._victim:
            self._cluster.down = {leader.node_id}
            self._cluster.await_leader(other_than=leader.node_id)
            self._cluster.down = set()
            self._cluster.advance(1_000)

    @contextlib.contextmanager
    def _partition_victim(self):
        """Partition node 1, which appends entries that never commit while the others elect a new leader."""
        self._cluster.partitioned = {VICTIM}
        for number in range(3):
            self._victim.send("put", f"/k/{number}", b"never" + PADDING, timeout_ms=1_000)
        self._cluster.await_leader()
        yield
        self._cluster.partitioned = set()
        assert any(write.entries for write in self._victim.writes)

    def _restart(self, copy=None):
        self._victim.close()
        if copy is not None:
            shutil.copytree(self._victim.path, copy)
        self._victim.boot()
        self._cluster.advance(1_000)

    def _cast_lost_vote(self):
        """Node 1 casts a vote in a term from which it receives nothing else."""
        self._cluster.down = {2, 3}
        self._cluster.settle()
        last = max(self._log())
        term = self._victim.status()["term"] + 1
        header = self._cluster.nodes[CANDIDATE].consensus._state.make_header(VICTIM, term)
        request = peer.RequestVote(last, self._log()[last].term, transfer=True)
        self._victim.queue_peer_message(FromPeer((b"peer", b""), header, request))
        self._cluster.settle()
        self._cluster.down = {2, 3}
        hard_state = self._victim.writes[-1].hard_state
        assert hard_state == HardState(term, CANDIDATE), f"{hard_state} was written instead of a vote"

    def _log(self):
        """All entries that node 1 has written and not truncated."""
        entries = {}
        truncated_count = 0
        for write in self._victim.writes:
            if write.truncate_from:
                truncated = [index for index in entries if index >= write.truncate_from]
                truncated_count += len(truncated)
                for index in truncated:
                    del entries[index]
            entries |= {entry.index: entry for entry in write.entries}
        assert truncated_count, "the log was never truncated"
        return entries

"""The log in RocksDB and in memory against a plain model: random operations, reopening, crashes.

After every restart both must report the same recovery, chain hashes included; at any time both must read the same
entries as the model holds. So the database in memory behaves as RocksDB does.
"""

import contextlib
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from danube_raft.errors import DiskFailed
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.recovery import LogBase
from danube_raft.wire.entry import KINDS, Entry, HardState
from danube_raft.wire.local import Write
from tests.simulator.memory_log import MemoryLog
from tests.support.suite.hypothesis_series import examples

UNLIMITED = 1 << 30


class RocksVersusMemory(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="danube-twins-"))
        self.generation = 0
        self.rocks = RocksLogStore(self.directory / "0")
        self.memory = MemoryLog()
        self.log = {}
        self.purged = self.last = 0
        self.purged_term = 0
        self.hard_state = HardState()
        self.serial = 0
        self.base = LogBase()

    def teardown(self):
        self.rocks.close()
        shutil.rmtree(self.directory)

    @initialize()
    def open_stores(self):
        assert self.rocks.open() == self.memory.open()

    def last_term(self, index):
        return self.log[index].term if index in self.log else self.purged_term

    def build_write(self, truncate, sizes, new_term, vote):
        """Generate a write that consensus could issue, and apply it to the model."""
        first = max(self.purged + 1, self.last + 1 - truncate) if truncate else 0
        if first:
            for index in range(first, self.last + 1):
                del self.log[index]
            self.last = first - 1
        hard_state = HardState(self.hard_state.term + new_term, vote) if new_term or vote else None
        self.hard_state = hard_state or self.hard_state
        entries = []
        for size in sizes:
            self.serial += 1
            self.last += 1
            entry = Entry(
                self.last,
                self.hard_state.term,
                KINDS[size % 3],
                self.serial,
                9,
                (1, 2, self.serial),
                bytes([self.serial % 256]) * size,
            )
            self.log[self.last] = entry
            entries.append(entry)
        self.serial += 1
        return Write(self.serial, first, tuple(entries), hard_state)

    @rule(
        plans=st.lists(
            st.tuples(st.integers(0, 5), st.lists(st.integers(0, 400), max_size=6), st.booleans(), st.integers(0, 3)),
            min_size=1,
            max_size=4,
        )
    )
    def write(self, plans):
        writes = [self.build_write(*plan) for plan in plans]
        self.rocks.write(writes)
        self.memory.write(writes)

    @precondition(lambda self: self.last > self.purged)
    @rule(data=st.data())
    def purge(self, data):
        index = data.draw(st.integers(self.purged, self.last))
        base = self.next_base(index > self.purged)
        self.rocks.purge(index, base)
        self.memory.purge(index, base)
        self.purge_model(index, self.last_term(index))

    def next_base(self, is_advancing=True):
        """Return a new log base, and record it in the model if the purge point advances."""
        self.serial += 1
        base = LogBase(self.serial, b"%d" % self.serial * (self.serial % 3))
        if is_advancing:
            self.base = base
        return base

    def purge_model(self, index, term):
        for purged_index in range(self.purged + 1, min(index, self.last) + 1):
            del self.log[purged_index]
        self.purged, self.purged_term = index, term

    @precondition(lambda self: self.last > self.purged)
    @rule(data=st.data())
    def install_at_a_matching_entry(self, data):
        index = data.draw(st.integers(self.purged + 1, self.last))
        term, chain = self.log[index].term, self.memory.position_at(index).chain
        base = self.next_base()
        self.rocks.install_snapshot(index, term, chain, base)
        self.memory.install_snapshot(index, term, chain, base)
        self.purge_model(index, term)

    @rule(ahead=st.integers(1, 10), jump=st.integers(-20, 20), chain=st.binary(min_size=16, max_size=16))
    def install_where_the_log_differs(self, ahead, jump, chain):
        index = max(self.purged + ahead, self.last + jump)
        self.hard_state = HardState(self.hard_state.term + 1, 0)
        term = self.hard_state.term
        write = [Write(0, 0, (), self.hard_state)]
        base = self.next_base()
        for store in (self.rocks, self.memory):
            store.write(write)
            store.install_snapshot(index, term, chain, base)
        self.log.clear()
        self.last = self.purged = index
        self.purged_term = term

    @rule(data=st.data(), max_bytes=st.integers(1, 2_000))
    def read_range(self, data, max_bytes):
        first = data.draw(st.integers(0, self.last + 2))
        last = data.draw(st.integers(0, self.last + 2))
        entries = self.rocks.read(first, last, max_bytes)
        assert entries == self.memory.read(first, last, max_bytes)
        assert entries == tuple(self.log[first + offset] for offset in range(len(entries)))
        assert bool(entries) == (first in self.log and first <= last)

    @rule()
    def reopen(self):
        self.rocks.close()
        self.restart(self.directory / str(self.generation))

    @rule()
    def kill_process(self):
        # A copy of the files of an open database is what a SIGKILL leaves, once no compaction moves them meanwhile.
        self.rocks.database._db.cancel_all_background(True)
        image = self.directory / str(self.generation + 1)
        shutil.copytree(self.directory / str(self.generation), image)
        # Its close cannot flush any more; the copy is what matters.
        with contextlib.suppress(DiskFailed):
            self.rocks.close()
        self.generation += 1
        self.restart(image)

    def restart(self, path):
        self.memory.close()
        self.rocks = RocksLogStore(path)
        summary = self.rocks.open()
        assert summary == self.memory.open()
        assert (summary.hard_state, summary.purged.index, summary.last.index) == (
            self.hard_state,
            self.purged,
            self.last,
        )
        assert summary.purged.term == self.purged_term
        configurations = [
            (log_entry.index, log_entry.payload) for log_entry in self.log.values() if log_entry.kind == 2
        ]
        if self.base.configuration:
            configurations.insert(0, (self.purged, self.base.configuration))
        assert summary.configurations == tuple(configurations)
        stamps = [self.base.stamp_ms, *[log_entry.stamp_ms for log_entry in self.log.values()]]
        assert summary.last_stamp_ms == max(stamps)

    @invariant()
    def stores_match_model(self):
        assert self.rocks.read(self.purged + 1, UNLIMITED, UNLIMITED) == tuple(self.log.values())
        assert self.memory.read(self.purged + 1, UNLIMITED, UNLIMITED) == tuple(self.log.values())


TestMemoryLogMatchesRocksDb = pytest.mark.slow(RocksVersusMemory.TestCase)
TestMemoryLogMatchesRocksDb.settings = examples(8, long=100, stateful_step_count=25)

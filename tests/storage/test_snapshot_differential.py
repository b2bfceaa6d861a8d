"""Differential test of snapshots on disk and in memory, using the same random operations.

Results, errors and file contents must be equal, which shows that in-memory files behave like real files. A simulated
crash must leave a state that a real disk could have left.
"""

import random
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file
from danube_raft.storage.snapshot_file import TEMP_SUFFIX, SnapshotMeta
from danube_raft.storage.snapshot_store import SnapshotDir
from tests.simulator.memory_files import COMMIT, READ, WRITE, MemoryDirectory, MemorySnapshots
from tests.simulator.memory_log import AFTER, BEFORE
from tests.support.storage.snapshot_store import CHAIN, CLUSTER
from tests.support.suite.hypothesis_series import examples

FRAME = 20


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "MAX_FRAME_BYTES", FRAME)


def outcome(action):
    """Return the result of `action`, or the type of its error."""
    try:
        return action()
    except (Corrupt, DiskFailed, NewerFormat) as error:
        return type(error)


class DiskVersusMemory(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="danube-twins-")) / "snapshots"
        self.memory_dir = MemoryDirectory()
        self.real = SnapshotDir(self.directory, CLUSTER)
        self.memory = MemorySnapshots(self.memory_dir, CLUSTER)
        self.metas = []

    def teardown(self):
        shutil.rmtree(self.directory.parent)

    @initialize()
    def open_stores(self):
        assert self.real.open() == self.memory.open()

    def run_on_both(self, action):
        real, memory = outcome(lambda: action(self.real)), outcome(lambda: action(self.memory))
        assert real == memory
        return real

    @rule(index=st.integers(1, 9), term=st.integers(1, 3), size=st.integers(0, 90), should_commit=st.booleans())
    def write(self, index, term, size, should_commit):
        def action(store):
            writer = store.writer(index, term, CHAIN)
            for _ in range(3):
                writer.write(bytes([index]) * size)
            if should_commit:
                return writer.commit()
            writer.abort()
            return None

        meta = self.run_on_both(action)
        if meta is not None:
            self.metas.append(meta)

    @rule(index=st.integers(1, 9), size=st.integers(0, 90))
    def crash_while_writing(self, index, size):
        for store in (self.real, self.memory):
            store.writer(index, 1, CHAIN).write(b"x" * size)

    @precondition(lambda self: self.metas)
    @rule(data=st.data(), chunk_size=st.integers(1, 80), max_chunks=st.integers(1, 9), is_misannounced=st.booleans())
    def receive(self, data, chunk_size, max_chunks, is_misannounced):
        """Receive a snapshot that existed earlier. Partial data is kept, and the next transfer resumes it."""
        meta = data.draw(st.sampled_from(self.metas))
        content = outcome(lambda: self.real.read_chunk(meta, 0, 1 << 20))
        if not isinstance(content, bytes):
            return
        copy = meta._replace(index=meta.index + 10) if is_misannounced else meta

        def action(store):
            receiver = store.start_receiving(copy)
            assert receiver.receive(receiver.next_offset + 1, b"early") == receiver.next_offset
            for _ in range(max_chunks):
                if not receiver.is_complete:
                    receiver.receive(receiver.next_offset, content[receiver.next_offset :][:chunk_size] or b"more")
            if receiver.is_complete:
                return receiver.finish()
            next_offset = receiver.next_offset
            receiver.release()
            return next_offset

        self.run_on_both(action)

    @precondition(lambda self: self.memory_dir.snapshot_names)
    @rule(data=st.data(), should_truncate=st.booleans())
    def damage(self, data, should_truncate):
        name = data.draw(st.sampled_from(self.memory_dir.snapshot_names))
        size = len(self.memory_dir.files[name])
        if size == 0:
            return
        offset = data.draw(st.integers(0, size - 1))
        path = self.directory / name
        if should_truncate:
            self.memory_dir.truncate(name, offset)
            path.write_bytes(path.read_bytes()[:offset])
        else:
            self.memory_dir.flip_bit(name, offset, offset % 8)
            content = bytearray(path.read_bytes())
            content[offset] ^= 1 << offset % 8
            path.write_bytes(content)

    @rule(index=st.integers(1, 9), term=st.integers(1, 3))
    def delete(self, index, term):
        oldest = SnapshotMeta(index, term, CLUSTER)
        result = self.run_on_both(lambda store: store.delete_before(oldest))
        assert result is None

    @precondition(lambda self: self.metas)
    @rule(data=st.data(), offset=st.integers(0, 200))
    def read(self, data, offset):
        meta = data.draw(st.sampled_from(self.metas))
        self.run_on_both(lambda store: list(store.read(meta)))
        self.run_on_both(lambda store: store.read_chunk(meta, offset, 50))

    @rule()
    def restart(self):
        self.real = SnapshotDir(self.directory, CLUSTER)
        self.memory = MemorySnapshots(self.memory_dir, CLUSTER)
        self.run_on_both(lambda store: store.open())

    @invariant()
    def files_are_equal(self):
        on_disk = {path.name: path.read_bytes() for path in self.directory.iterdir()}
        assert {name: bytes(data) for name, data in self.memory_dir.files.items()} == on_disk

    @invariant()
    def listings_are_equal(self):
        self.run_on_both(lambda store: store.list_snapshots().candidates)
        self.run_on_both(lambda store: [name for name, _ in store.list_snapshots().skipped])
        for meta in [*self.memory.list_snapshots().candidates, SnapshotMeta(1, 999, CLUSTER)]:
            self.run_on_both(lambda store, meta=meta: store.find(meta.index, meta.term))


TestMemorySnapshotsMatchDisk = pytest.mark.slow(DiskVersusMemory.TestCase)
TestMemorySnapshotsMatchDisk.settings = examples(25, long=300, stateful_step_count=25)


# ---------------------------------------------------------------- fault injection of the in-memory files


@pytest.fixture
def memory_dir():
    return MemoryDirectory()


def write_snapshot(memory_dir, index=5):
    writer = MemorySnapshots(memory_dir, CLUSTER).writer(index, 1, CHAIN)
    writer.write(b"payload" * 10)
    return writer.commit()


@pytest.mark.parametrize(("operation", "when"), [(WRITE, BEFORE), (COMMIT, BEFORE), (COMMIT, AFTER), (READ, BEFORE)])
def test_injected_disk_failure_happens_only_once(memory_dir, operation, when):
    """A failed commit leaves either the whole file or nothing, and callers must handle both."""
    meta = write_snapshot(memory_dir)
    memory_dir.fail_next(operation, when)
    store = MemorySnapshots(memory_dir, CLUSTER)
    attempt = (lambda: list(store.read(meta))) if operation == READ else (lambda: write_snapshot(memory_dir, 6))
    with pytest.raises(DiskFailed):
        attempt()
    assert not memory_dir.operations_set_to_fail
    assert not memory_dir.unfinished
    assert len(memory_dir.snapshot_names) == 1 + (when == AFTER)
    write_snapshot(memory_dir, 7)
    assert store.list_snapshots().candidates[0].index == 7


def test_injected_disk_failure_fires_after_given_number_of_successful_calls(memory_dir):
    memory_dir.fail_next(READ, successes_before_failure=2)
    write_snapshot(memory_dir)
    assert memory_dir.operations_set_to_fail == {READ}
    memory_dir.raise_if_failure_armed(READ)
    memory_dir.raise_if_failure_armed(READ)
    with pytest.raises(OSError, match="Input/output"):
        memory_dir.raise_if_failure_armed(READ)
    memory_dir.raise_if_failure_armed(READ)
    assert memory_dir.injected_failures == {READ: 1}
    assert not memory_dir.operations_set_to_fail


def test_canceling_one_injected_failure_leaves_others_pending(memory_dir):
    memory_dir.fail_next(READ)
    memory_dir.fail_next(COMMIT)
    memory_dir.disarm(READ)
    assert memory_dir.operations_set_to_fail == {COMMIT}


def test_healing_simulated_disk_cancels_injected_failures(memory_dir):
    memory_dir.fail_next(COMMIT)
    memory_dir.heal()
    assert write_snapshot(memory_dir).index == 5


def test_crash_keeps_truncates_or_loses_unfinished_file(memory_dir):
    """All three outcomes must occur, or the simulator would never exercise them."""
    write_snapshot(memory_dir)
    store = MemorySnapshots(memory_dir, CLUSTER)
    outcomes = set()
    for seed in range(40):
        store.writer(6, 1, CHAIN).write(b"payload" * 10)
        (name,) = memory_dir.unfinished
        assert name.endswith(TEMP_SUFFIX)
        before = bytes(memory_dir.files[name])
        memory_dir.crash(random.Random(seed))
        after = memory_dir.files.get(name)
        outcomes.add("lost" if after is None else "kept" if after == before else "cut")
        assert after is None or before.startswith(after)
        assert [meta.index for meta in store.list_snapshots().candidates] == [5]
    assert outcomes == {"lost", "kept", "cut"}


def test_crash_can_truncate_file_renamed_before_fsync(memory_dir, monkeypatch):
    """The simulator notices a snapshot that is renamed before it is durable."""
    monkeypatch.setattr(type(memory_dir.open(Path("x.tmp"), create=True)), "sync", lambda _: None)
    outcomes = set()
    for seed in range(40):
        meta = write_snapshot(memory_dir)
        before = len(memory_dir.files[meta.name])
        memory_dir.crash(random.Random(seed))
        outcomes.add(len(memory_dir.files.get(meta.name, b"")) == before)
    assert outcomes == {True, False}


def test_truncated_snapshot_transfer_resumes_and_is_verified(memory_dir):
    """Otherwise a partial file could be mistaken for a complete one."""
    meta = write_snapshot(memory_dir)
    content = bytes(memory_dir.files[meta.name])
    other = MemoryDirectory()
    MemorySnapshots(other, CLUSTER).start_receiving(meta).receive(0, content[:30])
    (name,) = other.unfinished
    other.truncate(name, 20)
    receiver = MemorySnapshots(other, CLUSTER).start_receiving(meta)
    assert receiver.next_offset == 20
    receiver.receive(20, content[20:])
    assert receiver.finish() == meta
    other.flip_bit(meta.name, 70)
    with pytest.raises(Corrupt):
        list(MemorySnapshots(other, CLUSTER).read(meta))

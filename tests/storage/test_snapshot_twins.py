"""Differential test of snapshots on disk and in memory, using the same random operations.

Results, errors and file contents must be equal, which shows that in-memory files behave like real files. A simulated
crash must leave a state that a real disk could have left.
"""

import random
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from snapshot_store import CHAIN, CLUSTER

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file
from danube_raft.storage.snapshot_file import TEMP_SUFFIX, SnapshotMeta
from danube_raft.storage.snapshot_store import SnapshotDir
from tests.simulator.memory_files import COMMIT, READ, WRITE, MemoryFolder, MemorySnapshots
from tests.simulator.memory_log import AFTER, BEFORE

FRAME = 20


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "FRAME_BYTES", FRAME)


def outcome(work):
    """What it returns, or which error it raises."""
    try:
        return work()
    except (Corrupt, DiskFailed, NewerFormat) as error:
        return type(error)


class Twins(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="danube-twins-")) / "snapshots"
        self.folder = MemoryFolder()
        self.real = SnapshotDir(self.directory, CLUSTER)
        self.memory = MemorySnapshots(self.folder, CLUSTER)
        self.metas = []

    def teardown(self):
        shutil.rmtree(self.directory.parent)

    @initialize()
    def begin(self):
        assert self.real.open() == self.memory.open()

    def both(self, work):
        real, memory = outcome(lambda: work(self.real)), outcome(lambda: work(self.memory))
        assert real == memory
        return real

    @rule(index=st.integers(1, 9), term=st.integers(1, 3), size=st.integers(0, 90), ends=st.booleans())
    def write(self, index, term, size, ends):
        def work(store):
            writer = store.writer(index, term, CHAIN)
            for _ in range(3):
                writer.write(bytes([index]) * size)
            if ends:
                return writer.commit()
            writer.abort()
            return None

        meta = self.both(work)
        if meta is not None:
            self.metas.append(meta)

    @rule(index=st.integers(1, 9), size=st.integers(0, 90))
    def die_while_writing(self, index, size):
        for store in (self.real, self.memory):
            store.writer(index, 1, CHAIN).write(b"x" * size)

    @precondition(lambda self: self.metas)
    @rule(data=st.data(), chunk=st.integers(1, 80), most=st.integers(1, 9), lie=st.booleans())
    def receive(self, data, chunk, most, lie):
        """Receive a snapshot that existed earlier. Partial data is kept, and the next transfer resumes it."""
        meta = data.draw(st.sampled_from(self.metas))
        content = outcome(lambda: self.real.read_chunk(meta, 0, 1 << 20))
        if not isinstance(content, bytes):
            return
        copy = meta._replace(index=meta.index + 10) if lie else meta

        def work(store):
            receiver = store.start_receiving(copy)
            assert receiver.receive(receiver.next_offset + 1, b"early") == receiver.next_offset
            for _ in range(most):
                if not receiver.is_complete:
                    receiver.receive(receiver.next_offset, content[receiver.next_offset :][:chunk] or b"more")
            if receiver.is_complete:
                return receiver.finish()
            wanted = receiver.next_offset
            receiver.release()
            return wanted

        self.both(work)

    @precondition(lambda self: self.folder.snapshot_names)
    @rule(data=st.data(), cut=st.booleans())
    def damage(self, data, cut):
        name = data.draw(st.sampled_from(self.folder.snapshot_names))
        size = len(self.folder.files[name])
        if size == 0:
            return
        place = data.draw(st.integers(0, size - 1))
        path = self.directory / name
        if cut:
            self.folder.truncate(name, place)
            path.write_bytes(path.read_bytes()[:place])
        else:
            self.folder.flip_bit(name, place, place % 8)
            content = bytearray(path.read_bytes())
            content[place] ^= 1 << place % 8
            path.write_bytes(content)

    @rule(index=st.integers(1, 9), term=st.integers(1, 3), discard=st.booleans())
    def delete(self, index, term, discard):
        oldest = SnapshotMeta(index, term, CLUSTER)
        done = self.both(lambda store: store.discard(index, term) if discard else store.delete_before(oldest))
        assert done is None

    @precondition(lambda self: self.metas)
    @rule(data=st.data(), offset=st.integers(0, 200))
    def read(self, data, offset):
        meta = data.draw(st.sampled_from(self.metas))
        self.both(lambda store: list(store.read(meta)))
        self.both(lambda store: store.read_chunk(meta, offset, 50))

    @rule()
    def start_again(self):
        self.real = SnapshotDir(self.directory, CLUSTER)
        self.memory = MemorySnapshots(self.folder, CLUSTER)
        self.both(lambda store: store.open())

    @invariant()
    def both_have_the_same_files(self):
        on_disk = {path.name: path.read_bytes() for path in self.directory.iterdir()}
        assert {name: bytes(data) for name, data in self.folder.files.items()} == on_disk

    @invariant()
    def both_find_the_same(self):
        self.both(lambda store: store.list_snapshots().candidates)
        self.both(lambda store: [name for name, _ in store.list_snapshots().skipped])
        for meta in [*self.memory.list_snapshots().candidates, SnapshotMeta(1, 999, CLUSTER)]:
            self.both(lambda store, meta=meta: store.find(meta.index, meta.term))


TestTwins = Twins.TestCase
TestTwins.settings = settings(max_examples=60, stateful_step_count=25, derandomize=True, deadline=None, database=None)


# ---------------------------------------------------------------- what only files in memory can do


@pytest.fixture
def folder():
    return MemoryFolder()


def made(folder, index=5):
    writer = MemorySnapshots(folder, CLUSTER).writer(index, 1, CHAIN)
    writer.write(b"payload" * 10)
    return writer.commit()


@pytest.mark.parametrize(("doing", "when"), [(WRITE, BEFORE), (COMMIT, BEFORE), (COMMIT, AFTER), (READ, BEFORE)])
def test_it_fails_once_where_it_was_told_to(folder, doing, when):
    """A failed commit leaves either the whole file or nothing, and callers must handle both."""
    meta = made(folder)
    folder.fail_next(doing, when)
    store = MemorySnapshots(folder, CLUSTER)
    attempt = (lambda: list(store.read(meta))) if doing == READ else (lambda: made(folder, 6))
    with pytest.raises(DiskFailed):
        attempt()
    assert not folder.armed_operations
    assert not folder.unfinished
    assert len(folder.snapshot_names) == 1 + (when == AFTER)
    made(folder, 7)
    assert store.list_snapshots().candidates[0].index == 7


def test_it_fails_after_as_many_as_it_was_told(folder):
    folder.fail_next(READ, successes_first=2)
    made(folder)
    assert folder.armed_operations == {READ}
    folder.raise_if_armed(READ)
    folder.raise_if_armed(READ)
    with pytest.raises(OSError, match="Input/output"):
        folder.raise_if_armed(READ)
    folder.raise_if_armed(READ)
    assert folder.injected_failures == {READ: 1}
    assert not folder.armed_operations


def test_one_thing_of_those_told_to_fail_can_be_spared(folder):
    folder.fail_next(READ)
    folder.fail_next(COMMIT)
    folder.disarm(READ)
    assert folder.armed_operations == {COMMIT}


def test_what_was_told_to_fail_can_be_mended(folder):
    folder.fail_next(COMMIT)
    folder.heal()
    assert made(folder).index == 5


def test_a_crash_keeps_what_is_whole_and_keeps_cuts_or_loses_what_is_not(folder):
    """All three outcomes must occur, or the simulator would never exercise them."""
    made(folder)
    store = MemorySnapshots(folder, CLUSTER)
    fates = set()
    for seed in range(40):
        store.writer(6, 1, CHAIN).write(b"payload" * 10)
        (name,) = folder.unfinished
        assert name.endswith(TEMP_SUFFIX)
        before = bytes(folder.files[name])
        folder.crash(random.Random(seed))
        after = folder.files.get(name)
        fates.add("lost" if after is None else "kept" if after == before else "cut")
        assert after is None or before.startswith(after)
        assert [meta.index for meta in store.list_snapshots().candidates] == [5]
    assert fates == {"lost", "kept", "cut"}


def test_a_file_that_got_its_name_too_early_may_be_cut_by_a_crash(folder, monkeypatch):
    """The simulator notices a snapshot that is renamed before it is durable."""
    monkeypatch.setattr(type(folder.open(Path("x.tmp"), create=True)), "sync", lambda _: None)
    fates = set()
    for seed in range(40):
        meta = made(folder)
        before = len(folder.files[meta.name])
        folder.crash(random.Random(seed))
        fates.add(len(folder.files.get(meta.name, b"")) == before)
    assert fates == {True, False}


def test_what_was_staged_before_a_crash_is_proven_again(folder):
    """Half of a file is mistaken for the whole."""
    meta = made(folder)
    content = bytes(folder.files[meta.name])
    other = MemoryFolder()
    MemorySnapshots(other, CLUSTER).start_receiving(meta).receive(0, content[:30])
    (name,) = other.unfinished
    other.truncate(name, 20)
    again = MemorySnapshots(other, CLUSTER).start_receiving(meta)
    assert again.next_offset == 20
    again.receive(20, content[20:])
    assert again.finish() == meta
    other.flip_bit(meta.name, 70)
    with pytest.raises(Corrupt):
        list(MemorySnapshots(other, CLUSTER).read(meta))

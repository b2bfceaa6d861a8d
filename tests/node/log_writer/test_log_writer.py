"""The log-writer's handler: grouping, ordering, and never acknowledging a failed write.

It runs on the in-memory log and is driven in the same way as by the event loop.
"""

from random import Random

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.errors import DiskFailed, HistoryConflict, RaftStateLost
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.handler import CONSENSUS, KV
from danube_raft.node.log_writer.handler import MIN_FSYNCS_PER_UNACKED_WINDOW, LogWriter
from danube_raft.node.log_writer.snapshot_io import READER_IDLE_TIMEOUT_MS, SnapshotIo
from danube_raft.storage.durable_mark import DurableMark
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.entry import KIND_CONFIGURATION, Entry, HardState
from danube_raft.wire.local import (
    Applied,
    Chain,
    Chunk,
    ChunkStaged,
    CommitIndex,
    Durable,
    GetChain,
    GetOutline,
    InstallPoint,
    LogChunk,
    Outline,
    Purge,
    ReadChunk,
    ReadLog,
    Recovered,
    StageChunk,
    Write,
)
from danube_raft.wire.term_starts import pack_term_starts
from tests.simulator.memory_files import MemoryDirectory, MemoryMark, MemorySnapshots
from tests.simulator.memory_log import AFTER, BEFORE, MemoryLog
from tests.support.storage.snapshot_store import CHAIN, CLUSTER, add_snapshot, file_names, flip_bit, open_store

MAX_BYTES = 1 << 30
MIB = 1 << 20


class CountingLog(MemoryLog):
    """Records the writes of each fsync, and holds the log's durable mark."""

    def __init__(self):
        super().__init__()
        self.groups = []
        self.mark = MemoryMark()

    def write(self, writes):
        self.groups.append([write.seq for write in writes])
        super().write(writes)


def entry(index, term=1, payload=b"v"):
    return Entry(index, term, 1, index * 10, 7, (1, 1, index), payload)


def write(seq, *entries, truncate_from=0, hard_state=None):
    return Write(seq, truncate_from, entries, hard_state)


@pytest.fixture
def log():
    return CountingLog()


def make_boot(config=None, pid=42, read_only=False):
    return Boot(config or Config(), Identity(1, CLUSTER, 1), None, pid, read_only)


def make_snapshot_io(snapshots=None):
    return SnapshotIo(snapshots or MemorySnapshots(MemoryDirectory(), CLUSTER), CLUSTER)


def make_writer(log, snapshots=None, config=None, pid=42):
    return LogWriter(make_boot(config or Config(), pid), log, log.mark, make_snapshot_io(snapshots))


def start_writer(log, config=None, snapshots=None):
    writer = make_writer(log, snapshots, config)
    writer.start(1_000)
    writer.outbox.clear()
    return writer


def run_iteration(writer, *messages, now=1_001):
    """Run one iteration and return the messages sent to consensus, with only the seq of each ack."""
    for message in messages:
        writer.receive(CONSENSUS, message, now)
    writer.tick(now)
    sent, writer.outbox = writer.outbox, []
    assert all(edge == CONSENSUS for edge, _ in sent)
    return [Durable(message.seq) if isinstance(message, Durable) else message for _, message in sent]


FIRST_WRITE = write(1, entry(1), hard_state=HardState(1, 5))


def test_log_writer_is_ready_after_recovery(log):
    writer = make_writer(log)
    assert not writer.ready
    writer.start(1)
    assert writer.ready


def test_log_writer_first_sends_the_recovered_log_state(log):
    writer = start_writer(log)
    configuration = entry(3, 2, b"conf")._replace(kind=KIND_CONFIGURATION)
    run_iteration(
        writer,
        write(1, entry(1), entry(2), configuration, entry(4, 2), hard_state=HardState(2, 5)),
        Purge(1, 50, b"members"),
    )
    writer.close()
    restarted = make_writer(log, pid=43)
    restarted.start(2_000)
    assert restarted.outbox == [
        (
            CONSENSUS,
            Recovered(
                hard_state=HardState(2, 5),
                purged_index=1,
                purged_term=1,
                last_index=4,
                last_stamp_ms=50,
                runs=((2, 1), (3, 2)),
                configurations=((1, b"members"), (3, b"conf")),
                pid=43,
                chain=log.last.chain,
                term_starts=pack_term_starts(log.term_starts),
            ),
        )
    ]


def test_corrupt_log_fails_start_before_any_message(log):
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE)
    writer.close()
    ((key, data),) = log.database.entries.items()
    log.database.corrupt_entry(key, data[:-1])
    writer = make_writer(log)
    with pytest.raises(RaftStateLost, match="log entry 1 does not match its checksum"):
        writer.start(1)
    assert writer.outbox == []
    assert not writer.ready


def test_corruption_found_on_read_requires_new_node_id(log):
    """The next start may find no corruption if the fault was in the machine's memory."""
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE, write(2, entry(2), entry(3)))
    log.database.corrupt_entry((2).to_bytes(8, "big"), b"\x01garbage")
    with pytest.raises(RaftStateLost, match="log entry 2"):
        run_iteration(writer, ReadLog(1, 3, MAX_BYTES))
    assert writer.outbox == []


def test_queued_writes_share_one_fsync_and_one_ack(log):
    writer = start_writer(log)
    assert run_iteration(writer, FIRST_WRITE, write(2, entry(2)), write(3, entry(3))) == [Durable(3)]
    assert log.groups == [[1, 2, 3]]
    assert log.database.unsynced == 0
    assert run_iteration(writer) == []


def test_commit_index_between_writes_causes_no_extra_fsync(log):
    """A commit index arrives with every heartbeat, so a disk with a slower fsync would never catch up."""
    writer = start_writer(log)
    jobs = FIRST_WRITE, CommitIndex(1), write(2, entry(2)), CommitIndex(2), write(3, entry(3))
    assert run_iteration(writer, *jobs) == [Durable(3)]
    assert log.groups == [[1, 2, 3]]
    run_iteration(writer, now=writer.next_timer())
    assert writer._durable_mark_keeper.commit_index == 2


def test_log_writer_defers_received_write_until_tick(log):
    writer = start_writer(log)
    writer.receive(CONSENSUS, FIRST_WRITE, 1)
    assert log.groups == []
    assert writer.outbox == []


def test_write_group_is_limited_in_bytes(log):
    """One group per iteration, so that its ack is sent while the next group is written."""
    writer = start_writer(log, Config(unacked_write_max_bytes=MIN_FSYNCS_PER_UNACKED_WINDOW * MIB))
    half = bytes(MIB // 2)
    writes = [write(1, entry(1, payload=half), hard_state=HardState(1, 5))]
    writes += [write(seq, entry(seq, payload=half)) for seq in range(2, 6)]
    assert run_iteration(writer, *writes) == [Durable(2)]
    assert writer.next_timer() == 1_001
    assert run_iteration(writer, now=1_002) == [Durable(4)]
    assert run_iteration(writer, now=1_003) == [Durable(5)]
    assert writer.next_timer() == 1_051, "the mark follows later"
    assert log.groups == [[1, 2], [3, 4], [5]]


def test_oversized_write_gets_its_own_group(log):
    writer = start_writer(log, Config(unacked_write_max_bytes=MIN_FSYNCS_PER_UNACKED_WINDOW * MIB))
    big_write = write(1, entry(1, payload=bytes(3 * MIB)), hard_state=HardState(1, 5))
    assert run_iteration(writer, big_write, write(2, entry(2))) == [Durable(1)]
    assert run_iteration(writer) == [Durable(2)]


def test_reads_leave_before_the_next_fsync_and_alternate_with_writes(log):
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE, write(2, entry(2)))
    replacing_write = write(3, entry(2, 3), truncate_from=2, hard_state=HardState(3, 0))
    assert run_iteration(writer, replacing_write, ReadLog(1, 9, MAX_BYTES)) == [LogChunk(1, (entry(1), entry(2)))]
    assert run_iteration(writer, ReadLog(2, 9, MAX_BYTES)) == [Durable(3)]
    assert writer.next_timer() == 1_001
    assert run_iteration(writer) == [LogChunk(2, (entry(2, 3),))]


def test_outline_waits_for_no_append(log):
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE)
    (outline,) = run_iteration(writer, write(2, entry(2)), CommitIndex(1), GetOutline(2, 7, 1), write(3, entry(3)))
    assert (outline.last_index, outline.chain) == (2, log.chain_at(1))
    assert run_iteration(writer) == [Durable(3)]
    assert log.groups == [[1], [2, 3]]


def test_outline_is_the_same_whether_earlier_writes_are_queued_or_stored():
    for seed in range(100):
        rng, jobs, index, term = Random(seed), [], 3, 2
        for seq in range(2, rng.randint(3, 5)):
            truncate_from = rng.choice((0, 0, rng.randint(2, index)))
            index, term = truncate_from or index + 1, term + (rng.random() < 0.2)
            jobs.append(write(seq, entry(index, term, b"new"), truncate_from=truncate_from))
        jobs += [Purge(2, 0, b"")] * (rng.random() < 0.2) + [GetOutline(2, 7, rng.randint(1, index + 1))]
        outlines = []
        for batches in ([jobs], zip(jobs)):
            writer = start_writer(CountingLog())
            run_iteration(writer, write(1, entry(1), entry(2, 2), entry(3, 2), hard_state=HardState(9, 5)))
            outlines += [each for batch in batches for each in run_iteration(writer, *batch) if type(each) is Outline]
        queued, stored = outlines
        assert queued == stored, f"seed {seed}"


def test_read_outside_log_returns_empty_chunk(log):
    writer = start_writer(log)
    assert run_iteration(writer, FIRST_WRITE, write(2, entry(2), entry(3)), Purge(2, 0, b"")) == [Durable(2)]
    assert run_iteration(writer, ReadLog(2, 3, MAX_BYTES), ReadLog(3, 3, MAX_BYTES), ReadLog(4, 9, MAX_BYTES)) == [
        LogChunk(2, ()),
        LogChunk(3, (entry(3),)),
        LogChunk(4, ()),
    ]


def test_reads_per_iteration_are_limited_in_bytes(log):
    writer = start_writer(log, Config(unacked_write_max_bytes=MIN_FSYNCS_PER_UNACKED_WINDOW * MIB))
    run_iteration(writer, write(1, entry(1, payload=bytes(MIB)), hard_state=HardState(1, 5)))
    assert len(run_iteration(writer, *[ReadLog(1, 1, MAX_BYTES)] * 3)) == 1
    assert writer.next_timer() != NEVER


def test_snapshot_install_is_ordered_with_log_writes(log):
    writer = start_writer(log)
    messages = (FIRST_WRITE, InstallPoint(2, 10, 1, CHAIN, 0, b""), write(3, entry(11)))
    assert run_iteration(writer, *messages) == [Durable(1), Durable(2), Durable(3)]
    assert run_iteration(writer, ReadLog(1, 20, MAX_BYTES), ReadLog(11, 20, MAX_BYTES)) == [
        LogChunk(1, ()),
        LogChunk(11, (entry(11),)),
    ]
    log.database.crash()
    assert log.open().snapshot.index == 10


@pytest.mark.parametrize("seqs", [(2,), (1, 3), (1, 1)])
def test_out_of_order_write_fails_assertion(log, seqs):
    writer = start_writer(log)
    messages = [write(seq, hard_state=HardState(1, 5)) for seq in seqs]
    with pytest.raises(AssertionError, match="came after write"):
        run_iteration(writer, *messages)
    assert log.groups == []


@pytest.mark.parametrize("failure_point", [BEFORE, AFTER])
def test_failed_write_is_never_acknowledged(log, failure_point):
    writer = start_writer(log)
    assert run_iteration(writer, FIRST_WRITE) == [Durable(1)]
    log.database.fail_next_write(failure_point)
    with pytest.raises(DiskFailed):
        run_iteration(writer, write(2, entry(2)), GetChain(1), write(3, entry(3)))
    assert writer.outbox == []
    with pytest.raises(DiskFailed):
        writer.tick(2_000)
    assert writer.outbox == []


def test_failed_snapshot_install_is_never_acknowledged(log):
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE)
    log.database.fail_next_write()
    with pytest.raises(DiskFailed):
        run_iteration(writer, InstallPoint(2, 10, 1, CHAIN, 0, b""))
    assert writer.outbox == []


def test_unexpected_message_fails_assertion(log):
    writer = start_writer(log)
    with pytest.raises(AssertionError):
        writer.receive(KV, FIRST_WRITE, 1)
    with pytest.raises(AssertionError):
        writer.receive(CONSENSUS, Applied(1), 1)


def test_close_releases_the_log_store(log):
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE)
    writer.close()
    assert log.open().last.index == 1


# ---------------------------------------------------------------- the durable mark


def read_mark(log):
    return log.mark.read_mark()


def test_write_ack_waits_until_term_and_vote_are_in_durable_mark(log):
    """Otherwise a node whose log lost them could vote twice in one term."""
    writer = start_writer(log)
    writer.receive(CONSENSUS, write(1, hard_state=HardState(3, 2)), 1_001)
    log.mark.fail_next_write()
    with pytest.raises(DiskFailed):
        writer.tick(1_001)
    assert writer.outbox == []
    assert log.database.unsynced == 0, "the write is in the log, but was not acknowledged"


def test_durable_mark_is_written_once_per_interval(log):
    """Each write of the mark is an fsync that competes with those of the log."""
    writer = start_writer(log, Config(mark_interval_ms=50))
    run_iteration(writer, FIRST_WRITE)
    marks = {log.mark.read_slots()}
    for number in range(2, 202):
        run_iteration(writer, write(number, entry(number)), now=1_001 + number)
        marks.add(log.mark.read_slots())
    assert len(marks) == 1 + 200 // 50
    due_at = writer.next_timer()
    run_iteration(writer, now=due_at)
    assert read_mark(log).position == log.last
    run_iteration(writer, now=writer.next_timer())
    assert writer.next_timer() == NEVER


def test_write_ack_is_sent_before_durable_mark_advances(log):
    """An isolated put does not wait for a second fsync."""
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE, now=2_000)
    previous_mark = log.mark.read_slots()
    assert run_iteration(writer, write(2, entry(2)), now=3_000) == [Durable(2)]
    assert log.mark.read_slots() == previous_mark
    due_at = writer.next_timer()
    assert due_at <= 3_000
    run_iteration(writer, now=3_000)
    assert read_mark(log).position.index == 2


def test_lost_log_fails_start_until_node_has_new_id(log):
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE, write(2, hard_state=HardState(4, 2)))
    writer.close()
    empty_log = CountingLog()
    empty_log.mark = log.mark
    writer = make_writer(empty_log)
    with pytest.raises(RaftStateLost, match="the log is empty, but previously held entries up to 1 and term 4"):
        writer.start(1)
    assert writer.outbox == []
    writer.close()
    new_boot = make_boot()._replace(identity=Identity(2, CLUSTER, 2), replaces=(1,))
    writer = LogWriter(new_boot, empty_log, log.mark, make_snapshot_io())
    writer.start(1)
    ((_, recovered),) = writer.outbox
    assert (recovered.last_index, recovered.hard_state) == (0, HardState(4, 2))
    assert read_mark(log) == DurableMark(hard_state=HardState(4, 2), node_id=2, cluster_id=CLUSTER)


def test_read_only_log_writer_checks_but_never_writes_durable_mark(log):
    """The write would fail and stop the node again. Data loss must still be detected."""
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE, write(2, entry(2)))
    writer.close()
    previous_mark = log.mark.read_slots()
    writer = LogWriter(make_boot(read_only=True), log, log.mark, make_snapshot_io())
    writer.start(9_000)
    writer.tick(60_000)
    assert writer.next_timer() == NEVER
    assert log.mark.read_slots() == previous_mark
    writer.close()
    with pytest.raises(RaftStateLost, match="the log is empty"):
        LogWriter(make_boot(read_only=True), CountingLog(), log.mark, make_snapshot_io()).start(9_000)


def test_read_only_log_writer_rejects_writes(log):
    writer = LogWriter(make_boot(read_only=True), log, log.mark, make_snapshot_io())
    writer.start(1_000)
    with pytest.raises(AssertionError, match="must not write"):
        writer.receive(CONSENSUS, write(1, entry(1)), 1_001)


def test_durable_mark_advances_immediately_on_snapshot_install_and_purge(log):
    """A mark that points outside the remaining log could not be compared with anything."""
    writer = start_writer(log)
    run_iteration(writer, FIRST_WRITE, write(2, entry(2), entry(3)))
    run_iteration(writer, Purge(3, 0, b""))
    assert read_mark(log).position.index == 3
    assert run_iteration(writer, InstallPoint(3, 9, 2, CHAIN, 0, b"")) == [Durable(3)]
    assert read_mark(log).position == (9, 2, CHAIN)


# ---------------------------------------------------------------- points and snapshots


def test_get_chain_returns_log_hash_chain_at_index(log):
    writer = start_writer(log)
    run_iteration(writer, write(1, entry(1), entry(2), entry(3), hard_state=HardState(1, 5)))
    assert run_iteration(writer, GetChain(2)) == [Chain(*log.position_at(2))]
    run_iteration(writer, Purge(2, 0, b""))
    assert run_iteration(writer, GetChain(2)) == [Chain(*log.position_at(2))], "also at the purged index"


def test_commit_index_is_durable_before_a_snapshot_is_taken(log):
    writer = start_writer(log)
    run_iteration(writer, write(1, entry(1), entry(2), entry(3), hard_state=HardState(1, 5)))
    run_iteration(writer, GetChain(2))
    assert log.mark.read_mark().commit_index == 2


def test_snapshot_of_diverged_log_raises_history_conflict(log):
    """RaftStateLost would make the node take a new ID, and then follow that leader."""
    writer = start_writer(log)
    run_iteration(writer, write(1, entry(1), entry(2), hard_state=HardState(1, 5)))
    with pytest.raises(HistoryConflict, match="entry 2 "):
        run_iteration(writer, StageChunk(2, 1, CHAIN, 1_000, bytes(32), 0, b"data"))


def stage_request(meta, content, first, last):
    return StageChunk(meta.index, meta.term, meta.chain, meta.size, meta.sha256, first, content[first:last])


@pytest.fixture
def source(tmp_path):
    """Another node's snapshot and its bytes."""
    source = open_store(tmp_path / "source")
    meta = add_snapshot(source, 9)
    return source, meta, source.path(meta).read_bytes()


def test_chunks_of_local_snapshot_are_read(log, source):
    store, meta, content = source
    writer = start_writer(log, snapshots=store)
    assert run_iteration(writer, ReadChunk(9, 1, 10, 20)) == [Chunk(9, 1, 10, content[10:30])]
    assert run_iteration(writer, ReadChunk(9, 1, meta.size - 5, 20)) == [Chunk(9, 1, meta.size - 5, content[-5:])]
    writer.close()


def test_deleted_snapshot_yields_empty_chunk(log, source):
    """The kv-server deletes old snapshots while they may still be being sent."""
    store, meta, _ = source
    writer = start_writer(log, snapshots=store)
    store.delete_before(meta._replace(term=meta.term + 1))
    assert run_iteration(writer, ReadChunk(9, 1, 0, 20)) == [Chunk(9, 1, 0, b"")]


@pytest.mark.parametrize("in_memory", [False, True])
def test_open_snapshot_stays_readable_after_deletion(log, source, in_memory):
    """Otherwise a slow receiver would never get a whole snapshot. The disk space is released afterwards."""
    store = source[0]
    if in_memory:
        store = MemorySnapshots(MemoryDirectory(), CLUSTER)
        add_snapshot(store, 9)
    content = store.read_chunk(source[1], 0, 1 << 20)
    snapshot_io = SnapshotIo(store, CLUSTER)
    writer = LogWriter(make_boot(Config(space_check_ms=100)), log, log.mark, snapshot_io, free_bytes=lambda: 1 << 40)
    writer.start(1_000)
    run_iteration(writer, ReadChunk(9, 1, 0, 20), now=1_000)
    store.delete_before(source[1]._replace(term=2))
    assert store.list_snapshots().candidates == []
    for now in (5_000, 1_000 + READER_IDLE_TIMEOUT_MS, 2 * READER_IDLE_TIMEOUT_MS):
        assert Chunk(9, 1, 20, content[20:]) in run_iteration(writer, ReadChunk(9, 1, 20, 1 << 20), now=now)
        last = now
    run_iteration(writer, now=last + READER_IDLE_TIMEOUT_MS)
    assert Chunk(9, 1, 20, b"") in run_iteration(
        writer, ReadChunk(9, 1, 20, 1 << 20), now=last + READER_IDLE_TIMEOUT_MS
    )


def test_chunks_are_assembled_in_order_into_snapshot(log, source, tmp_path):
    _, meta, content = source
    store = open_store(tmp_path / "target")
    writer = start_writer(log, snapshots=store)
    half = meta.size // 2
    assert run_iteration(writer, stage_request(meta, content, half, meta.size)) == [ChunkStaged(9, 1, 0, False)], (
        "the chunk is out of order"
    )
    assert run_iteration(writer, stage_request(meta, content, 0, half)) == [ChunkStaged(9, 1, half, False)]
    assert store.list_snapshots().candidates == []
    assert run_iteration(writer, stage_request(meta, content, 0, half)) == [ChunkStaged(9, 1, half, False)], (
        "the chunk is a duplicate"
    )
    for _ in range(2):
        last = stage_request(meta, content, half, meta.size)
        assert run_iteration(writer, last) == [ChunkStaged(9, 1, meta.size, True)], (
            "a duplicate does not restart the transfer"
        )
    assert store.list_snapshots().candidates == [meta]


def test_restarted_log_writer_resumes_partial_snapshot(log, source, tmp_path):
    _, meta, content = source
    store = open_store(tmp_path / "target")
    writer = start_writer(log, snapshots=store)
    run_iteration(writer, stage_request(meta, content, 0, 50))
    writer.close()
    writer = start_writer(log, snapshots=store)
    assert run_iteration(writer, stage_request(meta, content, 0, 20)) == [ChunkStaged(9, 1, 50, False)]


def test_corrupt_received_snapshot_is_requested_again(log, source, tmp_path):
    """A node that used the snapshot would lose the state that it covers."""
    source_store, meta, content = source
    flip_bit(source_store.path(meta))
    corrupt_content = source_store.path(meta).read_bytes()
    store = open_store(tmp_path / "target")
    writer = start_writer(log, snapshots=store)
    run_iteration(writer, stage_request(meta, corrupt_content, 0, 100))
    assert run_iteration(writer, stage_request(meta, corrupt_content, 100, meta.size)) == [ChunkStaged(9, 1, 0, False)]
    assert file_names(store) == []
    run_iteration(writer, stage_request(meta, content, 0, 100))
    assert run_iteration(writer, stage_request(meta, content, 100, meta.size)) == [ChunkStaged(9, 1, meta.size, True)]


def test_newer_snapshot_discards_partial_one(log, source, tmp_path):
    """An abandoned partial snapshot must not occupy disk space until the next start."""
    source_store, meta, content = source
    newer = add_snapshot(source_store, 12)
    store = open_store(tmp_path / "target")
    writer = start_writer(log, snapshots=store)
    run_iteration(writer, stage_request(meta, content, 0, 50))
    run_iteration(writer, stage_request(newer, source_store.path(newer).read_bytes(), 0, 50))
    assert len(file_names(store)) == 1
    assert file_names(store)[0].startswith(newer.name)


def test_disk_failure_while_writing_received_snapshot_raises(log, source, tmp_path):
    _, meta, content = source
    writer = start_writer(log, snapshots=SnapshotDir(tmp_path / "nowhere", CLUSTER))
    with pytest.raises(DiskFailed):
        run_iteration(writer, stage_request(meta, content, 0, 50))


def test_snapshot_verification_reports_progress(log, source, tmp_path):
    """A log-writer that reads a large file for longer than the watchdog timeout must not be considered dead."""
    _, meta, content = source
    reports = []
    snapshot_io = SnapshotIo(open_store(tmp_path / "target"), CLUSTER, lambda: reports.append(None))
    writer = LogWriter(make_boot(), log, log.mark, snapshot_io)
    writer.start(1)
    run_iteration(writer, stage_request(meta, content, 0, meta.size))
    assert reports

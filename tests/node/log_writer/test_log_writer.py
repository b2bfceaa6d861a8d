"""The log-writer's handler: grouping, ordering, and never acknowledging a failed write.

It runs on the in-memory log and is driven in the same way as by the event loop.
"""

import pytest
from snapshot_store import CHAIN, CLUSTER, add, names, opened, spoil

from danube_raft.config import NEVER, Config
from danube_raft.errors import DiskFailed, HistoryConflict, RaftStateLost
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.handler import CONSENSUS, KV
from danube_raft.node.log_writer.handler import GROUPS_PER_CREDIT, LogWriter
from danube_raft.node.log_writer.snapshot_io import IDLE_MS, SnapshotIo
from danube_raft.storage.durable_mark import Mark
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.entry import KIND_CONFIGURATION, Entry, HardState
from danube_raft.wire.local import (
    Applied,
    Chain,
    Chunk,
    CommitIndex,
    CompareEntry,
    Durable,
    EntryCompared,
    GetChain,
    InstallPoint,
    LogChunk,
    Purge,
    ReadChunk,
    ReadLog,
    Recovered,
    StageChunk,
    Staged,
    Write,
)
from tests.simulator.memory_files import MemoryFolder, MemoryMark, MemorySnapshots
from tests.simulator.memory_log import AFTER, BEFORE, MemoryLog

ALL = 1 << 30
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


def write(seq, *held, truncate_from=0, hard_state=None):
    return Write(seq, truncate_from, held, hard_state)


@pytest.fixture
def log():
    return CountingLog()


def boot(config=None, pid=42, read_only=False):
    return Boot(config or Config(), Identity(1, CLUSTER, 1), None, pid, read_only)


def stage(snapshots=None):
    return SnapshotIo(snapshots or MemorySnapshots(MemoryFolder(), CLUSTER), CLUSTER)


def over(log, snapshots=None, config=None, pid=42):
    return LogWriter(boot(config or Config(), pid), log, log.mark, stage(snapshots))


def started(log, config=None, snapshots=None):
    writer = over(log, snapshots, config)
    writer.start(1_000)
    writer.outbox.clear()
    return writer


def turn(writer, *messages, now=1_001):
    """Run one iteration and return the messages sent to consensus."""
    for message in messages:
        writer.receive(CONSENSUS, message, now)
    writer.tick(now)
    sent, writer.outbox = writer.outbox, []
    assert all(edge == CONSENSUS for edge, _ in sent)
    return [message for _, message in sent]


FIRST = write(1, entry(1), hard_state=HardState(1, 5))


def test_it_is_a_handler_and_ready_once_recovered(log):
    writer = over(log)
    assert not writer.ready
    writer.start(1)
    assert writer.ready


def test_the_first_message_tells_what_the_disk_holds(log):
    writer = started(log)
    configuration = entry(3, 2, b"conf")._replace(kind=KIND_CONFIGURATION)
    turn(
        writer,
        write(1, entry(1), entry(2), configuration, entry(4, 2), hard_state=HardState(2, 5)),
        Purge(1, 50, b"members"),
    )
    writer.close()
    again = over(log, pid=43)
    again.start(2_000)
    assert again.outbox == [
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
            ),
        )
    ]


def test_a_damaged_log_ends_the_start_before_anything_is_sent(log):
    writer = started(log)
    turn(writer, FIRST)
    writer.close()
    ((key, data),) = log.database.entries.items()
    log.database.damage(key, data[:-1])
    writer = over(log)
    with pytest.raises(RaftStateLost, match="log entry 1 does not match its checksum"):
        writer.start(1)
    assert writer.outbox == []
    assert not writer.ready


def test_damage_that_is_found_later_costs_the_id_too(log):
    """The next start may find no corruption if the fault was in the machine's memory."""
    writer = started(log)
    turn(writer, FIRST, write(2, entry(2), entry(3)))
    log.database.damage((2).to_bytes(8, "big"), b"\x01garbage")
    with pytest.raises(RaftStateLost, match="log entry 2"):
        turn(writer, ReadLog(1, 3, ALL))
    assert writer.outbox == []


def test_all_waiting_writes_share_one_sync_and_one_answer(log):
    writer = started(log)
    assert turn(writer, FIRST, write(2, entry(2)), write(3, entry(3))) == [Durable(3)]
    assert log.groups == [[1, 2, 3]]
    assert log.database.unsynced == 0
    assert turn(writer) == []


def test_a_commit_index_between_writes_costs_no_sync(log):
    """One arrives with every heartbeat, so a disk whose fsync takes longer than that would never catch up."""
    writer = started(log)
    jobs = FIRST, CommitIndex(1), write(2, entry(2)), CommitIndex(2), write(3, entry(3))
    assert turn(writer, *jobs) == [Durable(3)]
    assert log.groups == [[1, 2, 3]]
    turn(writer, now=writer.next_timer())
    assert writer._mark.commit_index == 2


def test_nothing_is_written_before_the_turn(log):
    writer = started(log)
    writer.receive(CONSENSUS, FIRST, 1)
    assert log.groups == []
    assert writer.outbox == []


def test_a_group_is_closed_at_its_byte_bound_and_the_rest_follows_at_once(log):
    """One group per iteration, so that its ack is sent while the next group is written."""
    writer = started(log, Config(unacked_write_max_bytes=GROUPS_PER_CREDIT * MIB))
    half = bytes(MIB // 2)
    writes = [write(1, entry(1, payload=half), hard_state=HardState(1, 5))]
    writes += [write(seq, entry(seq, payload=half)) for seq in range(2, 6)]
    assert turn(writer, *writes) == [Durable(2)]
    assert writer.next_timer() == 1_001
    assert turn(writer, now=1_002) == [Durable(4)]
    assert turn(writer, now=1_003) == [Durable(5)]
    assert writer.next_timer() == 1_051, "the mark follows later"
    assert log.groups == [[1, 2], [3, 4], [5]]


def test_a_write_above_the_bound_goes_alone(log):
    writer = started(log, Config(unacked_write_max_bytes=GROUPS_PER_CREDIT * MIB))
    big = write(1, entry(1, payload=bytes(3 * MIB)), hard_state=HardState(1, 5))
    assert turn(writer, big, write(2, entry(2))) == [Durable(1)]
    assert turn(writer) == [Durable(2)]


def test_a_read_sees_the_writes_before_it_and_none_after_it(log):
    writer = started(log)
    messages = (
        FIRST,
        write(2, entry(2)),
        ReadLog(1, 9, ALL),
        write(3, entry(2, 3), truncate_from=2, hard_state=HardState(3, 0)),
        ReadLog(2, 9, ALL),
    )
    assert turn(writer, *messages) == [
        Durable(2),
        LogChunk(1, (entry(1), entry(2))),
        Durable(3),
        LogChunk(2, (entry(2, 3),)),
    ]


def test_reading_what_is_purged_or_not_there_yet_gives_an_empty_chunk(log):
    writer = started(log)
    messages = (FIRST, write(2, entry(2), entry(3)), Purge(2, 0, b""), ReadLog(2, 3, ALL), ReadLog(3, 3, ALL))
    assert turn(writer, *messages, ReadLog(4, 9, ALL)) == [
        Durable(2),
        LogChunk(2, ()),
        LogChunk(3, (entry(3),)),
        LogChunk(4, ()),
    ]


def test_reads_end_a_turn_at_the_byte_bound_too(log):
    writer = started(log, Config(unacked_write_max_bytes=GROUPS_PER_CREDIT * MIB))
    turn(writer, write(1, entry(1, payload=bytes(MIB)), hard_state=HardState(1, 5)))
    assert len(turn(writer, *[ReadLog(1, 1, ALL)] * 3)) == 1
    assert writer.next_timer() != NEVER


def test_an_install_keeps_its_place_among_the_writes(log):
    writer = started(log)
    messages = (FIRST, InstallPoint(2, 10, 1, CHAIN, 0, b""), write(3, entry(11)), ReadLog(1, 20, ALL))
    assert turn(writer, *messages, ReadLog(11, 20, ALL)) == [
        Durable(1),
        Durable(2),
        Durable(3),
        LogChunk(1, ()),
        LogChunk(11, (entry(11),)),
    ]
    log.database.crash()
    assert log.open().snapshot.index == 10


@pytest.mark.parametrize("seqs", [(2,), (1, 3), (1, 1)])
def test_writes_out_of_their_row_are_a_bug(log, seqs):
    writer = started(log)
    messages = [write(seq, hard_state=HardState(1, 5)) for seq in seqs]
    with pytest.raises(AssertionError, match="came after write"):
        turn(writer, *messages)
    assert log.groups == []


@pytest.mark.parametrize("when", [BEFORE, AFTER])
def test_a_failed_write_ends_the_turn_and_is_never_confirmed(log, when):
    writer = started(log)
    assert turn(writer, FIRST) == [Durable(1)]
    log.database.fail_next_write(when)
    with pytest.raises(DiskFailed):
        turn(writer, write(2, entry(2)), ReadLog(1, 2, ALL), write(3, entry(3)))
    assert writer.outbox == []
    with pytest.raises(DiskFailed):
        writer.tick(2_000)
    assert writer.outbox == []


def test_a_failed_install_is_never_confirmed(log):
    writer = started(log)
    turn(writer, FIRST)
    log.database.fail_next_write()
    with pytest.raises(DiskFailed):
        turn(writer, InstallPoint(2, 10, 1, CHAIN, 0, b""))
    assert writer.outbox == []


def test_messages_from_elsewhere_or_of_another_kind_are_a_bug(log):
    writer = started(log)
    with pytest.raises(AssertionError):
        writer.receive(KV, FIRST, 1)
    with pytest.raises(AssertionError):
        writer.receive(CONSENSUS, Applied(1), 1)


def test_close_lets_go_of_the_store(log):
    writer = started(log)
    turn(writer, FIRST)
    writer.close()
    assert log.open().last.index == 1


# ---------------------------------------------------------------- the durable mark


def marked(log):
    return log.mark.known()


def test_no_answer_leaves_before_term_and_vote_are_in_the_mark(log):
    """Otherwise a node whose log lost them could vote twice in one term."""
    writer = started(log)
    writer.receive(CONSENSUS, write(1, hard_state=HardState(3, 2)), 1_001)
    log.mark.fail_next_write()
    with pytest.raises(DiskFailed):
        writer.tick(1_001)
    assert writer.outbox == []
    assert log.database.unsynced == 0, "the log has it, and nobody was told"


def test_a_stream_of_puts_pays_one_mark_in_its_interval(log):
    """Each write of the mark is an fsync that a put may have to wait for."""
    writer = started(log, Config(mark_interval_ms=50))
    turn(writer, FIRST)
    marks = {log.mark.read()}
    for number in range(2, 202):
        turn(writer, write(number, entry(number)), now=1_001 + number)
        marks.add(log.mark.read())
    assert len(marks) == 1 + 200 // 50
    due = writer.next_timer()
    turn(writer, now=due)
    assert marked(log).point == log.last
    assert writer.next_timer() == NEVER


def test_the_answer_leaves_before_the_mark_is_written(log):
    """An isolated put does not wait for a second fsync."""
    writer = started(log)
    turn(writer, FIRST, now=2_000)
    before = log.mark.read()
    assert turn(writer, write(2, entry(2)), now=3_000) == [Durable(2)]
    assert log.mark.read() == before
    due = writer.next_timer()
    assert due <= 3_000
    turn(writer, now=3_000)
    assert marked(log).point.index == 2


def test_a_loss_ends_the_start_and_a_new_id_begins_with_what_is_left(log):
    writer = started(log)
    turn(writer, FIRST, write(2, hard_state=HardState(4, 2)))
    writer.close()
    forgetful = CountingLog()
    forgetful.mark = log.mark
    writer = over(forgetful)
    with pytest.raises(RaftStateLost, match="the log is empty, but previously held entries up to 1 and term 4"):
        writer.start(1)
    assert writer.outbox == []
    writer.close()
    renewed = boot()._replace(identity=Identity(2, CLUSTER, 2), replaces=(1,))
    writer = LogWriter(renewed, forgetful, log.mark, stage())
    writer.start(1)
    ((_, recovered),) = writer.outbox
    assert (recovered.last_index, recovered.hard_state) == (0, HardState(4, 2))
    assert marked(log) == Mark(hard_state=HardState(4, 2), node_id=2, cluster_id=CLUSTER)


def test_on_a_full_disk_the_mark_is_read_and_never_written(log):
    """The write would fail and stop the node again. Data loss must still be detected."""
    writer = started(log)
    turn(writer, FIRST, write(2, entry(2)))
    writer.close()
    before = log.mark.read()
    writer = LogWriter(boot(read_only=True), log, log.mark, stage())
    writer.start(9_000)
    writer.tick(60_000)
    assert writer.next_timer() == NEVER
    assert log.mark.read() == before
    writer.close()
    with pytest.raises(RaftStateLost, match="the log is empty"):
        LogWriter(boot(read_only=True), CountingLog(), log.mark, stage()).start(9_000)


def test_on_a_full_disk_it_takes_no_changes(log):
    writer = LogWriter(boot(read_only=True), log, log.mark, stage())
    writer.start(1_000)
    with pytest.raises(AssertionError, match="changes nothing"):
        writer.receive(CONSENSUS, write(1, entry(1)), 1_001)


def test_the_mark_follows_an_install_and_a_purge_at_once(log):
    """A mark that points outside the remaining log could not be compared with anything."""
    writer = started(log)
    turn(writer, FIRST, write(2, entry(2), entry(3)))
    turn(writer, Purge(3, 0, b""))
    assert marked(log).point.index == 3
    assert turn(writer, InstallPoint(3, 9, 2, CHAIN, 0, b"")) == [Durable(3)]
    assert marked(log).point == (9, 2, CHAIN)


# ---------------------------------------------------------------- points and snapshots


def test_a_point_is_the_chain_that_the_next_entry_continues(log):
    writer = started(log)
    turn(writer, write(1, entry(1), entry(2), entry(3), hard_state=HardState(1, 5)))
    assert turn(writer, GetChain(2)) == [Chain(*log.point(2))]
    turn(writer, Purge(2, 0, b""))
    assert turn(writer, GetChain(2)) == [Chain(*log.point(2))], "also where the log begins"


def test_commit_index_is_durable_before_a_snapshot_is_taken(log):
    writer = started(log)
    turn(writer, write(1, entry(1), entry(2), entry(3), hard_state=HardState(1, 5)))
    turn(writer, GetChain(2))
    assert log.mark.known().commit_index == 2


def test_snapshot_of_another_history_raises_history_conflict(log):
    """RaftStateLost would make the node take a new ID, and then follow that leader."""
    writer = started(log)
    turn(writer, write(1, entry(1), entry(2), hard_state=HardState(1, 5)))
    with pytest.raises(HistoryConflict, match="entry 2 "):
        turn(writer, StageChunk(2, 1, CHAIN, 1_000, bytes(32), 0, b"data"))


def test_compare_entry_reports_only_a_stored_entry_that_differs(log):
    writer = started(log)
    turn(writer, write(1, entry(1), entry(2), hard_state=HardState(1, 5)), Purge(1, 0, b""))
    jobs = [CompareEntry(7, each) for each in (entry(2), entry(2, payload=b"other"), entry(1, payload=b"other"))]
    assert turn(writer, *jobs) == [EntryCompared(7, differs) for differs in (False, True, False)]


def chunk_of(meta, whole, first, last):
    return StageChunk(meta.index, meta.term, meta.chain, meta.size, meta.sha256, first, whole[first:last])


@pytest.fixture
def source(tmp_path):
    """Another node's snapshot and its bytes."""
    source = opened(tmp_path / "source")
    meta = add(source, 9)
    return source, meta, source.path(meta).read_bytes()


def test_chunks_of_an_own_snapshot_are_read(log, source):
    store, meta, whole = source
    writer = started(log, snapshots=store)
    assert turn(writer, ReadChunk(9, 1, 10, 20)) == [Chunk(9, 1, 10, whole[10:30])]
    assert turn(writer, ReadChunk(9, 1, meta.size - 5, 20)) == [Chunk(9, 1, meta.size - 5, whole[-5:])]
    writer.close()


def test_a_snapshot_that_is_gone_has_an_empty_chunk(log, source):
    """The kv-server deletes old snapshots while they may still be being sent."""
    store, meta, _ = source
    writer = started(log, snapshots=store)
    store.delete_before(meta._replace(term=meta.term + 1))
    assert turn(writer, ReadChunk(9, 1, 0, 20)) == [Chunk(9, 1, 0, b"")]


@pytest.mark.parametrize("memory", [False, True])
def test_a_snapshot_that_is_being_sent_is_read_to_its_end_though_it_is_deleted(log, source, memory):
    """Otherwise a slow receiver would never get a whole snapshot. The disk space is released afterwards."""
    store = source[0]
    if memory:
        store = MemorySnapshots(MemoryFolder(), CLUSTER)
        add(store, 9)
    whole = store.read_chunk(source[1], 0, 1 << 20)
    stage_ = SnapshotIo(store, CLUSTER)
    writer = LogWriter(boot(Config(space_check_ms=100)), log, log.mark, stage_, free_bytes=lambda: 1 << 40)
    writer.start(1_000)
    turn(writer, ReadChunk(9, 1, 0, 20), now=1_000)
    store.delete_before(source[1]._replace(term=2))
    assert store.newest().candidates == []
    for now in (5_000, 1_000 + IDLE_MS, 2 * IDLE_MS):
        assert Chunk(9, 1, 20, whole[20:]) in turn(writer, ReadChunk(9, 1, 20, 1 << 20), now=now)
        last = now
    turn(writer, now=last + IDLE_MS)
    assert Chunk(9, 1, 20, b"") in turn(writer, ReadChunk(9, 1, 20, 1 << 20), now=last + IDLE_MS)


def test_chunks_are_put_together_in_order_and_the_whole_has_its_name(log, source, tmp_path):
    _, meta, whole = source
    store = opened(tmp_path / "target")
    writer = started(log, snapshots=store)
    half = meta.size // 2
    assert turn(writer, chunk_of(meta, whole, half, meta.size)) == [Staged(9, 1, 0, False)], "not the next one"
    assert turn(writer, chunk_of(meta, whole, 0, half)) == [Staged(9, 1, half, False)]
    assert store.newest().candidates == []
    assert turn(writer, chunk_of(meta, whole, 0, half)) == [Staged(9, 1, half, False)], "that is here"
    for _ in range(2):
        last = chunk_of(meta, whole, half, meta.size)
        assert turn(writer, last) == [Staged(9, 1, meta.size, True)], "a repeat does not begin it anew"
    assert store.newest().candidates == [meta]


def test_another_log_writer_goes_on_where_the_last_one_has_stopped(log, source, tmp_path):
    _, meta, whole = source
    store = opened(tmp_path / "target")
    writer = started(log, snapshots=store)
    turn(writer, chunk_of(meta, whole, 0, 50))
    writer.close()
    writer = started(log, snapshots=store)
    assert turn(writer, chunk_of(meta, whole, 0, 20)) == [Staged(9, 1, 50, False)]


def test_a_snapshot_that_proves_bad_is_wanted_again_from_its_beginning(log, source, tmp_path):
    """A node that used the snapshot would lose the state that it covers."""
    origin, meta, whole = source
    spoil(origin.path(meta))
    bad = origin.path(meta).read_bytes()
    store = opened(tmp_path / "target")
    writer = started(log, snapshots=store)
    turn(writer, chunk_of(meta, bad, 0, 100))
    assert turn(writer, chunk_of(meta, bad, 100, meta.size)) == [Staged(9, 1, 0, False)]
    assert names(store) == []
    turn(writer, chunk_of(meta, whole, 0, 100))
    assert turn(writer, chunk_of(meta, whole, 100, meta.size)) == [Staged(9, 1, meta.size, True)]


def test_of_two_snapshots_the_last_one_announced_is_put_together(log, source, tmp_path):
    """An abandoned partial snapshot must not occupy disk space until the next start."""
    origin, meta, whole = source
    newer = add(origin, 12)
    store = opened(tmp_path / "target")
    writer = started(log, snapshots=store)
    turn(writer, chunk_of(meta, whole, 0, 50))
    turn(writer, chunk_of(newer, origin.path(newer).read_bytes(), 0, 50))
    assert len(names(store)) == 1
    assert names(store)[0].startswith(newer.name)


def test_a_disk_that_fails_under_a_snapshot_ends_the_turn(log, source, tmp_path):
    _, meta, whole = source
    writer = started(log, snapshots=SnapshotDir(tmp_path / "nowhere", CLUSTER))
    with pytest.raises(DiskFailed):
        turn(writer, chunk_of(meta, whole, 0, 50))


def test_proving_a_whole_snapshot_is_progress(log, source, tmp_path):
    """A log-writer that reads a large file for longer than the watchdog timeout must not be considered dead."""
    _, meta, whole = source
    reports = []
    stage_ = SnapshotIo(opened(tmp_path / "target"), CLUSTER, lambda: reports.append(None))
    writer = LogWriter(boot(), log, log.mark, stage_)
    writer.start(1)
    turn(writer, chunk_of(meta, whole, 0, meta.size))
    assert reports

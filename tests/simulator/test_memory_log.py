"""The in-memory log database as a disk: what a crash loses and what a failed write leaves behind.

`tests/storage/test_log_differential.py` shows that it behaves like RocksDB. This module covers what only the in-memory
version can do.
"""

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.storage.recovery import LogBase
from danube_raft.wire.entry import Entry, HardState
from danube_raft.wire.local import Write
from tests.simulator.memory_log import AFTER, BEFORE, MemoryLog

NO_READ_LIMIT = 1 << 30


def entries(first, last, term=1):
    return tuple(Entry(i, term, 1, i, 7, (1, 1, i), b"%d" % i) for i in range(first, last + 1))


@pytest.fixture
def log():
    """Five entries are durable; further writes wait for a `sync`."""
    log = MemoryLog()
    log.open()
    log.write([Write(1, 0, entries(1, 5), HardState(1, 1))])
    log.database.syncs_take_time = True
    return log


def entries_after_crash(log, surviving=0):
    log.database.crash(surviving)
    recovered_log_state = log.open()
    return log.read(recovered_log_state.purged.index + 1, NO_READ_LIMIT, NO_READ_LIMIT)


def test_crash_before_fsync_loses_the_write(log):
    log.write([Write(2, 0, entries(6, 7), None)])
    assert log.read(6, 9, NO_READ_LIMIT) == entries(6, 7)
    assert entries_after_crash(log) == entries(1, 5)
    assert log.database.unsynced == 0
    log.database.sync()
    assert entries_after_crash(log) == entries(1, 5)


def test_crash_after_fsync_loses_nothing(log):
    log.write([Write(2, 0, entries(6, 7), None)])
    log.database.sync()
    assert log.database.unsynced == 0
    assert entries_after_crash(log) == entries(1, 7)


def test_crash_keeps_a_prefix_of_whole_unsynced_batches(log):
    log.write([Write(2, 4, entries(4, 6, 2), HardState(2, 0)), Write(3, 6, entries(6, 8, 2), None)])
    log.write([Write(4, 0, entries(9, 9, 2), None)])
    assert entries_after_crash(log, surviving=1) == entries(1, 3) + entries(4, 8, 2)


def test_closing_the_log_keeps_unsynced_writes(log):
    log.write([Write(2, 0, entries(6, 7), None)])
    log.close()
    assert log.open().last.index == 7


def test_crash_reverts_an_unsynced_purge(log):
    log.database.syncs_take_time = False
    log.purge(3, LogBase())
    assert log.read(3, 3, NO_READ_LIMIT) == ()
    assert entries_after_crash(log) == entries(1, 5)


def test_write_to_an_older_log_copy_leaves_the_original_unchanged(log):
    log.write([Write(2, 0, entries(6, 7), None)])
    log.database.sync()
    older_log = MemoryLog(log.database.copy_at_batch_count(log.database.durable_batch_count - 1))
    assert older_log.open().last.index == 5
    older_log.write([Write(3, 0, entries(6, 6, 1), None)])
    assert log.read(6, 9, NO_READ_LIMIT) == entries(6, 7)


@pytest.mark.parametrize(("when", "last_index"), [(BEFORE, 5), (AFTER, 6)])
def test_failed_write_may_persist_and_makes_the_log_unusable(log, when, last_index):
    log.database.fail_next_write(when)
    with pytest.raises(DiskFailed):
        log.write([Write(2, 0, entries(6, 6), None)])
    with pytest.raises(DiskFailed, match="after an earlier failure"):
        log.read(1, 1, NO_READ_LIMIT)
    assert entries_after_crash(log, surviving=1) == entries(1, last_index)

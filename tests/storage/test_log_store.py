"""The RocksDB log on a real disk: corruption, crashes and misuse.

After corruption, a store must either reject the log or hold a prefix of what was written.
"""

import errno
import shutil
import signal
import struct
import subprocess
import sys
from contextlib import closing, suppress
from zlib import crc32

import pytest
import rocksdict

from danube_raft.errors import (
    Corrupt,
    DataDirInUse,
    DiskFailed,
    DiskFull,
    Fatal,
    HistoryConflict,
    NewerFormat,
)
from danube_raft.storage import log_options, rocks_database
from danube_raft.storage.entry_format import ZERO_CHAIN_HASH, encode
from danube_raft.storage.files import convert_os_errors
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.recovery import LogBase, LogPosition, scan_log
from danube_raft.storage.rocks_database import RocksDatabase
from danube_raft.wire.entry import KIND_BATCH, KIND_CONFIGURATION, Entry, HardState
from danube_raft.wire.local import Write
from tests.support.kv.payloads import chain_after
from tests.support.nodes.real_node import until

UNLIMITED = 1 << 30
MIB = 1 << 20
OVERHEAD_MIB = 24
"""The disk space that RocksDB may use in addition to the retained entries, after compaction."""
HARD_STATE = HardState(1, 5)
LOG_BASE = LogBase(90, b"members")


def entry(index, term=1, payload=b"value", kind=KIND_BATCH):
    return Entry(index, term, kind, index * 10, 77, (1, 1, index), payload)


def entries(first, last, term=1):
    return tuple(entry(index, term, b"%d" % index * 20) for index in range(first, last + 1))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "log"


@pytest.fixture
def store(path):
    store = RocksLogStore(path)
    store.open()
    yield store
    store.close()


def read_log(path):
    """(recovery, all entries) of the log in `path`; always closed again."""
    store = RocksLogStore(path)
    try:
        summary = store.open()
        return summary, store.read(summary.purged.index + 1, UNLIMITED, UNLIMITED)
    finally:
        store.close()


def edit_database(path, family, key, value):
    """Change one stored value, bypassing the store."""
    options = rocksdict.Options(raw_mode=True)
    families = {name: rocksdict.Options(raw_mode=True) for name in ("default", "log", "meta")}
    database = rocksdict.Rdict(str(path), options, column_families=families)
    columns = database.get_column_family(family)
    if value is None:
        columns.delete(key)
    else:
        columns.put(key, value)
    del columns
    database.close()


# ---------------------------------------------------------------- writing and reading


def test_new_log_is_empty_after_reopen(path):
    for _ in range(2):
        summary, stored_entries = read_log(path)
        assert (summary.hard_state, summary.last, stored_entries) == (HardState(), LogPosition(), ())
        assert (summary.runs, summary.configurations, summary.last_stamp_ms) == ((), (), 0)


@pytest.mark.slow
def test_rocksdb_info_log_and_manifest_sizes_stay_bounded(path, monkeypatch):
    """A node that runs for months creates and deletes files all the time."""
    info_log_bytes, manifest_bytes = 44 << 10, 2 << 10
    monkeypatch.setattr(log_options, "MAX_INFO_LOG_BYTES", info_log_bytes)
    monkeypatch.setattr(log_options, "MAX_MANIFEST_BYTES", manifest_bytes)
    monkeypatch.setattr(log_options, "WRITE_BUFFER_BYTES", 64 << 10)
    store = RocksLogStore(path)
    store.open()
    for index in range(1, 41):
        store.write([Write(index, 0, (entry(index, payload=bytes(64 << 10)),), HARD_STATE)])
        store.purge(index, LOG_BASE)
    store.close()
    sizes = [file.stat().st_size for file in path.glob("LOG*")]
    assert log_options.MAX_INFO_LOG_FILES - 1 <= len(sizes) <= log_options.MAX_INFO_LOG_FILES
    assert max(sizes) < 2 * info_log_bytes
    assert sum(file.stat().st_size for file in path.glob("MANIFEST-*")) < 4 * manifest_bytes
    summary, _ = read_log(path)
    assert summary.last.index == 40


def test_permission_error_message_points_to_file_owner_not_disk(path):
    """An operator has run `node recover` as root, and the node cannot open its log."""
    rocksdb_message = f"IO error: While open a file for appending: {path}/000004.log: Permission denied"
    error = RocksDatabase(path, print).convert_error(Exception(rocksdb_message), "open the log")
    assert isinstance(error, DiskFailed)
    with pytest.raises(DiskFailed) as raised, convert_os_errors(path, "read"):
        raise PermissionError(errno.EACCES, "Permission denied")
    for message in (error.message, raised.value.message):
        assert "owner of the files" in message
        assert "disk" not in message


def test_log_summary_has_terms_configurations_and_last_timestamp(store, path):
    stored_entries = (entry(1), entry(2, kind=KIND_CONFIGURATION, payload=b"conf"), entry(3, 4), entry(4, 4))
    store.write([Write(1, 0, stored_entries, HardState(4, 2))])
    store.close()
    summary, entries_read = read_log(path)
    assert entries_read == stored_entries
    assert summary.runs == ((1, 1), (3, 4))
    assert summary.configurations == ((2, b"conf"),)
    assert (summary.hard_state, summary.last_stamp_ms, summary.last.index) == (HardState(4, 2), 40, 4)


@pytest.mark.slow
def test_truncate_append_and_hard_state_are_atomic(store, path):
    """Truncating the WAL anywhere inside the last write restores exactly the previous state."""
    store.write([Write(1, 0, entries(1, 6), HARD_STATE)])
    wal = max(path.glob("*.log"))
    before = wal.stat().st_size
    store.write([Write(2, 4, entries(4, 5, 3), HardState(3, 1)), Write(3, 5, entries(5, 9, 3), None)])
    after = wal.stat().st_size
    assert after > before
    old = entries(1, 6)
    new = entries(1, 3) + entries(4, 9, 3)
    for size in [*range(before, after, 29), after]:
        copy = path.parent / f"cut{size}"
        shutil.copytree(path, copy)
        with (copy / wal.name).open("r+b") as file:
            file.truncate(size)
        summary, entries_read = read_log(copy)
        expected = (new, HardState(3, 1)) if size == after else (old, HARD_STATE)
        assert (entries_read, summary.hard_state) == expected
        shutil.rmtree(copy)


def test_read_respects_byte_limit_but_returns_one_entry(store):
    store.write([Write(1, 0, tuple(entry(i, payload=bytes(1000)) for i in range(1, 6)), HARD_STATE)])
    assert [log_entry.index for log_entry in store.read(2, 5, 1)] == [2]
    assert [log_entry.index for log_entry in store.read(2, 5, 2_200)] == [2, 3]
    assert [log_entry.index for log_entry in store.read(2, 3, UNLIMITED)] == [2, 3]
    assert store.read(6, 9, UNLIMITED) == ()


def test_purge_removes_entries_and_keeps_hash_chain(store, path):
    store.write([Write(1, 0, entries(1, 9), HARD_STATE)])
    store.purge(9, LOG_BASE)
    store.purge(4, LOG_BASE)
    assert store.read(9, 9, UNLIMITED) == ()
    store.write([Write(2, 0, entries(10, 11), None)])
    store.close()
    summary, entries_read = read_log(path)
    assert (summary.purged.index, summary.purged.term, entries_read) == (9, 1, entries(10, 11))


def test_purge_preserves_configuration_and_cluster_time(store, path):
    """A node votes before it has loaded its snapshot, so it needs the configuration."""
    configuration_entry = entry(6, payload=b"newer", kind=KIND_CONFIGURATION)
    store.write([Write(1, 0, (*entries(1, 5), configuration_entry), HARD_STATE)])
    store.purge(4, LogBase(40, b"older"))
    store.close()
    summary, _ = read_log(path)
    assert (summary.configurations, summary.last_stamp_ms) == (((4, b"older"), (6, b"newer")), 60)
    reopened_store = RocksLogStore(path)
    reopened_store.open()
    reopened_store.install_snapshot(9, 1, ZERO_CHAIN_HASH, LOG_BASE)
    reopened_store.close()
    summary, _ = read_log(path)
    assert (summary.configurations, summary.last_stamp_ms) == (((9, b"members"),), 90)


@pytest.mark.parametrize("corruption", [b"", bytes(8), bytes(12), struct.pack(">I", 0)])
def test_corrupt_purge_point_metadata_is_rejected(store, path, corruption):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.purge(4, LOG_BASE)
    store.close()
    edit_database(path, "meta", b"beginning", corruption)
    with pytest.raises(Corrupt, match="beginning"):
        read_log(path)


def test_format_1_log_is_upgraded(store, path):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.close()
    edit_database(path, "meta", b"format", struct.pack(">I", 1) + struct.pack(">I", crc32(struct.pack(">I", 1))))
    for _ in range(2):
        summary, entries_read = read_log(path)
        assert (summary.configurations, summary.last_stamp_ms, entries_read) == ((), 50, entries(1, 5))


def test_open_reports_scan_progress(store, path, monkeypatch):
    store.write([Write(1, 0, entries(1, 9), HARD_STATE)])
    store.close()
    monkeypatch.setattr(rocks_database, "SCAN_PROGRESS_INTERVAL_BYTES", 4 * rocks_database.SCAN_ENTRY_COST_BYTES)
    reports = []
    reopened_store = RocksLogStore(path, reports.append)
    reopened_store.open()
    reopened_store.close()
    assert reports == ["checking the log: entry 4", "checking the log: entry 8"]


def test_snapshot_install_at_matching_entry_keeps_log_suffix(store, path):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    chain = ZERO_CHAIN_HASH
    for log_entry in entries(1, 3):
        chain = chain_after(log_entry, chain)
    store.install_snapshot(3, 1, chain, LOG_BASE)
    store.close()
    summary, entries_read = read_log(path)
    assert summary.purged == summary.snapshot == LogPosition(3, 1, chain)
    assert entries_read == entries(4, 5)


@pytest.mark.parametrize("index", [3, 8])
def test_snapshot_install_at_conflicting_or_missing_entry_resets_log(store, path, index):
    store.write([Write(1, 0, entries(1, 5), HardState(2, 0))])
    store.install_snapshot(index, 2, bytes(range(16)), LOG_BASE)
    store.write([Write(3, 0, entries(index + 1, index + 2, 2), None)])
    store.close()
    summary, entries_read = read_log(path)
    assert summary.purged == summary.snapshot == LogPosition(index, 2, bytes(range(16)))
    assert entries_read == entries(index + 1, index + 2, 2)


def test_snapshot_install_discards_conflicting_suffix_durably(store, path):
    """Entries after the snapshot's index, from a different history, would reappear at the next start."""
    store.write([Write(1, 0, entries(1, 9), HardState(2, 0))])
    store.install_snapshot(3, 2, bytes(range(16)), LOG_BASE)
    store.close()
    summary, entries_read = read_log(path)
    assert (summary.last, entries_read) == (LogPosition(3, 2, bytes(range(16))), ())


def test_snapshot_with_different_chain_hash_raises_history_conflict(store):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    with pytest.raises(HistoryConflict, match="entry 3 of this node belongs to another history"):
        store.install_snapshot(3, 1, bytes(range(16)), LOG_BASE)


@pytest.mark.parametrize(
    "write",
    [
        Write(2, 0, (entry(7),), None),
        Write(2, 0, (entry(5),), None),
        Write(2, 7, (), None),
        Write(2, 2, (), None),
        Write(2, 0, (entry(6, 2),), None),
        Write(2, 0, (), HardState(0, 0)),
    ],
    ids=["gap", "overlap", "truncation past the end", "truncation of purged entry", "future term", "term decreases"],
)
def test_invalid_write_raises_assertion_and_changes_nothing(store, write):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.purge(2, LOG_BASE)
    with pytest.raises(AssertionError):
        store.write([write])
    store.write([Write(2, 0, entries(6, 6), None)])
    assert store.read(3, 9, UNLIMITED) == entries(3, 6)


# ---------------------------------------------------------------- corruption


def test_repair_keeps_prefix_before_corruption(store, path):
    store.write([Write(1, 0, entries(1, 9, 3), HardState(3, 2))])
    store.close()
    edit_database(path, "log", (6).to_bytes(8, "big"), b"\x01damaged")
    with pytest.raises(Corrupt, match="log entry 6"):
        read_log(path)
    summary = store.repair(HardState(3, 0))
    assert (summary.last.index, summary.hard_state) == (5, HardState(3, 2))
    store.write([Write(1, 0, entries(6, 7, 4), HardState(4, 0))])
    store.close()
    assert read_log(path)[1] == entries(1, 5, 3) + entries(6, 7, 4)


def test_repair_deletes_corrupt_suffix_as_one_range(store, path, monkeypatch):
    """Deleting millions of entries individually would block progress reports, now and at the next start."""
    store.write([Write(1, 0, entries(1, 99, 3), HardState(3, 2))])
    store.close()
    edit_database(path, "log", (6).to_bytes(8, "big"), b"\x01damaged")
    batch_sizes = []
    write = store.database.write

    def counting_write(batch, *, synced):
        batch_sizes.append(len(batch))
        write(batch, synced=synced)

    monkeypatch.setattr(store.database, "write", counting_write)
    store.repair(HardState(3, 0))
    store.close()
    assert batch_sizes == [2], "the entries, and the hard state"
    assert read_log(path)[1] == entries(1, 5, 3)


def test_repair_moves_unreadable_log_to_set_aside_directory(store, path):
    store.write([Write(1, 0, entries(1, 9, 3), HardState(3, 2))])
    store.close()
    (path / "CURRENT").unlink()
    summary = store.repair(HardState(3, 1))
    assert (summary.last.index, summary.hard_state) == (0, HardState(3, 1))
    store.close()
    assert read_log(path)[0].hard_state == HardState(3, 1)
    assert list((path.parent / "set-aside" / "log").glob("*.log"))


def test_missing_entry_error_names_index(store, path):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.close()
    edit_database(path, "log", struct.pack(">Q", 3), None)
    with pytest.raises(Corrupt, match="log entry 3 is missing"):
        read_log(path)


def test_tampered_log_entry_fails_hash_chain_check(store, path):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.close()
    edit_database(path, "log", struct.pack(">Q", 1), encode(entry(1, payload=b"forged"), ZERO_CHAIN_HASH))
    with pytest.raises(Corrupt, match="log entry 2 does not follow"):
        read_log(path)


def test_lost_hard_state_is_detected(store, path):
    store.write([Write(1, 0, entries(1, 5, 3), HardState(3, 1))])
    store.close()
    edit_database(path, "meta", b"hard_state", None)
    with pytest.raises(Corrupt, match="hard state was lost"):
        read_log(path)


def test_corrupt_hard_state_or_missing_format_is_rejected(store, path):
    store.write([Write(1, 0, entries(1, 2), HARD_STATE)])
    store.close()
    edit_database(path, "meta", b"format", None)
    with pytest.raises(Corrupt, match="no format"):
        read_log(path)
    edit_database(path, "meta", b"hard_state", bytes(20))
    with pytest.raises(Corrupt, match="hard_state"):
        read_log(path)


def test_newer_database_format_is_rejected(store, path):
    store.close()
    edit_database(path, "meta", b"format", struct.pack(">I", 3) + struct.pack(">I", crc32(struct.pack(">I", 3))))
    with pytest.raises(NewerFormat, match="format 3"):
        read_log(path)


def test_missing_rocksdb_current_file_is_corruption(store, path):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.close()
    (path / "CURRENT").unlink()
    with pytest.raises(Corrupt, match="CURRENT"):
        read_log(path)


def test_log_with_decreasing_terms_is_reported_as_corrupt():
    first = encode(entry(1, 2), ZERO_CHAIN_HASH)
    second = encode(entry(2, 1), chain_after(entry(1, 2), ZERO_CHAIN_HASH))
    summary, corruption = scan_log(HardState(2, 0), LogPosition(), LogPosition(), LogBase(), [(1, first), (2, second)])
    assert summary.last.index == 1
    assert corruption.message == "log entry 2 has term 1 after term 2"


def copy_with_flipped_bit(source, target, name, bit):
    shutil.copytree(source, target)
    data = bytearray((target / name).read_bytes())
    data[bit // 8] ^= 1 << bit % 8
    (target / name).write_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["wal", "sst"])
def test_flipped_bit_is_rejected_or_loses_only_a_suffix(store, path, kind):
    """The WAL is copied while the store is open, as after a kill, because closing converts it to SST files.

    To RocksDB, a flipped bit in the length of any WAL record looks like a torn tail, and it recovers the preceding
    records. Any prefix is therefore acceptable here. Detecting that it is too short is the durable mark's job.
    """
    for index in range(1, 13):
        store.write([Write(index, 0, entries(index, index), HARD_STATE if index == 1 else None)])
    if kind == "sst":
        store.close()
    rejected_count = 0
    for file in path.glob("*.log" if kind == "wal" else "*.sst"):
        size = file.stat().st_size * 8
        for bit in range(3, size, max(1, size // 40)):
            copy = path.parent / "copy"
            copy_with_flipped_bit(path, copy, file.name, bit)
            try:
                summary, entries_read = read_log(copy)
                assert entries_read == entries(1, len(entries_read))
                assert summary.hard_state == (HARD_STATE if entries_read else HardState())
                assert kind == "wal" or len(entries_read) == 12
            except Fatal:
                rejected_count += 1
            shutil.rmtree(copy)
    assert rejected_count > 20


def test_failed_open_closes_database(store, path):
    """This holds even while the exception is alive, although its traceback retains the local variables of every
    frame.
    """
    store.write([Write(1, 0, entries(1, 12), HARD_STATE)])
    store.close()
    errors = []
    for file in sorted(path.glob("*.sst")):
        intact_data = file.read_bytes()
        file.write_bytes(bytes((intact_data[0] ^ 1,)) + intact_data[1:])
        with pytest.raises(Fatal) as caught:
            read_log(path)
        errors.append(caught)
        file.write_bytes(intact_data)
        assert len(read_log(path)[1]) == 12
    assert len(errors) == 2, "one for the entries, one for the rest"


@pytest.mark.slow
def test_garbage_in_any_file_never_yields_wrong_entries(store, path):
    """Each case must yield a danube-raft error, the correct log, or an empty log if the whole WAL was lost."""
    store.write([Write(1, 0, entries(1, 12), HARD_STATE)])
    for name in sorted(file.name for file in path.iterdir() if file.name != "LOCK"):
        for garbage in (b"", b"\xff\x00garbage\n" * 9):
            copy = path.parent / "copy"
            shutil.copytree(path, copy)
            (copy / name).write_bytes(garbage)
            try:
                _, entries_read = read_log(copy)
                assert entries_read in (entries(1, 12), ())
            except Fatal:
                pass
            shutil.rmtree(copy)


# ---------------------------------------------------------------- failures, locks, crashes


def test_store_rejects_operations_after_failure(store, monkeypatch):
    store.write([Write(1, 0, entries(1, 2), HARD_STATE)])
    database = store.database._db

    class FailingDatabase:
        def write(self, batch):
            database.write(batch)

        def flush_wal(self, sync):
            raise Exception("IO error: While fdatasync: 000004.log: Input/output error")  # noqa: TRY002 -- as rocksdict does

        def close(self):
            database.close()

    with monkeypatch.context() as patched:
        patched.setattr(store.database, "_db", FailingDatabase())
        with pytest.raises(DiskFailed, match=r"cannot write the log in .*check the disk"):
            store.write([Write(2, 0, entries(3, 3), None)])
    for call in (
        lambda: store.write([Write(2, 0, entries(3, 3), None)]),
        lambda: store.read(1, 1, UNLIMITED),
        lambda: store.purge(1, LOG_BASE),
        lambda: store.install_snapshot(9, 1, ZERO_CHAIN_HASH, LOG_BASE),
    ):
        with pytest.raises(DiskFailed, match="after an earlier failure"):
            call()


@pytest.mark.parametrize("message", ["No space left on device", "Disk quota exceeded"])
def test_no_space_error_raises_disk_full(store, monkeypatch, message):
    class FullDatabase:
        def write(self, batch):
            raise Exception(f"IO error: {message}: While appending to file: 000004.log")  # noqa: TRY002 -- as rocksdict does

        def close(self):
            pass

    with monkeypatch.context() as patched:
        patched.setattr(store.database, "_db", FullDatabase())
        with pytest.raises(DiskFull, match=r"free up space on that disk$"):
            store.write([Write(1, 0, entries(1, 1), HARD_STATE)])


def directory_mib(path):
    size = 0
    for file in path.iterdir():
        with suppress(FileNotFoundError):
            size += file.stat().st_blocks * 512
    return size // MIB


@pytest.mark.slow
def test_purged_entries_release_disk_space(store, path):
    """A few more MiB must trigger a compaction. With its defaults, RocksDB would first accumulate hundreds."""

    def write(first, last):
        for index in range(first, last + 1):
            store.write([Write(index, 0, (entry(index, payload=bytes(MIB)),), HARD_STATE)])

    write(1, 100)
    # A single count may miss the data that a background flush moves to a new file.
    until(lambda: directory_mib(path) >= 100, "the entries' disk space to be counted")
    store.purge(98, LOG_BASE)
    write(101, 124)
    until(lambda: directory_mib(path) <= 26 + OVERHEAD_MIB, "the release of the purged entries' disk space")


@pytest.mark.slow
def test_uncreatable_directory_raises_disk_failed(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(DiskFailed, match=r"cannot use .*file/log"):
        RocksLogStore(tmp_path / "file" / "log").open()


def test_second_open_is_rejected_until_close(store, path):
    store.write([Write(1, 0, entries(1, 3), HARD_STATE)])
    store.read(1, 3, UNLIMITED)
    with pytest.raises(DataDirInUse):
        RocksLogStore(path).open()
    store.close()
    store.close()
    assert read_log(path)[1] == entries(1, 3)


def test_failed_open_releases_lock_while_exception_is_still_referenced(store, path):
    store.write([Write(1, 0, entries(1, 5), HARD_STATE)])
    store.close()
    intact_entry = encode(
        entries(3, 3)[0], chain_after(entries(2, 2)[0], chain_after(entries(1, 1)[0], ZERO_CHAIN_HASH))
    )
    edit_database(path, "log", struct.pack(">Q", 3), b"\x01garbage")
    with pytest.raises(Corrupt, match="log entry 3") as raised:
        RocksLogStore(path).open()
    edit_database(path, "log", struct.pack(">Q", 3), intact_entry)
    assert read_log(path)[1] == entries(1, 5)
    assert raised.value.exit_code == Corrupt.exit_code


WRITER_SCRIPT = """
import sys
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.wire.entry import Entry, HardState
from danube_raft.wire.local import Write
store = RocksLogStore(sys.argv[1])
last = store.open().last.index
while True:
    group = []
    for _ in range(3):
        last += 1
        entry = Entry(last, 1, 1, last * 10, 77, (1, 1, last), b"%d" % last * 20)
        group.append(Write(last, 0, (entry,), HardState(1, 5)))
    store.write(group)
    print(last, flush=True)
"""


@pytest.mark.slow
def test_acknowledged_writes_survive_sigkill(path):
    acked_index = 0
    for lines in (2, 40, 150):
        process = subprocess.Popen([sys.executable, "-c", WRITER_SCRIPT, str(path)], stdout=subprocess.PIPE)
        with process.stdout:
            for _ in range(lines):
                acked_index = int(process.stdout.readline())
            process.send_signal(signal.SIGKILL)
            unread_lines = process.stdout.read().split()
        process.wait()
        acked_index = max([acked_index, *map(int, unread_lines)])
        summary, entries_read = read_log(path)
        assert summary.last.index >= acked_index
        assert entries_read == entries(1, summary.last.index)
        assert summary.hard_state == HARD_STATE
        # Three writes form one batch, so a group is never partially present.
        assert summary.last.index % 3 == 0


def test_peek_finds_the_newest_configuration_in_the_log_or_its_base(store):
    def peek():
        store.close()
        payload = store.peek_configuration()
        store.close()
        store.open()
        return payload

    assert peek() == b""
    log = (entry(1, 1, b"old", KIND_CONFIGURATION), entry(2), entry(3, 1, b"new", KIND_CONFIGURATION), entry(4))
    store.write([Write(1, 0, log, HARD_STATE)])
    assert peek() == b"new"
    store.write([Write(2, 3, (), None)])
    assert peek() == b"old"
    store.purge(2, LOG_BASE)
    assert peek() == LOG_BASE.configuration


@pytest.mark.parametrize("purge_interval", [7, 100])
@pytest.mark.slow
def test_restarts_do_not_accumulate_files(path, purge_interval):
    purged_index = 0
    for index in range(1, 41):
        with closing(RocksLogStore(path)) as store:
            store.open()
            assert store.read(purged_index + 1, index, UNLIMITED) == entries(purged_index + 1, index - 1)
            store.write([Write(index, 0, entries(index, index), HARD_STATE)])
            if index % purge_interval == 0:
                purged_index = index - 3
                store.purge(purged_index, LOG_BASE)
        assert len(list(path.glob("*.sst"))) <= 2 * rocks_database.MIN_MERGED_FILES

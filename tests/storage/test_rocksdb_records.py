"""RocksDB loops forever on a recycled-log record type that follows any other record.

Without the preliminary scan, opening such a log would put the node into a cycle of watchdog restarts and hang `node
verify`. Both ways of opening the log are tested in a process that can be killed.
"""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from danube_raft.errors import Corrupt, DiskFailed
from danube_raft.storage import rocksdb_records
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry, HardState
from danube_raft.wire.local import Write

LIMIT_S = 30
LAST_INDEX = 8
RECYCLED_TYPES = (5, 6, 7, 8, 11)
OPEN_SCRIPT = """
import itertools
import sys
from danube_raft.errors import Corrupt
from danube_raft.storage.inspection import InspectedLog
from danube_raft.storage.log_store import RocksLogStore

for path, kind in itertools.product(sys.argv[1:], (InspectedLog, RocksLogStore)):
    log = kind(path)
    try:
        print(log.open().last.index)
    except Corrupt as error:
        print(error.message)
    log.close()
"""


@pytest.fixture
def log(tmp_path):
    """A log of small entries."""
    return log_after_kill(tmp_path, [b"%d" % index * 50 for index in range(LAST_INDEX)])


def log_after_kill(tmp_path, payloads):
    """The log as a killed node leaves it: all in the write-ahead log, a record for each entry."""
    store = RocksLogStore(tmp_path / "alive")
    store.open()
    for index, payload in enumerate(payloads, 1):
        entry = Entry(index, 1, KIND_BATCH, 0, 0, NO_ORIGIN, payload)
        store.write([Write(index, 0, (entry,), HardState(1, 1))])
    shutil.copytree(tmp_path / "alive", tmp_path / "log")
    store.close()
    return tmp_path / "log"


def wal(log):
    (path,) = log.glob("*.log")
    return path


def manifest(log):
    (path,) = log.glob("MANIFEST-*")
    return path


def record_offsets(data):
    """The offset of each record. All records are in the first block."""
    offsets, offset = [], 0
    while offset < len(data):
        offsets.append(offset)
        offset += 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
    return offsets


def open_in_subprocess(*logs):
    """The results of opening each log read-only and then normally."""
    process = subprocess.run(
        [sys.executable, "-c", OPEN_SCRIPT, *logs], capture_output=True, text=True, timeout=LIMIT_S, check=True
    )
    return process.stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("find_file", [wal, manifest])
def test_unexpected_record_type_in_middle_of_wal_is_reported_as_corrupt(log, find_file):
    assert callable(find_file)
    file = find_file(log)
    data = bytearray(file.read_bytes())
    middle = record_offsets(data)[len(record_offsets(data)) // 2]
    assert data[middle + 6] == 1
    data[middle + 6] ^= 4
    file.write_bytes(data)
    for message in open_in_subprocess(log):
        assert f"{file.name} is corrupt: the record at byte {middle} has unexpected type 5" in message


@pytest.mark.slow
@pytest.mark.parametrize("find_file", [wal, manifest])
def test_trailing_wal_garbage_is_torn_write_even_with_recyclable_type_byte(log, find_file):
    """As with garbage of any other type, a power failure can leave such a tail."""
    copies = [shutil.copytree(log, log.with_name(f"type-{type_}")) for type_ in RECYCLED_TYPES]
    for type_, copy in zip(RECYCLED_TYPES, copies, strict=True):
        file = find_file(copy)
        data = file.read_bytes()
        file.write_bytes(data + b"????\xff\xff" + bytes((type_,)) + b"?" * 40)
        assert rocksdb_records.find_torn_tails(copy) == [(file.name, len(data))]
    assert open_in_subprocess(*copies) == [str(LAST_INDEX)] * 2 * len(copies)


@pytest.mark.slow
def test_bit_flip_in_wal_record_length_never_causes_truncation(tmp_path):
    """The scan then continues inside payloads, which may look like the start of any record."""
    log = log_after_kill(tmp_path, [bytes((5 + index % 4,)) * 300 for index in range(60)])
    file = wal(log)
    intact_data = file.read_bytes()
    detected_count = 0
    for offset in record_offsets(intact_data[: rocksdb_records.BLOCK_BYTES])[10:22]:
        for bit in range(16):
            data = bytearray(intact_data)
            data[offset + 4 + bit // 8] ^= 1 << bit % 8
            file.write_bytes(data)
            message = ""
            try:
                assert rocksdb_records.find_torn_tails(log) == []
            except Corrupt as error:
                message = error.message
            assert not message or f"corrupt record at byte {offset}" in message
            detected_count += bool(message)
    assert detected_count > 40


def test_unreadable_file_raises_disk_failed(log, monkeypatch):
    def fail(_path):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(Path, "read_bytes", fail)
    with pytest.raises(DiskFailed, match="Input/output error"):
        RocksLogStore(log).open()


@pytest.mark.slow
def test_inspection_leaves_torn_file_unchanged(log):
    file = wal(log)
    torn_data = file.read_bytes() + b"????\xff\xff\x05" + b"?" * 40
    file.write_bytes(torn_data)
    read_only_script = OPEN_SCRIPT.replace("(InspectedLog, RocksLogStore)", "(InspectedLog,)")
    subprocess.run([sys.executable, "-c", read_only_script, str(log)], timeout=LIMIT_S, check=True)
    assert file.read_bytes() == torn_data


def encode_record(payload):
    crc = rocksdb_records.masked_crc(b"\x01" + payload)
    return crc.to_bytes(4, "little") + len(payload).to_bytes(2, "little") + b"\x01" + payload


def test_scan_skips_block_trailers_and_zeroed_blocks(tmp_path):
    """The scan skips a block tail that is too short for a header, and the rest of a block after a zero type."""
    block_bytes = rocksdb_records.BLOCK_BYTES
    length = block_bytes - 7 - 5
    first = encode_record(bytes(length)) + bytes(5)
    zeroed = encode_record(b"?") + bytes(block_bytes - 8)
    bad_header = b"????\xff\xff\x08"
    path = tmp_path / "000001.log"
    path.write_bytes(first + zeroed + bad_header)
    assert rocksdb_records.find_torn_tails(tmp_path) == [("000001.log", 2 * block_bytes)]
    path.write_bytes(first + zeroed)
    assert rocksdb_records.find_torn_tails(tmp_path) == []
    path.write_bytes(b"")
    assert rocksdb_records.find_torn_tails(tmp_path) == []


def test_intact_multi_block_log_has_no_torn_tail(tmp_path):
    """No record that a real store writes is mistaken for corruption, including records that span blocks."""
    log = log_after_kill(tmp_path, [bytes((index,)) * (index * 997) for index in range(1, 40)])
    assert wal(log).stat().st_size > 20 * rocksdb_records.BLOCK_BYTES
    assert rocksdb_records.find_torn_tails(log) == []

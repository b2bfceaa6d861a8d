"""The mark on disk: two slots, one fsync per write, and either slot survives the loss of the other.

If a torn write could destroy the mark, a power failure would force healthy nodes to change their IDs. If the mark were
not fsynced or had a wrong seq, a node that forgot its vote could vote again.
"""

import errno
import os
import threading
from zlib import crc32

import pytest

from danube_raft.errors import DiskFailed, DiskFull, NewerFormat
from danube_raft.storage.durable_mark import (
    SLOT_BYTES,
    SLOT_OFFSETS,
    DurableMark,
    MarkFile,
    ThreadedMarkFile,
    decode,
    encode,
    newest_slot,
)
from danube_raft.storage.recovery import LogPosition
from danube_raft.wire.entry import HardState
from tests.simulator.memory_files import MemoryMark
from tests.simulator.memory_log import AFTER, BEFORE, NEVER
from tests.support.storage.disk_calls import DiskCalls

MARK = DurableMark(LogPosition(9, 3, bytes(range(16))), HardState(4, 2), 7, 4711)


def slots(*seqs):
    first, second = (encode(seq, DurableMark(LogPosition(seq, 1, bytes(16)))) for seq in seqs)
    return first, second


@pytest.fixture(params=["file", "memory"])
def store(request, tmp_path):
    """A mark on disk or in memory whose file does not exist yet."""
    if request.param == "file":
        return MarkFile(tmp_path / "mark")
    memory_mark = MemoryMark()
    memory_mark.delete_file()
    return memory_mark


def test_slot_layout_matches_golden_bytes():
    """An accidental format change would force every node to change its ID at the next start."""
    slot = encode(5, MARK)
    assert len(slot) == SLOT_BYTES
    numbers = (
        "01",
        f"{5:016x}",
        f"{7:016x}",
        f"{4711:016x}",
        f"{9:016x}",
        f"{3:016x}",
        bytes(range(16)).hex(),
        f"{4:016x}",
        f"{2:016x}",
    )
    assert slot[:73].hex() == "".join(numbers)
    assert decode(slot) == (5, MARK)


def test_every_corrupt_byte_of_mark_slot_is_detected():
    slot = encode(5, MARK)
    for offset in range(SLOT_BYTES):
        assert decode(slot[:offset] + bytes([slot[offset] ^ 4]) + slot[offset + 1 :]) is None
        assert decode(slot[:offset]) is None
    assert decode(bytes(SLOT_BYTES)) is None
    assert decode(b"\0" * (SLOT_BYTES - 4) + crc32(bytes(SLOT_BYTES - 4)).to_bytes(4, "big")) is None


def test_durable_mark_slot_with_newer_format_version_is_rejected():
    body = b"\x02" + encode(5, MARK)[1:-4]
    with pytest.raises(NewerFormat):
        decode(body + crc32(body).to_bytes(4, "big"))


def test_durable_mark_slots_round_trip(store):
    assert store.read_slots() is None
    first, second = slots(1, 0)
    store.create((first, second))
    assert store.read_slots() == (first, second)
    third = slots(2, 2)[0]
    store.write(1, third)
    assert store.read_slots() == (first, third)
    store.create((second, first))
    store.write(0, third)
    store.close()
    assert store.read_slots() == (third, first)


def test_durable_mark_is_read_from_intact_slot_with_highest_sequence():
    first, second = slots(7, 6)
    assert newest_slot((first, second)) == (7, 0, DurableMark(LogPosition(7, 1, bytes(16))))
    assert newest_slot((second, first)) == (7, 1, DurableMark(LogPosition(7, 1, bytes(16))))
    assert newest_slot((first[:-1], second)) == (6, 1, DurableMark(LogPosition(6, 1, bytes(16))))
    assert newest_slot((b"", bytes(SLOT_BYTES))) is None


def test_mark_update_costs_one_pwrite_and_one_fsync(tmp_path, monkeypatch):
    """A put may have to wait for this cost, and a vote would be unsafe without the fsync."""
    file = MarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    file.write(1, slots(2, 2)[0])
    calls = DiskCalls(monkeypatch)
    file.write(0, slots(3, 3)[0])
    assert calls.calls == ["pwrite", "fdatasync"]
    assert (tmp_path / "mark").stat().st_size == SLOT_OFFSETS[1] + SLOT_BYTES


def test_mark_file_creation_is_atomic_and_durable(tmp_path, monkeypatch):
    """A half-written mark after a crash would be mistaken for corruption."""
    calls = DiskCalls(monkeypatch)
    MarkFile(tmp_path / "mark").create(slots(1, 0))
    assert [name for name in calls.calls if "sync" in name or name == "replace"] == [
        "fdatasync",
        "replace",
        "fsync",
    ]
    assert [path.name for path in tmp_path.iterdir()] == ["mark"]


def test_failed_fsync_is_never_retried(tmp_path, monkeypatch):
    """A second fsync may report success for a page that was dropped."""
    file = MarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    with monkeypatch.context() as patch:
        calls = DiskCalls(patch)
        patch.setattr(os, "fdatasync", calls._wrap("fdatasync", os.fdatasync, 2, OSError(5, "I/O error")))
        with pytest.raises(DiskFailed, match="I/O error"):
            file.write(1, slots(2, 2)[0])
    with pytest.raises(DiskFailed, match="after an earlier failure"):
        file.write(1, slots(2, 2)[0])


def test_background_write_returns_before_its_fsync(tmp_path, monkeypatch):
    file, is_disk_released = ThreadedMarkFile(tmp_path / "mark"), threading.Event()
    file.create(slots(1, 0))
    monkeypatch.setattr(os, "fdatasync", lambda _: is_disk_released.wait(10))
    file.start_write(1, slots(2, 2)[0])
    assert file.is_writing
    is_disk_released.set()
    file.finish_write()
    assert not file.is_writing
    assert file.read_mark().position.index == 2
    file.close()
    assert "danube-raft-mark" not in [thread.name for thread in threading.enumerate()]


def test_failure_of_background_write_reaches_the_caller(tmp_path, monkeypatch):
    file = ThreadedMarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    failure = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    monkeypatch.setattr(os, "fdatasync", DiskCalls(monkeypatch)._wrap("fdatasync", os.fdatasync, 2, failure))
    file.start_write(1, slots(2, 2)[0])
    with pytest.raises(DiskFull):
        file.finish_write()
    file.close()


def test_write_is_synchronous_if_no_thread_can_start(tmp_path, monkeypatch):
    def fail_to_start(_thread):
        raise RuntimeError("can't start new thread")

    file = ThreadedMarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    monkeypatch.setattr(threading.Thread, "start", fail_to_start)
    file.start_write(1, slots(2, 2)[0])
    assert not file.is_writing
    assert file.read_mark().position.index == 2
    file.close()


@pytest.mark.parametrize(("error_number", "error_type"), [(errno.ENOSPC, DiskFull), (errno.EIO, DiskFailed)])
def test_enospc_raises_disk_full_and_eio_disk_failed(tmp_path, monkeypatch, error_number, error_type):
    """The node continues read-only after DiskFull, and retries once after DiskFailed."""
    file = MarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    calls = DiskCalls(monkeypatch)
    failure = OSError(error_number, os.strerror(error_number))
    monkeypatch.setattr(os, "fdatasync", calls._wrap("fdatasync", os.fdatasync, 2, failure))
    with pytest.raises(DiskFailed) as raised:
        file.write(1, slots(2, 2)[0])
    assert type(raised.value) is error_type


@pytest.mark.parametrize(("when", "expected_seq"), [(BEFORE, 1), (AFTER, 2)])
def test_failed_write_may_persist_and_blocks_later_writes(when, expected_seq):
    """As when pwrite succeeds and the fsync fails, the caller cannot tell whether the write took effect."""
    mark = MemoryMark()
    mark.create(slots(1, 0))
    mark.directory.syncs_take_time = True
    mark.fail_next_write(when)
    for seq in (2, 3):
        with pytest.raises(DiskFailed):
            mark.write(1, slots(seq, seq)[0])
    assert mark.directory.unsynced == expected_seq - 1, "the write is not durable"
    mark.close()
    stored_slots = mark.read_slots()
    current = newest_slot(stored_slots)
    assert current[0] == expected_seq
    mark.write(0, slots(9, 9)[0])
    mark.fail_next_write(when)
    mark.fail_next_write(NEVER)
    mark.write(1, slots(10, 10)[0])


def test_crash_keeps_earlier_mark_writes_and_tears_at_most_one_slot():
    mark = MemoryMark()
    mark.create(slots(1, 0))
    mark.directory.syncs_take_time = True
    slot_2, slot_3, slot_4 = (slots(seq, seq)[0] for seq in (2, 3, 4))
    for slot_index, slot in ((1, slot_2), (0, slot_3), (1, slot_4)):
        mark.write(slot_index, slot)
    assert mark.read_slots() == (slot_3, slot_4)
    mark.directory.discard_unsynced(2, torn=True)
    torn = mark.read_slots()
    assert newest_slot(torn) == (3, 0, DurableMark(LogPosition(3, 1, bytes(16))))
    assert decode(torn[1]) is None
    mark.write(1, slot_4)
    mark.directory.discard_unsynced()
    assert mark.read_slots() == torn

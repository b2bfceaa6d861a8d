"""The mark on disk: two slots, one fsync per write, and either slot survives the loss of the other.

If a torn write could destroy the mark, a power failure would force healthy nodes to change their IDs. If the mark were
not fsynced or had a wrong seq, a node that forgot its vote could vote again.
"""

import errno
import os
from zlib import crc32

import pytest
from disk_calls import DiskCalls

from danube_raft.errors import DiskFailed, DiskFull, NewerFormat
from danube_raft.storage.durable_mark import (
    SLOT_BYTES,
    SLOT_OFFSETS,
    DurableMark,
    MarkFile,
    decode,
    encode,
    newest_slot,
)
from danube_raft.storage.recovery import LogPosition
from danube_raft.wire.entry import HardState
from tests.simulator.memory_files import MemoryMark
from tests.simulator.memory_log import AFTER, BEFORE, NEVER

MARK = DurableMark(LogPosition(9, 3, bytes(range(16))), HardState(4, 2), 7, 4711)


def slots(*seqs):
    one, other = (encode(seq, DurableMark(LogPosition(seq, 1, bytes(16)))) for seq in seqs)
    return one, other


@pytest.fixture(params=["file", "memory"])
def store(request, tmp_path):
    """Where there is nothing yet."""
    if request.param == "file":
        return MarkFile(tmp_path / "mark")
    twin = MemoryMark()
    twin.delete_file()
    return twin


def test_the_bytes_of_a_slot():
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


def test_every_damaged_byte_is_noticed():
    slot = encode(5, MARK)
    for place in range(SLOT_BYTES):
        assert decode(slot[:place] + bytes([slot[place] ^ 4]) + slot[place + 1 :]) is None
        assert decode(slot[:place]) is None
    assert decode(bytes(SLOT_BYTES)) is None
    assert decode(b"\0" * (SLOT_BYTES - 4) + crc32(bytes(SLOT_BYTES - 4)).to_bytes(4, "big")) is None


def test_a_newer_format_is_refused_and_no_damage():
    body = b"\x02" + encode(5, MARK)[1:-4]
    with pytest.raises(NewerFormat):
        decode(body + crc32(body).to_bytes(4, "big"))


def test_what_is_written_is_read_again(store):
    assert store.read_slots() is None
    one, other = slots(1, 0)
    store.create((one, other))
    assert store.read_slots() == (one, other)
    third = slots(2, 2)[0]
    store.write(1, third)
    assert store.read_slots() == (one, third)
    store.create((other, one))
    store.write(0, third)
    store.close()
    assert store.read_slots() == (third, one)


def test_the_higher_seq_counts_and_a_damaged_slot_does_not():
    one, other = slots(7, 6)
    assert newest_slot((one, other)) == (7, 0, DurableMark(LogPosition(7, 1, bytes(16))))
    assert newest_slot((other, one)) == (7, 1, DurableMark(LogPosition(7, 1, bytes(16))))
    assert newest_slot((one[:-1], other)) == (6, 1, DurableMark(LogPosition(6, 1, bytes(16))))
    assert newest_slot((b"", bytes(SLOT_BYTES))) is None


def test_a_write_is_one_pwrite_and_one_sync(tmp_path, monkeypatch):
    """A put may have to wait for this cost, and a vote would be unsafe without the fsync."""
    file = MarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    file.write(1, slots(2, 2)[0])
    calls = DiskCalls(monkeypatch)
    file.write(0, slots(3, 3)[0])
    assert calls.calls == ["pwrite", "fdatasync"]
    assert (tmp_path / "mark").stat().st_size == SLOT_OFFSETS[1] + SLOT_BYTES


def test_a_mark_is_made_whole(tmp_path, monkeypatch):
    """A half-written mark after a crash would be mistaken for corruption."""
    calls = DiskCalls(monkeypatch)
    MarkFile(tmp_path / "mark").create(slots(1, 0))
    assert [name for name in calls.calls if "sync" in name or name == "replace"] == [
        "fdatasync",
        "replace",
        "fsync",
    ]
    assert [path.name for path in tmp_path.iterdir()] == ["mark"]


def test_a_failed_sync_is_never_repeated(tmp_path, monkeypatch):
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


@pytest.mark.parametrize(("number", "kind"), [(errno.ENOSPC, DiskFull), (errno.EIO, DiskFailed)])
def test_a_disk_without_room_is_told_apart_from_a_broken_one(tmp_path, monkeypatch, number, kind):
    """The node continues read-only after DiskFull, and retries once after DiskFailed."""
    file = MarkFile(tmp_path / "mark")
    file.create(slots(1, 0))
    calls = DiskCalls(monkeypatch)
    failure = OSError(number, os.strerror(number))
    monkeypatch.setattr(os, "fdatasync", calls._wrap("fdatasync", os.fdatasync, 2, failure))
    with pytest.raises(DiskFailed) as failed:
        file.write(1, slots(2, 2)[0])
    assert type(failed.value) is kind


@pytest.mark.parametrize(("when", "left"), [(BEFORE, 1), (AFTER, 2)])
def test_a_failed_write_may_have_taken_effect_and_ends_all_others(when, left):
    """As when pwrite succeeds and the fsync fails, the caller cannot tell whether the write took effect."""
    mark = MemoryMark()
    mark.create(slots(1, 0))
    mark.folder.syncs_take_time = True
    mark.fail_next_write(when)
    for seq in (2, 3):
        with pytest.raises(DiskFailed):
            mark.write(1, slots(seq, seq)[0])
    assert mark.folder.unsynced == left - 1, "nothing of it is safe"
    mark.close()
    held = mark.read_slots()
    known = newest_slot(held)
    assert known[0] == left
    mark.write(0, slots(9, 9)[0])
    mark.fail_next_write(when)
    mark.fail_next_write(NEVER)
    mark.write(1, slots(10, 10)[0])


def test_a_crash_keeps_a_prefix_and_tears_at_most_one_slot():
    mark = MemoryMark()
    mark.create(slots(1, 0))
    mark.folder.syncs_take_time = True
    two, three, four = (slots(seq, seq)[0] for seq in (2, 3, 4))
    for place, slot in ((1, two), (0, three), (1, four)):
        mark.write(place, slot)
    assert mark.read_slots() == (three, four)
    mark.folder.discard_unsynced(2, torn=True)
    torn = mark.read_slots()
    assert newest_slot(torn) == (3, 0, DurableMark(LogPosition(3, 1, bytes(16))))
    assert decode(torn[1]) is None
    mark.write(1, four)
    mark.folder.discard_unsynced()
    assert mark.read_slots() == torn

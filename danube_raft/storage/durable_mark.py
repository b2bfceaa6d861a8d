"""The durable mark: a small file (`<data_dir>/mark`) that records what the log is known to have contained.

    format 1 | seq 8 | node id 8 | cluster id 8 | index 8 | term 8 | chain 16 |
    hard state: term 8, vote 8 | commit 8 | 0… | CRC32 4

This is one slot of `SLOT_BYTES`; all integers are big-endian. The file has two slots, far enough apart that a torn
write cannot corrupt both. Each update overwrites the older slot and fsyncs it, so the other slot remains valid if the
write fails or tears. The current mark is the readable slot with the higher seq. If neither slot is readable, there is
no record of what the log contained.

The mark includes the node ID and cluster ID. Both are 0 until the node first opens its log.

The file never grows, so its fsync does not involve the file system's journal. It is created by write, fsync, rename and
directory fsync. A crash therefore cannot leave it unreadable, and an unreadable file indicates corruption.

`mark_keeper.py` compares the mark with the log and decides when to write it.
"""

from __future__ import annotations

import struct
from _queue import SimpleQueue  # gevent's replacement in `queue` fails between threads
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread
from typing import NamedTuple
from zlib import crc32

from danube_raft.errors import DiskFailed
from danube_raft.storage.entry_format import CHAIN_BYTES, newer_format_error
from danube_raft.storage.files import DISK, FileSystem, WritableFile, describe_os_error, disk_error
from danube_raft.storage.recovery import LogPosition
from danube_raft.wire.entry import HardState

FORMAT = 1
FILE_NAME = "mark"
SLOT_BYTES = 512
SLOT_OFFSETS = (0, 4_096)
"""Offsets of the two slots in the file, in separate disk blocks."""

_SLOT_STRUCT = struct.Struct(f">BQQQQQ{CHAIN_BYTES}sQQQ")
_CRC_STRUCT = struct.Struct(">I")


class DurableMark(NamedTuple):
    """What the log of node `node_id` durably contained: its last known `position` and its `hard_state`.

    All entries up to `commit_index` were committed, so a restarted node may expose them before there is a leader.
    """

    position: LogPosition = LogPosition()
    hard_state: HardState = HardState()
    node_id: int = 0
    cluster_id: int = 0
    commit_index: int = 0


class Slot(NamedTuple):
    """The decoded content of slot 0 or 1."""

    seq: int
    slot_index: int
    mark: DurableMark


def encode(seq: int, mark: DurableMark) -> bytes:
    """Pack a mark into the bytes of a slot."""
    fields = _SLOT_STRUCT.pack(
        FORMAT, seq, mark.node_id, mark.cluster_id, *mark.position, *mark.hard_state, mark.commit_index
    )
    body = fields.ljust(SLOT_BYTES - _CRC_STRUCT.size, b"\0")
    return body + _CRC_STRUCT.pack(crc32(body))


def decode(slot: bytes) -> tuple[int, DurableMark] | None:
    """Unpack a slot into (seq, mark), or return None if it is corrupt. Raises NewerFormat."""
    body = slot[: -_CRC_STRUCT.size]
    if len(slot) != SLOT_BYTES or slot[-_CRC_STRUCT.size :] != _CRC_STRUCT.pack(crc32(body)) or body[0] == 0:
        return None
    if body[0] != FORMAT:
        raise newer_format_error("the durable mark", body[0], FORMAT)

    _, seq, node_id, cluster_id, index, term, chain, hard_state_term, vote, commit_index = _SLOT_STRUCT.unpack_from(
        body
    )
    position = LogPosition(index, term, chain)
    hard_state = HardState(hard_state_term, vote)
    return seq, DurableMark(position, hard_state, node_id, cluster_id, commit_index)


def initial_slots(mark: DurableMark) -> tuple[bytes, bytes]:
    """Pack `mark` into both slots of a new file."""
    return encode(1, mark), encode(0, mark)


def newest_slot(slots: tuple[bytes, bytes]) -> Slot | None:
    """Return the current slot, or None if neither slot is readable. Raises NewerFormat."""
    readable_slots = []
    for slot_index, data in enumerate(slots):
        if (decoded := decode(data)) is not None:
            seq, mark = decoded
            readable_slots.append(Slot(seq, slot_index, mark))
    return max(readable_slots, key=lambda slot: slot.seq, default=None)


class MarkFile:
    """The two slots in the file `path`. After the first DiskFailed, every method raises it again, until `close`."""

    def __init__(self, path: str | Path, file_system: FileSystem = DISK) -> None:
        self._path = Path(path)
        self._file_system = file_system
        self._file: WritableFile | None = None
        self._failure_message = ""

    def read_slots(self) -> tuple[bytes, bytes] | None:
        """Read both slots, unchecked; None if the file does not exist."""
        with self._convert_errors("read"):
            try:
                file = self._file_system.source(self._path).open("rb")
            except FileNotFoundError:
                return None
            with file:
                first_slot = file.read(SLOT_BYTES)
                file.seek(SLOT_OFFSETS[1])
                return first_slot, file.read(SLOT_BYTES)

    def read_mark(self) -> DurableMark | None:
        """Read the mark; None if it is missing or both slots are corrupt. Raises DiskFailed or NewerFormat."""
        slots = self.read_slots()
        slot = None if slots is None else newest_slot(slots)
        return None if slot is None else slot.mark

    def create(self, slots: tuple[bytes, bytes]) -> None:
        """Create the file with these slots and replace any earlier one; durable on return."""
        with self._convert_errors("create"):
            self._close_file()
            self._file_system.write_atomically(self._path, *zip(SLOT_OFFSETS, slots, strict=True))

    def write(self, slot_index: int, slot: bytes) -> None:
        """Replace slot 0 or 1; durable on return."""
        with self._convert_errors("write"):
            if self._file is None:
                self._file = self._file_system.open(self._path)
            self._file.write(slot, SLOT_OFFSETS[slot_index])
            self._file.sync()

    def start_write(self, slot_index: int, slot: bytes) -> None:
        """Like `write`, but it may return early. Call `finish_write` before any other operation."""
        self.write(slot_index, slot)

    @property
    def is_writing(self) -> bool:
        """Whether `finish_write` would have to wait."""
        return False

    def finish_write(self) -> None:
        """Wait until the write of `start_write` is durable, if there is any. Raises its DiskFailed."""

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._close_file()
        self._failure_message = ""

    def _close_file(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            file.close()

    @contextmanager
    def _convert_errors(self, operation: str) -> Iterator[None]:
        """Convert OSError to DiskFailed, and reject all operations after the first failure.

        An fsync is never retried, because the kernel may drop the data after a failed fsync and report the next fsync
        as successful.
        """
        if self._failure_message:
            raise DiskFailed(f"cannot {operation} the durable mark after an earlier failure ({self._failure_message})")
        try:
            yield
        except OSError as error:
            self._failure_message = f"cannot {operation} the durable mark {self._path}: {describe_os_error(error)}"
            raise disk_error(error, self._failure_message) from None


class ThreadedMarkFile(MarkFile):
    """Runs `start_write` in a thread, so that the log's fsync does not queue behind the mark's."""

    def __init__(self, path: str | Path, file_system: FileSystem = DISK) -> None:
        super().__init__(path, file_system)
        self._thread: Thread | None = None
        self._requests: SimpleQueue[tuple[int, bytes] | None] = SimpleQueue()
        self._outcomes: SimpleQueue[Exception | None] = SimpleQueue()
        self._has_unfinished_write = False

    def start_write(self, slot_index: int, slot: bytes) -> None:
        assert not self._has_unfinished_write, "a crash during two writes could tear both slots"
        if self._thread is None:
            thread = Thread(target=self._write_requests, name="danube-raft-mark", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # at a limit on threads or memory
                self.write(slot_index, slot)
                return
            self._thread = thread
        self._has_unfinished_write = True
        self._requests.put((slot_index, slot))

    @property
    def is_writing(self) -> bool:
        return self._has_unfinished_write and self._outcomes.empty()

    def finish_write(self) -> None:
        if self._has_unfinished_write:
            error = self._outcomes.get()
            self._has_unfinished_write = False
            if error is not None:
                raise error

    def close(self) -> None:
        thread = self._thread
        self._thread = None
        if thread is not None:
            self._requests.put(None)
            thread.join()
        with suppress(DiskFailed):  # no acknowledgment has relied on this write
            self.finish_write()
        super().close()

    def _write_requests(self) -> None:
        while (request := self._requests.get()) is not None:
            try:
                self.write(*request)
            except Exception as error:  # noqa: BLE001 -- `finish_write` raises it
                self._outcomes.put(error)
            else:
                self._outcomes.put(None)

"""An in-memory directory on a disk that can lose data, fail and corrupt files.

A `MemoryFolder` is the directory and its disk. It outlives the processes that use it, each through its own `MarkFile`
or `SnapshotDir`. All code above the file layer is the real code.

A crash reverts the unsynced changes to finished files, except for a prefix of them; the change after that prefix may be
torn. Unfinished files, and files that were renamed before they were synced, are each kept, truncated or lost, according
to the caller's random source. An injected failure occurs once, at the specified operation.
"""

import errno
import io
import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.storage import durable_mark
from danube_raft.storage.durable_mark import SLOT_BYTES, SLOT_OFFSETS, DurableMark, MarkFile, initial_slots
from danube_raft.storage.files import FileSystem, WritableFile
from danube_raft.storage.snapshot_file import NAME_PATTERN, TEMP_SUFFIX, verify
from danube_raft.storage.snapshot_store import SnapshotDir
from tests.simulator.memory_log import AFTER, BEFORE, NEVER

WRITE = "write"
COMMIT = "commit"
READ = "read"
SYNC = "sync"
"""What can be made to fail: writing, giving a file its name (before or after it has it), reading, and syncing."""


def _do_nothing():
    """Hears of nothing."""


class _Change(NamedTuple):
    """A finished file has had `previous_content` as its content (None: there was none), and got `data` at `offset`."""

    name: str
    previous_content: bytes | None
    data: bytes = b""
    offset: int = 0


class MemoryFolder(FileSystem):
    """The files by name; what ends in `.tmp` is unfinished. Of a path only the name counts."""

    def __init__(self):
        self.files = {}
        self.syncs_take_time = False
        """Whether a sync returns before its end, and what was changed is safe only after `finish_sync`."""
        self._unsynced = []
        self.dirty = set()
        """Files with content that was never synced."""
        self._armed_failures = {}
        self._successes_left = Counter()
        """How many of what is to fail go well before that."""
        self.on_open = _do_nothing
        """Hears of a node that starts, before it looks what is there."""
        self.failure_count = 0
        """How often something was refused."""
        self.injected_failures = Counter()
        """How often of these because it was told to, and not for want of room; by what was being done."""
        self.is_full = False
        """Nothing can be written for want of it."""

    # What a test or a simulator does to the disk.

    def fail_next(self, operation, when=BEFORE, successes_first=0):
        """The next `WRITE`, `COMMIT`, `READ` or `SYNC` is refused, after as many `successes_first` it that are not. `AFTER`: a commit has
        taken effect all the same."""
        assert operation in (WRITE, COMMIT, READ, SYNC)
        assert when == BEFORE or (operation, when) == (COMMIT, AFTER)
        self._armed_failures[operation] = when
        self._successes_left[operation] = successes_first

    def heal(self):
        self._armed_failures.clear()

    def disarm(self, operation):
        self._armed_failures.pop(operation, None)

    @property
    def armed_operations(self):
        return frozenset(self._armed_failures)

    def crash(self, rng):
        """Lose power: whole files stay, unfinished and unsynced ones are kept, cut or lost."""
        self.finish_sync()
        for name in sorted({*self.unfinished, *self.dirty.intersection(self.files)}):
            roll = rng.random()
            if roll < 1 / 3:
                del self.files[name]
            elif roll < 2 / 3:
                # A new file: whoever had it open before the crash is gone.
                self.files[name] = self.files[name][: rng.randint(0, len(self.files[name]))]

    @property
    def unsynced(self):
        """Number of changes of finished files that a crash may lose."""
        return len(self._unsynced)

    def finish_sync(self):
        self._unsynced.clear()

    def discard_unsynced(self, surviving=0, *, torn=False):
        """Lose power: of the unsynced changes only the first `surviving` remain, and of the next one a part."""
        lost_changes = self._unsynced[surviving:]
        for name, previous_content, _, _ in reversed(lost_changes):
            if previous_content is None:
                del self.files[name]
            else:
                self.files[name] = bytearray(previous_content)
        if torn and lost_changes[0].data:
            name, _, data, offset = lost_changes[0]
            _write_at(self.files[name], data[: len(data) // 2], offset)
        self._unsynced.clear()

    @property
    def snapshot_names(self):
        """Names of finished files, sorted by age."""
        return sorted(name for name in self.files if NAME_PATTERN.fullmatch(name))

    def readable_snapshots(self):
        """Those of `snapshot_names` that can be read to their end; what is to fail does not fail here."""
        return [name for name in self.snapshot_names if self._is_readable(name)]

    def _is_readable(self, name):
        armed_failures, self._armed_failures = self._armed_failures, {}
        try:
            verify(_MemoryPath(self, name))
        except (Corrupt, NewerFormat):
            return False
        finally:
            self._armed_failures = armed_failures
        return True

    @property
    def unfinished(self):
        return sorted(name for name in self.files if name.endswith(TEMP_SUFFIX))

    def flip_bit(self, name, offset, bit=0):
        data = bytearray(self.files[name])
        data[offset] ^= 1 << bit
        self.files[name] = data

    def truncate(self, name, length):
        self.files[name] = self.files[name][:length]

    # What happens to it in use. All raise OSError.

    def raise_if_armed(self, operation, when=BEFORE):
        if self.is_full and operation in (WRITE, COMMIT) and when == BEFORE:
            self.failure_count += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if self._armed_failures.get(operation) == when:
            self._successes_left[operation] -= 1
            if self._successes_left[operation] >= 0:
                return
            del self._armed_failures[operation]
            self.failure_count += 1
            self.injected_failures[operation] += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def record_change(self, name, data, offset):
        """Remember what a finished file is like before `data` is put into it."""
        if not name.endswith(TEMP_SUFFIX):
            self._unsynced.append(_Change(name, bytes(self.files[name]), data, offset))

    # Files.

    def open(self, path, *, create=False):
        if create:
            self.files.setdefault(path.name, bytearray())
        elif path.name not in self.files:
            raise _not_found_error()
        return _MemoryFile(self, path.name)

    def source(self, path):
        return _MemoryPath(self, path.name)

    def list_names(self, _directory):
        return list(self.files)

    def make_directory(self, _path):
        self.on_open()

    def rename(self, old, new):
        self.raise_if_armed(COMMIT, BEFORE)
        if old.name not in self.files:
            raise _not_found_error()
        previous_content = self.files.get(new.name)
        self._unsynced.append(_Change(new.name, None if previous_content is None else bytes(previous_content)))
        self.files[new.name] = self.files.pop(old.name)
        if old.name in self.dirty:
            self.dirty.add(new.name)
        self.raise_if_armed(COMMIT, AFTER)
        self.sync_directory(new)

    def unlink(self, path):
        if path.name not in self.files:
            raise _not_found_error()
        del self.files[path.name]

    def sync_directory(self, _path):
        if not self.syncs_take_time:
            self.finish_sync()


class _MemoryFile(WritableFile):
    """A file that is open for writing."""

    def __init__(self, folder, name):
        self._folder = folder
        self._name = name
        self._content = folder.files[name]
        self.size = len(self._content)

    def write(self, data, offset):
        try:
            self._folder.raise_if_armed(WRITE)
        except OSError:
            if offset == self.size:
                # The disk took a part of what was to be appended.
                _write_at(self._content, data[: len(data) // 2], offset)
            raise
        self._folder.record_change(self._name, data, offset)
        self._folder.dirty.add(self._name)
        _write_at(self._content, data, offset)
        self.size = len(self._content)

    def clear(self):
        self._content.clear()
        self.size = 0

    def sync(self):
        self._folder.raise_if_armed(SYNC)
        self._folder.dirty.discard(self._name)
        self._folder.sync_directory(Path())

    def close(self):
        """See File: nothing is held."""


class _MemoryPath:
    """A file as a Path would have it."""

    def __init__(self, folder, name):
        self._folder = folder
        self.name = name

    def open(self, _mode, /):
        self._folder.raise_if_armed(READ)
        if self.name not in self._folder.files:
            raise _not_found_error()
        return io.BytesIO(bytes(self._folder.files[self.name]))

    def __str__(self):
        return self.name


class MemorySnapshots(SnapshotDir):
    """What one process sees of the snapshots in a folder."""

    def __init__(self, folder, cluster_id):
        super().__init__(Path("memory"), cluster_id, folder)
        self._folder = folder

    def _set_aside(self, names):
        for name in names:
            del self._folder.files[name]


class MemoryMark(MarkFile):
    """The mark in a folder of its own, of a node that has an identity."""

    def __init__(self):
        self.folder = MemoryFolder()
        super().__init__(Path(durable_mark.FILE_NAME), self.folder)
        super().create(initial_slots(DurableMark()))

    def fail_next_write(self, when=BEFORE):
        """The next write raises DiskFailed, `BEFORE` or `AFTER` it took effect. `NEVER`: it does not, after all."""
        if when == NEVER:
            self.folder.heal()
        else:
            self.folder.fail_next(WRITE if when == BEFORE else SYNC)

    def corrupt_slot(self, slot_index):
        offset = SLOT_OFFSETS[slot_index]
        self.folder.files[durable_mark.FILE_NAME][offset : offset + SLOT_BYTES] = bytes(SLOT_BYTES)

    def delete_file(self):
        del self.folder.files[durable_mark.FILE_NAME]


def _write_at(content, data, offset):
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _not_found_error():
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

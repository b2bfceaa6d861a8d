"""An in-memory directory on a disk that can lose data, fail and corrupt files.

A `MemoryDirectory` is the directory and its disk. It outlives the processes that use it, each through its own
`MarkFile` or `SnapshotDir`. All code above the file layer is the real code.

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
"""The operations that can fail: a write, the rename that commits a file, a read, and an fsync."""


def _do_nothing():
    """The default of `MemoryDirectory.on_open`."""


class _UnsyncedWrite(NamedTuple):
    """An unsynced write of `data` at `offset` to a finished file. `previous_content` is None for a new file."""

    name: str
    previous_content: bytes | None
    data: bytes = b""
    offset: int = 0


class MemoryDirectory(FileSystem):
    """Files by name; the directory part of a path is ignored. A name that ends in `.tmp` is an unfinished file."""

    def __init__(self):
        self.files = {}
        self.syncs_take_time = False
        """If True, an fsync returns immediately, and the changes are durable only after `finish_sync`."""
        self._unsynced_changes = []
        self.never_synced_files = set()
        """Files with content that was never synced."""
        self._pending_injected_failures = {}
        self._successes_before_failure = Counter()
        """By operation: the number of calls that still succeed before the armed failure."""
        self.on_open = _do_nothing
        """Called when a starting node opens the directory, before it lists the files."""
        self.failure_count = 0
        """The number of operations that have failed, for any reason."""
        self.injected_failures = Counter()
        """By operation: the number of injected I/O errors, which excludes failures on a full disk."""
        self.is_full = False
        """If True, every write and commit fails with ENOSPC."""

    # Fault injection and inspection, for tests and the simulator.

    def fail_next(self, operation, failure_timing=BEFORE, successes_before_failure=0):
        """Fail one `WRITE`, `COMMIT`, `READ` or `SYNC`, after `successes_before_failure` successful calls.

        With `AFTER`, a commit takes effect before it fails.
        """
        assert operation in (WRITE, COMMIT, READ, SYNC)
        assert failure_timing == BEFORE or (operation, failure_timing) == (COMMIT, AFTER)
        self._pending_injected_failures[operation] = failure_timing
        self._successes_before_failure[operation] = successes_before_failure

    def heal(self):
        self._pending_injected_failures.clear()

    def disarm(self, operation):
        self._pending_injected_failures.pop(operation, None)

    @property
    def operations_set_to_fail(self):
        return frozenset(self._pending_injected_failures)

    def crash(self, rng):
        """Simulate a power failure. Each unfinished or never-synced file is kept, truncated or lost at random."""
        self.finish_sync()
        for name in sorted({*self.unfinished, *self.never_synced_files.intersection(self.files)}):
            random_fraction = rng.random()
            if random_fraction < 1 / 3:
                del self.files[name]
            elif random_fraction < 2 / 3:
                # Create a new object, so that handles from before the crash cannot modify the file.
                self.files[name] = self.files[name][: rng.randint(0, len(self.files[name]))]

    @property
    def unsynced(self):
        """Number of changes of finished files that a crash may lose."""
        return len(self._unsynced_changes)

    def finish_sync(self):
        self._unsynced_changes.clear()

    def discard_unsynced(self, surviving=0, *, torn=False):
        """Revert all unsynced changes except the first `surviving`.

        With `torn`, half of the next write also remains.
        """
        lost_changes = self._unsynced_changes[surviving:]
        for name, previous_content, _, _ in reversed(lost_changes):
            if previous_content is None:
                del self.files[name]
            else:
                self.files[name] = bytearray(previous_content)
        if torn and lost_changes[0].data:
            name, _, data, offset = lost_changes[0]
            _write_at(self.files[name], data[: len(data) // 2], offset)
        self._unsynced_changes.clear()

    @property
    def snapshot_names(self):
        """The names of the finished snapshot files, oldest first."""
        return sorted(name for name in self.files if NAME_PATTERN.fullmatch(name))

    def readable_snapshots(self):
        """Return the names of the snapshots that pass verification. Armed failures do not apply to these reads."""
        return [name for name in self.snapshot_names if self._is_readable(name)]

    def _is_readable(self, name):
        saved_injected_failures, self._pending_injected_failures = self._pending_injected_failures, {}
        try:
            verify(_MemoryPath(self, name))
        except (Corrupt, NewerFormat):
            return False
        finally:
            self._pending_injected_failures = saved_injected_failures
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

    # Hooks for the file operations.

    def raise_if_failure_armed(self, operation, failure_timing=BEFORE):
        if self.is_full and operation in (WRITE, COMMIT) and failure_timing == BEFORE:
            self.failure_count += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if self._pending_injected_failures.get(operation) == failure_timing:
            self._successes_before_failure[operation] -= 1
            if self._successes_before_failure[operation] >= 0:
                return
            del self._pending_injected_failures[operation]
            self.failure_count += 1
            self.injected_failures[operation] += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def record_unsynced_write(self, name, data, offset):
        """Record the content of a finished file before `data` is written, so that a crash can revert the write."""
        if not name.endswith(TEMP_SUFFIX):
            self._unsynced_changes.append(_UnsyncedWrite(name, bytes(self.files[name]), data, offset))

    # The methods of `FileSystem`.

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

    def rename(self, old_path, new):
        self.raise_if_failure_armed(COMMIT, BEFORE)
        if old_path.name not in self.files:
            raise _not_found_error()
        previous_content = self.files.get(new.name)
        self._unsynced_changes.append(
            _UnsyncedWrite(new.name, None if previous_content is None else bytes(previous_content))
        )
        self.files[new.name] = self.files.pop(old_path.name)
        if old_path.name in self.never_synced_files:
            self.never_synced_files.add(new.name)
        self.raise_if_failure_armed(COMMIT, AFTER)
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

    def __init__(self, directory, name):
        self._memory_dir = directory
        self._name = name
        self._content = directory.files[name]
        self.size = len(self._content)

    def write(self, data, offset):
        try:
            self._memory_dir.raise_if_failure_armed(WRITE)
        except OSError:
            if offset == self.size:
                # A failed append leaves a partial write.
                _write_at(self._content, data[: len(data) // 2], offset)
            raise
        self._memory_dir.record_unsynced_write(self._name, data, offset)
        self._memory_dir.never_synced_files.add(self._name)
        _write_at(self._content, data, offset)
        self.size = len(self._content)

    def clear(self):
        self._content.clear()
        self.size = 0

    def sync(self):
        self._memory_dir.raise_if_failure_armed(SYNC)
        self._memory_dir.never_synced_files.discard(self._name)
        self._memory_dir.sync_directory(Path())

    def close(self):
        """See WritableFile. There is no resource to release."""


class _MemoryPath:
    """A readable file with the `open` method of a Path."""

    def __init__(self, directory, name):
        self._memory_dir = directory
        self.name = name

    def open(self, _mode, /):
        self._memory_dir.raise_if_failure_armed(READ)
        if self.name not in self._memory_dir.files:
            raise _not_found_error()
        return io.BytesIO(bytes(self._memory_dir.files[self.name]))

    def __str__(self):
        return self.name


class MemorySnapshots(SnapshotDir):
    """One process's handle on the snapshots in a `MemoryDirectory`."""

    def __init__(self, directory, cluster_id):
        super().__init__(Path("memory"), cluster_id, directory)
        self._memory_dir = directory

    def _set_aside(self, names):
        for name in names:
            del self._memory_dir.files[name]


class MemoryMark(MarkFile):
    """An initialized durable mark in its own `MemoryDirectory`."""

    def __init__(self):
        self.directory = MemoryDirectory()
        super().__init__(Path(durable_mark.FILE_NAME), self.directory)
        super().create(initial_slots(DurableMark()))

    def fail_next_write(self, failure_timing=BEFORE):
        """Make the next write raise DiskFailed, `BEFORE` or `AFTER` it takes effect. `NEVER` disarms the failure."""
        if failure_timing == NEVER:
            self.directory.heal()
        else:
            self.directory.fail_next(WRITE if failure_timing == BEFORE else SYNC)

    def corrupt_slot(self, slot_index):
        offset = SLOT_OFFSETS[slot_index]
        self.directory.files[durable_mark.FILE_NAME][offset : offset + SLOT_BYTES] = bytes(SLOT_BYTES)

    def delete_file(self):
        del self.directory.files[durable_mark.FILE_NAME]


def _write_at(content, data, offset):
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _not_found_error():
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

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


def _nobody():
    """Hears of nothing."""


class _Change(NamedTuple):
    """A finished file has had `before` as its content (None: there was none), and got `data` at `offset`."""

    name: str
    before: bytes | None
    data: bytes = b""
    offset: int = 0


class MemoryFolder(FileSystem):
    """The files by name; what ends in `.tmp` is unfinished. Of a path only the name counts."""

    def __init__(self):
        self.files = {}
        self.syncs_take_time = False
        """Whether a sync returns before its end, and what was changed is safe only after `finish`."""
        self._unsynced = []
        self.dirty = set()
        """Files with content that was never synced."""
        self._failing = {}
        self._before = Counter()
        """How many of what is to fail go well before that."""
        self.opened = _nobody
        """Hears of a node that starts, before it looks what is there."""
        self.failures = 0
        """How often something was refused."""
        self.broken = Counter()
        """How often of these because it was told to, and not for want of room; by what was being done."""
        self.no_room = False
        """Nothing can be written for want of it."""

    # What a test or a simulator does to the disk.

    def fail_next(self, doing, when=BEFORE, before=0):
        """The next `WRITE`, `COMMIT`, `READ` or `SYNC` is refused, after as many `before` it that are not. `AFTER`: a commit has
        taken effect all the same."""
        assert doing in (WRITE, COMMIT, READ, SYNC)
        assert when == BEFORE or (doing, when) == (COMMIT, AFTER)
        self._failing[doing] = when
        self._before[doing] = before

    def heal(self):
        self._failing.clear()

    def spare(self, doing):
        self._failing.pop(doing, None)

    @property
    def failing(self):
        return frozenset(self._failing)

    def crash(self, source):
        """Lose power: whole files stay, unfinished and unsynced ones are kept, cut or lost."""
        self.finish()
        for name in sorted({*self.unfinished, *self.dirty.intersection(self.files)}):
            fate = source.random()
            if fate < 1 / 3:
                del self.files[name]
            elif fate < 2 / 3:
                # A new file: whoever had it open before the crash is gone.
                self.files[name] = self.files[name][: source.randint(0, len(self.files[name]))]

    @property
    def unsynced(self):
        """Number of changes of finished files that a crash may lose."""
        return len(self._unsynced)

    def finish(self):
        self._unsynced.clear()

    def take_back(self, surviving=0, *, torn=False):
        """Lose power: of the unsynced changes only the first `surviving` remain, and of the next one a part."""
        lost = self._unsynced[surviving:]
        for name, before, _, _ in reversed(lost):
            if before is None:
                del self.files[name]
            else:
                self.files[name] = bytearray(before)
        if torn and lost[0].data:
            name, _, data, offset = lost[0]
            _put(self.files[name], data[: len(data) // 2], offset)
        self._unsynced.clear()

    @property
    def whole(self):
        """Names of finished files, sorted by age."""
        return sorted(name for name in self.files if NAME_PATTERN.fullmatch(name))

    def good(self):
        """Those of `whole` that can be read to their end; what is to fail does not fail here."""
        return [name for name in self.whole if self._can_be_read(name)]

    def _can_be_read(self, name):
        held, self._failing = self._failing, {}
        try:
            verify(_Source(self, name))
        except (Corrupt, NewerFormat):
            return False
        finally:
            self._failing = held
        return True

    @property
    def unfinished(self):
        return sorted(name for name in self.files if name.endswith(TEMP_SUFFIX))

    def flip(self, name, place, bit=0):
        data = bytearray(self.files[name])
        data[place] ^= 1 << bit
        self.files[name] = data

    def cut(self, name, length):
        self.files[name] = self.files[name][:length]

    # What happens to it in use. All raise OSError.

    def fails(self, doing, when=BEFORE):
        if self.no_room and doing in (WRITE, COMMIT) and when == BEFORE:
            self.failures += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if self._failing.get(doing) == when:
            self._before[doing] -= 1
            if self._before[doing] >= 0:
                return
            del self._failing[doing]
            self.failures += 1
            self.broken[doing] += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def will_change(self, name, data, offset):
        """Remember what a finished file is like before `data` is put into it."""
        if not name.endswith(TEMP_SUFFIX):
            self._unsynced.append(_Change(name, bytes(self.files[name]), data, offset))

    # Files.

    def open(self, path, *, create=False):
        if create:
            self.files.setdefault(path.name, bytearray())
        elif path.name not in self.files:
            raise _missing()
        return _Opened(self, path.name)

    def source(self, path):
        return _Source(self, path.name)

    def list_names(self, _directory):
        return list(self.files)

    def make_directory(self, _path):
        self.opened()

    def rename(self, old, new):
        self.fails(COMMIT, BEFORE)
        if old.name not in self.files:
            raise _missing()
        before = self.files.get(new.name)
        self._unsynced.append(_Change(new.name, None if before is None else bytes(before)))
        self.files[new.name] = self.files.pop(old.name)
        if old.name in self.dirty:
            self.dirty.add(new.name)
        self.fails(COMMIT, AFTER)
        self.sync_directory(new)

    def unlink(self, path):
        if path.name not in self.files:
            raise _missing()
        del self.files[path.name]

    def sync_directory(self, _path):
        if not self.syncs_take_time:
            self.finish()


class _Opened(WritableFile):
    """A file that is open for writing."""

    def __init__(self, folder, name):
        self._folder = folder
        self._name = name
        self._content = folder.files[name]
        self.size = len(self._content)

    def write(self, data, offset):
        try:
            self._folder.fails(WRITE)
        except OSError:
            if offset == self.size:
                # The disk took a part of what was to be appended.
                _put(self._content, data[: len(data) // 2], offset)
            raise
        self._folder.will_change(self._name, data, offset)
        self._folder.dirty.add(self._name)
        _put(self._content, data, offset)
        self.size = len(self._content)

    def clear(self):
        self._content.clear()
        self.size = 0

    def sync(self):
        self._folder.fails(SYNC)
        self._folder.dirty.discard(self._name)
        self._folder.sync_directory(Path())

    def close(self):
        """See File: nothing is held."""


class _Source:
    """A file as a Path would have it."""

    def __init__(self, folder, name):
        self._folder = folder
        self.name = name

    def open(self, _mode, /):
        self._folder.fails(READ)
        if self.name not in self._folder.files:
            raise _missing()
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

    def damage(self, place):
        offset = SLOT_OFFSETS[place]
        self.folder.files[durable_mark.FILE_NAME][offset : offset + SLOT_BYTES] = bytes(SLOT_BYTES)

    def lose(self):
        del self.folder.files[durable_mark.FILE_NAME]


def _put(content, data, offset):
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _missing():
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

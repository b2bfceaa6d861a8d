"""The log database in memory, on a disk that can lose writes and fail.

It keeps two images: the data visible through the operating system, and the durable data. Each batch updates the first
image immediately and the second at the next fsync. `crash` reverts to the durable image plus as many unsynced batches
as the caller specifies. The survivors are always a prefix, because a write-ahead log loses its tail. Each batch is
atomic, because it is one record of that log.

The database is reopened after `crash` or `close`. The object represents the disk, and outlives the process that used
it.
"""

from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import DiskFailed
from danube_raft.storage.log_store import LogStore

BEFORE = "before"
AFTER = "after"
NEVER = ""
"""When an injected write failure occurs: before the write takes effect, after that, or never."""

LOG_COLUMN_FAMILY, META_COLUMN_FAMILY = "log", "meta"


class _BatchOperation(NamedTuple):
    """A put if `value` is set. Otherwise a delete of the range [key, end) or, without `end`, of `key` alone."""

    family: str
    key: bytes
    value: bytes | None = None
    end: bytes | None = None


class MemoryBatch(list[_BatchOperation]):
    """rocksdict's `WriteBatch` in memory."""

    def put(self, key, value, family):
        self.append(_BatchOperation(family, key, value))

    def delete(self, key, family):
        self.append(_BatchOperation(family, key))

    def delete_range(self, first, end, family):
        self.append(_BatchOperation(family, first, end=end))


class _DiskImage(dict[str, dict[bytes, bytes]]):
    """One state of the disk: the keys of each family."""

    def __init__(self):
        super().__init__({LOG_COLUMN_FAMILY: {}, META_COLUMN_FAMILY: {}})

    def copy(self):
        clone = _DiskImage()
        for family, values in self.items():
            clone[family] = values.copy()
        return clone

    def apply(self, batch):
        for family, key, value, end in batch:
            values = self[family]
            if value is not None:
                values[key] = value
            elif end is None:
                values.pop(key, None)
            else:
                for stored_key in [stored_key for stored_key in values if key <= stored_key < end]:
                    del values[stored_key]


class MemoryDatabase:
    """`RocksDatabase` in memory."""

    path = Path("memory")
    log_family, meta_family = LOG_COLUMN_FAMILY, META_COLUMN_FAMILY

    def __init__(self):
        self.syncs_take_time = False
        """If True, a synced write returns immediately, and is durable only after `sync`."""
        self._page_cache_image = _DiskImage()
        self._durable_image = _DiskImage()
        self._unsynced_batches = []
        self._durable_batches = []
        """Every batch that has become durable, in order."""
        self._is_open = False
        self._next_write_failure_timing = NEVER

    # Fault injection and inspection, for tests and the simulator.

    def fail_next_write(self, failure_timing=BEFORE):
        """Make the next write raise DiskFailed, `BEFORE` or `AFTER` it takes effect. `NEVER` disarms the failure."""
        assert failure_timing in (BEFORE, AFTER, NEVER)
        self._next_write_failure_timing = failure_timing

    def crash(self, surviving=0):
        """Simulate a power failure, which keeps only the first `surviving` unsynced batches and closes the database."""
        for batch in self._unsynced_batches[:surviving]:
            self._make_durable(batch)
        self._page_cache_image = self._durable_image.copy()
        self._unsynced_batches.clear()
        self.close()

    @property
    def unsynced(self):
        """Number of batches that a crash may lose."""
        return len(self._unsynced_batches)

    def sync(self):
        for batch in self._unsynced_batches:
            self._make_durable(batch)
        self._unsynced_batches.clear()

    @property
    def durable_batch_count(self):
        """Number of batches that became durable so far."""
        return len(self._durable_batches)

    def copy_at_batch_count(self, batch_count):
        """Return a copy of the database as it was when `batch_count` batches had become durable."""
        clone = MemoryDatabase()
        for batch in self._durable_batches[:batch_count]:
            clone._make_durable(batch)
        clone._page_cache_image = clone._durable_image.copy()
        return clone

    @property
    def entries(self):
        """The stored log entries by key, including unsynced entries."""
        return self._page_cache_image[LOG_COLUMN_FAMILY]

    def corrupt_entry(self, key, data):
        """Overwrite the stored log entry at `key` with `data`."""
        for disk_image in (self._page_cache_image, self._durable_image):
            disk_image[LOG_COLUMN_FAMILY][key] = data

    def delete_meta(self, key):
        for image in (self._page_cache_image, self._durable_image):
            del image[META_COLUMN_FAMILY][key]

    # The methods of `RocksDatabase`.

    def open(self):
        assert not self._is_open, "the database is already open"
        self._is_open = True

    def batch(self):
        return MemoryBatch()

    def write(self, batch, *, synced):
        assert self._is_open, "the database is not open"
        failure_timing, self._next_write_failure_timing = self._next_write_failure_timing, NEVER
        if failure_timing != BEFORE:
            self._page_cache_image.apply(batch)
            self._unsynced_batches.append(batch)
        if failure_timing:
            raise DiskFailed("injected disk failure")
        if synced and not self.syncs_take_time:
            self.sync()

    def get(self, key):
        assert self._is_open, "the database is not open"
        return self._page_cache_image[self.log_family].get(key)

    def get_meta(self, key):
        assert self._is_open, "the database is not open"
        return self._page_cache_image[self.meta_family].get(key)

    def scan(self, first):
        yield from sorted(item for item in self.entries.items() if item[0] >= first)

    def convert_error(self, _error, _operation):
        """Return None, because this database raises no library errors that need translation."""

    def set_aside(self):
        batch = self.batch()
        for family in (LOG_COLUMN_FAMILY, META_COLUMN_FAMILY):
            batch.delete_range(b"", b"\xff" * 9, family)
        self._page_cache_image.apply(batch)
        self._unsynced_batches.append(batch)
        self.sync()

    def close(self):
        """Close the database. Unsynced writes remain, because the operating system keeps them when a process exits."""
        self._is_open = False

    def _make_durable(self, batch):
        self._durable_image.apply(batch)
        self._durable_batches.append(batch)


class MemoryLog(LogStore):
    """The log in a database in memory."""

    database: MemoryDatabase

    def __init__(self, database=None):
        super().__init__(database or MemoryDatabase())

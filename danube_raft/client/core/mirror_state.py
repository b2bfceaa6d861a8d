"""What a mirror holds in memory. No I/O.

One task changes the contents, any thread reads them, and every reader sees whole revisions. A revision or listing can have hundreds of
thousands of keys, so the task puts it in a few keys at a time, and other tasks go on in between:

    new keys into the order ─► all records, in one step ─► deleted keys out of the order

- Single keys are read without a lock. The one step is `dict.update`, which does not give up the interpreter's lock. The records of deleted
  keys are None until they are removed.
- The order has more keys than the revision before and after that step. So a listing skips the keys without a record.
- Nobody lists the keys while their order changes: that takes a lock, which is never held during a pause. The task waits for it without
  blocking its event loop. A signal handler may have interrupted a reader, and wait for something else in that loop.

When a mirror ends, its contents go, and every read raises the reason. Old records would look like the present. That also holds in a
forked process, which has no task that changes them.
"""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator, ItemsView, Iterable, Iterator, Mapping, Sequence, ValuesView
from dataclasses import replace
from itertools import chain, takewhile
from weakref import WeakSet

from sortedcontainers import SortedList

from danube_raft.client.core.link import AT_ONCE, BEFORE_A_FORK, turn
from danube_raft.client.record import DELETE, PUT, Event, Record
from danube_raft.errors import DanubeRaftError, Rejected, RequestTooLarge
from danube_raft.wire.byte_key import begins, key_of
from danube_raft.wire.permissions import children_prefix


class Contents:
    """The records below a prefix, as of `revision`."""

    def __init__(self, prefix: str | bytes, max_bytes: int, reports: bool = True) -> None:
        self.prefix = prefix
        self.max_bytes = max_bytes
        self.reports = reports
        """Whether somebody needs the events that `replace` and `apply` return. Otherwise they return none."""
        self.records: dict[str | bytes, Record | None] = {}
        """By key. None: the revision that is being put in deletes the key."""
        self.keys: SortedList = SortedList()
        """All keys in their order. During a change, some may have no record."""
        self.count = 0
        """The number of records."""
        self.lock = threading.RLock()
        """A signal handler may read while the thread that it interrupts reads, too."""
        self._change = _Change(self)
        self.revision = 0
        self.size_bytes = 0
        """About the memory that the records take."""
        self.error: DanubeRaftError | None = None
        """Why the mirror has ended."""
        _ALL.add(self)

    async def replace(self, records: Sequence[Record], revision: int) -> list[Event]:
        """Take over a new listing. Returns what has changed since the last revision."""
        listed: set[str] = set()
        changed: list[Record] = []
        gone: list[Record] = []
        for number, record in enumerate(records, 1):
            listed.add(record.key)
            if self.records.get(record.key) != record:
                changed.append(record)
            if number % AT_ONCE == 0:
                await turn()
        for number, key in enumerate(self.keys, 1):
            old = self.records.get(key)
            if old is not None and key not in listed:
                gone.append(replace(old, raw=None, mod_revision=revision, lease=0))
            if number % AT_ONCE == 0:
                await turn()
        return await self.apply(chain(gone, changed), revision)

    async def apply(self, changed: Iterable[Record], revision: int) -> list[Event]:
        """Put in all changes up to a revision. A record without a value is a delete. Raises RequestTooLarge.

        Returns the changes with the records that they replace.
        """
        changes: dict[str | bytes, Record | None] = {}
        events: list[Event] = []
        new: list[str] = []
        gone: list[str] = []
        size = self.size_bytes
        for number, record in enumerate(changed, 1):
            key, raw = record.key, record.raw
            before = self.records.get(key)
            if before is not None:
                size -= before.memory_bytes
            if raw is not None:
                changes[key] = record
                size += record.memory_bytes
                if before is None:
                    new.append(key)
            else:
                changes[key] = None
                if before is not None:
                    gone.append(key)
            if self.reports:
                events.append(Event(DELETE if raw is None else PUT, record, before))
            if number % AT_ONCE == 0:
                await turn()
        if size > self.max_bytes:
            raise too_large(self.prefix, self.max_bytes)
        async for some in _in_parts(new):
            async with self._change:
                self.keys.update(some)
        async with self._change:
            if self.error is not None:
                return []
            self.records.update(changes)
            self.count += len(new) - len(gone)
            self.size_bytes, self.revision = size, revision
        async for some in _in_parts(gone):
            async with self._change:
                for key in some:
                    self.records.pop(key, None)
                    self.keys.discard(key)
        return events

    def end(self, error: DanubeRaftError) -> None:
        """Forget everything. From now on every read raises this error."""
        self.error = self.error or error
        # A reader may be in the middle of the old ones. It looks for the error afterwards.
        self.records, self.keys = {}, SortedList()

    def leave_to_parent(self) -> None:
        """End the mirror in a process that was just forked. Another thread of the parent may have held the lock."""
        self.lock = threading.RLock()
        self.error = Rejected(BEFORE_A_FORK)
        # To free the records, the process would copy all the memory that it shares with its parent.
        self._inherited = (self.records, self.keys)
        self.records, self.keys = {}, SortedList()

    def check(self) -> None:
        """Raise the error that has ended the mirror."""
        if self.error is not None:
            raise type(self.error)(self.error.message, self.error.details) from self.error.__cause__


async def _in_parts(keys: list[str]) -> AsyncIterator[list[str]]:
    """The keys, a few at a time, with a pause in between."""
    for begin in range(0, len(keys), AT_ONCE):
        if begin:
            await turn()
        yield keys[begin : begin + AT_ONCE]


class _Change:
    """Holds the lock for a change."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents

    async def __aenter__(self) -> None:
        while not self._contents.lock.acquire(blocking=False):
            await turn()

    async def __aexit__(self, *_: object) -> None:
        self._contents.lock.release()


_ALL: WeakSet[Contents] = WeakSet()


def _after_fork() -> None:
    for contents in list(_ALL):
        contents.leave_to_parent()


# Windows cannot fork.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


def too_large(prefix: str | bytes, max_bytes: int) -> RequestTooLarge:
    """The error of records that take too much memory."""
    return RequestTooLarge(
        f"the records below {prefix!r} take more than {max_bytes} bytes of memory: choose a longer prefix or a higher max_bytes"
    )


class Mirrored(Mapping[str, Record]):
    """How a mirror is read, by threads and by tasks: a read-only mapping in the order of the keys."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents

    def __getitem__(self, key: str | bytes) -> Record:
        record = self._contents.records.get(key_of(key) if isinstance(key, bytes) else key)
        if record is None:
            self._contents.check()
            raise KeyError(key)
        return record

    def __len__(self) -> int:
        with self._contents.lock:
            self._contents.check()
            return self._contents.count

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def items(self) -> ItemsView[str, Record]:
        """All keys and records, at one revision."""
        return self.copy().items()

    def values(self) -> ValuesView[Record]:
        """All records, at one revision."""
        return self.copy().values()

    def copy(self, prefix: str | bytes = "") -> dict[str, Record]:
        """The records whose keys begin with a prefix, at one revision and in the order of the keys."""
        prefix = key_of(prefix) if isinstance(prefix, bytes) else prefix
        contents = self._contents
        with contents.lock:
            contents.check()
            if not begins(contents.prefix, prefix):
                ordered = list(takewhile(lambda key: begins(key, prefix), contents.keys.irange(prefix)))
                records = dict(zip(ordered, map(contents.records.get, ordered), strict=True))
            else:
                ordered, records = list(contents.keys), contents.records.copy()
        contents.check()
        # Changes wait for the lock, so a large copy is finished afterwards.
        return {key: record for key in ordered if (record := records.get(key)) is not None}

    def children(self, path: str | bytes | None = None) -> list[str]:
        """All keys under a path, as `get_children` of the store lists them. By default, this is the path of the mirror."""
        return list(self.copy(children_prefix(self._contents.prefix if path is None else path)))

    @property
    def revision(self) -> int:
        """The mirror shows all changes up to this revision."""
        return self._contents.revision

    @property
    def size_bytes(self) -> int:
        """About the memory that the records take."""
        return self._contents.size_bytes

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._contents.prefix!r}: {self._contents.count} keys, revision {self.revision}>"

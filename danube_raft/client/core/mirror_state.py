"""The in-memory state of a mirror. No I/O.

One task updates the contents, any thread may read them, and readers always see complete revisions. A revision or
listing can have hundreds of thousands of keys, so the task applies it in batches and yields to other tasks between
them:

    add new keys to the sorted index ─► update all records in one step ─► remove deleted keys from the index

- Single-key reads take no lock. The atomic step is `dict.update`, which does not release the GIL. Deleted keys map to
  None until they are removed.
- Before and after that step, the index contains keys that are not in the visible revision, so listings skip keys
  without a record.
- A lock keeps listings out while the index changes, and is never held while the task yields. The task waits for the
  lock without blocking its event loop, because a signal handler may have interrupted a reader and be waiting for
  other work in that loop.

When a mirror fails or is closed, it drops its contents and every read raises the cause, because stale records would be
mistaken for current ones. This also applies in a forked process, where no task updates the contents, and after a
failed `open`, until another `open` has loaded the keys.

A read of keys also raises until the first listing is loaded, because existing keys would seem to be missing. The
length, the truth value and comparisons do not, because libraries such as `logging` use them on any mapping.
"""

from __future__ import annotations

import os
from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    ValuesView,
)
from dataclasses import replace
from functools import partial
from itertools import chain, takewhile
from typing import Any
from weakref import ref

from sortedcontainers import SortedList

from danube_raft.client.core.link import FORKED_MESSAGE, ITEMS_PER_YIELD, yield_control
from danube_raft.client.record import DELETE, PUT, Event, Record
from danube_raft.client.runtime.claim_lock import ClaimLock
from danube_raft.client.state import HOW_TO_OPEN
from danube_raft.errors import DanubeRaftError, Rejected, RequestTooLarge
from danube_raft.wire.byte_key import has_prefix, to_key, to_plain_string
from danube_raft.wire.permissions import children_prefix


class MirrorContents:
    """The records below a prefix, as of `revision`."""

    def __init__(self, prefix: str | bytes, max_bytes: int, builds_events: bool = True) -> None:
        self.prefix = to_plain_string(prefix)
        self.max_bytes = max_bytes
        self.builds_events = builds_events
        """Whether `replace` and `apply` build events. If false, they return an empty list."""

        self.records: dict[str | bytes, Record | None] = {}
        """The records by key. None marks a key that the revision being applied deletes."""
        self.keys: SortedList = SortedList()
        """The sorted index of all keys. During an update, some keys may have no record."""
        self.count = 0
        """The number of records."""
        self.lock = ClaimLock()
        self.revision = 0
        self.size_bytes = 0
        """Approximate memory usage of the records."""

        self.is_loaded = False
        """Whether `records` holds a listing."""
        self.open_failure = ""
        """Describes the error of a failed `open`, until another `open` has loaded the keys."""
        self.error: DanubeRaftError | None = None
        """The error that stopped the mirror."""
        _LIVE_CONTENTS_REFS.add(ref(self, _LIVE_CONTENTS_REFS.discard))

    async def replace(self, records: Sequence[Record], revision: int) -> list[Event]:
        """Replace the contents with a new listing, and return the differences as events."""
        if not self.keys:
            return await self.apply(records, revision)

        listed_keys: set[str] = set()
        changed_records: list[Record] = []
        tombstones: list[Record] = []
        for visited_count, record in enumerate(records, 1):
            listed_keys.add(record.key)
            if self.records.get(record.key) != record:
                changed_records.append(record)
            if visited_count % ITEMS_PER_YIELD == 0:
                await yield_control()

        for visited_count, key in enumerate(self.keys, 1):
            old_record = self.records.get(key)
            if old_record is not None and key not in listed_keys:
                tombstones.append(replace(old_record, raw=None, mod_revision=revision, lease=0))
            if visited_count % ITEMS_PER_YIELD == 0:
                await yield_control()
        return await self.apply(chain(tombstones, changed_records), revision)

    async def apply(self, changed_records: Iterable[Record], revision: int) -> list[Event]:
        """Apply all changes up to a revision. A record without a value is a delete. Raises RequestTooLarge.

        Returns the changes with the records that they replace.
        """
        changes: dict[str | bytes, Record | None] = {}
        events: list[Event] = []
        added_keys: list[str] = []
        deleted_keys: list[str] = []
        new_size_bytes = self.size_bytes
        for visited_count, record in enumerate(changed_records, 1):
            key = record.key
            raw_value = record.raw
            previous_record = self.records.get(key)
            if previous_record is not None:
                new_size_bytes -= previous_record.memory_bytes
            if raw_value is not None:
                changes[key] = record
                new_size_bytes += record.memory_bytes
                if previous_record is None:
                    added_keys.append(key)
            else:
                changes[key] = None
                if previous_record is not None:
                    deleted_keys.append(key)
            if self.builds_events:
                events.append(Event(DELETE if raw_value is None else PUT, record, previous_record))
            if visited_count % ITEMS_PER_YIELD == 0:
                await yield_control()

        if new_size_bytes > self.max_bytes:
            raise memory_limit_error(self.prefix, self.max_bytes)

        def commit_changes() -> None:
            if self.error is None:
                self.records.update(changes)
                self.count += len(added_keys) - len(deleted_keys)
                self.size_bytes = new_size_bytes
                self.is_loaded = True
                self.revision = revision

        # An empty index takes the sorted keys of a listing at once, which is as quick as the atomic step.
        batch_size = ITEMS_PER_YIELD if self.keys else max(1, len(added_keys))
        async for key_batch in _iter_batches(added_keys, batch_size):
            await self._run_locked(partial(self._add_keys, key_batch))
        await self._run_locked(commit_changes)
        if self.error is not None:
            return []
        async for key_batch in _iter_batches(deleted_keys, ITEMS_PER_YIELD):
            await self._run_locked(partial(self._remove_keys, key_batch))
        return events

    async def _run_locked(self, update_function: Callable[[], None]) -> None:
        while not self.lock.try_run(update_function, 0):
            await yield_control()

    def _add_keys(self, keys: list[str]) -> None:
        self.keys.update(keys)

    def _remove_keys(self, keys: list[str]) -> None:
        for key in keys:
            self.records.pop(key, None)
            self.keys.discard(key)

    def fail_open(self, error: BaseException) -> None:
        """Drop the listing of a failed `open`. After another `open`, the first call of `on_change` gets all keys."""
        self.open_failure = repr(error)
        self.is_loaded = False
        # A reader may still be using the old containers.
        self.records = {}
        self.keys = SortedList()
        self.count = 0
        self.revision = 0
        self.size_bytes = 0

    def fail(self, error: DanubeRaftError) -> None:
        """Drop the contents. Every later read raises this error."""
        self.error = self.error or error
        # A reader may still be using the old containers. It checks for the error afterwards.
        self.records = {}
        self.keys = SortedList()

    def detach_after_fork(self) -> None:
        """Stop the mirror in a newly forked process. Another thread of the parent process may have held the lock."""
        self.lock = ClaimLock()
        self.error = Rejected(FORKED_MESSAGE)
        # Keep the records, because freeing them would copy all the pages shared with the parent process.
        self._pre_fork_contents = (self.records, self.keys)
        self.records = {}
        self.keys = SortedList()

    def raise_if_failed(self) -> None:
        """Raise the error that stopped the mirror, if any."""
        if self.error is not None:
            raise type(self.error)(self.error.message, self.error.details) from self.error.__cause__

    def raise_if_unreadable(self) -> None:
        """Raise the error that stopped the mirror, or Rejected unless `open` has loaded the keys."""
        self.raise_if_failed()
        if not self.is_loaded or self.open_failure:
            raise Rejected(self.describe_not_open())

    def describe_not_open(self) -> str:
        """Return the error message for a mirror that is not open."""
        if self.open_failure:
            failure = f"the mirror of {self.prefix!r} failed to open with {self.open_failure}"
            return f"{failure}: create a new mirror, and {HOW_TO_OPEN}"
        return f"the mirror of {self.prefix!r} is not open: {HOW_TO_OPEN}"


async def _iter_batches(keys: list[str], batch_size: int) -> AsyncIterator[list[str]]:
    """Yield the keys in batches, and let other tasks run between batches."""
    for offset in range(0, len(keys), batch_size):
        if offset:
            await yield_control()
        yield keys[offset : offset + batch_size]


_LIVE_CONTENTS_REFS: set[ref[MirrorContents]] = set()
"""Not a WeakSet, whose callback is Python code in which an interrupt would be lost."""


def _detach_mirrors_after_fork() -> None:
    for reference in list(_LIVE_CONTENTS_REFS):
        if (contents := reference()) is not None:
            contents.detach_after_fork()


# Windows cannot fork.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_detach_mirrors_after_fork)


def memory_limit_error(prefix: str | bytes, max_bytes: int) -> RequestTooLarge:
    """Return the error for records that exceed the memory limit."""
    return RequestTooLarge(
        f"the records under {prefix!r} need more than {max_bytes} bytes of memory: use a longer prefix or a higher "
        "max_bytes"
    )


class MirrorMapping(Mapping[str, Record]):  # noqa: PLW1641 -- a mapping is not hashable
    """The read interface of both mirror classes: a read-only mapping in key order."""

    def __init__(self, contents: MirrorContents) -> None:
        self._contents = contents

    def __getitem__(self, key: str | bytes) -> Record:
        contents = self._contents
        # The first listing could arrive between a failed lookup and a later check.
        if not contents.is_loaded:
            contents.raise_if_unreadable()
        record = contents.records.get(to_key(key) if isinstance(key, bytes) else key)
        if record is None:
            contents.raise_if_unreadable()
            raise KeyError(key)
        return record

    def __len__(self) -> int:
        count = self._contents.lock.run(lambda: self._contents.count)
        if self._contents.error is not None or self._contents.open_failure:
            self._contents.raise_if_unreadable()
        return count

    def __bool__(self) -> bool:
        # The handler of a failed `open` may log the mirror, or run `if mirror: mirror.close()`.
        return not self._contents.open_failure and len(self) > 0

    def __eq__(self, other: object) -> bool:
        # A search in a list of mirrors compares them, and must not read the keys of a mirror that is not open.
        if isinstance(other, MirrorMapping) and (self._contents.open_failure or other._contents.open_failure):
            return self is other
        if isinstance(other, Mapping) and 0 in (len(self), len(other)):
            return len(self) == len(other)
        return super().__eq__(other)

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy(""))

    def items(self) -> ItemsView[str, Record]:
        """Return all keys and records in key order, from a single revision."""
        return self.copy().items()

    def values(self) -> ValuesView[Record]:
        """Return all records in key order, from a single revision."""
        return self.copy().values()

    def copy(self, prefix: str | bytes = "") -> dict[str, Record]:
        """Return a dict of the records whose keys start with `prefix`, in key order and from a single revision."""
        prefix = to_key(prefix) if isinstance(prefix, bytes) else prefix
        contents = self._contents

        def copy_keys_and_records() -> tuple[list[str], Mapping[Any, Record | None]]:
            contents.raise_if_unreadable()
            if has_prefix(contents.prefix, prefix):
                return list(contents.keys), contents.records.copy()
            keys = list(takewhile(lambda key: has_prefix(key, prefix), contents.keys.irange(prefix)))
            return keys, dict(zip(keys, map(contents.records.get, keys), strict=True))

        sorted_keys, records = contents.lock.run(copy_keys_and_records)
        contents.raise_if_unreadable()
        # Finish a large copy outside the lock, because the lock blocks updates.
        return {key: record for key in sorted_keys if (record := records.get(key)) is not None}

    def children(self, path: str | bytes | None = None) -> list[str]:
        """Return the keys under `path`, like the client's `get_children`. `path` defaults to the mirror's prefix."""
        return list(self.copy(children_prefix(self._contents.prefix if path is None else path)))

    @property
    def revision(self) -> int:
        """The revision up to which the mirror has applied all changes."""
        return self._contents.revision

    @property
    def size_bytes(self) -> int:
        """Approximate memory usage of the records in bytes."""
        return self._contents.size_bytes

    def __repr__(self) -> str:
        return (
            f"<{type(self).__name__} of {self._contents.prefix!r}: {self._contents.count} keys, revision "
            f"{self.revision}>"
        )

"""Encodes the whole replicated state as a snapshot: the same bytes on every replica.

    byte 0    format
    then      MessagePack objects back to back: the header, then blocks of items
    block     [section, items]; up to 4,096 items or 512 KiB (or one larger item)

Sections appear in numerical order. The header contains the number of items in each section. The items are:

    current      a record, in key order
    past         a version at or below the compaction revision that a read may still need, in key order
    events       a change above the compaction revision, in order: only the key if the change is that key's current
                 record, [key, revision] for a delete, otherwise the whole superseded version
    leases       [id, ttl_ms, deadline_ms, private, owner, generation, number of keys], by id
    lease keys   a key: the sorted keys of the first lease, then those of the second, …
    origins      [node id, boot epoch, batch seq], by node
    sessions     [client id or [public key, client id], used_ms, low-water mark, number of results], least recently
                 used first
    results      [serial, status, revision, fields]: those of the first session by serial, then those of the second, …

From feature level 3 on, these follow:

    alarms       [member id, kind], sorted
    accounts     [user, password hash or nil, secret, roles], by user
    roles        [role, [key, range end, access] of each permission], by role
    cluster      the fields of `ClusterSection`

From feature level 7 on:

    expired sessions   [client id or [public key, client id], low water, next serial, revision of the expiry],
                       oldest first

From feature level 8 on:

    audit        the fields of `audit.Block`, oldest first

No fields may be added to the header, because an older release must be able to read the feature level from it and reject
the snapshot for that reason.

The encoding does not depend on how a replica reached its state. Order is preserved where it is significant (events,
sessions), and everything else is sorted. Data that the reader can derive (chains, indexes, item sizes, the deadline
heap) is omitted.

`FrozenState` produces the bytes in short steps, between which the machine may apply entries. It first collects
references to all items, because the header needs their numbers. It then encodes the items, and releases them as it
goes. A reader must accept the chunks split at any byte.

`kv/restorer.py` decodes these bytes. The on-disk framing and checksums belong in `storage/snapshot_file.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from heapq import merge
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from danube_raft.kv.capture import Capture
from danube_raft.kv.frozen_history import FrozenHistory
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.kv.history import total_state_bytes
from danube_raft.kv.leases import LeaseRow
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import Record
from danube_raft.wire import codec, features
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE

FORMAT = 1

CURRENT_RECORDS_SECTION: Final = 0
PAST_VERSIONS_SECTION: Final = 1
EVENTS_SECTION: Final = 2
LEASES_SECTION: Final = 3
LEASE_KEYS_SECTION: Final = 4
LAST_BATCH_IDS_SECTION: Final = 5
SESSIONS_SECTION: Final = 6
RESULTS_SECTION: Final = 7
ALARMS_SECTION: Final = 8
ACCOUNTS_SECTION: Final = 9
ROLES_SECTION: Final = 10
CLUSTER_SECTION: Final = 11
EXPIRED_SESSIONS_SECTION: Final = 12
AUDIT_SECTION: Final = 13
SECTION_NAMES = (
    "present",
    "past",
    "events",
    "leases",
    "lease keys",
    "origins",
    "sessions",
    "results",
    "alarms",
    "accounts",
    "roles",
    "cluster",
    "expired sessions",
    "audit",
)

MAX_BLOCK_ITEMS = 4096
MAX_BLOCK_BYTES = 512 << 10
MAX_ITEM_BYTES = 64 << 20
"""Far above the size of any record, because a record fits in a message. A reader rejects larger items, so a writer must
never produce one."""
CHUNK_BYTES = 512 << 10
"""A chunk is complete when it has at least this many bytes."""
SLICE_ITEMS = 1024
"""The number of items that one step collects or encodes."""

_Section: TypeAlias = deque[Sequence[Any]]
"""The items of a section, in slices."""
_NO_CHUNK: Final = b""


class SnapshotHeader(NamedTuple):
    """The first object of a snapshot.

    `counts` is the number of items in each section. The reader compares the counts and the three sizes with the state
    that it has restored.
    """

    applied_index: int
    applied_term: int
    cluster_ms: int
    configuration: bytes
    revision: int
    compaction_revision: int
    next_lease_id: int
    state_bytes: int
    event_bytes: int
    cached_result_bytes: int
    feature_level: int
    counts: tuple[int, ...]
    etcd_urls: tuple[tuple[int, str], ...] = ()
    """Sorted by node ID. Written only at feature level 2, and only if not empty, because release 0.1.0 considers a
    header with this field corrupt."""


class ClusterSection(NamedTuple):
    """The items of the cluster section. Feature levels 4, 6 and 7 add the fields that have defaults.

    A new piece of replicated state that is small and not a key belongs at the end.
    """

    is_auth_enabled: bool
    auth_revision: int
    exposed_members: Sequence[int]
    etcd_urls: Sequence[tuple[int, str]]
    wall_ms: int
    unconfirmed_members: Sequence[int] = ()
    has_user_copies: bool = True
    oldest_revision: int = 0
    stored_quota_bytes: int = 0
    new_counter_value: int = 0
    session_horizon: int = 0


def cluster_section_field_count(feature_level: int) -> int:
    """The number of fields of `ClusterSection` that a snapshot of feature level 3 or higher contains."""
    fields = ClusterSection._fields
    if feature_level < features.FULL_CLUSTER_SECTION:
        return fields.index("unconfirmed_members")
    if feature_level < features.COUNTER_JUMPS:
        return fields.index("new_counter_value")
    if feature_level < features.EXPIRED_SESSIONS:
        return fields.index("session_horizon")
    return len(fields)


def encode(machine: Machine) -> Iterator[bytes]:
    """Encode the current state in chunks. The machine may apply entries while the caller consumes them."""
    return filter(None, FrozenState(machine))


class FrozenState(Iterator[bytes]):
    """The encoding of the state as of this object's creation, whose cost does not grow with the keys or the leases.

    Each step takes a few milliseconds. It returns a chunk of 512 KiB to 1 MiB (or one larger item), or no bytes.
    """

    def __init__(self, machine: Machine, slice_items: int = SLICE_ITEMS) -> None:
        self._slice_items = slice_items
        self._captures = ExitStack()
        self._history = self._captures.enter_context(closing(FrozenHistory(machine.history)))
        self._leases = self._captures.enter_context(machine.leases.capture())
        with gc_paused():
            self._sessions = list(machine.sessions.export())
        self._expired_sessions = machine.sessions.expired.export()

        self._header = _build_header(machine)
        self._sections: list[_Section] = [deque() for _ in SECTION_NAMES]
        for section, items in _copy_small_sections(machine).items():
            self._sections[section].append(items)
        self._sections[AUDIT_SECTION].extend(self._slice(machine.audit.export()))

        self._unencoded_bytes = machine.history.state_bytes
        """An upper bound of the size of the versions that this object still refers to."""
        self._steps = self._run()

    def __next__(self) -> bytes:
        return next(self._steps)

    def close(self) -> None:
        """Release the state before the last step. Idempotent."""
        self._steps.close()
        self._captures.close()
        self._sections.clear()

    @property
    def dropped_bytes(self) -> int:
        """See `FrozenHistory.dropped_bytes`."""
        return self._history.dropped_bytes

    @property
    def pinned_bytes(self) -> int:
        """An upper bound of the size of the versions that only this object keeps in memory."""
        return min(self._history.dropped_bytes, self._unencoded_bytes)

    def _run(self) -> Generator[bytes, None, None]:
        with self._captures:
            for _ in self._collect_sections():
                yield _NO_CHUNK

            sections = self._sections[: section_count(self._header.feature_level)]
            header = self._header._replace(counts=tuple(sum(map(len, section)) for section in sections))
            has_urls_in_header = header.etcd_urls and header.feature_level < features.CLUSTER_SECTION
            preamble = bytes((FORMAT,)) + codec.pack(header if has_urls_in_header else header[:-1])
            yield from self._encode_chunks(preamble, sections)

    def _collect_sections(self) -> Iterator[None]:
        history = self._history
        slice_items = self._slice_items

        # The events come first, because they look up the records.
        events = (
            [_collect_event(event, history.records) for event in events] for events in history.event_slices(slice_items)
        )
        yield from self._collect(EVENTS_SECTION, events)
        yield from self._collect(CURRENT_RECORDS_SECTION, history.records.slices(slice_items))
        yield from self._collect(PAST_VERSIONS_SECTION, history.past_versions.slices(slice_items))

        yield from self._collect(LEASE_KEYS_SECTION, self._split_leases(self._leases.slices(slice_items)))

        sessions = ((*fields, len(results)) for *fields, results in self._sessions)
        yield from self._collect(SESSIONS_SECTION, self._slice(sessions))
        results = ((serial, *result) for *_, results in self._sessions for serial, result in sorted(results.items()))
        yield from self._collect(RESULTS_SECTION, self._slice(results))
        yield from self._collect(EXPIRED_SESSIONS_SECTION, self._slice(self._expired_sessions))

    def _collect(self, section: int, slices: Iterable[Sequence[Any]]) -> Iterator[None]:
        for items in slices:
            self._sections[section].append(items)
            yield

    def _slice(self, items: Iterable[Any]) -> Iterator[list[Any]]:
        iterator = iter(items)
        return iter(lambda: list(islice(iterator, self._slice_items)), [])

    def _split_leases(self, row_slices: Iterable[list[LeaseRow]]) -> Iterator[list[AnyKey]]:
        """Fill the section of the leases, and yield their sorted keys in slices."""
        for rows in row_slices:
            self._sections[LEASES_SECTION].append([(*row[:-1], len(row[-1])) for row in rows])
            sorted_keys: list[AnyKey] = []
            for *_, keys in rows:
                if len(sorted_keys) + len(keys) <= self._slice_items:
                    sorted_keys += sorted(keys)
                    continue

                # Keys that exceed a slice are sorted in runs and merged, so that each step stays short.
                yield sorted_keys
                sorted_keys = []
                runs = []
                for run in self._slice(keys):
                    runs.append(sorted(run))
                    yield []
                yield from self._slice(merge(*runs))
            yield sorted_keys

    def _encode_chunks(self, preamble: bytes, sections: list[_Section]) -> Iterator[bytes]:
        chunk = [preamble]
        size = len(preamble)
        for section, slices in enumerate(sections):
            for block in self._encode_blocks(section, slices):
                chunk.append(block)
                size += len(block)
                if size >= CHUNK_BYTES:
                    yield b"".join(chunk)
                    chunk = []
                    size = 0
                elif not block:
                    yield _NO_CHUNK
        if size:
            yield b"".join(chunk)

    def _encode_blocks(self, section: int, slices: _Section) -> Iterator[bytes]:
        """Yield the packed blocks of a section, and no bytes at the end of each step."""
        pack = codec.packer()
        size = 0
        step_items = 0
        block: list[bytes] = []
        while slices:
            items = slices.popleft()
            if section == EVENTS_SECTION:
                items = list(map(_shorten_tombstone, items))
            for packed_item in map(pack, items):
                if block and (size + len(packed_item) > MAX_BLOCK_BYTES or len(block) == MAX_BLOCK_ITEMS):
                    yield _pack_block(section, block)
                    block = []
                    size = 0
                block.append(packed_item)
                size += len(packed_item)

            if section == CURRENT_RECORDS_SECTION:
                self._unencoded_bytes -= total_state_bytes(items)
            step_items += len(items)
            if step_items >= self._slice_items:
                step_items = 0
                yield _NO_CHUNK
        if block:
            yield _pack_block(section, block)


def _build_header(machine: Machine) -> SnapshotHeader:
    """Return the header, without its counts."""
    history = machine.history
    return SnapshotHeader(
        applied_index=machine.applied_index,
        applied_term=machine.applied_term,
        cluster_ms=machine.cluster_ms,
        configuration=machine.configuration,
        revision=history.revision,
        compaction_revision=history.compaction_revision,
        next_lease_id=machine.leases.next_id,
        state_bytes=history.state_bytes,
        event_bytes=history.event_bytes,
        cached_result_bytes=machine.sessions.cached_bytes,
        feature_level=machine.feature_level,
        counts=(),
        etcd_urls=tuple(sorted(machine.etcd_urls.items())),
    )


def _copy_small_sections(machine: Machine) -> dict[int, list[Any]]:
    """Return the items of the sections that do not grow with the data."""
    accounts = machine.users.accounts
    cluster_section = ClusterSection(
        is_auth_enabled=accounts.is_enabled,
        auth_revision=accounts.revision,
        exposed_members=sorted(accounts.exposed_members),
        etcd_urls=sorted(machine.etcd_urls.items()),
        wall_ms=machine.wall_ms,
        unconfirmed_members=sorted(machine.unconfirmed_members),
        has_user_copies=machine.has_user_copies,
        oldest_revision=machine.history.oldest_revision,
        stored_quota_bytes=machine.stored_quota_bytes,
        new_counter_value=machine.new_counter_value,
        session_horizon=machine.sessions.expired.horizon,
    )
    return {
        LAST_BATCH_IDS_SECTION: [(node, *last_batch_id) for node, last_batch_id in sorted(machine.origins.items())],
        ALARMS_SECTION: list(machine.alarms.active),
        ACCOUNTS_SECTION: [(name, *account) for name, account in sorted(accounts.by_name.items())],
        ROLES_SECTION: sorted(accounts.roles.items()),
        CLUSTER_SECTION: list(cluster_section[: cluster_section_field_count(machine.feature_level)]),
    }


def section_count(feature_level: int) -> int:
    """The number of sections in a snapshot of this feature level."""
    if feature_level < features.CLUSTER_SECTION:
        return ALARMS_SECTION
    if feature_level < features.EXPIRED_SESSIONS:
        return EXPIRED_SESSIONS_SECTION
    if feature_level < features.AUDIT:
        return AUDIT_SECTION
    return len(SECTION_NAMES)


def _collect_event(event: Record, records: Capture[Record]) -> AnyKey | Record:
    """Return an object that exists already, because the items of all events are held at once."""
    is_current_record = event[VALUE] is not None and records.get(event[KEY]) is event
    return event[KEY] if is_current_record else event


def _shorten_tombstone(item: AnyKey | Record) -> AnyKey | tuple[AnyKey, int] | Record:
    return (item[KEY], item[MOD_REVISION]) if isinstance(item, tuple) and item[VALUE] is None else item


def _pack_block(section: int, block: list[bytes]) -> bytes:
    assert len(block) > 1 or len(block[0]) <= MAX_ITEM_BYTES, "a snapshot item exceeds MAX_ITEM_BYTES"
    block_header = (codec.array_header(2), codec.pack(section), codec.array_header(len(block)))
    return b"".join((*block_header, *block))

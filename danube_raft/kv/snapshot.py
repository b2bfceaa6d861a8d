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

No fields may be added to the header, because an older release must be able to read the feature level from it and reject
the snapshot for that reason.

The encoding does not depend on how a replica reached its state. Order is preserved where it is significant (events,
sessions), and everything else is sorted. Data that the reader can derive (chains, indexes, item sizes, the deadline
heap) is omitted.

`encode` returns the bytes in chunks. A reader must accept them split at any byte.

`kv/restorer.py` decodes these bytes. The on-disk framing and checksums belong in `storage/snapshot_file.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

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
)

MAX_BLOCK_ITEMS = 4096
MAX_BLOCK_BYTES = 512 << 10
MAX_ITEM_BYTES = 64 << 20
"""Far above the size of any record, because a record fits in a message. A reader rejects larger items, so a writer must
never produce one."""
CHUNK_BYTES = 512 << 10
"""A chunk is complete when it has at least this many bytes."""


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
    """The items of the cluster section. Feature level 4 adds the fields that have defaults.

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


def cluster_section_field_count(feature_level: int) -> int:
    """The number of fields of `ClusterSection` that a snapshot of feature level 3 or higher contains."""
    absent_count = len(ClusterSection._field_defaults) if feature_level < features.FULL_CLUSTER_SECTION else 0
    return len(ClusterSection._fields) - absent_count


def encode(machine: Machine) -> Iterator[bytes]:
    """Encode the current state in chunks of 512 KiB to 1 MiB (or one larger item).

    The machine may apply entries while the caller consumes the chunks, because everything mutable is copied before this
    function returns. The copy takes about 0.5 s per million records.
    """
    sections = _collect_sections(machine)
    history = machine.history
    header = SnapshotHeader(
        machine.applied_index,
        machine.applied_term,
        machine.cluster_ms,
        machine.configuration,
        history.revision,
        history.compaction_revision,
        machine.leases.next_id,
        history.state_bytes,
        history.event_bytes,
        machine.sessions.cached_bytes,
        machine.feature_level,
        tuple(map(len, sections)),
        tuple(sorted(machine.etcd_urls.items())),
    )
    has_urls_in_header = machine.etcd_urls and machine.feature_level < features.CLUSTER_SECTION
    packed_header = codec.pack(header if has_urls_in_header else header[:-1])
    return _encode_chunks(bytes((FORMAT,)) + packed_header, sections)


def _collect_sections(machine: Machine) -> list[list[Any]]:
    """The items of each section, in the order of the section numbers."""
    history, leases, sessions = machine.history, machine.leases.all(), list(machine.sessions.export())
    records, compaction_revision = history.records, history.compaction_revision
    accounts = machine.users.accounts
    oldest_versions = [(key, chain[0]) for key, chain in history.chains.items()]
    cluster_section = ClusterSection(
        is_auth_enabled=accounts.is_enabled,
        auth_revision=accounts.revision,
        exposed_members=sorted(accounts.exposed_members),
        etcd_urls=sorted(machine.etcd_urls.items()),
        wall_ms=machine.wall_ms,
        unconfirmed_members=sorted(machine.unconfirmed_members),
        has_user_copies=machine.has_user_copies,
        oldest_revision=history.oldest_revision,
        stored_quota_bytes=machine.stored_quota_bytes,
    )
    sections: list[list[Any]] = [
        [records[key] for key in history.keys("", None)],
        [version for _, version in sorted(oldest_versions) if version[MOD_REVISION] <= compaction_revision],
        [_encode_event(event, records) for event in history.events],
        [
            (lease.id, lease.ttl_ms, lease.deadline_ms, lease.private, lease.owner, lease.generation, len(lease.keys))
            for lease in leases
        ],
        [key for lease in leases for key in sorted(lease.keys)],
        [
            (node, boot_epoch, batch_sequence_number)
            for node, (boot_epoch, batch_sequence_number) in sorted(machine.origins.items())
        ],
        [
            (client_id, last_used_ms, low_water_serial, len(results))
            for client_id, last_used_ms, low_water_serial, results in sessions
        ],
        [(request_serial, *result) for *_, results in sessions for request_serial, result in sorted(results.items())],
        list(machine.alarms.active),
        [(name, *account) for name, account in sorted(accounts.by_name.items())],
        sorted(accounts.roles.items()),
        list(cluster_section[: cluster_section_field_count(machine.feature_level)]),
    ]
    return sections[: section_count(machine.feature_level)]


def section_count(feature_level: int) -> int:
    """The number of sections in a snapshot of this feature level."""
    return ALARMS_SECTION if feature_level < features.CLUSTER_SECTION else len(SECTION_NAMES)


def _encode_event(event: Record, records: dict[AnyKey, Record]) -> AnyKey | tuple[AnyKey, int] | Record:
    if event[VALUE] is None:
        return event[KEY], event[MOD_REVISION]
    return event[KEY] if records.get(event[KEY]) is event else event


def _encode_chunks(preamble: bytes, sections: list[list[Any]]) -> Iterator[bytes]:
    chunk, size = [preamble], len(preamble)
    for section, items in enumerate(sections):
        for block in _encode_blocks(section, items):
            chunk.append(block)
            size += len(block)
            if size >= CHUNK_BYTES:
                yield b"".join(chunk)
                chunk, size = [], 0
    if chunk:
        yield b"".join(chunk)


def _encode_blocks(section: int, items: Iterable[Any]) -> Iterator[bytes]:
    """The packed blocks of a section."""
    pack = codec.packer()
    size = 0
    block: list[bytes] = []
    for item in items:
        packed_item = pack(item)
        if block and (size + len(packed_item) > MAX_BLOCK_BYTES or len(block) == MAX_BLOCK_ITEMS):
            yield _pack_block(section, block)
            block, size = [], 0
        block.append(packed_item)
        size += len(packed_item)
    if block:
        yield _pack_block(section, block)


def _pack_block(section: int, block: list[bytes]) -> bytes:
    assert len(block) > 1 or len(block[0]) <= MAX_ITEM_BYTES, "a snapshot item exceeds MAX_ITEM_BYTES"
    block_header = (codec.array_header(2), codec.pack(section), codec.array_header(len(block)))
    return b"".join((*block_header, *block))

"""Restores the state machine from the bytes of a snapshot.

`storage/snapshot_file.py` verifies the bytes. It yields a frame only after its checksum has matched, and finishes only
after the SHA-256 of the whole file has matched. This module therefore reads everything first, then builds the state
without validating individual fields. It checks the item count of each section and the sizes of the state, to confirm
that writer and reader agree.

Building a state with millions of keys takes as long as reading it, so this module reports its progress.

The restored machine equals the encoded machine in both content and behavior. The current record of a key and the event
that wrote it are the same object again, and all versions of a key share one string.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, islice, starmap
from typing import Any

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.kv.accounts import Account, Accounts, Permission
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.limits import check_feature_level
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import Record, tombstone
from danube_raft.kv.reserved import reserved_keys_for_level
from danube_raft.kv.sessions import Sessions
from danube_raft.kv.snapshot import (
    FORMAT,
    MAX_BLOCK_ITEMS,
    MAX_ITEM_BYTES,
    SECTION_NAMES,
    ClusterSection,
    SnapshotHeader,
    cluster_section_field_count,
    section_count,
)
from danube_raft.kv.users import Users
from danube_raft.wire import codec, features
from danube_raft.wire.byte_key import AnyKey, key_from_msgpack_value
from danube_raft.wire.codec import Malformed, WireArray, expect
from danube_raft.wire.records import KEY, VALUE

_Block = WireArray
"""Up to `MAX_BLOCK_ITEMS` items of one section."""


def restore(chunks: Iterable[bytes], report_progress: Callable[[int], None] = lambda _: None) -> Machine:
    """Restore the state from `chunks`, which may be split at any byte.

    `report_progress` is called repeatedly with the percentage of the state that has been built.

    Raises Corrupt, NewerFormat and any error of `chunks`. For a large state, call this inside `gc_paused`.
    """
    decoded_objects = deque(decoded_object for decoded_object, _ in decode_objects(chunks))
    try:
        return _restore_machine(decoded_objects, report_progress)
    except (ValueError, TypeError, LookupError) as error:
        raise Corrupt(
            f"the snapshot matches its checksums, but this version cannot read the state in it: {error}"
        ) from error


def read_header(chunks: Iterable[bytes]) -> SnapshotHeader:
    """Decode only the header. Raises like `restore`."""
    header_fields, _ = next(decode_objects(chunks), ((), 0))
    try:
        return SnapshotHeader(*header_fields)
    except TypeError as error:
        raise Corrupt(f"the snapshot has an invalid header: {error}") from error


def decode_objects(chunks: Iterable[bytes]) -> Iterator[tuple[Any, int]]:
    """Yield the header and each block, with the offset of its end. Raises Corrupt or NewerFormat."""
    nonempty_chunks = (chunk for chunk in chunks if chunk)
    first_chunk = next(nonempty_chunks, b"\0")
    if first_chunk[0] != FORMAT:
        _raise_unsupported_format(first_chunk[0])
    decoder = codec.StreamDecoder(MAX_BLOCK_ITEMS, MAX_ITEM_BYTES)
    try:
        for decoded_object in chain.from_iterable(map(decoder.feed, chain((first_chunk[1:],), nonempty_chunks))):
            yield decoded_object, decoder.consumed_bytes + 1
        decoder.finish()
    except Malformed as error:
        raise Corrupt(f"the snapshot is corrupt at byte {decoder.consumed_bytes + 1}: {error}") from None


def _raise_unsupported_format(format_version: int) -> None:
    if format_version == 0:
        raise Corrupt("the snapshot is empty or zeroed")
    raise NewerFormat(f"the snapshot has format {format_version}, but this version reads only up to {FORMAT}")


def _restore_machine(decoded_objects: deque[Any], report_progress: Callable[[int], None]) -> Machine:
    """Build the state, and release each block once it is used."""
    header = SnapshotHeader(*decoded_objects.popleft())
    check_feature_level(header.feature_level)
    block_count = len(decoded_objects)
    sections: list[deque[_Block]] = [deque() for _ in SECTION_NAMES]
    while decoded_objects:
        section, block = decoded_objects.popleft()
        sections[section].append(block)
    zeros_for_absent_sections = (0,) * (len(SECTION_NAMES) - section_count(header.feature_level))
    for name, section_blocks, expected_count in zip(
        SECTION_NAMES, sections, (*header.counts, *zeros_for_absent_sections), strict=True
    ):
        item_count = sum(map(len, section_blocks))
        expect(item_count == expected_count, f"section '{name}' has {item_count} items, not {expected_count}")
    block_counter = count()

    def with_progress(section_blocks: deque[_Block]) -> Iterator[_Block]:
        while section_blocks:
            report_progress(100 * next(block_counter) // block_count)
            yield section_blocks.popleft()

    (
        current_records,
        past_versions,
        events,
        leases,
        lease_keys,
        last_batch_ids,
        sessions,
        results,
        alarms,
        accounts,
        roles,
        cluster_section_items,
    ) = (chain.from_iterable(with_progress(section_blocks)) for section_blocks in sections)
    records = {record[KEY]: record for record in map(_restore_record, current_records)}
    machine = Machine()
    machine.applied_index, machine.applied_term = header.applied_index, header.applied_term
    machine.cluster_ms = header.cluster_ms
    machine.configuration = header.configuration
    machine.feature_level = header.feature_level
    machine.etcd_urls = dict(header.etcd_urls)
    cluster_section = (
        _parse_cluster_section(list(cluster_section_items), header.feature_level)
        if header.feature_level >= features.CLUSTER_SECTION
        else None
    )
    gap_revision = 0 if cluster_section is None else cluster_section.oldest_revision
    machine.history = _restore_history(header, records, past_versions, events, gap_revision)
    machine.reserved = reserved_keys_for_level(header.feature_level)
    machine.users = Users.from_history(machine.history, machine.reserved.user_prefix)
    if cluster_section is not None:
        _restore_cluster_section(machine, accounts, roles, cluster_section)
    machine.leases = _restore_leases(header.next_lease_id, leases, lease_keys, records)
    machine.sessions = _restore_sessions(sessions, results)
    machine.alarms = Alarms(alarms)
    machine.origins = {
        node: (boot_epoch, batch_sequence_number) for node, boot_epoch, batch_sequence_number in last_batch_ids
    }
    restored_sizes = (machine.history.state_bytes, machine.history.event_bytes, machine.sessions.cached_bytes)
    expected_sizes = (header.state_bytes, header.event_bytes, header.cached_result_bytes)
    expect(restored_sizes == expected_sizes, f"the sizes of the state are {restored_sizes}, not {expected_sizes}")
    return machine


def _parse_cluster_section(items: list[Any], feature_level: int) -> ClusterSection:
    expected_count = cluster_section_field_count(feature_level)
    expect(len(items) == expected_count, f"section 'cluster' has {len(items)} items, not {expected_count}")
    return ClusterSection(*items)


def _restore_cluster_section(
    machine: Machine, accounts: Iterable[Any], roles: Iterable[Any], cluster_section: ClusterSection
) -> None:
    """Restore the accounts, the roles and the items of the cluster section."""
    machine.etcd_urls = dict(cluster_section.etcd_urls)
    machine.wall_ms = cluster_section.wall_ms
    machine.unconfirmed_members = set(cluster_section.unconfirmed_members)
    machine.has_user_copies = cluster_section.has_user_copies
    machine.stored_quota_bytes = cluster_section.stored_quota_bytes
    machine.new_counter_value = cluster_section.new_counter_value
    machine.users.attach_accounts(restore_accounts(accounts, roles, cluster_section))


def _restore_record(fields: Any) -> Record:
    """Convert a decoded record to its in-memory form. A key that is not valid UTF-8 is decoded as plain bytes."""
    key, *other_fields = fields
    return fields if type(key) is str else (key_from_msgpack_value(key), *other_fields)


def _restore_history(
    header: SnapshotHeader,
    records: dict[AnyKey, Record],
    past_versions: Iterable[Record],
    event_items: Iterable[Any],
    gap_revision: int,
) -> History:
    deleted_keys: dict[AnyKey, AnyKey] = {}

    def intern_key(key: Any) -> AnyKey:
        """The object that all versions of this key share."""
        decoded_key = key_from_msgpack_value(key)
        record = records.get(decoded_key)
        return deleted_keys.setdefault(decoded_key, decoded_key) if record is None else record[KEY]

    chains: dict[AnyKey, list[Record]] = {}
    for version in past_versions:
        key = intern_key(version[KEY])
        chains[key] = [(key, *version[VALUE:])]
    events: list[Record] = []
    for item in event_items:
        if type(item) is not tuple:
            events.append(records[item])
            continue
        key = intern_key(item[KEY])
        event = tombstone(key, item[1]) if len(item) == 2 else (key, *item[VALUE:])
        events.append(event)
        chains.setdefault(key, []).append(event)
    return History.restore(header.revision, header.compaction_revision, records, chains, events, gap_revision)


def _restore_leases(
    next_id: int, lease_items: Iterable[Any], keys: Iterator[Any], records: dict[AnyKey, Record]
) -> Leases:
    leases = []
    for *fields, key_count in lease_items:
        lease = LeaseState(*fields)
        lease.keys = {records[key][KEY]: None for key in islice(keys, key_count)}
        leases.append(lease)
    return Leases.restore(next_id, leases)


def restore_accounts(account_items: Iterable[Any], roles: Iterable[Any], cluster_section: ClusterSection) -> Accounts:
    """Build the accounts and roles from the items of their sections."""
    accounts = Accounts()
    accounts.by_name = {name: Account(*fields) for name, *fields in account_items}
    accounts.roles = {name: tuple(starmap(Permission, permissions)) for name, permissions in roles}
    accounts.is_enabled, accounts.revision = cluster_section.is_auth_enabled, cluster_section.auth_revision
    accounts.exposed_members = set(cluster_section.exposed_members)
    return accounts


def _restore_sessions(session_items: Iterable[Any], results: Iterator[Any]) -> Sessions:
    return Sessions.restore(
        (
            client_id,
            last_used_ms,
            low_water_serial,
            {request_serial: tuple(result) for request_serial, *result in islice(results, result_count)},
        )
        for client_id, last_used_ms, low_water_serial, result_count in session_items
    )

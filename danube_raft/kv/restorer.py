"""Restores the state machine from the bytes of a snapshot.

`storage/snapshot_file.py` verifies the bytes. It yields a frame only after its checksum has matched, and finishes only
after the SHA-256 of the whole file has matched. This module builds the state while it reads, so that only one decoded
block is in memory beside the state, and returns it only after the last byte. It validates no individual fields. It
checks the item count of each section and the sizes of the state, to confirm that writer and reader agree.

Building a state with millions of keys takes seconds, so this module reports its progress.

The restored machine equals the encoded machine in both content and behavior. The current record of a key and the event
that wrote it are the same object again, and all versions of a key share one string. The records of a block share
equal integers, as the records of an entry do.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, starmap
from operator import itemgetter
from typing import Any

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.kv import snapshot
from danube_raft.kv.accounts import Account, Accounts, Permission
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.audit import Audit
from danube_raft.kv.chains import ChainTable, find_chain, share_chains
from danube_raft.kv.expired_sessions import ExpiredSessions
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.limits import check_feature_level
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import Record, tombstone
from danube_raft.kv.reserved import reserved_keys_for_level
from danube_raft.kv.sessions import Sessions
from danube_raft.kv.snapshot import MAX_BLOCK_ITEMS, MAX_ITEM_BYTES, ClusterSection, SnapshotHeader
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
    unread_chunks = iter(chunks)
    try:
        return _restore_machine(_Sections(unread_chunks, report_progress))
    except (ValueError, TypeError, LookupError, NewerFormat) as error:
        # A checksum mismatch at the end of the file would be the real cause.
        deque(unread_chunks, maxlen=0)
        if isinstance(error, NewerFormat):
            raise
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


def read_wall_ms(chunks: Iterable[bytes]) -> int:
    """Return the time of the last entry, or 0 if it is unknown, without building the state. Raises like `restore`."""
    objects = decode_objects(chunks)
    next(objects, None)
    items = [item for (section, block), _ in objects if section == snapshot.CLUSTER_SECTION for item in block]
    return ClusterSection(*items[: len(ClusterSection._fields)]).wall_ms if items else 0


def decode_objects(chunks: Iterable[bytes]) -> Iterator[tuple[Any, int]]:
    """Yield the header and each block, with the offset of its end. Raises Corrupt or NewerFormat."""
    nonempty_chunks = (chunk for chunk in chunks if chunk)
    first_chunk = next(nonempty_chunks, b"\0")
    if first_chunk[0] == 0:
        raise Corrupt("the snapshot is empty or zeroed")
    if first_chunk[0] != snapshot.FORMAT:
        raise NewerFormat(
            f"the snapshot has format {first_chunk[0]}, but this version reads only up to {snapshot.FORMAT}"
        )

    decoder = codec.StreamDecoder(MAX_BLOCK_ITEMS, MAX_ITEM_BYTES)
    try:
        object_chunks = chain((first_chunk[1:],), nonempty_chunks)
        for decoded_object in chain.from_iterable(map(decoder.feed, object_chunks)):
            yield decoded_object, decoder.consumed_bytes + 1
        decoder.finish()
    except Malformed as error:
        raise Corrupt(f"the snapshot is corrupt at byte {decoder.consumed_bytes + 1}: {error}") from None


class _Sections:
    """Decodes blocks on demand. Each section must be read to its end, in the order of the snapshot."""

    _next_section: int
    _next_block: Any

    def __init__(self, chunks: Iterable[bytes], report_progress: Callable[[int], None]) -> None:
        self._objects: Iterator[Any] = map(itemgetter(0), decode_objects(chunks))
        header = SnapshotHeader(*next(self._objects, ()))
        self.header = header
        check_feature_level(header.feature_level)
        expect(
            len(header.counts) == snapshot.section_count(header.feature_level), f"it has {len(header.counts)} sections"
        )

        self._report_percent = report_progress
        self._read_item_count = 0
        self._decode_next_block()

    def _decode_next_block(self) -> None:
        self._next_section, self._next_block = next(self._objects, (len(snapshot.SECTION_NAMES), None))

    def report_progress(self) -> None:
        self._report_percent(100 * self._read_item_count // max(1, sum(self.header.counts)))

    def read_blocks(self, section: int) -> Iterator[_Block]:
        item_count = 0
        expected_count = self.header.counts[section]
        while self._next_section == section:
            self.report_progress()
            yield self._next_block
            item_count += len(self._next_block)
            self._read_item_count += len(self._next_block)
            self._decode_next_block()
        name = snapshot.SECTION_NAMES[section]
        expect(item_count == expected_count, f"section '{name}' has {item_count} items, not {expected_count}")

    def read_items(self, section: int) -> Iterator[Any]:
        return chain.from_iterable(self.read_blocks(section))

    def check_end(self) -> None:
        """Raise unless all chunks were read, which includes the verification of the file."""
        is_at_end = self._next_block is None and not any(True for _ in self._objects)
        expect(is_at_end, f"a block of section {self._next_section} is out of order")


def _restore_machine(sections: _Sections) -> Machine:
    header = sections.header
    machine = Machine()
    machine.applied_index = header.applied_index
    machine.applied_term = header.applied_term
    machine.cluster_ms = header.cluster_ms
    machine.configuration = header.configuration
    machine.feature_level = header.feature_level
    machine.etcd_urls = dict(header.etcd_urls)

    history = _restore_history(sections)
    machine.history = history
    machine.reserved = reserved_keys_for_level(header.feature_level)
    machine.users = Users.from_history(history, machine.reserved.user_prefix)
    machine.leases = _restore_leases(sections, history.records)

    origins = sections.read_items(snapshot.LAST_BATCH_IDS_SECTION)
    machine.origins = {node: (boot_epoch, batch_seq) for node, boot_epoch, batch_seq in origins}
    machine.sessions = _restore_sessions(sections)

    if header.feature_level >= features.CLUSTER_SECTION:
        _restore_cluster_sections(machine, sections)
    if header.feature_level >= features.AUDIT:
        machine.audit = Audit(sections.read_items(snapshot.AUDIT_SECTION))

    sections.check_end()
    restored_sizes = (machine.history.state_bytes, machine.history.event_bytes, machine.sessions.cached_bytes)
    expected_sizes = (header.state_bytes, header.event_bytes, header.cached_result_bytes)
    expect(restored_sizes == expected_sizes, f"the sizes of the state are {restored_sizes}, not {expected_sizes}")
    return machine


def _parse_cluster_section(items: list[Any], feature_level: int) -> ClusterSection:
    expected_count = snapshot.cluster_section_field_count(feature_level)
    expect(len(items) == expected_count, f"section 'cluster' has {len(items)} items, not {expected_count}")
    return ClusterSection(*items)


def _restore_cluster_sections(machine: Machine, sections: _Sections) -> None:
    """Restore the alarms, the accounts, the roles, the items of the cluster section and the expired sessions."""
    machine.alarms = Alarms(sections.read_items(snapshot.ALARMS_SECTION))
    accounts = list(sections.read_items(snapshot.ACCOUNTS_SECTION))
    roles = list(sections.read_items(snapshot.ROLES_SECTION))
    cluster_section = _parse_cluster_section(list(sections.read_items(snapshot.CLUSTER_SECTION)), machine.feature_level)

    machine.history.gap_revision = max(machine.history.gap_revision, cluster_section.oldest_revision)
    machine.etcd_urls = dict(cluster_section.etcd_urls)
    machine.wall_ms = cluster_section.wall_ms
    machine.unconfirmed_members = set(cluster_section.unconfirmed_members)
    machine.has_user_copies = cluster_section.has_user_copies
    machine.stored_quota_bytes = cluster_section.stored_quota_bytes
    machine.new_counter_value = cluster_section.new_counter_value
    machine.users.attach_accounts(restore_accounts(accounts, roles, cluster_section))

    if machine.feature_level >= features.EXPIRED_SESSIONS:
        expired_sessions = sections.read_items(snapshot.EXPIRED_SESSIONS_SECTION)
        machine.sessions.expired = ExpiredSessions(expired_sessions, cluster_section.session_horizon)


def _restore_record(key: AnyKey, fields: Any, integers: dict[int, int]) -> Record:
    """Convert a decoded record to its in-memory form. `integers` holds the objects that records share."""
    _, value, create_revision, mod_revision, version, lease, created_at_ms = fields
    return (
        key,
        value,
        integers.setdefault(create_revision, create_revision),
        integers.setdefault(mod_revision, mod_revision),
        version,
        lease and integers.setdefault(lease, lease),
        integers.setdefault(created_at_ms, created_at_ms),
    )


def _restore_history(sections: _Sections) -> History:
    records: dict[AnyKey, Record] = {}
    chains: ChainTable = {}
    events: list[Record] = []
    integers: dict[int, int] = {}
    for block in sections.read_blocks(snapshot.CURRENT_RECORDS_SECTION):
        integers.clear()
        for fields in block:
            key = key_from_msgpack_value(fields[KEY])
            records[key] = _restore_record(key, fields, integers)

    def add_to_chain(item: Any) -> Record:
        key = key_from_msgpack_value(item[KEY])
        versions = find_chain(chains, key)
        other_version = versions[0] if versions else records.get(key)
        if other_version:
            key = other_version[KEY]  # all versions of a key share one string

        if len(item) == 2:
            _, revision = item
            version = tombstone(key, integers.setdefault(revision, revision))
        else:
            version = _restore_record(key, item, integers)

        if versions:
            versions.append(version)
        chains[key] = versions or [version]
        return version

    for block in sections.read_blocks(snapshot.PAST_VERSIONS_SECTION):
        integers.clear()
        for item in block:
            add_to_chain(item)

    for block in sections.read_blocks(snapshot.EVENTS_SECTION):
        integers.clear()
        new_events = [add_to_chain(item) if type(item) is tuple else records[item] for item in block]
        share_chains(chains, [event for event in new_events if event[VALUE] is None and event[KEY] not in records])
        events += new_events

    revision = sections.header.revision
    compaction_revision = sections.header.compaction_revision
    return History.restore(revision, compaction_revision, records, chains, events, sections.report_progress)


def _restore_leases(sections: _Sections, records: dict[AnyKey, Record]) -> Leases:
    leases = []
    key_counts = []
    owners: dict[str, str] = {}
    for *fields, key_count in sections.read_items(snapshot.LEASES_SECTION):
        lease = LeaseState(*fields)
        lease.owner = owners.setdefault(lease.owner, lease.owner)
        leases.append(lease)
        key_counts.append(key_count)

    keys = sections.read_items(snapshot.LEASE_KEYS_SECTION)
    for lease, key_count in zip(leases, key_counts, strict=True):
        for key in islice(keys, key_count):
            lease.add_key(records[key][KEY])
    expect(not list(keys), "a key belongs to no lease")
    return Leases.restore(sections.header.next_lease_id, leases)


def restore_accounts(account_items: Iterable[Any], roles: Iterable[Any], cluster_section: ClusterSection) -> Accounts:
    """Build the accounts and roles from the items of their sections."""
    accounts = Accounts()
    accounts.by_name = {name: Account(*fields) for name, *fields in account_items}
    accounts.roles = {name: tuple(starmap(Permission, permissions)) for name, permissions in roles}
    accounts.is_enabled = cluster_section.is_auth_enabled
    accounts.revision = cluster_section.auth_revision
    accounts.exposed_members = set(cluster_section.exposed_members)
    return accounts


def _restore_sessions(sections: _Sections) -> Sessions:
    session_items = list(sections.read_items(snapshot.SESSIONS_SECTION))
    results = sections.read_items(snapshot.RESULTS_SECTION)
    sessions = Sessions.restore(
        (client_id, used_ms, low_water, {serial: tuple(result) for serial, *result in islice(results, result_count)})
        for client_id, used_ms, low_water, result_count in session_items
    )
    expect(not list(results), "a result belongs to no session")
    return sessions

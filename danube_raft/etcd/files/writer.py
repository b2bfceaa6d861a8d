"""Converts a native snapshot to an etcd snapshot.

The state is never restored, because a node has no memory for a second copy. One scan verifies the snapshot and indexes
its records (`version_index.py`). Records, leases and sessions are then read from the snapshot as pages need them.

The file has no storage version, like the files of etcd 3.4 and 3.5, so that those versions and later ones can all
restore it.

Leases get no remaining TTL, and start with their full TTL in etcd. Without lease checkpoints, which are off by default,
etcd would never clear a remaining TTL, and each renewal would extend the lease by only that time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice

from danube_raft.etcd.files import auth, buckets, protobuf, supplement
from danube_raft.etcd.files.bolt_writer import Buckets, Item, measure_items, write_bolt
from danube_raft.etcd.files.packed_rows import PackedRows
from danube_raft.etcd.files.revisions import encode_newest_revision, encode_versions, etcd_compaction_revision
from danube_raft.etcd.files.supplement import LeaseDetails, SavedSession, Supplement, hash_key
from danube_raft.etcd.files.version_index import VersionIndex
from danube_raft.kv import snapshot as sections
from danube_raft.kv.leases import LeaseState
from danube_raft.kv.record import Record
from danube_raft.kv.reserved import reserved_keys_for_level
from danube_raft.kv.restorer import restore_accounts
from danube_raft.kv.results import Result, iter_records, without_records
from danube_raft.kv.snapshot import ClusterSection, SnapshotHeader
from danube_raft.kv.snapshot_reader import Location, SnapshotReader
from danube_raft.kv.users import LOGIN_CREDENTIAL_PREFIX, User, Users
from danube_raft.wire import features
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX
from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.codec import WireArray
from danube_raft.wire.commands import SESSION_PUBLIC_KEY
from danube_raft.wire.limits import MAX_ETCD_TTL_S
from danube_raft.wire.records import KEY, VALUE


def write_etcd_file(snapshot: SnapshotReader, cluster_id: int) -> tuple[int, Iterator[bytes]]:
    """The size of the database in bytes, and the parts of the file: the database, then its SHA-256.

    The snapshot must stay readable until the last part is taken. Raises the errors of `snapshot`, also at any part.
    """
    header = snapshot.header
    index, reserved_records = _scan(snapshot)
    users = reserved_records.users

    oldest_revision = 0
    stored_quota_bytes = 0
    if header.feature_level >= features.CLUSTER_SECTION:
        cluster = ClusterSection(*snapshot.read_section(sections.CLUSTER_SECTION))
        oldest_revision = cluster.oldest_revision
        stored_quota_bytes = cluster.stored_quota_bytes
        account_items, role_items = map(snapshot.read_section, (sections.ACCOUNTS_SECTION, sections.ROLES_SECTION))
        users.attach_accounts(restore_accounts(account_items, role_items, cluster))

    accounts, recorded_users = auth.convert_paths_to_roles(users)
    compaction_revision = etcd_compaction_revision(index.finish(oldest_revision))
    last_items = encode_newest_revision(max(header.revision, compaction_revision), index.last_revision)
    exports_members = header.configuration and header.feature_level >= features.EXPORTED_MEMBERS

    def encode_supplement() -> Iterator[Item]:
        return Supplement(
            cluster_id=cluster_id,
            revision=header.revision,
            compaction_revision=header.compaction_revision,
            cluster_ms=header.cluster_ms,
            next_lease_id=header.next_lease_id,
            stored_quota_bytes=stored_quota_bytes,
            created_ms=index.created_ms,
            counters=reserved_records.read_counters(),
            leases=_read_lease_details(snapshot),
            users=recorded_users,
            sessions=_read_sessions(snapshot),
            configuration=[header.configuration] if exports_members else [],
        ).items()

    bucket_contents: Buckets = {
        **dict.fromkeys(buckets.MEMBERSHIP_BUCKETS, tuple),
        buckets.KEYS: lambda: chain(encode_versions(index.read_versions()), last_items),
        buckets.LEASES: partial(_encode_leases, snapshot),
        buckets.META: partial(_encode_meta_bucket, header, compaction_revision),
        buckets.AUTH: partial(auth.encode_auth_state, accounts),
        buckets.USERS: partial(auth.encode_users, accounts),
        buckets.ROLES: partial(auth.encode_roles, accounts),
        supplement.BUCKET: encode_supplement,
    }
    return write_bolt(bucket_contents, {buckets.KEYS: chain(index.item_sizes(), measure_items(last_items))})


class _ReservedRecords:
    """Collects the users and the counters from the current records (`kv/reserved.py`)."""

    def __init__(self, snapshot: SnapshotReader) -> None:
        self._snapshot = snapshot
        self._reserved_keys = reserved_keys_for_level(snapshot.header.feature_level)
        self.users = Users()
        self._counters = PackedRows()
        """(name, location) of the keys that are counters if they have a mark, in key order."""
        self._mark_keys = PackedRows()

    def add(self, records: WireArray, locations: Sequence[Location]) -> None:
        """Add a block of records, which is in key order."""
        for name, record, _ in _find_prefix(self._reserved_keys.user_prefix, records, locations):
            self.users.replace(name, User.from_json(record[VALUE] or b""))
        counters = _find_prefix(COUNTERS_PREFIX, records, locations)
        self._counters.extend((name, location) for name, _, location in counters)
        marks = _find_prefix(COUNTER_MARKER_KEYS_PREFIX, records, locations)
        self._mark_keys.extend((record[KEY],) for _, record, _ in marks)

    def read_counters(self) -> Iterator[tuple[str, int]]:
        """(name, last id) of each counter."""
        mark_keys = (key for (key,) in self._mark_keys)
        next_mark_key = next(mark_keys, None)
        for name, location in self._counters:
            required_mark_key = self._reserved_keys.counter_mark_key(name)
            while required_mark_key and next_mark_key and next_mark_key < required_mark_key:
                next_mark_key = next(mark_keys, None)
            if required_mark_key in (None, next_mark_key):
                (record,) = self._snapshot.read_items([location])
                yield name, int(record[VALUE] or 0)


def _find_prefix(
    prefix: str, records: WireArray, locations: Sequence[Location]
) -> Iterator[tuple[str, Record, Location]]:
    """Yield each record whose key is text with this prefix, with the rest of that key and its location."""
    start = bisect_left(records, prefix.encode(), key=lambda record: key_bytes(record[KEY]))
    for index in range(start, len(records)):
        key = records[index][KEY]
        if not has_prefix(key, prefix):
            return
        if isinstance(key, str):
            yield key.removeprefix(prefix), records[index], locations[index]


def _scan(snapshot: SnapshotReader) -> tuple[VersionIndex, _ReservedRecords]:
    index = VersionIndex(snapshot)
    reserved_records = _ReservedRecords(snapshot)
    for section, items, locations in snapshot.scan():
        if section == sections.CURRENT_RECORDS_SECTION:
            index.add_current_records(items, locations)
            reserved_records.add(items, locations)
        elif section == sections.PAST_VERSIONS_SECTION:
            index.add_past_versions(items, locations)
        elif section == sections.EVENTS_SECTION:
            index.add_events(items, locations)
    return index, reserved_records


def ttl_seconds(ttl_ms: int) -> int:
    """A TTL as etcd stores it. It is rounded up, so that no lease expires early."""
    return min(-(-ttl_ms // 1_000), MAX_ETCD_TTL_S)


def _read_leases(snapshot: SnapshotReader) -> Iterator[tuple[LeaseState, int]]:
    """Each lease without its keys, and their number."""
    for *fields, key_count in snapshot.read_section(sections.LEASES_SECTION):
        yield LeaseState(*fields), key_count


def _encode_leases(snapshot: SnapshotReader) -> Iterator[Item]:
    for lease, _ in _read_leases(snapshot):
        yield lease.id.to_bytes(8), protobuf.encode(lease.id, ttl_seconds(lease.ttl_ms))


def _encode_meta_bucket(header: SnapshotHeader, compaction_revision: int) -> list[Item]:
    items = {
        buckets.CONSISTENT_INDEX_KEY: header.applied_index.to_bytes(8),
        buckets.TERM_KEY: header.applied_term.to_bytes(8),
    }
    if compaction_revision:
        revision = buckets.pack_revision(compaction_revision)
        items |= {buckets.FINISHED_COMPACTION_KEY: revision, buckets.SCHEDULED_COMPACTION_KEY: revision}
    return sorted(items.items())


def _read_lease_details(snapshot: SnapshotReader) -> Iterator[LeaseDetails]:
    keys = snapshot.read_section(sections.LEASE_KEYS_SECTION)
    for lease, key_count in _read_leases(snapshot):
        smallest_key = min(map(key_bytes, islice(keys, key_count)), default=b"")
        key_hash = hash_key(smallest_key) if lease.private else b""
        # In etcd a private lease can become an ordinary one, which its owner could then renew and revoke.
        owner = "" if lease.private else lease.owner
        yield LeaseDetails(lease.id, lease.ttl_ms, lease.deadline_ms, owner, key_hash)


def _strip_records_from_result(result: Result) -> Result:
    """A cached result without its records.

    A retry gets the same response as if the result had been too large to cache.
    """
    _, _, fields = result
    return without_records(result) if any(iter_records(fields)) else result


def _read_sessions(snapshot: SnapshotReader) -> Iterator[SavedSession]:
    result_items = snapshot.read_section(sections.RESULTS_SECTION)
    for session_id, last_used_ms, low_water_serial, result_count in snapshot.read_section(sections.SESSIONS_SECTION):
        results = [(item[0], _strip_records_from_result(item[1:])) for item in islice(result_items, result_count)]
        # The ID of a session with a token is derived from the token secret, and cannot return after a restore.
        if isinstance(session_id, int) or not session_id[SESSION_PUBLIC_KEY].startswith(LOGIN_CREDENTIAL_PREFIX):
            yield SavedSession(session_id, last_used_ms, low_water_serial, results)

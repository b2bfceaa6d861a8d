"""Inspects the directory `member/` of a stopped etcd, and writes nothing.

    snap/db               the database. Its consistent index is the last entry that it is known to have applied
    snap/INDEX.snap.db    a database that was received from the leader and has not yet replaced `db`
    snap/….snap, wal/     the Raft snapshots and the log

The report describes one member. `completeness` compares the reports of all members.

etcd 3.4 stores the consistent index only with a change of keys, users or roles, and later versions only with some write
to the database. The *applied index* of the report therefore extends it over the committed entries that would not change
this database: entries that are no writes, grants of leases that it has, revocations of leases that it lacks,
compactions that it has scheduled, and `auth enable` if it has authentication enabled. Whether or not etcd has applied
them, the database equals the state after them.
"""

from __future__ import annotations

import fcntl
import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, TypeVar

from danube_raft.errors import Corrupt, DataDirInUse
from danube_raft.etcd.files import buckets, entries, protobuf, wal
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.live_reader import LiveBoltReader
from danube_raft.etcd.files.membership import (
    ADD_LEARNER,
    EtcdConfChange,
    EtcdMembership,
    MemberAttributes,
    StoredMember,
    parse_member_id,
)
from danube_raft.etcd.files.raft_log import RaftLogReader
from danube_raft.etcd.files.raft_snapshot import EtcdRaftSnapshot, list_raft_snapshots, read_raft_snapshot
from danube_raft.etcd.files.reader import (
    check_storage_version,
    has_corrupt_alarm,
    read_compaction_revision,
    read_meta_integer,
)
from danube_raft.wire import codec

DATABASE_NAME: Final = "db"
FIRST_TERM: Final = 1
"""The term of the entries that a bootstrap or a restore generates. Every leader has a higher term."""

_Result = TypeVar("_Result")


class EtcdLogPosition(NamedTuple):
    """The index and term of an entry; zeros if there is no such entry."""

    entry_index: int = 0
    term: int = 0


class MemberDirReport(NamedTuple):
    """What one member's directory holds. A Raft snapshot counts as a write and as a membership change at its index."""

    cluster_id: int
    member_id: int
    term: int
    """The term of the hard state."""
    members: tuple[StoredMember, ...]
    removed_ids: tuple[int, ...]
    members_index: int
    """The committed index at which `members` is valid."""
    applied_index: int
    """The database holds the result of every entry up to this index. At least `members_index`."""
    applied_term: int
    """The term of entry `members_index`, so a lower bound for the term of every later committed entry."""
    last_write: EtcdLogPosition
    """The last write in the log, committed or not."""
    last_membership_change: EtcdLogPosition
    committed_write_index: int
    """The last write that the WAL marks as committed."""
    committed_membership_index: int
    revision: int
    initial_data_sha256: bytes
    """A hash of the data, if no leader has committed an entry since a restore or bootstrap. Otherwise empty."""
    has_corrupt_alarm: bool = False
    has_v2_keys: bool = False
    is_index_lazy: bool = False
    """Whether the database is from etcd 3.4, where only a change of keys reliably stores the consistent index."""
    database_name: str = DATABASE_NAME
    """The file in `snap/` that the report describes, and that must be converted."""
    is_log_behind_database: bool = False
    """Whether the database has applied entries that the WAL lacks. The WAL may then have lost its end."""
    compaction_revision: int = 0
    """The last compaction, whether finished or only scheduled."""

    @property
    def label(self) -> str:
        """The member's name and ID for a message."""
        labels = (member.label for member in self.members if member.member_id == self.member_id)
        return next(labels, f"{self.member_id:x}")

    def pack(self) -> bytes:
        """The report for a peer message."""
        return codec.pack(self)

    @classmethod
    def unpack(cls, data: bytes) -> MemberDirReport:
        """Decode the result of `pack`. Raises Malformed."""
        try:
            report = codec.as_named_tuple(cls, codec.unpack(data))
            report = report._replace(
                members=tuple(StoredMember(*fields) for fields in report.members),
                last_write=EtcdLogPosition(*report.last_write),
                last_membership_change=EtcdLogPosition(*report.last_membership_change),
            )
        except TypeError:
            raise codec.Malformed("the report on an etcd data directory has the wrong shape") from None
        codec.expect(_has_types_of(report, _SAMPLE_REPORT), "the report on an etcd data directory has a wrong type")
        return report


_SAMPLE_REPORT: Final = MemberDirReport(
    cluster_id=0,
    member_id=0,
    term=0,
    members=(StoredMember(member_id=0, name="", peer_urls=("",), client_urls=("",)),),
    removed_ids=(0,),
    members_index=0,
    applied_index=0,
    applied_term=0,
    last_write=EtcdLogPosition(),
    last_membership_change=EtcdLogPosition(),
    committed_write_index=0,
    committed_membership_index=0,
    revision=0,
    initial_data_sha256=b"",
)


def _has_types_of(value: object, sample: object) -> bool:
    if type(value) is not type(sample):
        return False
    if isinstance(value, tuple) and isinstance(sample, tuple):
        # A plain tuple has one sample for all of its items, and a named tuple has one for each field.
        item_samples = sample * len(value) if type(sample) is tuple else sample
        return all(map(_has_types_of, value, item_samples))
    return True


@contextmanager
def lock_member_dir(member_dir: Path) -> Iterator[None]:
    """Keep etcd from opening the database. The lock is shared, so it admits other readers.

    Raises DataDirInUse if etcd is running, Corrupt or OSError.
    """
    with _open_database(member_dir / "snap" / DATABASE_NAME):
        yield


def inspect_member_dir(member_dir: Path, wal_dir: Path | None = None, *, is_live: bool = False) -> MemberDirReport:
    """Report on etcd's directory `member`, which may have been renamed. `wal_dir` is etcd's `--wal-dir`.

    With `is_live`, etcd may be running and no lock is taken, so the report proves nothing about completeness.

    Raises DataDirInUse if etcd is running, Corrupt, NewerFormat, ConfigInvalid or OSError.
    """
    found_dir = _locate_wal(member_dir, wal_dir)
    snap_dir = member_dir / "snap"
    with _open_database(snap_dir / DATABASE_NAME, is_live):
        if not is_live:
            _check_wal_is_unused(found_dir)
        report = _replay_from_newest_snapshot(
            snap_dir, found_dir, partial(_inspect_from_snapshot, snap_dir, is_live=is_live)
        )

    is_unused_restore = report.initial_data_sha256 and not report.is_log_behind_database
    if wal_dir not in (None, found_dir) and not is_unused_restore:
        raise Corrupt(
            f"{wal_dir} has no WAL, and the WAL in {found_dir} may be outdated: specify the --wal-dir with which etcd "
            "last ran, and check that its volume is mounted"
        )
    return report


def _locate_wal(member_dir: Path, wal_dir: Path | None) -> Path:
    """A restore writes the WAL to `member/wal` unless it is given `--wal-dir` too."""
    default_dir = member_dir / "wal"
    if wal_dir and (wal.list_segments(wal_dir) or not wal.list_segments(default_dir)):
        return wal_dir
    return default_dir


def _check_wal_is_unused(wal_dir: Path) -> None:
    """A copy of a data directory may still lead to the original's WAL, by a link or by `--wal-dir`."""
    for segment in wal.list_segments(wal_dir)[-1:]:
        with segment.path.open("rb") as file:
            wal.lock_segment(file)


def read_members(member_dir: Path, wal_dir: Path | None = None) -> tuple[int, tuple[StoredMember, ...]]:
    """Return the member's own ID and the members after all committed changes. etcd may be running.

    Raises Corrupt, ConfigInvalid or OSError.
    """
    return _replay_from_newest_snapshot(
        member_dir / "snap", _locate_wal(member_dir, wal_dir), _read_members_from_snapshot
    )


def _read_members_from_snapshot(
    segments: list[wal.WalSegment], snapshot: EtcdRaftSnapshot
) -> tuple[int, tuple[StoredMember, ...]] | None:
    log = RaftLogReader(segments, snapshot, is_live=True)
    membership = EtcdMembership(snapshot.members, snapshot.removed_ids)
    for entry in log.committed_entries():
        if isinstance(entry.effect, EtcdConfChange):
            membership.apply_change(entry.effect)
    if not log.is_snapshot_in_effect:
        return None
    return log.member_id, tuple(membership.members.values())


def _replay_from_newest_snapshot(
    snap_dir: Path, wal_dir: Path, replay: Callable[[list[wal.WalSegment], EtcdRaftSnapshot], _Result | None]
) -> _Result:
    """`replay` returns None if the WAL has not adopted the snapshot."""
    segments = wal.list_segments(wal_dir)
    if not segments:
        raise Corrupt(f"{wal_dir} has no WAL; specify etcd's --wal-dir, and check that its volume is mounted")

    # Like etcd, fall back to an older snapshot. That is safe, because a gap in the log raises Corrupt.
    first_error = None
    for path in (*list_raft_snapshots(snap_dir), None):
        try:
            snapshot = EtcdRaftSnapshot() if path is None else read_raft_snapshot(path)
            if result := replay(segments, snapshot):
                return result
        except Corrupt as error:
            first_error = first_error or error
    raise first_error or Corrupt("the WAL matches none of the Raft snapshots")


@contextmanager
def _open_database(path: Path, is_live: bool = False) -> Iterator[BinaryIO]:
    try:
        file = path.open("rb")
    except FileNotFoundError:
        raise Corrupt(f"the database {path} is missing") from None
    with file:
        try:
            if not is_live:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DataDirInUse(f"a running etcd has locked {path}; stop etcd first") from None
        yield file


class _Database:
    """The facts that the inspection needs from a database. None of them requires reading the keys."""

    def __init__(self, path: Path, is_live: bool) -> None:
        self.path = path
        self._is_live = is_live
        self._create_reader = LiveBoltReader if is_live else BoltReader
        with _open_database(path, is_live) as file:
            try:
                self._read(self._create_reader(file.fileno()))
            except Corrupt as error:
                raise Corrupt(f"database {path.name}: {error}") from None

    def _read(self, file: BoltReader) -> None:
        meta = dict(file.items(buckets.META))
        check_storage_version(meta)
        self.consistent_index = read_meta_integer(meta, buckets.CONSISTENT_INDEX_KEY)
        self.has_term = buckets.TERM_KEY in meta
        self.compaction_revision = read_compaction_revision(meta)
        self.revision = max(1, self.compaction_revision, int.from_bytes(file.last_key(buckets.KEYS)[:8]))

        leases = (protobuf.decode(data, 0, 0, 0) for _, data in file.items(buckets.LEASES))
        self.remaining_s_by_lease: dict[int, int] = {lease_id: remaining_s for lease_id, _, remaining_s in leases}

        self.is_auth_enabled = dict(file.items(buckets.AUTH)).get(buckets.AUTH_ENABLED_KEY) == b"\1"
        self.has_corrupt_alarm = has_corrupt_alarm(file)
        self.known_member_ids = {
            parse_member_id(key) for name in (buckets.MEMBERS, buckets.REMOVED_MEMBERS) for key, _ in file.items(name)
        }

    def hash_data(self) -> bytes:
        with _open_database(self.path, self._is_live) as file:
            reader = self._create_reader(file.fileno())
            digest = hashlib.sha256(codec.pack((self.compaction_revision, self.is_auth_enabled)))
            for bucket in (buckets.KEYS, buckets.LEASES, buckets.USERS, buckets.ROLES):
                for key, value in reader.items(bucket):
                    digest.update(codec.pack((bucket, key, value)))
        return digest.digest()


def _inspect_from_snapshot(
    snap_dir: Path, segments: list[wal.WalSegment], snapshot: EtcdRaftSnapshot, is_live: bool
) -> MemberDirReport | None:
    """Returns None if the WAL has not adopted the snapshot."""
    database = _Database(snap_dir / DATABASE_NAME, is_live)
    if database.consistent_index < snapshot.last_index:
        database = _Database(snap_dir / f"{snapshot.last_index:016x}.snap.db", is_live)
    if database.consistent_index < snapshot.last_index:
        raise Corrupt(f"database {database.path.name} is older than the Raft snapshot at index {snapshot.last_index}")

    log = RaftLogReader(segments, snapshot, is_live)
    replay = _Replay(snapshot, database)
    for entry in log.committed_entries():
        replay.note(entry)
        replay.apply_committed(entry)
    if not log.is_snapshot_in_effect:
        return None

    committed_write = replay.last_write
    committed_membership_change = replay.last_membership_change
    for entry in log.uncommitted_entries:
        replay.note(entry)

    return MemberDirReport(
        cluster_id=log.cluster_id,
        member_id=log.member_id,
        term=log.term,
        members=replay.members,
        removed_ids=replay.removed_ids,
        members_index=replay.position.entry_index,
        applied_index=max(replay.position.entry_index, database.consistent_index),
        applied_term=replay.position.term,
        last_write=replay.last_write,
        last_membership_change=replay.last_membership_change,
        committed_write_index=committed_write.entry_index,
        committed_membership_index=committed_membership_change.entry_index,
        revision=database.revision,
        initial_data_sha256=database.hash_data() if replay.has_only_initial_entries else b"",
        has_corrupt_alarm=database.has_corrupt_alarm,
        has_v2_keys=replay.has_v2_keys,
        is_index_lazy=not database.has_term,
        database_name=database.path.name,
        is_log_behind_database=log.last_index < database.consistent_index,
        compaction_revision=database.compaction_revision,
    )


class _Replay:
    """Follows the committed entries for as long as the database holds their result."""

    def __init__(self, snapshot: EtcdRaftSnapshot, database: _Database) -> None:
        self._database = database
        self._membership = EtcdMembership(snapshot.members, snapshot.removed_ids)
        self._is_beyond_database = False
        self._missing_lease_ids: set[int] = set()
        """Granted leases that the database lacks. It matches the log again once they are revoked."""
        self.position = EtcdLogPosition(snapshot.last_index, snapshot.last_term)
        self.last_write = self.position
        self.last_membership_change = self.position
        self.has_v2_keys = snapshot.has_v2_keys
        self.has_only_initial_entries = snapshot.last_term <= FIRST_TERM
        self._publish_members()

    def _publish_members(self) -> None:
        self.members = tuple(sorted(self._membership.members.values()))
        self.removed_ids = tuple(sorted(self._membership.removed_ids))
        self._has_unpublished_members = False

    def note(self, entry: entries.EtcdEntry) -> None:
        """Record that the log holds an entry."""
        if entry.is_write:
            self.last_write = EtcdLogPosition(entry.entry_index, entry.term)
        elif isinstance(entry.effect, EtcdConfChange):
            self.last_membership_change = EtcdLogPosition(entry.entry_index, entry.term)
        if entry.effect is entries.PlainEffect.V2_WRITE:
            self.has_v2_keys = True
        if entry.term > FIRST_TERM:
            self.has_only_initial_entries = False

    def apply_committed(self, entry: entries.EtcdEntry) -> None:
        """Advance `position` and the members to this entry, if the database holds the result of all entries so far."""
        if entry.entry_index > self._database.consistent_index and not self._is_beyond_database:
            self._is_beyond_database = not self._can_extend_over(entry)
        if self._is_beyond_database:
            return

        effect = entry.effect
        if isinstance(effect, MemberAttributes):
            self._membership.apply_attributes(effect)
            self._has_unpublished_members = True
        elif isinstance(effect, EtcdConfChange) and not self._may_exceed_learner_limit(effect):
            self._membership.apply_change(effect)
            self._has_unpublished_members = True

        if not self._missing_lease_ids:
            self.position = EtcdLogPosition(entry.entry_index, entry.term)
            if self._has_unpublished_members:
                self._publish_members()

    def _can_extend_over(self, entry: entries.EtcdEntry) -> bool:
        leases = self._database.remaining_s_by_lease
        match entry.effect:
            case entries.LeaseGrantEffect(lease_id):
                if lease_id not in leases:
                    self._missing_lease_ids.add(lease_id)
                return True
            case entries.LeaseRevokeEffect(lease_id):
                self._missing_lease_ids.discard(lease_id)
                return lease_id not in leases
            case entries.LeaseRenewalEffect(lease_ids):
                return not any(map(leases.get, lease_ids))
            case entries.CompactionEffect(revision):
                return revision <= self._database.compaction_revision
            case entries.PlainEffect.AUTH_ENABLE:
                return self._database.is_auth_enabled
            case EtcdConfChange() as change:
                return not self._may_exceed_learner_limit(change)
        return not entry.is_write

    def _may_exceed_learner_limit(self, change: EtcdConfChange) -> bool:
        """The limit is a flag of etcd, so only the database shows whether etcd has accepted a second learner."""
        return (
            change.change_type == ADD_LEARNER
            and self._membership.has_learner
            and change.member.member_id not in self._database.known_member_ids
        )

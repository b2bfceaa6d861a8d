"""Builds the state from an etcd snapshot, or from the file `member/snap/db` of a stopped etcd.

A file has one of three origins:

    etcd                  no supplement. Everything comes from etcd's buckets
    danube-raft           bbolt has never committed to the file. The supplement restores the exact state
    danube-raft → etcd    etcd's buckets are authoritative, and the supplement adds what is still consistent with them

In the last case, etcd's clients may have changed or deleted reserved keys. One additional revision repairs those: a
counter never decreases, and the record of a user follows the user's roles in etcd.

The quota plays no part: a store that exceeds it starts full, as etcd would. A file that etcd wrote last loses its older
history if that does not fit in memory. The state in a node's own file is never reduced.
"""

from __future__ import annotations

import fcntl
import re
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from danube_raft.errors import Corrupt, DataDirInUse, NewerFormat
from danube_raft.etcd.files import auth, buckets, entries, protobuf, supplement
from danube_raft.etcd.files.bolt_pages import INITIAL_TRANSACTION_ID
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.revisions import RevisionReader, shrink_history
from danube_raft.etcd.files.supplement import Supplement, read_supplement
from danube_raft.etcd.files.writer import ttl_seconds
from danube_raft.kv import limits
from danube_raft.kv.accounts import Accounts
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import next_version
from danube_raft.kv.sessions import Sessions
from danube_raft.kv.user_copies import user_record_keys_to_write
from danube_raft.kv.users import User, Users
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import MAX_QUOTED_BYTES, AnyKey, key_bytes, prefix_range, quote_name
from danube_raft.wire.limits import MAX_ETCD_TTL_S, MAX_INTEGER
from danube_raft.wire.passwords import MAX_BCRYPT_COST, is_usable
from danube_raft.wire.records import LEASE, VALUE

NEWEST_STORAGE_VERSION: Final = (3, 7)
PUT_OVERHEAD_BYTES: Final = 128
"""An upper bound of what a put counts against `max_request_bytes` besides its key and value."""
MAX_KEYS_IN_WARNINGS: Final = 10
"""Maximum number of oversized keys that the warnings name."""
_NO_CHECKSUM_TEXT: Final = (
    "the file has no checksum, so it is the database of one etcd member. It may lack acknowledged writes "
    "even after a clean shutdown, because other members may have continued without it, and after a crash "
    "its last writes are only in the WAL. Use `etcdctl snapshot save`, or stop all members cleanly and "
    "use the file for which `danube-raft snapshot status` shows the highest index"
)


class WarningCode(Enum):
    """The warnings that do not apply to every source of a file."""

    NO_CHECKSUM = auto()
    LOST_LEASE = auto()
    OTHER = auto()


class FileWarning(NamedTuple):
    """What the operator should know about a file."""

    text: str
    code: WarningCode


class EtcdFile(NamedTuple):
    """The result of reading a file."""

    machine: Machine
    cluster_id: int
    """The danube-raft cluster that wrote the file; 0: etcd wrote it last."""
    size: int
    sha256: bytes
    """Empty: the file has no checksum."""
    unsupported: tuple[str, ...]
    """The keys, users, roles and permissions that the machine lacks, each with the reason."""
    warnings: tuple[FileWarning, ...]
    unsupported_keys: frozenset[bytes]
    has_native_origin: bool
    """Whether danube-raft wrote the file, or a snapshot from which its etcd was restored."""
    member_ids: tuple[bytes, ...] = ()
    """The keys of the bucket of etcd's members, sorted."""


def read_etcd_file(
    descriptor: int,
    on_progress: Callable[[int], None] = lambda _: None,
    max_state_bytes: int = MAX_INTEGER,
    feature_level: int = limits.FEATURE_LEVEL,
) -> EtcdFile:
    """Read an open file, which stays locked against etcd until it is closed. `on_progress` receives a percentage.

    `max_state_bytes` is the size in memory at which a file of etcd loses history. Its keys alone may still exceed it.
    `feature_level` is the level of the resulting state, and at least 4.

    Raises Corrupt, NewerFormat, DataDirInUse or OSError.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        raise DataDirInUse(
            "a running etcd has locked the file; stop etcd, or take a snapshot with `etcdctl snapshot save`"
        ) from None
    return _MachineBuilder(BoltReader(descriptor, on_progress), max_state_bytes).build(feature_level)


def measure_etcd_file(file: BoltReader, max_state_bytes: int) -> EtcdFile:
    """Like `read_etcd_file`, without a lock and in little memory: the values keep only their size."""
    return _MachineBuilder(file, max_state_bytes, keeps_values=False).build(limits.FEATURE_LEVEL)


def list_large_value_warnings(machine: Machine, max_request_bytes: int) -> list[str]:
    """Name the keys whose present value a put under this limit cannot write."""
    oversized_keys = []
    for key, record in machine.history.records.items():
        value_bytes = len(record[VALUE] or b"")
        put_bytes = value_bytes + len(key_bytes(key)) + PUT_OVERHEAD_BYTES
        if put_bytes > max_request_bytes:
            oversized_keys.append((key_bytes(key), value_bytes, put_bytes))
    oversized_keys.sort()

    suffix = (
        "can be read and deleted, but not rewritten unless `max_request_bytes` (etcd's `--max-request-bytes`) is "
        "at least"
    )
    warnings = [
        f"the value of key {quote_name(key)} has {value_bytes} bytes: it {suffix} {put_bytes}"
        for key, value_bytes, put_bytes in oversized_keys[:MAX_KEYS_IN_WARNINGS]
    ]
    if other_sizes := [put_bytes for _, _, put_bytes in oversized_keys[MAX_KEYS_IN_WARNINGS:]]:
        subject = "the value of 1 more key" if len(other_sizes) == 1 else f"the values of {len(other_sizes)} more keys"
        warnings.append(f"{subject} {suffix} {max(other_sizes)}")
    return warnings


def shortened_key_hint(keys: Iterable[bytes]) -> str:
    """A sentence to append to a message that lists these keys; empty unless `quote_name` has shortened a key."""
    if all(len(key) <= MAX_QUOTED_BYTES for key in keys):
        return ""
    return (
        ". For a key that is shortened with …, `etcdctl get --prefix --keys-only` with the quoted part prints the "
        "whole key, which `etcdctl del` needs"
    )


def read_meta_integer(meta: Mapping[bytes, bytes], name: bytes) -> int:
    """An index, a term, or the main part of a revision; 0 if it is missing."""
    number = int.from_bytes(meta.get(name, b"")[:8])
    if number > MAX_INTEGER // 2:
        raise Corrupt(f"{name.decode()} is out of range: {number}")
    return number


def read_compaction_revision(meta: Mapping[bytes, bytes]) -> int:
    """etcd rejects reads below a scheduled compaction, and completes the compaction at its next start."""
    names = buckets.FINISHED_COMPACTION_KEY, buckets.SCHEDULED_COMPACTION_KEY
    return max(read_meta_integer(meta, name) for name in names)


def check_storage_version(meta: Mapping[bytes, bytes]) -> None:
    """Raise NewerFormat if the bucket `meta` is from an etcd that is newer than this release."""
    match = re.match(rb"(\d{1,9})\.(\d{1,9})", meta.get(buckets.STORAGE_VERSION_KEY, b""))
    if match and (int(match[1]), int(match[2])) > NEWEST_STORAGE_VERSION:
        newest_version = ".".join(map(str, NEWEST_STORAGE_VERSION))
        raise NewerFormat(
            f"it has etcd storage version {match[0].decode()}, but this release reads only up to {newest_version}"
        )


def has_corrupt_alarm(file: BoltReader) -> bool:
    """Whether etcd has found that the data of its members differs."""
    return any(protobuf.decode(alarm, 0, 0)[1] == entries.CORRUPT_ALARM for alarm, _ in file.items(buckets.ALARMS))


class _MachineBuilder:
    def __init__(self, file: BoltReader, max_state_bytes: int, keeps_values: bool = True) -> None:
        if not (file.has_bucket(buckets.KEYS) and file.has_bucket(buckets.META)):
            raise Corrupt("it is a bbolt file without etcd's buckets")

        self._file = file
        self._keeps_values = keeps_values
        has_supplement = file.has_bucket(supplement.BUCKET)
        self._supplement = read_supplement(file.items(supplement.BUCKET)) if has_supplement else Supplement()
        self._is_untouched_by_etcd = has_supplement and file.meta.transaction_id <= INITIAL_TRANSACTION_ID

        self._machine = Machine()
        # etcd has ignored the quota in the file, and may have grown to its own default.
        if self._is_untouched_by_etcd or self._supplement.stored_quota_bytes > limits.DEFAULT_QUOTA_BYTES:
            self._machine.stored_quota_bytes = self._supplement.stored_quota_bytes
        self._max_state_bytes = MAX_INTEGER if self._is_untouched_by_etcd else max_state_bytes

        self._unsupported_reasons: list[str] = []
        self._unsupported_keys: frozenset[bytes] = frozenset()
        self._warnings: list[FileWarning] = []

    def build(self, feature_level: int) -> EtcdFile:
        file = self._file
        machine = self._machine
        saved_state = self._supplement
        self._warn_about_file_integrity()
        if has_corrupt_alarm(file):
            self._unsupported_reasons.append(
                "the alarm CORRUPT: this member's data may be wrong, so use a snapshot of an intact member, taken "
                "after `etcdctl alarm disarm`"
            )

        meta = dict(file.items(buckets.META))
        check_storage_version(meta)
        machine.applied_index = max(1, read_meta_integer(meta, buckets.CONSISTENT_INDEX_KEY))
        machine.applied_term = max(1, read_meta_integer(meta, buckets.TERM_KEY))
        machine.cluster_ms = saved_state.cluster_ms
        machine.set_feature_level(feature_level)

        etcd_compact_revision = read_compaction_revision(meta)
        if self._is_untouched_by_etcd:
            compaction_revision = saved_state.compaction_revision
        else:
            compaction_revision = max(0, etcd_compact_revision - 1)
        machine.history = self._read_history(compaction_revision)
        self._apply_etcd_compact_revision(etcd_compact_revision)

        accounts = auth.read_accounts(file, self._unsupported_reasons)
        leases = self._read_leases()
        self._warn_about_unusable_passwords(accounts)
        self._repair_reserved_and_leased_keys(auth.restore_paths_from_roles(accounts, saved_state.users), leases)
        machine.users = Users.from_history(machine.history, USERS_PREFIX)
        machine.users.attach_accounts(accounts)
        self._attach_keys_to_leases(leases)

        if self._is_untouched_by_etcd:
            machine.configuration = next(iter(saved_state.configuration), b"")
            machine.sessions = Sessions.restore(
                (session.id, session.used_ms, session.low_water, dict(session.results))
                for session in saved_state.sessions
            )

        self._shrink_history_to_memory(compaction_revision)
        cluster_id = saved_state.cluster_id if self._is_untouched_by_etcd else 0
        return EtcdFile(
            machine=machine,
            cluster_id=cluster_id,
            size=file.size,
            sha256=file.sha256,
            unsupported=tuple(self._unsupported_reasons),
            warnings=tuple(self._warnings),
            unsupported_keys=self._unsupported_keys,
            has_native_origin=file.has_bucket(supplement.BUCKET),
            member_ids=tuple(key for key, _ in file.items(buckets.MEMBERS)),
        )

    def _warn_about_file_integrity(self) -> None:
        if not self._file.sha256:
            self._warn(_NO_CHECKSUM_TEXT, WarningCode.NO_CHECKSUM)
        if not self._file.has_both_meta_pages:
            self._warn("one meta page is corrupt, so etcd's last commit may be missing")

    def _warn_about_unusable_passwords(self, accounts: Accounts) -> None:
        for name, account in accounts.by_name.items():
            if account.password_hash and not is_usable(account.password_hash):
                self._warn(
                    f"user {quote_name(name.encode())} cannot log in, because its password hash is not bcrypt with a "
                    f"cost of at most {MAX_BCRYPT_COST}; set a new password with `danube-raft user password set`"
                )

    def _read_history(self, compaction_revision: int) -> History:
        reader = RevisionReader(
            self._supplement.revision, dict(self._supplement.created_ms), self._max_state_bytes, self._keeps_values
        )
        history = reader.read(self._file.items(buckets.KEYS), compaction_revision, self._is_untouched_by_etcd)
        self._unsupported_reasons += [
            f"key {quote_name(key)}: {reason}" for key, reason in reader.unsupported_reasons.items()
        ]
        self._unsupported_keys = frozenset(reader.unsupported_reasons)
        skipped_count = reader.skipped_version_count - len(reader.unsupported_reasons)
        if skipped_count:
            self._warn(f"the history lacks past versions of oversized or reserved keys: {skipped_count} in all")
        return history

    def _apply_etcd_compact_revision(self, etcd_compact_revision: int) -> None:
        """Apply etcd's compaction revision.

        For a node's file, this reverses `etcd_compaction_revision`.
        """
        history = self._machine.history
        if self._is_untouched_by_etcd:
            history.revision = self._supplement.revision
        else:
            history.revision = max(history.revision, etcd_compact_revision)
        if self._is_untouched_by_etcd and etcd_compact_revision > history.events_complete_after + 1:
            history.gap_revision = max(history.gap_revision, min(etcd_compact_revision, history.revision))

    def _read_leases(self) -> dict[int, LeaseState]:
        saved_leases = {saved_details.id: saved_details for saved_details in self._supplement.leases}
        now_ms = self._machine.cluster_ms
        leases = {}
        for key, data in self._file.items(buckets.LEASES):
            lease_id, ttl_s, remaining_s = protobuf.decode(data, 0, 0, 0)
            if not lease_id or key != lease_id.to_bytes(8) or not 0 < ttl_s <= MAX_ETCD_TTL_S:
                raise Corrupt(f"lease {key[:8].hex()} has an invalid ID or TTL")

            lease = LeaseState(lease_id, ttl_ms=ttl_s * 1_000, deadline_ms=0, private=False)
            saved_lease = saved_leases.get(lease_id)
            if saved_lease is not None and ttl_seconds(saved_lease.ttl_ms) == ttl_s:
                lease.ttl_ms = saved_lease.ttl_ms
                lease.owner = saved_lease.owner
            lease.deadline_ms = now_ms + min(remaining_s * 1_000 or lease.ttl_ms, lease.ttl_ms)
            if saved_lease is not None and self._is_untouched_by_etcd:
                lease.deadline_ms = saved_lease.deadline_ms
            leases[lease_id] = lease
        return leases

    def _attach_keys_to_leases(self, leases: dict[int, LeaseState]) -> None:
        for key, record in self._machine.history.records.items():
            if record[LEASE]:
                leases[record[LEASE]].add_key(key)
        for saved_lease in self._supplement.leases:
            lease = leases.get(saved_lease.id)
            if lease is not None and len(lease.keys) == 1:
                lease.private = saved_lease.is_private_to(key_bytes(min(lease.keys)))
        self._machine.leases = Leases.restore(self._supplement.next_lease_id, list(leases.values()))

    def _warn(self, text: str, code: WarningCode = WarningCode.OTHER) -> None:
        self._warnings.append(FileWarning(text, code))

    def _repair_reserved_and_leased_keys(
        self, users: Mapping[str, User | None], leases: Mapping[int, LeaseState]
    ) -> None:
        """Rewrite reserved keys that differ from the supplement, and keys whose lease is missing, in one revision."""
        history = self._machine.history
        repaired_values: dict[AnyKey, bytes | None] = {}
        for key, record in history.records.items():
            if record[LEASE] and record[LEASE] not in leases:
                repaired_values[key] = record[VALUE]
                text = f"key {quote_name(key_bytes(key))} is rewritten without its lease, which etcd has lost"
                self._warn(text, WarningCode.LOST_LEASE)

        for name, last_id in self._supplement.counters:
            counter = history.records.get(COUNTERS_PREFIX + name)
            value = b"" if counter is None else counter[VALUE] or b""
            stored_id = int(value) if re.fullmatch(rb"\d{1,20}", value) else 0
            repaired_values[COUNTERS_PREFIX + name] = b"%d" % min(max(last_id, stored_id), MAX_INTEGER)
            repaired_values[COUNTER_MARKER_KEYS_PREFIX + name] = b""
        for name, user in users.items():
            # An existing copy follows its record, and a missing one is not created.
            record_key = USERS_PREFIX + name
            for key in user_record_keys_to_write(history, name) if record_key in history.records else [record_key]:
                repaired_values[key] = None if user is None else user.to_json()
        self._reject_orphaned_reserved_keys(repaired_values)

        revision = history.revision + 1
        for key, new_value in repaired_values.items():
            old_record = history.records.get(key)
            if new_value is None:
                history.delete(() if old_record is None else (key,), revision)
            elif old_record is None or (old_record[VALUE], old_record[LEASE]) != (new_value, 0):
                history.put(old_record, next_version(old_record, key, new_value, revision, lease=0, wall_ms=0))

    def _reject_orphaned_reserved_keys(self, expected_keys: Mapping[AnyKey, object]) -> None:
        for prefix in (USERS_PREFIX, COUNTER_MARKER_KEYS_PREFIX):
            for key in self._machine.history.keys(*prefix_range(prefix)):
                if key not in expected_keys:
                    raise Corrupt(f"the reserved key {quote_name(key_bytes(key))} belongs to no user or counter")

    def _shrink_history_to_memory(self, compaction_revision: int) -> None:
        machine = self._machine
        history = self._machine.history
        shrink_history(history, self._max_state_bytes - (machine.memory_bytes - history.state_bytes))
        if history.compaction_revision > compaction_revision:
            self._warn(
                f"etcd's whole history does not fit in memory, and is kept from revision {history.compaction_revision}"
            )

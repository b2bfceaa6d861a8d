"""Applies committed entries deterministically: every replica gets the same state and results, byte for byte.

- Entries arrive in index order without gaps. Every entry advances the applied index and may advance cluster time, which
  expires idle sessions. Only batch entries contain commands.
- A batch whose (boot epoch, seq) is not above the highest applied from its node is a duplicate or stale. Its commands
  are not applied.
- The commands of a batch are applied in order. A command that changes keys consumes one revision (`expire` consumes one
  per lease). A command that is rejected or changes no key consumes none.
- If a command carries a user's credential, that user's permissions are evaluated at this position in the log.
  Deduplication comes first: a retry gets its cached result, because the write was applied even if the permissions have
  changed since.
- A handler rejects a command by raising `Rejected` before it changes anything. The error's message is not part of the
  result.
- Any other exception is a bug and is not caught: the node stops and logs the index. A replica that skips an entry that
  the others have applied is worse than a replica that is down.

Cluster time is the highest timestamp (`stamp_ms`) of all applied entries. The wall-clock time of an entry is only
recorded, as in `created_at_ms`, and never affects a decision.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Any, ClassVar

from danube_raft.errors import (
    Compacted,
    InvalidArgument,
    LeaseExists,
    NoSpace,
    Rejected,
    RequestTooLarge,
    StaleSerial,
    Timeout,
)
from danube_raft.kv import limits
from danube_raft.kv.accounts import Accounts
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.digests import Digests, Report
from danube_raft.kv.history import History
from danube_raft.kv.lease_access import LeaseAccess
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.locks import check_queue_capacity, waiter_key
from danube_raft.kv.quota import find_renewed_lease, steps_need_space
from danube_raft.kv.record import (
    CREATE_REVISION,
    KEY,
    LEASE,
    MOD_REVISION,
    VALUE,
    VERSION,
    Record,
    next_version,
)
from danube_raft.kv.reserved import reserved_keys_at
from danube_raft.kv.results import ALARM, RESERVED_KEY, Result, iter_records, rejection_result, without_records
from danube_raft.kv.sessions import Sessions
from danube_raft.kv.transaction import Draft, allocate_id_block, read_limits
from danube_raft.kv.user_copies import create_copies, find_copies, keys_to_write
from danube_raft.kv.users import User, Users
from danube_raft.wire import arguments
from danube_raft.wire.byte_key import AnyKey, key_bytes, key_size, prefix_range, to_key
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import (
    ARGUMENTS,
    NAME,
    SERIAL,
    SESSION,
    Command,
    unpack_batch,
)
from danube_raft.wire.entry import KIND_BATCH, KIND_CONFIGURATION, NO_ORIGIN, Entry, unpack_configuration
from danube_raft.wire.limits import MAX_KEY_BYTES
from danube_raft.wire.permissions import READ
from danube_raft.wire.transactions import Step


@lru_cache(maxsize=1)
def _member_ids(packed: bytes) -> frozenset[int]:
    return frozenset(member.node_id for member in unpack_configuration(packed).members) if packed else frozenset()


class Machine:
    """The whole replicated state of a node. Reads and watches use its `history`."""

    def __init__(self) -> None:
        self.history = History()
        self.reserved = reserved_keys_at(1)
        self.users = Users()
        """An index derived from the user records. It also owns the accounts."""
        self.leases = Leases()
        self.sessions = Sessions()
        self.alarms = Alarms()
        self.origins: dict[int, tuple[int, int]] = {}
        """The highest applied (boot epoch, batch seq) by node ID."""
        self.etcd_urls: dict[int, str] = {}
        """The etcd client URL by node ID."""
        self.applied_index = 0
        self.applied_term = 0
        self.cluster_ms = 0
        self.configuration = b""
        """Payload of the last configuration entry."""
        self.feature_level = 1
        """The level that all members can apply (see `limits.FEATURE_LEVEL`). It never decreases."""
        self.unconfirmed_members: set[int] = set()
        """From level 4 on, the members that have yet to confirm that they have applied the rise to that level."""
        self.has_user_copies = True
        """Whether user records are copied to /users/ (`user_copies.py`)."""
        self.digests = Digests()
        """Not part of the state: the digests and reports that were applied since this state was loaded."""
        self.wall_ms = 0
        """The leader's wall-clock time in the last applied entry, or 0 if unknown."""
        self._origin_node = 0
        self._is_full = False
        """Whether the state was at its size limit before the current entry. Computed once per entry, not per put."""

    @property
    def revision(self) -> int:
        """The store revision."""
        return self.history.revision

    @property
    def member_ids(self) -> frozenset[int]:
        """The node IDs in the last applied configuration."""
        return _member_ids(self.configuration)

    @property
    def state_bytes(self) -> int:
        """The size of the state, which `limits.MAX_STATE_BYTES` limits."""
        leases = limits.LEASE_BYTES * len(self.leases)
        return self.history.state_bytes + self.sessions.cached_bytes + leases

    def apply(self, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result] | None:
        """Apply one committed entry and return one result per command, in order.

        If this node created the batch, it may pass the payload's `commands` to avoid decoding them. Returns None if the
        batch is skipped because it, or a later batch from its node, was already applied.
        """
        assert entry.index == self.applied_index + 1, (entry.index, self.applied_index)
        self.applied_index = entry.index
        self.applied_term = entry.term
        self.cluster_ms = max(self.cluster_ms, entry.stamp_ms)
        self.wall_ms = entry.wall_ms
        self._origin_node = entry.origin[0]
        self.sessions.drop_idle(self.cluster_ms)
        if entry.kind == KIND_BATCH:
            if entry.origin != NO_ORIGIN:
                node, boot_epoch, seq = entry.origin
                if (boot_epoch, seq) <= self.origins.get(node, (0, 0)):
                    return None
                self.origins[node] = (boot_epoch, seq)
            self._is_full = self.state_bytes >= limits.MAX_STATE_BYTES
            return [self._apply_command(command) for command in commands or unpack_batch(entry.payload)]
        if entry.kind == KIND_CONFIGURATION:
            self.configuration = entry.payload
            # The leader rejects batches from non-members, so no batch from a removed node can follow.
            members = self.member_ids
            self.origins = {node: last for node, last in self.origins.items() if node in members}
            self.etcd_urls = {node: url for node, url in self.etcd_urls.items() if node in members}
            self.users.accounts.exposed_members &= members
            self.unconfirmed_members &= members
        return []

    def _apply_command(self, command: Command | None) -> Result:
        if command is None:
            return rejection_result(InvalidArgument(), self.history.revision)
        name, session, serial, low_water = command[:ARGUMENTS]
        try:
            if serial:
                cached_result = self.sessions.deduplicate(session, serial, low_water, self.cluster_ms)
                if cached_result is not None:
                    return cached_result if type(session) is int else self._redact_result(cached_result, command)
        except (Rejected, StaleSerial) as error:
            return rejection_result(error, self.history.revision)
        result: Result
        try:
            if type(session) is tuple:
                self.users.authorize(session[0], name, command[ARGUMENTS:])
            if self.alarms.active:
                self.alarms.check_operation(name)
            fields = self._handlers[name](self, command)
            result = (STATUS_OK, self.history.revision, fields)
        except Rejected as error:
            result = rejection_result(error, self.history.revision)
        if serial:
            self.sessions.cache_result(session, serial, result, self.cluster_ms)
        return result

    def cached_result(self, command: Command) -> Result | None:
        """Return the cached result of a write that was already applied, if there is one."""
        session = command[SESSION]
        cached_result = self.sessions.cached_result(session, command[SERIAL])
        return (
            cached_result
            if cached_result is None or type(session) is int
            else self._redact_result(cached_result, command)
        )

    def _redact_result(self, cached_result: Result, command: Command) -> Result:
        """Return a cached result, with all records removed unless the sender may still read every one of them.

        The keys are taken from the records, because the retried command could name different keys.
        """
        public_key = command[SESSION][0]
        # A result that was unpacked, for example from a snapshot, has plain bytes in place of each ByteKey.
        keys = (to_key(key_bytes(record[KEY])) for record in iter_records(cached_result[2]))
        return (
            cached_result
            if all(self.users.can_read(public_key, key) for key in keys)
            else without_records(cached_result)
        )

    # ---------------------------------------------------------------- commands

    def _put(self, command: Command) -> tuple[Any, ...]:
        key, value, prev, lease = command[ARGUMENTS:]
        self._check_not_reserved(key)
        self._check_space()
        if lease:
            self._lease_access(command).check_attachable(lease)
        old = self.history.records.get(key)
        if lease or (old is not None and old[LEASE]):
            self.leases.move_key(key, 0 if old is None else old[LEASE], lease)
        revision, version = self._write_record(key, old, value, lease)
        return revision, version, old if prev else None

    def _put_with_ttl(self, command: Command) -> tuple[Any, ...]:
        key, value, ttl_ms, prev = command[ARGUMENTS:]
        self._check_not_reserved(key)
        old = self.history.records.get(key)
        lease = find_renewed_lease(self.history, self.leases, key, value)
        if old is not None and lease is not None:
            self.leases.renew(lease, ttl_ms, self.cluster_ms)
            return old[MOD_REVISION], old[VERSION], old if prev else None, True
        self._check_space()
        lease_id = self.leases.set_key_ttl(key, 0 if old is None else old[LEASE], ttl_ms, self.cluster_ms)
        revision, version = self._write_record(key, old, value, lease_id)
        return revision, version, old if prev else None, False

    def _delete(self, command: Command) -> tuple[Any, ...]:
        key, prev = command[ARGUMENTS:]
        self._check_not_reserved(key)
        if key not in self.history.records:
            return 0, None
        (old,) = self._delete_keys((key,), self.history.revision + 1)
        return 1, old if prev else None

    def _delete_prefix(self, command: Command) -> tuple[Any, ...]:
        keys = self.reserved.unreserved_keys(self.history, *prefix_range(command[ARGUMENTS]))
        self._delete_keys(keys, self.history.revision + 1)
        return (len(keys),)

    def _compare_and_swap(self, command: Command) -> tuple[Any, ...]:
        key, expected, new, ttl_ms = command[ARGUMENTS:]
        self._check_not_reserved(key)
        old = self.history.records.get(key)
        if old is None:
            if expected is not None:
                return False, 0, 0, None
        elif expected is None or expected != old[VALUE if type(expected) is bytes else MOD_REVISION]:
            return False, old[MOD_REVISION], old[VERSION], old
        self._check_space()
        lease_id = 0 if old is None else old[LEASE]
        if ttl_ms is not None:
            lease_id = self.leases.set_key_ttl(key, lease_id, ttl_ms, self.cluster_ms)
        elif lease_id:
            self.leases.detach(lease_id, key)
            lease_id = 0
        revision, version = self._write_record(key, old, new, lease_id)
        return True, revision, version, None

    def _allocate_id(self, command: Command) -> tuple[Any, ...]:
        counter, count = command[ARGUMENTS:]
        key, mark, records = (
            arguments.COUNTERS_PREFIX + counter,
            self.reserved.mark_key(counter),
            self.history.records,
        )
        if mark is not None and mark not in records:
            # A new counter writes two keys: the counter and its mark.
            _, (result,) = self._apply_transaction(command, (), ((command[NAME], counter, count),), ())
            return tuple(result)
        self._check_space()
        old = records.get(key)
        first_id, value = allocate_id_block(old, count)
        self._write_record(key, old, value, 0)
        return (first_id,)

    def _txn(self, command: Command) -> tuple[Any, ...]:
        return self._apply_transaction(command, *command[ARGUMENTS:])

    def _apply_transaction(
        self,
        command: Command,
        conditions: tuple[Step, ...],
        then: tuple[Step, ...],
        otherwise: tuple[Step, ...],
    ) -> tuple[bool, tuple[Any, ...]]:
        draft = Draft(self.history, self.feature_level, self.wall_ms)
        succeeded = draft.evaluate_conditions(conditions)
        steps = then if succeeded else otherwise
        if steps_need_space(steps):
            self._check_space()
        results = draft.execute_steps(steps)
        for lease in draft.leases:
            self._lease_access(command).check_attachable(lease)
        # No rejection is possible from here on.
        revision = self.history.revision + 1
        for change, record in draft.changes.items():
            if record is None:
                self._delete_keys(draft.deleted_keys(change), revision)
            else:
                old = self.history.records.get(record[KEY])
                self.leases.move_key(record[KEY], 0 if old is None else old[LEASE], record[LEASE])
                self.history.put(old, record)
        return succeeded, results

    def _lock(self, command: Command) -> tuple[Any, ...]:
        """Add this lease's key to the lock's queue unless it is already there. The responding node does the waiting."""
        name, lease, _, value, seen_revision = command[ARGUMENTS:]
        self._lease_access(command).check_attachable(lease)
        key = waiter_key(name, lease)
        if key_size(key) > MAX_KEY_BYTES:
            # The limit on the name's length leaves space only for lease IDs that the store generates.
            raise RequestTooLarge
        self._check_not_reserved(key)
        old = self.history.records.get(key)
        if old is None or old[LEASE] != lease or old[VALUE] != value:
            self._check_space()
            if old is None:
                if seen_revision and self.history.may_have_deleted(key, seen_revision):
                    # The client may have left the queue since it sent this, and would hold the lock unknowingly.
                    raise Timeout
                check_queue_capacity(self.history, name)
            self.leases.move_key(key, 0 if old is None else old[LEASE], lease)
            self._write_record(key, old, value, lease)
        return (self.history.records[key][CREATE_REVISION],)

    def _compact(self, command: Command) -> tuple[Any, ...]:
        revision, *strict = command[ARGUMENTS:]
        self.history.check_uncompacted(revision)
        if any(strict) and revision == self.history.compaction_revision:
            raise Compacted(details=revision)
        self.history.compact(revision)
        return (revision,)

    def _alarm(self, command: Command) -> tuple[Any, ...]:
        return (self.alarms.set_alarm(*command[ARGUMENTS:]),)

    def _user_set(self, command: Command) -> tuple[Any, ...]:
        name, read, write, admin = command[ARGUMENTS:]
        return (self._write_user(name, self.users.with_permissions(name, read, write, admin)),)

    def _user_remove(self, command: Command) -> tuple[Any, ...]:
        name = command[ARGUMENTS]
        had_account = self.users.accounts.remove(name)
        if name in self.users.by_name:
            self._delete_keys(self._user_record_keys(name), self.history.revision + 1)
        elif not had_account:
            return (0,)
        self.users.replace(name, None)
        return (1,)

    def _change_accounts(self, command: Command) -> tuple[Any, ...]:
        self.users.change_accounts(command[NAME], command[ARGUMENTS:])
        return ()

    def _user_key_add(self, command: Command) -> tuple[Any, ...]:
        name, key_owner, key = command[ARGUMENTS:]
        self._check_space()
        return (self._write_user(name, self.users.with_key(name, key_owner, key)),)

    def _user_key_remove(self, command: Command) -> tuple[Any, ...]:
        name, key_owner = command[ARGUMENTS:]
        user = self.users.without_key(name, key_owner)
        if user is None:
            return (0,)
        self._write_user(name, user)
        return (1,)

    def _user_copies(self, command: Command) -> tuple[Any, ...]:
        history, names = self.history, self.users.by_name
        if command[ARGUMENTS]:
            self._check_space()
            self.has_user_copies = True
            return (create_copies(history, names, self.wall_ms),)
        copies = find_copies(history, names) if self.has_user_copies else []
        self.has_user_copies = False
        return (len(self._delete_keys(copies, history.revision + 1)),)

    def _expire(self, command: Command) -> tuple[Any, ...]:
        expired_count = 0
        for lease_id, generation in command[ARGUMENTS]:
            lease = self.leases.get(lease_id)
            # The expiry is stale if the lease was renewed or removed since the leader proposed it. It is premature if
            # the leader's estimate of cluster time was ahead.
            if lease is None or lease.generation != generation or lease.deadline_ms > self.cluster_ms:
                continue
            self._delete_lease(lease)
            expired_count += 1
        return (expired_count,)

    # ---------------------------------------------------------------- leases

    def _lease_grant(self, command: Command) -> tuple[Any, ...]:
        self._check_space()
        ttl_ms, *requested_id = command[ARGUMENTS:]
        lease_id = requested_id[0] if requested_id else 0
        if lease_id and self.leases.get(lease_id) is not None:
            raise LeaseExists(details=lease_id)
        return (self.leases.grant(ttl_ms, self.cluster_ms, self._lease_access(command).owner, lease_id),)

    def _lease_keep_alive(self, command: Command) -> tuple[Any, ...]:
        leases = list(map(self._lease_access(command).find, command[ARGUMENTS]))
        for lease in filter(None, leases):
            self.leases.renew(lease, lease.ttl_ms, self.cluster_ms)
        return (tuple([0 if lease is None else lease.ttl_ms for lease in leases]),)

    def _lease_revoke(self, command: Command) -> tuple[Any, ...]:
        lease = self._lease_access(command).get(command[ARGUMENTS])
        key_count = len(lease.keys)
        self._delete_lease(lease)
        return (key_count,)

    def _lease_time_to_live(self, command: Command) -> tuple[Any, ...]:
        """Return a lease's TTL. This read goes through the log, because only entries carry the current cluster time."""
        lease_id, *with_keys = command[ARGUMENTS:]
        lease = self._lease_access(command).get(lease_id, READ if any(with_keys) else None)
        fields = self._lease_fields(lease)
        if not any(with_keys):
            return fields
        _, max_bytes = read_limits(self.feature_level)
        if any(size > max_bytes for size in accumulate(map(key_size, lease.keys))):
            raise RequestTooLarge
        return *fields, tuple(sorted(lease.keys))

    def _lease_list(self, command: Command) -> tuple[Any, ...]:
        leases = self._lease_access(command).list_page(command[ARGUMENTS])
        return (tuple([(lease.id, *self._lease_fields(lease)) for lease in leases]),)

    def _lease_fields(self, lease: LeaseState) -> tuple[int, int, int]:
        return lease.ttl_ms, max(0, lease.deadline_ms - self.cluster_ms), len(lease.keys)

    def _lease_access(self, command: Command) -> LeaseAccess:
        return LeaseAccess(self.leases, self.users, command[SESSION], self.feature_level, self.history.report_progress)

    def _delete_lease(self, lease: LeaseState) -> None:
        """Delete a lease, and all of its keys in one revision."""
        self.history.delete(sorted(lease.keys), self.history.revision + 1)
        self.leases.drop(lease)

    # ---------------------------------------------------------------- internal commands of the nodes

    def _digest(self, _command: Command) -> tuple[Any, ...]:
        self.digests.record_request(self.applied_index)
        return (self.applied_index,)

    def _digest_report(self, command: Command) -> tuple[Any, ...]:
        """Record a digest report. It is attributed to the batch's origin, because a node reports only its own state."""
        index, version, sha256, feature_level = command[ARGUMENTS:]
        self.digests.record_report(index, self._origin_node, Report(version, sha256), feature_level)
        return ()

    def _announce(self, command: Command) -> tuple[Any, ...]:
        """Record the etcd client URL of the batch's origin node, and whether that node is exposed."""
        url, *is_exposed = command[ARGUMENTS:]
        self.etcd_urls.pop(self._origin_node, None)
        if url:
            self.etcd_urls[self._origin_node] = url
        self.users.accounts.exposed_members.discard(self._origin_node)
        if any(is_exposed):
            self.users.accounts.exposed_members.add(self._origin_node)
        return ()

    def _raise_feature_level(self, command: Command) -> tuple[Any, ...]:
        """Raise the cluster's feature level.

        Later entries may use features of the new level, so a node whose release does not support it stops here.
        """
        self.upgrade_feature_level(command[ARGUMENTS])
        return ()

    def upgrade_feature_level(self, level: int) -> None:
        """Create the records of a higher feature level, and switch to it. Raises NewerFormat or InvalidArgument."""
        limits.check_feature_level(level)
        if level > self.feature_level:
            reserved_keys_at(level).migrate_records(
                self.history, self.reserved, sorted(self.users.by_name), self.wall_ms
            )
            if self.feature_level < 4 <= level:
                self.unconfirmed_members = set(self.member_ids)
            self.set_feature_level(level)

    def _confirm_feature_level(self, _command: Command) -> tuple[Any, ...]:
        self.unconfirmed_members.discard(self._origin_node)
        return ()

    def set_feature_level(self, level: int) -> None:
        """Switch to the rules of a feature level. The records that it requires must already exist."""
        self.reserved, self.feature_level = reserved_keys_at(level), level
        if level >= 3:
            self.users.attach_accounts(self.users.accounts)

    # ---------------------------------------------------------------- shared by commands

    def _check_not_reserved(self, key: AnyKey) -> None:
        if self.reserved.covers(self.history, key):
            raise InvalidArgument(details=RESERVED_KEY)

    def _check_space(self) -> None:
        if self._is_full:
            raise NoSpace
        if self.alarms.is_out_of_space:
            raise NoSpace(details=ALARM)

    def _write_record(self, key: str, old: Record | None, value: bytes, lease: int) -> tuple[int, int]:
        """Write `value` at the next revision; returns (revision, version)."""
        history = self.history
        record = next_version(old, key, value, history.revision + 1, lease, self.wall_ms)
        history.put(old, record)
        return record[MOD_REVISION], record[VERSION]

    def _user_record_keys(self, name: str) -> list[AnyKey]:
        if self.feature_level < 4:
            return self.reserved.user_record_keys(self.history, name)
        return keys_to_write(self.history, name) if self.has_user_copies else [arguments.USERS_PREFIX + name]

    def _write_user(self, name: str, user: User) -> int:
        """Write a user's record and return the revision. A full store allows this, so permissions can be revoked."""
        history, revision = self.history, self.history.revision + 1
        for key in self._user_record_keys(name):
            old = history.records.get(key)
            history.put(old, next_version(old, key, user.to_json(), revision, 0, self.wall_ms))
        self.users.replace(name, user)
        return revision

    def _delete_keys(self, keys: Sequence[AnyKey], revision: int) -> list[Record]:
        old_records = self.history.delete(keys, revision)
        for old in old_records:
            if old[LEASE]:
                self.leases.detach(old[LEASE], old[KEY])
        return old_records

    _handlers: ClassVar[dict[str, Callable[[Machine, Command], tuple[Any, ...]]]] = {
        "put": _put,
        "put_with_ttl": _put_with_ttl,
        "delete": _delete,
        "delete_prefix": _delete_prefix,
        "compare_and_swap": _compare_and_swap,
        "allocate_id": _allocate_id,
        "txn": _txn,
        "lease_grant": _lease_grant,
        "lease_keep_alive": _lease_keep_alive,
        "lease_revoke": _lease_revoke,
        "lease_time_to_live": _lease_time_to_live,
        "lease_list": _lease_list,
        "lock": _lock,
        "compact": _compact,
        "alarm": _alarm,
        "user_set": _user_set,
        "user_remove": _user_remove,
        "user_key_add": _user_key_add,
        "user_key_remove": _user_key_remove,
        "user_copies": _user_copies,
        **dict.fromkeys(Accounts.COMMANDS, _change_accounts),
        "expire": _expire,
        "digest": _digest,
        "digest_report": _digest_report,
        "announce": _announce,
        "raise_feature_level": _raise_feature_level,
        "confirm_feature_level": _confirm_feature_level,
    }
    """The handler of each command. Bound methods would put every state in a reference cycle, which only a garbage
    collection over all records could free."""

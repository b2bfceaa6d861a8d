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
recorded, in `created_at_ms` and the audit records, and never affects a decision.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any, ClassVar

from danube_raft.errors import (
    Compacted,
    InvalidArgument,
    LeaseExists,
    LeaseNotFound,
    NoSpace,
    Rejected,
    RequestTooLarge,
    StaleSerial,
    Timeout,
)
from danube_raft.kv import limits
from danube_raft.kv.digests import Report
from danube_raft.kv.history import PROGRESS_INTERVAL_KEYS
from danube_raft.kv.lease_access import LeaseAccess
from danube_raft.kv.leases import LeaseState
from danube_raft.kv.locks import check_queue_capacity, waiter_key
from danube_raft.kv.quota import find_lease_renewed_by_put, txn_steps_consume_quota
from danube_raft.kv.record import Record, next_version
from danube_raft.kv.results import (
    ALARM_ACTIVE,
    BEHIND_HORIZON,
    LOCK_KEY_COLLISION,
    NO_USER_COPIES,
    RESERVED_KEY,
    RESULT_FIELDS_INDEX,
    Result,
    iter_records,
    leased_key_error,
    limit_error,
    rejection_result,
    without_records,
)
from danube_raft.kv.state import ReplicatedState
from danube_raft.kv.transaction import TxnDraft, allocate_id_block, read_limits
from danube_raft.kv.user_copies import create_user_record_copies, find_user_record_copies, user_record_keys_to_write
from danube_raft.kv.users import User
from danube_raft.wire import arguments, features
from danube_raft.wire import cluster_operations as cluster_ops
from danube_raft.wire import key_operations as key_ops
from danube_raft.wire import lease_operations as lease_ops
from danube_raft.wire import user_operations as user_ops
from danube_raft.wire.audit_operations import EXPIRY, REQUEST, REVOCATION
from danube_raft.wire.byte_key import AnyKey, key_bytes, key_size, prefix_range, to_key
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.codec import new_tuple
from danube_raft.wire.commands import (
    ARGUMENTS,
    NO_SENDER,
    NO_SESSION,
    SERIAL,
    SESSION,
    SESSION_PUBLIC_KEY,
    BatchItem,
    Command,
    SessionId,
    find_seen_revision,
    unpack_batch,
)
from danube_raft.wire.declarations import OMITTED, EmptyResult, Handlers, Operation, RemovedResult
from danube_raft.wire.entry import KIND_BATCH, KIND_CONFIGURATION, NO_ORIGIN, ORIGIN_NODE_ID, Entry
from danube_raft.wire.limits import MAX_KEY_BYTES
from danube_raft.wire.lock_keys import is_key_collision
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.permissions import READ
from danube_raft.wire.records import CREATE_REVISION, KEY, LEASE, MOD_REVISION, VALUE, VERSION
from danube_raft.wire.transactions import MIN_LARGE_TXN_BYTES, TxnOp, TxnResult, reporting_validation_progress

WORK_PER_ENTRY = 4
"""Reading, delivering and decoding an entry at a start takes about as long as applying this many commands."""
MAX_UTF8_CHARACTER_BYTES = 4


class Machine(ReplicatedState):
    """The replicated state, and the commands that change it."""

    _handlers: ClassVar[Handlers[Machine]] = {}
    """The handler of each write. Bound methods would put every state in a reference cycle (`gc_tuning.py`)."""

    def __init__(self) -> None:
        super().__init__()
        self.applied_work = 0
        """The cost of replaying what this object has applied, in commands. It is not part of the replicated state."""
        self.observe_write: Callable[[SessionId, int, Operation[Any]], bool] | None = None
        """Receives each executed write that has a serial, until it returns False. It must not change the state."""
        self._origin_node_id = 0
        self._current_session_id: SessionId = NO_SESSION
        """The session of the current command."""
        self._current_sender = NO_SENDER
        """The sender of the current command."""
        self._audited_revision = 0
        """The later revisions of the current entry have yet to get their audit records."""
        self._is_store_full = False
        """Whether the state was at its quota before the current entry. Computed once per entry, not per put."""

    def apply(self, entry: Entry, items: Sequence[BatchItem | None] | None = None) -> list[Result] | None:
        """Apply one committed entry and return one result per command, in order.

        If this node created the batch, it may pass the payload's `items` to avoid decoding them. Returns None if the
        batch is skipped because it, or a later batch from its node, was already applied.
        """
        assert entry.index == self.applied_index + 1, (entry.index, self.applied_index)
        self.applied_index = entry.index
        self.applied_term = entry.term
        self.applied_work += WORK_PER_ENTRY
        self.cluster_ms = max(self.cluster_ms, entry.stamp_ms)
        self.wall_ms = entry.wall_ms
        self._origin_node_id = entry.origin[ORIGIN_NODE_ID]

        keeps_expired_sessions = self.feature_level >= features.EXPIRED_SESSIONS
        self.sessions.drop_idle(self.cluster_ms, self.history.revision if keeps_expired_sessions else None)

        if entry.kind == KIND_BATCH:
            if entry.origin != NO_ORIGIN:
                node, boot_epoch, batch_sequence_number = entry.origin
                if (boot_epoch, batch_sequence_number) <= self.origins.get(node, (0, 0)):
                    return None
                self.origins[node] = (boot_epoch, batch_sequence_number)

            # This is `is_full`, inlined to save two calls per entry.
            self._is_store_full = self.quota_used_bytes >= (self.stored_quota_bytes or limits.DEFAULT_QUOTA_BYTES)
            if not items and len(entry.payload) >= MIN_LARGE_TXN_BYTES:
                with reporting_validation_progress(self.history.report_progress):
                    items = unpack_batch(entry.payload)
            return self._apply_batch(items or unpack_batch(entry.payload))

        if entry.kind == KIND_CONFIGURATION:
            self.configuration = entry.payload
            # The leader rejects batches from non-members, so no batch from a removed node can follow.
            members = self.member_ids
            self.origins = {node: last_batch_id for node, last_batch_id in self.origins.items() if node in members}
            self.etcd_urls = {node: url for node, url in self.etcd_urls.items() if node in members}
            self.users.accounts.exposed_members &= members
            self.unconfirmed_members &= members
        return []

    def _apply_batch(self, items: Sequence[BatchItem | None]) -> list[Result]:
        self._current_sender = NO_SENDER
        self._audited_revision = self.history.revision

        results: list[Result] = []
        for item in items:
            if isinstance(item, bytes):
                if results:
                    self._audit_new_revisions(REQUEST)
                self._current_sender = item
            else:
                results.append(self._apply_command(item))
        self._audit_new_revisions(REQUEST)
        return results

    def _audit_new_revisions(self, cause: int) -> None:
        """Record the revisions since the last call. Call this before the sender or the cause changes."""
        revision = self.history.revision
        if revision > self._audited_revision and self.feature_level >= features.AUDIT:
            self.audit.append((self._audited_revision + 1, revision, self.wall_ms, cause, self._current_sender))
        self._audited_revision = revision

    def _apply_command(self, command: Command | None) -> Result:
        self.applied_work += 1
        if command is None:
            return rejection_result(InvalidArgument(), self.history.revision)
        op_name, session, request_serial, low_water_field = command[:ARGUMENTS]

        # A command that returns from this block is not applied, and adds no result to its session.
        try:
            if isinstance(low_water_field, tuple):
                declared_low_water, seen_revision = low_water_field
                low_water_serial = request_serial if declared_low_water is None else declared_low_water
                if seen_revision < self.sessions.expired.horizon and self.is_behind_horizon(command):
                    return rejection_result(Timeout(details=BEHIND_HORIZON), self.history.revision)
            else:
                low_water_serial = low_water_field
                seen_revision = 0
            if request_serial:
                users = self.users if self.feature_level >= features.SESSION_RESERVE else None
                cached_result = self.sessions.deduplicate(
                    session, request_serial, low_water_serial, self.cluster_ms, seen_revision, users
                )
                if cached_result is not None:
                    return cached_result if isinstance(session, int) else self._redact_result(cached_result, session)
        except (Rejected, StaleSerial) as error:
            return rejection_result(error, self.history.revision)

        op = OPERATIONS[op_name].parse(command[ARGUMENTS:])
        self._current_session_id = session
        result: Result
        try:
            if type(session) is tuple:
                self.users.authorize(session[SESSION_PUBLIC_KEY], op)
            if self.alarms.active:
                self.alarms.check_operation(op.declaration)
            result_fields = op.result_to_wire(self._handlers[op_name](self, op))
            result = (STATUS_OK, self.history.revision, result_fields)
        except Rejected as error:
            result = rejection_result(error, self.history.revision)

        if request_serial:
            self.sessions.cache_result(session, request_serial, result, self.cluster_ms)
            if self.observe_write is not None and not self.observe_write(session, request_serial, op):
                self.observe_write = None
        return result

    def is_behind_horizon(self, command: Command) -> bool:
        """Whether a write may duplicate a write of a forgotten session (`expired_sessions.py`)."""
        seen_revision = find_seen_revision(command)
        return (
            seen_revision is not None
            and seen_revision < min(self.sessions.expired.horizon, self.history.revision)
            and not self.sessions.may_have_applied_request(command[SESSION], command[SERIAL])
        )

    def cached_result(self, command: Command) -> Result | None:
        """Return the cached result of a write that was already applied, if there is one."""
        session = command[SESSION]
        cached_result = self.sessions.cached_result(session, command[SERIAL])
        if cached_result is None or isinstance(session, int):
            return cached_result
        return self._redact_result(cached_result, session)

    def find_duplicate_result(self, command: Command) -> Result | None:
        """Return the result that a write gets without being applied, because its live session has used its serial."""
        low_water = self.sessions.low_water(command[SESSION])
        if command[SERIAL] < low_water:
            return rejection_result(StaleSerial(details=low_water), self.history.revision)
        return self.cached_result(command)

    def _redact_result(self, cached_result: Result, session: tuple[str, int]) -> Result:
        """Return a cached result, with all records removed unless the sender may still read every one of them.

        The keys are taken from the records, because the retried command could name different keys.
        """
        # A result that was unpacked, for example from a snapshot, has plain bytes in place of each ByteKey.
        keys = (to_key(key_bytes(record[KEY])) for record in iter_records(cached_result[RESULT_FIELDS_INDEX]))
        is_readable = all(self.users.can_read(session[SESSION_PUBLIC_KEY], key) for key in keys)
        return cached_result if is_readable else without_records(cached_result)

    # ---------------------------------------------------------------- commands

    @key_ops.PutOp.handler(_handlers)
    def _put(self, op: key_ops.PutOp) -> key_ops.PutOpResult:
        key = op.key
        lease = op.lease or 0
        history = self.history

        self._check_not_reserved(key)
        self._check_space()
        if lease:
            self._lease_access().check_can_put(key, lease)

        # For the most frequent command, `_write_record` is inlined and the result's constructor is bypassed.
        old_record = history.records.get(key)
        old_lease = 0 if old_record is None else old_record[LEASE]
        if old_lease and op.lease is OMITTED and self.feature_level >= features.LEASE_PROTECTION:
            raise leased_key_error(key)
        record = next_version(old_record, key, op.value, history.revision + 1, lease, self.wall_ms)
        if lease or old_lease:
            self.leases.move_key_between_leases(record[KEY], old_lease, lease)
        history.put(old_record, record)

        previous_record = old_record if op.prev else None
        return new_tuple(key_ops.PutOpResult, (record[MOD_REVISION], record[VERSION], previous_record))

    @key_ops.PutWithTtlOp.handler(_handlers)
    def _put_with_ttl(self, op: key_ops.PutWithTtlOp) -> key_ops.PutWithTtlResult:
        key = op.key
        value = op.value
        ttl_ms = op.ttl_ms

        self._check_not_reserved(key)
        old_record = self.history.records.get(key)
        previous_record = old_record if op.prev else None

        lease = find_lease_renewed_by_put(self.history, self.leases, key, value)
        if old_record is not None and lease is not None:
            self.leases.renew(lease, ttl_ms, self.cluster_ms)
            self._record_ttl_owner(lease.id)
            return key_ops.PutWithTtlResult(
                old_record[MOD_REVISION], old_record[VERSION], previous_record, renewed=True
            )

        self._check_space()
        lease_id = self._set_key_ttl(key, old_record, ttl_ms)
        revision, version = self._write_record(key, old_record, value, lease_id)
        return key_ops.PutWithTtlResult(revision, version, previous_record, renewed=False)

    @key_ops.DeleteOp.handler(_handlers)
    def _delete(self, op: key_ops.DeleteOp) -> key_ops.DeleteResult:
        self._check_not_reserved(op.key)
        if op.key not in self.history.records:
            return key_ops.DeleteResult(removed_count=0, previous=None)
        (old_record,) = self._delete_keys((op.key,), self.history.revision + 1)
        return key_ops.DeleteResult(removed_count=1, previous=old_record if op.prev else None)

    @key_ops.DeletePrefixOp.handler(_handlers)
    def _delete_prefix(self, op: key_ops.DeletePrefixOp) -> RemovedResult:
        keys = self.reserved.unreserved_keys(self.history, *prefix_range(op.prefix))
        self._delete_keys(keys, self.history.revision + 1)
        return RemovedResult(len(keys))

    @key_ops.CompareAndSwapOp.handler(_handlers)
    def _compare_and_swap(self, op: key_ops.CompareAndSwapOp) -> key_ops.CompareAndSwapResult:
        key = op.key
        expected = op.expected
        ttl_ms = op.ttl_ms
        self._check_not_reserved(key)

        old_record = self.history.records.get(key)
        if old_record is None:
            if expected is not None:
                return key_ops.CompareAndSwapResult(succeeded=False, mod_revision=0, version=0, current=None)
        elif expected is None or expected != old_record[VALUE if type(expected) is bytes else MOD_REVISION]:
            return key_ops.CompareAndSwapResult(
                succeeded=False, mod_revision=old_record[MOD_REVISION], version=old_record[VERSION], current=old_record
            )

        self._check_space()
        if ttl_ms:
            lease_id = self._set_key_ttl(key, old_record, ttl_ms)
        else:
            lease_id = 0
            if old_record is not None and old_record[LEASE]:
                if ttl_ms is OMITTED and self.feature_level >= features.LEASE_PROTECTION:
                    raise leased_key_error(key)
                self.leases.detach(old_record[LEASE], key)
        revision, version = self._write_record(key, old_record, op.new, lease_id)
        return key_ops.CompareAndSwapResult(succeeded=True, mod_revision=revision, version=version, current=None)

    @key_ops.AllocateIdOp.handler(_handlers)
    def _allocate_id(self, op: key_ops.AllocateIdOp) -> key_ops.AllocateIdResult:
        key = op.key
        counter_mark_key = self.reserved.counter_mark_key(op.counter)
        records = self.history.records
        if counter_mark_key is not None and counter_mark_key not in records:
            # A new counter writes two keys: the counter and its mark.
            (step_result,) = self._apply_txn(TxnOp(compare=(), then=(op.to_step(),))).step_results or ()
            return op.read_result(step_result)

        self._check_space()
        old_record = records.get(key)
        first_id, value = allocate_id_block(old_record, op.count, self.new_counter_value)
        self._write_record(key, old_record, value, 0)
        return key_ops.AllocateIdResult(first_id)

    @key_ops.AdvanceCounterOp.handler(_handlers)
    def _advance_counter(self, op: key_ops.AdvanceCounterOp) -> key_ops.AdvanceCounterResult:
        exists = self.reserved.covers(self.history, op.key)
        old_value = int(self.history.records[op.key][VALUE] or 0) if exists else self.new_counter_value
        skipped_count = max(0, op.last_id - old_value)
        if skipped_count or not exists:
            self._allocate_id(key_ops.AllocateIdOp(op.counter, skipped_count))
        return key_ops.AdvanceCounterResult(old_value + skipped_count)

    @TxnOp.handler(_handlers)
    def _apply_txn(self, op: TxnOp) -> TxnResult:
        txn_draft = TxnDraft(self.history, self.feature_level, self.wall_ms, self.new_counter_value, self.lock_index)
        succeeded = txn_draft.evaluate_conditions(op.compare)
        steps = op.then if succeeded else op.else_
        self.applied_work += len(op.compare) + len(steps)
        if txn_steps_consume_quota(steps):
            self._check_space()
        results = txn_draft.execute_steps(steps)
        for key, lease in txn_draft.leased_puts:
            self._lease_access().check_can_put(key, lease)

        # No rejection is possible from here on.
        revision = self.history.revision + 1
        for change_count, (change, record) in enumerate(txn_draft.changes.items(), 1):
            if not change_count % PROGRESS_INTERVAL_KEYS:
                self.history.report_progress()
            if record is None:
                self._delete_keys(txn_draft.deleted_keys(change), revision)
            else:
                old_record = self.history.records.get(record[KEY])
                old_lease = 0 if old_record is None else old_record[LEASE]
                if old_lease or record[LEASE]:
                    self.leases.move_key_between_leases(record[KEY], old_lease, record[LEASE])
                self.history.put(old_record, record)
        return TxnResult(succeeded, results)

    @lease_ops.LockOp.handler(_handlers)
    def _enqueue_lock_waiter(self, op: lease_ops.LockOp) -> lease_ops.LockResult:
        """Add this lease's key to the lock's queue unless it is already there. The responding node does the waiting."""
        name = op.name
        lease = op.lease
        value = op.value
        client_seen_revision = op.seen
        self._lease_access().check_can_attach_keys(lease)

        key = waiter_key(name, lease)
        if key_size(key) > MAX_KEY_BYTES:
            # The limit on the name's length leaves space only for lease IDs that the store generates.
            raise RequestTooLarge
        self._check_not_reserved(key)

        old_record = self.history.records.get(key)
        attached_lease = 0 if old_record is None else old_record[LEASE]
        if self.feature_level >= features.LOCK_KEY_COLLISIONS and is_key_collision(key, attached_lease, lease):
            # After this error, the clients of every release queue again with a new lease.
            raise LeaseNotFound(details=LOCK_KEY_COLLISION)

        if old_record is None or attached_lease != lease or self._should_replace_lock_value(old_record, op):
            self._check_space()
            if old_record is None:
                if client_seen_revision and self.history.may_have_deleted_key_since(key, client_seen_revision):
                    # The client may have left the queue since it sent this, and would hold the lock unknowingly.
                    raise Timeout
                check_queue_capacity(self.history, name)
            self.leases.move_key_between_leases(key, attached_lease, lease)
            self._write_record(key, old_record, value, lease)
        return lease_ops.LockResult(fencing_token=self.history.records[key][CREATE_REVISION])

    def _should_replace_lock_value(self, record: Record, op: lease_ops.LockOp) -> bool:
        """Lock requests have no serial, so a delayed duplicate must not undo a value that the holder has written."""
        is_overtaken = self.feature_level >= features.LOCK_VALUE_PROTECTION and 0 < op.seen < record[MOD_REVISION]
        return record[VALUE] != op.value and not is_overtaken

    @key_ops.CompactOp.handler(_handlers)
    def _compact(self, op: key_ops.CompactOp) -> key_ops.CompactResult:
        self.history.check_revision_not_compacted(op.revision)
        if op.strict and op.revision == self.history.compaction_revision:
            raise Compacted(details=op.revision)
        self.history.compact(op.revision)
        self._audit_new_revisions(REQUEST)
        self.audit.compact(op.revision)
        return key_ops.CompactResult(op.revision)

    @cluster_ops.AlarmOp.handler(_handlers)
    def _set_alarm(self, op: cluster_ops.AlarmOp) -> cluster_ops.AlarmResult:
        return cluster_ops.AlarmResult(self.alarms.set_alarm(op.member, op.kind, op.active))

    @cluster_ops.QuotaSetOp.handler(_handlers)
    def _set_quota(self, op: cluster_ops.QuotaSetOp) -> cluster_ops.QuotaSetResult:
        previous_quota_bytes = self.quota_bytes
        self._store_quota(op.quota_bytes)
        return cluster_ops.QuotaSetResult(previous_quota_bytes, self.quota_used_bytes)

    @user_ops.UserSetOp.handler(_handlers)
    def _set_user(self, op: user_ops.UserSetOp) -> user_ops.UserRecordResult:
        user = self.users.with_permissions(op.name, read=op.read, write=op.write, admin=op.admin, snapshot=op.snapshot)
        return user_ops.UserRecordResult(self._write_user(op.name, user))

    @user_ops.UserRemoveOp.handler(_handlers)
    def _remove_user(self, op: user_ops.UserRemoveOp) -> RemovedResult:
        name = op.name
        had_account = self.users.accounts.remove(name)
        if name in self.users.by_name:
            self._delete_keys(self._user_record_keys(name), self.history.revision + 1)
        elif not had_account:
            return RemovedResult(0)
        self.users.replace(name, None)
        return RemovedResult(1)

    def _change_accounts(self, op: user_ops.AccountOp) -> EmptyResult:
        self.users.change_accounts(op)
        return EmptyResult()

    _handlers.update(dict.fromkeys(user_ops.ACCOUNT_OPERATIONS, _change_accounts))

    @user_ops.UserKeyAddOp.handler(_handlers)
    def _add_access_key(self, op: user_ops.UserKeyAddOp) -> user_ops.UserRecordResult:
        self._check_space()
        user = self.users.with_key(op.name, key_owner=op.holder, key=op.key)
        return user_ops.UserRecordResult(self._write_user(op.name, user))

    @user_ops.UserKeyRemoveOp.handler(_handlers)
    def _remove_access_key(self, op: user_ops.UserKeyRemoveOp) -> RemovedResult:
        user = self.users.without_key(op.name, key_owner=op.holder)
        if user is None:
            return RemovedResult(0)
        self._write_user(op.name, user)
        return RemovedResult(1)

    @user_ops.UserCopiesOp.handler(_handlers)
    def _set_user_copies(self, op: user_ops.UserCopiesOp) -> user_ops.UserCopiesResult:
        history = self.history
        user_names = self.users.by_name
        if op.enabled:
            if self.feature_level >= features.NO_USER_COPIES:
                raise InvalidArgument(details=NO_USER_COPIES)
            self._check_space()
            self.has_user_copies = True
            return user_ops.UserCopiesResult(create_user_record_copies(history, user_names, self.wall_ms))

        copy_keys = find_user_record_copies(history, user_names) if self.has_user_copies else []
        self.has_user_copies = False
        deleted_copies = self._delete_keys(copy_keys, history.revision + 1)
        return user_ops.UserCopiesResult(len(deleted_copies))

    @lease_ops.ExpireOp.handler(_handlers)
    def _expire_leases(self, op: lease_ops.ExpireOp) -> lease_ops.ExpireResult:
        expired_count = 0
        for lease_id, generation in op.leases:
            lease = self.leases.get(lease_id)
            # The expiry is stale if the lease was renewed or removed since the leader proposed it. It is premature if
            # the leader's estimate of cluster time was ahead.
            if lease is None or lease.generation != generation or lease.deadline_ms > self.cluster_ms:
                continue
            self._delete_lease(lease, EXPIRY)
            expired_count += 1
        return lease_ops.ExpireResult(expired_count)

    # ---------------------------------------------------------------- leases

    @lease_ops.LeaseGrantOp.handler(_handlers)
    def _lease_grant(self, op: lease_ops.LeaseGrantOp) -> lease_ops.LeaseGrantResult:
        self._check_space()
        if op.id and self.leases.get(op.id) is not None:
            raise LeaseExists(details=op.id)
        lease_id = self.leases.grant(op.ttl_ms, self.cluster_ms, self._lease_access().owner, op.id)
        return lease_ops.LeaseGrantResult(lease_id)

    @lease_ops.LeaseKeepAliveOp.handler(_handlers)
    def _lease_keep_alive(self, op: lease_ops.LeaseKeepAliveOp) -> lease_ops.LeaseKeepAliveResult:
        leases = list(map(self._lease_access().find, op.leases))
        for lease in filter(None, leases):
            self.leases.renew(lease, lease.ttl_ms, self.cluster_ms)
        return lease_ops.LeaseKeepAliveResult(tuple([0 if lease is None else lease.ttl_ms for lease in leases]))

    @lease_ops.LeaseRevokeOp.handler(_handlers)
    def _lease_revoke(self, op: lease_ops.LeaseRevokeOp) -> RemovedResult:
        lease = self._lease_access().get(op.lease)
        key_count = len(lease.keys)
        self._delete_lease(lease, REVOCATION)
        return RemovedResult(key_count)

    @lease_ops.LeaseTimeToLiveOp.handler(_handlers)
    def _lease_time_to_live(self, op: lease_ops.LeaseTimeToLiveOp) -> lease_ops.LeaseTimeToLiveResult:
        """Return a lease's TTL. This read goes through the log, because only entries carry the current cluster time."""
        lease = self._lease_access().get(op.lease, READ if op.keys else None, is_read_only=True)
        keys = lease.keys if op.keys else ()
        _, max_bytes = read_limits(self.feature_level)
        may_be_too_large = MAX_UTF8_CHARACTER_BYTES * sum(map(len, keys)) > max_bytes
        if may_be_too_large and any(total_bytes > max_bytes for total_bytes in accumulate(map(key_size, keys))):
            raise RequestTooLarge

        _, ttl_ms, remaining_ms, key_count = self._describe_lease(lease)
        return lease_ops.LeaseTimeToLiveResult(ttl_ms, remaining_ms, key_count, tuple(sorted(keys)))

    @lease_ops.LeaseListOp.handler(_handlers)
    def _lease_list(self, op: lease_ops.LeaseListOp) -> lease_ops.LeaseListResult:
        leases = self._lease_access().list_page(op.first)
        return lease_ops.LeaseListResult(tuple([tuple(self._describe_lease(lease)) for lease in leases]))

    def _describe_lease(self, lease: LeaseState) -> lease_ops.LeaseRow:
        return lease_ops.LeaseRow(lease.id, lease.ttl_ms, max(0, lease.deadline_ms - self.cluster_ms), len(lease.keys))

    def _lease_access(self) -> LeaseAccess:
        return LeaseAccess(
            self.leases, self.users, self._current_session_id, self.feature_level, self.history.report_progress
        )

    def _delete_lease(self, lease: LeaseState, cause: int) -> None:
        """Delete a lease, and all of its keys in one revision."""
        self._audit_new_revisions(REQUEST)
        self.history.delete(sorted(lease.keys), self.history.revision + 1)
        self._audit_new_revisions(cause)
        self.leases.drop(lease)

    # ---------------------------------------------------------------- internal commands of the nodes

    @cluster_ops.DigestOp.handler(_handlers)
    def _record_digest_request(self, _op: cluster_ops.DigestOp) -> cluster_ops.DigestResult:
        self.digests.record_request(self.applied_index)
        return cluster_ops.DigestResult(self.applied_index)

    @cluster_ops.DigestReportOp.handler(_handlers)
    def _record_digest_report(self, op: cluster_ops.DigestReportOp) -> EmptyResult:
        """Record a digest report. It is attributed to the batch's origin, because a node reports only its own state."""
        self.digests.record_report(op.index, self._origin_node_id, Report(op.format, op.sha256), op.feature_level)
        return EmptyResult()

    @cluster_ops.AnnounceOp.handler(_handlers)
    def _record_node_announcement(self, op: cluster_ops.AnnounceOp) -> EmptyResult:
        """Record the etcd client URL of the batch's origin node, and whether that node is exposed."""
        self.etcd_urls.pop(self._origin_node_id, None)
        if op.etcd_url:
            self.etcd_urls[self._origin_node_id] = op.etcd_url

        self.users.accounts.exposed_members.discard(self._origin_node_id)
        if op.exposed:
            self.users.accounts.exposed_members.add(self._origin_node_id)
        return EmptyResult()

    @cluster_ops.QuotaInitOp.handler(_handlers)
    def _init_quota(self, op: cluster_ops.QuotaInitOp) -> EmptyResult:
        """Store a member's setting, unless an admin or another member has stored a quota first."""
        if not self.stored_quota_bytes:
            self._store_quota(op.quota_bytes)
        return EmptyResult()

    @cluster_ops.RaiseFeatureLevelOp.handler(_handlers)
    def _raise_feature_level(self, op: cluster_ops.RaiseFeatureLevelOp) -> EmptyResult:
        """Raise the cluster's feature level.

        Later entries may use features of the new level, so a node whose release does not support it stops here.
        """
        self._audit_new_revisions(REQUEST)
        self.upgrade_feature_level(op.level)
        return EmptyResult()

    @cluster_ops.ConfirmFeatureLevelOp.handler(_handlers)
    def _confirm_feature_level(self, _op: cluster_ops.ConfirmFeatureLevelOp) -> EmptyResult:
        self.unconfirmed_members.discard(self._origin_node_id)
        return EmptyResult()

    @cluster_ops.RejectOp.handler(_handlers)
    def _reject(self, op: cluster_ops.RejectOp) -> EmptyResult:
        raise limit_error(op)

    # ---------------------------------------------------------------- shared by commands

    def _check_not_reserved(self, key: AnyKey) -> None:
        if self.reserved.covers(self.history, key):
            raise InvalidArgument(details=RESERVED_KEY)

    def _check_space(self) -> None:
        if self._is_store_full:
            raise NoSpace
        if self.alarms.is_out_of_space:
            raise NoSpace(details=ALARM_ACTIVE)

    def _store_quota(self, quota_bytes: int) -> None:
        """Change the quota, also for the remaining commands of the current entry."""
        self.stored_quota_bytes = quota_bytes
        self._is_store_full = self.is_full

    def _set_key_ttl(self, key: AnyKey, old_record: Record | None, ttl_ms: int) -> int:
        """Return the ID of the key's private lease, which shares the key object with the records."""
        lease_id = 0
        if old_record is not None:
            key = old_record[KEY]
            lease_id = old_record[LEASE]
        lease_id = self.leases.set_key_ttl(key, lease_id, ttl_ms, self.cluster_ms)
        self._record_ttl_owner(lease_id)
        return lease_id

    def _record_ttl_owner(self, lease_id: int) -> None:
        if self.feature_level >= features.PRIVATE_LEASE_OWNERS:
            self.leases.set_private_owner(lease_id, self._lease_access().owner)

    def _write_record(self, key: AnyKey, old_record: Record | None, value: bytes, lease: int) -> tuple[int, int]:
        """Write `value` at the next revision; returns (revision, version)."""
        history = self.history
        record = next_version(old_record, key, value, history.revision + 1, lease, self.wall_ms)
        history.put(old_record, record)
        return record[MOD_REVISION], record[VERSION]

    def _user_record_keys(self, name: str) -> list[AnyKey]:
        if self.feature_level < features.OPTIONAL_USER_COPIES:
            return self.reserved.user_record_keys(self.history, name)
        if self.has_user_copies:
            return user_record_keys_to_write(self.history, name)
        return [arguments.USERS_PREFIX + name]

    def _write_user(self, name: str, user: User) -> int:
        """Write a user's record and return the revision. A full store allows this, so permissions can be revoked."""
        history = self.history
        revision = self.history.revision + 1
        for key in self._user_record_keys(name):
            old_record = history.records.get(key)
            history.put(old_record, next_version(old_record, key, user.to_json(), revision, 0, self.wall_ms))
        self.users.replace(name, user)
        return revision

    def _delete_keys(self, keys: Sequence[AnyKey], revision: int) -> list[Record]:
        old_records = self.history.delete(keys, revision)
        for old_record in old_records:
            if old_record[LEASE]:
                self.leases.detach(old_record[LEASE], old_record[KEY])
        return old_records

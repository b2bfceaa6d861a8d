"""Generated from `aio/store.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The synchronous client, `MetadataStore`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from functools import partial
from types import CoroutineType
from typing import Any, Literal, SupportsIndex, TypeVar, overload

from danube_raft.client.core import comparison, operation, pipeline
from danube_raft.client.core.backlog import BulkBacklog, IncompleteReporter
from danube_raft.client.core.call import Call
from danube_raft.client.core.comparison import RequestSequence
from danube_raft.client.core.final_errors import uncertain_member_change_error
from danube_raft.client.core.link import ITEMS_PER_YIELD, now_ms
from danube_raft.client.core.operation import (
    NodeDigest,
    NodeName,
    Paths,
    Progress,
    Request,
    SnapshotInfo,
    build_request,
    build_request_without_result,
)
from danube_raft.client.core.pipeline import Job, Pipeline
from danube_raft.client.core.prefix_ranking import PrefixRanking
from danube_raft.client.core.retry_policy import RETRYABLE_ERRORS
from danube_raft.client.record import (
    AuditRecord,
    Event,
    LeaseInfo,
    LockInfo,
    MetaOptions,
    PutResult,
    QueuePosition,
    Record,
    RevisionsBefore,
    SwapResult,
    VersionedValue,
    lease_id,
)
from danube_raft.client.runtime.claim import Claim
from danube_raft.client.sync.channel import Items, run_in_thread, sleep_ms
from danube_raft.client.sync.election import Election
from danube_raft.client.sync.leadership import LeadershipHandle
from danube_raft.client.sync.lease import Lease, Lock
from danube_raft.client.sync.managed import finish_callback
from danube_raft.client.sync.mirror import Connection, Mirror
from danube_raft.client.sync.reader import InputReader
from danube_raft.client.sync.requests import Consistency, StoreBase
from danube_raft.client.transaction import Outcome, Txn
from danube_raft.client.value import JSON
from danube_raft.errors import (
    ClusterIdMismatch,
    Compacted,
    DanubeRaftError,
    Incomplete,
    InvalidArgument,
    NoConnection,
    PermissionDenied,
    Rejected,
    TooManyOperations,
    Uncertain,
)
from danube_raft.wire.arguments import USERS_PREFIX
from danube_raft.wire.audit_operations import AuditOp, RevisionsBeforeOp
from danube_raft.wire.client import LINEARIZABLE, SESSION, STALE
from danube_raft.wire.cluster_operations import (
    ChangeMembersOp,
    DiagnosticsOp,
    DigestOp,
    MemberReportOp,
    MembersOp,
    StatusOp,
    UsageOp,
)
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.entry import MemberChangeRecord
from danube_raft.wire.key_operations import AdvanceCounterOp, AllocateIdOp, CompactOp, DeleteOp, DeletePrefixOp, RangeOp
from danube_raft.wire.limits import MAX_AUDIT_REVISIONS
from danube_raft.wire.status import (
    MemberChangeProgress,
    MemberStatus,
    NodeDiagnostics,
    NodeStatus,
    NodeUsage,
    PrefixSize,
    QuotaStatus,
)
from danube_raft.wire.user_operations import (
    AuthDisableOp,
    AuthEnableOp,
    RoleAddOp,
    RoleGrantOp,
    RoleRemoveOp,
    RoleRevokeOp,
    UserCopiesOp,
    UserCreateOp,
    UserGrantRoleOp,
    UserKeyAddOp,
    UserKeyRemoveOp,
    UserPasswordOp,
    UserRemoveOp,
    UserRevokeRoleOp,
    WhoamiOp,
)

T = TypeVar("T")
MAX_MIRROR_BYTES = 256 << 20
"""Default memory limit of a mirror."""


class MetadataStore(StoreBase):
    """A client for a danube-raft cluster, with automatic retries and failover between nodes.

    The client connects on its first request. Use it as a context manager, or call `close` after use. Retried
    writes are deduplicated (see docs/concepts/guarantees.md).

    Keys are strings or bytes. Values are encoded as JSON unless `codec` or `raw` is given. Methods with a `consistency`
    argument use it in place of the client's default. Reads with a `revision` argument see the store as of that
    revision, and raise `Compacted` if it has been compacted or `FutureRevision` if it does not exist yet.

    Any request can raise `Rejected` (it was not applied), `Uncertain` (a write may have been applied) or `Fatal` (a
    node or its data is unusable), or one of their subclasses in `danube_raft.errors`.

    Args:
        endpoints: Client addresses of the nodes, as `"host:port,host:port"` or a sequence of `"host:port"`. The client
            discovers the other members of the cluster automatically.
        timeout_ms: Timeout of each request in milliseconds, including all retries.
        consistency: Default consistency level of reads. `"linearizable"` reflects every write that was acknowledged
            before the read started, and requires a quorum. `"session"` reads a node's local state, but never returns
            data older than this client has already read or written. `"stale"` reads a node's local state, however far
            it lags.
        codec: An object with the methods `encode(value) -> bytes` and `decode(data)`. The default encodes JSON.
        raw: Store and return values as bytes. Overrides `codec`.
        key: The text of an access key. Mutually exclusive with `key_file`.
        key_file: Path of an access key file. If neither `key` nor `key_file` is given, the client tries the environment
            variables `DANUBE_RAFT_KEY` and `DANUBE_RAFT_KEY_FILE`, then the file `~/.config/danube-raft/key`. Without
            an access key, the connection is unencrypted. `key_file=""` forces an unencrypted connection.

    Raises:
        InvalidArgument: An argument is invalid.
        ConfigInvalid: The access key is malformed, or its file cannot be used.
    """

    # ---------------------------------------------------------------- reads

    @overload
    def get(
        self,
        key: str | bytes,
        option: Literal[MetaOptions.NONE, MetaOptions.WITH_PREV_KEY] = ...,
        *,
        revision: int | None = ...,
        consistency: Consistency = ...,
    ) -> Record | None: ...

    @overload
    def get(
        self,
        key: str | bytes,
        option: Literal[MetaOptions.WITH_PREFIX],
        *,
        revision: int | None = ...,
        consistency: Consistency = ...,
    ) -> list[Record]: ...

    def get(
        self,
        key: str | bytes,
        option: MetaOptions = MetaOptions.NONE,
        *,
        revision: int | None = None,
        consistency: Consistency = None,
    ) -> Record | list[Record] | None:
        """Return the record of a key, or None if the key does not exist.

        Args:
            key: The key to read.
            option: With `MetaOptions.WITH_PREFIX`, treat `key` as a prefix and return a list, like `get_prefix`.
            revision: Revision to read at. Defaults to the current revision.
            consistency: Consistency level. Defaults to the client's level.
        """
        operation.check_option(option)
        if option is MetaOptions.WITH_PREFIX:
            return self.get_prefix(key, revision=revision, consistency=consistency)
        return self._send(operation.get(self._codec, key, revision), consistency)

    def get_prefix(
        self,
        prefix: str | bytes,
        *,
        limit: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> list[Record]:
        """Return the records whose keys start with `prefix`, in key order and from a single revision.

        Args:
            prefix: The key prefix. An empty prefix matches all keys.
            limit: Maximum number of records to return.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.
        """
        query = RangeOp(prefix=prefix, limit=limit, revision=revision, keys_only=keys_only, reverse=reverse)
        return self._list_records(query, consistency)

    def range(
        self,
        start: str | bytes,
        end: str | bytes | None,
        *,
        limit: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> list[Record]:
        """Return the records with `start <= key < end`, in key order and from a single revision.

        Args:
            start: First key of the range, inclusive.
            end: End of the range, exclusive. None means no upper bound.
            limit: Maximum number of records to return.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.
        """
        query = RangeOp(start=start, end=end, limit=limit, revision=revision, keys_only=keys_only, reverse=reverse)
        return self._list_records(query, consistency)

    def pages(
        self,
        prefix: str | bytes,
        *,
        page_size: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency = None,
    ) -> Generator[list[Record], None, None]:
        """Yield the records whose keys start with `prefix`, one page at a time. All pages are from the same revision.

        Use this instead of `get_prefix` when the result is too large to hold in memory.

        Args:
            prefix: The key prefix. An empty prefix matches all keys.
            page_size: Maximum number of records per page. Defaults to the node's limit.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.

        Raises:
            Compacted: The revision was compacted before the last page was read.
        """
        query = RangeOp(prefix=prefix, limit=page_size, revision=revision, keys_only=keys_only, reverse=reverse)
        with closing(self._iter_pages(operation.list_records(self._codec, query), consistency)) as pages:
            for page in pages:
                yield page.items

    def keys(
        self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency = None
    ) -> list[str]:
        """Return the keys that start with `prefix`, in order. `revision` and `consistency` work as in `get`."""
        records = self.get_prefix(prefix, revision=revision, keys_only=True, consistency=consistency)
        return [record.key for record in records]

    def count(self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency = None) -> int:
        """Return the number of keys that start with `prefix`. `revision` and `consistency` work as in `get`."""
        request = operation.count_keys(RangeOp(prefix=prefix, revision=revision))
        return sum([page_count for page in self._iter_pages(request, consistency) for page_count in page.items])

    def get_children(
        self, path: str | bytes, *, revision: int | None = None, consistency: Consistency = None
    ) -> list[str]:
        """Return the full keys of all descendants of `path`, treating `/` as the separator.

        For example, `/a` matches `/a/b` and `/a/b/c`, but not `/ab`. `revision` and `consistency` work as in `get`.
        """
        request = operation.get_children(path, revision)
        return [key for page in self._iter_pages(request, consistency) for key in page.items]

    def get_childrens(self, path: str | bytes) -> list[str]:
        """Call `get_children`. This alias matches the method name in Danube's Rust `MetadataStore` trait."""
        return self.get_children(path)

    def get_bulk(
        self, prefix: str | bytes, *, revision: int | None = None, consistency: Consistency = None
    ) -> list[VersionedValue]:
        """Return the key, undecoded value and version of every key that starts with `prefix`.

        `revision` and `consistency` work as in `get`.
        """
        request = operation.get_bulk(prefix, revision)
        return [entry for page in self._iter_pages(request, consistency) for entry in page.items]

    def revision(self, *, consistency: Consistency = None) -> int:
        """Return the current revision of the store.

        By default, the revision includes every write that was acknowledged before the call.
        """
        call = self._call(operation.empty_read(), consistency)
        return call.revision

    def audit(self, revisions: Iterable[int], *, consistency: Consistency = None) -> dict[int, AuditRecord]:
        """Return the time, cause, user and client host of each revision. Only admins get users and hosts.

        The result omits a revision that is below the compaction revision, does not exist yet, or was stored by a
        release before 0.8.0.
        """
        unique_revisions = tuple(dict.fromkeys(revisions))
        records: list[AuditRecord] = []
        for start in range(0, len(unique_revisions), MAX_AUDIT_REVISIONS):
            op = AuditOp(revisions=unique_revisions[start : start + MAX_AUDIT_REVISIONS])
            rows = self._send(build_request(op, lambda result: result.rows), consistency)
            records += [as_named_tuple(AuditRecord, row) for row in rows]
        return {record.revision: record for record in records}

    def revisions_before(self, time_ms: int, *, consistency: Consistency = None) -> RevisionsBefore:
        """Find the revision that was current just before the Unix time `time_ms`, among those that `audit` returns."""
        request = build_request(RevisionsBeforeOp(time_ms=time_ms), lambda result: RevisionsBefore(*result))
        return self._send(request, consistency)

    # ---------------------------------------------------------------- writes

    def put(
        self,
        key: str | bytes,
        value: Any,
        option: MetaOptions = MetaOptions.NONE,
        *,
        prev: bool = False,
        lease: SupportsIndex = 0,
        keep_lease: bool | None = None,
    ) -> PutResult:
        """Set the value of a key.

        Args:
            key: The key to write.
            value: The value, which the client's codec encodes.
            option: `MetaOptions.WITH_PREV_KEY` is equivalent to `prev=True`.
            prev: Return the previous record in `PutResult.previous`.
            lease: A lease or lease ID. The key is deleted when the lease expires or is revoked.
            keep_lease: True keeps the key's lease or TTL, if it has one. The key must then exist, so that an expired
                key does not return as a permanent one. False makes the key permanent.

        Returns:
            The revision of the write and the new version of the key.

        Raises:
            InvalidArgument: The key has a lease or TTL, and neither `lease` nor `keep_lease` was given.
            LeaseNotFound: The lease does not exist.
        """
        return self._send(operation.put(self._codec, key, value, option, prev, lease, keep_lease))

    def put_with_ttl(self, key: str | bytes, value: Any, ttl_ms: int, *, prev: bool = False) -> PutResult:
        """Set the value of a key that expires unless it is written again.

        Writing the same value again only renews the TTL: it creates no new version and no watch event.

        Args:
            key: The key to write.
            value: The value, which the client's codec encodes.
            ttl_ms: Time to live in milliseconds.
            prev: Return the previous record in `PutResult.previous`.

        Returns:
            The revision and version of the key, and whether the write only renewed the TTL.
        """
        return self._send(operation.put_with_ttl(self._codec, key, value, ttl_ms, prev))

    def delete(self, key: str | bytes) -> int:
        """Delete a key, and return the number of deleted keys (0 or 1)."""
        return self._send(build_request(DeleteOp(key=key), lambda result: result.removed_count, min_args=1))

    def delete_prefix(self, prefix: str | bytes, *, atomic: bool = True) -> int:
        """Delete all keys that start with `prefix`, and return the number of deleted keys.

        Args:
            prefix: The prefix of the keys.
            atomic: With False, more than `delete_max_keys` keys (a node setting) are deleted in several revisions,
                which readers can see. That can take a minute, so the timeout restarts whenever the node reports
                progress.

        Raises:
            KeyEmpty: The prefix is empty.
            TooManyOperations: The delete is atomic and has more than `delete_max_keys` keys. Nothing was deleted.
        """
        op = DeletePrefixOp(prefix=prefix)
        try:
            return self._send(build_request(op, lambda result: result.removed_count))
        except TooManyOperations:
            if atomic:
                raise
        # Nodes of 0.11.0 reject `in_steps`. After this error, the cluster has none.
        return self._send(build_request(op._replace(in_steps=True), lambda result: result.removed_count))

    def compare_and_swap(
        self,
        key: str | bytes,
        expected: Any,
        new: Any,
        *,
        ttl_ms: int | None = None,
        lease: SupportsIndex = 0,
        keep_lease: bool | None = None,
    ) -> SwapResult:
        """Atomically set the value of a key if its current state matches `expected`.

        JSON values are compared after decoding: `1` equals `1.0` but not `true`, and the order of object members is
        ignored. With any other codec, the encoded bytes are compared.

        Args:
            key: The key to write.
            expected: The expected value, None if the key must not exist, or `Revision(n)` if its `mod_revision` must
                be `n`.
            new: The new value.
            ttl_ms: Time to live of the key in milliseconds.
            lease: A lease or lease ID to attach the key to, instead of `ttl_ms`.
            keep_lease: Whether to keep the key's lease or TTL, as in `put`.

        Returns:
            A result that is true if the new value was stored, and otherwise contains the current record.

        Raises:
            InvalidArgument: The key matches and has a lease or TTL, and none of the last three arguments was given.
        """
        return self._run_request_sequence(
            comparison.compare_and_swap(self._codec, key, expected, new, ttl_ms, lease, keep_lease)
        )

    def allocate_monotonic_id(self, counter: str, count: int = 1) -> int:
        """Allocate `count` consecutive IDs from the named counter, and return the first. IDs are never reused."""
        op = AllocateIdOp(counter=counter, count=count)
        return self._send(build_request(op, lambda result: result.first_id))

    def advance_counter(self, counter: str, last_id: int) -> int:
        """Skip the IDs of the named counter up to `last_id`, and return its value, which never decreases.

        `last_id` is at most 2^52.
        """
        op = AdvanceCounterOp(counter=counter, last_id=last_id)
        return self._send(build_request(op, lambda result: result.last_id))

    def txn(self, what: Txn) -> Outcome:
        """Run a transaction: evaluate its conditions, and apply one branch atomically in a single revision.

        Values are compared as in `compare_and_swap`.

        Args:
            what: The transaction, built with `when(…).then(…).otherwise(…)`.

        Returns:
            An outcome that is true if all conditions held, with the result of each step of the branch that ran.
        """
        return self._run_request_sequence(comparison.transact(self._codec, what))

    def compact(self, revision: int) -> int:
        """Discard the history before `revision`, and return the resulting compaction revision.

        Afterwards, the oldest readable revision is `revision`, and watches can start at `revision + 1` or later.
        """
        return self._send(build_request(CompactOp(revision=revision), lambda result: result.revision))

    def _run_request_sequence(self, request_sequence: RequestSequence[T]) -> T:
        """Send the requests of a sequence to a single cluster, under one shared deadline."""
        deadline = now_ms() + self._timeout_ms
        next_request: Callable[[], Request[Any]] = partial(next, request_sequence)
        cluster_id = 0

        while True:
            try:
                request = next_request()
            except StopIteration as stop:
                result: T = stop.value
                return result

            remaining_ms = round(deadline - now_ms())
            if remaining_ms < 1:
                raise comparison.contention_error(self._timeout_ms)
            try:
                call = self._call(request, SESSION, timeout_ms=remaining_ms, cluster_id=cluster_id)
            except Compacted as error:
                next_request = partial(request_sequence.throw, error)
                continue
            cluster_id = call.cluster_id
            next_request = partial(request_sequence.send, (request.decode(call.fields), call.revision))

    # ---------------------------------------------------------------- bulk reads and writes

    def put_many(
        self,
        items: Mapping[Any, Any] | Items[tuple[str | bytes, Any]],
        *,
        lease: SupportsIndex = 0,
        keep_lease: bool | None = None,
        on_result: Callable[[Any, PutResult], object] | None = None,
        on_error: Callable[[Any, DanubeRaftError], object] | None = None,
        on_incomplete: Callable[[Incomplete], object] | None = None,
    ) -> int:
        """Write many keys with pipelined requests.

        The call is not atomic. Each put is applied exactly once and has its own timeout. Puts of the same key are
        applied in input order, and puts of different keys in any order. Callbacks are called in input order. Each
        value is encoded as soon as the iterable yields it.

        Args:
            items: A mapping, or an iterable of `(key, value)` pairs of any length.
            lease: A lease or lease ID to attach all keys to.
            keep_lease: Whether to keep the lease or TTL of each key, as in `put`.
            on_result: Called as `on_result(item, result)` for each successful put.
            on_error: Called as `on_error(item, error)` for each failed put, after which the call continues. Without it,
                the first failure stops the call once the puts in flight have completed.
            on_incomplete: Called once before any exception leaves the call, including a cancellation or
                `KeyboardInterrupt`. It receives an `Incomplete` with every item that was taken from the input and not
                yet reported. It must be a regular function.

        Returns:
            The number of successful puts.

        Raises:
            Incomplete: A put failed and there is no `on_error`, or the cluster became unavailable. If the cluster is
                unavailable before the first put, the underlying error is raised instead.
        """
        pairs = items.items() if isinstance(items, Mapping) else items
        backlog = BulkBacklog(partial(pipeline.prepare_put, self._codec, lease_id(lease), keep_lease))
        return self._write_many(pairs, backlog, on_result, on_error, on_incomplete)

    def txn_many(
        self,
        txns: Items[Txn],
        *,
        on_result: Callable[[Txn, Outcome], object] | None = None,
        on_error: Callable[[Txn, DanubeRaftError], object] | None = None,
        on_incomplete: Callable[[Incomplete], object] | None = None,
    ) -> int:
        """Run many independent transactions with pipelined requests.

        Each transaction is atomic and is applied exactly once. Transactions are applied in any order, even if they use
        the same keys. Callbacks are called in input order. The values of each transaction are encoded as soon as the
        iterable yields it.

        Args:
            txns: An iterable of transactions of any length.
            on_result: Called as `on_result(txn, outcome)` for each transaction that was applied.
            on_error: Called as `on_error(txn, error)` for each failed transaction, after which the call continues.
            on_incomplete: Called once with the unreported transactions if an exception ends the call, as in `put_many`.

        Returns:
            The number of transactions whose conditions held.

        Raises:
            Incomplete: The call stopped early, as in `put_many`.
        """
        backlog = BulkBacklog(partial(pipeline.prepare_txn, self._codec))
        return self._write_many(txns, backlog, on_result, on_error, on_incomplete)

    def get_many(
        self, keys: Items[str | bytes], *, revision: int | None = None, consistency: Consistency = None
    ) -> Generator[Record | None, None, None]:
        """Read many keys with pipelined requests, and yield the record of each key (or None) in input order.

        A failed read raises its error when the iteration reaches that key. To stop early, close the generator.

        Args:
            keys: An iterable of keys of any length.
            revision: Revision to read all keys at. Without it, the reads may observe different revisions.
            consistency: Consistency level. Defaults to the client's level.
        """
        backlog = BulkBacklog(partial(pipeline.prepare_get, self._codec, revision))
        consistency = self._consistency if consistency is None else consistency
        reader = self._create_input_reader(keys, backlog)
        with reader, closing(self._run_pipelined(reader, consistency, stops_at_error=True)) as results:
            for jobs in results:
                if isinstance(jobs, DanubeRaftError):
                    raise jobs
                for job in jobs:
                    if job.error is not None:
                        raise job.error
                    backlog.remove_oldest_item()
                    yield job.result

    def _write_many(
        self,
        items: Items[Any],
        backlog: BulkBacklog,
        on_result: Callable[[Any, Any], object] | None,
        on_error: Callable[[Any, DanubeRaftError], object] | None,
        on_incomplete: Callable[[Incomplete], object] | None,
    ) -> int:
        incomplete_reporter = IncompleteReporter(backlog, on_incomplete)
        try:
            with incomplete_reporter:
                reader = self._create_input_reader(items, backlog)
                stops_at_error = on_error is None
                with (
                    reader,
                    closing(self._run_pipelined(reader, SESSION, stops_at_error, is_write=True)) as results,
                ):
                    cause = _report_write_results(self, results, backlog, on_result, on_error)
                if cause is not None:
                    raise incomplete_reporter.build_error(cause)
                return backlog.success_count
        finally:
            if isinstance(incomplete_reporter.callback_result, CoroutineType):
                finish_callback(self, incomplete_reporter.callback_result)

    def _create_input_reader(self, items: Items[Any], backlog: BulkBacklog) -> InputReader:
        self._pool.check_usable()
        if isinstance(items, str | bytes | Txn):
            raise InvalidArgument(f"expected an iterable of items, not a single {type(items).__name__}")
        return InputReader(items, backlog)

    def _run_pipelined(
        self, reader: InputReader, consistency: str, stops_at_error: bool, is_write: bool = False
    ) -> Generator[list[Job] | DanubeRaftError, None, None]:
        """Yield the finished jobs in input order.

        If the cluster is unavailable, yield that error last; errors of the input are raised.
        """
        pool = self._pool
        session = pool.session
        serial_permits = pool.serial_permits
        cluster_id = 0

        def new_call(request: Request[Any], now: float, timeout_ms: int, claim: Claim | None) -> Call:
            if pool.owner.closed:
                pool.check_usable()
            return Call(
                session,
                self._endpoints,
                request.op,
                request.args,
                now,
                timeout_ms,
                consistency,
                cluster_id=cluster_id,
                claim=claim,
            )

        bulk_pipeline = Pipeline(new_call, serial_permits, self._timeout_ms, stops_at_error)
        while not bulk_pipeline.has_stopped_on_error:
            if not bulk_pipeline.queued_jobs:
                bulk_pipeline.queued_jobs.extend(reader.read_batch())
            if not bulk_pipeline.queued_jobs:
                return

            if is_write and self._endpoints.is_revision_old(now_ms()):
                self._refresh_revision(self._timeout_ms / 2)
            try:
                # An ordinary request finds the cluster and new members. All batches go to the cluster of the first one.
                # After a timeout it must reach a quorum, because a node without a leader still serves session reads.
                read_consistency = LINEARIZABLE if bulk_pipeline.has_timed_out else consistency
                read_call = self._call(operation.empty_read(), read_consistency, cluster_id=cluster_id)
                cluster_id = read_call.cluster_id
                bulk_pipeline.has_timed_out = False
                pool.run_pipeline(bulk_pipeline)
            except DanubeRaftError as error:
                if bulk_pipeline.has_started:
                    # A signal handler raised this error, so it does not describe the items.
                    raise
                yield error
                return

            finished_jobs = bulk_pipeline.pop_finished()
            for start_index in range(0, len(finished_jobs), ITEMS_PER_YIELD):
                if start_index:
                    sleep_ms(0)
                yield finished_jobs[start_index : start_index + ITEMS_PER_YIELD]

    # ---------------------------------------------------------------- leases and locks

    def lease_grant(self, ttl_ms: int, *, lease: SupportsIndex = 0) -> int:
        """Grant a lease, and return its ID. The caller must renew it with `lease_keep_alive`.

        When the lease expires, its keys are deleted. For a lease that is renewed automatically, use `lease`.

        Args:
            ttl_ms: Time to live in milliseconds.
            lease: The ID to use. With 0, the cluster assigns the next free ID.

        Raises:
            LeaseExists: The given ID is in use.
        """
        return self._send(operation.lease_grant(ttl_ms, lease_id(lease)))

    def lease_keep_alive(self, *leases: SupportsIndex) -> tuple[int, ...]:
        """Renew one or more leases for their full TTL.

        Returns:
            The TTL of each lease in milliseconds, counted from the start of this call.

        Raises:
            LeaseNotFound: Some leases do not exist. `details` lists their IDs. All other leases were renewed.
            PermissionDenied: One of the leases has a key that the user may not write. No lease was renewed.
        """
        return self._send(operation.lease_keep_alive(tuple(map(lease_id, leases))))

    def lease_revoke(self, lease: SupportsIndex) -> int:
        """Revoke a lease and delete its keys in a single revision. Return the number of deleted keys."""
        return self._send(operation.lease_revoke(lease_id(lease)))

    def lease_time_to_live(self, lease: SupportsIndex) -> LeaseInfo:
        """Return the TTL, remaining time and key count of a lease."""
        return self._send(operation.lease_time_to_live(lease_id(lease)))

    def lease_keys(self, lease: SupportsIndex) -> list[str | bytes]:
        """Return the keys attached to a lease, in order."""
        return self._send(operation.lease_keys(lease_id(lease)))

    def lease_list(self) -> list[LeaseInfo]:
        """Return the leases of the current user. Admins get the leases of all users, and those of keys with a TTL."""
        leases: list[LeaseInfo] = []
        first_id: int | None = 0
        while first_id is not None:
            page = self._send(operation.lease_list(first_id))
            leases += page
            first_id = operation.next_lease_page_first_id(first_id, page)
        return leases

    def try_lock(self, name: str, lease: SupportsIndex, *, wait_ms: int = 0, value: Any = None) -> QueuePosition:
        """Try to acquire a lock with a lease that the caller manages. Most applications should use `lock` instead.

        If the lock is not acquired, the lease keeps its queue position: call this method again with the same `value`.
        The lock is released when the lease expires or is revoked, or when the key `NAME/LEASE` is deleted.

        Args:
            name: Name of the lock, which is the prefix of its keys.
            lease: The lease or lease ID that will hold the lock.
            wait_ms: How long to wait for the lock, in milliseconds. Capped at one minute.
            value: The value of the lock's key. In an election, it identifies the leader to other clients.

        Returns:
            The queue position, which is true if the lease holds the lock.

        Raises:
            InvalidArgument: An ordinary key blocks the lock. The lease has left the queue.
        """
        encoded_value = operation.encode_lock_value(self._codec, value)
        return self._wait_for_lock(name, lease_id(lease), wait_ms, encoded_value)

    # ---------------------------------------------------------------- objects maintained in the background

    def connection(self) -> Connection:
        """Create a monitor of the client's connection state. Use it as a context manager, or call its `open` method.

        ```python
        with store.connection() as connection:
            connection.add_listener(print)
        ```
        """
        return Connection(self)

    def mirror(
        self,
        prefix: str | bytes,
        *,
        on_change: Callable[[list[Event]], object] | None = None,
        max_bytes: int = MAX_MIRROR_BYTES,
    ) -> Mirror:
        """Create a mirror: a live, in-memory copy of the records under a prefix.

        Use it as a context manager, or call its `open` method.

        Args:
            prefix: The key prefix to mirror.
            on_change: Called first with all existing records, then with the events of each revision after the mirror
                has applied them. It may be `async def`, and must not block.
            max_bytes: Memory limit in bytes. If the records exceed it, the mirror fails with `RequestTooLarge`.
        """
        return Mirror(self, prefix, on_change, max_bytes)

    def lease(self, ttl_ms: int = 30_000) -> Lease:
        """Create a lease that is renewed in the background until it is closed.

        Use it as a context manager, or call its `open` method.

        Args:
            ttl_ms: Time to live in milliseconds, at least 100.
        """
        return Lease(self, ttl_ms)

    def lock(self, name: str, *, ttl_ms: int = 30_000, wait_ms: int | None = None, value: Any = None) -> Lock:
        """Create a distributed lock. To acquire it, use it as a context manager or call its `open` method.

        The lock is not reentrant: a second lock with the same name waits behind the first, even in the same client.

        Args:
            name: Name of the lock, which is the prefix of its keys.
            ttl_ms: TTL of the lock's lease in milliseconds. If the holder crashes, other clients wait up to this long.
            wait_ms: How long to wait for the lock, in milliseconds, before raising `Timeout`. None sets no limit.
                Before the wait, the client requests a lease. In an outage, that request fails like any other, after
                the client's `timeout_ms`.
            value: The value of the lock's key, which other clients can read. It is encoded immediately.
        """
        return Lock(self, name, ttl_ms, wait_ms, value)

    def election(self, name: str) -> Election:
        """Return a handle for the named leader election among clients.

        ```python
        with store.election("/leader").campaign("b1") as lead:
            ...  # runs after this client has won
        ```
        """
        return Election(self, name)

    def leadership(self, endpoint: str | None = None) -> LeadershipHandle:
        """Open a handle that tracks the Raft leader, as seen by one node. Close the handle after use.

        Args:
            endpoint: Client address of the node, as `host:port`. Defaults to the client's first endpoint.
        """
        return LeadershipHandle(self._endpoints.addresses[0] if endpoint is None else endpoint, self._pool)

    # ---------------------------------------------------------------- nodes, snapshots and digests
    # With authentication enabled, most of the remaining methods require an admin's access key.

    def status(self, endpoint: str | None = None) -> NodeStatus:
        """Return the status report of the node at `endpoint` (`host:port`), or of any node by default."""
        return self._send(build_request(StatusOp(), lambda result: result.status), endpoint=endpoint)

    def diagnostics(self, endpoint: str | None = None) -> NodeDiagnostics:
        """Return the diagnostics of the node at `endpoint` (`host:port`), or of any node by default.

        This is the data that `danube-raft doctor` analyzes: the last minutes of activity, elections, restarts and host
        information.
        """
        return self._send(build_request(DiagnosticsOp(), lambda result: result.diagnostics), endpoint=endpoint)

    def usage(self, endpoint: str | None = None) -> NodeUsage:
        """Return the load on the node at `endpoint` (`host:port`), or on any node by default.

        A node starts collecting usage at the first call and stops 30 seconds after the last call, so the first response
        reports only watches.

        Returns:
            A dict with `clients`, `prefixes` and `slowest`, which cover the last `window_ms` milliseconds.
        """
        return self._send(build_request(UsageOp(), lambda result: result.usage), endpoint=endpoint)

    def member_report(self, node_id: int, report: str, endpoint: str | None = None) -> dict[str, Any]:
        """Return a report of a member that this client cannot connect to. Another node fetches it over its peer link.

        Args:
            node_id: The ID of the member.
            report: `"status"`, `"diagnostics"` or `"usage"`. The result is what the method of this name returns.
            endpoint: The node that fetches the report. Defaults to any node.

        Raises:
            Timeout: The member did not respond.
        """
        request = build_request(MemberReportOp(node_id, report), lambda result: result.report)
        return self._send(request, endpoint=endpoint)

    def lock_list(self, prefix: str | bytes = "") -> tuple[list[LockInfo], bool]:
        """List the locks and elections under `prefix`, from one node's local state.

        Returns:
            The locks, and whether the list is complete. In a very large store it may be incomplete.
        """
        return self._send(operation.lock_list(self._codec, prefix))

    def whoami(self) -> dict[str, Any]:
        """Return the user that this client's access key belongs to, and that user's permissions.

        In the result, `client_port` lists the public keys with which nodes authenticate to clients. For a user with
        roles, `roles` maps each role to the key, range end and access type of its permissions. `snapshot` is
        present only for a user with the snapshot permission.
        """
        return self._send(build_request(WhoamiOp(), lambda result: result.identity))

    def snapshot_take(self, index: int = 0, *, consistency: Consistency = None) -> tuple[int, SnapshotInfo | None]:
        """Request a snapshot that includes the log up to `index`. Use a client with a single endpoint.

        Args:
            index: A log index. 0 means the node's applied index.
            consistency: Consistency level if `index` is 0. Defaults to the client's level. With `"linearizable"`, the
                snapshot contains every write that was acknowledged before the call. `"stale"` works without a quorum,
                also on a node that has restarted, but the snapshot may lack acknowledged writes.

        Returns:
            The index, and the snapshot's metadata. If the metadata is None, the snapshot is not ready: call this method
            again with the returned index.
        """
        if index:
            # The index alone determines what the snapshot must contain.
            return self._send(operation.snapshot_take(index), STALE)
        if (consistency or self._consistency) == LINEARIZABLE:
            self._call(operation.empty_read(), LINEARIZABLE)
        return self._send(operation.snapshot_take(index), consistency)

    def snapshot_chunk(self, meta: SnapshotInfo, offset: int) -> bytes | None:
        """Read up to 1 MiB of a snapshot file.

        All chunks must come from the same node, so use a client with a single endpoint.

        Args:
            meta: The metadata that `snapshot_take` returned.
            offset: Offset into the file in bytes.

        Returns:
            The chunk, empty bytes at the end of the file, or None if a newer snapshot has replaced the file.
        """
        return self._send(operation.snapshot_chunk(meta, offset))

    def digest(self) -> int:
        """Have every node hash its state at the same log index. Return that index, for use with `digest_reports`."""
        return self._send(build_request(DigestOp(), lambda result: result.entry_index))

    def digest_reports(self, index: int = 0, endpoint: str | None = None) -> tuple[int, list[NodeDigest]]:
        """Return the state hashes that one node has collected for a digest.

        Args:
            index: The log index that `digest` returned. 0 means the latest digest.
            endpoint: The node to query, as `host:port`. Defaults to any node.

        Returns:
            The index, and one entry for each node that has reported its hash.
        """
        return self._send(operation.digest_reports(index), endpoint=endpoint)

    def members(self) -> list[MemberStatus]:
        """List the members of the cluster, as reported by the leader.

        If the leader does not respond, another node reports its own view, in which the `match_index` of the other
        members is None.
        """
        return self._send(build_request(MembersOp(), lambda result: list(result.members)))

    def member_history(self) -> list[MemberChangeRecord]:
        """List recent membership changes, oldest first, with the time, action, node and reason of each."""
        return self._send(operation.member_history())

    # ---------------------------------------------------------------- membership changes

    def add_member(
        self,
        address: str,
        *,
        learner: bool = False,
        replace: NodeName | None = None,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberChangeProgress:
        """Add a node to the cluster, and wait until it has caught up and the change is complete.

        Args:
            address: Raft address of the new node, as `host:port`.
            learner: Add the node as a learner instead of a voter.
            replace: Raft address or node ID of a member that the new node replaces.
            timeout_ms: How long to wait for the change, in milliseconds. Defaults to the client's timeout.
            progress: Called repeatedly during the wait with a dict: `waiting` describes the current step, and `entries`
                and `bytes` give the node's remaining lag, or are None.

        Returns:
            A dict with the member's `node_id` and `raft_addr`.

        Raises:
            Rejected: The call has changed nothing.
            Uncertain: The change did not complete in time, or was rejected after it may have started. The cluster may
                still complete it: call the method again to keep waiting.
        """
        op = operation.member_change_op("add", address, learner=learner, replace=replace)
        return self._change_members(op, timeout_ms, progress)

    def promote_member(
        self, node: NodeName, *, timeout_ms: int | None = None, progress: Progress | None = None
    ) -> MemberChangeProgress:
        """Promote a learner, given by its Raft address or node ID, to a voter.

        `timeout_ms`, `progress`, the result and the errors are as in `add_member`.
        """
        return self._change_members(operation.member_change_op("promote", node), timeout_ms, progress)

    def demote_member(
        self,
        node: NodeName,
        force: bool = False,
        *,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberChangeProgress:
        """Demote a voter, given by its Raft address or node ID, to a learner.

        With `force`, demote it even if too few healthy voters would remain for a quorum. `timeout_ms`, `progress`, the
        result and the errors are as in `add_member`.
        """
        return self._change_members(operation.member_change_op("demote", node, force=force), timeout_ms, progress)

    def remove_member(
        self,
        node: NodeName,
        force: bool = False,
        *,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberChangeProgress:
        """Permanently remove a member, given by its Raft address or node ID.

        With `force`, remove it even if too few healthy voters would remain for a quorum. `timeout_ms`, `progress`, the
        result and the errors are as in `add_member`.
        """
        return self._change_members(operation.member_change_op("remove", node, force=force), timeout_ms, progress)

    def transfer_leadership(
        self, node: NodeName | None = None, *, timeout_ms: int | None = None, progress: Progress | None = None
    ) -> MemberChangeProgress:
        """Transfer leadership to a voter, given by its Raft address or node ID.

        Without `node`, the leader chooses its successor. `timeout_ms`, `progress`, the result and the errors are as in
        `add_member`.
        """
        return self._change_members(operation.member_change_op("transfer", node), timeout_ms, progress)

    def _change_members(
        self, op: ChangeMembersOp, timeout_ms: int | None, progress: Progress | None
    ) -> MemberChangeProgress:
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        deadline = now_ms() + timeout_ms
        request = operation.change_members(op)
        call = self._call(request, timeout_ms=min(timeout_ms, self._timeout_ms))
        response = request.decode(call.fields)
        change_may_have_started = call.has_other_unsettled_attempt

        while not response["done"]:
            if response["node_id"] != 0:
                change_may_have_started = True
            if progress is not None:
                result = progress(response)
                if isinstance(result, CoroutineType):
                    finish_callback(self, result)

            sleep_ms(min(operation.MEMBER_CHANGE_POLL_INTERVAL_MS, deadline - now_ms()))
            remaining_ms = round(deadline - now_ms())
            if remaining_ms <= 0:
                raise operation.member_change_timeout_error(response, timeout_ms)

            op = operation.next_member_change_op(op, response)
            request = operation.change_members(op)
            request_timeout_ms = min(remaining_ms, self._timeout_ms)
            try:
                call = self._call(request, timeout_ms=request_timeout_ms, cluster_id=call.cluster_id)
            except (*RETRYABLE_ERRORS, NoConnection, ClusterIdMismatch) as error:
                # The leader may change during the wait. A node that has started to join continues with the next leader.
                if isinstance(error, Uncertain):
                    change_may_have_started = True
            except Rejected as error:
                if not change_may_have_started:
                    raise
                raise uncertain_member_change_error(error) from None
            else:
                response = request.decode(call.fields)
                if call.has_other_unsettled_attempt:
                    change_may_have_started = True
        return response

    # ---------------------------------------------------------------- users

    def users(self, name: str = "") -> dict[str, dict[str, Any]]:
        """Return all users, or only the user `name`.

        Admins can list all users, and any user can query itself by name. Other callers need read permission on the user
        records, which exist only for users with access keys or paths.

        Returns:
            A dict by user name. Each user has `admin`, `read`, `write` and `keys` (the public key of each key owner).
            `roles`, `has_password` and `snapshot` are present only for users that have them.
        """
        with suppress(PermissionDenied):
            return self._send(operation.user_list(name))

        records = self._list_records(RangeOp(prefix=USERS_PREFIX), consistency=None)
        users = {record.key.removeprefix(USERS_PREFIX): JSON.decode(record.raw or b"{}") for record in records}
        return {user_name: user for user_name, user in users.items() if name in ("", user_name)}

    def create_user(self, name: str, password: str | bytes | None = None) -> None:
        """Create a user without permissions.

        Args:
            name: The user name. Unlike `set_user`, this method accepts any name.
            password: A password for the etcd port, 1 to 72 bytes long. The client sends only its hash.

        Raises:
            InvalidArgument: The user already exists.
        """
        self._send(run_in_thread(operation.password_request, UserCreateOp, name, password))

    def set_password(self, name: str, password: str | bytes) -> None:
        """Set a user's password (1 to 72 bytes), and invalidate the user's tokens.

        Raises:
            InvalidArgument: The user does not exist.
        """
        self._send(run_in_thread(operation.password_request, UserPasswordOp, name, password or b""))

    def remove_password(self, name: str) -> None:
        """Remove a user's password, and invalidate the user's tokens.

        Raises:
            InvalidArgument: The user does not exist.
        """
        self._send(operation.password_request(UserPasswordOp, name, None))

    def grant_role(self, name: str, role: str) -> None:
        """Grant a role to the user `name`. The role `root` makes the user an admin.

        Raises:
            InvalidArgument: The user or the role does not exist.
        """
        self._send(build_request_without_result(UserGrantRoleOp(name=name, role=role)))

    def revoke_role(self, name: str, role: str) -> None:
        """Revoke a role from the user `name`.

        Raises:
            InvalidArgument: The user does not have the role.
        """
        self._send(build_request_without_result(UserRevokeRoleOp(name=name, role=role)))

    def set_user(
        self, name: str, read: Paths = (), write: Paths = (), *, admin: bool = False, snapshot: bool = False
    ) -> int:
        """Create a user, or replace the paths and flags of an existing user, who keeps its access keys.

        The path `/a` matches that key and all keys under `/a/`, `/a*` matches all keys that start with `/a`, and `*`
        matches all keys.

        Args:
            name: The user name.
            read: A path, or a sequence of paths, that the user may read.
            write: A path, or a sequence of paths, that the user may read and write.
            admin: Make the user an admin.
            snapshot: Allow the user to save snapshots, which contain all keys, values and password hashes.

        Returns:
            The revision of the change.
        """
        return self._send(operation.user_set(name, read, write, admin, snapshot))

    def remove_user(self, name: str) -> int:
        """Remove a user and all its access keys. Return the number of removed users (0 or 1)."""
        return self._send(build_request(UserRemoveOp(name=name), lambda result: result.removed_count))

    def add_user_key(self, name: str, holder: str, public_key: str) -> int:
        """Register an access key for a user, and return the revision of the change.

        Args:
            name: The user name.
            holder: Name of the key owner, which identifies this access key among those of the user.
            public_key: The public half of the access key, in Z85 encoding.
        """
        op = UserKeyAddOp(name=name, holder=holder, key=public_key)
        return self._send(build_request(op, lambda result: result.mod_revision))

    def remove_user_key(self, name: str, holder: str) -> int:
        """Revoke the user's access key whose owner is `holder`. Return the number of removed access keys (0 or 1)."""
        op = UserKeyRemoveOp(name=name, holder=holder)
        return self._send(build_request(op, lambda result: result.removed_count))

    # ---------------------------------------------------------------- roles

    def roles(self, role: str = "") -> dict[str, list[dict[str, Any]]]:
        """Return all roles, or only the given role. Admins can list all roles, and any user can query its own by name.

        Returns:
            The permissions of each role, by role name. A permission has `access`, `key` and `end`, in the form that
            `grant_permission` accepts.
        """
        return self._send(operation.role_list(role))

    def add_role(self, role: str) -> None:
        """Create a role without permissions.

        Raises:
            InvalidArgument: The role already exists.
        """
        self._send(build_request_without_result(RoleAddOp(role=role)))

    def remove_role(self, role: str) -> None:
        """Remove a role, and revoke it from all users.

        Raises:
            InvalidArgument: The role does not exist.
        """
        self._send(build_request_without_result(RoleRemoveOp(role=role)))

    def grant_permission(
        self,
        role: str,
        access: str,
        key: str | bytes,
        end: str | bytes | None = None,
        *,
        prefix: bool = False,
    ) -> None:
        """Grant a role access to a key, prefix or range, replacing any permission it has for exactly the same keys.

        Args:
            role: The role name.
            access: `"read"`, `"write"` or `"readwrite"`. As in etcd, `"write"` does not include read access.
            key: The key, the prefix, or the first key of the range.
            end: End of the range, exclusive. A single zero byte means no upper bound.
            prefix: Treat `key` as a prefix. Mutually exclusive with `end`.

        Raises:
            InvalidArgument: The role does not exist, or the range is empty.
        """
        key, range_end = operation.permission_range(key, end, prefix)
        self._send(build_request_without_result(RoleGrantOp(role=role, key=key, range_end=range_end, access=access)))

    def revoke_permission(
        self, role: str, key: str | bytes, end: str | bytes | None = None, *, prefix: bool = False
    ) -> None:
        """Revoke a permission from a role. `key`, `end` and `prefix` are as in `grant_permission`.

        Raises:
            InvalidArgument: The role has no permission for exactly these keys.
        """
        key, range_end = operation.permission_range(key, end, prefix)
        self._send(build_request_without_result(RoleRevokeOp(role=role, key=key, range_end=range_end)))

    # ---------------------------------------------------------------- quota

    def quota(self, *, consistency: Consistency = None) -> QuotaStatus:
        """Return the store's quota and its current size. `consistency` defaults to the client's level."""
        return self._send(operation.quota(), consistency)

    def largest_prefixes(self, limit: int = 10, *, consistency: Consistency = None) -> list[PrefixSize]:
        """Return the `limit` prefixes that use most of the quota, largest first.

        This reads the size of every key in small pages, so the result is approximate while keys change.
        """
        ranking = self._rank_prefixes(limit, consistency)
        return ranking.result()

    def _rank_prefixes(self, limit: int, consistency: Consistency) -> PrefixRanking:
        ranking = PrefixRanking(limit)
        request = operation.key_sizes("", 0)
        while True:
            page = self._send(request, consistency)
            ranking.add(page.rows)
            if page.next_start is None:
                return ranking
            request = operation.key_sizes(page.next_start, page.next_start_revision)

    def set_quota(self, quota_bytes: int) -> QuotaStatus:
        """Change the quota on all nodes.

        A quota below the current size discards nothing. Writes that need space then fail with `NoSpace`, while reads
        and deletes continue.

        Args:
            quota_bytes: The new quota, from 1 MiB to 1024 GiB.

        Returns:
            The new and the previous quota, and the size of the store at the change.

        Raises:
            InvalidArgument: The quota is out of range.
        """
        return self._send(operation.set_quota(quota_bytes))

    # ---------------------------------------------------------------- copies of user records

    def disable_user_copies(self) -> int:
        """Stop copying user records to `/users/`, and delete the existing copies.

        A cluster at feature level 10 has no copies, so the call changes nothing there.

        Returns:
            The number of deleted copies.
        """
        return self._send(build_request(UserCopiesOp(enabled=False), lambda result: result.changed_count))

    # ---------------------------------------------------------------- authentication

    def enable_auth(self) -> None:
        """Enable authentication on the etcd port, which then requires a password or a client certificate.

        Waits until every member has confirmed a feature level that supports authentication.

        Raises:
            InvalidArgument: The user `root` does not have the role `root`, or a node without a cluster key is reachable
                from other hosts.
            Timeout: A member has not confirmed the level. The message names the member.
        """
        self._send(build_request_without_result(AuthEnableOp()))

    def disable_auth(self) -> None:
        """Disable authentication on the etcd port.

        A cluster with a cluster key still requires credentials from clients on other hosts.
        """
        self._send(build_request_without_result(AuthDisableOp()))

    def auth_status(self) -> dict[str, Any]:
        """Return the authentication status of the etcd port. Requires a quorum.

        Returns:
            A dict with `enabled`, and with `revision`, which counts changes to passwords and roles.
        """
        # A node reports its own state. The read makes it catch up, and the store stays with a node that has responded.
        self._send(operation.empty_read(), LINEARIZABLE)
        status = self.status()
        return {"enabled": status.get("auth_enabled", False), "revision": status.get("auth_revision", 1)}


def _report_write_results(
    store: StoreBase,
    results: Iterator[list[Job] | DanubeRaftError],
    backlog: BulkBacklog,
    on_result: Callable[[Any, Any], object] | None,
    on_error: Callable[[Any, DanubeRaftError], object] | None,
) -> DanubeRaftError | None:
    """Pass the results to the callbacks. Return the failure that stopped the writes, if any."""
    for jobs in results:
        if isinstance(jobs, DanubeRaftError):
            return jobs
        for job in jobs:
            if job.error is None:
                # The result of a transaction is false if its conditions did not hold.
                if job.result:
                    backlog.success_count += 1
                if on_result is not None:
                    finish_callback(store, on_result(job.item, job.result))
            elif on_error is None:
                backlog.failures[backlog.reported_count] = (job.item, job.error)
            else:
                finish_callback(store, on_error(job.item, job.error))
            backlog.remove_oldest_item()

    if not backlog.failures:
        return None
    _, first_error = backlog.failures[min(backlog.failures)]
    return first_error

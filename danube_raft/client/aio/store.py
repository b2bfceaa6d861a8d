"""The asyncio client, `AsyncMetadataStore`. It has the same methods, arguments, results and errors as `MetadataStore`.

`scripts/derive.py` generates `sync/store.py` from this file, so edit methods only here, and word docstrings so that
they apply to both clients. The clients differ in how they send requests and wait for responses, and in their watches
and handles. The base class (`requests.py`) has what mirrors, leases and locks also need: request dispatch and watches.
`admin.py` has the methods for operators.

`core/operation.py` builds each request and decodes its response. `core/call.py` decides when and where to retry.
`core/pipeline.py` implements the ordering and flow control of the bulk methods, and `core/backlog.py` their accounting.
All durations are in milliseconds.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing
from functools import partial
from types import CoroutineType
from typing import Any, Literal, SupportsIndex, TypeVar, overload

from danube_raft.client.aio.admin import AsyncAdminStore
from danube_raft.client.aio.channel import AsyncItems, sleep_ms
from danube_raft.client.aio.election import AsyncElection
from danube_raft.client.aio.leadership import AsyncLeadershipHandle
from danube_raft.client.aio.lease import AsyncLease, AsyncLock
from danube_raft.client.aio.managed import finish_callback
from danube_raft.client.aio.mirror import AsyncConnection, AsyncMirror
from danube_raft.client.aio.reader import AsyncInputReader
from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.aio.shared_lease_lock import create_lock
from danube_raft.client.aio.wakeup import AsyncWakeup
from danube_raft.client.core import comparison, operation, pipeline
from danube_raft.client.core.backlog import BulkBacklog, IncompleteReporter
from danube_raft.client.core.call import Call
from danube_raft.client.core.comparison import RequestSequence
from danube_raft.client.core.link import ITEMS_PER_YIELD, now_ms
from danube_raft.client.core.operation import (
    Request,
    build_request,
)
from danube_raft.client.core.pipeline import Job, Pipeline
from danube_raft.client.core.update import Turn, Update, choose_backoff_ms
from danube_raft.client.record import (
    AuditRecord,
    Event,
    LeaseInfo,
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
from danube_raft.client.transaction import Condition, Outcome, Txn
from danube_raft.errors import (
    Compacted,
    DanubeRaftError,
    Incomplete,
    InvalidArgument,
)
from danube_raft.wire.audit_operations import AuditOp, RevisionsBeforeOp
from danube_raft.wire.client import LINEARIZABLE, SESSION, Consistency
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.key_operations import AdvanceCounterOp, AllocateIdOp, CompactOp, DeleteOp, DeletePrefixOp, RangeOp
from danube_raft.wire.limits import MAX_AUDIT_REVISIONS

T = TypeVar("T")
MAX_MIRROR_BYTES = 256 << 20
"""Default memory limit of a mirror."""


class AsyncMetadataStore(AsyncAdminStore):
    """A client for a danube-raft cluster, with automatic retries and failover between nodes.

    The client connects on its first request. Use it as a context manager, or call `aclose` after use. Retried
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
    async def get(
        self,
        key: str | bytes,
        option: Literal[MetaOptions.NONE, MetaOptions.WITH_PREV_KEY] = ...,
        *,
        revision: int | None = ...,
        consistency: Consistency | None = ...,
    ) -> Record | None: ...

    @overload
    async def get(
        self,
        key: str | bytes,
        option: Literal[MetaOptions.WITH_PREFIX],
        *,
        revision: int | None = ...,
        consistency: Consistency | None = ...,
    ) -> list[Record]: ...

    async def get(
        self,
        key: str | bytes,
        option: MetaOptions = MetaOptions.NONE,
        *,
        revision: int | None = None,
        consistency: Consistency | None = None,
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
            return await self.get_prefix(key, revision=revision, consistency=consistency)
        return await self._send(operation.get(self._codec, key, revision), consistency)

    async def get_prefix(
        self,
        prefix: str | bytes,
        *,
        limit: int | None = None,
        after: str | bytes | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency | None = None,
    ) -> list[Record]:
        """Return the records whose keys start with `prefix`, in key order and from a single revision.

        Args:
            prefix: The key prefix. An empty prefix matches all keys.
            limit: Maximum number of records to return.
            after: Start after this key, which need not exist. For the next page, pass the last key of the previous
                page, also with `reverse`. None or an empty key starts at the beginning.
            revision: Revision to read at. Defaults to the current revision.
            keys_only: Omit the values.
            reverse: Return the records in descending key order.
            consistency: Consistency level. Defaults to the client's level.
        """
        query = RangeOp(prefix=prefix, limit=limit, revision=revision, keys_only=keys_only, reverse=reverse)
        return await self._list_records(operation.start_after(query, after), consistency)

    async def range(
        self,
        start: str | bytes,
        end: str | bytes | None,
        *,
        limit: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency | None = None,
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
        return await self._list_records(query, consistency)

    async def pages(
        self,
        prefix: str | bytes,
        *,
        page_size: int | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        consistency: Consistency | None = None,
    ) -> AsyncGenerator[list[Record], None]:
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
        async with aclosing(self._iter_pages(operation.list_records(self._codec, query), consistency)) as pages:
            async for page in pages:
                yield page.items

    async def keys(
        self,
        prefix: str | bytes = "",
        *,
        limit: int | None = None,
        after: str | bytes | None = None,
        revision: int | None = None,
        reverse: bool = False,
        consistency: Consistency | None = None,
    ) -> list[str]:
        """Return the keys that start with `prefix`, in order. The arguments work as in `get_prefix`."""
        query = RangeOp(prefix=prefix, limit=limit, revision=revision, keys_only=True, reverse=reverse)
        records = await self._list_records(operation.start_after(query, after), consistency)
        return [record.key for record in records]

    async def count(
        self, prefix: str | bytes = "", *, revision: int | None = None, consistency: Consistency | None = None
    ) -> int:
        """Return the number of keys that start with `prefix`. `revision` and `consistency` work as in `get`."""
        request = operation.count_keys(RangeOp(prefix=prefix, revision=revision))
        return sum([page_count async for page in self._iter_pages(request, consistency) for page_count in page.items])

    async def get_children(
        self, path: str | bytes, *, revision: int | None = None, consistency: Consistency | None = None
    ) -> list[str]:
        """Return the full keys of all descendants of `path`, treating `/` as the separator.

        For example, `/a` matches `/a/b` and `/a/b/c`, but not `/ab`. `revision` and `consistency` work as in `get`.
        """
        request = operation.get_children(path, revision)
        return [key async for page in self._iter_pages(request, consistency) for key in page.items]

    async def get_childrens(self, path: str | bytes) -> list[str]:
        """Call `get_children`. This alias matches the method name in Danube's Rust `MetadataStore` trait."""
        return await self.get_children(path)

    async def get_bulk(
        self, prefix: str | bytes, *, revision: int | None = None, consistency: Consistency | None = None
    ) -> list[VersionedValue]:
        """Return the key, undecoded value and version of every key that starts with `prefix`.

        `revision` and `consistency` work as in `get`.
        """
        request = operation.get_bulk(prefix, revision)
        return [entry async for page in self._iter_pages(request, consistency) for entry in page.items]

    async def revision(self, *, consistency: Consistency | None = None) -> int:
        """Return the current revision of the store.

        By default, the revision includes every write that was acknowledged before the call.
        """
        call = await self._call(operation.empty_read(), consistency)
        return call.revision

    async def audit(
        self, revisions: Iterable[int], *, consistency: Consistency | None = None
    ) -> dict[int, AuditRecord]:
        """Return the time, cause, user and client host of each revision. Only admins get users and hosts.

        The result omits a revision that is below the compaction revision, does not exist yet, or was written below
        feature level 8.
        """
        unique_revisions = tuple(dict.fromkeys(revisions))
        records: list[AuditRecord] = []
        for start in range(0, len(unique_revisions), MAX_AUDIT_REVISIONS):
            op = AuditOp(revisions=unique_revisions[start : start + MAX_AUDIT_REVISIONS])
            rows = await self._send(build_request(op, lambda result: result.rows), consistency)
            records += [as_named_tuple(AuditRecord, row) for row in rows]
        return {record.revision: record for record in records}

    async def revisions_before(self, time_ms: int, *, consistency: Consistency | None = None) -> RevisionsBefore:
        """Find the revision that was current just before the Unix time `time_ms`, among those that `audit` returns."""
        request = build_request(RevisionsBeforeOp(time_ms=time_ms), lambda result: RevisionsBefore(*result))
        return await self._send(request, consistency)

    # ---------------------------------------------------------------- writes

    async def put(
        self,
        key: str | bytes,
        value: Any,
        option: MetaOptions = MetaOptions.NONE,
        *,
        prev: bool = False,
        ttl_ms: int | None = None,
        lease: SupportsIndex = 0,
        keep_lease: bool | None = None,
    ) -> PutResult:
        """Set the value of a key.

        Args:
            key: The key to write.
            value: The value, which the client's codec encodes.
            option: `MetaOptions.WITH_PREV_KEY` is equivalent to `prev=True`.
            prev: Return the previous record in `PutResult.previous`.
            ttl_ms: Time to live in milliseconds, instead of `lease`. The call then works like `put_with_ttl`.
            lease: A lease or lease ID. The key is deleted when the lease expires or is revoked.
            keep_lease: True keeps the key's lease or TTL, if it has one. The key must then exist, so that an expired
                key does not return as a permanent one. False makes the key permanent.

        Returns:
            The revision of the write and the new version of the key.

        Raises:
            InvalidArgument: The key has a lease or TTL, and none of the last three arguments was given.
            LeaseNotFound: The lease does not exist.
        """
        return await self._send(operation.put(self._codec, key, value, option, prev, lease, keep_lease, ttl_ms))

    async def put_with_ttl(self, key: str | bytes, value: Any, ttl_ms: int, *, prev: bool = False) -> PutResult:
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
        return await self._send(operation.put_with_ttl(self._codec, key, value, ttl_ms, prev))

    async def delete(self, key: str | bytes) -> int:
        """Delete a key, and return the number of deleted keys (0 or 1)."""
        return await self._send(build_request(DeleteOp(key=key), lambda result: result.removed_count, min_args=1))

    async def delete_prefix(self, prefix: str | bytes, *, atomic: bool = True) -> int:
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
        op = DeletePrefixOp(prefix=prefix, in_steps=not atomic)
        return await self._send(build_request(op, lambda result: result.removed_count))

    async def compare_and_swap(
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
        return await self._run_request_sequence(
            comparison.compare_and_swap(self._codec, key, expected, new, ttl_ms, lease, keep_lease)
        )

    async def update(
        self,
        key: str | bytes,
        function: Callable[[Any], T],
        *,
        default: Any = None,
        ttl_ms: int | None = None,
        lease: SupportsIndex = 0,
        conditions: Condition | Iterable[Condition] = (),
    ) -> T:
        """Atomically replace the value of a key with `function(value)`, and return the new value.

        If another client writes the key in between, `function` is called again with the new value, so it should have no
        side effects. At most one of its results is written.

        The calls of one client for one key take turns. That wait does not count toward `timeout_ms`, and ends if no
        earlier call has finished for half of `timeout_ms`.

        Args:
            key: The key to update. It keeps its lease or TTL, unless the call names one.
            function: Receives a copy of the value to edit, and returns the new value, which must not be None. To write
                nothing, it raises an exception.
            default: The value that `function` receives, as a copy, if the key does not exist.
            ttl_ms: Time to live of the key in milliseconds. It cannot be combined with `lease` or `conditions`.
            lease: A lease or lease ID to attach the key to.
            conditions: Transaction conditions that must hold for the write, such as `lock.fence`.

        Raises:
            ConditionFailed: A condition did not hold. Nothing was written.
            LeaseNotFound: The key had a lease or TTL and vanished during a call that names neither, or `lease` does not
                exist. Nothing was written.
            Timeout: Other clients kept changing the key for the client's `timeout_ms`. Nothing was written.
            Uncertain: The last result may have been written, or may still be. The call does not try again.
        """
        update = Update(self._codec, key, ttl_ms, lease, conditions)
        self._pool.check_usable()
        wakeup = AsyncWakeup()
        with Turn(self._update_queues, key, wakeup) as turn:
            while wait_ms := turn.try_start(self._timeout_ms):
                await wakeup.wait(wait_ms)

            deadline = now_ms() + self._timeout_ms
            for conflict_count in itertools.count(1):
                started_at = now_ms()
                read = operation.get(self._codec, key, None)
                call = await self._call(read, LINEARIZABLE)
                record = read.decode(call.fields)
                new_value: T = update.apply(function, record, default, turn)
                if await self._run_request_sequence(update.write(record, new_value), call.cluster_id):
                    return new_value

                now = now_ms()
                if now >= deadline:
                    break
                random = self._pool.session.random
                await sleep_ms(choose_backoff_ms(random, now - started_at, deadline - now, conflict_count))
        raise comparison.contention_error(self._timeout_ms)

    async def allocate_monotonic_id(self, counter: str, count: int = 1) -> int:
        """Allocate `count` consecutive IDs from the named counter, and return the first. IDs are never reused."""
        op = AllocateIdOp(counter=counter, count=count)
        return await self._send(build_request(op, lambda result: result.first_id))

    async def advance_counter(self, counter: str, last_id: int) -> int:
        """Skip the IDs of the named counter up to `last_id`, and return its value, which never decreases.

        `last_id` is at most 2^52.
        """
        op = AdvanceCounterOp(counter=counter, last_id=last_id)
        return await self._send(build_request(op, lambda result: result.last_id))

    async def txn(self, what: Txn) -> Outcome:
        """Run a transaction: evaluate its conditions, and apply one branch atomically in a single revision.

        Values are compared as in `compare_and_swap`.

        Args:
            what: The transaction, built with `when(…).then(…).otherwise(…)`.

        Returns:
            An outcome that is true if all conditions held, with the result of each step of the branch that ran.
        """
        return await self._run_request_sequence(comparison.transact(self._codec, what))

    async def compact(self, revision: int) -> int:
        """Discard the history before `revision`, and return the resulting compaction revision.

        Afterwards, the oldest readable revision is `revision`, and watches can start at `revision + 1` or later.
        """
        return await self._send(build_request(CompactOp(revision=revision), lambda result: result.revision))

    async def _run_request_sequence(self, request_sequence: RequestSequence[T], cluster_id: int = 0) -> T:
        """Send the requests of a sequence to a single cluster, under one shared deadline."""
        deadline = now_ms() + self._timeout_ms
        next_request: Callable[[], Request[Any]] = partial(next, request_sequence)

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
                call = await self._call(request, SESSION, timeout_ms=remaining_ms, cluster_id=cluster_id)
            except Compacted as error:
                next_request = partial(request_sequence.throw, error)
                continue
            cluster_id = call.cluster_id
            next_request = partial(request_sequence.send, (request.decode(call.fields), call.revision))

    # ---------------------------------------------------------------- bulk reads and writes

    async def put_many(
        self,
        items: Mapping[Any, Any] | AsyncItems[tuple[str | bytes, Any]],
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
        return await self._write_many(pairs, backlog, on_result, on_error, on_incomplete)

    async def txn_many(
        self,
        txns: AsyncItems[Txn],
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
        return await self._write_many(txns, backlog, on_result, on_error, on_incomplete)

    async def get_many(
        self, keys: AsyncItems[str | bytes], *, revision: int | None = None, consistency: Consistency | None = None
    ) -> AsyncGenerator[Record | None, None]:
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
        async with reader, aclosing(self._run_pipelined(reader, consistency, stops_at_error=True)) as results:
            async for jobs in results:
                if isinstance(jobs, DanubeRaftError):
                    raise jobs
                for job in jobs:
                    if job.error is not None:
                        raise job.error
                    backlog.remove_oldest_item()
                    yield job.result

    async def _write_many(
        self,
        items: AsyncItems[Any],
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
                async with (
                    reader,
                    aclosing(self._run_pipelined(reader, SESSION, stops_at_error, is_write=True)) as results,
                ):
                    cause = await _report_write_results(self, results, backlog, on_result, on_error)
                if cause is not None:
                    raise incomplete_reporter.build_error(cause)
                return backlog.success_count
        finally:
            if isinstance(incomplete_reporter.callback_result, CoroutineType):
                await finish_callback(self, incomplete_reporter.callback_result)

    def _create_input_reader(self, items: AsyncItems[Any], backlog: BulkBacklog) -> AsyncInputReader:
        self._pool.check_usable()
        if isinstance(items, str | bytes | Txn):
            raise InvalidArgument(f"expected an iterable of items, not a single {type(items).__name__}")
        return AsyncInputReader(items, backlog)

    async def _run_pipelined(
        self, reader: AsyncInputReader, consistency: Consistency, stops_at_error: bool, is_write: bool = False
    ) -> AsyncGenerator[list[Job] | DanubeRaftError, None]:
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
                bulk_pipeline.queued_jobs.extend(await reader.read_batch())
            if not bulk_pipeline.queued_jobs:
                return

            if is_write and self._endpoints.is_revision_old(now_ms()):
                await self._refresh_revision(self._timeout_ms / 2)
            try:
                # An ordinary request finds the cluster and new members. All batches go to the cluster of the first one.
                # After a timeout it must reach a quorum, because a node without a leader still serves session reads.
                read_consistency = LINEARIZABLE if bulk_pipeline.has_timed_out else consistency
                read_call = await self._call(operation.empty_read(), read_consistency, cluster_id=cluster_id)
                cluster_id = read_call.cluster_id
                bulk_pipeline.has_timed_out = False
                await pool.run_pipeline(bulk_pipeline)
            except DanubeRaftError as error:
                if bulk_pipeline.has_started:
                    # A signal handler raised this error, so it does not describe the items.
                    raise
                yield error
                return

            finished_jobs = bulk_pipeline.pop_finished()
            for start_index in range(0, len(finished_jobs), ITEMS_PER_YIELD):
                if start_index:
                    await sleep_ms(0)
                yield finished_jobs[start_index : start_index + ITEMS_PER_YIELD]

    # ---------------------------------------------------------------- leases and locks

    async def lease_grant(self, ttl_ms: int, *, lease: SupportsIndex = 0) -> int:
        """Grant a lease, and return its ID. The caller must renew it with `lease_keep_alive`.

        When the lease expires, its keys are deleted. For a lease that is renewed automatically, use `lease`.

        Args:
            ttl_ms: Time to live in milliseconds.
            lease: The ID to use. With 0, the cluster assigns the next free ID.

        Raises:
            LeaseExists: The given ID is in use.
        """
        return await self._send(operation.lease_grant(ttl_ms, lease_id(lease)))

    async def lease_keep_alive(self, *leases: SupportsIndex) -> tuple[int, ...]:
        """Renew one or more leases for their full TTL.

        Returns:
            The TTL of each lease in milliseconds, counted from the start of this call.

        Raises:
            LeaseNotFound: Some leases do not exist. `details` lists their IDs. All other leases were renewed.
            PermissionDenied: One of the leases has a key that the user may not write. No lease was renewed.
        """
        return await self._send(operation.lease_keep_alive(tuple(map(lease_id, leases))))

    async def lease_revoke(self, lease: SupportsIndex) -> int:
        """Revoke a lease and delete its keys in a single revision. Return the number of deleted keys."""
        return await self._send(operation.lease_revoke(lease_id(lease)))

    async def lease_time_to_live(self, lease: SupportsIndex) -> LeaseInfo:
        """Return the TTL, remaining time and key count of a lease."""
        return await self._send(operation.lease_time_to_live(lease_id(lease)))

    async def lease_keys(self, lease: SupportsIndex) -> list[str | bytes]:
        """Return the keys attached to a lease, in order."""
        return await self._send(operation.lease_keys(lease_id(lease)))

    async def lease_list(self) -> list[LeaseInfo]:
        """Return the leases of the current user. Admins get the leases of all users, and those of keys with a TTL."""
        leases: list[LeaseInfo] = []
        first_id: int | None = 0
        while first_id is not None:
            page = await self._send(operation.lease_list(first_id))
            leases += page
            first_id = operation.next_lease_page_first_id(first_id, page)
        return leases

    async def try_lock(self, name: str, lease: SupportsIndex, *, wait_ms: int = 0, value: Any = None) -> QueuePosition:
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
        return await self._wait_for_lock(name, lease_id(lease), wait_ms, encoded_value)

    # ---------------------------------------------------------------- objects maintained in the background

    def connection(self) -> AsyncConnection:
        """Create a monitor of the client's connection state. Use it as a context manager, or call its `open` method.

        ```python
        async with store.connection() as connection:
            connection.add_listener(print)
        ```
        """
        return AsyncConnection(self)

    def mirror(
        self,
        prefix: str | bytes,
        *,
        on_change: Callable[[list[Event]], object] | None = None,
        max_bytes: int = MAX_MIRROR_BYTES,
        exact: bool = False,
    ) -> AsyncMirror:
        """Create a mirror: a live, in-memory copy of the records under a prefix.

        Use it as a context manager, or call its `open` method.

        Args:
            prefix: The key prefix to mirror.
            on_change: Called first with all existing records, then with the events of each revision after the mirror
                has applied them. It may be `async def`. With the asyncio client it must not block.
            max_bytes: Memory limit in bytes. If the records exceed it, the mirror fails with `RequestTooLarge`.
            exact: Treat `prefix` as a single key, as in `watch`.
        """
        return AsyncMirror(self, prefix, on_change, max_bytes, exact)

    def lease(self, ttl_ms: int = 30_000) -> AsyncLease:
        """Create a lease that is renewed in the background until it is closed.

        Use it as a context manager, or call its `open` method.

        Args:
            ttl_ms: Time to live in milliseconds, at least 100.
        """
        return AsyncLease(self, ttl_ms)

    def lock(
        self,
        name: str,
        *,
        ttl_ms: int | None = None,
        wait_ms: int | None = None,
        value: Any = None,
        lease: AsyncLease | None = None,
    ) -> AsyncLock:
        """Create a distributed lock. To acquire it, use it as a context manager or call its `open` method.

        The lock is not reentrant: a second lock with the same name waits behind the first, even in the same client.

        Args:
            name: Name of the lock, which is the prefix of its keys.
            ttl_ms: TTL of the lock's own lease in milliseconds, 30,000 by default. If the holder crashes, other clients
                wait up to this long. In an outage, the request for that lease fails after the client's `timeout_ms`.
            wait_ms: How long to wait for the lock, in milliseconds, before raising `Timeout`. None sets no limit.
            value: The value of the lock's key, which other clients can read. It is encoded immediately.
            lease: An open lease of this client, instead of a lease of the lock's own. The lock is lost with it, and a
                wait then raises `LeaseNotFound`. Closing the lock leaves the lease open.
        """
        return create_lock(self, name, ttl_ms, wait_ms, value, lease)

    def election(self, name: str) -> AsyncElection:
        """Return a handle for the named leader election among clients.

        ```python
        async with store.election("/leader").campaign("b1") as lead:
            ...  # runs after this client has won
        ```
        """
        return AsyncElection(self, name)

    def leadership(self, endpoint: str | None = None) -> AsyncLeadershipHandle:
        """Open a handle that tracks the Raft leader, as seen by one node. Close the handle after use.

        Args:
            endpoint: Client address of the node, as `host:port`. Defaults to the client's first endpoint.
        """
        return AsyncLeadershipHandle(self._endpoints.addresses[0] if endpoint is None else endpoint, self._pool)


async def _report_write_results(
    store: AsyncStoreBase,
    results: AsyncIterator[list[Job] | DanubeRaftError],
    backlog: BulkBacklog,
    on_result: Callable[[Any, Any], object] | None,
    on_error: Callable[[Any, DanubeRaftError], object] | None,
) -> DanubeRaftError | None:
    """Pass the results to the callbacks. Return the failure that stopped the writes, if any."""
    async for jobs in results:
        if isinstance(jobs, DanubeRaftError):
            return jobs
        for job in jobs:
            if job.error is None:
                # The result of a transaction is false if its conditions did not hold.
                if job.result:
                    backlog.success_count += 1
                if on_result is not None:
                    await finish_callback(store, on_result(job.item, job.result))
            elif on_error is None:
                backlog.failures[backlog.reported_count] = (job.item, job.error)
            else:
                await finish_callback(store, on_error(job.item, job.error))
            backlog.remove_oldest_item()

    if not backlog.failures:
        return None
    _, first_error = backlog.failures[min(backlog.failures)]
    return first_error

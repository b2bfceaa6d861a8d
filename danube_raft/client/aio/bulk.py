"""Bulk methods of the asyncio client. `core/pipeline.py` implements their ordering and flow control."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, SupportsIndex

from danube_raft.client.aio.channel import AsyncItems, each_of, notify
from danube_raft.client.aio.requests import AsyncRequests, Consistency
from danube_raft.client.core import operation, pipeline
from danube_raft.client.core.call import Call
from danube_raft.client.core.operation import Request
from danube_raft.client.core.pipeline import Job, Pipeline
from danube_raft.client.record import Record, Written, lease_id
from danube_raft.client.transaction import Outcome, Txn
from danube_raft.errors import DanubeRaftError, Incomplete, InvalidArgument
from danube_raft.wire.client import LINEARIZABLE, SESSION


class AsyncBulk(AsyncRequests):
    """Pipelined reads and writes."""

    async def put_many(
        self,
        items: Mapping[Any, Any] | AsyncItems[tuple[str | bytes, Any]],
        *,
        lease: SupportsIndex = 0,
        on_result: Callable[[Any, Written], object] | None = None,
        on_error: Callable[[Any, DanubeRaftError], object] | None = None,
    ) -> int:
        """Write many keys with pipelined requests.

        The call is not atomic. Each put is applied exactly once and has its own timeout. Puts of the same key are
        applied in input order, and puts of different keys in any order. Callbacks are called in input order.

        Args:
            items: A mapping, or an iterable of `(key, value)` pairs of any length.
            lease: A lease or lease ID to attach all keys to.
            on_result: Called as `on_result(item, written)` for each successful put.
            on_error: Called as `on_error(item, error)` for each failed put, after which the call continues. Without it,
                the first failure stops the call once the puts in flight have completed.

        Returns:
            The number of successful puts.

        Raises:
            Incomplete: A put failed and there is no `on_error`, or the cluster became unavailable. If the cluster is
                unavailable before the first put, the underlying error is raised instead.
        """
        pairs = items.items() if isinstance(items, Mapping) else items
        prepare = partial(pipeline.prepare_put, self._codec, lease_id(lease))
        return await self._write_many(pairs, prepare, on_result, on_error)

    async def txn_many(
        self,
        txns: AsyncItems[Txn],
        *,
        on_result: Callable[[Txn, Outcome], object] | None = None,
        on_error: Callable[[Txn, DanubeRaftError], object] | None = None,
    ) -> int:
        """Run many independent transactions with pipelined requests.

        Each transaction is atomic and is applied exactly once. Transactions are applied in any order, even if they use
        the same keys. Callbacks are called in input order.

        Args:
            txns: An iterable of transactions of any length.
            on_result: Called as `on_result(txn, outcome)` for each transaction that was applied.
            on_error: Called as `on_error(txn, error)` for each failed transaction, after which the call continues.

        Returns:
            The number of transactions whose conditions held.

        Raises:
            Incomplete: The call stopped early, as in `put_many`.
        """
        return await self._write_many(txns, partial(pipeline.prepare_txn, self._codec), on_result, on_error)

    async def get_many(
        self, keys: AsyncItems[str | bytes], *, revision: int | None = None, consistency: Consistency = None
    ) -> AsyncIterator[Record | None]:
        """Read many keys with pipelined requests, and yield the record of each key (or None) in input order.

        A failed read raises its error when the iteration reaches that key.

        Args:
            keys: An iterable of keys of any length.
            revision: Revision to read all keys at. Without it, the reads may observe different revisions.
            consistency: Consistency level. Defaults to the client's level.
        """
        prepare = partial(pipeline.prepare_get, self._codec, revision)
        consistency = self._consistency if consistency is None else consistency
        async for jobs in self._pipelined(keys, prepare, consistency, stops_at_error=True):
            if isinstance(jobs, DanubeRaftError):
                raise jobs
            async for job in each_of(jobs):
                if job.error is not None:
                    raise job.error
                yield job.result

    async def _write_many(
        self,
        items: AsyncItems[Any],
        prepare: Callable[[Job], None],
        on_result: Callable[[Any, Any], object] | None,
        on_error: Callable[[Any, DanubeRaftError], object] | None,
    ) -> int:
        attempted = succeeded = 0
        async for jobs in self._pipelined(items, prepare, SESSION, stops_at_error=on_error is None):
            if isinstance(jobs, DanubeRaftError):
                if not attempted:
                    raise jobs
                raise Incomplete.of(attempted, [], jobs) from jobs
            failures = []
            async for job in each_of(jobs):
                if job.error is None:
                    succeeded += bool(job.result)
                    if on_result is not None:
                        await notify(on_result, job.item, job.result)
                elif on_error is None:
                    failures.append((attempted, job.item, job.error))
                else:
                    await notify(on_error, job.item, job.error)
                attempted += 1
            if failures:
                cause = failures[0][2]
                raise Incomplete.of(attempted, failures, cause) from cause
        return succeeded

    async def _pipelined(
        self, items: AsyncItems[Any], prepare: Callable[[Job], None], consistency: str, stops_at_error: bool
    ) -> AsyncIterator[list[Job] | DanubeRaftError]:
        """Yield the finished jobs in input order. If the cluster is unavailable, yield that error last; errors of the input are raised."""
        self._pool.check_usable()
        if isinstance(items, str | bytes | Txn):
            raise InvalidArgument(f"expected an iterable of items, not a single {type(items).__name__}")
        pool, cluster_id = self._pool, 0
        session, serials = pool.session, pool.serials

        def new_call(request: Request[Any], now: float, timeout_ms: int) -> Call:
            if pool.owner.closed:
                pool.check_usable()
            op, args, _ = request
            return Call(session, self._endpoints, op, args, now, timeout_ms, consistency, False, cluster_id)

        line = Pipeline(new_call, serials, self._timeout_ms, stops_at_error)
        async for batch in _batches(items, prepare):
            line.waiting.extend(batch)
            while line.waiting:
                try:
                    # An ordinary request finds the cluster and new members. All batches go to the cluster of the first one.
                    # After a timeout it must reach a quorum, because a node without a leader still serves session reads.
                    level = LINEARIZABLE if line.has_timed_out else consistency
                    probe = await self._call(operation.present(), level, cluster_id=cluster_id)
                    cluster_id, line.has_timed_out = probe.cluster_id, False
                    await pool.run_pipeline(line)
                except DanubeRaftError as error:
                    if line.has_started:
                        # A signal handler raised this error, so it does not describe the items.
                        raise
                    yield error
                    return
                yield line.take_finished()


async def _batches(items: AsyncItems[Any], prepare: Callable[[Job], None]) -> AsyncIterator[list[Job]]:
    """Split the input into batches. If the input raises an exception, the items before it are still processed, as in a plain loop."""
    batch: list[Job] = []
    keys: set[bytes] = set()
    size = 0
    try:
        async for item in each_of(items):
            job = Job(item, prepare)
            if job.key in keys:
                yield batch
                batch, keys, size = [], set(), 0
            batch.append(job)
            size += job.size
            if job.key is not None:
                keys.add(job.key)
            if len(batch) >= pipeline.BATCH_ITEMS or size >= pipeline.BATCH_BYTES:
                yield batch
                batch, keys, size = [], set(), 0
    except Exception:
        yield batch
        raise
    yield batch

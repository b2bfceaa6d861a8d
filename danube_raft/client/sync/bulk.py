"""Generated from `aio/bulk.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

Bulk methods of the synchronous client.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import Any, SupportsIndex

from danube_raft.client.core import operation, pipeline
from danube_raft.client.core.backlog import Backlog, IncompleteReporter
from danube_raft.client.core.call import Call
from danube_raft.client.core.link import ITEMS_PER_YIELD
from danube_raft.client.core.operation import Request
from danube_raft.client.core.pipeline import Job, Pipeline
from danube_raft.client.record import PutResult, Record, lease_id
from danube_raft.client.sync.channel import Items, run_callback, sleep_ms
from danube_raft.client.sync.reader import InputReader
from danube_raft.client.sync.requests import Consistency, StoreBase
from danube_raft.client.transaction import Outcome, Txn
from danube_raft.errors import DanubeRaftError, Incomplete, InvalidArgument
from danube_raft.wire.client import LINEARIZABLE, SESSION


class Bulk(StoreBase):
    """Pipelined reads and writes."""

    def put_many(
        self,
        items: Mapping[Any, Any] | Items[tuple[str | bytes, Any]],
        *,
        lease: SupportsIndex = 0,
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
        backlog = Backlog(partial(pipeline.prepare_put, self._codec, lease_id(lease)))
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
        backlog = Backlog(partial(pipeline.prepare_txn, self._codec))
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
        backlog = Backlog(partial(pipeline.prepare_get, self._codec, revision))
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
        backlog: Backlog,
        on_result: Callable[[Any, Any], object] | None,
        on_error: Callable[[Any, DanubeRaftError], object] | None,
        on_incomplete: Callable[[Incomplete], object] | None,
    ) -> int:
        with IncompleteReporter(backlog, on_incomplete) as incomplete_reporter:
            reader = self._create_input_reader(items, backlog)
            with reader, closing(self._run_pipelined(reader, SESSION, on_error is None)) as results:
                cause = _report_write_results(results, backlog, on_result, on_error)
            if cause is not None:
                raise incomplete_reporter.build_error(cause)
            return backlog.success_count

    def _create_input_reader(self, items: Items[Any], backlog: Backlog) -> InputReader:
        self._pool.check_usable()
        if isinstance(items, str | bytes | Txn):
            raise InvalidArgument(f"expected an iterable of items, not a single {type(items).__name__}")
        return InputReader(items, backlog)

    def _run_pipelined(
        self, reader: InputReader, consistency: str, stops_at_error: bool
    ) -> Generator[list[Job] | DanubeRaftError, None, None]:
        """Yield the finished jobs in input order.

        If the cluster is unavailable, yield that error last; errors of the input are raised.
        """
        pool, cluster_id = self._pool, 0
        session, serial_permits = pool.session, pool.serial_permits

        def new_call(request: Request[Any], now: float, timeout_ms: int) -> Call:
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
                claim=bulk_pipeline.claim,
            )

        bulk_pipeline = Pipeline(new_call, serial_permits, self._timeout_ms, stops_at_error)
        while not bulk_pipeline.has_stopped_on_error:
            if not bulk_pipeline.queued_jobs:
                bulk_pipeline.queued_jobs.extend(reader.read_batch())
            if not bulk_pipeline.queued_jobs:
                return
            try:
                # An ordinary request finds the cluster and new members. All batches go to the cluster of the first one.
                # After a timeout it must reach a quorum, because a node without a leader still serves session reads.
                probe_consistency = LINEARIZABLE if bulk_pipeline.has_timed_out else consistency
                probe_call = self._call(operation.empty_read(), probe_consistency, cluster_id=cluster_id)
                cluster_id, bulk_pipeline.has_timed_out = probe_call.cluster_id, False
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


def _report_write_results(
    results: Iterator[list[Job] | DanubeRaftError],
    backlog: Backlog,
    on_result: Callable[[Any, Any], object] | None,
    on_error: Callable[[Any, DanubeRaftError], object] | None,
) -> DanubeRaftError | None:
    """Pass the results to the callbacks. Return the failure that stopped the writes, if any."""
    for jobs in results:
        if isinstance(jobs, DanubeRaftError):
            return jobs
        for job in jobs:
            if job.error is None:
                backlog.success_count += bool(job.result)
                if on_result is not None:
                    run_callback(on_result, job.item, job.result)
            elif on_error is None:
                backlog.failures[backlog.reported_count] = (job.item, job.error)
            else:
                run_callback(on_error, job.item, job.error)
            backlog.remove_oldest_item()
    if not backlog.failures:
        return None
    _, first_error = backlog.failures[min(backlog.failures)]
    return first_error

"""Generated from `aio/requests.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

Request dispatch for the synchronous client: discovery, pagination, and opening watches.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from danube_raft.client.core import cluster, operation
from danube_raft.client.core.call import MAX_TIMEOUT_MS, TIMEOUT_MS, Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.mirror_state import memory_limit_error
from danube_raft.client.core.operation import Request, ResultPage
from danube_raft.client.core.update import UpdateQueue
from danube_raft.client.core.watch_protocol import WatchOptions, WatchPosition
from danube_raft.client.record import (
    Listing,
    QueuePosition,
    Record,
    build_ordinary_key_error,
    check_lock_waiters,
    sort_lock_queue,
)
from danube_raft.client.sync.channel import sleep_ms
from danube_raft.client.sync.pool import Pool
from danube_raft.client.sync.watch import Watch
from danube_raft.client.value import JSON, RAW, Codec
from danube_raft.errors import (
    ClusterIdMismatch,
    DanubeRaftError,
    FutureRevision,
    InvalidArgument,
    NoConnection,
)
from danube_raft.net import describe_dns_failures
from danube_raft.wire.arguments import explain_float
from danube_raft.wire.byte_key import next_key, to_key
from danube_raft.wire.client import (
    LINEARIZABLE,
    SESSION,
    STALE,
    Consistency,
    needs_deduplication_serial,
    validate_before_sending,
)
from danube_raft.wire.cluster_operations import LeadershipPollOp, MembersOp, StatusOp
from danube_raft.wire.key_operations import RangeOp

T = TypeVar("T")

MAX_INSPECTED_LOCK_KEYS = 2_000
"""More keys than a lock's name may have when a waiter joins."""


class StoreBase:
    """Base class of the client, which holds its connections, session and settings.

    `with_options` makes a shallow copy, so no attribute may be assigned later.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        timeout_ms: int = TIMEOUT_MS,
        consistency: Consistency = LINEARIZABLE,
        codec: Codec = JSON,
        raw: bool = False,
        key: str | None = None,
        key_file: str | Path | None = None,
    ) -> None:
        self._set_options(codec, raw, timeout_ms, consistency)
        self._endpoints = Endpoints.parse(endpoints)
        self._update_queues: dict[str | bytes, UpdateQueue] = {}
        self._pool = Pool(Keyring(key, key_file), self._endpoints)
        self._original: Self | None = None
        """In a result of `with_options`, keeps the first client alive, whose end would stop the background thread."""

    def _set_options(self, codec: Codec, raw: bool, timeout_ms: int, consistency: Consistency) -> None:
        if type(timeout_ms) is not int or not 1 <= timeout_ms <= MAX_TIMEOUT_MS:
            raise InvalidArgument(
                f"timeout_ms must be an integer from 1 to {MAX_TIMEOUT_MS}{explain_float(timeout_ms)}"
            )
        # Validate the consistency level now, rather than at the first read.
        validate_before_sending("status", (), timeout_ms, consistency)

        self._timeout_ms = timeout_ms
        self._consistency: Consistency = consistency or LINEARIZABLE
        self._codec_unless_raw = codec
        self._codec: Codec = RAW if raw else codec

    def with_options(
        self,
        *,
        codec: Codec | None = None,
        raw: bool | None = None,
        timeout_ms: int | None = None,
        consistency: Consistency | None = None,
    ) -> Self:
        """Return this client with other options, which are as in the constructor. Omitted options are inherited.

        The call sends no request. Both objects share their connections and their session, so each reads the other's
        writes, and can lock with the other's leases. **Closing either closes both**, so the result needs no `with`
        block. Dropping one of them does not affect the other.
        """
        if raw is None:
            raw = codec is None and self._codec is RAW
        derived = copy(self)
        derived._original = self._original or self  # noqa: SLF001 -- the same class
        derived._set_options(  # noqa: SLF001
            self._codec_unless_raw if codec is None else codec,
            raw,
            self._timeout_ms if timeout_ms is None else timeout_ms,
            self._consistency if consistency is None else consistency,
        )
        return derived

    def close(self) -> None:
        """Close the client and its watches and handles. Requests in flight complete, and new requests are rejected."""
        self._pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if exc_type is not None:
            self._pool.callback_gate.close(exc_type)
        try:
            self.close()
        except BaseException as interruption:
            # An interrupt or a cancellation has ended the wait for the callbacks.
            self._pool.callback_gate.close(type(interruption))
            raise

    def _call(
        self,
        request: Request[Any],
        consistency: Consistency | None = None,
        endpoint: str | None = None,
        timeout_ms: int | None = None,
        cluster_id: int = 0,
    ) -> Call:
        """Send a request. A nonzero `cluster_id` pins it to the cluster in which a multi-request operation started."""
        endpoints = self._endpoints if endpoint is None else Endpoints((endpoint,))
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        consistency = self._consistency if consistency is None else consistency
        started_at = now_ms()
        deadline = started_at + timeout_ms

        is_write = needs_deduplication_serial(request.op)
        is_behind_earlier_write = is_write and self._pool.preparing_write_count > 0
        if endpoint is None and (endpoints.needs_preparation(is_write, started_at) or is_behind_earlier_write):
            prepare = partial(self._prepare_request, is_write, started_at, deadline)
            if is_write:
                self._pool.prepare_write(prepare, timeout_ms)
            else:
                prepare()
            timeout_ms = max(1, round(deadline - now_ms()))

        while True:
            if not endpoints.is_cluster_selected:
                self._discover_cluster(started_at, deadline)
                timeout_ms = max(1, round(deadline - now_ms()))
            try:
                return self._pool.run(
                    endpoints, request.op, request.args, timeout_ms, consistency, cluster_id=cluster_id
                )
            except ClusterIdMismatch:
                # The request was not applied. The client may now switch to another cluster or endpoint.
                has_switched_cluster = cluster_id not in (0, self._pool.session.cluster_id)
                # Retry only if there is time for a response, because a write would otherwise be Uncertain.
                has_time_for_retry = now_ms() + 2 * cluster.RETRY_DELAY_MS < deadline
                if has_switched_cluster or endpoint is not None or not has_time_for_retry:
                    raise
            sleep_ms(cluster.RETRY_DELAY_MS)
            started_at = now_ms()

    def _prepare_request(self, is_write: bool, started_at: float, deadline: float) -> None:
        """Update the client's revision, members and cluster, as far as they are unknown or old."""
        endpoints = self._endpoints
        preparation_deadline = started_at + endpoints.preparation_timeout_ms(is_write, deadline - started_at)
        if is_write and endpoints.is_revision_old(started_at):
            self._refresh_revision(preparation_deadline - now_ms())
        if endpoints.is_cluster_selected and endpoints.is_discovery_due(started_at):
            # Refresh before the request, because the node that would serve it may be partitioned.
            self._discover_members(preparation_deadline - now_ms())
        if not endpoints.is_cluster_selected:
            self._discover_cluster(started_at, deadline)

    def _refresh_revision(self, remaining_ms: float) -> None:
        """Try to learn the current revision, with a read that fails over and that no lagging node can serve."""
        if not self._endpoints.is_cluster_selected:
            # Selecting the cluster queries the revision of every endpoint.
            return
        read = operation.empty_read()
        with suppress(DanubeRaftError):
            self._pool.run(self._endpoints, read.op, read.args, max(1, round(remaining_ms)), LINEARIZABLE)
        self._endpoints.record_refresh()

    def _discover_members(self, remaining_ms: float) -> None:
        """Discover the endpoints of all members, and fail over if the current node has no leader.

        Discovery is necessary because all configured endpoints may eventually be replaced.
        """
        with suppress(DanubeRaftError):
            timeout_ms = max(1, min(cluster.POLL_TIMEOUT_MS, round(remaining_ms)))
            members_call = self._pool.run(self._endpoints, "members", (), timeout_ms)
            result = MembersOp.read_result(members_call.fields)
            self._endpoints.add_members([member["client_addr"] for member in result.members])

            leader_ids = [member["node_id"] for member in result.members if member["is_leader"]]
            self._endpoints.leader_index = self._endpoints.index_by_node_id.get(leader_ids[0]) if leader_ids else None
            if not result.is_leader_view:
                self._endpoints.deprioritize(self._endpoints.preferred_index)

    def _discover_cluster(self, requested_at: float, deadline: float) -> None:
        """Determine which cluster to use. Raises ClusterIdMismatch if the client may use none, or two."""
        self._pool.check_usable()

        def is_due() -> bool:
            # All waiting requests share one discovery, because consecutive discoveries would take too long.
            return not self._endpoints.is_cluster_selected and self._endpoints.cluster_discovered_at < requested_at

        def discover() -> None:
            if is_due():
                conflict_message = None
                try:
                    self._poll_and_select_cluster(deadline)
                except ClusterIdMismatch as error:
                    conflict_message = error.message
                # The time comes last, because a request that sees it skips the discovery and reads the message.
                self._endpoints.cluster_conflict_message = conflict_message
                self._endpoints.cluster_discovered_at = now_ms()

        if is_due() and not self._pool.run_discovery(discover, deadline - now_ms()):
            cause = describe_dns_failures(self._endpoints.addresses)
            suffix = f": {cause}" if cause else ""
            raise NoConnection(f"timed out fetching the cluster ID; the request was not sent{suffix}")

        if not self._endpoints.is_cluster_selected:
            message = self._endpoints.cluster_conflict_message
            if message is not None:
                raise ClusterIdMismatch(message)

    def _poll_and_select_cluster(self, deadline: float) -> None:
        poll_deadline = (now_ms() + deadline) / 2
        connect_timeout_ms = self._endpoints.connect_timeout_ms
        replies = self._poll_endpoints(connect_timeout_ms, poll_deadline)
        retry_connect_timeout_ms = (poll_deadline - now_ms()) / len(self._endpoints.addresses)
        if not replies and retry_connect_timeout_ms > connect_timeout_ms:
            # The nodes or their DNS servers may have high latency.
            replies = self._poll_endpoints(retry_connect_timeout_ms, poll_deadline)
        cluster.select_cluster(self._pool.session, self._endpoints, replies)

    def _poll_endpoints(self, connect_timeout_ms: float, poll_deadline: float) -> list[cluster.PollReply]:
        """Query the cluster ID of every endpoint, with a connect timeout of `connect_timeout_ms` each."""
        replies: list[cluster.PollReply] = []
        session = self._pool.session
        addresses = self._endpoints.addresses
        for endpoint_index, address in enumerate(addresses):
            is_configured_endpoint = endpoint_index < self._endpoints.configured_endpoint_count
            if not is_configured_endpoint and any(cluster.is_related(session, reply) for reply in replies):
                break

            single_endpoint = Endpoints((address,))
            single_endpoint.connect_timeout_ms = connect_timeout_ms
            # Share the remaining time, so that an unresponsive endpoint cannot use all of it.
            time_per_endpoint_ms = round((poll_deadline - now_ms()) / (len(addresses) - endpoint_index))
            with suppress(DanubeRaftError):
                timeout_ms = max(1, min(cluster.POLL_TIMEOUT_MS, time_per_endpoint_ms))
                call = self._pool.run(single_endpoint, "leadership_poll", (), timeout_ms, single_attempt=True)
                # On this host, a discovered member address may lead to a node of another cluster.
                if is_configured_endpoint or call.cluster_id == session.cluster_id:
                    leader_id = LeadershipPollOp.read_result(call.fields).leader_id
                    reply = cluster.PollReply(endpoint_index, call.cluster_id, call.revision, call.node_id, leader_id)
                    # The reply counts even if the status request fails.
                    replies.append(reply)
                    if cluster.needs_status(session, reply):
                        call = self._pool.run(single_endpoint, "status", (), timeout_ms, single_attempt=True)
                        status = StatusOp.read_result(call.fields).status
                        replies[-1] = reply._replace(replaced_cluster_ids=status.get("replaced_cluster_ids", ()))
        return replies

    def _send(
        self,
        request: Request[T],
        consistency: Consistency | None = None,
        endpoint: str | None = None,
        timeout_ms: int | None = None,
        cluster_id: int = 0,
    ) -> T:
        call = self._call(request, consistency, endpoint, timeout_ms, cluster_id)
        assert call.result is not None
        return request.decode(call.result)

    def _iter_pages(
        self, request: Request[ResultPage[T]], consistency: Consistency | None = None
    ) -> Generator[ResultPage[T], None, None]:
        next_request: Request[ResultPage[T]] | None = request
        cluster_id = 0
        is_stale = (consistency or self._consistency) == STALE

        while next_request is not None:
            try:
                call = self._call(next_request, consistency, cluster_id=cluster_id)
            except FutureRevision:
                is_first_page = not cluster_id
                if not is_stale or is_first_page:
                    raise
                # The listing has failed over to a node that lags behind its first page.
                call = self._call(next_request, SESSION, cluster_id=cluster_id)
            cluster_id = call.cluster_id
            page = next_request.decode(call.fields)._replace(cluster_id=cluster_id)
            yield page

            next_request = page.next_request
            # The session has seen the revision of the first page, so a lagging node waits until it has caught up.
            # A stale listing stays stale, because a node that has restarted without a quorum rejects session reads.
            consistency = STALE if is_stale else SESSION

    def _list_records(self, query: RangeOp, consistency: Consistency | None) -> list[Record]:
        request = operation.list_records(self._codec, query, query.limit)
        return [record for page in self._iter_pages(request, consistency) for record in page.items]

    # ---------------------------------------------------------------- locks

    def _wait_for_lock(self, name: str, lease: int, wait_ms: int, value: bytes, cluster_id: int = 0) -> QueuePosition:
        """Join a lock's queue and wait. If an ordinary key blocks it, leave the queue and raise InvalidArgument."""
        try:
            result = self._send(operation.lock(name, lease, wait_ms, value), cluster_id=cluster_id)
        except InvalidArgument as error:
            if error.details is not None:
                # The name may have too many keys under it, as a prefix with data has.
                query = RangeOp(prefix=f"{name}/", limit=MAX_INSPECTED_LOCK_KEYS, keys_only=True)
                check_lock_waiters(name, sort_lock_queue(name, self._list_records(query, SESSION)))
            raise

        if result.ordinary_key is not None:
            self._send(operation.unlock(f"{name}/{lease}", result.fencing_token), cluster_id=cluster_id)
            raise build_ordinary_key_error(name, result.ordinary_key)
        return QueuePosition(result.fencing_token, result.queue_position)

    # ---------------------------------------------------------------- watches

    def watch(
        self,
        prefixes: str | bytes | Sequence[str | bytes],
        *,
        from_revision: int | None = None,
        prev: bool = False,
        keys_only: bool = False,
        puts: bool = True,
        deletes: bool = True,
        latest: bool = False,
        exact: bool = False,
        consistency: Consistency | None = None,
    ) -> Watch:
        """Watch the keys under one or more prefixes. Close the watch after use.

        Args:
            prefixes: A key prefix, or a sequence of prefixes.
            from_revision: First revision to deliver. Defaults to the next revision.
            prev: Include the previous record in each event.
            keys_only: Omit the values.
            puts: Deliver put events.
            deletes: Deliver delete events.
            latest: If the consumer lags, deliver only the latest change of each key.
            exact: Treat `prefixes` as a single key, so that longer keys do not match. Read permission on that key is
                sufficient.
            consistency: With `"stale"`, the watch also works without a quorum. It then stays on a node that has no
                leader, and may lag indefinitely. The client's default level does not have this effect. The level also
                applies to the read that determines the default of `from_revision`.

        Returns:
            An iterator of events in revision order.
        """
        options = WatchOptions.create(
            prefixes, from_revision, prev, keys_only, puts, deletes, latest, exact, consistency
        )
        return self._open_watch(options, from_revision, cluster_id=0)

    def _open_watch(self, options: WatchOptions, from_revision: int | None, cluster_id: int) -> Watch:
        """Open a watch. `cluster_id` is the cluster that the revision belongs to, or 0 for the current cluster."""

        def find_start() -> WatchPosition:
            if from_revision is None:
                # Fix the start revision, or a disconnect before the first event could skip events.
                call = self._call(operation.empty_read(), options.consistency)
                return WatchPosition(call.revision + 1, call.cluster_id)
            if not self._endpoints.is_cluster_selected:
                self._discover_cluster(now_ms(), now_ms() + self._timeout_ms)
            return WatchPosition(from_revision, cluster_id or self._pool.session.cluster_id)

        return Watch(self._pool, self._codec, options, find_start, from_revision)

    def list_and_watch(
        self,
        prefix: str | bytes,
        *,
        prev: bool = False,
        keys_only: bool = False,
        max_bytes: int | None = None,
        exact: bool = False,
    ) -> Listing[Watch]:
        """List the records under a prefix, and watch all later changes without a gap.

        Args:
            prefix: The key prefix.
            prev: Include the previous record in each event.
            keys_only: Omit the values from records and events.
            max_bytes: Memory limit for the listed records, in bytes. None means no limit.
            exact: Treat `prefix` as a single key, as in `watch`.

        Returns:
            The records, their revision, and a watch that starts at the next revision. Close the watch after use.

        Raises:
            RequestTooLarge: The records exceed `max_bytes`.
        """
        with suppress(ClusterIdMismatch):
            return self._list_and_watch(prefix, prev, keys_only, max_bytes, exact)
        # The client has switched to another cluster during the listing, or has no usable cluster.
        return self._list_and_watch(prefix, prev, keys_only, max_bytes, exact)

    def _list_and_watch(
        self,
        prefix: str | bytes,
        prev: bool,
        keys_only: bool,
        max_bytes: int | None,
        exact: bool,
        is_for_lock: bool = False,
    ) -> Listing[Watch]:
        options = WatchOptions.create((prefix,), None, prev, keys_only, puts=True, deletes=True, exact=exact)
        options = options._replace(is_for_lock=is_for_lock)
        query = RangeOp(prefix=prefix, keys_only=keys_only)
        if exact:
            key = to_key(prefix) if isinstance(prefix, bytes) else prefix
            query = RangeOp(start=key, end=next_key(key), keys_only=keys_only)
        request = operation.list_records(self._codec, query)
        records: list[Record] = []
        revision = 0
        cluster_id = 0
        memory_bytes = 0
        # A watch consumer must never go back in time, so the listing cannot be a stale read.
        consistency: Consistency | None = SESSION if self._consistency == STALE else None

        for page in self._iter_pages(request, consistency):
            records += page.items
            if max_bytes is not None:
                memory_bytes += sum([record.memory_bytes for record in page.items])
                if memory_bytes > max_bytes:
                    raise memory_limit_error(prefix, max_bytes)
            revision = page.revision
            cluster_id = page.cluster_id

        return Listing(records, revision, self._open_watch(options, revision + 1, cluster_id))

"""Request dispatch for the asyncio client: endpoint and cluster discovery, pagination, and opening watches.

`core/call.py` decides when and where to retry a single request.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from danube_raft.client.aio.channel import pause
from danube_raft.client.aio.pool import AsyncPool
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core import cluster, operation
from danube_raft.client.core.call import TIMEOUT_MAX_MS, TIMEOUT_MS, Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Connect, now_ms
from danube_raft.client.core.mirror_state import too_large
from danube_raft.client.core.operation import Range, Request, ResultPage
from danube_raft.client.core.watch_connection import WatchConnection
from danube_raft.client.core.watch_protocol import WatchOptions, WatchProtocol
from danube_raft.client.record import Listing, Record
from danube_raft.client.value import JSON, RAW, Codec
from danube_raft.errors import (
    ClusterIdMismatch,
    DanubeRaftError,
    InvalidArgument,
    NoConnection,
)
from danube_raft.wire.client import SESSION, STALE, check_call

Consistency = str | None
"""`session`, `linearizable` or `stale`. None selects the client's default consistency level."""
T = TypeVar("T")


class AsyncRequests:
    """Base class of the client, which holds its connections, session and settings."""

    def __init__(
        self,
        endpoints: str | Sequence[str],
        timeout_ms: int = TIMEOUT_MS,
        consistency: str = SESSION,
        codec: Codec = JSON,
        raw: bool = False,
        key: str | None = None,
        key_file: str | Path | None = None,
    ) -> None:
        if type(timeout_ms) is not int or not 1 <= timeout_ms <= TIMEOUT_MAX_MS:
            raise InvalidArgument(f"timeout_ms must be an integer from 1 to {TIMEOUT_MAX_MS}")
        # Validate the consistency level now, rather than at the first read.
        check_call("status", (), timeout_ms, consistency)
        self._endpoints = Endpoints.parse(endpoints)
        self._timeout_ms = timeout_ms
        self._consistency = consistency
        self._codec: Codec = RAW if raw else codec
        self._pool = AsyncPool(Keyring(key, key_file))
        self._searched_at = -math.inf
        """When the last cluster discovery finished, with or without a result."""
        self._two_clusters: str | None = None
        """The error message of that discovery, if it found two clusters with a leader."""

    async def aclose(self) -> None:
        """Close the client and its watches and handles. Requests in flight complete, and new requests are rejected."""
        await self._pool.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def _call(
        self,
        request: Request[Any],
        consistency: Consistency = None,
        endpoint: str | None = None,
        timeout_ms: int | None = None,
        cluster_id: int = 0,
    ) -> Call:
        """Send a request. A nonzero `cluster_id` pins it to the cluster in which a multi-request operation started."""
        endpoints = self._endpoints if endpoint is None else Endpoints((endpoint,))
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        consistency = self._consistency if consistency is None else consistency
        started = now_ms()
        deadline = started + timeout_ms
        if endpoints is self._endpoints and endpoints.checked and endpoints.is_time_to_look(started):
            # Refresh before the request, because the node that would serve it may be partitioned.
            await self._find_members(timeout_ms / 2)
            timeout_ms = max(1, round(deadline - now_ms()))
        while True:
            if not endpoints.checked:
                await self._find_cluster(deadline - now_ms())
                timeout_ms = max(1, round(deadline - now_ms()))
            try:
                call = await self._pool.run(
                    endpoints, request.op, request.args, timeout_ms, consistency, cluster_id=cluster_id
                )
                break
            except ClusterIdMismatch:
                # The request was not applied. The client may now switch to another cluster or endpoint.
                has_changed = cluster_id not in (0, self._pool.session.cluster_id)
                # Retry only if there is time for a response, because a write would otherwise be Uncertain.
                if has_changed or endpoint is not None or now_ms() + 2 * cluster.AGAIN_MS >= deadline:
                    raise
            await pause(cluster.AGAIN_MS)
        return call

    async def _find_members(self, left_ms: float) -> None:
        """Discover the endpoints of all members, and fail over if the current node has no leader.

        Discovery is necessary because all configured endpoints may eventually be replaced.
        """
        with suppress(DanubeRaftError):
            poll = await self._pool.run(self._endpoints, "members", (), max(1, min(cluster.POLL_MS, round(left_ms))))
            assert poll.result is not None
            members, are_the_leaders = poll.result
            self._endpoints.add_members([member["client_addr"] for member in members])
            leaders = [member["node_id"] for member in members if member["is_leader"]]
            self._endpoints.leader = self._endpoints.nodes.get(leaders[0]) if leaders else None
            if not are_the_leaders:
                self._endpoints.silent(self._endpoints.place)

    async def _find_cluster(self, left_ms: float) -> None:
        """Determine which cluster to use. Raises ClusterIdMismatch if two clusters have a leader."""
        self._pool.check_usable()
        asked = now_ms()

        async def discover() -> None:
            # All waiting requests share one discovery, because consecutive discoveries would take too long.
            if not self._endpoints.checked and self._searched_at < asked:
                self._two_clusters = None
                try:
                    await self._search(asked + left_ms)
                except ClusterIdMismatch as error:
                    self._two_clusters = error.message
                self._searched_at = now_ms()
            if not self._endpoints.checked and self._two_clusters is not None:
                raise ClusterIdMismatch(self._two_clusters)

        if not await self._pool.run_discovery(discover, left_ms):
            raise NoConnection("timed out fetching the cluster ID; the request was not sent")

    async def _search(self, deadline: float) -> None:
        until = (now_ms() + deadline) / 2
        connect_ms = self._endpoints.connect_ms
        answers = await self._poll(connect_ms, until)
        longer_ms = (until - now_ms()) / len(self._endpoints.names)
        if not answers and longer_ms > connect_ms:
            # The nodes or their DNS servers may have high latency.
            answers = await self._poll(longer_ms, until)
        cluster.decide(self._pool.session, self._endpoints, answers)

    async def _poll(self, connect_ms: float, until: float) -> list[cluster.PollReply]:
        """Query the cluster ID of every endpoint, with a connect timeout of `connect_ms` each."""
        answers: list[cluster.PollReply] = []
        names = self._endpoints.names
        for place, name in enumerate(names):
            is_given = place < self._endpoints.given
            if answers and not is_given:
                break
            polled = Endpoints((name,))
            polled.connect_ms = connect_ms
            # Share the remaining time, so that an unresponsive endpoint cannot use all of it.
            share_ms = round((until - now_ms()) / (len(names) - place))
            with suppress(DanubeRaftError):
                timeout_ms = max(1, min(cluster.POLL_MS, share_ms))
                poll = await self._pool.run(polled, "leadership_poll", (), timeout_ms, once=True)
                assert poll.result is not None
                # On this host, a discovered member address may lead to a node of another cluster.
                if is_given or poll.cluster_id == self._pool.session.cluster_id:
                    answers.append(
                        cluster.PollReply(place, poll.cluster_id, poll.revision, poll.node_id, poll.result[0])
                    )
        return answers

    async def _send(
        self,
        request: Request[T],
        consistency: Consistency = None,
        endpoint: str | None = None,
        timeout_ms: int | None = None,
        cluster_id: int = 0,
    ) -> T:
        call = await self._call(request, consistency, endpoint, timeout_ms, cluster_id)
        assert call.result is not None
        return request.read(call.result)

    async def _pages(
        self, request: Request[ResultPage[T]], consistency: Consistency = None
    ) -> AsyncGenerator[ResultPage[T], None]:
        following: Request[ResultPage[T]] | None = request
        cluster_id = 0
        while following is not None:
            call = await self._call(following, consistency, cluster_id=cluster_id)
            assert call.result is not None
            cluster_id = call.cluster_id
            page = following.read(call.result)._replace(cluster_id=cluster_id)
            yield page
            following = page.following
            # The session has seen the revision of the first page, so a lagging node waits until it has caught up.
            consistency = SESSION

    async def _listed(self, what: Range, consistency: Consistency) -> list[Record]:
        request = operation.records(self._codec, what, what.limit)
        return [record async for page in self._pages(request, consistency) for record in page.items]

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
    ) -> AsyncWatch:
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

        Returns:
            An iterator of events in revision order.
        """
        options = WatchOptions.of(prefixes, from_revision, prev, keys_only, puts, deletes, latest, exact)
        return self._watch(options, from_revision, 0)

    def _watch(self, options: WatchOptions, from_revision: int | None, cluster_id: int) -> AsyncWatch:
        """Open a watch. `cluster_id` is the cluster that the revision belongs to, or 0 for the current cluster."""

        async def begin(connect: Connect, first: int | None) -> WatchConnection:
            of = cluster_id
            if first is None:
                # Fix the start revision, or a disconnect before the first event could skip events.
                call = await self._call(operation.present())
                first, of = call.revision + 1, call.cluster_id
            elif not self._endpoints.checked:
                await self._find_cluster(self._timeout_ms)
            session = self._pool.session
            places = len(self._endpoints.names)
            protocol = WatchProtocol(session, self._codec, options, first, of or session.cluster_id, now_ms(), places)
            return WatchConnection(connect, protocol, self._endpoints)

        return AsyncWatch(self._pool, begin, from_revision)

    async def list_and_watch(
        self,
        prefix: str | bytes,
        *,
        prev: bool = False,
        keys_only: bool = False,
        max_bytes: int | None = None,
    ) -> Listing[AsyncWatch]:
        """List the records under a prefix, and watch all later changes without a gap.

        Args:
            prefix: The key prefix.
            prev: Include the previous record in each event.
            keys_only: Omit the values from records and events.
            max_bytes: Memory limit for the listed records, in bytes. None means no limit.

        Returns:
            The records, their revision, and a watch that starts at the next revision. Close the watch after use.

        Raises:
            RequestTooLarge: The records exceed `max_bytes`.
        """
        with suppress(ClusterIdMismatch):
            return await self._list_and_watch(prefix, prev, keys_only, max_bytes)
        # The client has switched to another cluster during the listing, or has no usable cluster.
        return await self._list_and_watch(prefix, prev, keys_only, max_bytes)

    async def _list_and_watch(
        self, prefix: str | bytes, prev: bool, keys_only: bool, max_bytes: int | None
    ) -> Listing[AsyncWatch]:
        request = operation.records(self._codec, Range(prefix, keys_only=keys_only))
        records: list[Record] = []
        revision = cluster_id = size = 0
        # A watch consumer must never go back in time, so the listing cannot be a stale read.
        consistency = SESSION if self._consistency == STALE else None
        async for page in self._pages(request, consistency):
            records += page.items
            size += sum([record.memory_bytes for record in page.items])
            if max_bytes is not None and size > max_bytes:
                raise too_large(prefix, max_bytes)
            revision, cluster_id = page.revision, page.cluster_id
        options = WatchOptions.of(prefix, revision + 1, prev, keys_only, puts=True, deletes=True)
        return Listing(records, revision, await self._watch(options, revision + 1, cluster_id))

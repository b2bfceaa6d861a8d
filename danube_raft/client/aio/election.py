"""Leader elections for the asyncio client. An election is a lock whose value identifies the leader."""

# ruff: noqa: SLF001 -- an election is part of the client

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any

from danube_raft.client.aio.channel import sleep_ms
from danube_raft.client.aio.lease import AsyncLease, AsyncLock
from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.aio.shared_lease_lock import create_lock
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core.operation import empty_read
from danube_raft.client.core.retry_policy import MAX_RETRY_BACKOFF_MS, RETRY_BACKOFF_MIN_MS, TRANSIENT_ERRORS
from danube_raft.client.record import DELETE, Listing, Record, find_lock_holder
from danube_raft.errors import DanubeRaftError
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.key_operations import RangeOp


class AsyncElection:
    """A leader election among clients, created by `AsyncMetadataStore.election`. The oldest live candidate leads."""

    def __init__(self, store: AsyncStoreBase, name: str) -> None:
        self.name = to_plain_string(name)
        """Name of the election, which is the prefix of its keys."""
        self._store = store

    def campaign(
        self, value: Any, *, ttl_ms: int | None = None, wait_ms: int | None = None, lease: AsyncLease | None = None
    ) -> AsyncLock:
        """Create the lock that the leader holds. To campaign, use it as a context manager or call its `open` method.

        `value` identifies this candidate to other clients, and the leader changes it with `proclaim`. The other
        arguments are as in the client's `lock`.
        """
        return create_lock(self._store, self.name, ttl_ms, wait_ms, value, lease)

    async def leader(self) -> Record | None:
        """Return the current leader's record, or None if there is no leader. The read is linearizable.

        The leader may be an etcd client. If the codec cannot decode its value, `value` is a string, bytes if it is not
        valid UTF-8, or None if it is empty.

        Raises:
            InvalidArgument: The oldest candidate is an ordinary key, such as `/orders/1001` for the name `/orders`.
        """
        records = await self._store._list_records(RangeOp(prefix=f"{self.name}/"), LINEARIZABLE)
        return find_lock_holder(self.name, records)

    async def observe(self) -> AsyncGenerator[Record | None, None]:
        """Yield what `leader` returns now, and again after each change: a new leader, a new value, or no leader.

        After its first result, the generator outlasts outages. It skips changes only if they were compacted before it
        read them. It ends when it is closed, or when the client is.
        """
        is_first = True
        last_leader = None
        async with aclosing(self._follow_leader()) as leaders:
            async for leader in leaders:
                if is_first or leader != last_leader:
                    yield leader
                is_first = False
                last_leader = leader

    async def _follow_leader(self) -> AsyncGenerator[Record | None, None]:
        """Yield the leader after each listing of the candidates, and after each revision that changes them."""
        # The listings have the client's consistency level, and must not show a leader that was deposed before the call.
        await self._store._call(empty_read(), LINEARIZABLE)
        listing: Listing[AsyncWatch] | None = await self._store.list_and_watch(f"{self.name}/")
        while listing is not None:
            candidates = {record.key: record for record in listing.records}
            with suppress(*TRANSIENT_ERRORS):
                async with listing.watch as watch:
                    while not watch.closed:
                        yield find_lock_holder(self.name, candidates.values())
                        for event in await watch.changes():
                            if event.kind == DELETE:
                                candidates.pop(event.key, None)
                            else:
                                candidates[event.key] = event.record
                    return
            listing = await self._list_again()

    async def _list_again(self) -> Listing[AsyncWatch] | None:
        """List and watch the candidates as soon as a node responds. Returns None if the client is closed."""
        backoff_ms = RETRY_BACKOFF_MIN_MS
        while True:
            # The pause comes first, because watches may keep failing while listings succeed.
            await sleep_ms(backoff_ms)
            try:
                return await self._store.list_and_watch(f"{self.name}/")
            except DanubeRaftError as error:
                if self._store._pool.owner.closed:
                    return None
                if not isinstance(error, TRANSIENT_ERRORS):
                    raise
            backoff_ms = min(2 * backoff_ms, MAX_RETRY_BACKOFF_MS)

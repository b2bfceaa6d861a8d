"""Leader elections for the asyncio client. An election is a lock whose value identifies the leader."""

# ruff: noqa: SLF001 -- an election is part of the client

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, Self

from danube_raft.client.aio.lease import AsyncLease, AsyncLock
from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.aio.shared_lease_lock import create_lock
from danube_raft.client.aio.wakeup import AsyncWakeup
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core.operation import empty_read
from danube_raft.client.core.retry_policy import MAX_RETRY_BACKOFF_MS, RETRY_BACKOFF_MIN_MS, TRANSIENT_ERRORS
from danube_raft.client.record import DELETE, Event, Listing, Record, find_lock_holder
from danube_raft.errors import DanubeRaftError
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.key_operations import RangeOp

_BUSY_GENERATOR_ERRORS = (ValueError, RuntimeError)
"""What a plain and an asynchronous generator raise while another caller runs them."""
_NOT_REPORTED = object()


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

        Raises:
            InvalidArgument: With a custom codec, the value that `leader` would report does not equal `value`.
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

    def observe(self) -> AsyncObserver:
        """Return an iterator of what `leader` returns, now and after each change. Close it after use."""
        return AsyncObserver(self._store, self.name)


class AsyncObserver:
    """An iterator of an election's leaders, created by `AsyncElection.observe`.

    It yields the leader's record or None: first the current one, and then each new leader, new value or vacancy. After
    its first result, it outlasts outages. It skips changes only if they were compacted before it read them. It has one
    reader at a time, and ends when it or its client is closed.
    """

    def __init__(self, store: AsyncStoreBase, name: str) -> None:
        # The generator must not refer to this object, or dropping it would not close the watch.
        self._follower = _LeaderFollower(store, name)
        self._leaders = self._follower.follow()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Record | None:
        try:
            return await anext(self._leaders)
        except (DanubeRaftError, *_BUSY_GENERATOR_ERRORS):
            if self._follower.is_stopped:
                raise StopAsyncIteration from None
            raise

    async def aclose(self) -> None:
        """Close the observer. An iteration that is waiting elsewhere ends, after any request that it has in flight."""
        await self._follower.stop()
        with suppress(*_BUSY_GENERATOR_ERRORS):
            await self._leaders.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class _LeaderFollower:
    """Lists and watches the candidates.

    `stop` sets the flag and then ends the wait. `follow` publishes what it will wait on and then reads the flag.
    """

    def __init__(self, store: AsyncStoreBase, name: str) -> None:
        self.is_stopped = False
        self._store = store
        self._name = name
        self._watch: AsyncWatch | None = None
        self._wakeup: AsyncWakeup | None = None

    async def stop(self) -> None:
        """End `follow`, which another thread or task may be running."""
        self.is_stopped = True
        if self._wakeup is not None:
            self._wakeup.set()
        if self._watch is not None:
            await self._watch.aclose()

    async def follow(self) -> AsyncGenerator[Record | None, None]:
        """Yield the leader, and again whenever it differs."""
        if self.is_stopped:
            return
        # The listings have the client's consistency level, and must not show a leader that was deposed before the call.
        await self._store._call(empty_read(), LINEARIZABLE)
        listing: Listing[AsyncWatch] | None = await self._store.list_and_watch(f"{self._name}/")
        last_leader: object = _NOT_REPORTED

        while listing is not None:
            candidates = {record.key: record for record in listing.records}
            self._watch = listing.watch
            with suppress(*TRANSIENT_ERRORS):
                async with listing.watch as watch:
                    while not (self.is_stopped or watch.closed):
                        leader = find_lock_holder(self._name, candidates.values())
                        if leader != last_leader:
                            yield leader
                        last_leader = leader
                        _apply_events(candidates, await watch.changes())
                    return
            listing = await self._list_again()

    async def _list_again(self) -> Listing[AsyncWatch] | None:
        """List and watch the candidates as soon as a node responds. Returns None after a stop or the client's close."""
        self._wakeup = AsyncWakeup()
        backoff_ms = RETRY_BACKOFF_MIN_MS
        while not self.is_stopped:
            # The pause comes first, because watches may keep failing while listings succeed.
            await self._wakeup.wait(backoff_ms)
            if self.is_stopped:
                break
            try:
                return await self._store.list_and_watch(f"{self._name}/")
            except DanubeRaftError as error:
                if self._store._pool.owner.closed:
                    break
                if not isinstance(error, TRANSIENT_ERRORS):
                    raise
            backoff_ms = min(2 * backoff_ms, MAX_RETRY_BACKOFF_MS)
        return None


def _apply_events(candidates: dict[str, Record], events: list[Event]) -> None:
    for event in events:
        if event.kind == DELETE:
            candidates.pop(event.key, None)
        else:
            candidates[event.key] = event.record

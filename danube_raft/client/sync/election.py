"""Generated from `aio/election.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

Leader elections for the synchronous client. An election is a lock whose value identifies the leader.
"""

# ruff: noqa: SLF001 -- an election is part of the client

from __future__ import annotations

from collections.abc import Generator
from contextlib import suppress
from typing import Any, Self

from danube_raft.client.core.operation import empty_read
from danube_raft.client.core.retry_policy import MAX_RETRY_BACKOFF_MS, RETRY_BACKOFF_MIN_MS, TRANSIENT_ERRORS
from danube_raft.client.record import DELETE, Event, Listing, Record, find_lock_holder
from danube_raft.client.sync.lease import Lease, Lock
from danube_raft.client.sync.requests import StoreBase
from danube_raft.client.sync.wakeup import Wakeup
from danube_raft.client.sync.watch import Watch
from danube_raft.errors import DanubeRaftError
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.key_operations import RangeOp

_BUSY_GENERATOR_ERRORS = (ValueError, RuntimeError)
"""What a plain and an asynchronous generator raise while another caller runs them."""
_NOT_REPORTED = object()


class Election:
    """A leader election among clients, created by `MetadataStore.election`. The oldest live candidate leads."""

    def __init__(self, store: StoreBase, name: str) -> None:
        self.name = to_plain_string(name)
        """Name of the election, which is the prefix of its keys."""
        self._store = store

    def campaign(
        self, value: Any, *, ttl_ms: int | None = None, wait_ms: int | None = None, lease: Lease | None = None
    ) -> Lock:
        """Create the lock that the leader holds. To campaign, use it as a context manager or call its `open` method.

        `value` identifies this candidate to other clients, and the leader changes it with `proclaim`. The other
        arguments are as in the client's `lock`.

        Raises:
            InvalidArgument: With a custom codec, the value that `leader` would report does not equal `value`.
        """
        return Lock(self._store, self.name, ttl_ms, wait_ms, value, lease)

    def leader(self) -> Record | None:
        """Return the current leader's record, or None if there is no leader. The read is linearizable.

        The leader may be an etcd client. If the codec cannot decode its value, `value` is a string, bytes if it is not
        valid UTF-8, or None if it is empty.

        Raises:
            InvalidArgument: The oldest candidate is an ordinary key, such as `/orders/1001` for the name `/orders`.
        """
        records = self._store._list_records(RangeOp(prefix=f"{self.name}/"), LINEARIZABLE)
        return find_lock_holder(self.name, records)

    def observe(self) -> Observer:
        """Return an iterator of what `leader` returns, now and after each change. Close it after use."""
        return Observer(self._store, self.name)


class Observer:
    """An iterator of an election's leaders, created by `Election.observe`.

    It yields the leader's record or None: first the current one, and then each new leader, new value or vacancy. After
    its first result, it outlasts outages. It skips changes only if they were compacted before it read them. It has one
    reader at a time, and ends when it or its client is closed.
    """

    def __init__(self, store: StoreBase, name: str) -> None:
        # The generator must not refer to this object, or dropping it would not close the watch.
        self._follower = _LeaderFollower(store, name)
        self._leaders = self._follower.follow()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Record | None:
        try:
            return next(self._leaders)
        except (DanubeRaftError, *_BUSY_GENERATOR_ERRORS):
            if self._follower.is_stopped:
                raise StopIteration from None
            raise

    def close(self) -> None:
        """Close the observer. An iteration that is waiting elsewhere ends, after any request that it has in flight."""
        self._follower.stop()
        with suppress(*_BUSY_GENERATOR_ERRORS):
            self._leaders.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _LeaderFollower:
    """Lists and watches the candidates.

    `stop` sets the flag and then ends the wait. `follow` publishes what it will wait on and then reads the flag.
    """

    def __init__(self, store: StoreBase, name: str) -> None:
        self.is_stopped = False
        self._store = store
        self._name = name
        self._watch: Watch | None = None
        self._wakeup: Wakeup | None = None

    def stop(self) -> None:
        """End `follow`, which another thread or task may be running."""
        self.is_stopped = True
        if self._wakeup is not None:
            self._wakeup.set()
        if self._watch is not None:
            self._watch.close()

    def follow(self) -> Generator[Record | None, None, None]:
        """Yield the leader, and again whenever it differs."""
        if self.is_stopped:
            return
        # The listings have the client's consistency level, and must not show a leader that was deposed before the call.
        self._store._call(empty_read(), LINEARIZABLE)
        listing: Listing[Watch] | None = self._store.list_and_watch(f"{self._name}/")
        last_leader: object = _NOT_REPORTED

        while listing is not None:
            candidates = {record.key: record for record in listing.records}
            self._watch = listing.watch
            with suppress(*TRANSIENT_ERRORS), listing.watch as watch:
                while not (self.is_stopped or watch.closed):
                    leader = find_lock_holder(self._name, candidates.values())
                    if leader != last_leader:
                        yield leader
                    last_leader = leader
                    _apply_events(candidates, watch.changes())
                return
            listing = self._list_again()

    def _list_again(self) -> Listing[Watch] | None:
        """List and watch the candidates as soon as a node responds. Returns None after a stop or the client's close."""
        self._wakeup = Wakeup()
        backoff_ms = RETRY_BACKOFF_MIN_MS
        while not self.is_stopped:
            # The pause comes first, because watches may keep failing while listings succeed.
            self._wakeup.wait(backoff_ms)
            if self.is_stopped:
                break
            try:
                return self._store.list_and_watch(f"{self._name}/")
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

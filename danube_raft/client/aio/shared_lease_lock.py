"""A lock on a lease that the application also uses for other keys and locks (`lock(name, lease=lease)`).

A lock with its own lease leaves the queue by revoking that lease. This lease lives on, so the lock must delete its key
`NAME/LEASE`, and the next lock with the same name and lease needs that same key. Invariants:

- The lock is lost no later than its lease.
- One lock object at a time uses a key. Its *turn* lasts from before its first request until the key is deleted.
- A lock that has ended leaves no key behind, because that key would block the queue for as long as the lease lives.
  A request to join may still be in flight, and nodes reject it only if the key was deleted after it was sent. So a
  waiter that gives up first makes sure that it has joined.
- A delayed delete cannot remove the key of the next lock, because it names the fencing token.
"""

# ruff: noqa: SLF001 -- the lock and its lease share their state

from __future__ import annotations

import asyncio
import math
from operator import index
from typing import Any

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.aio.lease import AsyncLease, AsyncLock
from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.core import operation
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.retry_policy import RETRY_BACKOFF_MIN_MS
from danube_raft.client.state import State
from danube_raft.errors import (
    DanubeRaftError,
    InvalidArgument,
    LeaseNotFound,
    NoSpace,
    PermissionDenied,
    Rejected,
    RequestTooLarge,
    Timeout,
)
from danube_raft.wire.client import LINEARIZABLE

DEFAULT_TTL_MS = 30_000


def create_lock(
    store: AsyncStoreBase, name: str, ttl_ms: int | None, wait_ms: int | None, value: Any, lease: AsyncLease | None
) -> AsyncLock:
    """Create a lock on `lease`, or with a lease of its own. Raises InvalidArgument."""
    if lease is None:
        return AsyncLock(store, name, DEFAULT_TTL_MS if ttl_ms is None else ttl_ms, wait_ms, value)
    if type(lease) is not AsyncLease or lease._store._pool is not store._pool:
        raise InvalidArgument(
            "lease must be the result of this client's `lease` method, not a lock, an ID or another client's lease: "
            "to lock with a lease that you renew yourself, use try_lock"
        )
    if ttl_ms is not None:
        raise InvalidArgument("a lock takes ttl_ms or lease, not both, because it has the TTL of its lease")
    return SharedLeaseLock(store, lease, name, wait_ms, value)


class SharedLeaseLock(AsyncLock):
    """A lock that takes its ID and its deadlines from a lease, and neither renews nor revokes it."""

    def __init__(self, store: AsyncStoreBase, lease: AsyncLease, name: str, wait_ms: int | None, value: Any) -> None:
        super().__init__(store, name, lease.ttl_ms, wait_ms, value)
        self._lease = lease
        self._turn: asyncio.Lock | None = None
        """Held while `_may_exist_in_cluster` is true."""
        self._leaving = asyncio.Lock()
        """Makes concurrent calls of `aclose` leave the queue only once."""

    @property
    def left_ms(self) -> int:
        """A lower bound on the time until the lease expires, in milliseconds, unless it is revoked."""
        return self._lease.left_ms if self._id else 0

    @property
    def _suspended_at(self) -> float:
        return self._lease._suspended_at

    @property
    def _lost_at(self) -> float:
        return self._lease._lost_at

    def _explain_missed_renewals(self) -> str:
        return f"its lease is lost: {self._lease._loss_reason or self._lease._explain_missed_renewals()}"

    def _update_state(self) -> None:
        self._lease._update_state()

    def _follow_lease(self) -> None:
        """Report the lease's new state. The lease calls this."""
        if not self._lease._loss_reason:
            self._notify_listeners(self.state)
            return

        # The revocation of the lease deletes the key.
        self._may_exist_in_cluster = False
        self._last_error = self._lease._last_error
        self._mark_lost(self._explain_missed_renewals())
        if self._acquire_cancel_scope is not None:
            self._acquire_cancel_scope.cancel()

    def _stop_renewing(self) -> None:
        self._lease._state_callbacks.pop(self._follow_lease, None)
        super()._stop_renewing()

    # ---------------------------------------------------------------- joining the queue

    async def _start(self) -> None:
        try:
            await super()._start()
        except Rejected:
            if self._id and not self._closed:
                self._lease.check()
            raise

    async def _grant(self) -> None:
        self._store._pool.check_usable()
        lease_id = index(self._lease)
        self._lease.check()
        if self._closed:
            raise Rejected(f"{self._name} was closed while it was opening")

        self._id = lease_id
        self._cluster_id = self._lease._cluster_id
        self._loss_reason = ""
        self._loop = asyncio.get_running_loop()
        self._lease._state_callbacks[self._follow_lease] = None

    async def _acquire(self, deadline: float) -> None:
        self._turn = self._lease._lock_turns.setdefault(self._name, asyncio.Lock())
        try:
            with CancelScope(None if deadline == math.inf else (deadline - now_ms()) / 1_000):
                await self._turn.acquire()
        except TimeoutError:
            raise Timeout(
                f"{self._name} was not free within {self._wait_ms} ms: another lock with this name uses the same lease"
            ) from None

        if self._loss_reason:
            # The lock has ended in the same iteration of the event loop.
            self._turn.release()
            raise Rejected(f"the lock {self._name} was closed before it was acquired")
        self._may_exist_in_cluster = True
        await super()._acquire(deadline)

    async def _handle_missing_waiter(self) -> None:
        """A renewal tells whether the lease is gone. If only the key is, the lock joins the queue again."""
        await self._lease._renew_with_retries()
        await asyncio.sleep(RETRY_BACKOFF_MIN_MS / 1_000)

    # ---------------------------------------------------------------- leaving the queue

    async def _revoke(self, lease_id: int, cluster_id: int) -> bool:  # noqa: ARG002 -- a shared lease never changes
        """Try to delete the key, and pass the turn on. Returns False if that must be retried."""
        async with self._leaving:
            if not self._may_exist_in_cluster or self._lease.state is State.LOST:
                return True
            try:
                if token := self._token or await self._settle_token():
                    await self._send(operation.unlock(self._key, token))
            except (InvalidArgument, LeaseNotFound, RequestTooLarge):
                # The key cannot exist.
                pass
            except DanubeRaftError:
                return False

            assert self._turn is not None, "only a lock that has its turn may have a key"
            self._may_exist_in_cluster = False
            self._turn.release()
            return True

    async def _settle_token(self) -> int:
        """Join the queue unless the key exists, and return its fencing token. Returns 0 if there is no key."""
        try:
            joined = await self._send(operation.lock(self._name, self._id, 0, self._encoded_value))
        except PermissionDenied:
            # The key may be older than the denial, and the permission may return before the lease is lost.
            if self._key in await self._send(operation.lease_keys(self._id)):
                raise
            return 0
        except (InvalidArgument, NoSpace):
            request = operation.get(self._store._codec, self._key, None)
            record = await self._store._send(request, LINEARIZABLE, cluster_id=self._cluster_id)
            return 0 if record is None else record.create_revision
        return joined.fencing_token

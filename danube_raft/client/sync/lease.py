"""Leases and locks for threads. `aio/lease.py` does the work, in the background thread."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

from danube_raft.client.state import State, reports_loss
from danube_raft.client.sync.kept import Kept
from danube_raft.client.sync.requests import Requests
from danube_raft.client.transaction import Condition
from danube_raft.errors import LeaseNotFound, Rejected

if TYPE_CHECKING:
    from danube_raft.client.aio.lease import AsyncLease, AsyncLock


class Lease(Kept):
    """A lease that ends with its block, or when this program ends. Its keys go with it.

        with store.lease(ttl_ms=30_000) as lease:
            store.put("/brokers/b1", "10.0.0.7:6650", lease=lease)
            serve()

    If it is lost, `check` and the end of the block raise LeaseNotFound.
    """

    _inner: AsyncLease

    def __init__(self, store: Requests, ttl_ms: int) -> None:
        super().__init__(store, lambda background: background.lease(ttl_ms))

    @property
    def id(self) -> int:
        """The id of the lease. Methods that take a lease accept the lease itself, too."""
        return self._inner.id

    def __index__(self) -> int:
        return self._inner.id

    @property
    def ttl_ms(self) -> int:
        """It ends this long after its last renewal."""
        return self._inner.ttl_ms

    @property
    def left_ms(self) -> int:
        """The time that is left at least, unless somebody ends the lease."""
        return self._inner.left_ms

    def check(self) -> None:
        """Raise LeaseNotFound if it is lost."""
        try:
            self._background.check_usable()
        except Rejected as error:
            raise LeaseNotFound(f"lost: {error.message}") from None
        self._inner.check()

    def close(self) -> None:
        """End it."""
        if sys.is_finalizing() and not self._background.owner.forked and self._inner.state is not State.LOST:
            self._background.revoke_last(self.id)
        super().close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if reports_loss(kind) and self._background.usable:
                self.check()
        finally:
            self.close()


class Lock(Lease):
    """A lock, which one client of the cluster holds at a time: first come, first served.

        with store.lock("/locks/plan") as lock:
            store.txn(when(lock.fence).then(Key("/plan").put("rebalance")))

    If it is lost, `check` and the end of the block raise LeaseNotFound. Nobody else has the lock before another third of the TTL is over,
    unless somebody has taken it away. The transaction changes nothing if the lock was lost.
    """

    _inner: AsyncLock

    def __init__(self, store: Requests, name: str, ttl_ms: int, wait_ms: int | None, value: Any) -> None:
        Kept.__init__(
            self, store, lambda background: background.lock(name, ttl_ms=ttl_ms, wait_ms=wait_ms, value=value)
        )

    @property
    def token(self) -> int:
        """The fencing token: it grows with every holder. 0: not held yet."""
        return self._inner.token

    @property
    def key(self) -> str:
        """The key that exists as long as the lock is held. Deleting it takes the lock away."""
        return self._inner.key

    @property
    def fence(self) -> Sequence[Condition]:
        """Conditions for a transaction that must have no effect if the lock was lost: `when(lock.fence)`.

        Raises LeaseNotFound if it was never held.
        """
        return self._inner.fence

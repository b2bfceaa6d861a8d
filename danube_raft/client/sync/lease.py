"""Synchronous leases and locks, which run `aio/lease.py` in the background thread."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from danube_raft.client.record import PutResult
from danube_raft.client.runtime.with_block import guarded_exit
from danube_raft.client.state import State, should_report_loss
from danube_raft.client.sync.managed import ManagedResource
from danube_raft.client.sync.requests import StoreBase
from danube_raft.client.transaction import Condition
from danube_raft.errors import LeaseNotFound, Rejected

if TYPE_CHECKING:
    from danube_raft.client.aio.lease import AsyncLease, AsyncLock


class Lease(ManagedResource):
    """A lease that is renewed in the background. Created by `MetadataStore.lease`.

    ```python
    with store.lease(ttl_ms=30_000) as lease:
        store.put("/brokers/b1", "10.0.0.7:6650", lease=lease)
        serve()
    ```

    Leaving the block revokes the lease and deletes its keys. If the process dies, the lease expires after its TTL. If
    the lease is lost, `check` raises `LeaseNotFound`, as does leaving the block.
    """

    _async_resource: AsyncLease

    def __init__(self, store: StoreBase, ttl_ms: int) -> None:
        super().__init__(store, lambda background: background.lease(ttl_ms))

    @property
    def id(self) -> int:
        """The lease ID. Methods that take a lease ID also accept the lease object.

        Until the lease is open, the ID equals 0, and those methods reject it with `InvalidArgument`.
        """
        return self._async_resource.id

    def __index__(self) -> int:
        return self._async_resource.__index__()

    @property
    def ttl_ms(self) -> int:
        """The TTL in milliseconds. The lease expires this long after its last renewal."""
        return self._async_resource.ttl_ms

    @property
    def left_ms(self) -> int:
        """A lower bound on the time until the lease expires, in milliseconds, unless it is revoked."""
        return self._async_resource.left_ms

    def check(self) -> None:
        """Raise `LeaseNotFound` if the lease or lock is lost or not held."""
        try:
            self._background_thread.check_usable()
        except Rejected as error:
            raise LeaseNotFound(f"lost the lease: {error.message}") from None
        self._async_resource.check()

    def close(self) -> None:
        """Revoke the lease, which deletes its keys, or release the lock. In a forked process, this does nothing.

        If no node responds, the background thread retries until the client is closed.
        """
        if (
            sys.is_finalizing()
            and not self._background_thread.owner.is_forked
            and self._async_resource.state is not State.LOST
        ):
            self._background_thread.revoke_at_shutdown(self.id)
        super().close()

    @guarded_exit
    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._async_resource._stop_callbacks_on_error(exc_type)  # noqa: SLF001 -- internal to the client
        try:
            if should_report_loss(exc_type) and self._background_thread.is_usable:
                self.check()
        finally:
            self.close()


class Lock(Lease):
    """A distributed lock, granted in request order. Created by `MetadataStore.lock` or `Election.campaign`.

    ```python
    with store.lock("/locks/plan") as lock:
        store.txn(when(lock.fence).then(Key("/plan").put("rebalance")))
    ```

    If the lock is lost, `check` raises `LeaseNotFound`, as does leaving the block. No other client can acquire the lock
    for another third of the TTL, unless its key was deleted or its lease revoked. A transaction conditioned on `fence`
    has no effect once another client can hold the lock.

    The lock is not reentrant: a second lock with the same name waits behind the first, even in the same thread.
    """

    _async_resource: AsyncLock
    _is_contended = True

    def __init__(
        self,
        store: StoreBase,
        name: str,
        ttl_ms: int | None,
        wait_ms: int | None,
        value: Any,
        lease: Lease | None = None,
    ) -> None:
        # The asyncio client rejects anything else.
        async_lease = lease._async_resource if isinstance(lease, Lease) else lease  # noqa: SLF001 -- internal to the client
        ManagedResource.__init__(
            self,
            store,
            lambda background: background.lock(name, ttl_ms=ttl_ms, wait_ms=wait_ms, value=value, lease=async_lease),
        )

    def proclaim(self, value: Any) -> PutResult:
        """Replace the value of the lock's key, which `leader` and `observe` report, if the lock is still held.

        Raises:
            LeaseNotFound: The lock is not held. Nothing was written.
        """
        lock = self._async_resource
        request = lock._build_proclamation(value)  # noqa: SLF001 -- internal to the client
        return self._background_thread.run(partial(lock._send, request))  # noqa: SLF001

    @property
    def token(self) -> int:
        """The fencing token, which increases with each new holder. It is 0 until the lock is acquired."""
        return self._async_resource.token

    @property
    def key(self) -> str:
        """The key that exists while the lock is held. Deleting it releases the lock.

        Raises:
            LeaseNotFound: The lock has not been opened.
        """
        return self._async_resource.key

    @property
    def fence(self) -> Sequence[Condition]:
        """Transaction conditions that hold only while this lock is held. Use them as `when(lock.fence)`.

        Raises:
            LeaseNotFound: The lock has not been acquired yet.
        """
        return self._async_resource.fence

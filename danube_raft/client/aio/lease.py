"""Leases and locks for asyncio, which a background task keeps alive until they are closed.

    last renewal      2/5 TTL: SUSPENDED     2/3 TTL: LOST               TTL: others may acquire it
    ├─────────────────┼──────────────────────┼───────────────────────────┤
                                               time to stop dependent work

Nodes count the TTL from when they receive a renewal, and the client counts from before it sends the renewal, so the
client always detects the expiry first. A paused process detects nothing. In that case the lock's fencing token protects
the data, because a transaction conditioned on `fence` has no effect once another client can hold the lock.

TTLs do not advance while the cluster cannot commit. If a renewal is still missing when the next one starts, the client
therefore also *confirms* the lease with a read. A remaining time R, requested at time s, postpones LOST as a renewal at
s + R - TTL would, so the last third of the TTL always remains. The lease stays SUSPENDED until it is renewed.

TTLs also pause while the cluster has no leader, so a lease that was lost in an outage still exists
afterwards. A task revokes it as soon as a node responds, but not before the application has closed it or the full TTL
has passed.

A lock is a lease with a position in a named queue. `shared_lease_lock.py` has the lock that uses an existing lease.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Self, TypeVar
from weakref import WeakValueDictionary

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.aio.managed import AsyncManagedResource, start_background_task
from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.aio.subscriber import finish_calls, get_mirror_open_times
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core.callback import get_callback_runner
from danube_raft.client.core.link import FORKED_MESSAGE, now_ms
from danube_raft.client.core.operation import (
    Request,
    encode_lock_value,
    lease_confirm,
    lease_grant,
    lease_keep_alive,
    lease_revoke,
    lock_list,
    proclaim,
)
from danube_raft.client.core.pacing import LAST_TURN_MS
from danube_raft.client.core.retry_policy import MAX_RETRY_BACKOFF_MS, RETRY_BACKOFF_MIN_MS, TRANSIENT_ERRORS
from danube_raft.client.record import DELETE, PutResult, Record, UnopenedLeaseId
from danube_raft.client.state import HOW_TO_OPEN, State, should_report_loss
from danube_raft.client.transaction import Condition, Key
from danube_raft.errors import (
    ClusterIdMismatch,
    DanubeRaftError,
    InvalidArgument,
    LeaseNotFound,
    PermissionDenied,
    Rejected,
    Timeout,
    Unauthenticated,
)
from danube_raft.wire.arguments import explain_float
from danube_raft.wire.byte_key import to_plain_string

T = TypeVar("T")

TTL_MIN_MS = 100
RENEWALS_PER_TTL = 5
"""Number of renewals per TTL."""
SUSPENDED_TTL_FRACTION = 2 / 5
"""A lease is SUSPENDED after this fraction of its TTL without a renewal."""
LOST_TTL_FRACTION = 2 / 3
"""A lease is LOST after this fraction of its TTL without a renewal."""
REVOKE_RETRY_DELAY_MS = 500
"""The pause before a failed revocation is retried."""
CLOSE_TIMEOUT_MIN_MS = 500
"""How long `aclose` waits for the revocation of a lease whose TTL has passed.

The store may be closed right afterwards.
"""
LOCK_LONG_POLL_MS = 20_000
"""How long a single lock request waits before the next request is sent."""
HOLDER_LOOKUP_TIMEOUT_MS = 1_000
"""How long a lock that has timed out waits for the holder's key, which its error names."""


class AsyncLease(AsyncManagedResource):
    """A lease that is renewed in the background. Created by `AsyncMetadataStore.lease`.

    ```python
    async with store.lease(ttl_ms=30_000) as lease:
        await store.put("/brokers/b1", "10.0.0.7:6650", lease=lease)
        await serve()
    ```

    Leaving the block revokes the lease and deletes its keys. If the process dies, the lease expires after its TTL. If
    the lease is lost, the block is cancelled and raises `LeaseNotFound`.
    """

    _is_lease = True

    def __init__(self, store: AsyncStoreBase, ttl_ms: int) -> None:
        super().__init__(store)
        if type(ttl_ms) is not int:
            raise InvalidArgument(f"ttl_ms must be an integer{explain_float(ttl_ms)}")
        if ttl_ms < TTL_MIN_MS:
            raise InvalidArgument(
                f"ttl_ms = {ttl_ms!r}: expected at least {TTL_MIN_MS} milliseconds, because a shorter lease cannot be "
                "renewed in time"
            )

        self._ttl_ms = ttl_ms
        self._name = "the lease"
        self._id = 0
        self._cluster_id = 0
        """The cluster that granted the lease. In another cluster, the same ID may identify another client's lease."""
        self._may_exist_in_cluster = False
        """Whether the nodes may still have the lease."""
        self._closed = False

        self._held_since = math.inf
        self._renewed_at = -math.inf
        """When the last successful renewal was started."""
        self._valid_until = -math.inf
        """The lease cannot expire before this time, according to its renewals and confirmations."""
        self._loss_reason = "it is not open"
        """Why the lease is LOST. Empty while it is not."""
        self._last_error: Exception | None = None
        """The error that caused the loss, if any."""

        self._background_tasks: list[asyncio.Task[None]] = []
        """The background tasks of the lease."""
        self._revoke_task: asyncio.Task[None] | None = None
        """Revokes the lease after it was lost."""
        self._state_timer: asyncio.TimerHandle | None = None
        self._state_timer_due_at = math.inf
        """When the timer is due."""
        self._timer_lag_ms = 0.0
        """The timer's largest delay since the last renewal, which measures how long the event loop was blocked."""
        self._cancel_scope: CancelScope | None = None
        """Cancels the block."""

        self._state_callbacks: dict[Callable[[], None], None] = {}
        """Tell the open locks on this lease that its state may have changed."""
        self._lock_turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By name, which of these locks may use the key `NAME/LEASE`."""

    # ---------------------------------------------------------------- for the owner

    @property
    def id(self) -> int:
        """The lease ID. Methods that take a lease ID also accept the lease object.

        Until the lease is open, the ID equals 0, and those methods reject it with `InvalidArgument`.
        """
        return self._id or UnopenedLeaseId()

    def __index__(self) -> int:
        # In a request, the ID 0 means "no lease", so the key would be permanent.
        if not self._id:
            raise InvalidArgument(self._describe_not_open())
        return self._id

    @property
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""
        now = now_ms()
        if self._loss_reason or now >= self._lost_at or self._is_forked:
            return State.LOST
        return State.SUSPENDED if now >= self._suspended_at else State.CONNECTED

    @property
    def _suspended_at(self) -> float:
        return self._renewed_at + SUSPENDED_TTL_FRACTION * self._ttl_ms

    @property
    def _lost_at(self) -> float:
        return self._valid_until - (1 - LOST_TTL_FRACTION) * self._ttl_ms

    @property
    def ttl_ms(self) -> int:
        """The TTL in milliseconds. The lease expires this long after its last renewal."""
        return self._ttl_ms

    @property
    def left_ms(self) -> int:
        """A lower bound on the time until the lease expires, in milliseconds, unless it is revoked."""
        return int(max(0.0, self._valid_until - now_ms()))

    def check(self) -> None:
        """Raise `LeaseNotFound` if the lease or lock is lost or not held."""
        self._check_granted()
        if self.state is State.LOST:
            reason = self._loss_reason or self._explain_missed_renewals()
            raise LeaseNotFound(f"lost {self._name}: {reason}") from self._last_error

    async def open(self) -> Self:
        """Grant the lease without an `async with` block, and return it. Call `aclose` after use.

        Without a block, no task is cancelled if the lease is lost. Use `check` or `add_listener` to detect the loss.
        """
        await self._open_once(self._grant, self._name)
        self._held_since = now_ms()
        return self

    async def aclose(self) -> None:
        """Revoke the lease. In a forked process, this does nothing.

        If no node responds, a background task retries until the client is closed.
        """
        if not self._can_close():
            return

        self._closed = True
        self._loss_reason = self._loss_reason or "it was closed"
        self._notified_state = State.LOST  # listeners are not notified of an explicit close
        self._stop_renewing()
        if self._revoke_task is not None:
            self._revoke_task.cancel()
            self._background_tasks.append(self._revoke_task)
            self._revoke_task = None

        try:
            if self._may_exist_in_cluster:
                with suppress(TimeoutError), CancelScope(max(self.left_ms, CLOSE_TIMEOUT_MIN_MS) / 1_000):
                    self._may_exist_in_cluster = not await self._revoke(self._id, self._cluster_id)
        finally:
            if self._revoke_task is None:
                self._revoke_after(0)

        if self._background_tasks:
            await asyncio.wait(self._background_tasks)
            # Release the tasks in this thread. Their finalizers would discard an interrupt of a synchronous caller.
            self._background_tasks = [task for task in self._background_tasks if not task.done()]
        if self._listeners:
            await finish_calls(self._listeners)

    async def __aenter__(self) -> Self:
        await self.open()
        self._cancel_scope = CancelScope().__enter__()
        if self._loss_reason:
            self._cancel_scope.cancel()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stop_callbacks_on_error(exc_type)
        cancel_scope = self._cancel_scope
        self._cancel_scope = None
        assert cancel_scope is not None, "__aenter__ must have set the cancel scope"

        try:
            try:
                cancel_scope.__exit__(exc_type, error, traceback)
            except TimeoutError:
                exc_type = None  # the block was cancelled because the lease was lost
            if should_report_loss(exc_type):
                self.check()
        finally:
            await self.aclose()

    def _check_granted(self) -> None:
        if not self._id:
            raise LeaseNotFound(self._describe_not_open())

    def _describe_not_open(self) -> str:
        if self._closed:
            return f"{self._name} was closed before it was held: create a new object, and {HOW_TO_OPEN}"
        return f"{self._name} is not held yet: {HOW_TO_OPEN}"

    # ---------------------------------------------------------------- renewal

    async def _grant(self) -> None:
        """Grant a new lease and start renewing it."""
        started_at = now_ms()
        request = lease_grant(self._ttl_ms)
        call = await self._store._call(request)  # noqa: SLF001
        assert call.result is not None

        self._id = request.decode(call.result)
        self._cluster_id = call.cluster_id
        self._may_exist_in_cluster = True
        self._revoke_task = None
        self._renewed_at = started_at
        self._loss_reason = ""
        self._last_error = None
        self._valid_until = started_at + self._ttl_ms
        self._timer_lag_ms = 0.0
        self._state_timer_due_at = math.inf

        if self._closed:
            await self.aclose()
            raise Rejected(f"{self._name} was closed while it was opening")

        self._loop = asyncio.get_running_loop()
        self._background_tasks = [
            start_background_task(self._run_background_task(self._keep_alive), name="danube-raft-lease")
        ]
        self._update_state()

    def _stop_renewing(self) -> None:
        """Stop renewing the lease, cancel its block, and end the locks on it."""
        self._update_locks()
        if self._state_timer is not None:
            self._state_timer.cancel()
        for task in self._background_tasks:
            task.cancel()
        if self._cancel_scope is not None:
            self._cancel_scope.cancel()

    def _update_locks(self) -> None:
        for callback in list(self._state_callbacks):
            callback()

    async def _run_background_task(self, function: Callable[[], Awaitable[None]]) -> None:
        """Run a background task of the lease. An unexpected exception marks the lease as lost."""
        try:
            await function()
        except Exception as error:  # noqa: BLE001 -- reported to the application
            self._last_error = error
            self._mark_lost(self._report_unexpected_error(error).message)

    async def _keep_alive(self) -> None:
        """Start renewals at a fixed rate. If each waited for its predecessor, a slow disk would count twice."""
        started_at = self._renewed_at
        async with asyncio.TaskGroup() as renewals:
            while True:
                next_renewal_at = started_at + self._ttl_ms / RENEWALS_PER_TTL
                await asyncio.sleep((next_renewal_at - now_ms()) / 1_000)

                is_last_renewal_missing = self._renewed_at < started_at
                if is_last_renewal_missing:
                    renewals.create_task(self._run_background_task(self._confirm), name="danube-raft-confirmation")
                started_at = now_ms()
                renewals.create_task(self._run_background_task(self._renew_with_retries), name="danube-raft-renewal")

    async def _renew_with_retries(self) -> None:
        """Renew the lease once. Errors are retried until the next renewal starts."""
        next_renewal_at = now_ms() + self._ttl_ms / RENEWALS_PER_TTL
        while (started_at := now_ms()) < next_renewal_at:
            try:
                await self._renew()
            except DanubeRaftError as error:
                self._last_error = error
                if isinstance(error, LeaseNotFound) or self._is_cluster_replaced(self._cluster_id):
                    self._mark_expired()
                    return
                # Retry quickly, because little time remains.
                await asyncio.sleep(RETRY_BACKOFF_MIN_MS / 1_000)
                continue

            # LOST is final, so a late response must not extend the lease.
            if self.state is not State.LOST:
                self._last_error = None
                self._timer_lag_ms = 0.0
                self._state_timer_due_at = math.inf
                self._renewed_at = max(self._renewed_at, started_at)
                self._valid_until = max(self._valid_until, started_at + self._ttl_ms)
            self._update_state()
            return

    async def _renew(self) -> None:
        await self._send(lease_keep_alive((self._id,)), self._renewal_timeout_ms)

    async def _confirm(self) -> None:
        """Postpone LOST by the time for which the cluster's clock has paused."""
        started_at = now_ms()
        with suppress(DanubeRaftError):
            remaining_ms = await self._send(lease_confirm(self._id), self._renewal_timeout_ms)
            if self.state is not State.LOST:
                self._valid_until = max(self._valid_until, started_at + remaining_ms)
            self._update_state()

    @property
    def _renewal_timeout_ms(self) -> int:
        """A later response would be useless. This timeout also leaves time to fail over from a frozen node."""
        return min(self._store._timeout_ms, round(LOST_TTL_FRACTION * self._ttl_ms))  # noqa: SLF001 -- internal to the client

    async def _send(self, request: Request[T], timeout_ms: int | None = None) -> T:
        """Send a request about this lease, pinned to the cluster that granted it."""
        return await self._store._send(request, timeout_ms=timeout_ms, cluster_id=self._cluster_id)  # noqa: SLF001

    def _is_cluster_replaced(self, cluster_id: int) -> bool:
        """Whether the store has moved from this cluster to another, where the lease does not exist."""
        return self._store._pool.session.cluster_id not in (0, cluster_id)  # noqa: SLF001 -- internal to the client

    async def _revoke(self, lease_id: int, cluster_id: int) -> bool:
        """Try to revoke a lease. Returns False if a retry may succeed."""
        try:
            await self._store._send(lease_revoke(lease_id), cluster_id=cluster_id)  # noqa: SLF001
        except DanubeRaftError as error:
            return not isinstance(error, TRANSIENT_ERRORS) or self._is_cluster_replaced(cluster_id)
        return True

    def _revoke_after(self, delay_ms: int) -> None:
        """Start a task that revokes the current lease after a delay, and retries until a node responds."""
        pool = self._store._pool  # noqa: SLF001 -- internal to the client
        # A waiter for a lock may be granted a new lease while the task runs.
        lease = (self._id, self._cluster_id)
        if not self._may_exist_in_cluster or pool.owner.closed:
            return

        async def revoke() -> None:
            await asyncio.sleep(delay_ms / 1_000)
            while not await self._revoke(*lease):  # noqa: ASYNC110 -- no event announces that the nodes are back
                await asyncio.sleep(REVOKE_RETRY_DELAY_MS / 1_000)
            if lease == (self._id, self._cluster_id):
                self._may_exist_in_cluster = False

        self._revoke_task = asyncio.create_task(revoke(), name="danube-raft-revoke")
        pool.revoke_tasks[self._revoke_task] = None
        self._revoke_task.add_done_callback(pool.revoke_tasks.pop)

    def _update_state(self) -> None:
        """Report any state change, and set a timer for the next transition."""
        if self._state_timer is not None:
            self._state_timer.cancel()
            self._timer_lag_ms = max(self._timer_lag_ms, now_ms() - self._state_timer_due_at)

        state = self.state
        if state is State.LOST:
            self._mark_lost(self._explain_missed_renewals())
            return
        self._notify_listeners(state)
        self._update_locks()

        if state is State.CONNECTED:
            self._state_timer_due_at = self._suspended_at
        elif now_ms() < self._lost_at - LAST_TURN_MS:
            self._state_timer_due_at = self._lost_at - LAST_TURN_MS
        else:
            # The next turn of the renewals may come too late.
            self._store._endpoints.pacing.end_outage()  # noqa: SLF001 -- internal to the client
            self._state_timer_due_at = self._lost_at
        remaining_ms = self._state_timer_due_at - now_ms()
        self._state_timer = asyncio.get_running_loop().call_later(max(0.0, remaining_ms) / 1_000, self._update_state)

    def _explain_missed_renewals(self) -> str:
        if self._is_forked:
            return FORKED_MESSAGE

        reason = f"it was not renewed for {LOST_TTL_FRACTION * self._ttl_ms / 1_000:.3g} s"
        if isinstance(self._last_error, PermissionDenied | Unauthenticated | ClusterIdMismatch):
            return f"{reason}, because the cluster rejected the renewal: {self._last_error.message}"

        callback_name, duration_ms = get_callback_runner(self._loop).find_slowest(self._renewed_at)
        if duration_ms >= self._ttl_ms / RENEWALS_PER_TTL:
            return (
                f"{reason}, because {callback_name} ran for {duration_ms / 1_000:.3g} s: listeners and on_change block "
                "lease renewals"
            )

        event_loop_lag_ms = max(self._timer_lag_ms, now_ms() - self._state_timer_due_at)
        if event_loop_lag_ms >= self._ttl_ms / RENEWALS_PER_TTL:
            return (
                f"{reason}, because the event loop stalled for {event_loop_lag_ms / 1_000:.3g} s: a task blocked it, "
                "or the process was paused"
            )
        return f"{reason}, because no node confirmed a renewal"

    def _mark_lost(self, reason: str) -> None:
        """Record the loss: call the listeners, and cancel the block."""
        if self._loss_reason:
            return
        self._loss_reason = reason
        self._stop_renewing()
        # The `on_change` of a mirror inside the block is dependent work, which must stop with the block.
        for on_change, opened_at in get_mirror_open_times().items():
            if opened_at >= self._held_since:
                on_change.cancel_on_close()
        self._notify_listeners(State.LOST)
        self._revoke_after(self._revoke_delay_ms())

    def _mark_expired(self) -> None:
        """Record that the nodes no longer have the lease."""
        self._may_exist_in_cluster = False
        self._mark_lost("it expired or was revoked")

    def _revoke_delay_ms(self) -> int:
        """The time that the application has to stop its work after losing the lease."""
        return self.left_ms


class AsyncLock(AsyncLease):
    """A distributed lock, granted in request order. Created by `AsyncMetadataStore.lock` or `AsyncElection.campaign`.

    ```python
    async with store.lock("/locks/plan") as lock:
        await store.txn(when(lock.fence).then(Key("/plan").put("rebalance")))
    ```

    If the lock is lost, the block is cancelled and raises `LeaseNotFound`. No other client can acquire the lock for
    another third of the TTL, unless its key was deleted or its lease revoked. A transaction conditioned on `fence` has
    no effect once another client can hold the lock.

    The lock is not reentrant: a second lock with the same name waits behind the first, even in the same task.
    """

    def __init__(self, store: AsyncStoreBase, name: str, ttl_ms: int, wait_ms: int | None, value: Any) -> None:
        super().__init__(store, ttl_ms)
        self._token = 0
        self._name = to_plain_string(name)
        self._wait_ms = wait_ms
        self._encoded_value = encode_lock_value(store._codec, value)  # noqa: SLF001 -- internal to the client
        self._acquire_cancel_scope: CancelScope | None = None
        """Interrupts the wait for the lock when the lock is closed."""

    @property
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""
        # A waiter has a live lease but does not hold the lock, so it must not report CONNECTED.
        state = super().state
        return state if self._token or state is State.LOST else State.SUSPENDED

    def check(self) -> None:
        """Raise `LeaseNotFound` if the lease or lock is lost or not held."""
        self._check_held()
        super().check()

    @property
    def token(self) -> int:
        """The fencing token, which increases with each new holder. It is 0 until the lock is acquired."""
        return self._token

    @property
    def key(self) -> str:
        """The key that exists while the lock is held. Deleting it releases the lock.

        Raises:
            LeaseNotFound: The lock has not been opened.
        """
        self._check_granted()
        return self._key

    @property
    def _key(self) -> str:
        return f"{self._name}/{self._id}"

    @property
    def fence(self) -> Sequence[Condition]:
        """Transaction conditions that hold only while this lock is held. Use them as `when(lock.fence)`.

        Raises:
            LeaseNotFound: The lock has not been acquired yet.
        """
        # A missing key has create_revision 0, so the condition would hold for the token 0.
        self._check_held()
        return Key(self.key).has(create_revision=self._token)

    async def proclaim(self, value: Any) -> PutResult:
        """Replace the value of the lock's key, which `leader` and `observe` report, if the lock is still held.

        Raises:
            LeaseNotFound: The lock is not held. Nothing was written.
        """
        return await self._send(self._build_proclamation(value))

    def _build_proclamation(self, value: Any) -> Request[PutResult]:
        self.check()
        return proclaim(self._store._codec, self._key, self._token, self._id, value)  # noqa: SLF001 -- internal to the client

    async def open(self) -> Self:
        """Acquire the lock without an `async with` block, and return it. Call `aclose` to release it.

        Without a block, no task is cancelled if the lock is lost. Use `check` or `add_listener` to detect the loss.

        Raises:
            Timeout: The lock was not acquired within `wait_ms`.
            InvalidArgument: An ordinary key blocks the lock, such as `/orders/1001` for the name `/orders`.
            Rejected: This object has been opened before, or another task is opening it.
        """
        return await self._open_once(self._start, self._name)

    async def _start(self) -> None:
        deadline = math.inf if self._wait_ms is None else now_ms() + self._wait_ms
        await self._grant()

        close_callbacks = self._store._pool.pending_lock_close_callbacks  # noqa: SLF001 -- the client closes waiting locks
        close_callbacks.add(self.aclose)
        try:
            with CancelScope() as self._acquire_cancel_scope:
                await self._acquire(deadline)
        except Timeout:
            raise
        except TimeoutError:
            raise Rejected(f"the lock {self._name} was closed before it was acquired") from None
        finally:
            close_callbacks.discard(self.aclose)
            self._acquire_cancel_scope = None

        self._update_state()
        self._background_tasks.append(
            start_background_task(self._run_background_task(self._watch_key), name="danube-raft-lock")
        )

    async def aclose(self) -> None:
        """Release the lock. If a task is still waiting to acquire this lock object, it gets `Rejected`."""
        if self._can_close() and self._acquire_cancel_scope is not None:
            self._acquire_cancel_scope.cancel()
        await super().aclose()

    def _check_held(self) -> None:
        if not self._token:
            raise LeaseNotFound(self._describe_not_open())

    def _notify_listeners(self, state: State) -> None:
        # Listeners are notified only after the lock is acquired.
        if self._token:
            super()._notify_listeners(state)

    def _revoke_delay_ms(self) -> int:
        return super()._revoke_delay_ms() if self._token else 0

    async def _acquire(self, deadline: float) -> None:
        while not await self._wait_in_queue(deadline):
            if now_ms() >= deadline:
                if self._last_error is not None:
                    raise Timeout(
                        f"could not determine within {self._wait_ms} ms whether {self._name} is free: "
                        f"{self._last_error}"
                    ) from self._last_error
                raise Timeout(f"{self._name} was not free within {self._wait_ms} ms{await self._explain_holder()}")

            # The lease is lost, and its queue position with it. Revoke it, and queue again with a new lease.
            self._mark_lost(self._explain_missed_renewals())
            await asyncio.sleep(RETRY_BACKOFF_MIN_MS / 1_000)
            try:
                await self._grant()
            except ClusterIdMismatch:
                # Unlike an outage, this does not end without an operator.
                raise
            except TRANSIENT_ERRORS:
                pass

    async def _explain_holder(self) -> str:
        """Return the end of the timeout's message, which is empty if the key that blocks the lock cannot be read."""
        request = lock_list(self._store._codec, f"{self._name}/")  # noqa: SLF001 -- internal to the client
        try:
            locks, _ = await self._send(request, HOLDER_LOOKUP_TIMEOUT_MS)
        except DanubeRaftError:
            return ""

        holder = next((held_lock.holder for held_lock in locks if held_lock.name == self._name), None)
        if holder is None or holder.key == self._key:
            return ""
        return f": it is held by the key {holder.key}"

    async def _wait_in_queue(self, deadline: float) -> bool:
        """Wait for the lock. Returns False on timeout, or if the lease is lost during the wait."""
        delay_ms = RETRY_BACKOFF_MIN_MS
        while self.state is not State.LOST:
            wait_ms = int(max(0, min(LOCK_LONG_POLL_MS, deadline - now_ms())))
            try:
                queue_position = await self._store._wait_for_lock(  # noqa: SLF001 -- internal to the client
                    self._name, self._id, wait_ms, self._encoded_value, self._cluster_id
                )
            except LeaseNotFound:
                await self._handle_missing_waiter()
            except TRANSIENT_ERRORS as error:
                self._last_error = error
                await asyncio.sleep(delay_ms / 1_000)
                delay_ms = min(2 * delay_ms, MAX_RETRY_BACKOFF_MS)
            else:
                self._last_error = None
                if queue_position and not self._loss_reason:
                    self._held_since = now_ms()
                    self._token = queue_position.token
                    return True

            if now_ms() >= deadline:
                break
        return False

    async def _handle_missing_waiter(self) -> None:
        """The lease is gone, or its key has left the queue. In both cases, the lock starts over with a new lease."""
        self._mark_expired()

    async def _watch_key(self) -> None:
        """Mark the lock as lost when its key is deleted, or detached from its lease."""
        while True:
            # `_keep_alive` detects unreachable nodes, so errors are ignored here.
            with suppress(DanubeRaftError):
                records, _, watch = await self._store._list_and_watch(  # noqa: SLF001 -- internal to the client
                    self.key, prev=False, keys_only=True, max_bytes=None, exact=True, is_for_lock=True
                )
                watch._raise_on_socket_shortage()  # noqa: SLF001 -- internal to the client
                async with watch:
                    if not any(map(self._is_own_record, records)) or await self._wait_for_key_loss(watch):
                        self._mark_lost("its key was deleted or modified")
                        return
            await asyncio.sleep(MAX_RETRY_BACKOFF_MS / 1_000)

    async def _wait_for_key_loss(self, watch: AsyncWatch) -> bool:
        """Wait until the key no longer represents this lock. Returns False if the watch is closed."""
        async for event in watch:
            if event.kind == DELETE or not self._is_own_record(event.record):
                return True
        return False

    def _is_own_record(self, record: Record) -> bool:
        """Whether a record represents this lock, whatever its value is.

        A recreated key fails the fence. A key with another lease can expire while this lease is still being renewed.
        """
        return record.create_revision == self._token and record.lease == self._id

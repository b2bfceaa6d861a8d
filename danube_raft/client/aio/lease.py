"""Leases and locks that a task keeps alive until the end of their block.

    last renewal      2/5 TTL: SUSPENDED     2/3 TTL: LOST               TTL: others may have it
    ├─────────────────┼──────────────────────┼───────────────────────────┤
                                               time to stop what needs it

The nodes count the time of a lease from when they have got the request, and this program from before it has sent it. So the program
always notices the end first. A program that was stopped notices nothing. Then the fencing token of a lock protects the data: a
transaction with `fence` has no effect after the lock was lost.

A TTL does not run while the cluster has no leader, so a lease that was lost in an outage still exists afterwards. A task revokes it as soon as
a node responds, but not before its owner has closed it or the whole TTL has passed.

A lock is a lease with a place in the queue of a name. The lease is its own, so several tasks of a program can wait for the same lock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Any, Self, TypeVar

from danube_raft.client.aio.kept import AGAIN, AGAIN_MAX_MS, AGAIN_MIN_MS, AsyncKept
from danube_raft.client.aio.requests import AsyncRequests
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core.callback import callbacks
from danube_raft.client.core.link import BEFORE_A_FORK, now_ms
from danube_raft.client.core.operation import Request, lease_keep_alive, lock, number
from danube_raft.client.state import State, reports_loss
from danube_raft.client.transaction import Condition, Key
from danube_raft.errors import DanubeRaftError, InvalidArgument, LeaseNotFound, Rejected, Timeout

T = TypeVar("T")

TTL_MIN_MS = 100
RENEWALS = 5
"""Renewals in the time of one TTL."""
SUSPENDED_SHARE = 2 / 5
LOST_SHARE = 2 / 3
"""Parts of the TTL. A lease that was not renewed for this long is SUSPENDED or LOST."""
REVOKE_AGAIN_MS = 500
"""The pause before a failed revocation is retried."""
CLOSE_MIN_MS = 500
"""How long `aclose` waits for the revocation of a lease whose TTL has passed. The store may be closed right afterwards."""
QUEUE_MS = 20_000
"""How long one request waits for a lock, before the next one is sent."""


class AsyncLease(AsyncKept):
    """A lease that ends with its block, or when this program ends. Its keys go with it.

        async with store.lease(ttl_ms=30_000) as lease:
            await store.put("/brokers/b1", "10.0.0.7:6650", lease=lease)
            await serve()

    If it is lost, the block is cancelled and raises LeaseNotFound.
    """

    def __init__(self, store: AsyncRequests, ttl_ms: int) -> None:
        super().__init__(store)
        if type(ttl_ms) is not int or ttl_ms < TTL_MIN_MS:
            raise InvalidArgument(
                f"ttl_ms = {ttl_ms!r}: expected at least {TTL_MIN_MS} milliseconds, or the lease could not be renewed in time"
            )
        self._ttl_ms = ttl_ms
        self._name = "the lease"
        self._id = 0
        self._cluster_id = 0
        """The cluster that has granted it. In another one, somebody else's lease may have the same id."""
        self._exists = False
        """Whether the nodes may still have the lease."""
        self._closed = False
        self._renewed = -math.inf
        """When the last request began that has renewed it."""
        self._reason = "it is not open"
        """Why it is LOST."""
        self._cause: Exception | None = None
        """The error that is the reason, if there is one."""
        self._tasks: list[asyncio.Task[None]] = []
        """What works for it in the background."""
        self._revoking: asyncio.Task[None] | None = None
        """Revokes the lease after it was lost."""
        self._timer: asyncio.TimerHandle | None = None
        self._look_at = math.inf
        """When the timer is due."""
        self._late_ms = 0.0
        """How late it came at worst since the last renewal, which is how long the event loop stood still."""
        self._block: asyncio.Timeout | None = None
        """Cancels the block."""

    # ---------------------------------------------------------------- for the owner

    @property
    def id(self) -> int:
        """The id of the lease. Methods that take a lease accept the lease itself, too."""
        return self._id

    def __index__(self) -> int:
        return self._id

    @property
    def state(self) -> State:
        """CONNECTED, SUSPENDED or LOST, at this moment."""
        passed = (now_ms() - self._renewed) / self._ttl_ms
        if self._reason or passed >= LOST_SHARE or self._forked:
            return State.LOST
        return State.SUSPENDED if passed >= SUSPENDED_SHARE else State.CONNECTED

    @property
    def ttl_ms(self) -> int:
        """It ends this long after its last renewal."""
        return self._ttl_ms

    @property
    def left_ms(self) -> int:
        """The time that is left at least, unless somebody ends the lease."""
        return int(max(0.0, self._renewed + self._ttl_ms - now_ms()))

    def check(self) -> None:
        """Raise LeaseNotFound if it is lost."""
        if self.state is State.LOST:
            raise LeaseNotFound(f"lost {self._name}: {self._reason or self._silence()}") from self._cause

    async def open(self) -> Self:
        """Begin without a `with` block. Then nothing is cancelled if it is lost. Call `aclose` at the end."""
        if self._id:
            raise Rejected("it was opened before: make another one")
        await self._begin()
        return self

    async def aclose(self) -> None:
        """Revoke the lease. If no node responds, a task retries until the store is closed. In a forked process this does nothing."""
        if not self._may_close():
            return
        self._closed = True
        self._reason = self._reason or "it was closed"
        self._told = State.LOST  # its owner knows
        self._stop()
        if self._revoking is not None:
            self._revoking.cancel()
            self._tasks.append(self._revoking)
            self._revoking = None
        try:
            if self._exists:
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(self.left_ms, CLOSE_MIN_MS) / 1_000):
                        self._exists = not await self._revoke(self._id, self._cluster_id)
        finally:
            if self._revoking is None:
                self._revoke_after(0)
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def __aenter__(self) -> Self:
        await self.open()
        self._block = await asyncio.timeout(None).__aenter__()
        if self._reason:
            self._block.reschedule(0)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        block, self._block = self._block, None
        assert block is not None, "__aenter__ has set it"
        try:
            try:
                await block.__aexit__(kind, error, trace)
            except TimeoutError:
                kind = None  # the lease was lost, which has cancelled the block
            if reports_loss(kind):
                self.check()
        finally:
            await self.aclose()

    # ---------------------------------------------------------------- keeping it alive

    async def _begin(self) -> None:
        """Begin a new lease."""
        begun = now_ms()
        granted = await self._store._call(Request("lease_grant", (self._ttl_ms,), number))  # noqa: SLF001
        assert granted.result is not None
        self._id, self._cluster_id = number(granted.result), granted.cluster_id
        self._exists, self._revoking = True, None
        self._renewed, self._reason, self._cause = begun, "", None
        self._late_ms, self._look_at = 0.0, math.inf
        if self._closed:
            await self.aclose()
            raise Rejected(f"{self._name} was closed before it was open")
        self._loop = asyncio.get_running_loop()
        self._tasks = [asyncio.create_task(self._guard(self._keep_alive), name="danube-raft-lease")]
        self._look()

    def _stop(self) -> None:
        """Keep it alive no longer, and cancel its block."""
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        if self._block is not None and not self._block.expired():
            self._block.reschedule(0)

    async def _guard(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run a task of the lease. If a bug ends the task, the lease is lost."""
        try:
            await work()
        except Exception as error:  # noqa: BLE001 -- the owner must learn of it
            self._cause = error
            self._lose(self._failed(error).message)

    async def _keep_alive(self) -> None:
        pause_ms = self._ttl_ms / RENEWALS
        while True:
            await asyncio.sleep(pause_ms / 1_000)
            begun = now_ms()
            try:
                await self._renew()
            except DanubeRaftError as error:
                self._cause = error
                if isinstance(error, LeaseNotFound) or self._was_replaced(self._cluster_id):
                    self._ended()
                    return
                # The next attempt may succeed, and the time is limited.
                pause_ms = min(AGAIN_MIN_MS, self._ttl_ms / RENEWALS)
                continue
            if self.state is State.LOST:
                self._look()
                return
            self._cause, self._late_ms, self._look_at = None, 0.0, math.inf
            self._renewed = begun
            self._look()
            pause_ms = max(0.0, begun + self._ttl_ms / RENEWALS - now_ms())

    async def _renew(self) -> None:
        # A later answer is of no use. With this timeout, the next node gets the request in time if one is frozen.
        timeout_ms = min(self._store._timeout_ms, round(LOST_SHARE * self._ttl_ms))  # noqa: SLF001 -- parts of one
        await self._send(lease_keep_alive((self._id,)), timeout_ms)

    async def _send(self, request: Request[T], timeout_ms: int | None = None) -> T:
        """Make a request about this lease, in its cluster only."""
        return await self._store._send(request, timeout_ms=timeout_ms, cluster_id=self._cluster_id)  # noqa: SLF001

    def _was_replaced(self, cluster_id: int) -> bool:
        """Whether the store has moved from this cluster to another, where the lease does not exist."""
        return self._store._pool.session.cluster_id not in (0, cluster_id)  # noqa: SLF001 -- parts of one

    async def _revoke(self, lease_id: int, cluster_id: int) -> bool:
        """Try to revoke a lease. Returns False if a retry may succeed."""
        try:
            await self._store._send(Request("lease_revoke", (lease_id,), number), cluster_id=cluster_id)  # noqa: SLF001
        except DanubeRaftError as error:
            return not isinstance(error, AGAIN) or self._was_replaced(cluster_id)
        return True

    def _revoke_after(self, delay_ms: int) -> None:
        """Start a task that revokes the current lease after a delay, and retries until a node responds."""
        pool, lease = self._store._pool, (self._id, self._cluster_id)  # noqa: SLF001 -- parts of one
        if not self._exists or pool.owner.closed:
            return

        async def revoke() -> None:
            await asyncio.sleep(delay_ms / 1_000)
            while not await self._revoke(*lease):  # noqa: ASYNC110 -- no event announces that the nodes are back
                await asyncio.sleep(REVOKE_AGAIN_MS / 1_000)
            if lease == (self._id, self._cluster_id):
                self._exists = False

        self._revoking = asyncio.create_task(revoke(), name="danube-raft-revoke")
        pool.revoking[self._revoking] = None
        self._revoking.add_done_callback(pool.revoking.pop)

    def _look(self) -> None:
        """Report a change of the state, and look again when it may change by itself."""
        if self._timer is not None:
            self._timer.cancel()
            self._late_ms = max(self._late_ms, now_ms() - self._look_at)
        state = self.state
        if state is State.LOST:
            self._lose(self._silence())
            return
        self._tell(state)
        share = SUSPENDED_SHARE if state is State.CONNECTED else LOST_SHARE
        self._look_at = self._renewed + share * self._ttl_ms
        left_ms = self._look_at - now_ms()
        self._timer = asyncio.get_running_loop().call_later(max(0.0, left_ms) / 1_000, self._look)

    def _silence(self) -> str:
        if self._forked:
            return BEFORE_A_FORK
        text = f"it was not renewed for {LOST_SHARE * self._ttl_ms / 1_000:.3g} s"
        callback, ran_ms = callbacks(self._loop).slowest(self._renewed)
        if ran_ms >= self._ttl_ms / RENEWALS:
            return f"{text}, because {callback} ran for {ran_ms / 1_000:.3g} s: everything else waits for listeners and on_change"
        late_ms = max(self._late_ms, now_ms() - self._look_at)
        if late_ms >= self._ttl_ms / RENEWALS:
            return f"{text}, because the event loop stood still for {late_ms / 1_000:.3g} s: a task blocked it, or this program was paused"
        return f"{text}: no node could do that"

    def _lose(self, reason: str) -> None:
        """Record the loss: call the listeners, and cancel the block."""
        if self._reason:
            return
        self._reason = reason
        self._stop()
        self._tell(State.LOST)
        self._revoke_after(self._grace_ms())

    def _ended(self) -> None:
        """Record that the nodes no longer have the lease."""
        self._exists = False
        self._lose("it has ended")

    def _grace_ms(self) -> int:
        """The time that the owner of the lost lease has to stop."""
        return self.left_ms


class AsyncLock(AsyncLease):
    """A lock, which one client of the cluster holds at a time: first come, first served.

        async with store.lock("/locks/plan") as lock:
            await store.txn(when(lock.fence).then(Key("/plan").put("rebalance")))

    If it is lost, the block is cancelled and raises LeaseNotFound. Nobody else has the lock before another third of the TTL is over,
    unless somebody has taken it away. The transaction changes nothing if the lock was lost.
    """

    def __init__(self, store: AsyncRequests, name: str, ttl_ms: int, wait_ms: int | None, value: Any) -> None:
        super().__init__(store, ttl_ms)
        self._token = 0
        self._name = name
        self._wait_ms = wait_ms
        self._value = value
        self._wait: asyncio.Timeout | None = None
        """Ends the wait for the lock when somebody closes it."""

    @property
    def state(self) -> State:
        """CONNECTED, SUSPENDED or LOST, at this moment."""
        # While it waits for the lock, only the lease is safe.
        state = super().state
        return state if self._token or state is State.LOST else State.SUSPENDED

    def check(self) -> None:
        """Raise LeaseNotFound if it is lost."""
        super().check()
        self._check_held()

    @property
    def token(self) -> int:
        """The fencing token: it grows with every holder. 0: not held yet."""
        return self._token

    @property
    def key(self) -> str:
        """The key that exists as long as the lock is held. Deleting it takes the lock away."""
        return f"{self._name}/{self._id}"

    @property
    def fence(self) -> Sequence[Condition]:
        """Conditions for a transaction that must have no effect if the lock was lost: `when(lock.fence)`.

        Raises LeaseNotFound if it was never held.
        """
        # A key that does not exist has the create_revision 0, so the condition would hold.
        self._check_held()
        return Key(self.key).has(create_revision=self._token)

    async def open(self) -> Self:
        """Wait for the lock, without a `with` block. Raises Timeout after `wait_ms`.

        Then nothing is cancelled if the lock is lost. Call `aclose` at the end.
        """
        until = math.inf if self._wait_ms is None else now_ms() + self._wait_ms
        await super().open()
        queued = self._store._pool.queued  # noqa: SLF001 -- a store that is closed closes what waits
        queued.add(self.aclose)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self.aclose)
            try:
                async with asyncio.timeout(None) as self._wait:
                    await self._acquire(until)
            except TimeoutError:
                raise Rejected(f"{self._name} was closed before it was free") from None
            finally:
                queued.discard(self.aclose)
            stack.pop_all()
        self._look()
        self._tasks.append(asyncio.create_task(self._guard(self._watch), name="danube-raft-lock"))
        return self

    async def aclose(self) -> None:
        """Release it now. If a task waits for it, that gets Rejected."""
        if self._may_close() and self._wait is not None:
            with suppress(RuntimeError):  # the wait is over
                self._wait.reschedule(0)
        await super().aclose()

    def _check_held(self) -> None:
        if not self._token:
            raise LeaseNotFound(f"{self._name} is not held yet")

    def _tell(self, state: State) -> None:
        # Until it is held, nobody relies on it.
        if self._token:
            super()._tell(state)

    def _grace_ms(self) -> int:
        return super()._grace_ms() if self._token else 0

    async def _acquire(self, until: float) -> None:
        while not await self._queue(until):
            if now_ms() >= until:
                if self._cause is not None:
                    raise Timeout(
                        f"no node could tell within {self._wait_ms} ms whether {self._name} is free: {self._cause}"
                    ) from self._cause
                raise Timeout(f"{self._name} was not free within {self._wait_ms} ms")
            # The lease is lost, and its queue position with it. Revoke it, and queue again with a new lease.
            self._lose(self._silence())
            await asyncio.sleep(AGAIN_MIN_MS / 1_000)
            with suppress(*AGAIN):
                await self._begin()

    async def _queue(self, until: float) -> bool:
        """Wait for the lock. Returns False if the time is over, or if the lease has ended meanwhile."""
        pause_ms = AGAIN_MIN_MS
        while self.state is not State.LOST:
            wait_ms = int(max(0, min(QUEUE_MS, until - now_ms())))
            try:
                request = lock(self._store._codec, self._name, self._id, wait_ms, self._value)  # noqa: SLF001
                place = await self._send(request)
            except LeaseNotFound:
                self._ended()
            except AGAIN as error:
                self._cause = error
                await asyncio.sleep(pause_ms / 1_000)
                pause_ms = min(2 * pause_ms, AGAIN_MAX_MS)
            else:
                self._cause = None
                if place and not self._reason:
                    self._token = place.token
                    return True
            if now_ms() >= until:
                break
        return False

    async def _watch(self) -> None:
        """Wait until somebody deletes or changes the key."""
        while True:
            # Whether the nodes can be reached is for `_keep_alive` to judge.
            with suppress(DanubeRaftError):
                records, _, watch = await self._store.list_and_watch(self.key, keys_only=True)
                async with watch:
                    # If somebody has put it back, it is not the key of this lock.
                    held = [(record.key, record.create_revision) for record in records]
                    if (self.key, self._token) not in held or await self._changes(watch):
                        self._lose("somebody has deleted or changed its key")
                        return
            await asyncio.sleep(AGAIN_MAX_MS / 1_000)

    async def _changes(self, watch: AsyncWatch) -> bool:
        """Wait for a change of the key; other keys may begin with it. Returns False if the watch has ended."""
        async for event in watch:
            if event.key == self.key:
                return True
        return False

"""Connections and mirrors for asyncio. Each runs a background task that keeps a watch open.

    list ─► watch ─► Compacted, or another cluster: list again

A connection watches no keys, so its watch only shows whether a node is serving it. A mirror is a connection with
contents (`core/mirror_state.py`). A mirror never goes back in time, because each listing carries the newest revision
that the client has seen. The only exception is a replaced cluster, for example after `danube-raft node recover`.

A listing may succeed although every watch fails, for example if the process has no descriptors for another connection.
The mirror is then SUSPENDED, and lists again after a backoff.

A mirror pauses while too many calls of `on_change` are pending. If a call may be waiting for the mirror, neither could
continue, so the mirror then reads on to the awaited revision.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Self, TypeAlias

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.aio.channel import resolve_future
from danube_raft.client.aio.managed import AsyncManagedResource, start_background_task
from danube_raft.client.aio.requests import AsyncStoreBase
from danube_raft.client.aio.subscriber import (
    MAX_PENDING_CALLS,
    Subscriber,
    finish_calls,
    get_calling_subscriber,
    get_mirror_open_times,
)
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core.endpoints import MEMBER_DISCOVERY_INTERVAL_MS
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.mirror_state import MirrorContents, MirrorMapping
from danube_raft.client.core.operation import empty_read
from danube_raft.client.core.retry_policy import MAX_RETRY_BACKOFF_MS, RETRY_BACKOFF_MIN_MS, TRANSIENT_ERRORS
from danube_raft.client.record import Event
from danube_raft.client.state import State
from danube_raft.errors import (
    Compacted,
    DanubeRaftError,
    PermissionDenied,
    Rejected,
    Timeout,
    Unauthenticated,
)
from danube_raft.wire.client import SESSION

OnChange: TypeAlias = Callable[[list[Event]], object]
"""A callback that receives the events of one revision, each with the previous record."""

STATE_CHECK_INTERVAL_MS = 1_000
"""Interval at which the state of an idle watch is checked."""
FAILOVER_GRACE_MS = 2 * STATE_CHECK_INTERVAL_MS
"""If the watch fails over to another node within this time, the state stays CONNECTED."""
REVISIONS_PER_LOOP_YIELD = 16
"""Yield to other tasks after this many revisions. `core/mirror_state.py` also yields within a large revision."""
MAX_UNRETURNED_CALLS = 16
"""A plain `on_change` may read its mirror, which stays within this many revisions of it, unless a call is stuck."""
MAX_READ_AHEAD_CALLS = 64 * MAX_PENDING_CALLS
"""With this many pending calls, a mirror pauses even if a callback waits for it."""


class AsyncConnection(AsyncManagedResource):
    """Monitors whether the client can reach a node that has a leader. Created by `AsyncMetadataStore.connection`."""

    def __init__(self, store: AsyncStoreBase) -> None:
        super().__init__(store)
        self._watch: AsyncWatch | None = None
        self._watch_task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._is_lagging = False
        """Whether a mirror has paused for `on_change`, and may not have caught up."""
        self._last_connected_at = -math.inf
        """When the watch was last seen connected."""
        self._failed_watch_count = 0
        """How many watches have failed since then."""
        self._revision_waiters: dict[asyncio.Future[None], int] = {}
        """The revision that each caller waits for. If the caller has left, as with a timeout of 0, its entry still
        applies to the next wait for events."""
        self._poll_cancel_scope: asyncio.Timeout | None = None
        """Interrupts the current wait for events, so that the next wait can target an earlier revision."""

    @property
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""
        if self._is_stopped or self._watch_task is None or self._is_forked:
            return State.LOST
        is_connected = self._watch is not None and self._watch.connected
        if self._is_lagging:
            return State.SUSPENDED
        if is_connected or now_ms() < self._last_connected_at + FAILOVER_GRACE_MS:
            return State.CONNECTED
        return State.SUSPENDED

    async def open(self) -> Self:
        """Open the connection or mirror without an `async with` block, and return it. Call `aclose` after use."""
        return await self._open_once(self._start, "the mirror or connection")

    async def _start(self) -> None:
        if self._is_stopped:
            raise Rejected("the mirror or connection was opened or closed before: create a new one")
        watch = await self._open_first_watch()
        if self._watch_task is None:
            self._set_watch(watch)
        if self._is_stopped:
            if self._watch is not None:
                await self._watch.aclose()
            raise Rejected("the mirror or connection was closed while it was opening")
        self._start_watch_task()

    def _start_watch_task(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._watch_task = self._watch_task or start_background_task(self._run(), name="danube-raft-mirror")
        self._notify_listeners(self.state)

    async def aclose(self) -> None:
        """Close the connection or mirror, and stop its background task. In a forked process, this does nothing."""
        if not self._can_close():
            return
        # Listeners are not notified of an explicit close.
        self._notified_state = State.LOST
        self._stop(Rejected("the mirror or connection is closed"))
        if self._watch_task is not None:
            self._watch_task.cancel()
            # A task that is cancelled before its first step does not close its watch.
            if self._watch is not None:
                await self._watch.aclose()
            await asyncio.wait([self._watch_task])
        if self._listeners:
            await finish_calls(self._listeners)

    # ---------------------------------------------------------------- what a mirror overrides

    async def _open_first_watch(self) -> AsyncWatch | None:
        """Open the first watch. Returns None if no node is available yet."""
        with suppress(*TRANSIENT_ERRORS):
            return await self._open_watch()
        return None

    async def _open_watch(self) -> AsyncWatch:
        """Open the next watch."""
        return await self._store.watch(())

    def _set_watch(self, watch: AsyncWatch | None) -> None:
        self._watch = watch
        # A new watch gets time to connect, unless its predecessor had that time and did not connect.
        if watch is not None and self._failed_watch_count <= 1:
            self._last_connected_at = now_ms()

    async def _apply_events(self, events: Sequence[Event], revision: int) -> None:
        """Process all changes up to this revision. A connection has no contents, so it does nothing."""

    # ---------------------------------------------------------------- the task

    async def _run(self) -> None:
        try:
            while True:
                if self._watch is not None:
                    async with self._watch as watch:
                        # Another node may already have a new permission. If none has it, the next listing fails.
                        with suppress(*TRANSIENT_ERRORS, PermissionDenied, Unauthenticated):
                            try:
                                await self._consume_watch(watch)
                            except Compacted:
                                # A node has served the watch, so a pause would only let the mirror lag further.
                                self._failed_watch_count = 0
                    self._failed_watch_count += 1
                    await self._back_off()
                watch = await self._reopen_watch()
                self._set_watch(watch)
                self._wake_revision_waiters(watch.revision)
        except DanubeRaftError as error:
            self._stop(error)
        except Exception as error:  # noqa: BLE001 -- reported to the application
            self._stop(self._report_unexpected_error(error))
        finally:
            # Shutting down an event loop cancels all its tasks.
            is_closed = self._store._pool.owner.closed  # noqa: SLF001 -- internal to the client
            self._stop(Rejected("the store is closed" if is_closed else "the background task was cancelled"))

    async def _back_off(self) -> None:
        """Wait before the next listing if several watches in a row have failed. A caller of `wait` shortens this."""
        if self._failed_watch_count <= 1:
            return
        backoff_ms = min(RETRY_BACKOFF_MIN_MS * (self._failed_watch_count - 1) ** 2, MAX_RETRY_BACKOFF_MS)
        # Mirrors that retry together could each take a part of the descriptors that one of them needs.
        rng = self._store._pool.session.random  # noqa: SLF001 -- internal to the client
        retry_at = now_ms() + backoff_ms * rng.uniform(0.5, 1.0)

        while (remaining_ms := retry_at - now_ms()) > 0:
            await asyncio.sleep(min(remaining_ms, RETRY_BACKOFF_MIN_MS) / 1_000)
            self._notify_listeners(self.state)
            if any(not waiter.done() for waiter in self._revision_waiters):
                return

    async def _reopen_watch(self) -> AsyncWatch:
        """Open the next watch, retrying until a node is available."""
        backoff_ms = RETRY_BACKOFF_MIN_MS
        while True:
            with suppress(*TRANSIENT_ERRORS):
                return await self._open_watch()
            self._notify_listeners(self.state)
            await asyncio.sleep(backoff_ms / 1_000)
            backoff_ms = min(2 * backoff_ms, MAX_RETRY_BACKOFF_MS)

    async def _consume_watch(self, watch: AsyncWatch) -> None:
        """Process the events of the watch. Exits only by raising an error."""
        watch._raise_on_socket_shortage()  # noqa: SLF001 -- internal to the client
        iterations = 0
        next_member_discovery_at = now_ms() + MEMBER_DISCOVERY_INTERVAL_MS
        while not watch.closed:
            events: list[Event] = []
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._poll_cancel_scope:
                    awaited_revision = min(self._revision_waiters.values(), default=None)
                    self._revision_waiters = {
                        waiter: revision for waiter, revision in self._revision_waiters.items() if not waiter.done()
                    }
                    events = await watch.changes(STATE_CHECK_INTERVAL_MS, awaited_revision)
            self._poll_cancel_scope = None

            await self._apply_events(events, watch.revision)
            self._wake_revision_waiters(watch.revision)

            if watch.connected:
                self._last_connected_at = now_ms()
                self._failed_watch_count = 0
            self._notify_listeners(self.state)

            iterations += 1
            if iterations % REVISIONS_PER_LOOP_YIELD == 0:
                await asyncio.sleep(0)
            if now_ms() >= next_member_discovery_at:
                next_member_discovery_at = now_ms() + MEMBER_DISCOVERY_INTERVAL_MS
                await self._trigger_member_discovery()
        raise Rejected("the store is closed")

    def _wake_revision_waiters(self, applied_revision: int) -> None:
        for waiter, revision in list(self._revision_waiters.items()):
            if revision <= applied_revision:
                del self._revision_waiters[waiter]
                resolve_future(waiter)

    async def _trigger_member_discovery(self) -> None:
        """Send an empty read, which triggers member discovery in an otherwise idle client."""
        with suppress(TimeoutError, *TRANSIENT_ERRORS):
            async with asyncio.timeout(STATE_CHECK_INTERVAL_MS / 1_000):
                await self._store._call(empty_read(), SESSION)  # noqa: SLF001 -- internal to the client

    async def _wait_for_revision(self, revision: int, timeout_ms: int) -> None:
        """Wait until all events up to a revision have been applied. Raises Timeout."""
        loop = self._store._pool.check_loop()  # noqa: SLF001 -- internal to the client
        if self._watch_task is None and self._watch is not None and not self._watch.closed:
            # The first call of `on_change` is running.
            self._start_watch_task()

        waiter = loop.create_future()
        self._revision_waiters[waiter] = revision
        # If the task is not waiting for events, its next wait includes this revision.
        if self._poll_cancel_scope is not None:
            with suppress(RuntimeError):  # the timeout has already expired
                self._poll_cancel_scope.reschedule(loop.time())

        try:
            with CancelScope(timeout_ms / 1_000):
                await waiter
        except TimeoutError:
            raise Timeout(f"revision {revision} was not reached within {timeout_ms} ms") from None

    def _stop(self, error: DanubeRaftError) -> None:
        if self._is_stopped:
            return
        self._is_stopped = True
        for waiter in self._revision_waiters:
            if not waiter.done():
                waiter.set_exception(error)
        self._notify_listeners(State.LOST)


class AsyncMirror(AsyncConnection, MirrorMapping):
    """A live, read-only mapping from the keys under a prefix to their records. Created by `AsyncMetadataStore.mirror`.

    ```python
    async with store.mirror("/topics/") as topics:
        print(topics["/topics/orders"].value)
    ```

    Reads are served from memory, without a request. The mirror applies each revision atomically and never goes back in
    time. While it cannot follow the cluster, it is `SUSPENDED` and serves its last revision. If it fails permanently,
    for example because it exceeds `max_bytes` or loses read permission, it is `LOST` and every read raises the error.
    A read of keys raises `Rejected` until `open` has loaded them.
    """

    def __init__(
        self, store: AsyncStoreBase, prefix: str | bytes, on_change: OnChange | None, max_bytes: int, exact: bool
    ) -> None:
        self._is_exact = exact
        self.contents = MirrorContents(prefix, max_bytes, builds_events=on_change is not None)
        AsyncConnection.__init__(self, store)
        MirrorMapping.__init__(self, self.contents)
        self._on_change: Subscriber[list[Event]] | None = None
        if on_change is not None:
            self._on_change = Subscriber(on_change, self._busy_subscribers, self._callback_gates, is_cancellable=True)
        self._is_awaited_by_callback = False
        """Whether a callback has ever waited for the mirror, in which case a pause could deadlock."""
        self._is_call_stuck = False
        """Whether the pending plain calls have stopped returning. The contents then keep following the cluster."""

    async def aclose(self) -> None:
        """Close the mirror, after up to 5 s for `on_change`. In a forked process, this does nothing."""
        if not self._can_close():
            return
        on_change = self._on_change
        try:
            if on_change in self._busy_subscribers and on_change is not get_calling_subscriber():
                await finish_calls([on_change])
                # The call may depend on a lock around the mirror, which the application releases next.
                await on_change.wait_for_running_call()
        finally:
            if on_change is not None:
                on_change.close()
            await super().aclose()

    async def wait(self, revision: int, timeout_ms: int = 5_000) -> None:
        """Wait until the mirror has reached `revision`, for example to read your own write.

        Raises:
            Timeout: The revision was not reached within `timeout_ms` milliseconds.
        """
        self._contents.raise_if_failed()
        if self._contents.revision < revision:
            if get_calling_subscriber() is not None:
                self._is_awaited_by_callback = True
            try:
                await self._wait_for_revision(revision, timeout_ms)
            except Timeout as error:
                # This is not checked before the wait, because another task may be about to open the mirror.
                if not self._contents.is_loaded:
                    raise Timeout(f"{error.message}, because {self._contents.describe_not_open()}") from None
                raise

    @property
    def _has_pending_calls(self) -> bool:
        """Any thread may read this."""
        return self._on_change is not None and bool(self._on_change.calls)

    async def _wait_with_calls(self, revision: int, timeout_ms: int) -> None:
        """Like `wait`, but use the rest of the timeout to wait for the plain calls of `on_change` that are due."""
        deadline = now_ms() + timeout_ms
        await self.wait(revision, timeout_ms)
        if self._on_change is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout((deadline - now_ms()) / 1_000):
                    await self._on_change.wait_for_returns()

    async def _open_first_watch(self) -> AsyncWatch:
        if self._on_change is not None:
            get_mirror_open_times()[self._on_change] = now_ms()
        # A mirror is unusable without its first listing, so `open` raises the error.
        try:
            return await self._open_watch()
        except BaseException as error:
            self._contents.fail_open(error)
            raise

    async def _open_watch(self) -> AsyncWatch:
        contents = self._contents
        records, revision, watch = await self._store.list_and_watch(
            contents.prefix, max_bytes=contents.max_bytes, exact=self._is_exact
        )
        async with AsyncExitStack() as exit_stack:
            exit_stack.push_async_exit(watch)
            changes = await contents.replace(records, revision)
            is_opening = self._watch_task is None and not self._is_stopped
            if is_opening:
                contents.open_failure = ""
            if is_opening and self._on_change is not None:
                self._set_watch(watch)
                # If the first call fails, `open` raises its error. Later errors are only logged.
                await self._on_change.call(changes)
            else:
                self._notify_on_change(changes)
            exit_stack.pop_all()
        return watch

    async def _apply_events(self, events: Sequence[Event], revision: int) -> None:
        if self._on_change is not None:
            if events:
                await self._keep_pace(self._on_change)
            if len(self._on_change.calls) < MAX_PENDING_CALLS // 2:
                self._is_lagging = False
            elif events:
                await self._wait_for_capacity(self._on_change)
        changes = await self._contents.apply((event.record for event in events), revision)
        self._notify_on_change(changes)

    async def _keep_pace(self, on_change: Subscriber[list[Event]]) -> None:
        """Wait until a plain `on_change` is within MAX_UNRETURNED_CALLS of the mirror."""
        while on_change.has_unreturned_calls(MAX_UNRETURNED_CALLS):
            if self._is_call_stuck or self._is_awaited_by_callback:
                return
            self._is_call_stuck = await self._wait_for_calls(on_change)
        self._is_call_stuck = False

    async def _wait_for_capacity(self, on_change: Subscriber[list[Event]]) -> None:
        while len(on_change.calls) >= MAX_PENDING_CALLS and on_change.close_deadline is None:
            self._is_lagging = True
            self._notify_listeners(self.state)

            is_awaited = any(not waiter.done() for waiter in self._revision_waiters)
            if is_awaited and self._is_awaited_by_callback and len(on_change.calls) < MAX_READ_AHEAD_CALLS:
                return

            # A call that is stuck may depend on the task or thread that waits.
            if await self._wait_for_calls(on_change) and is_awaited:
                self._is_awaited_by_callback = True

    async def _wait_for_calls(self, on_change: Subscriber[list[Event]]) -> bool:
        """Wait until a call advances, or a caller starts to wait for the mirror. Returns whether the call is stuck."""
        is_stuck = False
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as self._poll_cancel_scope:
                is_stuck = not await on_change.wait_for_progress(STATE_CHECK_INTERVAL_MS / 1_000)
        self._poll_cancel_scope = None
        return is_stuck

    def _notify_on_change(self, changes: list[Event]) -> None:
        if self._on_change is None or not changes:
            return
        is_closing = self._is_stopped or self._on_change.close_deadline is not None
        if not is_closing:
            self._on_change.notify(changes)

    def _stop(self, error: DanubeRaftError) -> None:
        self._contents.fail(error)
        super()._stop(error)

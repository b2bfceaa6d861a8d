"""Connections and mirrors for asyncio. Each runs a background task that keeps a watch open.

    list ─► watch ─► Compacted, or another cluster: list again

A connection watches no keys, so its watch only shows whether a node is serving it. A mirror is a connection with
contents (`core/mirror_state.py`). A mirror never goes back in time, because each listing carries the newest revision
that the client has seen. The only exception is a replaced cluster, for example after `danube-raft node recover`.
"""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Self, TypeAlias

from danube_raft.client.aio.channel import set_once
from danube_raft.client.aio.kept import AGAIN, AGAIN_MAX_MS, AGAIN_MIN_MS, AsyncKept
from danube_raft.client.aio.requests import AsyncRequests
from danube_raft.client.aio.watch import AsyncWatch
from danube_raft.client.core.callback import call_soon, callbacks
from danube_raft.client.core.endpoints import MEMBERS_MS
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.mirror_state import Contents, Mirrored
from danube_raft.client.core.operation import present
from danube_raft.client.record import Event
from danube_raft.client.state import State
from danube_raft.errors import (
    DanubeRaftError,
    InvalidArgument,
    PermissionDenied,
    Rejected,
    Timeout,
    Unauthenticated,
)

OnChange: TypeAlias = Callable[[list[Event]], object]
"""A callback that receives the events of one revision, each with the previous record."""

LOOK_MS = 1_000
"""Interval at which the state of an idle watch is checked."""
PATIENCE_MS = 2 * LOOK_MS
"""If the watch fails over to another node within this time, the state stays CONNECTED."""
REVISIONS_AT_ONCE = 16
"""Yield to other tasks after this many revisions. `core/mirror_state.py` also yields within a large revision."""


class AsyncConnection(AsyncKept):
    """Monitors whether the client can reach a node that has a leader. Created by `AsyncMetadataStore.connection`."""

    def __init__(self, store: AsyncRequests) -> None:
        super().__init__(store)
        self._watch: AsyncWatch | None = None
        self._task: asyncio.Task[None] | None = None
        self._over = False
        self._served_at = -math.inf
        """When the watch was last seen connected."""
        self._waiting: dict[asyncio.Future[None], int] = {}
        """The revision that each caller waits for. If the caller has left, as with a timeout of 0, its entry still
        applies to the next wait for events."""
        self._patience: asyncio.Timeout | None = None
        """Interrupts the current wait for events, so that the next wait can target an earlier revision."""

    @property
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""
        if self._over or self._task is None or self._forked:
            return State.LOST
        connected = self._watch is not None and self._watch.connected
        return State.CONNECTED if connected or now_ms() < self._served_at + PATIENCE_MS else State.SUSPENDED

    async def open(self) -> Self:
        """Open the connection or mirror without an `async with` block, and return it. Call `aclose` after use."""
        if self._task is not None or self._over:
            raise Rejected("the mirror or connection was opened or closed before: create a new one")
        self._use(await self._begin_first())
        if self._over:
            if self._watch is not None:
                await self._watch.aclose()
            raise Rejected("the mirror or connection was closed while it was opening")
        self._loop = asyncio.get_running_loop()
        self._task = self._loop.create_task(self._attend(), name="danube-raft-mirror")
        self._tell(self.state)
        return self

    async def aclose(self) -> None:
        """Close the connection or mirror, and stop its background task. In a forked process, this does nothing."""
        if not self._may_close():
            return
        # Listeners are not notified of an explicit close.
        self._told = State.LOST
        self._end(Rejected("the mirror or connection is closed"))
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    # ---------------------------------------------------------------- what a mirror overrides

    async def _begin_first(self) -> AsyncWatch | None:
        """Open the first watch. Returns None if no node is available yet."""
        with suppress(*AGAIN):
            return await self._begin()
        return None

    async def _begin(self) -> AsyncWatch:
        """Open the next watch."""
        return await self._store.watch(())

    def _use(self, watch: AsyncWatch | None) -> None:
        self._watch = watch
        if watch is not None:
            self._served_at = now_ms()

    async def _take(self, events: Sequence[Event], revision: int) -> None:
        """Process all changes up to this revision. A connection has no contents, so it does nothing."""

    # ---------------------------------------------------------------- the task

    async def _attend(self) -> None:
        try:
            while True:
                if self._watch is not None:
                    async with self._watch as watch:
                        # Another node may already have a new permission. If none has it, the next listing fails.
                        with suppress(*AGAIN, PermissionDenied, Unauthenticated):
                            await self._follow(watch)
                self._use(await self._begin_again())
        except DanubeRaftError as error:
            self._end(error)
        except Exception as error:  # noqa: BLE001 -- reported to the application
            self._end(self._failed(error))
        finally:
            # Shutting down an event loop cancels all its tasks.
            is_closed = self._store._pool.owner.closed  # noqa: SLF001 -- internal to the client
            self._end(Rejected("the store is closed" if is_closed else "the background task was cancelled"))

    async def _begin_again(self) -> AsyncWatch:
        """Open the next watch, retrying until a node is available."""
        pause_ms = AGAIN_MIN_MS
        while True:
            with suppress(*AGAIN):
                return await self._begin()
            self._tell(self.state)
            await asyncio.sleep(pause_ms / 1_000)
            pause_ms = min(2 * pause_ms, AGAIN_MAX_MS)

    async def _follow(self, watch: AsyncWatch) -> None:
        """Process the events of the watch. Exits only by raising an error."""
        turns, ask_at = 0, now_ms() + MEMBERS_MS
        while not watch.closed:
            events: list[Event] = []
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._patience:
                    wanted = min(self._waiting.values(), default=None)
                    self._waiting = {each: self._waiting[each] for each in self._waiting if not each.done()}
                    events = await watch.changes(LOOK_MS, wanted)
            self._patience = None
            await self._take(events, watch.revision)
            for waiter, revision in list(self._waiting.items()):
                if revision <= watch.revision:
                    del self._waiting[waiter]
                    set_once(waiter)
            if watch.connected:
                self._served_at = now_ms()
            self._tell(self.state)
            turns += 1
            if turns % REVISIONS_AT_ONCE == 0:
                await asyncio.sleep(0)
            if now_ms() >= ask_at:
                ask_at = now_ms() + MEMBERS_MS
                await self._ask()
        raise Rejected("the store is closed")

    async def _ask(self) -> None:
        """Send an empty read, which triggers member discovery in an otherwise idle client."""
        with suppress(TimeoutError, *AGAIN):
            async with asyncio.timeout(LOOK_MS / 1_000):
                await self._store._call(present())  # noqa: SLF001 -- internal to the client

    async def _reach(self, revision: int, timeout_ms: int) -> None:
        """Wait until all events up to a revision have been applied. Raises Timeout."""
        loop = self._store._pool.check_loop()  # noqa: SLF001 -- internal to the client
        waiter = loop.create_future()
        self._waiting[waiter] = revision
        # If the task is not waiting for events, its next wait includes this revision.
        if self._patience is not None:
            with suppress(RuntimeError):  # the timeout has already expired
                self._patience.reschedule(loop.time())
        try:
            async with asyncio.timeout(timeout_ms / 1_000):
                await waiter
        except TimeoutError:
            raise Timeout(f"revision {revision} was not reached within {timeout_ms} ms") from None

    def _end(self, error: DanubeRaftError) -> None:
        if self._over:
            return
        self._over = True
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(error)
        self._tell(State.LOST)


class AsyncMirror(AsyncConnection, Mirrored):
    """A live, read-only mapping from the keys under a prefix to their records. Created by `AsyncMetadataStore.mirror`.

    ```python
    async with store.mirror("/topics/") as topics:
        print(topics["/topics/orders"].value)
    ```

    Reads are served from memory, without a request. The mirror applies each revision atomically and never goes back in
    time. While it cannot follow the cluster, it is `SUSPENDED` and serves its last revision. If it fails permanently,
    for example because it exceeds `max_bytes` or loses read permission, it is `LOST` and every read raises the error.
    """

    def __init__(self, store: AsyncRequests, prefix: str | bytes, on_change: OnChange | None, max_bytes: int) -> None:
        if inspect.iscoroutinefunction(on_change):
            raise InvalidArgument("on_change must not be async: use a regular function, which may create a task")
        self.contents = Contents(prefix, max_bytes, reports=on_change is not None)
        AsyncConnection.__init__(self, store)
        Mirrored.__init__(self, self.contents)
        self._on_change = on_change

    async def wait(self, revision: int, timeout_ms: int = 5_000) -> None:
        """Wait until the mirror has reached `revision`, for example to read your own write.

        Raises:
            Timeout: The revision was not reached within `timeout_ms` milliseconds.
        """
        self._contents.check()
        if self._contents.revision < revision:
            await self._reach(revision, timeout_ms)

    async def _begin_first(self) -> AsyncWatch:
        # A mirror is unusable without its first listing, so `open` raises the error.
        return await self._begin()

    async def _begin(self) -> AsyncWatch:
        contents = self._contents
        records, revision, watch = await self._store.list_and_watch(contents.prefix, max_bytes=contents.max_bytes)
        async with AsyncExitStack() as stack:
            stack.push_async_exit(watch)
            self._report(await contents.replace(records, revision))
            stack.pop_all()
        return watch

    async def _take(self, events: Sequence[Event], revision: int) -> None:
        self._report(await self._contents.apply((event.record for event in events), revision))

    def _report(self, changes: list[Event]) -> None:
        if self._on_change is None:
            return
        if self._task is None:
            # If the first call fails, `open` raises its error. Later errors are logged by the event loop.
            callbacks().run(self._on_change, changes)
        elif changes:
            call_soon(self._on_change, changes)

    def _end(self, error: DanubeRaftError) -> None:
        self._contents.end(error)
        super()._end(error)

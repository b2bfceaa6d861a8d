"""Connections and mirrors: a task that keeps a watch alive, and what it learns.

    list ─► watch ─► Compacted, or another cluster: list again

A connection watches nothing, so its watch only shows whether a node serves it. A mirror is a connection with contents (`mirror_state.py`). It
never goes back in time, since the store sends the newest revision that it has seen with every listing. It does so only if its cluster was
replaced by another, as after `danube-raft node recover`.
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
"""Gets all changes of one revision, each with the record that it has replaced."""

LOOK_MS = 1_000
"""How often the state of a quiet watch is read."""
PATIENCE_MS = 2 * LOOK_MS
"""If the watch finds another node within this time, the state stays CONNECTED."""
REVISIONS_AT_ONCE = 16
"""After this many revisions, other tasks get a turn. They also get one in the middle of a large revision (see `mirror_state.py`)."""


class AsyncConnection(AsyncKept):
    """Whether a node serves the store now that follows a leader."""

    def __init__(self, store: AsyncRequests) -> None:
        super().__init__(store)
        self._watch: AsyncWatch | None = None
        self._task: asyncio.Task[None] | None = None
        self._over = False
        self._served_at = -math.inf
        """When the watch was last seen connected."""
        self._waiting: dict[asyncio.Future[None], int] = {}
        """The revision that each caller waits for. It stays for the next wait for events if the caller has left, as with a timeout of 0."""
        self._patience: asyncio.Timeout | None = None
        """Ends the wait for events that is under way, so that the next one can be for an earlier revision."""

    @property
    def state(self) -> State:
        """CONNECTED, SUSPENDED or LOST, at this moment."""
        if self._over or self._task is None or self._forked:
            return State.LOST
        connected = self._watch is not None and self._watch.connected
        return State.CONNECTED if connected or now_ms() < self._served_at + PATIENCE_MS else State.SUSPENDED

    async def open(self) -> Self:
        """Begin without a `with` block. Call `aclose` at the end."""
        if self._task is not None or self._over:
            raise Rejected("it was opened or closed before: make another one")
        self._use(await self._begin_first())
        if self._over:
            if self._watch is not None:
                await self._watch.aclose()
            raise Rejected("it was closed before it was open")
        self._loop = asyncio.get_running_loop()
        self._task = self._loop.create_task(self._attend(), name="danube-raft-mirror")
        self._tell(self.state)
        return self

    async def aclose(self) -> None:
        """End it. In a forked process this does nothing."""
        if not self._may_close():
            return
        # Its owner has closed it, and needs no report.
        self._told = State.LOST
        self._end(Rejected("it is closed"))
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    # ---------------------------------------------------------------- what a mirror overrides

    async def _begin_first(self) -> AsyncWatch | None:
        """Open the first watch. None: no node makes it possible yet."""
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
                        # The next node may know of rights that this one does not know yet. If none does, the next listing fails.
                        with suppress(*AGAIN, PermissionDenied, Unauthenticated):
                            await self._follow(watch)
                self._use(await self._begin_again())
        except DanubeRaftError as error:
            self._end(error)
        except Exception as error:  # noqa: BLE001 -- the owner must learn of it
            self._end(self._failed(error))
        finally:
            # A program that ends its event loop cancels all tasks.
            is_closed = self._store._pool.owner.closed  # noqa: SLF001 -- they are parts of one
            self._end(Rejected("the store is closed" if is_closed else "its task was cancelled"))

    async def _begin_again(self) -> AsyncWatch:
        """Open the next watch as soon as a node makes it possible."""
        pause_ms = AGAIN_MIN_MS
        while True:
            with suppress(*AGAIN):
                return await self._begin()
            self._tell(self.state)
            await asyncio.sleep(pause_ms / 1_000)
            pause_ms = min(2 * pause_ms, AGAIN_MAX_MS)

    async def _follow(self, watch: AsyncWatch) -> None:
        """Process what the watch delivers. Ends only with an error."""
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
        """Make a request, as a store that is in use does. With it, the store learns of new members."""
        with suppress(TimeoutError, *AGAIN):
            async with asyncio.timeout(LOOK_MS / 1_000):
                await self._store._call(present())  # noqa: SLF001 -- they are parts of one

    async def _reach(self, revision: int, timeout_ms: int) -> None:
        """Wait until everything up to a revision was taken. Raises Timeout."""
        loop = self._store._pool.check_loop()  # noqa: SLF001 -- they are parts of one
        waiter = loop.create_future()
        self._waiting[waiter] = revision
        # If no wait is under way, the next one is for this revision as well.
        if self._patience is not None:
            with suppress(RuntimeError):  # it is ending already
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
    """A read-only mapping of all records below a prefix, in the memory of this program. A read costs no request.

        async with store.mirror("/topics/") as topics:
            print(topics["/topics/orders"].value)

    It follows the store: whole revisions at once, never back in time. While it cannot do so, its state is SUSPENDED, and it shows the last
    revision that it has. If it cannot go on at all, because it would need more than `max_bytes` or has lost its rights, its state is LOST,
    and every read raises the reason.
    """

    def __init__(
        self, store: AsyncRequests, prefix: str | bytes, on_change: OnChange | None, max_bytes: int
    ) -> None:
        if inspect.iscoroutinefunction(on_change):
            raise InvalidArgument("on_change must be an ordinary function; it may create a task")
        self.contents = Contents(prefix, max_bytes, reports=on_change is not None)
        AsyncConnection.__init__(self, store)
        Mirrored.__init__(self, self.contents)
        self._on_change = on_change

    async def wait(self, revision: int, timeout_ms: int = 5_000) -> None:
        """Wait until the mirror shows a revision, such as that of a write of your own. Raises Timeout."""
        self._contents.check()
        if self._contents.revision < revision:
            await self._reach(revision, timeout_ms)

    async def _begin_first(self) -> AsyncWatch:
        # Before the first listing there is nothing to read, so `open` raises its error.
        return await self._begin()

    async def _begin(self) -> AsyncWatch:
        contents = self._contents
        records, revision, watch = await self._store.list_and_watch(
            contents.prefix, max_bytes=contents.max_bytes
        )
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

"""The leadership handle for asyncio, which polls its node in a background task (see `core/leader_view.py`).

The task keeps only a weak reference to the handle while it waits, so an unreferenced handle is garbage-collected, which
cancels the task.
"""

# ruff: noqa: SLF001 -- the polling task is part of the handle

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Self
from weakref import finalize, ref

from danube_raft.client.aio.pool import AsyncPool
from danube_raft.client.core.leader_view import HOLD_MS, PAUSE_MS, Attachment, Leadership
from danube_raft.errors import DanubeRaftError


class AsyncLeadershipHandle(Attachment):
    """Tracks the Raft leader, as seen by one node. Opened by `AsyncMetadataStore.leadership` in a running event loop.

    The leader is unknown while the node is unreachable or has not responded for 3 seconds. The handle reconnects
    automatically. Reading its properties sends no request.
    """

    def __init__(self, endpoint: str, pool: AsyncPool) -> None:
        super().__init__(endpoint, pool.owner)
        self._pool = pool
        self._news = asyncio.Condition()
        loop = pool.check_usable()
        self._task = loop.create_task(_attend(ref(self)), name="danube-raft-leadership")
        finalize(self, _end, loop, self._task).atexit = False
        pool.opened(self)

    async def wait(self, timeout_ms: int | None = None, known: Leadership | None = None) -> Leadership | None:
        """Wait for the leadership state to change.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            known: The state to compare with. Defaults to the current state.

        Returns:
            The new state, or None on timeout or if the handle is closed.
        """
        self._pool.check_loop()
        known = known or self.state
        seconds = None if timeout_ms is None else timeout_ms / 1000
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), self._news:
                await self._news.wait_for(lambda: self._ended or self.state != known)
        return self._change_from(known)

    async def changes(self) -> AsyncGenerator[Leadership, None]:
        """Yield the current state, then each change until the handle is closed. A slow reader skips to the latest."""
        self._pool.check_loop()
        state: Leadership | None = self.state
        while state is not None and not self._ended:
            yield state
            state = await self.wait(None, state)

    async def aclose(self) -> None:
        """Close the handle. Pending calls to `wait` return None."""
        if self._ended:
            return
        self._pool.check_loop()
        self._closed = True
        self._task.cancel()
        self._pool.ended(self)
        async with self._news:
            self._news.notify_all()
        await asyncio.wait([self._task])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _end(loop: asyncio.AbstractEventLoop, task: asyncio.Task[None]) -> None:
    """Cancel the task of a garbage-collected handle. May be called from any thread."""
    with contextlib.suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(task.cancel)


async def _attend(held: ref[AsyncLeadershipHandle]) -> None:
    """Poll the node while the handle is referenced. An unexpected exception is logged, and closes the handle."""
    try:
        await _poll(held)
    except Exception as error:  # noqa: BLE001 -- the event loop logs it
        asyncio.get_running_loop().call_exception_handler(
            {"message": "a leadership handle stopped because of a bug", "exception": error}
        )
        if (handle := held()) is not None:
            handle._closed = True
            async with handle._news:
                handle._news.notify_all()


async def _poll(held: ref[AsyncLeadershipHandle]) -> None:
    while (handle := held()) is not None:
        pool, request = handle._pool, handle._request()
        del handle
        poll = None
        with contextlib.suppress(DanubeRaftError):
            poll = await pool.run(*request, HOLD_MS, once=True)
        if (handle := held()) is None:
            return
        handle._learn(poll)
        async with handle._news:
            handle._news.notify_all()
        del handle
        if poll is None:
            await asyncio.sleep(PAUSE_MS / 1000)

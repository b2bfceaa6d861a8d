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

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.aio.pool import AsyncPool
from danube_raft.client.core.leader_view import RETRY_DELAY_MS, STATE_VALIDITY_MS, Leadership, LeaderView
from danube_raft.errors import DanubeRaftError


class AsyncLeadershipHandle(LeaderView):
    """Tracks the Raft leader, as seen by one node. Opened by `AsyncMetadataStore.leadership` in a running event loop.

    The leader is unknown while the node is unreachable or has not responded for 3 seconds. The handle reconnects
    automatically. Reading its properties sends no request.
    """

    def __init__(self, endpoint: str, pool: AsyncPool) -> None:
        super().__init__(endpoint, pool.owner)
        self._pool = pool
        self._state_changed = asyncio.Condition()
        loop = pool.check_usable()
        self._poll_task = loop.create_task(_run_poll_task(ref(self)), name="danube-raft-leadership")
        finalize(self, _cancel_task, loop, self._poll_task).atexit = False
        pool.register(self)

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
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        with contextlib.suppress(TimeoutError), CancelScope(timeout_s):
            async with self._state_changed:
                await self._state_changed.wait_for(lambda: self._is_stopped or self.state != known)
        return self._state_if_changed(known)

    async def changes(self) -> AsyncGenerator[Leadership, None]:
        """Yield the current state, then each change until the handle is closed. A slow reader skips to the latest."""
        self._pool.check_loop()
        state: Leadership | None = self.state
        while state is not None and not self._is_stopped:
            yield state
            state = await self.wait(known=state)

    async def aclose(self) -> None:
        """Close the handle. Pending calls to `wait` return None."""
        if self._is_stopped:
            return
        self._pool.check_loop()
        self._closed = True
        self._poll_task.cancel()
        self._pool.unregister(self)
        async with self._state_changed:
            self._state_changed.notify_all()
        await asyncio.wait([self._poll_task])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _cancel_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[None]) -> None:
    """Cancel the task of a garbage-collected handle. May be called from any thread."""
    with contextlib.suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(task.cancel)


async def _run_poll_task(handle_ref: ref[AsyncLeadershipHandle]) -> None:
    """Poll the node while the handle is referenced. An unexpected exception is logged, and closes the handle."""
    try:
        await _poll_forever(handle_ref)
    except Exception as error:  # noqa: BLE001 -- the event loop logs it
        asyncio.get_running_loop().call_exception_handler(
            {"message": "a leadership handle stopped because of a bug", "exception": error}
        )
        if (handle := handle_ref()) is not None:
            handle._closed = True
            async with handle._state_changed:
                handle._state_changed.notify_all()


async def _poll_forever(handle_ref: ref[AsyncLeadershipHandle]) -> None:
    while (handle := handle_ref()) is not None:
        pool = handle._pool
        request = handle._build_poll_request()
        del handle

        poll_call = None
        with contextlib.suppress(DanubeRaftError):
            poll_call = await pool.run(*request, STATE_VALIDITY_MS, single_attempt=True)

        if (handle := handle_ref()) is None:
            return
        handle._apply_poll_result(poll_call)
        async with handle._state_changed:
            handle._state_changed.notify_all()
        del handle

        if poll_call is None:
            await asyncio.sleep(RETRY_DELAY_MS / 1000)

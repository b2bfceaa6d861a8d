"""The leadership handle for asyncio, which polls its node in a background task.

The node responds to `leadership_poll` as soon as its term or leader differs from the values in the request, so changes
are reported immediately. If the connection is lost, or the last response is older than STATE_VALIDITY_MS, the leader is
unknown. The last known term is kept.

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
from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.leader_view import Leadership, LeaderView
from danube_raft.client.core.link import now_ms
from danube_raft.client.runtime.loop_thread import call_soon_threadsafe
from danube_raft.errors import DanubeRaftError
from danube_raft.wire.cluster_operations import LeadershipPollOp

LONG_POLL_MS = 2_000
"""A node replies to a poll after this time, even if nothing has changed."""
STATE_VALIDITY_MS = 3_000
"""A reply is valid for this long. The reply to the next poll must come within this time."""
RETRY_DELAY_MS = 100
"""Pause after a poll that failed."""


class AsyncLeadershipHandle(LeaderView):
    """Tracks the Raft leader, as seen by one node. Opened by `AsyncMetadataStore.leadership` in a running event loop.

    The leader is unknown while the node is unreachable or has not responded for 3 seconds. The handle reconnects
    automatically. Reading its properties sends no request.
    """

    def __init__(self, endpoint: str, pool: AsyncPool) -> None:
        (self._endpoint,) = Endpoints((endpoint,)).addresses
        self._pool = pool
        self._closed = False
        self._last_state = Leadership(is_leader=False, current_leader=None, node_id=None, term=0)
        self._valid_until = 0.0
        self._state_changed = asyncio.Condition()
        loop = pool.check_usable()
        self._poll_task = loop.create_task(_run_poll_task(ref(self)), name="danube-raft-leadership")
        finalize(self, call_soon_threadsafe, loop, self._poll_task.cancel).atexit = False
        pool.register(self)

    @property
    def state(self) -> Leadership:
        """A consistent snapshot of `is_leader`, `current_leader`, `node_id` and `term`."""
        if now_ms() < self._valid_until and not self._is_stopped:
            return self._last_state
        return self._last_state._replace(is_leader=False, current_leader=None)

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
        state = self.state
        return None if self._is_stopped or state == known else state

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

    @property
    def _is_stopped(self) -> bool:
        """Whether polling has stopped, because the handle is closed or this process is a forked child."""
        return self._closed or self._pool.owner.is_forked

    def _build_poll(self) -> LeadershipPollOp:
        return LeadershipPollOp(
            known_term=self._last_state.term,
            known_leader=self._last_state.current_leader or 0,
            wait_ms=LONG_POLL_MS if self._valid_until else 0,
        )

    def _apply_poll_result(self, poll_call: Call | None) -> None:
        """Process the reply to a poll. Without a reply, the leader is unknown."""
        if poll_call is None:
            self._valid_until = 0.0
            return
        result = LeadershipPollOp.read_result(poll_call.fields)
        self._last_state = Leadership(
            is_leader=result.leader_id == poll_call.node_id,
            current_leader=result.leader_id or None,
            node_id=poll_call.node_id,
            term=result.term,
        )
        self._valid_until = now_ms() + STATE_VALIDITY_MS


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
        endpoints = Endpoints((handle._endpoint,))
        op = handle._build_poll()
        del handle

        poll_call = None
        with contextlib.suppress(DanubeRaftError):
            poll_call = await pool.run(
                endpoints, op.declaration.name, op.to_wire(), STATE_VALIDITY_MS, single_attempt=True
            )

        if (handle := handle_ref()) is None:
            return
        handle._apply_poll_result(poll_call)
        async with handle._state_changed:
            handle._state_changed.notify_all()
        del handle

        if poll_call is None:
            await asyncio.sleep(RETRY_DELAY_MS / 1000)

"""The greenlet that runs the application's callbacks under gevent, where the event loop has a thread of its own.

Callbacks must run in the application's thread, because its events, queues and sockets belong to that thread's hub. The
loop does not wait for them, because each wait would last until a busy hub gets to it, and would delay lease renewals.
One queue provides the order that the loop provides without gevent:

- Callbacks run one at a time, in the order in which they were scheduled.
- The result of a job follows all earlier callbacks, so none of them runs after `close` has returned.
- At most MAX_PENDING_CALLBACKS are pending. The loop then blocks until all have run.

This module needs gevent, so it is imported on demand.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import gevent

from danube_raft.client.core.callback import CallbackTimer
from danube_raft.client.runtime.greenlet_wait import GreenletInbox
from danube_raft.client.runtime.poller import Inbox, new_native_inbox
from danube_raft.errors import Rejected
from danube_raft.greenlets import find_application_hub

MAX_PENDING_CALLBACKS = 1_024
CALLS_PER_HUB_YIELD = 64
"""A steady stream of changes must not starve the other greenlets."""


class GreenletCallbacks(CallbackTimer):
    """Create it in the application's thread. Only the loop's thread may schedule calls."""

    def __init__(self) -> None:
        super().__init__()
        self._calls: GreenletInbox[Callable[[], object] | None] = GreenletInbox()
        """The pending calls, followed by None once the loop has stopped."""
        self._scheduled_count = 0
        self._finished_count = 0
        self.greenlet: object = None
        """The greenlet that runs the calls, once it has started."""
        find_application_hub().loop.run_callback_threadsafe(gevent.spawn, self._run_calls, os.getpid())

    @property
    def has_pending_calls(self) -> bool:
        """See `CallbackTimer`."""
        return self._finished_count < self._scheduled_count

    def schedule(self, callback: Callable[[Any], object], argument: Any) -> None:
        """See `CallbackTimer`."""
        self.run(callback, argument)

    async def run_and_wait(self, callback: Callable[[Any], object], argument: Any) -> None:
        """See `CallbackTimer`."""
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[BaseException | None] = loop.create_future()

        def call_and_report(argument: Any) -> None:
            failure: BaseException | None = None
            try:
                callback(argument)
            except KeyboardInterrupt:
                failure = Rejected("the first call of on_change was interrupted")
                raise
            except BaseException as error:  # noqa: BLE001 -- the task raises it
                failure = error
            finally:
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(outcome.set_result, failure)

        self.run(call_and_report, argument)
        if (failure := await asyncio.shield(outcome)) is not None:
            raise failure

    def run_after_callbacks(self, function: Callable[[], object]) -> None:
        """See `CallbackTimer`."""
        if self.has_pending_calls:
            self._enqueue(function)
        else:
            function()

    def stop(self) -> None:
        """Let the greenlet exit after the pending calls."""
        self._calls.put(None)

    def _invoke(self, callback: Callable[[Any], object], argument: Any) -> None:
        self._enqueue(partial(contextvars.copy_context().run, callback, argument))
        if self._scheduled_count - self._finished_count >= MAX_PENDING_CALLBACKS:
            drained: Inbox[None] = new_native_inbox()
            self._enqueue(partial(drained.put, None))
            drained.get()

    def _enqueue(self, call: Callable[[], object]) -> None:
        self._scheduled_count += 1
        self._calls.put(call)

    def _run_calls(self, pid: int) -> None:
        self.greenlet = gevent.getcurrent()
        # A fork copies this greenlet, but the pending calls belong to the parent.
        while os.getpid() == pid:
            call = self._calls.get()
            if call is None:
                return

            try:
                call()
            except KeyboardInterrupt as interrupt:
                # Ctrl-C hits whichever greenlet is running, but is meant for the main greenlet.
                gevent.get_hub().handle_system_error(KeyboardInterrupt, interrupt)
            except SystemExit:
                pass
            except BaseException:
                logging.getLogger("asyncio").exception("Exception in a listener or in on_change")

            self._finished_count += 1
            # The callback may refer to a client that the application has dropped.
            del call
            if self._finished_count % CALLS_PER_HUB_YIELD == 0:
                gevent.sleep(0)

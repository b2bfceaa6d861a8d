"""Runs the plain callbacks of a synchronous client in a greenlet, if gevent has patched `threading`.

They must run in the application's thread, because its events, queues and sockets belong to that thread's hub. This
module needs gevent, so it is imported on demand.
"""

from __future__ import annotations

from collections.abc import Callable

import gevent

from danube_raft.client.runtime.callback_thread import CallbackThread
from danube_raft.client.runtime.greenlet_wait import GreenletInbox
from danube_raft.client.runtime.poller import Inbox
from danube_raft.greenlets import find_application_hub

CALLS_PER_HUB_YIELD = 64
"""A steady stream of changes must not starve the other greenlets."""


class CallbackGreenlet(CallbackThread):
    """Create it in the application's thread."""

    _greenlet: object = None
    _scheduled_count = 0
    _finished_count = 0

    def schedule(self, function: Callable[[], object]) -> None:
        """See `CallbackRunner`."""
        self._scheduled_count += 1
        super().schedule(function)

    def _create_inbox(self) -> Inbox[Callable[[], object] | None]:
        return GreenletInbox()

    def _start(self) -> None:
        find_application_hub().loop.run_callback_threadsafe(gevent.spawn, self._run_greenlet)

    def _run_greenlet(self) -> None:
        self._greenlet = gevent.getcurrent()
        self._make_calls()

    @property
    def _is_in_plain_call(self) -> bool:
        return gevent.getcurrent() is self._greenlet

    @property
    def _can_make_plain_calls(self) -> bool:
        # The greenlet itself exits only when its hub runs again, which may be never.
        return self._finished_count < self._scheduled_count

    def _make_call(self, call: Callable[[], object]) -> None:
        try:
            call()
        except KeyboardInterrupt as interrupt:
            # Ctrl-C hits whichever greenlet is running, but is meant for the main greenlet.
            gevent.get_hub().handle_system_error(KeyboardInterrupt, interrupt)
        finally:
            self._finished_count += 1
        if self._finished_count % CALLS_PER_HUB_YIELD == 0:
            gevent.sleep(0)

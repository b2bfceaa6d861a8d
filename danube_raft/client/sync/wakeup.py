"""A sleep of one thread or greenlet that another can end."""

from __future__ import annotations

import queue
import threading
from collections.abc import Hashable
from contextlib import suppress

from danube_raft.client.runtime.poller import Inbox, new_inbox


class Wakeup:
    """Belongs to the thread that creates it. It takes no lock, so a signal handler may set it."""

    def __init__(self) -> None:
        self.owner: Hashable = threading.get_ident()
        self._inbox: Inbox[None] = new_inbox(is_open_ended=True)

    def set(self) -> None:
        """End the current or the next wait."""
        self._inbox.put(None)

    def wait(self, timeout_ms: float) -> None:
        """Sleep until `set` is called, or for `timeout_ms`."""
        with suppress(queue.Empty):
            self._inbox.get(timeout=timeout_ms / 1_000)

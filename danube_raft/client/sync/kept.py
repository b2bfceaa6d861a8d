"""Base class of the synchronous connections, mirrors, leases and locks. They run in the thread of `background.py`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self
from weakref import finalize

from danube_raft.client.state import Listener, State
from danube_raft.client.sync.requests import Requests
from danube_raft.errors import DanubeRaftError, Rejected

if TYPE_CHECKING:
    from danube_raft.client.aio.kept import AsyncKept
    from danube_raft.client.aio.store import AsyncMetadataStore
    from danube_raft.client.sync.background import Background


class Kept:
    """A connection, mirror, lease or lock. It is thread-safe, and is LOST in a forked child process.

    Leases and locks stay open when the application drops its last reference, as do mirrors and connections with
    callbacks (`lasts`). Other objects are closed when they are garbage-collected.
    """

    def __init__(
        self, store: Requests, make: Callable[[AsyncMetadataStore], AsyncKept], lasts: bool = True
    ) -> None:
        if sys.is_finalizing():
            raise Rejected("the Python interpreter is shutting down")
        from danube_raft.client.sync.background import Background  # noqa: PLC0415 -- most clients need no event loop

        self._background = Background.of(store)
        self._inner = make(self._background.store)
        self._unheld = finalize(self, _forget, self._background, self._inner)
        self._unheld.atexit = False
        if lasts:
            self._unheld.detach()

    @property
    def state(self) -> State:
        """The current state: `CONNECTED`, `SUSPENDED` or `LOST`."""
        return self._inner.state if self._background.usable else State.LOST

    def add_listener(self, listener: Listener) -> None:
        """Register a callback that receives each new `State` shortly after the state changes.

        If the object is open and not `CONNECTED`, the listener is also called with the current state. It must be a
        regular function that returns quickly, because it blocks all background work, including lease renewals.
        """
        self._background.owner.check_process()
        self._inner.add_listener(listener)
        self._unheld.detach()

    def open(self) -> Self:
        """Open the object without a `with` block, and return it. Call `close` after use.

        Opening grants a lease, acquires a lock, or loads a mirror's records.

        Raises:
            Timeout: A lock was not acquired within its `wait_ms`.
            Rejected: The object has been opened before.
        """
        try:
            self._background.run(self._inner.open())
            return self  # noqa: TRY300 -- a signal may still arrive here
        except (Exception, KeyboardInterrupt) as error:
            # A signal may arrive after the object was opened, and the caller would then never close it.
            if not isinstance(error, DanubeRaftError):
                self._background.finish(self._inner.aclose(), waits=False)
            raise

    def close(self) -> None:
        """Close the object and stop its background work."""
        self._unheld.detach()
        self._background.finish(self._inner.aclose())

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _forget(background: Background, inner: AsyncKept) -> None:
    background.finish(inner.aclose(), waits=False)

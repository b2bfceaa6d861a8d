"""What connections, mirrors, leases and locks for threads have in common: they work in the background thread (`background.py`)."""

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
    """A connection, mirror, lease or lock. Any thread may use it. In a process that was forked from this one it is LOST.

    A lease or lock stays when the program holds no reference to it any more, and so does a mirror or connection that calls functions of the
    program. Others are of no use then, and end (`lasts`).
    """

    def __init__(
        self, store: Requests, make: Callable[[AsyncMetadataStore], AsyncKept], lasts: bool = True
    ) -> None:
        if sys.is_finalizing():
            raise Rejected("the program ends")
        from danube_raft.client.sync.background import Background  # noqa: PLC0415 -- most programs need no event loop

        self._background = Background.of(store)
        self._inner = make(self._background.store)
        self._unheld = finalize(self, _forget, self._background, self._inner)
        self._unheld.atexit = False
        if lasts:
            self._unheld.detach()

    @property
    def state(self) -> State:
        """CONNECTED, SUSPENDED or LOST, at this moment."""
        return self._inner.state if self._background.usable else State.LOST

    def add_listener(self, listener: Listener) -> None:
        """Call `listener` with every new state, soon after it has changed, and with the present one unless that is CONNECTED.

        The listener must return soon: everything else waits for it.
        """
        self._background.owner.check_process()
        self._inner.add_listener(listener)
        self._unheld.detach()

    def open(self) -> Self:
        """Begin without a `with` block. Call `close` at the end."""
        try:
            self._background.run(self._inner.open())
            return self  # noqa: TRY300 -- a signal may still come here
        except (Exception, KeyboardInterrupt) as error:
            # A signal may come when it is open already, and the program will not close what it has not got.
            if not isinstance(error, DanubeRaftError):
                self._background.finish(self._inner.aclose(), waits=False)
            raise

    def close(self) -> None:
        """End it."""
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

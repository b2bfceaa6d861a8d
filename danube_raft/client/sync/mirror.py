"""Connections and mirrors for threads. `aio/mirror.py` does the work, in the background thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from danube_raft.client.core.mirror_state import Mirrored
from danube_raft.client.record import Event
from danube_raft.client.sync.kept import Kept
from danube_raft.client.sync.requests import Requests

if TYPE_CHECKING:
    from danube_raft.client.aio.mirror import AsyncMirror


class Connection(Kept):
    """Whether a node serves the store now that follows a leader."""

    def __init__(self, store: Requests) -> None:
        super().__init__(store, lambda background: background.connection(), lasts=False)


class Mirror(Kept, Mirrored):
    """A read-only mapping of all records below a prefix, in the memory of this program. A read costs no request.

        with store.mirror("/topics/") as topics:
            print(topics["/topics/orders"].value)

    It follows the store: whole revisions at once, never back in time. While it cannot do so, its state is SUSPENDED, and it shows the last
    revision that it has. If it cannot go on at all, because it would need more than `max_bytes` or has lost its rights, its state is LOST,
    and every read raises the reason. Any thread may read it.
    """

    _inner: AsyncMirror

    def __init__(
        self,
        store: Requests,
        prefix: str | bytes,
        on_change: Callable[[list[Event]], object] | None,
        max_bytes: int,
    ) -> None:
        Kept.__init__(
            self,
            store,
            lambda background: background.mirror(prefix, on_change=on_change, max_bytes=max_bytes),
            lasts=on_change is not None,
        )
        Mirrored.__init__(self, self._inner.contents)

    def wait(self, revision: int, timeout_ms: int = 5_000) -> None:
        """Wait until the mirror shows a revision, such as that of a write of your own. Raises Timeout."""
        self._contents.check()
        if self._contents.revision < revision:
            self._background.run(self._inner.wait(revision, timeout_ms), timeout_ms)

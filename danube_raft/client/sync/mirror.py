"""Synchronous connections and mirrors, which run `aio/mirror.py` in the background thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from danube_raft.client.core.mirror_state import MirrorMapping
from danube_raft.client.record import Event
from danube_raft.client.runtime.shield import release_in_thread_after_gc
from danube_raft.client.sync.managed import ManagedResource
from danube_raft.client.sync.requests import StoreBase

if TYPE_CHECKING:
    from danube_raft.client.aio.mirror import AsyncMirror


class Connection(ManagedResource):
    """Monitors whether the client can reach a node that has a leader. Created by `MetadataStore.connection`."""

    def __init__(self, store: StoreBase) -> None:
        super().__init__(store, lambda background: background.connection(), keep_open=False)
        release_in_thread_after_gc(self, self._async_resource)


class Mirror(ManagedResource, MirrorMapping):
    """A live, read-only mapping from the keys under a prefix to their records. Created by `MetadataStore.mirror`.

    ```python
    with store.mirror("/topics/") as topics:
        print(topics["/topics/orders"].value)
    ```

    Reads are served from memory, without a request. The mirror applies each revision atomically and never goes back in
    time. While it cannot follow the cluster, it is `SUSPENDED` and serves its last revision. If it fails permanently,
    for example because it exceeds `max_bytes` or loses read permission, it is `LOST` and every read raises the error.
    A read of keys raises `Rejected` until `open` has loaded them. A mirror is thread-safe.
    """

    _async_resource: AsyncMirror

    def __init__(
        self,
        store: StoreBase,
        prefix: str | bytes,
        on_change: Callable[[list[Event]], object] | None,
        max_bytes: int,
        exact: bool,
    ) -> None:
        ManagedResource.__init__(
            self,
            store,
            lambda background: background.mirror(prefix, on_change=on_change, max_bytes=max_bytes, exact=exact),
            keep_open=on_change is not None,
        )
        release_in_thread_after_gc(self, self._async_resource)
        MirrorMapping.__init__(self, self._async_resource.contents)
        self._has_on_change = on_change is not None

    def wait(self, revision: int, timeout_ms: int = 5_000) -> None:
        """Wait until the mirror has reached `revision`, for example to read your own write.

        Raises:
            Timeout: The revision was not reached within `timeout_ms` milliseconds.
        """
        self._contents.raise_if_failed()
        mirror = self._async_resource
        if self._contents.revision >= revision and not mirror._has_pending_calls:  # noqa: SLF001 -- internal to the client
            return
        # A caller expects `on_change` to have seen what the mirror shows, unless it is a callback itself.
        wait = mirror.wait if self._background_thread.is_in_callback else mirror._wait_with_calls  # noqa: SLF001
        self._background_thread.run(partial(wait, revision, timeout_ms))

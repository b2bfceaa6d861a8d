"""The synchronous leadership handle, which runs `aio/leadership.py` in the background thread."""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Self

from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.leader_view import Leadership, LeaderView
from danube_raft.client.runtime.shield import release_in_thread_after_gc, run_with_cleanup_on_error
from danube_raft.client.runtime.with_block import enter_block, guarded_exit
from danube_raft.client.sync.background_start import get_background_thread
from danube_raft.client.sync.pool import Pool
from danube_raft.errors import Rejected


class LeadershipHandle(LeaderView):
    """Tracks the Raft leader, as seen by one node. Open it with `MetadataStore.leadership`, or construct it directly.

    The leader is unknown while the node is unreachable or has not responded for 3 seconds. The handle reconnects
    automatically and is thread-safe. Reading its properties sends no request. In a process forked after the handle was
    opened, the leader is unknown and waiting raises `Rejected`.

    Args:
        endpoint: Client address of the node, as `host:port`.
        pool: For internal use.
        key: The text of an access key, as in `MetadataStore`.
        key_file: Path of an access key file, as in `MetadataStore`.
    """

    def __init__(
        self,
        endpoint: str,
        pool: Pool | None = None,
        *,
        key: str | None = None,
        key_file: str | Path | None = None,
    ) -> None:
        self._own_pool = None
        if pool is None:
            pool = Pool(Keyring(key, key_file), Endpoints((endpoint,)))
            self._own_pool = pool
        pool.check_usable()
        self._background_thread = get_background_thread(pool)
        async_store = self._background_thread.store

        async def open_handle() -> None:
            self._async_handle = async_store.leadership(endpoint)
            release_in_thread_after_gc(self, (self._async_handle, async_store))

        self._background_thread.run(open_handle)

    @property
    def state(self) -> Leadership:
        """A consistent snapshot of `is_leader`, `current_leader`, `node_id` and `term`."""
        return self._async_handle.state

    def wait(self, timeout_ms: int | None = None, known: Leadership | None = None) -> Leadership | None:
        """Wait for the leadership state to change.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            known: The state to compare with. Defaults to the current state.

        Returns:
            The new state, or None on timeout or if the handle is closed.
        """
        self._background_thread.owner.check_process()
        wait = partial(self._async_handle.wait, timeout_ms, known or self.state)
        try:
            return self._background_thread.run(wait, is_open_ended=True)
        except Rejected:
            if self._background_thread.is_usable:
                raise
            return None

    def changes(self) -> Generator[Leadership, None, None]:
        """Yield the current state, then each change until the handle is closed. A slow reader skips to the latest."""
        self._background_thread.owner.check_process()
        state: Leadership | None = self.state
        while state is not None and not self._async_handle._is_stopped:  # noqa: SLF001 -- internal to the client
            yield state
            state = self.wait(known=state)

    def close(self) -> None:
        """Close the handle, from any thread. Pending calls to `wait` return None."""
        if self._own_pool is not None:
            self._own_pool.close()
        else:
            close = partial(self._background_thread.run_cleanup, self._async_handle.aclose)
            run_with_cleanup_on_error(close, close)

    def __enter__(self) -> Self:
        enter_block(self, self.close)
        return self

    @guarded_exit
    def __exit__(self, *_: object) -> None:
        self.close()

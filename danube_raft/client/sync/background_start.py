"""Starts the background thread on first use. Most clients need no event loop, so `background.py` is imported late."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from danube_raft.client.core.link import find_descriptor_shortage
from danube_raft.client.runtime.shield import run_shielded
from danube_raft.client.sync.pool import Pool

if TYPE_CHECKING:
    from danube_raft.client.sync.background import BackgroundThread

START_DESCRIPTOR_COUNT = 12
"""Enough for an event loop and a ZeroMQ context. libzmq aborts the process if a context cannot start its threads."""


def get_background_thread(pool: Pool) -> BackgroundThread:
    """Return the background thread of a client, starting it if necessary. Raises Rejected if it cannot start."""
    if pool.background is None:
        return run_shielded(_start, pool)
    return cast("BackgroundThread", pool.background)


def _start(pool: Pool) -> BackgroundThread:
    if (shortage := find_descriptor_shortage(START_DESCRIPTOR_COUNT)) is not None:
        raise shortage
    # The import is shielded too, because asyncio cannot be imported again after an interrupt.
    from danube_raft.client.sync.background import BackgroundThread  # noqa: PLC0415 -- see the module's docstring

    return BackgroundThread.get_or_start(pool)

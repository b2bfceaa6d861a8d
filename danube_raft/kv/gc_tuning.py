"""What the garbage collector of Python means for a state of millions of records.

A collection looks at every object that it tracks: with three million keys, that stops a node for 0.6 s. It would find next to
nothing, because the code leaves hardly any reference cycles behind. So the node spares itself most of that work:

- Records are plain tuples of plain values. The collector stops tracking these (`record.py`).
- No collection begins while a state is built, or while entries are applied (`collector_paused`).
- What was loaded, and what has survived two collections, is excluded from the next ones (`node/process.py`).
- Nothing that serves a request may refer to itself: it would wait for a collection, and be kept for ever if it was excluded.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

from danube_raft.wire.byte_key import AnyKey

V = TypeVar("V")


@contextmanager
def collector_paused() -> Iterator[None]:
    """Let no collection begin in this block, which leaves next to no garbage. Also a decorator."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class ByKey(dict[AnyKey, V]):
    """A dict that the collector tracks all the time.

    It stops tracking a plain one that holds nothing but plain values. The next put makes that a young object again, so that three
    more collections go through all that it holds.
    """

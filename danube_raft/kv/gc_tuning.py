"""Tuning of Python's cyclic garbage collector for a state with millions of records.

A full collection visits every tracked object, which pauses a node with three million keys for 0.6 s. It would find
almost nothing, because the code creates very few reference cycles. The node therefore avoids most of that work:

- Records are plain tuples of plain values, which the collector stops tracking (`record.py`).
- Collection is disabled while a state is built and while entries are applied.
- Loaded objects, and objects that have survived two collections, are excluded from later ones (`launch/process.py`).
- Request handling must not create reference cycles. A cycle is freed only by a collection, and leaks permanently if it
  has been excluded.
"""

from __future__ import annotations

import gc
from contextlib import ContextDecorator
from typing import TypeVar

from danube_raft.wire.byte_key import AnyKey

V = TypeVar("V")


class gc_paused(ContextDecorator):  # noqa: N801 -- named like `contextlib.suppress`
    """Disable garbage collection in a block that creates almost no cyclic garbage. Also usable as a decorator."""

    def __init__(self) -> None:
        self._previous_states: list[bool] = []

    def __enter__(self) -> None:
        self._previous_states.append(gc.isenabled())
        gc.disable()

    def __exit__(self, *_: object) -> None:
        if self._previous_states.pop():
            gc.enable()


class GcTrackedDict(dict[AnyKey, V]):
    """A dict that the garbage collector always tracks.

    The collector untracks a plain dict that holds only untracked values. The next put would make it a young object
    again, and three more collections would traverse all of its items.
    """

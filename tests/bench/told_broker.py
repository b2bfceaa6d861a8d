"""Runs `examples/broker.py` with an instrumented store, which prints these lines for `broker_day.py`:

listed PREFIX REVISION                  a mirror has loaded the store at this revision
event PREFIX REVISION KIND KEY          the mirror received a later change
cursor SECONDS                          the time taken to save a cursor
error TEXT                              a cursor could not be saved
mirror PREFIX REVISION DIGEST           the current mirror state, printed for each line on standard input
"""

from __future__ import annotations

import asyncio
import hashlib
import sys
import time
from collections.abc import Iterable
from typing import Any, Self

from danube_raft import AsyncMetadataStore, AsyncMirror, DanubeRaftError, Event, PutResult, Record
from examples import broker

MIRROR_BYTES = 1 << 30


def digest(records: Iterable[Record]) -> str:
    """Equal for equal records in the same order."""
    lines = [f"{record.key} {record.mod_revision} {record.version}\n" for record in records]
    return hashlib.sha256("".join(lines).encode()).hexdigest()


class ToldMirror(AsyncMirror):
    """A mirror that prints what it gets."""

    def __init__(self, store: AsyncMetadataStore, prefix: str) -> None:
        super().__init__(store, prefix, self._tell_changes, MIRROR_BYTES)
        self.prefix = prefix
        self._listed = False

    async def open(self) -> Self:
        await super().open()
        print("listed", self.prefix, self.revision)
        self._listed = True
        return self

    def _tell_changes(self, events: list[Event]) -> None:
        if self._listed:
            for event in events:
                print("event", self.prefix, event.revision, event.kind, event.key)


class ToldStore(AsyncMetadataStore):
    """A store that prints what it does."""

    async def __aenter__(self) -> Self:
        self._mirrors: list[ToldMirror] = []
        self._answering = asyncio.create_task(self._answer())
        return self

    async def _answer(self) -> None:
        while await asyncio.to_thread(sys.stdin.readline):
            for mirror in self._mirrors:
                print("mirror", mirror.prefix, mirror.revision, digest(mirror.values()))

    def mirror(self, prefix: str, **_: Any) -> AsyncMirror:
        """See the base class."""
        self._mirrors.append(ToldMirror(self, prefix))
        return self._mirrors[-1]

    async def put(self, key: str, value: Any, *more: Any, **named: Any) -> PutResult:
        """See the base class."""
        begun = time.monotonic()
        try:
            written = await super().put(key, value, *more, **named)
        except DanubeRaftError as error:
            print("error", repr(error))
            raise
        if key.startswith("/cursors/"):
            print("cursor", time.monotonic() - begun)
        return written


if __name__ == "__main__":
    vars(broker)["AsyncMetadataStore"] = ToldStore
    asyncio.run(broker.main(*sys.argv[1:]))

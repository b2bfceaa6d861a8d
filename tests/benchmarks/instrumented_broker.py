"""Runs `examples/broker.py` with an instrumented store, which prints these lines for `broker_failover.py`:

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
    """Return a hash of the keys, revisions and versions of the records, in order."""
    lines = [f"{record.key} {record.mod_revision} {record.version}\n" for record in records]
    return hashlib.sha256("".join(lines).encode()).hexdigest()


class InstrumentedMirror(AsyncMirror):
    """A mirror that prints its initial revision and each later change."""

    def __init__(self, store: AsyncMetadataStore, prefix: str) -> None:
        super().__init__(store, prefix, self._print_changes, MIRROR_BYTES)
        self.prefix = prefix
        self._is_loaded = False

    async def open(self) -> Self:
        await super().open()
        print("listed", self.prefix, self.revision)
        self._is_loaded = True
        return self

    def _print_changes(self, events: list[Event]) -> None:
        if self._is_loaded:
            for event in events:
                print("event", self.prefix, event.revision, event.kind, event.key)


class InstrumentedStore(AsyncMetadataStore):
    """A store that prints cursor latencies, failed puts and, on request, the digests of its mirrors."""

    async def __aenter__(self) -> Self:
        self._mirrors: list[InstrumentedMirror] = []
        self._digest_task = asyncio.create_task(self._serve_digest_requests())
        return self

    async def _serve_digest_requests(self) -> None:
        while await asyncio.to_thread(sys.stdin.readline):
            for mirror in self._mirrors:
                print("mirror", mirror.prefix, mirror.revision, digest(mirror.values()))

    def mirror(self, prefix: str, **_: Any) -> AsyncMirror:
        """See the base class."""
        self._mirrors.append(InstrumentedMirror(self, prefix))
        return self._mirrors[-1]

    async def put(self, key: str, value: Any, *args: Any, **kwargs: Any) -> PutResult:
        """See the base class."""
        started_at = time.monotonic()
        try:
            result = await super().put(key, value, *args, **kwargs)
        except DanubeRaftError as error:
            print("error", repr(error))
            raise
        if key.startswith("/cursors/"):
            print("cursor", time.monotonic() - started_at)
        return result


if __name__ == "__main__":
    vars(broker)["AsyncMetadataStore"] = InstrumentedStore
    asyncio.run(broker.main(*sys.argv[1:]))

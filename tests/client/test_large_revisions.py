"""A revision or listing with 100,000 keys does not block the event loop, and other tasks see only whole revisions."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from fake_node import delete_event, put_event

from danube_raft import AsyncMetadataStore
from danube_raft.client.core.link import ITEMS_PER_YIELD, yield_control
from danube_raft.client.record import Record
from danube_raft.wire import client as wire

KEYS = 10 * ITEMS_PER_YIELD
MOST = 3 * ITEMS_PER_YIELD
"""A key costs a few steps, and the end of one part of the work may be followed at once by the beginning of the next."""
LIMIT_MS = 20_000


class Turns:
    """Counts the steps between two turns of the event loop. A step decodes a record, or takes the lock of a mirror."""

    def __init__(self, monkeypatch):
        self.most = self._steps = 0
        of = Record.of

        def counted(*fields):
            self._steps += 1
            return of(*fields)

        monkeypatch.setattr(Record, "of", staticmethod(counted))

    def run(self, function):
        """As a lock. There is only one thread."""
        self._steps += 1
        return function()

    def try_run(self, function, timeout_ms):
        """As a lock."""
        assert not timeout_ms, "the event loop waits for no reader"
        self.run(function)
        return True

    @asynccontextmanager
    async def counting(self, look=int):
        """Take every turn meanwhile, and call `look` in it."""

        async def take():
            while True:
                look()
                self._steps = 0
                await yield_control()
                self.most = max(self.most, self._steps)

        task = asyncio.create_task(take())
        try:
            yield
            await yield_control()
        finally:
            task.cancel()
        assert 0 < self.most <= MOST


@pytest.fixture
def turns(monkeypatch):
    """The steps of this test."""
    return Turns(monkeypatch)


def names():
    """All keys."""
    return [f"/a/{number:06}" for number in range(KEYS)]


@pytest.mark.parametrize("one_by_one", [True, False])
async def test_a_watch_lets_others_have_their_turns(node, turns, one_by_one):
    async with AsyncMetadataStore(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        assert await watch.changes(timeout_ms=20) == []
        await asyncio.to_thread(node.until, lambda: node.streams)
        events = [put_event(name, b"1", 2) for name in names()]
        await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, events, 2, False)
        async with turns.counting():
            if one_by_one:
                found = [await anext(watch) for _ in events]
            else:
                found = await watch.changes(LIMIT_MS)
        assert [event.key for event in found] == names()
        assert watch.revision == 2


async def test_a_mirror_lets_others_have_their_turns_and_they_see_whole_revisions(node, turns):
    node.page_size = ITEMS_PER_YIELD
    node.records = {name: put_event(name, b"1", 1)[1] for name in names()}
    seen = set()

    def look(mirror):
        seen.add((len(mirror), len(list(mirror))))

    async with AsyncMetadataStore(node.endpoint) as store:
        mirror = store.mirror("/a/", on_change=len)
        mirror.contents.lock = turns
        async with turns.counting(lambda: look(mirror)):
            await mirror.open()
        await asyncio.to_thread(node.until, lambda: node.streams)
        events = [delete_event(name, 2) for name in names()]
        async with turns.counting(lambda: look(mirror)):
            await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, events, 2, False)
            await mirror.wait(2, LIMIT_MS)
        await mirror.aclose()
    assert seen == {(0, 0), (KEYS, KEYS)}

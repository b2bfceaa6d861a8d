"""A revision or listing with 100,000 keys does not block the event loop, and other tasks see only whole revisions."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from danube_raft import AsyncMetadataStore
from danube_raft.client.core.link import ITEMS_PER_YIELD, yield_control
from danube_raft.client.record import Record
from danube_raft.errors import Rejected
from danube_raft.wire import client as wire
from tests.support.client.fake_node import delete_event, put_event

KEY_COUNT = 10 * ITEMS_PER_YIELD
MAX_STEPS_PER_ITERATION = 3 * ITEMS_PER_YIELD
"""A key costs a few steps, and one batch may directly follow another."""
LIMIT_MS = 20_000


class StepCounter:
    """Counts the steps in each event-loop iteration. A step decodes a record, or takes the lock of a mirror."""

    def __init__(self, monkeypatch):
        self.max_steps = self._steps = 0
        decode_record = Record.of

        def counting_decode(*fields):
            self._steps += 1
            return decode_record(*fields)

        monkeypatch.setattr(Record, "of", staticmethod(counting_decode))

    def run(self, function):
        """Stand in for `ClaimLock.run`. There is only one thread."""
        self._steps += 1
        return function()

    def try_run(self, function, timeout_ms):
        """Stand in for `ClaimLock.try_run`."""
        assert not timeout_ms, "the event loop must not wait for a reader"
        self.run(function)
        return True

    @asynccontextmanager
    async def counting(self, on_iteration=int):
        """Count the steps during the block, and call `on_iteration` in every event-loop iteration."""

        async def sample_iterations():
            while True:
                on_iteration()
                self._steps = 0
                await yield_control()
                self.max_steps = max(self.max_steps, self._steps)

        task = asyncio.create_task(sample_iterations())
        try:
            yield
            await yield_control()
        finally:
            task.cancel()
        assert 0 < self.max_steps <= MAX_STEPS_PER_ITERATION


@pytest.fixture
def step_counter(monkeypatch):
    """The step counter of this test."""
    return StepCounter(monkeypatch)


def all_keys():
    """Return the keys of the large revision."""
    return [f"/a/{number:06}" for number in range(KEY_COUNT)]


@pytest.mark.parametrize("one_by_one", [True, False])
@pytest.mark.usefixtures("long_attempt_timeout")
async def test_watch_yields_to_event_loop_during_large_revision(node, step_counter, one_by_one):
    async with AsyncMetadataStore(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        assert await watch.changes(timeout_ms=20) == []
        await asyncio.to_thread(node.until, lambda: node.streams)
        events = [put_event(key, b"1", 2) for key in all_keys()]
        await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, events, 2, False)
        async with step_counter.counting():
            if one_by_one:
                received = [await anext(watch) for _ in events]
            else:
                received = await watch.changes(LIMIT_MS)
        assert [event.key for event in received] == all_keys()
        assert watch.revision == 2


async def test_mirror_applies_large_revision_atomically_without_blocking_loop(node, step_counter):
    node.page_size = ITEMS_PER_YIELD
    node.records = {key: put_event(key, b"1", 1)[1] for key in all_keys()}
    observed_sizes = set()

    def on_iteration(mirror):
        # A mirror rejects reads until it has loaded all keys.
        with suppress(Rejected):
            observed_sizes.add((len(mirror), len(list(mirror))))

    async with AsyncMetadataStore(node.endpoint) as store:
        mirror = store.mirror("/a/", on_change=len)
        mirror.contents.lock = step_counter
        async with step_counter.counting(lambda: on_iteration(mirror)):
            await mirror.open()
        await asyncio.to_thread(node.until, lambda: node.streams)
        events = [delete_event(key, 2) for key in all_keys()]
        async with step_counter.counting(lambda: on_iteration(mirror)):
            await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, events, 2, False)
            await mirror.wait(2, LIMIT_MS)
        await mirror.aclose()
    assert observed_sizes == {(0, 0), (KEY_COUNT, KEY_COUNT)}

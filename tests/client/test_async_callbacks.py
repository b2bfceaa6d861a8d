"""Async callbacks finish when their object is closed, and can close or wait for their own mirror."""

import asyncio
import contextvars
import inspect
import random
import threading
from contextlib import asynccontextmanager, suppress

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, State, errors
from tests.support.suite.seeds import series

LIMIT_S = 60
BURST_SIZE = 1_500


async def call(method, *args):
    """Call a method of either client."""
    return await (method(*args) if inspect.iscoroutinefunction(method) else asyncio.to_thread(method, *args))


def close(resource):
    return call(getattr(resource, "aclose", None) or resource.close)


async def work(step_count=50):
    for _ in range(step_count):
        await asyncio.to_thread(int)


@pytest.fixture(params=[MetadataStore, AsyncMetadataStore])
def client(request, danube_node, caplog):
    @asynccontextmanager
    async def open_client():
        store = request.param(danube_node.endpoint)
        try:
            async with asyncio.timeout(LIMIT_S):
                yield store
        finally:
            await close(store)
        assert "callback" not in caplog.text

    return open_client()


@pytest.mark.parametrize("closed", ["lock", "store"])
async def test_listeners_of_lost_lock_finish_on_close(client, closed):
    started, finished = threading.Event(), []

    async def listener(state):
        started.set()
        await work()
        await call(store.put, "/report", 1)
        await close(lock)
        finished.append(state)

    async with client as store:
        lock = await call(store.lock("/lock").open)
        for _ in range(3):
            lock.add_listener(listener)
        await call(store.lease_revoke, lock)
        assert await call(started.wait, LIMIT_S)
        await close(lock if closed == "lock" else store)
        assert finished == 3 * [State.LOST]


async def test_listener_of_open_mirror_finishes_when_store_closes(client):
    finished = []

    async def listener(state):
        await work()
        finished.append(state)

    async with client as store:
        mirror = store.mirror("/m")
        mirror.add_listener(listener)
        await call(mirror.open)
    assert finished == [State.LOST]


@pytest.mark.parametrize("seed", series(1, long=20))
async def test_changes_are_handled_in_order_up_to_any_close(client, seed):
    generator = random.Random(seed)

    async def check(key, closer):
        count, finished, written, closed = generator.randint(2, 9), [], threading.Event(), threading.Event()
        last = generator.randrange(count) if "call" in closer else count - 1

        async def on_change(events):
            for event in events:
                await call(written.wait, LIMIT_S)
                await work(generator.randrange(5))
                assert mirror[key].value == count - 1
                if event.record.value == last and "call" in closer:
                    if closer == "task of call":
                        await asyncio.create_task(close(mirror))
                    elif isinstance(store, MetadataStore):
                        mirror.close()
                    else:
                        await mirror.aclose()
                    closed.set()
                    await work(generator.choice([0, 20]))
                finished.append(event.record.value)

        mirror = await call(store.mirror(key, on_change=on_change).open)
        await call(store.put_many, [(key, value) for value in range(count)])
        await call(mirror.wait, await call(store.revision))
        written.set()
        if "call" in closer:
            assert await call(closed.wait, LIMIT_S / 3)
        await close(store if closer == "store" else mirror)
        assert finished == list(range(last + 1)), closer

    async with client as store:
        for index, closer in enumerate([*generator.sample(5 * ["mirror", "call", "task of call"], 15), "store"]):
            await check(f"/{index}/key", closer)


@pytest.mark.parametrize("waiter", ["call", "unrelated task"])
async def test_on_change_reads_its_writes_in_a_burst(client, waiter):
    values, written, finished = [], threading.Event(), threading.Event()
    context = contextvars.Context() if waiter == "unrelated task" else None

    async def on_change(events):
        for event in events:
            if event.key == "/m/in":
                if event.record.value % 100 == 0:
                    await call(written.wait, LIMIT_S)
                    await call(store.put, "/m/out", event.record.value)
                    await asyncio.create_task(call(mirror.wait, await call(store.revision)), context=context)
                    assert mirror["/m/out"].value == event.record.value
                values.append(event.record.value)
                if event.record.value == BURST_SIZE - 1:
                    finished.set()

    async with client as store:
        mirror = await call(store.mirror("/m/", on_change=on_change).open)
        await call(store.put_many, [("/m/in", value) for value in range(BURST_SIZE)])
        written.set()
        assert await call(finished.wait, LIMIT_S)
        assert values == list(range(BURST_SIZE))


async def test_first_call_reads_its_write_before_second_call(client):
    calls = []

    async def on_change(events):
        if not events:
            await call(store.put, "/m", 1)
            await call(mirror.wait, await call(store.revision))
            await work()
        calls.append((len(events), mirror["/m"].value))

    async with client as store:
        mirror = store.mirror("/m", on_change=on_change)
        await call(mirror.open)
        await close(mirror)
    assert calls == [(0, 1), (1, 1)]


class StuckCallback:
    def __init__(self):
        self.started, self.cancelled, self.released = threading.Event(), threading.Event(), threading.Event()

    async def on_change(self, events):
        try:
            while events and not self.released.is_set():
                self.started.set()
                await call(self.released.wait, 0.01)
        except asyncio.CancelledError:
            self.cancelled.set()
            raise

    async def open_mirror(self, store):
        mirror = await call(store.mirror("/m", on_change=self.on_change).open)
        await call(store.put, "/m", 1)
        assert await call(self.started.wait, LIMIT_S)
        return mirror


@pytest.mark.parametrize("kind", ["lock", "lease"])
@pytest.mark.parametrize("moment", ["before close", "during close"])
async def test_loss_cancels_on_change_of_inner_mirror_only(client, kind, moment):
    outer, inner, lost = StuckCallback(), StuckCallback(), threading.Event()
    async with client as store:
        outer_mirror = await outer.open_mirror(store)
        await call(store.delete, "/m")
        lease = await call((store.lock("/lock") if kind == "lock" else store.lease(ttl_ms=5_000)).open)
        lease.add_listener(lambda state: state is State.LOST and lost.set())
        inner_close = close(await inner.open_mirror(store))
        if moment == "during close":
            inner_close = asyncio.create_task(inner_close)
        await call(store.lease_revoke, lease)
        assert await call(lost.wait, LIMIT_S)
        await inner_close
        outer_close = asyncio.create_task(close(outer_mirror))
        await work()
        outer.released.set()
        await outer_close
        assert (inner.cancelled.is_set(), outer.cancelled.is_set()) == (True, False)


async def test_interrupted_block_cancels_on_change(client):
    callback = StuckCallback()
    async with client as store:
        mirror = await callback.open_mirror(store)
        if isinstance(store, MetadataStore):
            await call(mirror.__exit__, KeyboardInterrupt, KeyboardInterrupt(), None)
        else:
            await mirror.__aexit__(asyncio.CancelledError, asyncio.CancelledError(), None)
        assert callback.cancelled.is_set()


async def test_cancelled_close_of_store_closes_its_watches(danube_node):
    callback = StuckCallback()
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        await callback.open_mirror(store)
        watch = await store.watch("/other")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(store.aclose(), 0.05)
        callback.released.set()
        assert watch.closed


async def test_mirror_reads_ahead_only_up_to_its_limit(client, monkeypatch):
    limit = 1_200
    monkeypatch.setattr("danube_raft.client.aio.mirror.MAX_READ_AHEAD_CALLS", limit)
    values, written, finished = [], threading.Event(), threading.Event()

    async def on_change(events):
        for event in events:
            if event.record.value == BURST_SIZE - 1:
                finished.set()
            elif event.record.value == 0:
                await call(written.wait, LIMIT_S)
                await call(mirror.wait, event.record.mod_revision + limit - 1, 1_000 * LIMIT_S)
                with suppress(errors.Timeout):
                    await call(mirror.wait, await call(store.revision), 300)
                assert mirror["/m"].value < limit + 100
                assert mirror.state is State.SUSPENDED
            values.append(event.record.value)

    async with client as store:
        mirror = await call(store.mirror("/m", on_change=on_change).open)
        await call(store.put_many, [("/m", value) for value in range(BURST_SIZE)])
        written.set()
        assert await call(finished.wait, LIMIT_S)
    assert values == list(range(BURST_SIZE))

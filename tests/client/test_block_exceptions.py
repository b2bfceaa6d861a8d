"""Once an exception leaves a block, no callback starts, except for the listener call that reports a loss."""

import asyncio
import inspect
import random
import sys
import threading
from contextlib import asynccontextmanager

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, State, errors
from danube_raft.client.aio import subscriber
from tests.support.nodes.real_node import run_command
from tests.support.suite.seeds import series

LIMIT_S = 30
NORMAL_ENDS = [None, GeneratorExit]
ORDINARY_EXCEPTIONS = [ValueError]
EXCEPTIONS = [*ORDINARY_EXCEPTIONS, errors.LeaseNotFound, SystemExit, KeyboardInterrupt, asyncio.CancelledError]
OBJECTS = {
    "connection": lambda store: store.connection(),
    "mirror": lambda store: store.mirror("/m"),
    "lease": lambda store: store.lease(),
    "lock": lambda store: store.lock("/lock"),
    "campaign": lambda store: store.election("/leader").campaign("me"),
}


async def call(method, *args):
    """Call a method of either client."""
    return await (method(*args) if inspect.iscoroutinefunction(method) else asyncio.to_thread(method, *args))


async def leave_block(resource, exc_type):
    exit_block = getattr(resource, "__aexit__", None) or resource.__exit__
    await call(exit_block, exc_type, exc_type and exc_type(), None)


async def enter_block(resource):
    return await call(getattr(resource, "__aenter__", None) or resource.__enter__)


@pytest.fixture(params=[MetadataStore, AsyncMetadataStore])
def open_store(request, danube_node, monkeypatch, caplog):
    # A close that waits for a stuck callback then fails the test.
    monkeypatch.setattr(subscriber, "CLOSE_TIMEOUT_MS", 2_000 * LIMIT_S)

    @asynccontextmanager
    async def open_store():
        store = request.param(danube_node.endpoint)
        async with asyncio.timeout(LIMIT_S):
            try:
                yield store
            finally:
                await leave_block(store, SystemExit)
        assert "callback" not in caplog.text

    return open_store


class SlowCallback:
    """Its calls last until they are released, apart from the first call of a mirror."""

    def __init__(self):
        self.started = []
        self.finished = []
        self.has_started = threading.Event()
        self.is_released = threading.Event()
        self.has_ended = threading.Event()

    async def run(self, value):
        if value == []:
            return
        self.started.append(value)
        self.has_started.set()
        try:
            while not await call(self.is_released.wait, 0.002):
                pass
            self.finished.append(value)
        finally:
            self.has_ended.set()


async def open_mirror_with_backlog(store, prefix, callback, call_count):
    mirror = await enter_block(store.mirror(prefix, on_change=callback.run))
    await call(store.put_many, [(prefix, value) for value in range(call_count)])
    await call(mirror.wait, await call(store.revision))
    assert await call(callback.has_started.wait, LIMIT_S)
    return mirror


@pytest.mark.parametrize("seed", series(1, long=20))
async def test_exception_drops_backlog_of_its_block_only(open_store, seed):
    generator = random.Random(seed)
    exits = generator.sample([*EXCEPTIONS, *NORMAL_ENDS], k=len(EXCEPTIONS) + len(NORMAL_ENDS))
    async with open_store() as store:
        blocks = []
        for index, exc_type in enumerate(exits):
            callback = SlowCallback()
            call_count = generator.randint(2, 20)
            mirror = await open_mirror_with_backlog(store, f"/{index}", callback, call_count)
            blocks.append((mirror, callback, call_count, exc_type))

        for mirror, callback, call_count, exc_type in blocks:
            if exc_type in NORMAL_ENDS:
                callback.is_released.set()
            leaving = asyncio.create_task(leave_block(mirror, exc_type))
            if exc_type in ORDINARY_EXCEPTIONS:
                while not has_closed_gate(mirror):
                    await call(int)
                callback.is_released.set()
            await leaving

            assert callback.has_ended.is_set()
            if exc_type in NORMAL_ENDS:
                expected_counts = (call_count, call_count)
            else:
                expected_counts = (1, 1) if exc_type in ORDINARY_EXCEPTIONS else (1, 0)
            assert (len(callback.started), len(callback.finished)) == expected_counts, exc_type


async def test_exception_in_store_block_stops_open_mirrors(open_store):
    callbacks = [SlowCallback() for _ in range(3)]
    async with open_store() as store:
        for index, callback in enumerate(callbacks):
            await open_mirror_with_backlog(store, f"/{index}", callback, 5)
        await leave_block(store, SystemExit)
        for callback in callbacks:
            assert callback.has_ended.is_set()
            assert (len(callback.started), callback.finished) == (1, [])


async def test_cancelled_exit_of_store_block_stops_open_mirrors(danube_node):
    callback = SlowCallback()
    store = AsyncMetadataStore(danube_node.endpoint)
    await open_mirror_with_backlog(store, "/m", callback, 5)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(leave_block(store, None), 0.01)
    callback.is_released.set()
    await store.aclose()
    assert len(callback.started) == 1


async def test_exception_stops_scheduled_plain_calls(danube_node, danube_store):
    """The mirror receives the revisions together, so it schedules several calls before the first one runs."""
    values = []
    has_started = asyncio.Event()

    def on_change(events):
        values.extend(event.value for event in events)
        if events:
            has_started.set()

    async with AsyncMetadataStore(danube_node.endpoint) as store, asyncio.timeout(LIMIT_S):
        mirror = await enter_block(store.mirror("/m", on_change=on_change))
        danube_store.put_many(("/m", value) for value in range(200))
        await has_started.wait()
        values_at_exception = values.copy()
        await leave_block(mirror, ValueError)
    assert values == values_at_exception


def announce(resource, *states):
    """Notify the listeners, as an outage would."""
    inner = getattr(resource, "_async_resource", resource)
    for listener_state in states:
        inner._loop.call_soon_threadsafe(inner._notify_listeners, listener_state)


@pytest.mark.parametrize("kind", OBJECTS)
async def test_exception_neither_awaits_nor_restarts_listener(open_store, kind):
    listener = SlowCallback()
    async with open_store() as store:
        resource = OBJECTS[kind](store)
        resource.add_listener(listener.run)
        await enter_block(resource)
        announce(resource, State.SUSPENDED, State.CONNECTED)
        assert await call(listener.has_started.wait, LIMIT_S)
        await leave_block(resource, SystemExit)
        listener.is_released.set()
        assert await call(listener.has_ended.wait, LIMIT_S)
        await leave_block(store, None)
    assert listener.started == listener.finished == [State.SUSPENDED]


@pytest.mark.parametrize("block", ["mirror", "store"])
async def test_loss_is_reported_despite_exception(open_store, block):
    listener = SlowCallback()
    async with open_store() as store:
        mirror = store.mirror("/m", max_bytes=2_000)
        mirror.add_listener(listener.run)
        await enter_block(mirror)
        announce(mirror, State.SUSPENDED, State.CONNECTED)
        assert await call(listener.has_started.wait, LIMIT_S)
        if block == "mirror":
            await call(store.put, "/m", 3_000 * "x")
            with pytest.raises(errors.RequestTooLarge):
                await call(mirror.wait, await call(store.revision))
            leaving = asyncio.create_task(leave_block(mirror, errors.RequestTooLarge))
        else:
            leaving = asyncio.create_task(leave_block(store, SystemExit))
        while mirror.state is not State.LOST or not has_closed_gate(mirror):
            await call(int)
        listener.is_released.set()
        await leaving
        assert listener.finished == [State.SUSPENDED, State.LOST]


def has_closed_gate(resource):
    return any(gate.is_closed for gate in getattr(resource, "_async_resource", resource)._callback_gates)


async def test_listener_finishes_when_loss_cancels_lock_block(danube_node):
    reports = []

    async def listener(state):
        await store.put("/report", 1)
        reports.append(state)

    with pytest.raises(errors.LeaseNotFound):
        async with (
            asyncio.timeout(LIMIT_S),
            AsyncMetadataStore(danube_node.endpoint) as store,
            store.lock("/l") as lock,
        ):
            lock.add_listener(listener)
            await store.lease_revoke(lock)
            await asyncio.Future()
    assert reports == [State.LOST]


GEVENT_SCRIPT = """
from gevent import monkey; monkey.patch_all()
import contextlib, sys, gevent, gevent.event
from danube_raft import MetadataStore

for block in "mirror", "store":
    values, is_released = [], gevent.event.Event()

    def on_change(events):
        for event in events:
            values.append(event.value)
            is_released.wait()

    store = MetadataStore(sys.argv[1])
    mirror = store.mirror(block, on_change=on_change)
    with contextlib.suppress(ZeroDivisionError), mirror if block == "mirror" else store:
        if block == "store":
            mirror.open()
        store.put_many((block, value) for value in range(20))
        while not values or mirror[block].value < 19:
            store.revision()
        gevent.spawn(is_released.set)
        1 / 0
    store.close()
    print(values)
"""


@pytest.mark.process
def test_exception_drops_pending_plain_calls_under_gevent(danube_node):
    process = run_command(sys.executable, "-c", GEVENT_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.stderr) == ("[0]\n[0]\n", "")

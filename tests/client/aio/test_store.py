"""Behaviour specific to the asyncio store: the shared connection, task cancellation, its event loop, and closing."""

import asyncio
import time

import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.aio import channel as async_channel
from danube_raft.client.aio import pool as async_pool
from danube_raft.client.aio.permits import AsyncPermits
from danube_raft.client.core import call, endpoints, multiplexer, watch_protocol
from danube_raft.client.core.link import Link
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DROP, HOLD, NODE_ID, put_event

DEAD_ENDPOINT = "127.0.0.1:1"
LIMIT_S = 10.0
MAX_WRITES = 256


async def until(node, condition):
    """Wait for a condition on the fake node without blocking the event loop."""
    return await asyncio.to_thread(node.until, condition)


async def wait_for_error(task):
    """Wait for a task to finish, and return its exception or None."""
    await asyncio.wait([task], timeout=LIMIT_S)
    assert task.done()
    try:
        return task.exception()
    except asyncio.CancelledError as cancelled:
        return cancelled


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default of 1 s, so that a busy machine causes no retries."""


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    """The fake node is too slow to serve a full window before the first retry."""
    monkeypatch.setattr(async_pool, "MAX_WRITE_PERMITS", MAX_WRITES)


def has_no_request_state(store):
    """Whether the pool has released the state of all requests."""
    pool = store._pool
    return not (
        pool.channel.multiplexer._calls_by_request_id
        or pool.channel.multiplexer.pending_calls
        or pool._in_flight_count
        or pool.session.low_water != pool.session._next_serial
        or any(pool.channel.multiplexer.queues.values())
    )


async def wait_for_disconnect(store):
    """Wait until the store has detected the loss of its connection."""
    deadline = time.monotonic() + LIMIT_S
    while store._pool.channel._link_pollers:
        assert time.monotonic() < deadline
        await asyncio.wait([asyncio.create_task(asyncio.to_thread(time.monotonic))])


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_concurrent_puts_share_connection_and_frames(node):
    node.page_size = 2_000
    async with AsyncMetadataStore(node.endpoint, timeout_ms=30_000) as store:
        results = await asyncio.gather(*(store.put(f"/k/{number}", number) for number in range(1_000)))
        assert sorted(put.revision for put in results) == list(range(2, 1_002))
        assert await store.count("/k/") == 1_000
        records = await asyncio.gather(*(store.get(f"/k/{number}") for number in range(1_000)))
        assert [record and record.value for record in records] == list(range(1_000))
        assert has_no_request_state(store)
    puts = node.requests_for("put")
    assert sorted(put[wire.SERIAL] for put in puts) == list(range(1, 1_001))
    assert max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in puts) < MAX_WRITES
    assert len(node.connections) == 1
    assert len(node.bodies) < 100


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_batched_request_frames_stay_within_size_limit(node):
    async with AsyncMetadataStore(node.endpoint, raw=True) as store:
        await asyncio.gather(*(store.put(f"/k/{number}", bytes(400_000)) for number in range(8)))
    assert max(node.bodies) <= multiplexer.MAX_FRAME_BYTES
    assert len(node.bodies) == 4, "two puts fit into one frame"


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_writes_in_flight_are_limited(node):
    async with AsyncMetadataStore(node.endpoint, timeout_ms=30_000) as store:
        node.script += [HOLD] * MAX_WRITES
        puts = [asyncio.create_task(store.put(f"/k/{number}", 1)) for number in range(MAX_WRITES + 50)]
        await until(node, lambda: len(node.requests_for("put")) == MAX_WRITES)
        assert await store.get("/k/0") is not None, "reads have separate permits"
        assert len(node.requests_for("put")) == MAX_WRITES
        await asyncio.to_thread(node.release)
        await asyncio.gather(*puts)
    assert len(node.requests_for("put")) == MAX_WRITES + 50


async def test_wait_for_write_permit_counts_toward_request_deadline(node, monkeypatch):
    monkeypatch.setattr(async_pool, "MAX_WRITE_PERMITS", 1)
    node.script += [DROP] * 99
    async with AsyncMetadataStore(node.endpoint, timeout_ms=800) as store:
        first = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        store._timeout_ms = 50
        queued_puts = [asyncio.create_task(store.put("/a", 2)) for _ in range(3)]
        assert [type(await wait_for_error(put)) for put in queued_puts] == [errors.Overloaded] * 3
        assert not first.done()
        assert isinstance(await wait_for_error(first), errors.Uncertain)
        assert has_no_request_state(store)
        store._timeout_ms = 5_000
        node.script.clear()
        assert (await store.put("/a", 3)).version >= 1


async def test_queued_request_deducts_queue_time_from_timeout_sent_to_node(node, monkeypatch):
    monkeypatch.setattr(async_pool, "MAX_WRITE_PERMITS", 1)
    node.script.append(HOLD)
    async with AsyncMetadataStore(node.endpoint, timeout_ms=20_000) as store:
        first = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        second = asyncio.create_task(store.put("/a", 2))
        await asyncio.wait([second], timeout=0.3)
        await asyncio.to_thread(node.release)
        await asyncio.gather(first, second)
    assert node.requests_for("put")[-1][wire.TIMEOUT_MS] <= 19_750


@pytest.mark.parametrize("endpoint", ["node", DEAD_ENDPOINT])
async def test_request_fails_at_its_deadline(node, endpoint, monkeypatch):
    # Waiting for the attempt timeout would take far longer than any delay on a busy machine.
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 20_000)
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_MS", 20_000)
    node.script += [DROP] * 99
    async with AsyncMetadataStore(node.endpoint if endpoint == "node" else endpoint, timeout_ms=250) as store:
        started_at = time.monotonic()
        with pytest.raises((errors.Timeout, errors.NoConnection)):
            await store.get("/a")
        elapsed_s = time.monotonic() - started_at
        assert 0.25 <= elapsed_s < 5.0
        assert has_no_request_state(store)


# ---------------------------------------------------------------- cancelled


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_cancelled_write_frees_serial_and_ignores_late_reply(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script.append(HOLD)
        task = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        task.cancel()
        assert isinstance(await wait_for_error(task), asyncio.CancelledError)
        assert has_no_request_state(store)
        await asyncio.to_thread(node.release)
        assert (await store.put("/a", 2)).version == 2
        assert node.requests[-1][wire.SERIAL : wire.LOW_WATER + 1] == (2, 2)


async def test_request_cancelled_before_send_is_never_sent(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        await store.status()
        await asyncio.to_thread(node.close_port)
        await wait_for_disconnect(store)
        tasks = [asyncio.create_task(store.put("/a", number)) for number in range(5)]
        assert await asyncio.wait(tasks, timeout=0.05) == (set(), set(tasks))
        for task in tasks:
            task.cancel()
        assert [type(await wait_for_error(task)) for task in tasks] == [asyncio.CancelledError] * 5
        assert has_no_request_state(store)
        await asyncio.to_thread(node.open_port)
        assert (await store.put("/a", 9)).version == 1
        assert [put[wire.ARGS + 1] for put in node.requests_for("put")] == [b"9"]


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_cancelled_permit_waiter_does_not_block_others(node, monkeypatch):
    monkeypatch.setattr(async_pool, "MAX_WRITE_PERMITS", 1)
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script.append(HOLD)
        first = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        waiters = [asyncio.create_task(store.put("/a", number)) for number in range(2, 6)]
        await asyncio.wait(waiters, timeout=0.02)
        for task in waiters[:3]:
            task.cancel()
        await asyncio.to_thread(node.release)
        assert (await first).version == 1
        assert (await waiters[3]).version == 2
        assert (await asyncio.wait_for(store.put("/a", 7), LIMIT_S)).version == 3


# ---------------------------------------------------------------- other endpoints


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_requests_in_flight_fail_over_to_next_endpoint(node, other_node):
    async with AsyncMetadataStore([node.endpoint, other_node.endpoint]) as store:
        node.script += [DROP] * 99
        puts = [asyncio.create_task(store.put(f"/k/{number}", number)) for number in range(50)]
        await until(node, lambda: len(node.requests_for("put")) == 50)
        await asyncio.to_thread(node.close_port)
        await asyncio.wait_for(asyncio.gather(*puts), LIMIT_S)
        assert has_no_request_state(store)
    serials = sorted(put[wire.SERIAL] for put in other_node.requests_for("put"))
    assert serials == sorted(put[wire.SERIAL] for put in node.requests_for("put")) == list(range(1, 51))
    node.open_port()


# ---------------------------------------------------------------- loops


def test_store_is_bound_to_first_event_loop(node):
    store = AsyncMetadataStore(node.endpoint)

    async def use():
        await store.put("/a", 1)

    async def misuse():
        awaitables = (store.get("/a"), store.aclose(), store.watch("/a", from_revision=1).changes(1))
        for use in awaitables:
            with pytest.raises(errors.Rejected, match="event loop that first used it"):
                await use
        with pytest.raises(errors.Rejected, match="event loop that first used it"):
            store.leadership()

    first = asyncio.new_event_loop()
    first.run_until_complete(use())
    asyncio.run(misuse())
    first.run_until_complete(use())
    first.run_until_complete(store.aclose())
    first.close()


def test_stores_in_separate_loops_work_concurrently(node):
    async def use(name):
        async with AsyncMetadataStore(node.endpoint) as store:
            puts = await asyncio.gather(*(store.put(f"/{name}/{number}", 1) for number in range(20)))
            return len(puts)

    async def use_all_loops():
        other_loops = (asyncio.to_thread(asyncio.run, use(name)) for name in "abc")
        return list(await asyncio.gather(use("d"), *other_loops))

    assert asyncio.run(use_all_loops()) == [20] * 4
    assert len(node.records) == 80


# ---------------------------------------------------------------- the end


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_aclose_awaits_requests_in_flight_and_rejects_new_ones(node):
    store = AsyncMetadataStore(node.endpoint)
    node.script.append(HOLD)
    put = asyncio.create_task(store.put("/a", 1))
    await until(node, lambda: node.requests_for("put"))
    close_tasks = [asyncio.create_task(store.aclose()) for _ in range(2)]
    await asyncio.wait(close_tasks, timeout=0.02)
    with pytest.raises(errors.Rejected, match="closed"):
        await store.get("/a")
    with pytest.raises(errors.Rejected, match="closed"):
        store.watch("/a")
    assert not store._pool.channel.context.closed
    await asyncio.to_thread(node.release)
    assert (await put).version == 1
    await asyncio.gather(*close_tasks)
    await store.aclose()
    assert store._pool.channel.context.closed


async def test_cancelled_aclose_fails_requests_in_flight(node):
    store = AsyncMetadataStore(node.endpoint)
    node.script += [DROP] * 9
    put, get = asyncio.create_task(store.put("/a", 1)), asyncio.create_task(store.get("/a"))
    await until(node, lambda: len(node.requests) >= 2)
    close_task = asyncio.create_task(store.aclose())
    await asyncio.wait([close_task], timeout=0.02)
    close_task.cancel()
    assert isinstance(await wait_for_error(close_task), asyncio.CancelledError)
    assert isinstance(await wait_for_error(put), errors.Uncertain)
    assert type(await wait_for_error(get)) is errors.Rejected
    await store.aclose()
    assert store._pool.channel.context.closed


# ---------------------------------------------------------------- watches and handles


async def test_watch_starts_when_created_and_subscribes_when_iterated(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        awaited_watch, entered_watch, iterated_watch = (store.watch("/a/") for _ in range(3))
        assert awaited_watch.revision == 0
        assert (await awaited_watch) is awaited_watch
        await store.put("/a/1", 1)
        async with entered_watch:
            assert (awaited_watch.revision, entered_watch.revision, iterated_watch.revision) == (1, 1, 0)
        assert store.watch("/a/", from_revision=9).revision == 8
        next_event = asyncio.create_task(anext(aiter(iterated_watch)))
        await until(node, lambda: node.streams)
        event = put_event("/a/2", b"2", 3)
        await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, (event,), 3, False)
        assert (await next_event).value == 2


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_cancelled_watch_read_loses_no_event(node):
    async with AsyncMetadataStore(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        received = []
        for revision in range(2, 8):
            # The watch connects only during a wait, so on a busy machine it may need several.
            while True:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0.05)
                if node.streams:
                    break
            event = put_event(f"/a/{revision}", b"1", revision)
            await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, (event,), revision, False)
            received.append((await asyncio.wait_for(anext(watch), LIMIT_S)).revision)
        assert received == list(range(2, 8))
    assert len(node.requests_for("watch")) == 1


async def test_closing_store_stops_watch_iteration_in_other_tasks(node):
    async def follow(store, received):
        async for event in store.watch("/a/", from_revision=2):
            received.append(event.revision)

    received = []
    store = AsyncMetadataStore(node.endpoint)
    tasks = [asyncio.create_task(follow(store, received)) for _ in range(3)]
    await until(node, lambda: len(node.streams) == 3)
    await store.aclose()
    assert await asyncio.gather(*tasks) == [None] * 3
    assert not received
    await until(node, lambda: len(node.requests_for("watch_cancel")) == 3)


async def test_watch_closed_before_start_sends_no_request(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        watch = store.watch("/a/")
        await watch.aclose()
        await watch.aclose()
        assert [event async for event in watch] == []
        assert await watch.changes() == []
        assert not watch.connected
    assert not node.requests


async def test_leadership_changes_yields_each_leader(node):
    received = []
    async with AsyncMetadataStore(node.endpoint) as store, store.leadership() as handle:
        while not handle.is_leader:
            await handle.wait(1_000)
        steps = [(0, 2), (7, 2), (NODE_ID, 4)]
        async for state in handle.changes():
            received.append(state)
            if not steps:
                await handle.aclose()
            else:
                await asyncio.to_thread(node.set_leader, *steps.pop(0))
        assert await handle.wait() is None
    assert [(state.is_leader, state.current_leader, state.term) for state in received] == [
        (True, NODE_ID, 1), (False, None, 2), (False, 7, 2), (True, NODE_ID, 4)
    ]  # fmt: skip


def test_leadership_handle_requires_running_loop(node):
    store = AsyncMetadataStore(node.endpoint)
    with pytest.raises(RuntimeError, match="no running event loop"):
        store.leadership()
    asyncio.run(store.aclose())


@pytest.fixture
def disabled_timeouts(monkeypatch):
    """Disable the watch's timers, so that only socket events can wake it."""
    monkeypatch.setattr(watch_protocol, "PROGRESS_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(watch_protocol, "PROGRESS_INTERVAL_MS", 600_000)


@pytest.mark.usefixtures("disabled_timeouts")
async def test_blocked_watch_read_wakes_on_event_and_disconnect(node):
    async def expect_event(watch, revision):
        task = asyncio.create_task(anext(watch))
        await until(node, lambda: node.streams)
        # The task is now blocked, because nothing else runs in this loop.
        assert await asyncio.wait([task], timeout=0.1) == (set(), {task})
        event = put_event("/a/1", b"1", revision)
        await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, (event,), revision, False)
        assert (await asyncio.wait_for(task, LIMIT_S)).revision == revision

    async with AsyncMetadataStore(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        await expect_event(watch, 2)
        task = asyncio.create_task(anext(watch))
        await asyncio.wait([task], timeout=0.1)
        await asyncio.to_thread(node.close_port)
        await asyncio.to_thread(node.open_port)
        await until(node, lambda: len(node.requests_for("watch")) == 2)
        task.cancel()
        await wait_for_error(task)
        await expect_event(watch, 3)


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_watch_closed_while_starting_never_subscribes(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script.append(HOLD)
        watch = store.watch("/a/")
        task = asyncio.create_task(watch.changes())
        await until(node, lambda: node.requests_for("range"))
        close_task = asyncio.create_task(watch.aclose())
        await asyncio.wait([close_task], timeout=0.02)
        await asyncio.to_thread(node.release)
        assert await asyncio.wait_for(task, LIMIT_S) == []
        await asyncio.wait_for(close_task, LIMIT_S)
        assert watch._stream is None
    assert not node.requests_for("watch")


async def test_cancelled_aclose_with_waiting_watch_leaks_no_socket(node):
    store = AsyncMetadataStore(node.endpoint)
    watch = store.watch("/a/", from_revision=2)
    task = asyncio.create_task(anext(watch))
    await until(node, lambda: node.streams)
    close_task = asyncio.create_task(store.aclose())
    # Cancel `aclose` after its first step, in which it wakes the watch's reader and starts to wait for it.
    asyncio.get_running_loop().call_soon(close_task.cancel)
    assert isinstance(await wait_for_error(close_task), asyncio.CancelledError)
    assert isinstance(await wait_for_error(task), StopAsyncIteration)
    await asyncio.wait_for(store.aclose(), LIMIT_S)
    assert store._pool.channel.context.closed


async def test_closed_watches_and_handles_are_unregistered_from_pool(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        async with store.watch("/a/"), store.leadership():
            assert len(store._pool._open_handles) == 2
        assert not store._pool._open_handles


# ---------------------------------------------------------------- the other end, and this one


async def test_malformed_reply_raises_nothing_in_event_loop(node, monkeypatch):
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 250)
    node.script += [lambda _: b"\xc1\xc1", lambda _: b"\x93\x01\x02\x03"]
    loop_errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: loop_errors.append(context))
    async with AsyncMetadataStore(node.endpoint) as store:
        assert (await store.put("/a", 1)).version == 1
    assert loop_errors == []


async def test_sent_write_raises_uncertain_if_retry_cannot_open_socket(node, monkeypatch):
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 250)
    node.script += [DROP] * 9

    def open_link_or_fail(context, endpoint, keyring):
        if endpoint == DEAD_ENDPOINT:
            raise errors.Overloaded("no socket")
        return Link(context, endpoint, keyring)

    monkeypatch.setattr(async_channel, "Link", open_link_or_fail)
    async with AsyncMetadataStore([node.endpoint, DEAD_ENDPOINT]) as store:
        with pytest.raises(errors.Uncertain):
            await store.put("/a", 1)
        with pytest.raises(errors.Overloaded, match="no socket"):
            await store.get("/a")
        assert has_no_request_state(store)


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_large_writes_take_more_semaphore_permits_and_are_sent_in_order(node, monkeypatch):
    monkeypatch.setattr(async_pool, "MAX_WRITE_PERMITS", 2 * async_pool.MAX_PERMITS_PER_WRITE + 1)
    async with AsyncMetadataStore(node.endpoint, raw=True, timeout_ms=30_000) as store:
        node.script += [HOLD] * 2
        values = [*[bytes(100_000)] * 3, b"small"]
        puts = [asyncio.create_task(store.put("/a", value)) for value in values]
        await until(node, lambda: len(node.requests_for("put")) >= 2)
        await store.get("/a")
        assert {put[wire.SERIAL] for put in node.requests_for("put")} == {1, 2}
        puts[2].cancel()
        assert (await puts[3]).version == 3
        await asyncio.to_thread(node.release)
        await asyncio.gather(*puts[:2])
        assert store._pool._write_permits._available_count == async_pool.MAX_WRITE_PERMITS


async def test_task_cancelled_after_permit_grant_releases_permit():
    permits = AsyncPermits(0)
    waiter = asyncio.create_task(permits.acquire(60_000))
    await async_channel.sleep_ms(0)
    permits.release()
    waiter.cancel()
    assert isinstance(await wait_for_error(waiter), asyncio.CancelledError)
    assert permits.try_acquire()

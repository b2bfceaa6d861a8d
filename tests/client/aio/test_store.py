"""Behaviour specific to the asynchronous store: the shared connection, task cancellation, its event loop, and closing."""

import asyncio
import time

import pytest
from fake_node import DROP, HOLD, NODE_ID, put_event

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.aio import channel as async_channel
from danube_raft.client.aio import pool as async_pool
from danube_raft.client.aio.permits import AsyncPermits
from danube_raft.client.core import call, endpoints, multiplexer, watch_protocol
from danube_raft.client.core.link import Link
from danube_raft.wire import client as wire

NOWHERE = "127.0.0.1:1"
LIMIT_S = 10.0
WRITES_MAX = 256


async def until(node, condition):
    """Wait for something that requests bring about, and let the loop go on meanwhile."""
    return await asyncio.to_thread(node.until, condition)


async def ended(task):
    """Its error, when it has ended."""
    await asyncio.wait([task], timeout=LIMIT_S)
    assert task.done()
    try:
        return task.exception()
    except asyncio.CancelledError as cancelled:
        return cancelled


@pytest.fixture(autouse=True)
def impatient():
    """Real values here: an attempt is given up after a second, so that a busy machine makes none."""


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    """The fake node is too slow to serve a full window before the first retry."""
    monkeypatch.setattr(async_pool, "WRITES_MAX", WRITES_MAX)


def nothing_left(store):
    """Whether no request has left anything behind."""
    pool = store._pool
    return not (
        pool.channel.multiplexer._by_request_id
        or pool.channel.multiplexer.pending_calls
        or pool._active_count
        or pool.session.low_water != pool.session._next_serial
        or any(pool.channel.multiplexer.queues.values())
    )


async def disconnected(store):
    """When it has noticed that its connection is gone."""
    deadline = time.monotonic() + LIMIT_S
    while store._pool.channel._drivers:
        assert time.monotonic() < deadline
        await asyncio.wait([asyncio.create_task(asyncio.to_thread(time.monotonic))])


async def test_a_thousand_puts_at_once_share_one_connection_and_few_messages(node):
    node.page_size = 2_000
    async with AsyncMetadataStore(node.endpoint, timeout_ms=30_000) as store:
        written = await asyncio.gather(*(store.put(f"/k/{number}", number) for number in range(1_000)))
        assert sorted(put.revision for put in written) == list(range(2, 1_002))
        assert await store.count("/k/") == 1_000
        records = await asyncio.gather(*(store.get(f"/k/{number}") for number in range(1_000)))
        assert [record and record.value for record in records] == list(range(1_000))
        assert nothing_left(store)
    puts = node.requests_for("put")
    assert sorted(put[wire.SERIAL] for put in puts) == list(range(1, 1_001))
    assert max(put[wire.SERIAL] - put[wire.LOW_WATER] for put in puts) < WRITES_MAX
    assert len(node.connections) == 1
    assert len(node.bodies) < 100


async def test_messages_stay_below_what_a_node_takes(node):
    async with AsyncMetadataStore(node.endpoint, raw=True) as store:
        await asyncio.gather(*(store.put(f"/k/{number}", bytes(400_000)) for number in range(8)))
    assert max(node.bodies) <= multiplexer.FRAME_BYTES_MAX
    assert len(node.bodies) == 4, "two fit into one message"


async def test_a_limited_number_of_writes_is_in_flight(node):
    async with AsyncMetadataStore(node.endpoint, timeout_ms=30_000) as store:
        node.script += [HOLD] * WRITES_MAX
        puts = [asyncio.create_task(store.put(f"/k/{number}", 1)) for number in range(WRITES_MAX + 50)]
        await until(node, lambda: len(node.requests_for("put")) == WRITES_MAX)
        assert await store.get("/k/0") is not None, "reads have room of their own"
        assert len(node.requests_for("put")) == WRITES_MAX
        await asyncio.to_thread(node.release)
        await asyncio.gather(*puts)
    assert len(node.requests_for("put")) == WRITES_MAX + 50


async def test_waiting_for_a_turn_is_part_of_the_deadline(node, monkeypatch):
    monkeypatch.setattr(async_pool, "WRITES_MAX", 1)
    node.script += [DROP] * 99
    async with AsyncMetadataStore(node.endpoint, timeout_ms=800) as store:
        first = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        store._timeout_ms = 50
        others = [asyncio.create_task(store.put("/a", 2)) for _ in range(3)]
        assert [type(await ended(other)) for other in others] == [errors.Overloaded] * 3
        assert not first.done()
        assert isinstance(await ended(first), errors.Uncertain)
        assert nothing_left(store)
        store._timeout_ms = 5_000
        node.script.clear()
        assert (await store.put("/a", 3)).version >= 1


async def test_a_request_that_got_its_turn_late_has_what_is_left_of_its_time(node, monkeypatch):
    monkeypatch.setattr(async_pool, "WRITES_MAX", 1)
    node.script.append(HOLD)
    async with AsyncMetadataStore(node.endpoint, timeout_ms=20_000) as store:
        first = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        second = asyncio.create_task(store.put("/a", 2))
        await asyncio.wait([second], timeout=0.3)
        await asyncio.to_thread(node.release)
        await asyncio.gather(first, second)
    assert node.requests_for("put")[-1][wire.TIMEOUT_MS] <= 19_750


@pytest.mark.parametrize("endpoint", ["node", NOWHERE])
async def test_a_deadline_is_never_early_and_not_late(node, endpoint, monkeypatch):
    # Who waited for the end of an attempt would be much later than a busy machine makes anybody.
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 20_000)
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_MS", 20_000)
    node.script += [DROP] * 99
    async with AsyncMetadataStore(node.endpoint if endpoint == "node" else endpoint, timeout_ms=250) as store:
        started = time.monotonic()
        with pytest.raises((errors.Timeout, errors.NoConnection)):
            await store.get("/a")
        took = time.monotonic() - started
        assert 0.25 <= took < 5.0
        assert nothing_left(store)


# ---------------------------------------------------------------- cancelled


async def test_a_cancelled_write_gives_up_its_serial_and_its_late_answer_is_dropped(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script.append(HOLD)
        task = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        task.cancel()
        assert isinstance(await ended(task), asyncio.CancelledError)
        assert nothing_left(store)
        await asyncio.to_thread(node.release)
        assert (await store.put("/a", 2)).version == 2
        assert node.requests[-1][wire.SERIAL : wire.LOW_WATER + 1] == (2, 2)


async def test_a_request_that_is_cancelled_before_it_left_never_leaves(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        await store.status()
        await asyncio.to_thread(node.close_port)
        await disconnected(store)
        tasks = [asyncio.create_task(store.put("/a", number)) for number in range(5)]
        assert await asyncio.wait(tasks, timeout=0.05) == (set(), set(tasks))
        for task in tasks:
            task.cancel()
        assert [type(await ended(task)) for task in tasks] == [asyncio.CancelledError] * 5
        assert nothing_left(store)
        await asyncio.to_thread(node.open_port)
        assert (await store.put("/a", 9)).version == 1
        assert [put[wire.ARGS + 1] for put in node.requests_for("put")] == [b"9"]


async def test_a_task_that_is_cancelled_while_it_waits_for_its_turn_leaves_the_turn_to_others(node, monkeypatch):
    monkeypatch.setattr(async_pool, "WRITES_MAX", 1)
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script.append(HOLD)
        first = asyncio.create_task(store.put("/a", 1))
        await until(node, lambda: node.requests_for("put"))
        waiting = [asyncio.create_task(store.put("/a", number)) for number in range(2, 6)]
        await asyncio.wait(waiting, timeout=0.02)
        for task in waiting[:3]:
            task.cancel()
        await asyncio.to_thread(node.release)
        assert (await first).version == 1
        assert (await waiting[3]).version == 2
        assert (await asyncio.wait_for(store.put("/a", 7), LIMIT_S)).version == 3


# ---------------------------------------------------------------- other endpoints


async def test_what_is_in_flight_moves_to_the_next_endpoint(node, other):
    async with AsyncMetadataStore([node.endpoint, other.endpoint]) as store:
        node.script += [DROP] * 99
        puts = [asyncio.create_task(store.put(f"/k/{number}", number)) for number in range(50)]
        await until(node, lambda: len(node.requests_for("put")) == 50)
        await asyncio.to_thread(node.close_port)
        await asyncio.wait_for(asyncio.gather(*puts), LIMIT_S)
        assert nothing_left(store)
    serials = sorted(put[wire.SERIAL] for put in other.requests_for("put"))
    assert serials == sorted(put[wire.SERIAL] for put in node.requests_for("put")) == list(range(1, 51))
    node.open_port()


# ---------------------------------------------------------------- loops


def test_a_store_belongs_to_the_loop_that_first_used_it(node):
    store = AsyncMetadataStore(node.endpoint)

    async def use():
        await store.put("/a", 1)

    async def misuse():
        uses = (store.get("/a"), store.aclose(), store.watch("/a", from_revision=1).changes(1))
        for use in uses:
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


def test_several_loops_each_have_their_store(node):
    async def use(name):
        async with AsyncMetadataStore(node.endpoint) as store:
            puts = await asyncio.gather(*(store.put(f"/{name}/{number}", 1) for number in range(20)))
            return len(puts)

    async def both():
        elsewhere = (asyncio.to_thread(asyncio.run, use(name)) for name in "abc")
        return list(await asyncio.gather(use("d"), *elsewhere))

    assert asyncio.run(both()) == [20] * 4
    assert len(node.records) == 80


# ---------------------------------------------------------------- the end


async def test_the_end_waits_for_the_answers_under_way_and_refuses_the_rest(node):
    store = AsyncMetadataStore(node.endpoint)
    node.script.append(HOLD)
    put = asyncio.create_task(store.put("/a", 1))
    await until(node, lambda: node.requests_for("put"))
    ends = [asyncio.create_task(store.aclose()) for _ in range(2)]
    await asyncio.wait(ends, timeout=0.02)
    with pytest.raises(errors.Rejected, match="closed"):
        await store.get("/a")
    with pytest.raises(errors.Rejected, match="closed"):
        store.watch("/a")
    assert not store._pool.channel.context.closed
    await asyncio.to_thread(node.release)
    assert (await put).version == 1
    await asyncio.gather(*ends)
    await store.aclose()
    assert store._pool.channel.context.closed


async def test_an_end_that_is_cancelled_ends_what_is_under_way_and_says_what_is_known(node):
    store = AsyncMetadataStore(node.endpoint)
    node.script += [DROP] * 9
    put, get = asyncio.create_task(store.put("/a", 1)), asyncio.create_task(store.get("/a"))
    await until(node, lambda: len(node.requests) >= 2)
    end = asyncio.create_task(store.aclose())
    await asyncio.wait([end], timeout=0.02)
    end.cancel()
    assert isinstance(await ended(end), asyncio.CancelledError)
    assert isinstance(await ended(put), errors.Uncertain)
    assert type(await ended(get)) is errors.Rejected
    await store.aclose()
    assert store._pool.channel.context.closed


# ---------------------------------------------------------------- watches and handles


async def test_a_watch_begins_when_it_is_awaited_entered_or_iterated(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        awaited, entered, iterated = (store.watch("/a/") for _ in range(3))
        assert awaited.revision == 0
        assert (await awaited) is awaited
        await store.put("/a/1", 1)
        async with entered:
            assert (awaited.revision, entered.revision, iterated.revision) == (1, 2, 0)
        assert store.watch("/a/", from_revision=9).revision == 8
        following = asyncio.create_task(anext(aiter(iterated)))
        await until(node, lambda: node.streams)
        event = put_event("/a/2", b"2", 3)
        await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, (event,), 3, False)
        assert (await following).value == 2


async def test_a_cancelled_wait_for_an_event_loses_none(node):
    async with AsyncMetadataStore(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        seen = []
        for revision in range(2, 8):
            # The watch connects only during a wait, so on a busy machine it may need several.
            while True:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0.05)
                if node.streams:
                    break
            event = put_event(f"/a/{revision}", b"1", revision)
            await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, (event,), revision, False)
            seen.append((await asyncio.wait_for(anext(watch), LIMIT_S)).revision)
        assert seen == list(range(2, 8))
    assert len(node.requests_for("watch")) == 1


async def test_the_end_of_a_watch_ends_the_iteration_of_another_task(node):
    async def follow(store, seen):
        async for event in store.watch("/a/", from_revision=2):
            seen.append(event.revision)

    seen = []
    store = AsyncMetadataStore(node.endpoint)
    tasks = [asyncio.create_task(follow(store, seen)) for _ in range(3)]
    await until(node, lambda: len(node.streams) == 3)
    await store.aclose()
    assert await asyncio.gather(*tasks) == [None] * 3
    assert not seen
    await until(node, lambda: len(node.requests_for("watch_cancel")) == 3)


async def test_a_watch_closed_before_it_began_asks_for_nothing(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        watch = store.watch("/a/")
        await watch.aclose()
        await watch.aclose()
        assert [event async for event in watch] == []
        assert await watch.changes() == []
        assert not watch.connected
    assert not node.requests


async def test_changes_of_the_leader_are_followed(node):
    seen = []
    async with AsyncMetadataStore(node.endpoint) as store, store.leadership() as handle:
        while not handle.is_leader:
            await handle.wait(1_000)
        steps = [(0, 2), (7, 2), (NODE_ID, 4)]
        async for state in handle.changes():
            seen.append(state)
            if not steps:
                await handle.aclose()
            else:
                await asyncio.to_thread(node.set_leader, *steps.pop(0))
        assert await handle.wait() is None
    assert [(state.is_leader, state.current_leader, state.term) for state in seen] == [
        (True, NODE_ID, 1), (False, None, 2), (False, 7, 2), (True, NODE_ID, 4)
    ]  # fmt: skip


def test_a_handle_wants_a_running_loop(node):
    store = AsyncMetadataStore(node.endpoint)
    with pytest.raises(RuntimeError, match="no running event loop"):
        store.leadership()
    asyncio.run(store.aclose())


@pytest.fixture
def patient(monkeypatch):
    """No timer helps a watch: what happens must be noticed when it happens."""
    monkeypatch.setattr(watch_protocol, "PROBE_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(watch_protocol, "PROBE_INTERVAL_MS", 600_000)


@pytest.mark.usefixtures("patient")
async def test_a_waiting_task_notices_an_event_and_the_loss_of_its_connection(node):
    async def following(watch, revision):
        task = asyncio.create_task(anext(watch))
        await until(node, lambda: node.streams)
        # It surely waits: nothing else happens in this loop.
        assert await asyncio.wait([task], timeout=0.1) == (set(), {task})
        event = put_event("/a/1", b"1", revision)
        await asyncio.to_thread(node.send_frame, wire.FRAME_EVENTS, (event,), revision, False)
        assert (await asyncio.wait_for(task, LIMIT_S)).revision == revision

    async with AsyncMetadataStore(node.endpoint) as store, store.watch("/a/", from_revision=2) as watch:
        await following(watch, 2)
        task = asyncio.create_task(anext(watch))
        await asyncio.wait([task], timeout=0.1)
        await asyncio.to_thread(node.close_port)
        await asyncio.to_thread(node.open_port)
        await until(node, lambda: len(node.requests_for("watch")) == 2)
        task.cancel()
        await ended(task)
        await following(watch, 3)


async def test_a_watch_that_is_closed_while_it_begins_never_subscribes(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        node.script.append(HOLD)
        watch = store.watch("/a/")
        task = asyncio.create_task(watch.changes())
        await until(node, lambda: node.requests_for("range"))
        end = asyncio.create_task(watch.aclose())
        await asyncio.wait([end], timeout=0.02)
        await asyncio.to_thread(node.release)
        assert await asyncio.wait_for(task, LIMIT_S) == []
        await asyncio.wait_for(end, LIMIT_S)
        assert watch._connection.closed
    assert not node.requests_for("watch")


async def test_an_end_that_is_cancelled_while_a_watch_waits_leaves_no_socket_open(node):
    store = AsyncMetadataStore(node.endpoint)
    watch = store.watch("/a/", from_revision=2)
    task = asyncio.create_task(anext(watch))
    await until(node, lambda: node.streams)
    end = asyncio.create_task(store.aclose())
    # After its first step, in which it wakes the task inside the watch and begins to wait for it.
    asyncio.get_running_loop().call_soon(end.cancel)
    assert isinstance(await ended(end), asyncio.CancelledError)
    assert isinstance(await ended(task), StopAsyncIteration)
    await asyncio.wait_for(store.aclose(), LIMIT_S)
    assert store._pool.channel.context.closed


async def test_a_store_forgets_what_has_ended(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        async with store.watch("/a/"), store.leadership():
            assert len(store._pool._open_handles) == 2
        assert not store._pool._open_handles


# ---------------------------------------------------------------- the other end, and this one


async def test_rubbish_disturbs_nothing_else_in_the_loop(node, monkeypatch):
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 250)
    node.script += [lambda _: b"\xc1\xc1", lambda _: b"\x93\x01\x02\x03"]
    troubles = []
    asyncio.get_running_loop().set_exception_handler(lambda _, trouble: troubles.append(trouble))
    async with AsyncMetadataStore(node.endpoint) as store:
        assert (await store.put("/a", 1)).version == 1
    assert troubles == []


async def test_a_write_that_was_sent_stays_uncertain_when_there_is_no_room_for_another_socket(node, monkeypatch):
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 250)
    node.script += [DROP] * 9

    def refuse(context, endpoint, keyring):
        if endpoint == NOWHERE:
            raise errors.Overloaded("no socket")
        return Link(context, endpoint, keyring)

    monkeypatch.setattr(async_channel, "Link", refuse)
    async with AsyncMetadataStore([node.endpoint, NOWHERE]) as store:
        with pytest.raises(errors.Uncertain):
            await store.put("/a", 1)
        with pytest.raises(errors.Overloaded, match="no socket"):
            await store.get("/a")
        assert nothing_left(store)


async def test_large_writes_take_several_permits_and_small_ones_do_not_overtake_them(node, monkeypatch):
    monkeypatch.setattr(async_pool, "WRITES_MAX", 2 * async_pool.PERMITS_PER_WRITE_MAX + 1)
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
        assert store._pool._write_permits._available == async_pool.WRITES_MAX


async def test_a_task_cancelled_just_after_it_got_its_permit_returns_the_permit():
    permits = AsyncPermits(0)
    waiting = asyncio.create_task(permits.acquire(60_000))
    await async_channel.sleep_ms(0)
    permits.release()
    waiting.cancel()
    assert isinstance(await ended(waiting), asyncio.CancelledError)
    assert permits.try_acquire()

"""Bulk calls with an input that waits, is cancelled, or depends on its task.

`test_bulk_accounting.py` has the model.
"""

import asyncio
import contextvars
import dataclasses
import gc
import itertools
import pickle
from contextlib import aclosing, closing, suppress

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, errors
from danube_raft.client.aio import reader
from danube_raft.client.core import pipeline
from tests.support.client.fake_node import HOLD, OK

ITEMS = [(f"/k/{number}", number) for number in range(100)]
TIMEOUT_MS = 30_000


def make_queue(items):
    queue = asyncio.Queue()
    for item in items:
        queue.put_nowait(item)
    return queue


async def drain(queue):
    while True:
        yield await queue.get()


def input_tasks():
    return [task for task in asyncio.all_tasks() if task.get_name() == "danube-raft-bulk-input"]


async def test_put_many_flushes_partial_batch_when_input_queue_is_idle(node):
    queue, written_items, incomplete_reports = make_queue(ITEMS), asyncio.Queue(), []
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        call = store.put_many(
            drain(queue), on_result=lambda item, _: written_items.put(item), on_incomplete=incomplete_reports.append
        )
        task = asyncio.create_task(call)
        assert [await written_items.get() for _ in ITEMS] == ITEMS
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert len(node.records) == 100
    assert [(incomplete.attempted, incomplete.failures, incomplete.unsent) for incomplete in incomplete_reports] == [
        (100, [], [])
    ]
    assert not input_tasks()


@pytest.mark.slow
async def test_put_many_flushes_partial_batch_under_continuous_input(node, monkeypatch):
    monkeypatch.setattr(reader, "BATCH_LINGER_MS", 20)
    monkeypatch.setattr(pipeline, "MAX_BATCH_ITEMS", 100_000)
    written_items = []

    async def generate():
        for number in itertools.takewhile(lambda _: not written_items, itertools.count()):
            yield f"/k/{number}", number

    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        assert await store.put_many(generate(), on_result=lambda item, _: written_items.append(item)) < 100_000


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_cancelled_put_many_reports_puts_in_flight_as_uncertain(node):
    incomplete_reports = []
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        node.script += [OK, *[HOLD] * 10_000]
        task = asyncio.create_task(store.put_many(ITEMS, on_incomplete=incomplete_reports.append))
        await asyncio.to_thread(node.until, lambda: len(node.records) == 64)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(task, 0.001)
    (incomplete,) = incomplete_reports
    assert [(item, type(error)) for _, item, error in incomplete.failures] == [
        (item, errors.Uncertain) for item in ITEMS[:64]
    ]
    assert incomplete.unsent == ITEMS[64:]


async def test_failed_put_many_stops_consuming_its_input_queue(node, monkeypatch):
    monkeypatch.setattr(reader, "INPUT_CANCEL_GRACE_MS", 10)
    queue = make_queue([("", 1)])
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        with pytest.raises(errors.Incomplete):
            await store.put_many(drain(queue))
        queue.put_nowait(ITEMS[0])
        await store.revision()
    assert queue.qsize() == 1


@pytest.mark.parametrize("is_waiting", [False, True], ids=["at its yield", "while it waits"])
async def test_input_generator_is_resumable_after_put_many_fails(node, monkeypatch, is_waiting):
    """Without `is_waiting`, a repeated key fills the batch, which suspends the generator."""
    monkeypatch.setattr(reader, "INPUT_CANCEL_GRACE_MS", TIMEOUT_MS)
    has_failed = asyncio.Event()

    async def generate():
        yield "/a", 1
        if is_waiting:
            await has_failed.wait()
        yield "/a", 2
        for item in ITEMS:
            yield item

    def fail(*_):
        asyncio.get_running_loop().call_later(0.01, has_failed.set)
        raise OSError

    items, incomplete_reports = generate(), []
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        with pytest.raises(OSError):  # noqa: PT011 -- the callback's own error
            await store.put_many(items, on_result=fail, on_incomplete=incomplete_reports.append)
    assert [item for _, item, _ in incomplete_reports[0].results] == [("/a", 1)]
    assert [*incomplete_reports[0].unsent, *[item async for item in items]] == [("/a", 2), *ITEMS]


async def test_put_many_reports_input_item_yielded_while_cancelled_twice(node):
    wait_signals, incomplete_reports, close_calls = asyncio.Queue(), [], []

    async def flush_on_cancel():
        try:
            for _ in range(2):
                wait_signals.put_nowait(None)
                with suppress(asyncio.CancelledError):
                    await asyncio.Future()
            yield ITEMS[0]
        finally:
            close_calls.append(True)

    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store, aclosing(flush_on_cancel()) as items:
        task = asyncio.create_task(store.put_many(items, on_incomplete=incomplete_reports.append))
        for _ in range(2):
            await wait_signals.get()
            task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert (incomplete_reports[0].unsent, close_calls) == ([ITEMS[0]], [True])


async def test_input_generator_runs_in_one_task_with_callers_context(node):
    variable, tasks = contextvars.ContextVar("variable"), []

    async def generate():
        assert variable.get() == "caller"
        token = variable.set("generator")
        try:
            for key in ["/k/0"] * 4:
                tasks.append(asyncio.current_task())
                yield key, variable.get()
        finally:
            variable.reset(token)
            tasks.append(asyncio.current_task())

    variable.set("caller")
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store, aclosing(generate()) as items:
        await store.put_many(items)
    assert len(set(tasks)) == 1
    assert node.records["/k/0"][1] == b'"generator"'


@pytest.mark.parametrize("second_key", ["/b", "/a"], ids=["while it waits", "at its yield"])
async def test_timeout_inside_input_generator_does_not_cancel_bulk_call(node, second_key):
    """A repeated key fills the batch, so the generator is suspended at its `yield` when the timeout expires."""
    timeouts = []

    async def collect():
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                async for item in drain(make_queue([("/a", 1), (second_key, 2)])):
                    yield item
        yield "/last", 3

    def expire(item, _):
        if item == ("/a", 1):
            timeouts[0].reschedule(0)

    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        assert await store.put_many(collect(), on_result=expire) == 3


async def test_exception_in_input_generator_cleanup_is_logged(node, monkeypatch):
    monkeypatch.setattr(reader, "INPUT_CANCEL_GRACE_MS", 10)
    logged_errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged_errors.append(context["exception"]))

    async def generate():
        try:
            yield "", 1
            await asyncio.Future()
        finally:
            raise OSError("cleanup")

    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        with pytest.raises(errors.Incomplete):
            await store.put_many(generate())
    assert [str(error) for error in logged_errors] == ["cleanup"]


async def test_get_many_yields_results_and_closes_while_input_is_idle(node):
    queue = asyncio.Queue()
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        await store.put_many(ITEMS)
        async with aclosing(store.get_many(drain(queue))) as records:
            for key, value in ITEMS[:3]:
                queue.put_nowait(key)
                assert (await anext(records)).value == value
        assert not input_tasks()
        queue.put_nowait("/k/3")
        await store.revision()
    assert queue.qsize() == 1


async def test_abandoned_get_many_stops_its_input_task(node):
    logged_errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged_errors.append(context))
    async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS) as store:
        cycle = [store.get_many(drain(make_queue(["/a"])))]
        cycle.append(cycle)
        await anext(cycle[0])
        tasks = input_tasks()
        del cycle
        gc.collect()
        await asyncio.wait(tasks)
    assert not logged_errors


def test_closing_get_many_finalizes_its_input_generator(node):
    release_calls = []

    def keys():
        try:
            yield from itertools.repeat("")
        finally:
            release_calls.append(True)

    with MetadataStore(node.endpoint, TIMEOUT_MS) as store:
        with closing(store.get_many(itertools.chain(["/a"], keys()))) as records:
            assert next(records) is None
            assert not release_calls
        assert release_calls


def test_incomplete_error_lists_read_ahead_items_as_unsent(store):
    with pytest.raises(errors.Incomplete) as caught:
        store.put_many([("", 0), *ITEMS])
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.attempted, error.unsent) == (1, ITEMS)


def test_interrupted_put_many_adds_item_counts_to_the_exception(node):
    @dataclasses.dataclass(frozen=True)
    class FrozenInterrupt(BaseException):
        pass

    def generate(error):
        yield from ITEMS
        raise error

    with MetadataStore(node.endpoint) as store:
        with pytest.raises(KeyboardInterrupt, match="100 not sent, 0 failed"):
            store.put_many(generate(KeyboardInterrupt))
        with pytest.raises(FrozenInterrupt):
            store.put_many(generate(FrozenInterrupt))


def test_async_on_incomplete_is_awaited(store):
    reports = []

    async def on_incomplete(incomplete):
        reports.append(type(incomplete))

    with pytest.raises(ZeroDivisionError):
        store.put_many(ITEMS, on_result=lambda *_: 1 / 0, on_incomplete=on_incomplete)
    assert reports == [errors.Incomplete]

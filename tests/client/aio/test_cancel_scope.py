"""A lost lease raises LeaseNotFound whatever the task has handled before, and other cancellations still propagate."""

import asyncio
from contextlib import suppress
from types import MethodType

import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.aio import lease as async_lease
from danube_raft.client.aio.cancel_scope import CancelScope


async def fail():
    raise ValueError


async def fail_in_task_group():
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail())


async def handle_failed_task_group():
    """Before Python 3.13, this leaves a cancellation request in the task."""
    with suppress(ExceptionGroup):
        await fail_in_task_group()


async def run_ready_tasks(iteration_count=20):
    for _ in range(iteration_count):
        await asyncio.sleep(0)  # noqa: TID251 -- it yields to the event loop, and takes no time


async def wait_forever():
    await asyncio.Future()


async def spin():
    """A task that waits for no future receives a cancellation in another way."""
    while True:
        await run_ready_tasks()


async def wait_in_task_group():
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(wait_forever())


async def wait_in_timeout():
    async with asyncio.timeout(600):
        await wait_forever()


async def wait_in_group_handler():
    try:
        await fail_in_task_group()
    except* ValueError:
        await wait_forever()


async def wait_in_timeout_handler():
    try:
        await asyncio.wait_for(wait_forever(), 1e-9)
    except TimeoutError:
        await wait_forever()


WAITS = {
    "future": wait_forever,
    "spin": spin,
    "task": lambda: asyncio.create_task(wait_forever()),
    "gather": lambda: asyncio.gather(wait_forever(), spin()),
    "wait_for": lambda: asyncio.wait_for(wait_forever(), 600),
    "task group": wait_in_task_group,
    "timeout": wait_in_timeout,
    "group handler": wait_in_group_handler,
    "timeout handler": wait_in_timeout_handler,
}
with_each_wait = pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)


async def start_block(body, scopes):
    """Start a task that runs `body` in a scope, which it appends to `scopes`."""
    task = asyncio.create_task(run_block(body, scopes))
    await run_ready_tasks()
    return task


async def run_block(body, scopes):
    with CancelScope() as scope:
        scopes.append(scope)
        await handle_failed_task_group()
        await body()


def with_slow_cleanup(wait):
    async def body():
        try:
            await wait()
        finally:
            await run_ready_tasks()

    return body


@with_each_wait
async def test_own_cancellation_is_recognized_after_failed_task_group(wait):
    scopes = []
    task = await start_block(wait, scopes)
    scopes[0].cancel()
    with pytest.raises(TimeoutError):
        await task


@with_each_wait
@pytest.mark.parametrize("is_outside_first", [True, False])
@pytest.mark.parametrize("has_cleanup", [True, False])
async def test_outside_cancellation_propagates_at_any_distance(wait, is_outside_first, has_cleanup):
    for iteration_count in range(8):
        scopes = []
        task = await start_block(with_slow_cleanup(wait) if has_cleanup else wait, scopes)
        first, second = (task, scopes[0]) if is_outside_first else (scopes[0], task)
        first.cancel()
        await run_ready_tasks(iteration_count)
        if task.done():
            task.cancelled() or task.exception()
            continue

        second.cancel()
        await asyncio.wait([task])
        # Python 3.11.2 wraps an exception that leaves an `except*` handler.
        assert task.cancelled() or isinstance(task.exception(), BaseExceptionGroup), iteration_count


async def clean_up_slowly():
    await with_slow_cleanup(wait_forever)()


async def clean_up_in_generator():
    async def generate():
        yield await clean_up_slowly()

    async for _ in generate():
        pass


async def clean_up_after_handler():
    try:
        await wait_forever()
    except asyncio.CancelledError as error:
        saved_error = error
    await run_ready_tasks()
    raise saved_error


async def clean_up_with_flag():
    with suppress(asyncio.CancelledError):
        await wait_forever()
    await run_ready_tasks()
    raise asyncio.CancelledError


CLEANUPS = {
    "flag": clean_up_with_flag,
    "coroutine": clean_up_slowly,
    "generator": clean_up_in_generator,
    "saved exception": clean_up_after_handler,
    "task": lambda: asyncio.create_task(clean_up_slowly()),
    "gather": lambda: asyncio.gather(clean_up_slowly(), clean_up_slowly()),
    "wait_for": lambda: asyncio.wait_for(clean_up_slowly(), 600),
}


@pytest.mark.parametrize("cleanup", CLEANUPS.values(), ids=CLEANUPS)
@pytest.mark.parametrize("is_cancelled_outside", [True, False])
async def test_cleanup_is_found_below_a_handler_of_another_error(cleanup, is_cancelled_outside):
    async def recover():
        try:
            await fail()
        except ValueError:
            await cleanup()

    for iteration_count in range(5):
        scopes = []
        task = await start_block(recover, scopes)
        if is_cancelled_outside:
            task.cancel()
        await run_ready_tasks(iteration_count)
        scopes[0].cancel()
        with pytest.raises(asyncio.CancelledError if is_cancelled_outside else TimeoutError):
            await task


async def test_outside_cancellation_propagates_after_application_has_uncancelled():
    async def body():
        while asyncio.current_task().cancelling():
            asyncio.current_task().uncancel()
        await clean_up_slowly()

    scopes = []
    task = await start_block(body, scopes)
    task.cancel()
    scopes[0].cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_task_is_unchanged_after_its_scopes():
    task = asyncio.current_task()
    with CancelScope(), CancelScope():
        pass
    assert task.cancel.__self__ is task


async def test_cancel_method_keeps_its_equality_and_attributes_in_a_scope():
    task = asyncio.current_task()
    callbacks = {task.cancel}
    with CancelScope():
        callbacks.remove(task.cancel)
        callbacks.add(task.cancel)
        assert task.cancel.__name__ == "cancel"
    with CancelScope():
        assert task.cancel in callbacks
    assert task.cancel in callbacks


async def test_scope_keeps_a_cancel_method_of_the_application():
    task = asyncio.current_task()
    task.cancel = method = MethodType(asyncio.Task.cancel, task)
    with CancelScope():
        assert task.cancel is method
    assert task.cancel is method


@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["outer first", "inner first"])
@pytest.mark.parametrize("is_inner_a_task", [True, False])
@pytest.mark.parametrize("iteration_count", range(4))
async def test_inner_scope_does_not_swallow_outer_cancellation(order, is_inner_a_task, iteration_count):
    async def run_inner_block():
        with suppress(TimeoutError):
            await run_block(with_slow_cleanup(wait_forever), scopes)

    scopes = []
    task = await start_block(
        lambda: asyncio.create_task(run_inner_block()) if is_inner_a_task else run_inner_block(), scopes
    )
    scopes[order[0]].cancel()
    await run_ready_tasks(iteration_count)
    scopes[order[1]].cancel()
    with pytest.raises(TimeoutError):
        await task


@pytest.mark.parametrize("is_group_inside", [True, False], ids=["in the block", "before the block"])
@pytest.mark.parametrize("kind", ["lease", "lock"])
async def test_loss_after_failed_task_group_raises_lease_not_found(danube_node, kind, is_group_inside):
    async def serve(store):
        for _ in range(2):
            if not is_group_inside:
                await handle_failed_task_group()
            with pytest.raises(errors.LeaseNotFound):
                async with store.lease(1_500) if kind == "lease" else store.lock("/locks/a") as lease:
                    if is_group_inside:
                        await handle_failed_task_group()
                    await store.lease_revoke(lease)
                    await wait_forever()
        return "still running"

    async with AsyncMetadataStore(danube_node.endpoint) as store:
        assert await asyncio.create_task(serve(store)) == "still running"


async def test_outer_timeout_propagates_if_lock_is_lost_during_cleanup(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as timeout, store.lock("/locks/a") as lock:
                try:
                    timeout.reschedule(0)
                    await wait_forever()
                finally:
                    await store.delete(lock.key)
                    await wait_forever()


async def test_client_waits_end_normally_after_failed_task_group(danube_node, monkeypatch):
    async def use(store):
        await handle_failed_task_group()
        async with store.leadership() as leadership:
            while await leadership.wait(timeout_ms=1) is not None:
                pass
        async with store.mirror("/a/") as mirror:
            with pytest.raises(errors.Timeout):
                await mirror.wait(mirror.revision + 1_000, timeout_ms=1)

        async with store.lock("/locks/a"):
            waiter = store.lock("/locks/a")
            closer = asyncio.create_task(close_once_queued(store, waiter))
            with pytest.raises(errors.Rejected, match="closed before it was acquired"):
                await waiter.open()
            await closer

        # No node responds to the revocation.
        monkeypatch.setattr(async_lease, "CLOSE_TIMEOUT_MIN_MS", 1)
        monkeypatch.setattr(async_lease.AsyncLease, "left_ms", 0)
        monkeypatch.setattr(async_lease.AsyncLease, "_revoke", lambda *_: wait_forever())
        await (await store.lease().open()).aclose()
        return "still running"

    async def close_once_queued(store, waiter):
        while len(await store.keys("/locks/a/")) < 2:
            pass
        await waiter.aclose()

    async with AsyncMetadataStore(danube_node.endpoint) as store:
        assert await asyncio.create_task(use(store)) == "still running"

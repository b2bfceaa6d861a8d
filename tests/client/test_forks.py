"""A store that was used before a fork is unusable in the child, and says so immediately. An unused store works."""

import asyncio
import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, State, errors
from tests.support.client.blocking_store import LoopThread

LIMIT_S = 10


def run_in_child(*steps):
    """Run the steps in a forked child, and return their outcomes. A step that hangs kills the child."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        signal.alarm(LIMIT_S)
        try:
            os.write(writer, json.dumps([run_step(step) for step in steps]).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as results:
        outcomes = json.loads(results.read() or "[]")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0, "the child hung"
    return outcomes


def run_step(step):
    """Return the result of a step, or a description of its error."""
    try:
        return step()
    except errors.Rejected as error:
        return "before a fork" if "before a fork" in str(error) else str(error)
    except BaseException as error:  # noqa: BLE001 -- shown by the test
        return repr(error)


@contextmanager
def held_by_other_thread(lock):
    """Hold a lock in another thread. In a forked child, that thread never releases it."""
    is_acquired, should_release = threading.Event(), threading.Event()

    def hold():
        is_acquired.set()
        should_release.wait(LIMIT_S)

    thread = threading.Thread(target=lock.run, args=(hold,))
    thread.start()
    assert is_acquired.wait(LIMIT_S)
    yield
    should_release.set()
    thread.join(LIMIT_S)


def test_inherited_objects_fail_fast_in_forked_child(danube_store):
    danube_store.put("/a/1", 1)
    with (
        danube_store.mirror("/a/") as mirror,
        danube_store.lease() as lease,
        danube_store.lock("/l") as lock,
        danube_store.connection() as connection,
        danube_store.watch("/a/", from_revision=1) as watch,
        danube_store.leadership() as leadership,
    ):
        steps = [
            lambda: danube_store.get("/a/1"),
            lambda: danube_store.allocate_monotonic_id("ids"),
            lambda: danube_store.watch("/a/"),
            lambda: danube_store.mirror("/a/"),
            danube_store.leadership,
            lambda: mirror["/a/1"],
            lambda: mirror.get("/a/2"),
            lambda: "/a/1" in mirror,
            lambda: len(mirror),
            lambda: list(mirror),
            mirror.copy,
            mirror.children,
            lambda: mirror.wait(1),
            lambda: mirror.add_listener(print),
            lease.check,
            lease.open,
            lock.check,
            lambda: lock.add_listener(print),
            lambda: connection.add_listener(print),
            lambda: next(watch),
            lambda: watch.changes(timeout_ms=1_000),
            lambda: leadership.wait(1_000),
            lambda: next(leadership.changes()),
        ]
        with held_by_other_thread(mirror._contents.lock), held_by_other_thread(watch._reader._lock):
            assert run_in_child(*steps) == ["before a fork"] * len(steps)
            states = run_in_child(
                *[lambda resource=resource: resource.state.value for resource in (mirror, lease, lock, connection)]
            )
            assert states == [State.LOST.value] * 4
            close_steps = [
                resource.close for resource in (mirror, lease, lock, connection, watch, leadership, danube_store)
            ]
            assert run_in_child(*close_steps) == [None] * len(close_steps)
        assert mirror["/a/1"].value == next(watch).value == 1
        assert lock.state is lease.state is State.CONNECTED


def test_exiting_lock_block_in_forked_child_keeps_lock(danube_store):
    with danube_store.lock("/l") as lock:

        def exit_block():
            lock.__exit__(None, None, None)

        assert run_in_child(exit_block) == [None]
        assert danube_store.keys("/l") == [lock.key]


def test_inherited_async_objects_fail_fast_in_forked_child(danube_node):
    thread = LoopThread()
    store = AsyncMetadataStore(danube_node.endpoint)
    mirror, lease, lock = store.mirror("/a/"), store.lease(), store.lock("/l")

    async def open_resources():
        await store.put("/a/1", 1)
        for resource in (mirror, lease, lock):
            await resource.open()
        return await store.watch("/a/", from_revision=1), store.leadership()

    watch, leadership = thread.run(open_resources())

    def as_step(function, *arguments):
        async def call():
            return await function(*arguments)

        return lambda: asyncio.run(call())

    steps = [
        as_step(store.get, "/a/1"),
        as_step(store.allocate_monotonic_id, "ids"),
        lambda: mirror["/a/1"],
        lambda: len(mirror),
        as_step(mirror.wait, 1),
        as_step(mirror.wait, 1_000),
        lease.check,
        lock.check,
        as_step(store.lease().open),
        as_step(watch.__anext__),
        as_step(watch.changes, 1_000),
        as_step(leadership.wait, 1_000),
        as_step(leadership.changes().__anext__),
    ]
    assert run_in_child(*steps) == ["before a fork"] * len(steps)
    close_steps = [as_step(resource.aclose) for resource in (mirror, lease, lock, watch, leadership, store)]
    assert run_in_child(*close_steps) == [None] * len(close_steps)
    states = run_in_child(*[lambda resource=resource: resource.state.value for resource in (mirror, lease, lock)])
    assert states == [State.LOST.value] * 3
    assert thread.run(watch.__anext__()).value == 1
    assert lock.state is State.CONNECTED
    for resource in (mirror, lease, lock, store):
        thread.run(resource.aclose())
    thread.stop()


def allocate_in_threads(store):
    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(store.allocate_monotonic_id, ["ids"] * 4))


def hold_lock(store):
    with store.lock("/l") as lock:
        assert lock.state is State.CONNECTED


def read_watch(store):
    with store.watch("/a", from_revision=1) as watch:
        assert next(watch).value == 1


def wait_for_leader(store):
    with store.leadership() as leadership:
        while not leadership.is_leader:
            leadership.wait(1_000)


@pytest.mark.parametrize(
    "first_use", [id, hold_lock, read_watch, wait_for_leader, lambda store: store.put_many([("/b", 2)])]
)
def test_unused_store_works_in_each_child_and_in_parent(danube_node, danube_store, first_use):
    """With a shared client ID, a write would be answered with the result of another process's write."""
    danube_store.put("/a", 1)
    with MetadataStore(danube_node.endpoint) as store:

        def allocate():
            first_use(store)
            return allocate_in_threads(store)

        steps = (allocate, lambda: run_in_child(store.revision), store.close, store.revision)
        ids = []
        for _ in range(2):
            child_ids, *outcomes = run_in_child(*steps)
            assert outcomes == [["before a fork"], None, "the store is closed"]
            ids += child_ids
        ids += allocate()
        assert len(set(ids)) == 12
        assert run_in_child(store.revision) == ["before a fork"]


def test_unused_store_that_is_closed_stays_closed_in_child(danube_node):
    with MetadataStore(danube_node.endpoint) as store:
        assert run_in_child(store.close, store.revision) == [None, "the store is closed"]
    assert run_in_child(store.revision) == ["the store is closed"]


def test_unused_async_store_works_in_each_child_and_in_parent(danube_node):
    store = AsyncMetadataStore(danube_node.endpoint)
    lock = store.lock("/l")

    async def allocate():
        async with store, lock:
            return await store.allocate_monotonic_id("ids")

    def run():
        return asyncio.run(allocate())

    first_id, *later_ids = [*run_in_child(run), *run_in_child(run), run()]
    assert later_ids == [first_id + 1, first_id + 2]

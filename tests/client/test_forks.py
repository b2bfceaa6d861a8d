"""A store inherited through fork is unusable in the child process, and every call reports that immediately."""

import asyncio
import json
import os
import signal
import threading
from contextlib import contextmanager

from blocking_store import LoopThread

from danube_raft import AsyncMetadataStore, State, errors

LIMIT_S = 10


def in_child(*steps):
    """What each step returns in a forked process, or how its error begins. A step that hangs ends the process."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        signal.alarm(LIMIT_S)
        try:
            os.write(writer, json.dumps([outcome(step) for step in steps]).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as results:
        found = json.loads(results.read() or "[]")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0, "it hung"
    return found


def outcome(step):
    """What it returns, or its error."""
    try:
        return step()
    except errors.Rejected as error:
        return "before a fork" if "before a fork" in str(error) else str(error)
    except BaseException as error:  # noqa: BLE001 -- shown by the test
        return repr(error)


@contextmanager
def held(lock):
    """Another thread has this lock. In a forked process it has it for ever."""
    has, over = threading.Event(), threading.Event()

    def hold():
        has.set()
        over.wait(LIMIT_S)

    thread = threading.Thread(target=lock.run, args=(hold,))
    thread.start()
    assert has.wait(LIMIT_S)
    yield
    over.set()
    thread.join(LIMIT_S)


def test_what_a_forked_process_has_inherited_says_at_once_that_it_is_the_parents(danube_store):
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
        with held(mirror._contents.lock), held(watch._receiver._lock):
            assert in_child(*steps) == ["before a fork"] * len(steps)
            states = in_child(*[lambda kept=kept: kept.state.value for kept in (mirror, lease, lock, connection)])
            assert states == [State.LOST.value] * 4
            closing = [each.close for each in (mirror, lease, lock, connection, watch, leadership, danube_store)]
            assert in_child(*closing) == [None] * len(closing)
        assert mirror["/a/1"].value == next(watch).value == 1
        assert lock.state is lease.state is State.CONNECTED


def test_a_block_that_ends_in_a_forked_process_releases_nothing(danube_store):
    with danube_store.lock("/l") as lock:

        def leave():
            lock.__exit__(None, None, None)

        assert in_child(leave) == [None]
        assert danube_store.keys("/l") == [lock.key]


def test_asyncio_in_a_forked_process(danube_node):
    thread = LoopThread()
    store = AsyncMetadataStore(danube_node.endpoint)
    mirror, lease, lock = store.mirror("/a/"), store.lease(), store.lock("/l")

    async def begin():
        await store.put("/a/1", 1)
        for kept in (mirror, lease, lock):
            await kept.open()
        return await store.watch("/a/", from_revision=1), store.leadership()

    watch, leadership = thread.run(begin())

    def run(function, *arguments):
        async def work():
            return await function(*arguments)

        return lambda: asyncio.run(work())

    steps = [
        run(store.get, "/a/1"),
        run(store.allocate_monotonic_id, "ids"),
        lambda: mirror["/a/1"],
        lambda: len(mirror),
        run(mirror.wait, 1),
        run(mirror.wait, 1_000),
        lease.check,
        lock.check,
        run(store.lease().open),
        run(watch.__anext__),
        run(watch.changes, 1_000),
        run(leadership.wait, 1_000),
        run(leadership.changes().__anext__),
    ]
    assert in_child(*steps) == ["before a fork"] * len(steps)
    closing = [run(each.aclose) for each in (mirror, lease, lock, watch, leadership, store)]
    assert in_child(*closing) == [None] * len(closing)
    states = in_child(*[lambda kept=kept: kept.state.value for kept in (mirror, lease, lock)])
    assert states == [State.LOST.value] * 3
    assert thread.run(watch.__anext__()).value == 1
    assert lock.state is State.CONNECTED
    for each in (mirror, lease, lock, store):
        thread.run(each.aclose())
    thread.stop()

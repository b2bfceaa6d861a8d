"""A signal handler may use the store, whatever code it interrupted.

A real signal arrives at a random moment, and would expose a bug in perhaps one run in a hundred. These tests use a
trace function instead. Python calls it at every line, just as it may call a signal handler between any two lines.
"""

import gc
import itertools
import linecache
import sys
import threading
import traceback
from contextlib import suppress
from functools import partial

import pytest
from fake_node import FakeNode

from danube_raft import MetadataStore, errors
from danube_raft.wire import limits

LIMIT_S = 60


def interrupted(work, handler, every=1, where=""):
    """Run this in a thread, and the handler at every line of it, or only at some. Returns the number of lines.

    `where`: a part of the paths that count.
    """
    count = 0
    failures = []

    def look(frame, event, argument):
        nonlocal count
        path, line = frame.f_code.co_filename, frame.f_lineno
        # A `with` is traced once more where its block ends. Python calls no handler between that and the release of a
        # lock.
        if where not in path or linecache.getline(path, line).lstrip().startswith("with "):
            return look
        # After the outermost return, the result belongs to the caller.
        if event == "return" and frame.f_back.f_code is run.__code__:
            return look
        count += 1
        if count % every == 0:
            handler()
        return look

    def run():
        sys.settrace(look)
        try:
            work()
        except BaseException as error:  # noqa: BLE001 -- raised by the test
            failures.append(error)
        finally:
            sys.settrace(None)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(LIMIT_S)
    assert not thread.is_alive(), f"it hangs after {count} lines"
    if failures:
        raise failures[0]
    return count


def test_a_request_can_be_interrupted_by_requests_anywhere(node):
    with FakeNode() as other, MetadataStore(f"{node.endpoint},{other.endpoint}", timeout_ms=20_000) as store:
        written = []

        def handler():
            written.append(store.put("/handler", len(written)).version)

        count = interrupted(lambda: store.put("/main", 1), handler)
        assert count > 100
        assert written == list(range(1, count + 1)), "each write happened once"
        session = store._pool.session
        assert session.low_water == session._next_serial == count + 2
        assert session.token == (node.cluster_id, count + 2)


def test_a_bulk_write_can_be_interrupted_by_requests(node):
    with MetadataStore(node.endpoint, timeout_ms=20_000) as store:
        written = []

        def handler():
            written.append(store.put("/handler", 1).version)

        count = interrupted(lambda: store.put_many({"/a": 1, "/b": 2, "/c": 3}), handler, every=7)
        assert count > 100
        assert node.revision == 1 + 3 + len(written), "each write was applied exactly once"
        session = store._pool.session
        assert session.low_water == session._next_serial


def test_whatever_the_store_does_can_be_interrupted(danube_store):
    """By requests, and by what the background thread does."""
    danube_store.put("/handler", 0)
    with danube_store.mirror("/") as mirror, danube_store.lease() as lease:

        def use(what):
            def work():
                with what:
                    pass

            return work

        def handler():
            written = danube_store.put("/handler", 1, lease=lease)
            # If it has interrupted a listing of the mirror, that shows nothing new meanwhile.
            with suppress(errors.Timeout):
                mirror.wait(written.revision, timeout_ms=50)
            assert len(mirror) == 1

        with danube_store.watch("/") as watch:
            works = (
                mirror.copy,
                partial(watch.changes, timeout_ms=100),
                use(danube_store.lease()),
                use(danube_store.leadership()),
            )
            for work in works:
                assert interrupted(work, handler, every=5) > 10


@pytest.mark.parametrize("at", range(10, 400, 30))
def test_a_signal_handler_may_close_the_store_anywhere(danube_node, at):
    store = MetadataStore(danube_node.endpoint)
    lock = store.lock("/locks/a").open()
    lines = itertools.count(1)

    def handler():
        if next(lines) == at:
            lock.close()
            store.close()

    def work():
        with suppress(errors.Rejected), store.watch("/") as watch:
            watch.changes(timeout_ms=10)
            store.put("/a", 1)

    assert interrupted(work, handler) > at
    assert store._pool.context.closed
    with MetadataStore(danube_node.endpoint) as other:
        assert other.keys("/locks/") == []


def test_a_watch_may_end_while_the_store_closes_all(node):
    store = MetadataStore(node.endpoint)
    watches = [store.watch("/a", from_revision=1) for _ in range(60)]

    def handler():
        if watches:
            watches.pop().close()

    interrupted(store.close, handler, where="/sync/pool.py")
    assert store._pool.context.closed


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_request_that_ctrl_c_has_ended_does_no_harm(node):
    """The store that it has left with half a connection waited for the other half when it was closed."""
    for at in itertools.count(1, 8):
        lines = itertools.count(1)

        def handler(lines=lines, at=at):
            if next(lines) == at:
                raise KeyboardInterrupt

        with MetadataStore(node.endpoint) as store:
            try:
                interrupted(partial(store.put, "/a", 1), handler, where="/danube_raft/client/")
            except KeyboardInterrupt:
                assert store.put("/a", 2).version > 0
            else:
                assert at > 200, "it had fewer lines"
                # A few stores did not close their sockets themselves.
                gc.collect()
                return


@pytest.mark.filterwarnings("ignore:coroutine:RuntimeWarning")
def test_a_lock_that_ctrl_c_has_kept_from_the_program_is_released(danube_store):
    """The background thread had it already, or got it later, and kept it as long as the program ran."""
    for at in itertools.count(1):
        lines = itertools.count(1)

        def handler(lines=lines, at=at):
            if next(lines) == at:
                raise KeyboardInterrupt

        lock = danube_store.lock("/locks/a")
        try:
            interrupted(lock.open, handler, where="/danube_raft/client/")
        except KeyboardInterrupt:
            continue
        assert at > 20, "it had fewer lines"
        lock.check()
        # Some coroutines never began.
        gc.collect()
        return


def test_ctrl_c_in_a_bulk_write_does_not_block_later_writes(node, monkeypatch):
    """A serial that is never released stops the store's writes as soon as the serial window is full."""
    monkeypatch.setattr(limits, "SESSION_SERIALS", 2)
    with MetadataStore(node.endpoint) as store:
        for at in itertools.count(1, 5):
            lines = itertools.count(1)

            def handler(lines=lines, at=at):
                # The lines of the pipeline itself, not the admission before it or the cleanup after it.
                callers = {frame.f_code.co_qualname for frame, _ in traceback.walk_stack(sys._getframe())}
                if "Channel.run_pipeline" in callers and next(lines) == at:
                    raise KeyboardInterrupt

            try:
                interrupted(partial(store.put_many, {"/a": 1, "/b": 2}), handler, where="/danube_raft/client/")
            except KeyboardInterrupt:
                assert [store.put(f"/{at}", 1).version for _ in range(3)] == [1, 2, 3]
            else:
                assert at > 200, "the pipeline ran fewer lines than expected"
                return

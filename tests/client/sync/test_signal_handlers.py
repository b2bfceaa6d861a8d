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

from danube_raft import MetadataStore, errors
from danube_raft.wire import limits
from tests.support.client.fake_node import FakeNode
from tests.support.suite.paused_collector import paused_collector
from tests.support.suite.seeds import is_long_run, sample

LIMIT_S = 60
LINE_STRIDE = 5 if is_long_run() else 29


@paused_collector()
def run_with_handler(work, handler, line_interval=1, path_filter=""):
    """Run `work` in a thread, call `handler` every `line_interval` lines, and return the number of lines.

    Only lines in files whose path contains `path_filter` count.
    """
    count = 0
    failures = []

    def trace(frame, event, argument):
        nonlocal count
        path, line = frame.f_code.co_filename, frame.f_lineno
        # A `with` is traced once more where its block ends. Python calls no handler between that and the release of a
        # lock.
        if path_filter not in path or linecache.getline(path, line).lstrip().startswith("with "):
            return trace
        # After the outermost return, the result belongs to the caller.
        if event == "return" and frame.f_back.f_code is run.__code__:
            return trace
        count += 1
        if count % line_interval == 0:
            handler()
        return trace

    def run():
        sys.settrace(trace)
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


@pytest.mark.slow
@pytest.mark.usefixtures("long_attempt_timeout")
def test_signal_handler_can_write_during_request(node):
    with FakeNode() as other_node, MetadataStore(f"{node.endpoint},{other_node.endpoint}", timeout_ms=20_000) as store:
        results = []

        def handler():
            results.append(store.put("/handler", len(results)).version)

        count = run_with_handler(lambda: store.put("/main", 1), handler)
        assert count > 100
        assert results == list(range(1, count + 1)), "each write was applied exactly once"
        session = store._pool.session
        assert session.low_water == session._next_serial == count + 2
        assert session.token == (node.cluster_id, count + 2)


@pytest.mark.slow
def test_signal_handler_can_write_during_bulk_write(node):
    with MetadataStore(node.endpoint, timeout_ms=20_000) as store:
        results = []

        def handler():
            results.append(store.put("/handler", 1).version)

        count = run_with_handler(lambda: store.put_many({"/a": 1, "/b": 2, "/c": 3}), handler, line_interval=7)
        assert count > 100
        assert node.revision == 1 + 3 + len(results), "each write was applied exactly once"
        session = store._pool.session
        assert session.low_water == session._next_serial


def test_signal_handler_can_use_store_during_any_operation(danube_store):
    """The handler sends requests and waits for the background thread."""
    danube_store.put("/handler", 0)
    with danube_store.mirror("/") as mirror, danube_store.lease() as lease:

        def use(resource):
            def work():
                with resource:
                    pass

            return work

        def handler():
            results = danube_store.put("/handler", 1, lease=lease)
            # The mirror cannot update while the handler has interrupted a listing of it.
            with suppress(errors.Timeout):
                mirror.wait(results.revision, timeout_ms=50)
            assert len(mirror) == 1

        with danube_store.watch("/") as watch:
            operations = (
                mirror.copy,
                partial(watch.changes, timeout_ms=100),
                use(danube_store.lease()),
                use(danube_store.leadership()),
            )
            for work in operations:
                assert run_with_handler(work, handler, line_interval=LINE_STRIDE) > 10


@pytest.mark.parametrize("target_line", sample(range(10, 400, 30), 2))
def test_signal_handler_can_close_store_at_any_line(danube_node, target_line):
    store = MetadataStore(danube_node.endpoint)
    lock = store.lock("/locks/a").open()
    line_counter = itertools.count(1)

    def handler():
        if next(line_counter) == target_line:
            lock.close()
            store.close()

    def work():
        with suppress(errors.Rejected), store.watch("/") as watch:
            watch.changes(timeout_ms=10)
            store.put("/a", 1)

    assert run_with_handler(work, handler) > target_line
    assert store._pool.context.closed
    with MetadataStore(danube_node.endpoint) as other_store:
        assert other_store.keys("/locks/") == []


def test_signal_handler_can_close_watch_during_store_close(node):
    store = MetadataStore(node.endpoint)
    watches = [store.watch("/a", from_revision=1) for _ in range(60)]

    def handler():
        if watches:
            watches.pop().close()

    run_with_handler(store.close, handler, path_filter="/sync/pool.py")
    assert store._pool.context.closed


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_store_stays_usable_after_ctrl_c_in_request(node):
    """Closing the store must not wait for a half-opened connection."""
    for target_line in itertools.count(1, 8):
        line_counter = itertools.count(1)

        def handler(line_counter=line_counter, target_line=target_line):
            if next(line_counter) == target_line:
                raise KeyboardInterrupt

        with MetadataStore(node.endpoint) as store:
            try:
                run_with_handler(partial(store.put, "/a", 1), handler, path_filter="/danube_raft/client/")
            except KeyboardInterrupt:
                assert store.put("/a", 2).version > 0
            else:
                assert target_line > 200, "the request ran fewer lines than expected"
                # Collect the stores that have not closed their sockets.
                gc.collect()
                return


@pytest.mark.filterwarnings("ignore:coroutine:RuntimeWarning")
def test_ctrl_c_during_lock_open_releases_lock(danube_store):
    """The background thread may acquire the lock before or after the interrupt."""
    for target_line in itertools.count(1):
        line_counter = itertools.count(1)

        def handler(line_counter=line_counter, target_line=target_line):
            if next(line_counter) == target_line:
                raise KeyboardInterrupt

        lock = danube_store.lock("/locks/a")
        try:
            run_with_handler(lock.open, handler, path_filter="/danube_raft/client/")
        except KeyboardInterrupt:
            continue
        assert target_line > 20, "opening the lock ran fewer lines than expected"
        lock.check()
        # Collect the coroutines that never started.
        gc.collect()
        return


@pytest.mark.slow
def test_ctrl_c_in_a_bulk_write_does_not_block_later_writes(node, monkeypatch):
    """A serial that is never released stops the store's writes as soon as the serial window is full."""
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 2)
    with MetadataStore(node.endpoint) as store:
        for target_line in itertools.count(1, LINE_STRIDE):
            line_counter = itertools.count(1)

            def handler(line_counter=line_counter, target_line=target_line):
                # The lines of the pipeline itself, not the admission before it or the cleanup after it.
                callers = {frame.f_code.co_qualname for frame, _ in traceback.walk_stack(sys._getframe())}
                if "Channel.run_pipeline" in callers and next(line_counter) == target_line:
                    raise KeyboardInterrupt

            try:
                run_with_handler(
                    partial(store.put_many, {"/a": 1, "/b": 2}), handler, path_filter="/danube_raft/client/"
                )
            except KeyboardInterrupt:
                assert [store.put(f"/{target_line}", 1).version for _ in range(3)] == [1, 2, 3]
            else:
                assert target_line > 200, "the pipeline ran fewer lines than expected"
                return

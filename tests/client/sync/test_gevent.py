"""Under gevent, a store call blocks only the calling greenlet."""

import sys

import pytest

from tests.support.client.gunicorn_trial import check_django_under_gunicorn
from tests.support.nodes.real_node import run_command

PATCH_LINE = "from gevent import monkey; monkey.patch_all()\n"
IMPORT_LINE = "from danube_raft import MetadataStore\n"

GREENLET_SCRIPT = """
import sys
import gevent

with MetadataStore(sys.argv[1]) as store, store.mirror("/a") as mirror, store.watch("/a") as watch:
    first, second = store.lease_grant(60_000), store.lease_grant(60_000)
    store.try_lock("/locks/a", first)
    event = gevent.spawn(next, watch)
    place = gevent.spawn(store.try_lock, "/locks/a", second, wait_ms=60_000)
    # Both greenlets are now blocked.
    gevent.sleep(0.1)
    assert not event.ready() and not place.ready()
    mirror.wait(store.put("/a", 1).revision)
    store.lease_revoke(first)
    print(event.get().value, bool(place.get()), mirror["/a"].value)
    with store.lock("/locks/b") as lock, store.leadership() as leadership:
        while not leadership.is_leader:
            leadership.wait(1_000)
        print(lock.state.value, leadership.is_leader)
"""


@pytest.mark.process
@pytest.mark.parametrize(
    "preamble", [PATCH_LINE + IMPORT_LINE, IMPORT_LINE + PATCH_LINE], ids=["patched first", "loaded first"]
)
def test_waiting_greenlet_does_not_block_others(danube_node, preamble):
    process = run_command(sys.executable, "-c", preamble + GREENLET_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.stderr) == ("1 True 1\nconnected True\n", "")


CLOSE_IN_HUB_SCRIPT = """
import sys
import gevent

store = MetadataStore(sys.argv[1])
lock, watch, leadership = store.lock("/held").open(), store.watch("/a"), store.leadership()
with MetadataStore(sys.argv[1]) as observer:
    for resource in lock, leadership, watch:
        gevent.get_hub().loop.run_callback(resource.close)
    assert list(watch) == []
    while observer.keys("/held/"):
        pass
    gevent.get_hub().loop.run_callback(store.close)
    while not store._pool.context.closed:
        observer.get("/a")
"""


@pytest.mark.process
def test_close_works_from_signal_handler_in_gevent_hub(danube_node):
    process = run_command(sys.executable, "-c", PATCH_LINE + IMPORT_LINE + CLOSE_IN_HUB_SCRIPT, danube_node.endpoint)
    assert (process.returncode, process.stderr) == (0, "")


@pytest.mark.process
@pytest.mark.parametrize("mode", ["patched first", "preloaded"])
def test_django_works_under_gunicorn_with_gevent(danube_node, danube_store, tmp_path, mode):
    """`test_other_pythons.py` runs the third mode."""
    check_django_under_gunicorn(sys.executable, tmp_path, danube_store, danube_node.endpoint, mode)


FORK_SCRIPT = """
import os
import gevent, zmq
from danube_raft.client.runtime.greenlet_wait import GreenletPoller

reader, writer = os.pipe()
poller = GreenletPoller(should_yield=lambda: True)
poller.register(reader, zmq.POLLIN)
waiter = gevent.spawn(poller.poll)
gevent.idle()

# gevent would install its handler only after the fork, and so never notice a child that has exited by then.
gevent.get_hub().loop.install_sigchld()
child = os.fork()
if child == 0:
    os.write(writer, b"x")
    # This greenlet starts to wait later, so the copied one has had its turn when it returns.
    gevent.spawn(gevent.socket.wait_read, reader).get()
    gevent.idle()
    os._exit(waiter.ready())
_, status = os.waitpid(child, 0)
print(status, len(waiter.get()))
"""


@pytest.mark.process
def test_greenlet_that_waits_during_a_fork_resumes_only_in_the_parent():
    process = run_command(sys.executable, "-c", PATCH_LINE + FORK_SCRIPT)
    assert (process.stdout, process.stderr) == ("0 1\n", "")


CALLBACK_SCRIPT = """
import gc, logging, os, resource, sys
import gevent, gevent.event, psutil
from danube_raft import errors
from danube_raft.client.aio import mirror as async_mirror

logging.disable()
async_mirror.MAX_PENDING_CALLS = 8
# A busy server has descriptors that `select` rejects.
if (limit := resource.getrlimit(resource.RLIMIT_NOFILE)[1]) > 2_000:
    resource.setrlimit(resource.RLIMIT_NOFILE, (2_000, limit))
    for _ in range(1_024):
        os.dup(0)
store = MetadataStore(sys.argv[1])
values, may_continue = [], gevent.event.Event()

def on_change(events):
    for event in events:
        may_continue.wait()
        gevent.idle()
        values.append(event.value)
        if event.value == 2:
            raise ZeroDivisionError
        if event.value == 3:
            sys.exit()

def until(condition):
    while not condition():
        store.revision()

with store.mirror("/a", on_change=on_change) as mirror:
    # The loop runs ahead of a blocked callback, but not without limit.
    for value in range(20):
        store.put("/a", value)
    until(lambda: "/a" in mirror and mirror["/a"].value >= 7)
    try:
        mirror.wait(store.revision(), timeout_ms=0)
    except errors.Timeout:
        print(mirror["/a"].value, values)
    may_continue.set()
    mirror.wait(store.revision())
    print(values == list(range(20)))
    # `wait` and `close` return after the callbacks that are due.
    for value, finish in (20, lambda: mirror.wait(0)), (21, mirror.close):
        may_continue.clear()
        store.put("/a", value)
        until(lambda: mirror["/a"].value == value)
        gevent.spawn_later(0.05, may_continue.set)
        finish()
        print(values[-1])

for first_call in lambda _: 1 / 0, lambda _: store.mirror("/a", on_change=len).open():
    try:
        store.mirror("/a", on_change=first_call).open()
    except Exception as error:
        print(type(error).__name__)

# A client releases its thread and that thread's hub, whether a callback closes it or it is dropped.
process = psutil.Process()
usage = process.num_fds(), process.num_threads()
other_store = MetadataStore(sys.argv[1])
other_store.mirror("/b", on_change=lambda events: events and other_store.close()).open()
store.put("/b", 1)
MetadataStore(sys.argv[1]).connection().open()
until(lambda: gc.collect() >= 0 and process.num_fds() <= usage[0] and process.num_threads() <= usage[1])
"""


@pytest.mark.process
def test_callbacks_keep_their_order_and_errors_under_gevent(danube_node):
    process = run_command(sys.executable, "-c", PATCH_LINE + IMPORT_LINE + CALLBACK_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.stderr) == ("7 []\nTrue\n20\n21\nZeroDivisionError\nRejected\n", "")


EXIT_SCRIPT = """
import atexit, os, sys

class Reporter:
    def __del__(self, frames=sys._current_frames, write=os.write):
        frame = frames()[self.thread_id]
        write(1, b"hub" if frame.f_globals["__name__"].startswith("gevent") else b"parked")

# Exit handlers run in reverse order, and are then released in order.
atexit.register(lambda: (lock.close(), print(store.keys("/held/"), flush=True)))
store = MetadataStore(sys.argv[1])
lock = store.lock("/held").open()
reporter = Reporter()
reporter.thread_id = lock._background_thread._thread._thread_id
atexit.register(id, reporter)
del reporter
"""


@pytest.mark.process
def test_background_thread_leaves_its_hub_after_exit_handlers(danube_node):
    """The process would crash if the thread woke in its hub while the interpreter exits."""
    process = run_command(sys.executable, "-c", PATCH_LINE + IMPORT_LINE + EXIT_SCRIPT, danube_node.endpoint)
    assert (process.returncode, process.stdout, process.stderr) == (0, "[]\nparked", "")


THREAD_POOL_SCRIPT = """
import sys, gevent, gevent.queue

calls = gevent.queue.Queue()
store = MetadataStore(sys.argv[1])
gevent.get_hub().threadpool.apply(lambda: store.lease().open().close())
with gevent.Timeout(10), store.mirror("/pool", on_change=calls.put):
    store.put("/pool", 1)
    print(len(calls.get()), len(calls.get()))
store.close()
"""


@pytest.mark.process
def test_mirror_opens_after_first_use_in_thread_pool(danube_node):
    process = run_command(sys.executable, "-c", PATCH_LINE + IMPORT_LINE + THREAD_POOL_SCRIPT, danube_node.endpoint)
    assert (process.returncode, process.stdout, process.stderr) == (0, "0 1\n", "")


FINALIZER_SCRIPT = """
import gc
import gevent, gevent.event
from danube_raft.client.runtime.shield import ThreadFinalizer

class Handle:
    pass

def drop_handle(has_closed):
    handle = Handle()
    handle.cycle = handle
    ThreadFinalizer(handle, has_closed.set)

gc.disable()
pool = gevent.get_hub().threadpool
for drop in drop_handle, lambda has_closed: pool.apply(drop_handle, (has_closed,)):
    drop(has_closed := gevent.event.Event())
    pool.apply(gc.collect)
    print(has_closed.wait(20))

# A handle may outlive the native thread that has created it.
has_closed, has_dropped = gevent.event.Event(), monkey.get_original("queue", "SimpleQueue")()
monkey.get_original("_thread", "start_new_thread")(lambda: has_dropped.put(drop_handle(has_closed)), ())
has_dropped.get()
gc.collect()
print(has_closed.wait(20))
"""


@pytest.mark.process
def test_dropped_handle_closes_if_another_thread_collects_it():
    """That thread's hub may be idle, as in gevent's resolver, or not yet set up, as in a client's new thread."""
    process = run_command(sys.executable, "-c", PATCH_LINE + FINALIZER_SCRIPT)
    assert (process.stdout, process.stderr) == ("True\nTrue\nTrue\n", "")

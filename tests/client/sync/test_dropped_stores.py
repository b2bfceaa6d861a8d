"""A synchronous client that the application drops closes its connections, but only once nothing can use them."""

import _thread
import gc
import inspect
import random
import subprocess
import sys
import threading
import traceback
from functools import partial

import psutil
import pytest

from danube_raft import MetadataStore, State, errors
from tests.support.nodes.real_node import until

LIMIT_S = 60


@pytest.fixture
def manual_gc():
    """Run the garbage collector only where the test calls it."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def wait_until_closed(context):
    until(lambda: context.closed, "the end of the context")


def test_store_per_request_leaves_no_descriptors(node, manual_gc):
    process = psutil.Process()
    descriptors = process.num_fds()
    for _ in range(20):
        MetadataStore(node.endpoint).get("/a")
    until(lambda: process.num_fds() <= descriptors, "that all descriptors are closed")


@pytest.mark.parametrize(
    "use", [lambda store: store.put_many({"/a": 1}), lambda store: list(store.get_many(["/a"]))], ids=["put", "get"]
)
def test_store_is_closed_after_a_bulk_call(danube_node, manual_gc, use):
    store = MetadataStore(danube_node.endpoint)
    context = store._pool.context
    use(store)
    del store
    wait_until_closed(context)


def test_store_that_raised_an_error_is_closed(danube_node, manual_gc):
    store = MetadataStore(danube_node.endpoint)
    context = store._pool.context
    try:
        store.get("/a", revision=1 << 40)
    except errors.FutureRevision:
        del store
    wait_until_closed(context)


def test_leader_can_proclaim_after_its_store_is_dropped(danube_node, danube_store, manual_gc):
    store = MetadataStore(danube_node.endpoint)
    context = store._pool.context
    store.get("/a")
    with store.election("/leader").campaign("b1") as leader:
        del store
        wait_until_closed(context)
        leader.proclaim("ready")
        assert danube_store.election("/leader").leader().value == "ready"


def format_calls(error):
    """Format each frame's arguments, as error reporters do."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return [frame.f_code.co_name + inspect.formatargvalues(*inspect.getargvalues(frame)) for frame in frames]


def test_frames_of_an_error_keep_their_arguments(danube_store):
    with pytest.raises(errors.FutureRevision) as caught:
        danube_store.get("/a", revision=1 << 40)
    assert any("'/a'" in call for call in format_calls(caught.value))


def test_error_keeps_the_frames_of_code_that_interrupts_a_request(danube_store, monkeypatch):
    def handler(*arguments):
        raise errors.Rejected("from the application")

    danube_store.get("/a")
    monkeypatch.setattr("danube_raft.client.sync.channel.Channel.run", handler)
    with pytest.raises(errors.Rejected) as caught:
        danube_store.get("/a")
    assert format_calls(caught.value)[-1].startswith("handler(*arguments=")


class Owner:
    """An object in a reference cycle, which passes its store to a function when it is collected."""

    def __init__(self, store, on_collected):
        self.cycle = self
        self.store = store
        self.on_collected = on_collected

    def __del__(self):
        self.on_collected(self.store)


def test_finalizer_in_the_same_garbage_can_use_and_keep_the_store(node, manual_gc):
    kept = []
    store = MetadataStore(node.endpoint)
    store.put("/a", 1)
    context = store._pool.context
    Owner(store, lambda store: kept.extend([store.get("/a").value, store]))
    del store
    gc.collect()
    assert kept[0] == kept[1].get("/a").value == 1

    Owner(kept.pop(), MetadataStore.close)
    gc.collect()
    wait_until_closed(context)


def test_store_dropped_without_a_free_thread_reports_no_error(node, manual_gc, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    store = MetadataStore(node.endpoint)
    store.get("/a")
    context = store._pool.context
    with monkeypatch.context() as patch:
        patch.setattr(_thread, "start_new_thread", refuse)
        del store
    context.destroy()


def take_user(store, kind, name):
    """Return a function that uses the store through one object, and whether that needs the store's connections."""
    match kind:
        case "store":
            return lambda: store.get(name), True
        case "method":
            return partial(store.put, name, 1), True
        case "watch":
            return partial(store.watch(name).changes, 0), True
        case "pages":
            return partial(next, store.pages(name), None), None
        case "election":
            return store.election(name).leader, True
        case "leadership":
            return partial(store.leadership().wait, 0), False
        case "mirror":
            mirror = store.mirror(name).open()
            return lambda: check_alive(mirror), False
    resource = (store.lease() if kind == "lease" else store.lock(name)).open()
    return Holder(resource), False


def check_alive(resource):
    assert resource.state is not State.LOST


class Holder:
    """Holds a lease or lock, which would stay open if it were only dropped."""

    def __init__(self, resource):
        self.resource = resource

    def __call__(self):
        self.resource.check()


KINDS = ("store", "method", "watch", "pages", "election", "leadership", "mirror", "lease", "lock")


@pytest.mark.parametrize("seed", range(5))
def test_connections_close_with_their_last_user_in_random_programs(danube_node, manual_gc, seed):
    rng = random.Random(seed)
    process = psutil.Process()
    descriptors = process.num_fds()
    for number in range(6):
        store = MetadataStore(danube_node.endpoint)
        store.get("/a")
        context = store._pool.context
        is_in_cycle = rng.random() < 0.3
        store.cycle = store if is_in_cycle else None
        users = [take_user(store, rng.choice(KINDS), f"/{seed}/{number}/{index}") for index in range(rng.randrange(5))]
        del store

        while users:
            if rng.random() < 0.3:
                gc.collect()
            rng.choice(users)[0]()
            needs = {needs_connections for _, needs_connections in users}
            if True in needs:
                assert not context.closed
            elif needs == {False}:
                until(lambda: context.closed or (is_in_cycle and gc.collect() < 0), "the end of the context")  # noqa: B023

            if rng.random() < 0.5:
                dropped = [users.pop(rng.randrange(len(users)))[0]]
                if isinstance(dropped[0], Holder):
                    dropped[0].resource.close()
                thread = threading.Thread(target=dropped.clear)
                rng.choice([thread.start, thread.run])()

        until(lambda: context.closed or (is_in_cycle and gc.collect() < 0), "the end of the context")  # noqa: B023
    until(lambda: process.num_fds() <= descriptors, "that all descriptors are closed")


PROGRAMS = {
    "last_statement": "MetadataStore(endpoint).get('/a')",
    "exit_handler": "atexit.register(lambda: MetadataStore(endpoint).get('/a'))",
    "late_exit_handler": "late_handlers.append(lambda: MetadataStore(endpoint).get('/a'))",
    "background_thread": """
stores = [MetadataStore(endpoint)]
stores[0].mirror('/a').open().close()
atexit.register(stores.clear)
""",
    "fork": """
store = MetadataStore(endpoint)
store.get('/a')
if not os.fork():
    del store
    MetadataStore(endpoint).get('/a')
    sys.exit()
assert os.wait()[1] == 0
store.get('/a')
""",
    "descriptor_limit": """
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
for _ in range(60):
    MetadataStore(endpoint).get('/a')
""",
}


@pytest.mark.process
@pytest.mark.parametrize("patch", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
@pytest.mark.parametrize("name", PROGRAMS)
def test_program_that_drops_stores_exits_silently(node, name, patch):
    program = f"""{patch}
import atexit, os, resource, sys
late_handlers = []
atexit.register(lambda: [handler() for handler in late_handlers])
from danube_raft import MetadataStore
endpoint = {node.endpoint!r}
{PROGRAMS[name]}
"""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program]
    result = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert (result.returncode, result.stderr) == (0, "")


INTERRUPTED_FINALIZER = """
import signal, sys, threading
from danube_raft import MetadataStore
from danube_raft.client.sync import pool_finalizer

signal.signal(signal.SIGINT, signal.default_int_handler)
pool_finalizer._start_closing = lambda _: signal.raise_signal(signal.SIGINT)
try:
    MetadataStore(sys.argv[1]).get("/a")
    threading.Event().wait(30)
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.slow
def test_ctrl_c_while_a_store_is_dropped_reaches_the_program(node):
    command = [sys.executable, "-c", INTERRUPTED_FINALIZER, node.endpoint]
    result = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=True)
    assert (result.stdout, result.stderr) == ("interrupted\n", "")

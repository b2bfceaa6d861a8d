"""Setup for all tests: default signal handling for child processes, and no use of the developer's access key."""

import asyncio
import gc
import inspect
import itertools
import os
import random
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from danube_raft import pytest_plugin
from tests.support.nodes.ports import WORKER_PORTS
from tests.support.nodes.warm_cli import CommandServer

pytest_plugins = [
    "tests.support.suite.optional_tools",
    "tests.support.storage.recovery_clock",
    "tests.support.compatibility.release",
    "tests.support.suite.seeds",
    "tests.support.suite.skip_policy",
]

# Children inherit ignored signals. Under nohup, no node would exit on SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)
# A shell starts a background job with SIGINT and SIGQUIT ignored.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGQUIT, signal.SIG_DFL)

# A developer may have an access key in ~/.config/danube-raft, but most tests run without authentication.
os.environ.pop("DANUBE_RAFT_KEY", None)
os.environ["DANUBE_RAFT_KEY_FILE"] = ""

# On a busy machine, any command may take more than a second.
os.environ["DANUBE_RAFT_PROGRESS"] = "off"

# The plugin's fixtures choose ports at random, and could take a port that another worker has chosen but not bound yet.
pytest_plugin.FIRST_PORT, pytest_plugin.LAST_PORT = WORKER_PORTS.start, WORKER_PORTS.stop

# With the default of 700, the garbage collector takes a fifth of the time of pytest's collection.
gc.set_threshold(20_000)

COROUTINE_TIMEOUT_S = 180
PROCESS_TESTS = Path(__file__).parent / "process"
COLD_START_TESTS = (
    "benchmarks",
    "process/test_fork_server.py",
    "process/test_full_memory.py",
    "process/test_lifecycle.py",
    "process/test_memory_limit.py",
    "process/test_orphans.py",
    "release_check",
)
"""These tests check how a process starts or what it costs, so each of their processes is a new interpreter."""
REAL_NODE_NAMES = {"danube_node", "danube_cluster", "danube_secure_cluster", "RealNode", "RealCluster"}


def pytest_addoption(parser):
    parser.addoption("--shuffle", type=int, metavar="SEED", help="shuffle the files, and the tests within each file")


def pytest_configure(config):
    config.addinivalue_line("markers", "first: needs its file's shared nodes unused, so --shuffle leaves it in front")


def pytest_sessionstart(session):
    """Save a quarter of the CPU time of etcd and its tools. The long series measure etcd, so they keep the default."""
    if not session.config.getoption("seeds"):
        os.environ["GOGC"] = "400"


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run each coroutine test in its own event loop."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    asyncio.run(asyncio.wait_for(pyfuncitem.obj(**arguments), COROUTINE_TIMEOUT_S))
    return True


@pytest.fixture(autouse=True, scope="module")
def _freeze_heap():
    """Exclude pytest's objects from garbage collection. Scanning them stops all threads for longer than the timeouts
    of some tests.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture
def threads():
    """A thread pool for blocking calls: `threads.submit(work).result(COROUTINE_TIMEOUT_S)`."""
    threads = ThreadPoolExecutor(32)
    yield threads
    threads.shutdown(wait=False)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let each worker of pytest-xdist import the files in a different order, so that only one of them compiles a file.

    `pytest_collection_modifyitems` restores a common order.
    """
    report = yield
    if isinstance(collector, pytest.Directory) and hasattr(collector.config, "workerinput"):
        random.Random(collector.config.workerinput["workerid"]).shuffle(report.result)
    return report


@pytest.fixture(autouse=True, scope="session")
def command_server():
    with closing(CommandServer()) as server:
        yield server


@pytest.fixture(autouse=True, scope="module")
def _fork_commands(request, command_server):
    """Let the harnesses fork their nodes and commands from a server that has imported the modules."""
    is_cold = any(request.path.is_relative_to(Path(__file__).parent / path) for path in COLD_START_TESTS)
    with nullcontext() if is_cold else command_server.forking():
        yield


@pytest.fixture(scope="session")
def warm_cli(command_server):
    """Runs commands without the start-up time of a process: `warm_cli.run("get", "/a")`."""
    return command_server.start()


def _starts_real_nodes(item):
    """Whether the test or one of its fixtures uses a real-node fixture or harness."""
    definitions = itertools.chain.from_iterable(item._fixtureinfo.name2fixturedefs.values())
    functions = [item.function, *(definition.func for definition in definitions)]
    used_names = itertools.chain(item.fixturenames, *(function.__code__.co_names for function in functions))
    return item.path.is_relative_to(PROCESS_TESTS) or not REAL_NODE_NAMES.isdisjoint(used_names)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Mark the tests of real nodes and the basic tests, and order the files for pytest-xdist.

    Files with real nodes often wait, so they alternate with slow files that compute. The quick files come last, so that
    all workers finish at about the same time.
    """
    ranks = Counter()
    for item in items:
        if _starts_real_nodes(item):
            item.add_marker("process")
        if not any(map(item.get_closest_marker, ("process", "slow", "needs_tools"))):
            item.add_marker("basic")
        rank = 2 * bool(item.get_closest_marker("process")) + bool(item.get_closest_marker("slow"))
        ranks[item.path] = max(ranks[item.path], rank)
    positions = dict.fromkeys(ranks, 1.0)
    for group in ((1,), (2, 3)):
        # Within a group, the last files have the longest tests.
        paths = sorted((path for path in ranks if ranks[path] in group), reverse=True)
        positions |= {path: number / len(paths) for number, path in enumerate(paths)}
    if (seed := config.getoption("shuffle")) is not None:
        # A position depends only on the seed and the name, so any subset of the tests repeats its order.
        items.sort(
            key=lambda item: 0 if item.get_closest_marker("first") else random.Random(f"{seed} {item.nodeid}").random()
        )
        positions = {path: random.Random(f"{seed} {path.parts[-2:]}").random() for path in ranks}
    items.sort(key=lambda item: (positions[item.path], item.path))

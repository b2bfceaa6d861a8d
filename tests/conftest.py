"""Setup for all tests: default signal handling for child processes, and no use of the developer's access key."""

import asyncio
import gc
import inspect
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from ports import WORKER_PORTS

from danube_raft import pytest_plugin

pytest_plugins = ["optional_tools", "seeds", "skip_policy"]

# Children inherit ignored signals. Under nohup, no node would exit on SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)
# A shell starts a background job with SIGINT ignored.
signal.signal(signal.SIGINT, signal.default_int_handler)

# A developer may have an access key in ~/.config/danube-raft, but most tests run without authentication.
os.environ.pop("DANUBE_RAFT_KEY", None)
os.environ["DANUBE_RAFT_KEY_FILE"] = ""

# On a busy machine, any command may take more than a second.
os.environ["DANUBE_RAFT_PROGRESS"] = "off"

# The plugin's fixtures choose ports at random, and could take a port that another worker has chosen but not bound yet.
pytest_plugin.FIRST_PORT, pytest_plugin.LAST_PORT = WORKER_PORTS.start, WORKER_PORTS.stop


COROUTINE_TIMEOUT_S = 180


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


def pytest_collection_modifyitems(items):
    """Run the tests of real nodes first. They mostly wait, so one pytest-xdist worker runs them while the others use
    the CPU. Files run in reverse order, because the last files have the longest tests.
    """
    items.sort(key=lambda item: (item.get_closest_marker("process") is not None, item.path), reverse=True)

"""For all tests: what they start hears the signals that it would hear in a terminal, and nobody's own key is used."""

import asyncio
import inspect
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import hypothesis
import pytest

pytest_plugins = ["skip_policy"]

# Children inherit what is ignored: under nohup no node would end by SIGHUP, as nohup wants it.
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# A developer may have a key in ~/.config/danube-raft, and the nodes of most tests speak without keys.
os.environ.pop("DANUBE_RAFT_KEY", None)
os.environ["DANUBE_RAFT_KEY_FILE"] = ""

# On a busy machine, any command may take more than a second.
os.environ["DANUBE_RAFT_PROGRESS"] = "off"

# The same examples in every run. A busy machine may take long for one of them.
hypothesis.settings.register_profile("all", deadline=None, derandomize=True, database=None)
hypothesis.settings.load_profile("all")


LIMIT_S = 60


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """A test that is a coroutine runs in an event loop of its own."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    given = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    asyncio.run(asyncio.wait_for(pyfuncitem.obj(**given), LIMIT_S))
    return True


@pytest.fixture
def threads():
    """Runs what blocks: `threads.submit(work).result(LIMIT_S)` is what it has returned."""
    threads = ThreadPoolExecutor(32)
    yield threads
    threads.shutdown(wait=False)


def pytest_collection_modifyitems(items):
    """Tests of real nodes mostly wait. They come first: then one worker of pytest-xdist has them, and the others compute meanwhile.
    Files go from the last to the first, as the longest tests are in the last ones."""
    items.sort(key=lambda item: (item.get_closest_marker("process") is not None, item.path), reverse=True)

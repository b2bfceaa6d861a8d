"""Shortens the client's timeouts to a quarter, and runs each test against both stores."""

import functools

import pytest

from danube_raft import MetadataStore
from danube_raft.client.aio import watch_check, watch_stream
from danube_raft.client.core import call, endpoints, hedging
from tests.support.client.blocking_store import BlockingStore, LoopThread
from tests.support.client.fake_node import FakeNode


@pytest.fixture(autouse=True)
def short_attempt_timeout(monkeypatch):
    """Fail over after 250 ms. A test that an unexpected retry would break uses `long_attempt_timeout`."""
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 250)


@pytest.fixture
def disabled_hedging(monkeypatch):
    """Send no hedges or watch checks, for a test that scripts or counts the requests of several fake nodes."""
    monkeypatch.setattr(hedging, "MAX_BUDGET", 0)
    monkeypatch.setattr(watch_check, "CHECK_INTERVAL_MS", 600_000)


@pytest.fixture
def long_attempt_timeout(short_attempt_timeout, disabled_hedging, monkeypatch):
    """Never retry, hedge or fail over because of a slow response or handshake.

    A test can then count requests, script them by position, hold a response, or expect a particular node to be used.
    """
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 60_000)
    for module in (endpoints, watch_stream):
        monkeypatch.setattr(module, "CONNECT_TIMEOUT_MS", 60_000)


@pytest.fixture
def node():
    """A fake node."""
    with FakeNode() as node:
        yield node


@pytest.fixture
def other_node():
    """A second fake node."""
    with FakeNode() as other_node:
        yield other_node


@pytest.fixture(params=["threads", "tasks"])
def open_store(request):
    """The constructor of the synchronous store, or of the asyncio store behind a blocking adapter."""
    if request.param == "threads":
        yield MetadataStore
        return
    thread = LoopThread()
    yield functools.partial(BlockingStore, thread)
    thread.stop()


@pytest.fixture
def store(node, open_store):
    """A store that is connected to the fake node."""
    with open_store(node.endpoint) as store:
        yield store

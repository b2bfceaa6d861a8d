"""The window tells a busy application from a busy node. The real store and event loop run in virtual time."""

import asyncio
import math
import random
import selectors
from collections import deque

import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.aio import pool as async_pool
from danube_raft.client.aio.channel import POLL_INTERVAL_MS
from danube_raft.client.core import link, multiplexer
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from tests.support.suite.seeds import series

MAX_LIMIT, TIMEOUT_MS = 128, 5_000


class VirtualSelector(selectors.SelectSelector):
    """Skips the time for which the event loop would sleep. Also replaces the `time` module in `link.py`."""

    now_s = 0.0

    def clock_gettime(self, _clock):
        return self.now_s

    def select(self, timeout=None):
        if timeout is None:
            # Closing the store waits for a thread.
            return super().select(10)
        # Without the microsecond, a timer could fire early because of rounding.
        self.now_s += timeout + 1e-6
        return []


class ModelLink:
    """A connection to a node that serves one queue at a fixed rate, even while the application blocks its loop."""

    is_connected, is_lost, has_old_key = True, False, False
    response_due_at = math.inf
    _probe = None
    expect_response = link.Link.expect_response
    record_response = link.Link.record_response
    is_mute = link.Link.is_mute
    _curve_key = None
    has_same_key = link.Link.has_same_key
    needs_replacement = link.Link.needs_replacement

    def __init__(self, endpoint, service_ms, on_readable):
        self.name = self.endpoint = endpoint
        self.active_at = link.now_ms()
        self._service_ms = service_ms
        self._on_readable = on_readable
        self._free_at = 0
        self._replies = deque()
        """(arrival time, frame)"""

    def send(self, body):
        for request in codec.unpack_stream(body):
            self._free_at = max(self._free_at, link.now_ms()) + self._service_ms
            reply = (wire.VERSION, request[wire.REQUEST_ID], wire.STATUS_OK, 1, 1, 1, 1)
            self._replies.append((self._free_at, codec.pack(reply)))
            asyncio.get_running_loop().call_at(self._free_at / 1_000 + 1e-6, self._on_readable)
        return True

    def is_ready(self, _flags):
        return bool(self._replies) and self._replies[0][0] <= link.now_ms()

    def receive(self):
        return self._replies.popleft()[1] if self.is_ready(0) else None

    def is_dead(self, _now):
        return False

    def descriptors(self):
        return ()

    def close(self):
        """Do nothing, because there is no socket."""


class Application:
    """A store, and tasks that block the event loop."""

    def __init__(self, selector):
        self.selector = selector
        self.failed_after_ms = []
        self.succeeded_at = []
        self._store = AsyncMetadataStore("127.0.0.1:1", key_file="")
        self.pool = self._store._pool

    def work(self, duration_ms):
        self.selector.now_s += duration_ms / 1_000

    async def request(self, op="get", args=("/k",), timeout_ms=TIMEOUT_MS):
        started_at = link.now_ms()
        try:
            await self.pool.run(self._store._endpoints, op, args, timeout_ms)
            self.succeeded_at.append(link.now_ms())
        except errors.DanubeRaftError:
            self.failed_after_ms.append(link.now_ms() - started_at)

    def run(self, service_ms, task, start_times_ms):
        """Run `task` once for each start time, against a node that needs `service_ms` per request."""
        channel = self.pool.channel

        def on_readable():
            for poller in channel._link_pollers.values():
                poller.schedule_poll()

        async def start_at(time_ms):
            loop = asyncio.get_running_loop()
            is_due = asyncio.Event()
            loop.call_at(time_ms / 1_000, is_due.set)
            await is_due.wait()
            await task()

        async def main():
            async with self._store:
                await asyncio.gather(*map(start_at, start_times_ms))

        def create_loop():
            loop = asyncio.SelectorEventLoop(self.selector)
            loop.time = lambda: self.selector.now_s
            return loop

        channel.connect = lambda endpoint: ModelLink(endpoint, service_ms, on_readable)
        with asyncio.Runner(loop_factory=create_loop) as runner:
            runner.run(main())


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default of 1 s."""


@pytest.fixture
def application(monkeypatch):
    monkeypatch.setattr(async_pool, "MAX_OTHER_REQUESTS", MAX_LIMIT)
    monkeypatch.setattr(async_pool, "MAX_WRITE_PERMITS", MAX_LIMIT)
    selector = VirtualSelector()
    monkeypatch.setattr(link, "time", selector)
    return Application(selector)


@pytest.mark.parametrize(("op", "args"), [("get", ("/k",)), ("put", ("/k", b""))])
def test_burst_of_busy_tasks_succeeds_at_an_idle_node(application, op, args):
    async def task():
        await application.request(op, args)
        application.work(20)

    application.run(0.01, task, [0] * (MAX_LIMIT * 3 // 2))
    assert not application.failed_after_ms


@pytest.mark.parametrize("seed", series(10, long=300))
def test_busy_application_neither_narrows_the_window_nor_fails_early(application, seed):
    rng = random.Random(seed)
    max_work_ms = rng.choice((5, 20, 50, 200))
    limits = set()

    async def task():
        for _ in range(rng.randint(1, 3)):
            application.work(rng.uniform(0, max_work_ms))
            await application.request()
            limits.add(application.pool._other_request_permits.limit)
            application.work(rng.uniform(0, max_work_ms))

    application.run(0.01, task, [rng.choice((0, rng.uniform(0, 5_000))) for _ in range(rng.randint(100, 300))])
    assert limits == {MAX_LIMIT}
    assert min(application.failed_after_ms, default=TIMEOUT_MS) >= 0.98 * TIMEOUT_MS


@pytest.mark.parametrize(("service_ms", "work_ms"), [(0.01, 20), (6, 0), (6, 3), (30, 0)])
def test_measured_latency_is_the_latency_of_the_node(application, monkeypatch, service_ms, work_ms):
    # Replies then remain in the socket for several polls.
    monkeypatch.setattr(multiplexer, "MAX_FRAMES_PER_RECEIVE", 16)

    async def task():
        await application.request()
        application.work(work_ms)

    application.run(service_ms, task, [0] * MAX_LIMIT)
    latency_ms = application.pool._other_request_permits._latency_ms
    assert latency_ms == pytest.approx(MAX_LIMIT * service_ms, abs=POLL_INTERVAL_MS + 1)


@pytest.mark.parametrize("work_ms", [0, 10])
def test_spike_keeps_most_of_the_node_capacity(application, work_ms):
    """A request that is sent just before its deadline would fail, and take the place of one that can succeed."""
    service_ms = 40
    duration_ms = 20_000

    async def task():
        application.work(work_ms)
        await application.request()

    # Three times the capacity, in bursts of 24 requests.
    application.run(service_ms, task, [*range(0, duration_ms, 320)] * 24)
    success_count = sum(duration_ms / 2 <= time_ms < duration_ms for time_ms in application.succeeded_at)
    assert success_count >= 0.8 * duration_ms / 2 / service_ms


def test_waiting_locks_do_not_start_regular_polls(application):
    async def task():
        await application.request("lock", ("/lock", 1, 60_000))
        assert not application.pool.channel.timed_call_count

    application.run(100, task, [0] * 20)
    assert len(application.succeeded_at) == 20

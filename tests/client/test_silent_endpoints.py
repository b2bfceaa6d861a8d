"""Endpoints that accept connections but never respond, like a proxy without backends."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore
from danube_raft.errors import NoConnection

REQUEST_COUNT = 20
TIMEOUT_MS = 500
LIMIT_S = 5.0
"""A separate cluster discovery for each request would take 12 s."""


@pytest.fixture
def endpoints():
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        yield ",".join(f"127.0.0.1:{port.getsockname()[1]}" for port in ports)


def test_threads_time_out_concurrently_on_unresponsive_endpoints(endpoints):
    def read(_):
        with pytest.raises(NoConnection) as raised:
            store.get("/k")
        return raised.value

    with MetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store, ThreadPoolExecutor(REQUEST_COUNT) as threads:
        started_at = time.monotonic()
        assert len(list(threads.map(read, range(REQUEST_COUNT)))) == REQUEST_COUNT
    assert time.monotonic() - started_at < LIMIT_S


async def test_tasks_time_out_concurrently_on_unresponsive_endpoints(endpoints):
    started_at = time.monotonic()
    async with AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store:
        results = await asyncio.gather(*(store.get("/k") for _ in range(REQUEST_COUNT)), return_exceptions=True)
    assert {type(error) for error in results} == {NoConnection}
    assert time.monotonic() - started_at < LIMIT_S

"""Endpoints that accept connections but never respond, like a proxy without backends."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore
from danube_raft.errors import NoConnection

REQUESTS = 20
TIMEOUT_MS = 500
LIMIT_S = 5.0
"""A search for each request would take 12 s."""


@pytest.fixture
def endpoints():
    with ExitStack() as opened:
        ports = [opened.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        yield ",".join(f"127.0.0.1:{port.getsockname()[1]}" for port in ports)


def test_many_requests_of_threads_end_at_their_deadline(endpoints):
    def read(_):
        with pytest.raises(NoConnection) as raised:
            store.get("/k")
        return raised.value

    with MetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store, ThreadPoolExecutor(REQUESTS) as threads:
        began = time.monotonic()
        assert len(list(threads.map(read, range(REQUESTS)))) == REQUESTS
    assert time.monotonic() - began < LIMIT_S


async def test_many_requests_of_tasks_end_at_their_deadline(endpoints):
    began = time.monotonic()
    async with AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store:
        found = await asyncio.gather(*(store.get("/k") for _ in range(REQUESTS)), return_exceptions=True)
    assert {type(error) for error in found} == {NoConnection}
    assert time.monotonic() - began < LIMIT_S

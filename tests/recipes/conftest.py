"""Runs each test with both clients."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore
from tests.recipes.clients import AsyncClient, SyncClient, start_holder
from tests.support.client.blocking_store import LoopThread


@pytest.fixture
def pool():
    with ThreadPoolExecutor(40) as pool:
        yield pool


@pytest.fixture(params=["threads", "tasks"])
def connect(request, danube_node):
    """Returns a new client. `mixins` override methods of the store, by the kind of client."""
    thread = LoopThread()
    clients = []

    def connect(mixins=None, **options):
        is_sync = request.param == "threads"
        store_class = MetadataStore if is_sync else AsyncMetadataStore
        if mixins:
            store_class = type("InstrumentedStore", (mixins[request.param], store_class), {})
        store = store_class(danube_node.endpoint, key_file="", **options)
        clients.append(SyncClient(store) if is_sync else AsyncClient(store, thread))
        return clients[-1]

    # The order ends the waits that a failed test has left, before the pool waits for its threads.
    pool = request.getfixturevalue("pool")
    yield connect
    for client in clients:
        client.crash()
    pool.shutdown()
    thread.stop()


@pytest.fixture
def client(connect):
    return connect()


@pytest.fixture
def start(danube_store, pool, connect):
    """`start_holder`, whose holders leave at the end of the test."""
    holders = []

    def start(block):
        holders.append(start_holder(danube_store, pool, block))
        return holders[-1]

    yield start
    for holder in holders:
        holder.leave.set()

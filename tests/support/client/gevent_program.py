"""A program that uses every part of the client with some of gevent's patches, and prints one line per part.

Arguments: the endpoint, a directory, when to patch (`first`, `imported` or `in use`), the statement that patches, and
the parts to run.
"""

# ruff: noqa: E402 -- the order of imports and patches is under test

import faulthandler
import os
import sys
import warnings

import gevent
from gevent import monkey

endpoint, directory, patch_time, patch_statement, *part_names = sys.argv[1:]
warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)
faulthandler.dump_traceback_later(float(os.environ.get("LIMIT_S", "50")), exit=True)
if patch_time == "first":
    exec(patch_statement)

import asyncio
import atexit
import gc
import logging
import socket
import threading
from pathlib import Path

from danube_raft import AsyncMetadataStore, DanubeRaftError, MetadataStore, Node

if patch_time == "imported":
    exec(patch_statement)

PREFIX = f"/{os.getpid()}/"
TIMEOUT_MS = 20_000
named_endpoint = endpoint.replace("127.0.0.1", "localhost")
store = MetadataStore(endpoint, timeout_ms=TIMEOUT_MS)
if patch_time == "in use":
    store.lease().open()
    store.leadership().close()
    exec(patch_statement)


def run_greenlets(function, count):
    return [greenlet.get() for greenlet in [gevent.spawn(function) for _ in range(count)]]


def until(condition):
    while not condition():
        gevent.sleep(0.002)


def requests():
    assert len(set(run_greenlets(lambda: store.allocate_monotonic_id(PREFIX + "id"), 14))) == 14


def requests_under_lock():
    """If `select` is patched alone, any library's request would deadlock here."""
    mutex = threading.Lock()

    def request():
        with mutex, store.lease():
            return store.put(PREFIX + "locked", 1)

    if monkey.is_module_patched("threading") or not monkey.is_module_patched("select"):
        assert all(run_greenlets(request, 2))


def waits_under_lock():
    mutex = threading.Lock()

    def wait():
        with mutex, store.lock(PREFIX + "lock"), store.watch(PREFIX + "quiet") as events:
            return events.changes(10)

    assert run_greenlets(wait, 2) == [[], []]


def many_threads():
    ids = []
    threads = [
        threading.Thread(target=lambda: ids.extend(store.allocate_monotonic_id(PREFIX + "id") for _ in range(5)))
        for _ in range(16)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(ids)) == 80


def bulk():
    store.put_many((f"{PREFIX}bulk/{number}", number) for number in range(50))
    assert store.count(PREFIX + "bulk/") == 50


def watch():
    with store.watch(PREFIX + "watch") as events:
        store.put(PREFIX + "watch", 1)
        assert next(events).value == 1


def waiting_watch():
    with store.watch(PREFIX + "watch") as events:
        readers = [gevent.spawn(next, events, None) for _ in range(3)]
        gevent.idle()
        for value in 1, 2:
            store.put(PREFIX + "watch", value)
        assert {reader.get().value for reader in gevent.wait(readers, count=2)} == {1, 2}
    gevent.joinall(readers, raise_error=True)


def mirror():
    values = []
    with store.mirror(
        PREFIX + "m", on_change=lambda events: values.extend(store.get(e.key).value for e in events)
    ) as m:
        m.wait(store.put(PREFIX + "m", 1).revision, TIMEOUT_MS)
        until(lambda: values == [1])


def lease():
    with store.lease() as held_lease:
        store.put(PREFIX + "lease", 1, lease=held_lease)
    assert store.get(PREFIX + "lease") is None


def lock():
    tokens = []

    def hold():
        with store.lock(PREFIX + "lock") as held_lock:
            until(lambda: tokens or store.count(PREFIX + "lock/") == 2)
            tokens.append(held_lock.token)

    run_greenlets(hold, 2)
    assert tokens[0] < tokens[1]


def election():
    with store.election(PREFIX + "election").campaign("a"):
        assert store.election(PREFIX + "election").leader().value == "a"


def leadership():
    with store.leadership() as handle:
        assert any(handle.is_leader for _ in handle.changes())
        follower = gevent.spawn(list, handle.changes())
        gevent.idle()
    assert follower.get()


def host_name():
    with MetadataStore(named_endpoint, timeout_ms=TIMEOUT_MS) as other_store, other_store.lease():
        assert other_store.put(PREFIX + "name", 1)


def count_descriptors():
    return len(list(Path("/dev/fd").iterdir()))


def descriptors():
    # The client keeps its connection to each address.
    with store.leadership(named_endpoint) as handle:
        assert any(handle.is_leader for _ in handle.changes())
    descriptor_count = count_descriptors()
    for _ in range(3):
        host_name()
        store.leadership(named_endpoint).close()
    until(lambda: gc.collect() >= 0 and count_descriptors() <= descriptor_count + 2)


def asyncio_client():
    async def use_clients():
        for address in endpoint, endpoint, named_endpoint:
            async with (
                AsyncMetadataStore(address, timeout_ms=TIMEOUT_MS) as client,
                client.lock(PREFIX + "async-lock"),
                client.mirror(PREFIX) as contents,
            ):
                await contents.wait((await client.put(PREFIX + "async", 1)).revision, TIMEOUT_MS)

    asyncio.run(use_clients())


def node(threads=False):
    # A node warns about its environment, such as a data directory on a container's writable layer.
    logging.getLogger("danube_raft").setLevel(logging.ERROR)
    with socket.create_server(("127.0.0.1", 0)) as placeholder:
        settings = {"raft_listen": f"127.0.0.1:{placeholder.getsockname()[1]}", "client_listen": "local"}
    with (
        Node(data_dir=f"{directory}/{threads}", threads=threads, log_level="error", **settings) as embedded_node,
        MetadataStore(embedded_node.endpoint, timeout_ms=TIMEOUT_MS) as client,
    ):
        assert client.put("/a", 1)


def threaded_node():
    node(threads=True)


def close():
    store.close()


def open_at_exit():
    other_store = MetadataStore(endpoint, timeout_ms=TIMEOUT_MS)
    other_store.mirror(PREFIX, on_change=len).open()
    atexit.register(id, other_store.leadership())
    atexit.register(other_store.lock(PREFIX + "exit").open().close)


for part_name in part_names:
    try:
        globals()[part_name]()
        print(f"{part_name}: ok", flush=True)
    except DanubeRaftError as error:
        print(f"{part_name}: {error}", flush=True)

"""The client whose costs the release check counts, through a Python client of any version.

The first argument is `sync`, `asyncio`, or the path of `req_client.py`.
tests/release_check/client_program.py describes the rest.
"""

import asyncio
import os
import runpy
import sys
import threading
import time
from functools import partial

from danube_raft import AsyncMetadataStore, MetadataStore

VALUE, TTL_MS = b"v" * 256, 6_000


def start_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def report_events(events):
    for _ in events:
        os.write(1, b"event\n")


def run_sync(endpoints, key):
    connect = partial(MetadataStore, endpoints, raw=True)
    store, leases = connect(), []
    for line in sys.stdin:
        match line:
            case "put\n":
                store.put(key, VALUE)
            case "get\n":
                assert store.get(key, consistency="linearizable")
            case "watch\n":
                start_thread(report_events, connect().watch(f"{key}/a/"))
            case "idle\n":
                store = connect()
                leases.append(store.lease(TTL_MS).open())
                start_thread(report_events, store.watch(f"{key}/a/"))
                start_thread(report_events, store.watch(f"{key}/b/"))
        os.write(1, b"done\n")


async def run_asyncio(endpoints, key):
    async def report_async_events(events):
        async for _ in events:
            os.write(1, b"event\n")

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    connect = partial(AsyncMetadataStore, endpoints, raw=True)
    store, leases = connect(), []
    async with asyncio.TaskGroup() as tasks:
        async for line in lines:
            match line:
                case b"put\n":
                    await store.put(key, VALUE)
                case b"get\n":
                    assert await store.get(key, consistency="linearizable")
                case b"watch\n":
                    tasks.create_task(report_async_events(await connect().watch(f"{key}/a/")))
                case b"idle\n":
                    store = connect()
                    leases.append(await store.lease(TTL_MS).open())
                    tasks.create_task(report_async_events(await store.watch(f"{key}/a/")))
                    tasks.create_task(report_async_events(await store.watch(f"{key}/b/")))
            os.write(1, b"done\n")


def run_req(example_path, endpoints, key):
    """Follows docs/build/req.md, so each watch and each lease has a thread with its own client."""

    def watch(prefix):
        watcher = connect()
        # A new client may read an older revision at a follower, and would then get an event from before its watch.
        watcher.call("get", prefix, consistency="linearizable")
        start_thread(report_events, watcher.watch(prefix, watcher.read(prefix)[1]))

    def renew(holder, lease):
        while True:
            time.sleep(TTL_MS / 3_000)
            assert all(holder.call("lease_keep_alive", [lease])[0]), "the lease has expired"

    connect = partial(runpy.run_path(example_path)["Client"], endpoints)
    client = connect()
    for line in sys.stdin:
        match line:
            case "put\n":
                client.call("put", key, VALUE)
            case "get\n":
                assert client.call("get", key, consistency="linearizable")[0]
            case "watch\n":
                watch(f"{key}/a/")
            case "idle\n":
                client = connect()
                start_thread(renew, client, client.call("lease_grant", TTL_MS)[0])
                watch(f"{key}/a/")
                watch(f"{key}/b/")
        os.write(1, b"done\n")


def main(client, endpoints, key):
    if client == "sync":
        run_sync(endpoints.split(","), key)
    elif client == "asyncio":
        asyncio.run(run_asyncio(endpoints.split(","), key))
    else:
        run_req(client, endpoints.split(","), key)


if __name__ == "__main__":
    main(*sys.argv[1:])

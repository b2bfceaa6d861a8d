"""Load through the asyncio client of danube-raft or through aetcd.

`../clients.py` describes the argument and the output. All tasks share one client. Each client library is installed in
its own environment, so this program imports only the library that it measures.
"""

import asyncio
import json
import sys
import time


def connect(store, endpoints):
    """An asynchronous context manager for a client with `put(key, value)` and a linearizable `get(key)`."""
    if store == "etcd":
        import aetcd

        host, port = endpoints[0].split(":")  # aetcd accepts only one endpoint
        return aetcd.Client(host, int(port))
    import danube_raft

    return danube_raft.AsyncMetadataStore(endpoints, raw=True, consistency="linearizable")


def select_request(store, load, value):
    """The function that makes one request of the load for a key. Its result is true if the request has succeeded."""
    is_etcd = load["store"] == "etcd"

    async def get_prefix(_key):
        records = await store.get_prefix(b"/bench/prefix/" if is_etcd else "/bench/prefix/")
        return len([record.value for record in records]) == load["keys"]

    async def swap_on_etcd(key):
        record = await store.get(key)
        is_unchanged = store.transactions.mod(key) == record.mod_revision
        succeeded, _ = await store.transaction([is_unchanged], [store.transactions.put(key, value)], [])
        return succeeded

    async def swap(key):
        record = await store.get(key)
        return await store.compare_and_swap(key, Revision(record.mod_revision), value)

    if not is_etcd:
        from danube_raft import Revision
    return {
        "put": lambda key: store.put(key, value),
        "get": store.get,
        "get-prefix": get_prefix,
        "swap": swap_on_etcd if is_etcd else swap,
    }[load["mode"]]


async def measure(store, load):
    """Run the load, and return the latencies and the number of requests between "begin" and "end"."""
    prefix = "/bench/prefix/" if load["mode"] == "get-prefix" else "/bench/"
    keys = [f"{prefix}{number}" for number in range(load["keys"])]
    if load["store"] == "etcd":
        keys = [key.encode() for key in keys]
    value, is_read = b"v" * load["value_bytes"], load["mode"] != "put"
    request = select_request(store, load, value)
    await asyncio.gather(*(store.put(key, value) for key in (keys if is_read else keys[:1])))
    start_time = time.monotonic() + load["warm_up_s"]
    end = start_time + load["seconds"]
    latencies, requests = [], 0.0

    async def run_client(number):
        nonlocal requests
        sent_at = time.monotonic()
        while sent_at < end:
            key = keys[number % len(keys)]
            if not await request(key) and is_read:
                raise KeyError(key)
            now = time.monotonic()
            requests += max(0, min(now, end) - max(sent_at, start_time)) / (now - sent_at)
            if start_time <= now < end:
                latencies.append(now - sent_at)
            number, sent_at = number + load["clients"], now

    def finish():
        print("end", flush=True)
        finished.set()

    loop, finished = asyncio.get_running_loop(), asyncio.Event()
    loop.call_at(start_time, lambda: print("begin", flush=True))
    loop.call_at(end, finish)
    async with asyncio.TaskGroup() as tasks:
        for number in range(load["clients"]):
            tasks.create_task(run_client(number))
    await finished.wait()
    return sorted(latencies), requests


async def main(load):
    async with connect(load["store"], load["endpoints"].split(",")) as store:
        latencies, requests = await measure(store, load)
    if not latencies:
        sys.exit("no response arrived during the measurement")
    figures = {f"p{percent}_ms": latencies[len(latencies) * percent // 100] * 1e3 for percent in (50, 99)}
    print(json.dumps({"ops_per_s": requests / load["seconds"], **figures}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))

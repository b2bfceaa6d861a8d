"""The load of the combined faults of `scripts/bench sick-node` through the asyncio client, of any version.

../sick_node/availability.py describes the arguments and the output.
"""

import asyncio
import os
import sys
import time

from danube_raft import AsyncMetadataStore
from danube_raft.errors import DanubeRaftError, Rejected

TIMEOUT_MS = 5_000


def connect(endpoint):
    store = AsyncMetadataStore(endpoint, TIMEOUT_MS, raw=True)
    # The client has no option that keeps it from failing over to the members that it discovers.
    assert store._endpoints.add_members
    store._endpoints.add_members = lambda addresses: None
    return store


async def put(store, key, number, size):
    prefix = b"%d " % number
    started_at, result = time.time(), ("uncertain", number, 0, "canceled")
    try:
        result = "ok", number, (await store.put(key, prefix + os.urandom(size - len(prefix)))).revision
    except DanubeRaftError as error:
        result = "rejected" if isinstance(error, Rejected) else "uncertain", number, 0, repr(error)
    finally:
        print("put", started_at, time.time(), *result)
    return result[0] == "ok"


async def get(store, key):
    started_at = time.time()
    try:
        record = await store.get(key, consistency="linearizable")
    except DanubeRaftError as error:
        print("get", started_at, time.time(), "rejected", 0, 0, repr(error))
    else:
        print("get", started_at, time.time(), "ok", int(record.value.partition(b" ")[0]), record.mod_revision)


async def main(endpoints, key, rate, size):
    stores = [connect(endpoint) for endpoint in endpoints.split(",")]

    async def send(number):
        if await put(stores[number % len(stores)], key, number, int(size)):
            await get(stores[(number + 1) % len(stores)], key)

    for number, store in enumerate(stores):
        assert await put(store, key, number, int(size)), "the first put failed"
    print("ready", flush=True)
    end_of_input = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    async with asyncio.TaskGroup() as group:
        requests = []
        while not end_of_input.done():
            requests.append(group.create_task(send(len(stores) + len(requests))))
            await asyncio.wait([end_of_input], timeout=1 / float(rate) / len(stores))
        for request in requests:
            request.cancel()
    sys.stdout.flush()
    os._exit(0)  # Closing a client would wait for its node.


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

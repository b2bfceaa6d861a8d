"""The burst of `scripts/release-check` through the asyncio client or the REQ example, of any version.

    burst.py asyncio|req EXAMPLE_FILE VALUE_BYTES ENDPOINTS KEY RATE PUT_COUNT

When its standard input closes, it starts all puts at once. The output is that of ../sick_node/client_log.py.
"""

import asyncio
import os
import runpy
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import danube_raft
from danube_raft.errors import DanubeRaftError


async def main(client, example_file, value_bytes, endpoints, key, _rate, put_count):
    example = SimpleNamespace(**runpy.run_path(example_file))
    numbers, loop = range(int(put_count)), asyncio.get_running_loop()
    if client == "req":
        threads, clients = ThreadPoolExecutor(len(numbers)), [example.Client(endpoints.split(",")) for _ in numbers]
    else:
        store = danube_raft.AsyncMetadataStore(endpoints, raw=True)

    def put(number, value):
        if client == "req":
            return loop.run_in_executor(threads, clients[number].call, "put", f"{key}/{number}", value)
        return store.put(f"{key}/{number}", value)

    async def record_put(number):
        started_at, outcome = time.time(), "ok"
        try:
            await put(number, os.urandom(int(value_bytes)))
        except (DanubeRaftError, example.Rejected, example.Uncertain):
            outcome = "uncertain"
        print("put", started_at, time.time(), outcome, number, 0, flush=True)

    await asyncio.gather(*(put(number, b"") for number in numbers))
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    if client != "req":  # A hedge of the warm-up may have moved the client from the case's node.
        store._endpoints.preferred_index, store._endpoints.leader_index = 0, None
    await asyncio.gather(*map(record_put, numbers))
    os._exit(0)  # Closing a client would wait for its node.


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

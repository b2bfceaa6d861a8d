"""The load on the narrow links of `scripts/bench sick-node` through the asyncio client, of any version.

../sick_node/overload.py describes the arguments and the output.
"""

import asyncio
import itertools
import os
import runpy
import sys
import time
from pathlib import Path

from danube_raft import AsyncMetadataStore

# The environment of a release keeps this directory off the import path.
pinned = runpy.run_path(str(Path(__file__).with_name("pinned.py")))


def connect(endpoints, first):
    if len(endpoints) == 1:
        return pinned["connect"](endpoints[0])
    return AsyncMetadataStore(endpoints[first:] + endpoints[:first], pinned["TIMEOUT_MS"], raw=True)


async def main(size, endpoints, key, rate, writer_count):
    endpoints, writer_count = endpoints.split(","), int(writer_count)
    stores = [connect(endpoints, index % len(endpoints)) for index in range(writer_count or 1)]
    end_of_input = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    all_numbers = itertools.takewhile(lambda _: not end_of_input.done(), itertools.count(1))

    async def send(store, numbers):
        for number in numbers:
            await pinned["put"](store, key, number, int(size))

    sys.stdout.reconfigure(line_buffering=True)
    print("ready")
    async with asyncio.TaskGroup() as group:
        if writer_count:
            for store in stores:
                group.create_task(send(store, all_numbers))
        else:
            started_at = time.monotonic()
            for number in all_numbers:
                group.create_task(send(stores[0], [number]))
                if (delay_s := started_at + number / float(rate) - time.monotonic()) > 0:
                    await asyncio.sleep(delay_s)
    os._exit(0)  # Closing a client would wait for its node.


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

"""The Python drivers of `scripts/bench features`: `driver.py INTERFACE STORE ENDPOINTS`.

INTERFACE is `asyncio`, `python` or `req`. `../drivers.py` describes the jobs and the output.
Each library is installed in its own environment, so this program imports only the adapter that it measures.
"""

import asyncio
import json
import sys

import calling
from workloads import WORKLOADS, Job


def create_adapter(interface, store, endpoints):
    if store == "etcd":
        import etcd_adapters

        # Both libraries accept only one endpoint.
        return (etcd_adapters.Aetcd if interface == "asyncio" else etcd_adapters.Grpcio)(endpoints[0])
    if interface == "req":
        import req_adapter

        return req_adapter.Req(endpoints)
    import native_adapters

    return (native_adapters.Asyncio if interface == "asyncio" else native_adapters.Synchronous)(endpoints)


async def serve(adapter):
    print(json.dumps([name for name in WORKLOADS if name not in adapter.omitted_features]), flush=True)
    async with adapter.connect():
        while line := await adapter.caller.read_line():
            fields = json.loads(line)
            operations, seconds = await WORKLOADS[fields["feature"]](adapter, Job(fields))
            print(json.dumps({"operations": operations, "seconds": seconds}), flush=True)


def main(interface, store, endpoints):
    run = asyncio.run if interface == "asyncio" else calling.run_without_loop
    run(serve(create_adapter(interface, store, endpoints.split(","))))


if __name__ == "__main__":
    main(*sys.argv[1:])

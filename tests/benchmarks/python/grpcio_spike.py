"""The load of `scripts/bench spike` through grpcio, which is built on gRPC's C core.

../sick_node/etcd_load.py describes the argument, the commands and their responses. This program only sends puts without
TLS, and has no watch. Each client has one connection. The puts are encoded once, and their responses are not decoded.
"""

import asyncio
import collections
import gc
import itertools
import json
import math
import os
import sys
import time
from contextlib import suppress

import grpc
from aetcd import rpc

TTL_S, RENEWAL_PERIOD_S = 10, 10 / 3
TICK_S, MAX_CATCH_UP_S = 0.005, 1
"""A program that lags further skips calls, which the summary shows as a lower offered rate."""


class Program:
    def __init__(self, endpoints, client_count, name, **_):
        addresses = itertools.islice(itertools.cycle(url.removeprefix("http://") for url in endpoints), client_count)
        # Channels to one address would otherwise share a connection.
        options = [("grpc.use_local_subchannel_pool", 1)]
        self.channels = [grpc.aio.insecure_channel(address, options) for address in addresses]
        self.put_methods = itertools.cycle([each.unary_unary("/etcdserverpb.KV/Put") for each in self.channels])
        self.key = f"/spike/{name}".encode()
        self.probe_puts, self.lost_lease_count, self.tasks = [], 0, set()

    def spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def put(self, request, timeout_s):
        """Return the error, or None."""
        try:
            await next(self.put_methods)(request, timeout=timeout_s or None)
        except grpc.aio.AioRpcError as error:
            return error.details()
        return None

    async def hold_leases(self):
        for channel in self.channels:
            stub = rpc.LeaseStub(channel)
            lease = await stub.LeaseGrant(rpc.LeaseGrantRequest(TTL=TTL_S))
            self.spawn(self.renew(stub, rpc.LeaseKeepAliveRequest(ID=lease.ID)))

    async def renew(self, stub, request):
        """As in the Go client, a broken stream is reopened, and a lease is lost after a TTL without a response."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TTL_S) as expiry:
                stream = stub.LeaseKeepAlive()
                while True:
                    response = grpc.aio.EOF
                    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                        await stream.write(request)
                        response = await stream.read()
                    if response is grpc.aio.EOF:
                        await asyncio.sleep(0.5)
                        stream = stub.LeaseKeepAlive()
                    elif response.TTL <= 0:
                        break
                    else:
                        expiry.reschedule(asyncio.get_running_loop().time() + TTL_S)
                        await asyncio.sleep(RENEWAL_PERIOD_S)
        self.lost_lease_count += 1

    async def run(self, calls, value_bytes, timeout_s, worker_count, calls_per_s, duration_s):
        assert calls == "put", "this program only sends puts"
        request = rpc.PutRequest(key=self.key, value=b"v" * value_bytes).SerializeToString()
        start, errors = time.time(), collections.Counter()
        total = dict.fromkeys(("call_count", "success_count", "second_half_success_count", "slowest_s"), 0)

        async def send():
            started_at = time.time()
            total["call_count"] += 1
            error = await self.put(request, timeout_s)
            ended_at = time.time()
            total["slowest_s"] = max(total["slowest_s"], ended_at - started_at)
            if error is None:
                total["success_count"] += 1
                total["second_half_success_count"] += duration_s / 2 <= ended_at - start < duration_s
            else:
                errors[error] += 1

        async def send_repeatedly():
            await send()
            while time.time() < start + duration_s:
                await send()

        await asyncio.gather(*(send_repeatedly() for _ in range(worker_count)))
        due_count = 0
        while (elapsed_s := time.time() - start) < duration_s:
            previous_count, due_count = due_count, int(elapsed_s * calls_per_s)
            for _ in range(min(due_count - previous_count, math.ceil(MAX_CATCH_UP_S * calls_per_s))):
                self.spawn(send())
            await asyncio.sleep(TICK_S)
        return total | {"started_at": start, "duration_s": time.time() - start, "errors": errors}

    async def probe(self, calls_per_s, timeout_s, **_):
        request = rpc.PutRequest(key=self.key + b"-probe").SerializeToString()

        async def send():
            put = {"started_at": time.time()}
            self.probe_puts.append(put)
            put["has_failed"] = await self.put(request, timeout_s) is not None
            put["ended_at"] = time.time()

        async def send_periodically():
            while True:
                self.spawn(send())
                await asyncio.sleep(1 / calls_per_s)

        self.spawn(send_periodically())

    async def report(self):
        return {"puts": self.probe_puts, "lost_lease_count": self.lost_lease_count}


async def main():
    gc.disable()  # A collection scans every waiting call, and the program lives for less than a minute.
    program = Program(**json.loads(sys.argv[1]))
    await asyncio.gather(*(channel.channel_ready() for channel in program.channels))
    print("{}", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        response = await getattr(program, command.pop("verb"))(**command)
        print(json.dumps(response or {}), flush=True)
    os._exit(0)  # Closing a channel would cancel its calls one by one.


if __name__ == "__main__":
    asyncio.run(main())

"""Lets one coroutine call both asyncio and blocking libraries, so that each workload is written once.

With a blocking library, the coroutine never suspends. It then needs no event loop, and its clients are threads.
"""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor


def run_without_loop(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a coroutine has suspended outside an event loop")


class AsyncioCaller:
    async def result(self, call):
        return await call

    async def next(self, iterator):
        return await anext(iterator)

    async def enter(self, stack, manager):
        return await stack.enter_async_context(manager)

    async def run_clients(self, coroutines):
        return await asyncio.gather(*coroutines)

    run_calls = run_clients

    async def sleep(self, seconds):
        await asyncio.sleep(seconds)

    async def read_line(self):
        return await asyncio.to_thread(sys.stdin.readline)


class BlockingCaller:
    async def result(self, call):
        return call

    async def next(self, iterator):
        return next(iterator)

    async def enter(self, stack, manager):
        return stack.enter_context(manager)

    async def run_clients(self, coroutines):
        """Give each of several clients a thread."""
        if len(coroutines) == 1:
            return await self.run_calls(coroutines)
        with ThreadPoolExecutor(len(coroutines)) as threads:
            return list(threads.map(run_without_loop, coroutines))

    async def run_calls(self, coroutines):
        """Run the calls of one client, which cannot overlap."""
        return [await coroutine for coroutine in coroutines]

    async def sleep(self, seconds):
        time.sleep(seconds)  # noqa: ASYNC251 -- there is no event loop

    async def read_line(self):
        return sys.stdin.readline()


class Adapter:
    """The base of the libraries' adapters. Keys are strings, and values are bytes."""

    caller = BlockingCaller()
    omitted_features = ()

    async def create_clients(self, _stack, count):
        """Return the adapters of concurrent clients. They share one connection, if the library allows that."""
        return [self] * count

    async def hold_lease(self, stack, ttl_s):
        """Return a lease for locks. It outlasts a job without a renewal."""
        lease = await self.grant(ttl_s)
        stack.push_async_callback(self.revoke, lease)
        return lease

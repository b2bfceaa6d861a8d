"""Waits for the event loop that a test shares with the port."""

import asyncio


async def next_iteration():
    """Let the port run the callbacks that it has scheduled for the end of this event-loop iteration."""
    has_run = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_run.set)
    await has_run.wait()


async def wait_until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.wait([asyncio.get_running_loop().create_future()], timeout=0.001)

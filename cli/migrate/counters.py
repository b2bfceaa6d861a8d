"""Advances counters for `import` and `restore`.

Only `allocate_id` writes a counter, so a counter is advanced by allocating the IDs that it lacks. It can never move
back.
"""

from __future__ import annotations

from ..options import Settings

MAX_COUNTER = 1 << 40
"""The highest value to advance to.

A request allocates at most a million IDs, so the largest possible value would take weeks.
"""
REQUESTS_IN_FLIGHT = 500


def advance_counters(settings: Settings, counters: dict[str, int]) -> None:
    """Allocate IDs until each named counter has reached its value. A counter with a higher value is left unchanged."""
    import asyncio

    if counters:
        asyncio.run(_advance_counters_async(settings, counters))


async def _advance_counters_async(settings: Settings, counters: dict[str, int]) -> None:
    import asyncio

    from danube_raft.wire.arguments import COUNTERS_PREFIX
    from danube_raft.wire.limits import MAX_IDS_PER_ALLOCATION

    async with settings.async_store() as store:
        for name, target_counter_value in counters.items():
            record = await store.get(COUNTERS_PREFIX + name, consistency="linearizable")
            current_counter_value = 0 if record is None else int(record.raw or 0)
            while current_counter_value < target_counter_value:
                batch_end = min(
                    target_counter_value, current_counter_value + REQUESTS_IN_FLIGHT * MAX_IDS_PER_ALLOCATION
                )
                id_block_sizes = [
                    min(MAX_IDS_PER_ALLOCATION, batch_end - block_start)
                    for block_start in range(current_counter_value, batch_end, MAX_IDS_PER_ALLOCATION)
                ]
                await asyncio.gather(*(store.allocate_monotonic_id(name, block_size) for block_size in id_block_sizes))
                current_counter_value = batch_end

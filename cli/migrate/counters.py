"""Advances counters for `import` and `restore`.

Only `allocate_id` writes a counter, so a counter is advanced by allocating the IDs that it lacks. It can never move
back.
"""

from __future__ import annotations

from ..options import Settings

COUNTER_MAX = 1 << 40
"""The highest value to advance to.

A request allocates at most a million IDs, so the largest possible value would take weeks.
"""
REQUESTS_IN_FLIGHT = 500


def advance(settings: Settings, counters: dict[str, int]) -> None:
    """Allocate IDs until each named counter has reached its value. A counter with a higher value is left unchanged."""
    import asyncio

    if counters:
        asyncio.run(_advance(settings, counters))


async def _advance(settings: Settings, counters: dict[str, int]) -> None:
    import asyncio

    from danube_raft.wire.arguments import COUNTERS_PREFIX
    from danube_raft.wire.limits import MAX_IDS

    async with settings.async_store() as store:
        for name, last in counters.items():
            record = await store.get(COUNTERS_PREFIX + name, consistency="linearizable")
            reached = 0 if record is None else int(record.raw or 0)
            while reached < last:
                together = min(last, reached + REQUESTS_IN_FLIGHT * MAX_IDS)
                blocks = [min(MAX_IDS, together - at) for at in range(reached, together, MAX_IDS)]
                await asyncio.gather(*(store.allocate_monotonic_id(name, block) for block in blocks))
                reached = together

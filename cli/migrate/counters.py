"""Advances counters for `import` and `restore`.

Below feature level 6, a counter advances only by allocating the IDs that it lacks. It can never move back.
"""

from __future__ import annotations

from ..options import Settings

MAX_ALLOCATED_IDS = 1 << 40
"""A request allocates at most a million IDs, so more would take too long."""
REQUESTS_IN_FLIGHT = 500


def advance_counters(settings: Settings, counters: dict[str, int]) -> None:
    """Advance each named counter to its value. A counter with a higher value is left unchanged."""
    import asyncio

    if counters:
        asyncio.run(_advance_counters_async(settings, counters))


async def _advance_counters_async(settings: Settings, counters: dict[str, int]) -> None:
    import asyncio

    from danube_raft.wire import features
    from danube_raft.wire.arguments import COUNTERS_PREFIX
    from danube_raft.wire.feature_gate import feature_level_error
    from danube_raft.wire.limits import MAX_IDS_PER_ALLOCATION

    async with settings.async_store() as store:
        can_jump = (await store.status()).get("feature_level", features.BASE) >= features.COUNTER_JUMPS
        # The counters that an older cluster rejects come last.
        for name, target_value in sorted(counters.items(), key=lambda item: item[1]):
            record = await store.get(COUNTERS_PREFIX + name, consistency="linearizable")
            current_value = 0 if record is None else int(record.raw or 0)
            missing_id_count = target_value - current_value
            if can_jump and missing_id_count > 0:
                current_value = await store.advance_counter(name, target_value)
            elif missing_id_count > MAX_ALLOCATED_IDS:
                raise feature_level_error(f"advancing the counter {name!r} by more than 2^40", features.COUNTER_JUMPS)

            while current_value < target_value:
                batch_end = min(target_value, current_value + REQUESTS_IN_FLIGHT * MAX_IDS_PER_ALLOCATION)
                id_block_sizes = [
                    min(MAX_IDS_PER_ALLOCATION, batch_end - block_start)
                    for block_start in range(current_value, batch_end, MAX_IDS_PER_ALLOCATION)
                ]
                await asyncio.gather(*(store.allocate_monotonic_id(name, block_size) for block_size in id_block_sizes))
                current_value = batch_end

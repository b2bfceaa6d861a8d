"""Advances counters for `import` and `restore`."""

from __future__ import annotations

from danube_raft.wire.arguments import COUNTERS_PREFIX

from ..options import Settings


def advance_counters(settings: Settings, counters: dict[str, int]) -> None:
    """Advance each named counter to its value. A counter with a higher value is left unchanged."""
    if not counters:
        return
    with settings.store() as store:
        for name, target_value in counters.items():
            record = store.get(COUNTERS_PREFIX + name, consistency="linearizable")
            current_value = 0 if record is None else int(record.raw or 0)
            if current_value < target_value:
                store.advance_counter(name, target_value)

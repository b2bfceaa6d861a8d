"""Advances counters for `import` and `restore`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from danube_raft.wire.arguments import COUNTERS_PREFIX

from ..options import Settings

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore


def advance_counters(settings: Settings, counters: dict[str, int]) -> None:
    """Advance each named counter to its value. A counter with a higher value is left unchanged."""
    if not counters:
        return
    with settings.store() as store:
        for name, target_value in counters.items():
            if is_counter_below(store, name, target_value):
                store.advance_counter(name, target_value)


def is_counter_below(store: MetadataStore, name: str, target_value: int) -> bool:
    """Whether the named counter has to advance to reach the value."""
    record = store.get(COUNTERS_PREFIX + name, consistency="linearizable")
    return (0 if record is None else int(record.raw or 0)) < target_value

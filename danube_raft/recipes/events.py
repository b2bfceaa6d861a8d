"""Keeps a copy of records up to date with the events of a watch."""

from __future__ import annotations

from danube_raft import Event, Record


def apply_events(events: list[Event], record_by_key: dict[str, Record]) -> None:
    """Update the copy. A new key comes last in its order."""
    for event in events:
        if event.kind == "put":
            record_by_key[event.key] = event.record
        else:
            record_by_key.pop(event.key, None)

"""Key spans: half-open ranges [start, end). An end of None is unbounded."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import TypeAlias

from danube_raft.wire.byte_key import AnyKey, prefix_end

Span: TypeAlias = tuple[AnyKey, AnyKey | None]


def prefix_span(prefix: AnyKey, start: AnyKey | None = None, end: AnyKey | None = None) -> Span:
    """Return the span of the keys that start with `prefix` and are in [start, end)."""
    span_start = prefix if start is None or start < prefix else start
    return span_start, min_range_end(prefix_end(prefix), end)


def min_range_end(first: AnyKey | None, second: AnyKey | None) -> AnyKey | None:
    """Return the lower of two range ends."""
    if first is None:
        return second
    if second is None:
        return first
    return min(first, second)


def contains(span: Span, key: AnyKey) -> bool:
    """Whether the key is in the span."""
    start, end = span
    return start <= key and (end is None or key < end)


def intersect(spans: Iterable[Span], window: Span) -> list[Span]:
    """Return the intersection of `window` with the union of `spans`, as sorted, disjoint spans."""
    window_start, window_end = window
    clipped_spans = [(max(start, window_start), min_range_end(end, window_end)) for start, end in spans]

    merged: list[Span] = []
    for start, end in sorted(clipped_spans, key=itemgetter(0)):
        if end is not None and end <= start:
            continue
        if merged and (merged[-1][1] is None or start <= merged[-1][1]):
            previous_start, previous_end = merged[-1]
            merged_end = None if previous_end is None or end is None else max(previous_end, end)
            merged[-1] = previous_start, merged_end
        else:
            merged.append((start, end))
    return merged

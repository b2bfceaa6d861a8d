"""Key spans: half-open ranges [start, end). An end of None is unbounded."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import TypeAlias

from danube_raft.wire.byte_key import AnyKey, prefix_end

Span: TypeAlias = tuple[AnyKey, AnyKey | None]


def span_of_prefix(prefix: AnyKey, start: AnyKey | None = None, end: AnyKey | None = None) -> Span:
    """Return the span of the keys that start with `prefix` and are in [start, end)."""
    return max(prefix, start or ""), lower_end(prefix_end(prefix), end)


def lower_end(one: AnyKey | None, other: AnyKey | None) -> AnyKey | None:
    """Return the lower of two range ends."""
    if one is None or other is None:
        return other if one is None else one
    return min(one, other)


def contains(span: Span, key: AnyKey) -> bool:
    """Whether the key is in the span."""
    start, end = span
    return start <= key and (end is None or key < end)


def overlap(spans: Iterable[Span], other: Span) -> list[Span]:
    """Return the intersection of `other` with the union of `spans`, as sorted, disjoint spans."""
    found: list[Span] = []
    for start, end in sorted(
        [(max(start, other[0]), lower_end(end, other[1])) for start, end in spans], key=itemgetter(0)
    ):
        if end is not None and end <= start:
            continue
        if found and (found[-1][1] is None or start <= found[-1][1]):
            before, last = found[-1]
            found[-1] = before, None if last is None or end is None else max(last, end)
        else:
            found.append((start, end))
    return found

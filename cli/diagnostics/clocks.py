"""The `doctor` check for clock skew."""

from __future__ import annotations

from typing import NamedTuple

from ..output import format_duration
from .finding import OK, WARNING, Finding
from .survey import Survey

MAX_CLOCK_SKEW_MS = 1_000


class _NodeClock(NamedTuple):
    """A node's clock, as measured from this host."""

    offset_ms: float
    round_trip_ms: float
    node_name: str


def check_clocks(survey: Survey) -> list[Finding]:
    """Check clock skew between the nodes. Correctness does not depend on their wall clocks."""
    clocks = [
        _NodeClock(node.clock_offset_ms, node.round_trip_ms, node.name)
        for node in survey.nodes
        if node.clock_offset_ms is not None
    ]
    if len(clocks) < 2:
        return []

    earliest = min(clocks)
    latest = max(clocks)
    skew_ms = latest.offset_ms - earliest.offset_ms
    skew_error_margin_ms = (earliest.round_trip_ms + latest.round_trip_ms) / 2
    if skew_ms - skew_error_margin_ms > MAX_CLOCK_SKEW_MS:
        text = f"the clock of {latest.node_name} is {format_duration(skew_ms)} ahead of {earliest.node_name}"
        advice = "synchronize the clocks (NTP); skew affects log timestamps and the backup schedule, but not TTLs"
        return [Finding(WARNING, text, advice)]
    return [Finding(OK, f"clock skew is below {format_duration(skew_ms + skew_error_margin_ms + 1)}")]
